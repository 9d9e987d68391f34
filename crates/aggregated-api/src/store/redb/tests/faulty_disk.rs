//! A simulated disk for the tests of the embedded store. It can fill up, fail to sync, or lose power.

use std::collections::BTreeSet;
use std::io;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use ::redb::backends::InMemoryBackend;
use ::redb::{BackendError, StorageBackend};
use parking_lot::Mutex;
use rand::RngExt;

use super::super::disk_reserve::{Disk, JOURNAL};

/// The size of the simulated disk's blocks, in bytes.
const BLOCK: u64 = 4096;

/// A disk with faults. Its capacity limits only the database, and the journal always has space. Clones are the
/// same disk, so a test can keep one while the store has another.
#[derive(Clone, Debug)]
pub(super) struct FaultyDisk {
    database: FaultyFile,
    journal: FaultyFile,
}

/// A file in memory. Clones are the same file.
#[derive(Clone, Debug)]
struct FaultyFile {
    state: Arc<FileState>,
}

/// The content of a file, divided into what is synced and what is not. It determines what a loss of power can leave.
#[derive(Clone, Debug, Default)]
struct SyncedAndPendingWrites {
    /// The content at the last sync, which certainly survives.
    synced: Vec<u8>,
    /// The offset and the bytes of each later write, split into blocks. Each may survive or not.
    unsynced: Vec<(u64, Vec<u8>)>,
}

#[derive(Debug)]
struct FileState {
    /// The content that reads return, with all writes, whether they are synced or not.
    content: InMemoryBackend,
    /// The size of the disk, in bytes.
    capacity: AtomicU64,
    /// Blocks in use.
    blocks: Mutex<BTreeSet<u64>>,
    /// The bytes that the store's reserve takes.
    reserve: AtomicU64,
    sync_fails: AtomicBool,
    durable: Mutex<SyncedAndPendingWrites>,
}

impl FaultyDisk {
    /// An empty disk of `capacity` bytes.
    pub(super) fn new(capacity: u64) -> Self {
        Self {
            database: FaultyFile::new(capacity),
            journal: FaultyFile::new(u64::MAX),
        }
    }

    pub(super) fn set_capacity(&self, capacity: u64) {
        let state = &self.database.state;
        state.capacity.store(capacity, Ordering::Relaxed);
    }

    pub(super) fn fail_syncs(&self, fails: bool) {
        for file in [&self.database, &self.journal] {
            file.state.sync_fails.store(fails, Ordering::Relaxed);
        }
    }

    /// A disk as it may be after a power failure: each block that was written since the last sync is stored or not.
    /// It is a separate copy, with unlimited space and syncs that work.
    pub(super) fn after_power_loss(&self) -> Self {
        Self {
            database: self.database.after_power_loss(),
            journal: self.journal.after_power_loss(),
        }
    }
}

impl FaultyFile {
    fn new(capacity: u64) -> Self {
        let state = Arc::new(FileState {
            content: InMemoryBackend::new(),
            capacity: AtomicU64::new(capacity),
            blocks: Mutex::default(),
            reserve: AtomicU64::new(0),
            sync_fails: AtomicBool::new(false),
            durable: Mutex::default(),
        });
        Self { state }
    }

    /// Marks the blocks between two offsets as used, and fails if the disk is full.
    fn allocate_blocks(&self, from: u64, to: u64) -> io::Result<()> {
        let mut blocks = self.state.blocks.lock();
        for block in from / BLOCK..to.div_ceil(BLOCK) {
            if !blocks.contains(&block) {
                if self.free(&blocks) < BLOCK {
                    return Err(io::Error::from(io::ErrorKind::StorageFull));
                }
                blocks.insert(block);
            }
        }
        Ok(())
    }

    fn free(&self, blocks: &BTreeSet<u64>) -> u64 {
        let used = u64::try_from(blocks.len()).unwrap() * BLOCK;
        let reserved = self.state.reserve.load(Ordering::Relaxed);
        self.state
            .capacity
            .load(Ordering::Relaxed)
            .saturating_sub(used + reserved)
    }

