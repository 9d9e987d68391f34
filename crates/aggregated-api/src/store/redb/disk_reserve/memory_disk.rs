//! The [`Disk`] of a store in memory. It never fills up and survives no crash, so it has neither a reserve nor a journal.

use std::io;
use std::ops::Bound;
use std::sync::Arc;

use ::redb::backends::InMemoryBackend;
use ::redb::{BackendError, StorageBackend};

use super::Disk;

/// A database in memory.
#[derive(Debug, Default)]
pub(in crate::store::redb) struct MemoryDisk {
    bytes: Arc<InMemoryBackend>,
}

impl Disk for MemoryDisk {
    fn has_file(&self, _suffix: &str) -> bool {
        false
    }

    fn backend(&self) -> io::Result<Box<dyn StorageBackend>> {
        Ok(Box::new(MemoryBackend(Arc::clone(&self.bytes))))
    }

    fn journal(&self) -> io::Result<Option<Box<dyn StorageBackend>>> {
        Ok(None)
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
        self.bytes.len().unwrap_or(0)
    }

    fn free_bytes(&self) -> u64 {
        u64::MAX
    }
}

/// The backend of a [`MemoryDisk`]. It shares its bytes with the disk, so they stay when the database is closed.
#[derive(Debug)]
pub(in crate::store::redb) struct MemoryBackend(pub(in crate::store::redb) Arc<InMemoryBackend>);

impl StorageBackend for MemoryBackend {
    fn len(&self) -> Result<u64, BackendError> {
        self.0.len()
    }
    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.0.read(offset, out)
    }
    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.0.set_len(len)
    }
    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(())
    }
    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.0.write(offset, data)
    }
    fn try_lock_range(&self, _: Bound<u64>, _: Bound<u64>) -> Result<bool, BackendError> {
        Ok(true)
    }
    fn unlock_range(&self, _: Bound<u64>, _: Bound<u64>) -> Result<(), BackendError> {
        Ok(())
    }
}
