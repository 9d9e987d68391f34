//! The disk of the embedded store, and the *reserve* that keeps deletions working when that disk is full.
//!
//! redb needs free space even to delete. So a second file reserves some, and is deleted when the disk is full.
//!
//! - [`Disk`] gives access to the store's files. The child modules implement it for real files and for memory.
//! - [`DiskSpace`] wraps a disk, and knows whether it is full. [`DiskSpace::set_full`] frees the reserve after a write
//!   has failed, and [`DiskSpace::try_create_reserve`] ends that state.
//! - [`PreallocatingBackend`] is the database file as redb sees it. It allocates blocks before they are written.
//!   Otherwise some file systems would report a full disk only after they had accepted a write.

mod file_disk;
mod memory_disk;

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::io;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use ::redb::{BackendError, StorageBackend};
use parking_lot::Mutex;
use tokio::time::{Duration, Instant};

pub(super) use self::file_disk::{FileDisk, remove_file};
#[cfg(test)]
pub(super) use self::memory_disk::MemoryBackend;
pub(super) use self::memory_disk::MemoryDisk;

/// The unit in which blocks are allocated, in bytes.
pub(super) const ALLOCATION_UNIT: u64 = 1 << 20;

/// The time for which the capacity is cached. Each create needs it, and reading it takes two system calls.
const CAPACITY_CACHE_TTL: Duration = Duration::from_millis(100);

/// The suffixes that the reserve and the journal add to the name of the database file, whose own suffix is empty.
pub(super) const RESERVE: &str = ".reserve";
pub(super) const JOURNAL: &str = ".journal";

/// A disk with one database, which can be opened again after an error.
pub(super) trait Disk: Debug + Send + Sync {
    /// The name of the file with this suffix, for messages.
    fn file_name(&self, suffix: &str) -> String {
        format!("database{suffix}")
    }

    /// Whether the file with this suffix exists.
    fn has_file(&self, suffix: &str) -> bool;

    /// Opens the database file, or creates it.
    fn backend(&self) -> io::Result<Box<dyn StorageBackend>>;

    /// Opens the journal file, or creates it. `None` if commits need no journal to be fast.
    fn journal(&self) -> io::Result<Option<Box<dyn StorageBackend>>>;

    /// Deletes the journal file.
    fn remove_journal(&self) -> io::Result<()>;

    /// Allocates the space between two offsets of the file.
    fn allocate(&self, from: u64, to: u64) -> io::Result<()>;

    /// Creates a reserve of `bytes`. Fails and reserves nothing unless another `spare` bytes are free besides.
    fn hold_reserve(&self, bytes: u64, spare: u64) -> io::Result<()>;

    /// Frees the reserved bytes.
    fn release_reserve(&self) -> io::Result<()>;

    /// Size of the database on disk, in bytes.
    fn used_bytes(&self) -> u64;

    /// Free space, in bytes.
    fn free_bytes(&self) -> u64;
}

/// A disk, with what is known about its free space. This knowledge stays when the database is opened again.
#[derive(Debug)]
pub(super) struct DiskSpace {
    disk: Arc<dyn Disk>,
    /// The size of the reserve, in bytes.
    reserve: u64,
    /// The last result of [`Self::capacity_bytes`], and its time.
    capacity: Mutex<Option<(u64, Instant)>>,
    /// The parts of the database file that are allocated, numbered in steps of [`ALLOCATION_UNIT`].
    allocated: Mutex<BTreeSet<u64>>,
    /// The disk is full: there is no reserve, and blocks are not allocated before writes.
    full: AtomicBool,
    /// Less than the size of the reserve was free when the file last grew.
    almost_full: AtomicBool,
    /// A sync failed, so the content of the disk is unknown.
    sync_failed: AtomicBool,
}

impl DiskSpace {
    /// The disk counts as full until [`DiskSpace::try_create_reserve`].
    pub(super) fn new(disk: Arc<dyn Disk>, reserve: u64) -> Self {
        Self {
            disk,
            reserve,
            capacity: Mutex::default(),
            allocated: Mutex::default(),
            full: AtomicBool::new(true),
            almost_full: AtomicBool::new(false),
            sync_failed: AtomicBool::new(false),
        }
    }

    pub(super) fn used_bytes(&self) -> u64 {
        self.disk.used_bytes()
    }

    /// About how many bytes the database can use. The reserve counts as free.
    pub(super) fn capacity_bytes(&self) -> u64 {
        if let Some((bytes, read_at)) = *self.capacity.lock()
            && read_at.elapsed() < CAPACITY_CACHE_TTL
        {
            return bytes;
        }
        let free = self.disk.free_bytes().saturating_add(self.reserve);
        let bytes = self.used_bytes().saturating_add(free);
        *self.capacity.lock() = Some((bytes, Instant::now()));
        bytes
    }