    fn after_power_loss(&self) -> Self {
        let mut rng = rand::rng();
        let SyncedAndPendingWrites {
            synced: mut bytes,
            unsynced,
        } = self.state.durable.lock().clone();
        for (offset, data) in unsynced {
            if rng.random() {
                let start = usize::try_from(offset).unwrap();
                let end = start + data.len();
                bytes.resize(bytes.len().max(end), 0);
                bytes[start..end].copy_from_slice(&data);
            }
        }
        let file = Self::new(u64::MAX);
        file.state
            .content
            .set_len(u64::try_from(bytes.len()).unwrap())
            .unwrap();
        file.state.content.write(0, &bytes).unwrap();
        file.state.durable.lock().synced = bytes;
        file
    }
}

impl Disk for FaultyDisk {
    fn has_file(&self, suffix: &str) -> bool {
        suffix == JOURNAL && self.journal.len().unwrap() > 0
    }
    fn backend(&self) -> io::Result<Box<dyn StorageBackend>> {
        Ok(Box::new(self.database.clone()))
    }
    fn journal(&self) -> io::Result<Option<Box<dyn StorageBackend>>> {
        Ok(Some(Box::new(self.journal.clone())))
    }
    fn remove_journal(&self) -> io::Result<()> {
        Ok(self.journal.set_len(0)?)
    }
    fn allocate(&self, from: u64, to: u64) -> io::Result<()> {
        self.database.allocate_blocks(from, to)
    }
    fn hold_reserve(&self, bytes: u64, spare: u64) -> io::Result<()> {
        self.release_reserve()?;
        if self.free_bytes() < bytes + spare {
            return Err(io::Error::from(io::ErrorKind::StorageFull));
        }
        let reserve = &self.database.state.reserve;
        reserve.store(bytes, Ordering::Relaxed);
        Ok(())
    }
    fn release_reserve(&self) -> io::Result<()> {
        self.database.state.reserve.store(0, Ordering::Relaxed);
        Ok(())
    }
    fn used_bytes(&self) -> u64 {
        self.database.len().unwrap()
    }
    fn free_bytes(&self) -> u64 {
        self.database.free(&self.database.state.blocks.lock())
    }
}

impl StorageBackend for FaultyFile {
    fn len(&self) -> Result<u64, BackendError> {
        self.state.content.len()
    }
    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.state.content.read(offset, out)
    }
    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.state.content.set_len(len)?;
        self.state.blocks.lock().split_off(&len.div_ceil(BLOCK));
        // As on a journaling file system, a new length is durable at once.
        self.state
            .durable
            .lock()
            .synced
            .resize(usize::try_from(len).map_err(io::Error::other)?, 0);
        Ok(())
    }
    fn sync_data(&self) -> Result<(), BackendError> {
        if self.state.sync_fails.load(Ordering::Relaxed) {
            return Err(io::Error::other("the device is gone").into());
        }
        let mut durable = self.state.durable.lock();
        let SyncedAndPendingWrites {
            synced: bytes,
            unsynced,
        } = &mut *durable;
        for (offset, data) in unsynced.drain(..) {
            let start = usize::try_from(offset).map_err(io::Error::other)?;
            let end = (start + data.len()).min(bytes.len());
            bytes[start..end].copy_from_slice(&data[..end - start]);
        }
        Ok(())
    }
    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        let length = u64::try_from(data.len()).map_err(io::Error::other)?;
        self.allocate_blocks(offset, offset + length)?;
        self.state.content.write(offset, data)?;
        let mut durable = self.state.durable.lock();
        let mut offset = offset;
        let mut rest = data;
        while !rest.is_empty() {
            let in_block = usize::try_from(BLOCK - offset % BLOCK).map_err(io::Error::other)?;
            let (block, after) = rest.split_at(in_block.min(rest.len()));
            durable.unsynced.push((offset, block.to_vec()));
            offset += u64::try_from(block.len()).map_err(io::Error::other)?;
            rest = after;
        }
        Ok(())
    }
    fn try_lock_range(&self, _: Bound<u64>, _: Bound<u64>) -> Result<bool, BackendError> {
        Ok(true)
    }
    fn unlock_range(&self, _: Bound<u64>, _: Bound<u64>) -> Result<(), BackendError> {
        Ok(())
    }
}
