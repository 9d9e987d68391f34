//! Restores a snapshot into the file of an embedded store. The new database is written beside it, and then renamed.

use std::fs::File;
use std::io::ErrorKind;
use std::ops::Bound::Unbounded;
use std::path::Path;

use ::redb::Database;
use jiff::Timestamp;

use super::RedbStore;
use super::disk_reserve::{Disk, FileDisk, JOURNAL, RESERVE, remove_file};
use super::opening::make_tables;
use super::tables::{
    CURRENT, Header, META, META_COMPACTED, META_REVISION, encode_record, failure, io_failure,
    unavailable,
};
use crate::store::snapshot::{RestoreError, Snapshot, unused_revision};
use crate::store::{Error, Revision};

/// Suffix of the new database until it is complete.
const RESTORING: &str = ".restoring";
/// The size of redb's cache during a restore. With the default size, it would keep the whole new database in memory.
const CACHE_BYTES: usize = 4 << 20;

impl RedbStore {
    /// Writes a closed database with the content of a snapshot. Its revisions are above all that the original store may
    /// have reached until `now`, and it has no history. Blocks the thread.
    ///
    /// With `replace`, it takes the place of an existing database, even a damaged one. The old database is kept
    /// until the new one is complete.
    ///
    /// # Errors
    /// See [`RestoreError`].
    pub fn restore(
        path: &Path,
        snapshot: &Snapshot,
        replace: bool,
        now: Timestamp,
    ) -> Result<(), RestoreError> {
        let disk = FileDisk::new(path.to_owned());
        let check_empty = || {
            // The database file itself has no suffix.
            for suffix in ["", JOURNAL, RESERVE] {
                if !replace && has_content(&disk.path_with(suffix))? {
                    return Err(RestoreError::NotEmpty);
                }
            }
            Ok(())
        };
        check_empty()?;
        let old_file = disk
            .backend()
            .map_err(|err| unavailable("its file cannot be opened", err))?;
        let locked = old_file
            .try_lock_range(Unbounded, Unbounded)
            .map_err(|err| unavailable("its file cannot be locked", err))?;
        if !locked {
            return Err(RestoreError::InUse);
        }
        // A server may have started and stopped between the first check and the lock.
        check_empty()?;

        let new_path = disk.path_with(RESTORING);
        remove_file(&new_path).map_err(io_failure)?;
        if let Err(error) =
            write_database(&new_path, snapshot, unused_revision(snapshot.revision, now))
        {
            remove_file(&new_path).map_err(io_failure)?;
            return Err(error.into());
        }
        // The old journal must go before the rename, because the new database would not open beside it.
        disk.remove_journal().map_err(io_failure)?;
        disk.release_reserve().map_err(io_failure)?;
        disk.sync_folder().map_err(io_failure)?;
        std::fs::rename(&new_path, path).map_err(io_failure)?;
        Ok(disk.sync_folder().map_err(io_failure)?)
    }
}

fn has_content(path: &Path) -> Result<bool, Error> {
    match std::fs::metadata(path) {
        Ok(metadata) => Ok(metadata.len() > 0),
        Err(err) if err.kind() == ErrorKind::NotFound => Ok(false),
        Err(err) => Err(io_failure(err)),
    }
}

/// Writes a snapshot into a new database. Each key gets a revision of its own, after `revision`.
fn write_database(path: &Path, snapshot: &Snapshot, mut revision: Revision) -> Result<(), Error> {
    let database = Database::builder()
        .set_cache_size(CACHE_BYTES)
        .create(path)
        .map_err(failure)?;
    make_tables(&database)?;
    let write = database.begin_write().map_err(failure)?;
    let mut current = write.open_table(CURRENT).map_err(failure)?;
    let mut record = Vec::new();
    for (key, value) in &snapshot.values {
        revision += 1;
        let header = Header {
            create_revision: revision,
            mod_revision: revision,
            version: 1,
        };
        encode_record(&mut record, header, value);
        current.insert(&**key, &*record).map_err(failure)?;
    }
    let mut meta = write.open_table(META).map_err(failure)?;
    for (name, number) in [(META_REVISION, revision), (META_COMPACTED, revision)] {
        meta.insert(name, number).map_err(failure)?;
    }
    drop((current, meta));
    write.commit().map_err(failure)?;
    drop(database);
    File::open(path)
        .and_then(|file| file.sync_all())
        .map_err(io_failure)
}
