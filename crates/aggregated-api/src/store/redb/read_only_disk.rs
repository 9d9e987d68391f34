//! A disk that reads the files of a store and keeps all changes in memory, for commands that must leave the files as they are.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::ops::Bound;
use std::path::{Path, PathBuf};

use ::redb::backends::{FileBackend, InMemoryBackend};
use ::redb::{BackendError, StorageBackend};

use super::disk_reserve::{Disk, FileDisk, JOURNAL};
use super::overlay::Overlay;
use super::tables::{failure, io_failure, unavailable};
use crate::store::Error;

/// The files of a store, each behind an [`Overlay`], which keeps redb's writes in memory and is never written back.
#[derive(Debug)]
pub(super) struct ReadOnlyDisk {
    files: FileDisk,
    database: Overlay,
    journal: Overlay,
}

impl ReadOnlyDisk {
    /// Takes a shared lock on the database, so that no server writes to it while the disk exists.
    pub(super) fn open(path: PathBuf) -> Result<Self, Error> {
        let files = FileDisk::new(path);
        // The database file itself has no suffix.
        let database = ReadOnlyFile::open(&files.path_with(""))
            .map_err(|err| unavailable("its file cannot be opened", err))?;
        let ReadOnlyFile(backend) = &database;
        match backend.try_lock_shared_range(Bound::Unbounded, Bound::Unbounded) {
            Ok(true) | Err(BackendError::Unsupported) => {},
            Ok(false) => return Err(failure(::redb::DatabaseError::DatabaseAlreadyOpen)),
            Err(err) => return Err(unavailable("its file cannot be locked", err)),
        }
        let journal: Box<dyn StorageBackend> = match ReadOnlyFile::open(&files.path_with(JOURNAL)) {
            Ok(journal) => Box::new(journal),
            Err(err) if err.kind() == ErrorKind::NotFound => Box::new(InMemoryBackend::new()),
            Err(err) => return Err(unavailable("its journal cannot be opened", err)),
        };
        Ok(Self {
            files,
            database: Overlay::new(Box::new(database)).map_err(io_failure)?,
            journal: Overlay::new(journal).map_err(io_failure)?,
        })
    }
}

impl Disk for ReadOnlyDisk {
    fn file_name(&self, suffix: &str) -> String {
        self.files.file_name(suffix)
    }

    fn has_file(&self, suffix: &str) -> bool {
        self.files.has_file(suffix)
    }

    fn backend(&self) -> io::Result<Box<dyn StorageBackend>> {
        Ok(Box::new(self.database.clone()))
    }

    fn journal(&self) -> io::Result<Option<Box<dyn StorageBackend>>> {
        Ok(Some(Box::new(self.journal.clone())))
    }

    fn remove_journal(&self) -> io::Result<()> {
        Ok(())
    }

    fn allocate(&self, _from: u64, _to: u64) -> io::Result<()> {
        Ok(())
    }

    fn hold_reserve(&self, _bytes: u64, _spare: u64) -> io::Result<()> {
        Ok(())
    }

    fn release_reserve(&self) -> io::Result<()> {
        Ok(())
    }

    fn used_bytes(&self) -> u64 {
        self.files.used_bytes()
    }

    fn free_bytes(&self) -> u64 {
        u64::MAX
    }
}

/// A file below an [`Overlay`]. It grants redb's locks without taking them, because a writer's lock needs a writable file.
#[derive(Debug)]
struct ReadOnlyFile(FileBackend);

impl ReadOnlyFile {
    fn open(path: &Path) -> io::Result<Self> {
        Ok(Self(FileBackend::new(File::open(path)?)))
    }
}

impl StorageBackend for ReadOnlyFile {
    fn len(&self) -> Result<u64, BackendError> {
        self.0.len()
    }
    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.0.read(offset, out)
    }
    fn set_len(&self, _: u64) -> Result<(), BackendError> {
        Err(io::Error::from(ErrorKind::ReadOnlyFilesystem).into())
    }
    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(())
    }
    fn write(&self, _: u64, _: &[u8]) -> Result<(), BackendError> {
        Err(io::Error::from(ErrorKind::ReadOnlyFilesystem).into())
    }
    fn try_lock_range(&self, _: Bound<u64>, _: Bound<u64>) -> Result<bool, BackendError> {
        Ok(true)
    }
    fn unlock_range(&self, _: Bound<u64>, _: Bound<u64>) -> Result<(), BackendError> {
        Ok(())
    }
}
