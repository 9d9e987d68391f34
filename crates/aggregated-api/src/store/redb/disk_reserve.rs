//! The files of the embedded store, behind the trait [`Disk`], and the reserve that keeps deletions working on a full disk.
//!
//! redb needs free space even to delete. So a second file reserves some, and is deleted when the disk is full.
//!
//! [`PreallocatingBackend`] allocates blocks before they are written. Otherwise some file systems would report a full
//! disk only after they had accepted a write.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::fs::{File, OpenOptions};
use std::io;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use ::redb::backends::{FileBackend, InMemoryBackend};
use ::redb::{BackendError, StorageBackend};
use parking_lot::Mutex;
use tokio::time::{Duration, Instant};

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

/// A database in a file.
#[derive(Debug)]
pub(super) struct FileDisk {
    path: PathBuf,
}

impl FileDisk {
    pub(super) fn new(path: PathBuf) -> Self {
        Self { path }
    }

    fn file(&self) -> io::Result<File> {
        open_file(&self.path)
    }

    /// Syncs the folder of the database. Without this, a new file may be gone after a loss of power, even if it was synced.
    pub(super) fn sync_folder(&self) -> io::Result<()> {
        match File::open(self.path.with_file_name("."))?.sync_all() {
            // Some network file systems cannot sync folders.
            Err(err)
                if matches!(
                    err.kind(),
                    io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported
                ) =>
            {
                Ok(())
            },
            other => other,
        }
    }

    /// The path of the file with this suffix.
    pub(super) fn path_with(&self, suffix: &str) -> PathBuf {
        let mut name = self.path.clone().into_os_string();
        name.push(suffix);
        name.into()
    }
}

fn open_file(path: &Path) -> io::Result<File> {
    OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .open(path)
}

fn backend(file: File) -> io::Result<Box<dyn StorageBackend>> {
    let backend = FileBackend::new(file).map_err(io::Error::other)?;
    Ok(Box::new(backend))
}

pub(super) fn remove_file(path: &Path) -> io::Result<()> {
    match std::fs::remove_file(path) {
        Err(err) if err.kind() != io::ErrorKind::NotFound => Err(err),
        _ => Ok(()),
    }
}

impl Disk for FileDisk {
    fn file_name(&self, suffix: &str) -> String {
        self.path_with(suffix).display().to_string()
    }

    fn has_file(&self, suffix: &str) -> bool {
        // If this check fails, assume that the file exists. Opening it then reports the error.
        self.path_with(suffix).try_exists().unwrap_or(true)
    }

    fn backend(&self) -> io::Result<Box<dyn StorageBackend>> {
        let file = self.file()?;
        self.sync_folder()?;
        backend(file)
    }

    fn journal(&self) -> io::Result<Option<Box<dyn StorageBackend>>> {
        let file = open_file(&self.path_with(JOURNAL))?;
        self.sync_folder()?;
        backend(file).map(Some)
    }

    fn remove_journal(&self) -> io::Result<()> {
        remove_file(&self.path_with(JOURNAL))
    }

    fn allocate(&self, from: u64, to: u64) -> io::Result<()> {
        allocate(&self.file()?, from, to)
    }

    fn hold_reserve(&self, bytes: u64, spare: u64) -> io::Result<()> {
        let file = open_file(&self.path_with(RESERVE))?;
        // The spare bytes are allocated too, only to prove that they are free.
        let reserved = allocate(&file, 0, bytes.saturating_add(spare)).and_then(|()| {
            // Truncating the file frees the spare blocks.
            file.set_len(bytes.saturating_add(spare))?;
            file.set_len(bytes)
        });
        if reserved.is_err() {
            self.release_reserve()?;
        }
        reserved
    }

    fn release_reserve(&self) -> io::Result<()> {
        remove_file(&self.path_with(RESERVE))
    }

    #[cfg(unix)]
    fn used_bytes(&self) -> u64 {
        use std::os::unix::fs::MetadataExt;
        // Counts blocks, because redb's files are sparse. `stat` reports them in units of 512 bytes.
        std::fs::metadata(&self.path).map_or(0, |metadata| metadata.blocks() * 512)
    }

    #[cfg(not(unix))]
    fn used_bytes(&self) -> u64 {
        std::fs::metadata(&self.path).map_or(0, |metadata| metadata.len())
    }

    fn free_bytes(&self) -> u64 {
        free_bytes(&self.path)
    }
}

/// Free bytes on the file system of a file, or `u64::MAX` if that is unknown.
#[cfg(target_os = "linux")]
fn free_bytes(path: &Path) -> u64 {
    nix::sys::statvfs::statvfs(path).map_or(u64::MAX, |volume| {
        volume
            .blocks_available()
            .saturating_mul(volume.fragment_size())
    })
}

#[cfg(not(target_os = "linux"))]
fn free_bytes(_path: &Path) -> u64 {
    u64::MAX
}

/// Allocates blocks of a file. Keeps its length, because redb compares that with its header.
#[cfg(target_os = "linux")]
fn allocate(file: &File, from: u64, to: u64) -> io::Result<()> {
    use nix::errno::Errno;
    use nix::fcntl::{FallocateFlags, fallocate};

    let offset = i64::try_from(from).map_err(io::Error::other)?;
    let length = i64::try_from(to.saturating_sub(from)).map_err(io::Error::other)?;
    match fallocate(file, FallocateFlags::FALLOC_FL_KEEP_SIZE, offset, length) {
        // File systems without preallocation report a full disk on the write itself.
        Ok(()) | Err(Errno::EOPNOTSUPP | Errno::ENOSYS) => Ok(()),
        Err(errno) => Err(errno.into()),
    }
}

#[cfg(not(target_os = "linux"))]
fn allocate(_file: &File, _from: u64, _to: u64) -> io::Result<()> {
    Ok(())
}

/// A database in memory.
#[derive(Debug, Default)]
pub(super) struct MemoryDisk {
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

/// The backend of a [`MemoryDisk`].
#[derive(Debug)]
pub(super) struct MemoryBackend(pub(super) Arc<InMemoryBackend>);

impl StorageBackend for MemoryBackend {
    fn len(&self) -> io::Result<u64> {
        self.0.len()
    }
    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.0.read(offset, out)
    }
    fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.set_len(len)
    }
    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }
    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.0.write(offset, data)
    }
    fn try_lock_range(&self, _: Bound<u64>, _: Bound<u64>) -> Result<bool, BackendError> {
        Ok(true)
    }
    fn unlock_range(&self, _: Bound<u64>, _: Bound<u64>) -> Result<(), BackendError> {
        Ok(())
    }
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
    fn len(&self) -> io::Result<u64> {
        self.inner.len()
    }
    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.inner.read(offset, out)
    }
    fn set_len(&self, len: u64) -> io::Result<()> {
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
    fn sync_data(&self) -> io::Result<()> {
        self.inner
            .sync_data()
            .inspect_err(|_| self.space.sync_failed.store(true, Ordering::Relaxed))
    }
    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let length = u64::try_from(data.len()).map_err(io::Error::other)?;
        self.space
            .before_write(offset, offset.saturating_add(length))?;
        self.inner.write(offset, data)
    }
    fn close(&self) -> io::Result<()> {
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
