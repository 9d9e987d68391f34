//! Opens the database of the embedded store: waits for its lock, checks the file, and creates the tables of a new one.
//!
//! Two more files lie beside the database. The *journal* has the latest transactions, and the *reserve* keeps some disk
//! space free for deletions. The reserve is created here, if the disk has room for it.

use std::cell::Cell;
use std::panic::AssertUnwindSafe;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use ::redb::{Database, ReadableDatabase, ReadableTable, StorageBackend};

use super::disk_reserve::{DiskSpace, JOURNAL, PreallocatingBackend, RESERVE};
use super::overlay::Overlay;
use super::recovery::Recovery;
use super::tables::{
    CURRENT, FORMAT, LOG, META, META_FORMAT, UNDO, failure, io_failure, unavailable,
    unavailable_without_cause,
};
use crate::store::Error;

/// Interval at which the lock is tried.
const LOCK_RETRY: Duration = Duration::from_millis(100);
const READ_AHEAD_BYTES: usize = 1 << 20;

/// A step of opening that takes long.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenProgress {
    /// Another process has the file open.
    WaitingForLock,
    /// All of the file is read and checked.
    Checking,
}

/// The callback that is told about each slow step.
pub(super) type Report = Arc<dyn Fn(OpenProgress) + Send + Sync>;

/// Calls `open` until no other process has the file open, at most for the time `wait`.
pub(super) fn wait_for_lock<T>(
    path: &Path,
    wait: Duration,
    report: &Report,
    open: impl Fn() -> Result<T, Error>,
) -> Result<T, Error> {
    let mut waited = Duration::ZERO;
    loop {
        let source = match open() {
            Err(Error::Unavailable {
                source: Some(source),
                ..
            }) if is_locked(&*source) => source,
            other => return other,
        };
        if waited >= wait {
            return Err(Error::Unavailable {
                message: format!(
                    "another process still has {} open after {} s: stop it, or use another file",
                    path.display(),
                    wait.as_secs()
                ),
                source: Some(source),
            });
        }
        if waited.is_zero() {
            report(OpenProgress::WaitingForLock);
        }
        std::thread::sleep(LOCK_RETRY);
        waited += LOCK_RETRY;
    }
}

fn is_locked(source: &(dyn std::error::Error + Send + Sync + 'static)) -> bool {
    matches!(
        source.downcast_ref(),
        Some(::redb::Error::DatabaseAlreadyOpen)
    )
}

/// Opens the database on a disk, or creates it. Also returns the recovery that must run before the database is used.
pub(super) fn open(
    space: &Arc<DiskSpace>,
    cache_bytes: usize,
    report: &Report,
) -> Result<(Database, Recovery), Error> {
    let cannot_open = |err| unavailable("its file cannot be opened", err);
    // The database file itself has no suffix.
    let existed = space.has_file("");
    let backend = space.open().map_err(cannot_open)?;
    if backend.len().map_err(|err| cannot_open(err.into()))? > 0 {
        return open_checked(space, backend, cache_bytes, report);
    }
    let recovery = plan_new(space, existed)?;
    let database = open_database(space, cache_bytes)?;
    space.try_create_reserve();
    Ok((database, recovery))
}

/// Checks that a database without tables is really new, and has not lost its content.
///
/// The journal and the reserve are created after the tables, so neither may exist. If the database file `existed`,
/// somebody may have emptied it, so the recovery assumes that writes were lost.
fn plan_new(space: &DiskSpace, existed: bool) -> Result<Recovery, Error> {
    if space.has_file(JOURNAL) || space.has_file(RESERVE) {
        return Err(damaged(
            space,
            "it is missing or empty, but the files beside it show that it was in use",
        ));
    }
    let mut recovery = Recovery::default();
    recovery.possible_loss = existed.then(|| format!("{} is empty", space.file_name("")));
    Ok(recovery)
}

fn damaged(space: &DiskSpace, cause: &str) -> Error {
    Error::Corrupt(format!(
        "{}: {cause}. Restore it from a backup. Or, to start with an empty store, run `truncate -s 0` on it, and delete \
         the files with the suffixes {JOURNAL} and {RESERVE}",
        space.file_name("")
    ))
}

/// Whether the last process closed the file. redb has this flag in its header, but no function that returns it.
fn was_closed(overlay: &Overlay) -> Result<bool, Error> {
    const FLAGS_OFFSET: u64 = 9;
    const RECOVERY_REQUIRED: u8 = 2;
    let mut flags = [0];
    overlay
        .read_original(FLAGS_OFFSET, &mut flags)
        .map_err(io_failure)?;
    Ok(flags[0] & RECOVERY_REQUIRED == 0)
}

/// Opens an existing file, and checks every page and the journal. If one is damaged, no file is changed.
fn open_checked(
    space: &Arc<DiskSpace>,
    backend: PreallocatingBackend,
    cache_bytes: usize,
    report: &Report,
) -> Result<(Database, Recovery), Error> {
    // The overlay keeps redb's repairs in memory until they are written back below.
    let overlay = Overlay::new(Box::new(backend)).map_err(io_failure)?;
    let opening = || -> Result<(Database, bool), Error> {
        let database = open_with_integrity_check(overlay.clone(), cache_bytes, Arc::clone(report))?;
        let lacks_tables = is_new(&database)?;
        Ok((database, lacks_tables))
    };
    // redb can panic on damaged files.
    let checking = || std::panic::catch_unwind(AssertUnwindSafe(opening));
    let opened = with_read_ahead(&overlay, checking)
        .unwrap_or_else(|_| Err(Error::Corrupt("its pages contradict each other".to_owned())));
    let (database, lacks_tables) = match opened {
        Err(Error::Corrupt(cause)) => return Err(damaged(space, &cause)),
        other => other?,
    };
    if lacks_tables {
        let existed = true;
        let recovery = plan_new(space, existed)?;
        overlay.write_back().map_err(io_failure)?;
        make_tables(&database)?;
        space.try_create_reserve();
        return Ok((database, recovery));
    }
    let recovery = Recovery::plan(space, &database, was_closed(&overlay)?)?;
    space.try_create_reserve();
    write_back_with_reserve(&overlay, space)?;
    Ok((database, recovery))
}

/// Runs `check` while another thread reads the file in order, which fills the system's cache. The
/// check jumps between pages, and would otherwise wait for the disk at most of them.
fn with_read_ahead<T>(file: &Overlay, check: impl FnOnce() -> T) -> T {
    let is_checked = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut bytes = vec![0; READ_AHEAD_BYTES];
            for offset in (0..).step_by(READ_AHEAD_BYTES) {
                // A read fails at the end of the file. The check reports any error that matters.
                if is_checked.load(Ordering::Relaxed)
                    || file.read_original(offset, &mut bytes).is_err()
                {
                    break;
                }
            }
        });
        let result = check();
        is_checked.store(true, Ordering::Relaxed);
        result
    })
}