    /// Whether the disk became almost full since the last call.
    pub(super) fn take_almost_full(&self) -> bool {
        self.almost_full.swap(false, Ordering::Relaxed)
    }

    /// Whether `bytes` are free, not counting the reserve.
    pub(super) fn has_free(&self, bytes: usize) -> bool {
        u64::try_from(bytes).is_ok_and(|bytes| bytes <= self.disk.free_bytes())
    }

    pub(super) fn is_full(&self) -> bool {
        self.full.load(Ordering::Relaxed)
    }

    /// Marks the disk as full, and frees the reserve so that deletions have space.
    pub(super) fn set_full(&self) -> io::Result<()> {
        self.full.store(true, Ordering::Relaxed);
        self.disk.release_reserve()
    }

    pub(super) fn sync_failed(&self) -> bool {
        self.sync_failed.load(Ordering::Relaxed)
    }

    /// Creates the reserve and ends the full state, if there is space for the reserve and for some writes. Returns
    /// whether there was.
    pub(super) fn try_create_reserve(&self) -> bool {
        let is_created = self
            .disk
            .hold_reserve(self.reserve, 2 * ALLOCATION_UNIT)
            .is_ok();
        self.full.store(!is_created, Ordering::Relaxed);
        if is_created {
            self.almost_full.store(false, Ordering::Relaxed);
        }
        is_created
    }

    /// Opens the database file.
    pub(super) fn open(self: &Arc<Self>) -> io::Result<PreallocatingBackend> {
        Ok(PreallocatingBackend {
            inner: self.disk.backend()?,
            space: Arc::clone(self),
        })
    }

    pub(super) fn file_name(&self, suffix: &str) -> String {
        self.disk.file_name(suffix)
    }

    pub(super) fn has_file(&self, suffix: &str) -> bool {
        self.disk.has_file(suffix)
    }

    /// Opens the journal file, or creates it.
    pub(super) fn journal(&self) -> io::Result<Option<Box<dyn StorageBackend>>> {
        self.disk.journal()
    }

    /// Deletes the journal, because the database has all transactions.
    pub(super) fn remove_journal(&self) -> io::Result<()> {
        self.disk.remove_journal()
    }

    /// Allocates the blocks from `offset` to `end`, and notes if the disk is then almost full.
    fn before_write(&self, offset: u64, end: u64) -> io::Result<()> {
        if self.is_full() {
            // Whole units would use up the little space that the reserve has left for deletions.
            return Ok(());
        }
        let mut allocated = self.allocated.lock();
        for unit in offset / ALLOCATION_UNIT..end.div_ceil(ALLOCATION_UNIT) {
            if !allocated.contains(&unit) {
                self.disk
                    .allocate(unit * ALLOCATION_UNIT, (unit + 1) * ALLOCATION_UNIT)?;
                allocated.insert(unit);
                if self.disk.free_bytes() < self.reserve {
                    self.almost_full.store(true, Ordering::Relaxed);
                }
            }
        }
        Ok(())
    }
}

/// A backend that allocates blocks before it writes them, and remembers a failed sync.
#[derive(Debug)]
pub(super) struct PreallocatingBackend {
    inner: Box<dyn StorageBackend>,
    space: Arc<DiskSpace>,
}

impl StorageBackend for PreallocatingBackend {
    fn len(&self) -> Result<u64, BackendError> {
        self.inner.len()
    }
    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.inner.read(offset, out)
    }
    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        let shrinks = len < self.inner.len()?;
        self.inner.set_len(len)?;
        if shrinks {
            // Truncating freed the blocks after the new end.
            self.space
                .allocated
                .lock()
                .split_off(&(len / ALLOCATION_UNIT));
        }
        Ok(())
    }
    fn sync_data(&self) -> Result<(), BackendError> {
        self.inner
            .sync_data()
            .inspect_err(|_| self.space.sync_failed.store(true, Ordering::Relaxed))
    }
    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        let length = u64::try_from(data.len()).map_err(io::Error::other)?;
        self.space
            .before_write(offset, offset.saturating_add(length))?;
        self.inner.write(offset, data)
    }
    fn close(&self) -> Result<(), BackendError> {
        self.inner.close()
    }
    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.inner.try_lock_range(start, end)
    }
    fn try_lock_shared_range(
        &self,
        start: Bound<u64>,
        end: Bound<u64>,
    ) -> Result<bool, BackendError> {
        self.inner.try_lock_shared_range(start, end)
    }
    fn lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.inner.lock_range(start, end)
    }
    fn lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.inner.lock_shared_range(start, end)
    }
    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.inner.unlock_range(start, end)
    }
    fn query_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.inner.query_lock_range(start, end)
    }
}