/// Opens a database, and lets redb check and repair all its pages. The start of that check is reported once.
fn open_with_integrity_check(
    overlay: Overlay,
    cache_bytes: usize,
    report: Report,
) -> Result<Database, Error> {
    let is_reported = Cell::new(false);
    Database::builder()
        .set_cache_size(cache_bytes)
        .set_check_integrity_on_open(true)
        .set_repair_callback(move |_| {
            if !is_reported.get() {
                is_reported.set(true);
                report(OpenProgress::Checking);
            }
        })
        .create_with_backend(overlay)
        .map_err(failure)
}

/// Writes redb's repairs to the file. If the disk is full, frees the reserve and tries once more.
fn write_back_with_reserve(overlay: &Overlay, space: &DiskSpace) -> Result<(), Error> {
    match overlay.write_back().map_err(io_failure) {
        Err(Error::NoSpace) => {
            space.set_full().map_err(io_failure)?;
            overlay.write_back().map_err(io_failure)
        },
        other => other,
    }
}

/// Opens the database on a disk, and creates its tables if they are missing.
pub(super) fn open_database(space: &Arc<DiskSpace>, cache_bytes: usize) -> Result<Database, Error> {
    let backend = space.open().map_err(io_failure)?;
    let database = Database::builder()
        .set_cache_size(cache_bytes)
        .create_with_backend(backend)
        .map_err(failure)?;
    if is_new(&database)? {
        make_tables(&database)?;
    }
    Ok(database)
}

pub(super) fn make_tables(database: &Database) -> Result<(), Error> {
    let write = database.begin_write().map_err(failure)?;
    write.open_table(CURRENT).map_err(failure)?;
    write.open_table(UNDO).map_err(failure)?;
    write.open_table(LOG).map_err(failure)?;
    write
        .open_table(META)
        .map_err(failure)?
        .insert(META_FORMAT, FORMAT)
        .map_err(failure)?;
    write.commit().map_err(failure)
}

/// Whether the database has no tables yet.
///
/// # Errors
/// It is not a database of this store, or a newer version has written it.
fn is_new(database: &Database) -> Result<bool, Error> {
    let read = database.begin_read().map_err(failure)?;
    if read.list_tables().map_err(failure)?.next().is_none() {
        return Ok(true);
    }
    let meta = read.open_table(META).map_err(failure)?;
    let format = meta
        .get(META_FORMAT)
        .map_err(failure)?
        .map_or(0, |format| format.value());
    if format > FORMAT {
        return Err(unavailable_without_cause(&format!(
            "its file has format {format}, this version reads up to {FORMAT}; run the version \
             that wrote it, or a newer one"
        )));
    }
    if format == 0 {
        return Err(Error::Corrupt("it has no format number".to_owned()));
    }
    read.open_table(CURRENT).map_err(failure)?;
    read.open_table(UNDO).map_err(failure)?;
    read.open_table(LOG).map_err(failure)?;
    Ok(false)
}
