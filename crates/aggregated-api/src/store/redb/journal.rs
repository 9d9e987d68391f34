//! The journal: a write-ahead log for transactions that are not in the database yet.
//!
//! A commit of redb writes pages all over its file, which is slow to sync. So the writer syncs transactions to the
//! journal, responds to the callers, and later commits many transactions together. After a crash, the database gets
//! what it lacks from the journal.
//!
//! The journal is a file of constant size, because that is faster to sync than a file that grows. Its first block has
//! the format number, and the other blocks have entries. An *entry* is a batch of transactions that were synced together,
//! and takes one or more blocks. After each commit to the database, entries are written from the start again. Every
//! block has a checksum, even an unused one, so damage cannot be mistaken for the end of the entries.

mod block;
mod entry;
mod format_1;
mod replay;

use std::io;

use ::redb::StorageBackend;

use self::block::{BLOCK_BYTES, Block, PAYLOAD_BYTES};
pub(super) use self::entry::Entry;
pub(super) use self::replay::{Replay, UnusableJournal};
use super::tables::{FORMAT, io_failure};
use crate::store::{Error, Revision};

/// Size of the file.
const FILE_BYTES: usize = 1 << 20;
const BLOCKS: usize = FILE_BYTES / BLOCK_BYTES;

/// A random number that a journal and its database share. Each start of the store has a new one.
pub(super) type JournalId = u64;

/// The journal of an open database.
#[derive(Debug)]
pub(super) struct Journal {
    file: Box<dyn StorageBackend>,
    id: JournalId,
    /// The block at which the next entry begins. Block 0 is the header of the file.
    next_block: usize,
}

impl Journal {
    /// Replaces the content of the file with an empty journal for a database at this revision.
    pub(super) fn create(file: Box<dyn StorageBackend>, revision: Revision) -> io::Result<Self> {
        let journal = Self {
            file,
            id: rand::random(),
            next_block: 1,
        };
        journal.file.set_len(offset(BLOCKS)?)?;
        journal.file.write(0, &block::file_header(FORMAT))?;
        for number in 1..BLOCKS {
            let mut bytes = journal.encode(number, revision, &[]);
            // Whole blocks, so that the file system has nothing to allocate later.
            bytes.resize(BLOCK_BYTES, 0);
            journal.file.write(offset(number)?, &bytes)?;
        }
        journal.file.sync_data()?;
        Ok(journal)
    }

    pub(super) fn id(&self) -> JournalId {
        self.id
    }

    /// Whether there is space for an entry.
    pub(super) fn has_space(&self, entry: &Entry) -> bool {
        self.next_block + blocks_for(&entry.bytes) <= BLOCKS
    }

    /// Syncs an entry to disk. `previous_revision` is the revision before its first transaction.
    pub(super) fn append(&mut self, previous_revision: Revision, entry: &Entry) -> io::Result<()> {
        if !self.has_space(entry) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let end = self.next_block + blocks_for(&entry.bytes);
        let written = self.write(self.next_block, previous_revision, &entry.bytes);
        if let Err(err) = written.and_then(|()| Ok(self.file.sync_data()?)) {
            // The caller now commits the transactions to the database. Erase them here, so that no replay repeats them.
            (self.next_block..end)
                .try_for_each(|number| self.write(number, previous_revision, &[]))?;
            return Err(err);
        }
        self.next_block = end;
        Ok(())
    }

    /// Resets the write position, because the database has all transactions.
    pub(super) fn reset(&mut self) {
        self.next_block = 1;
    }

    /// Notes the revision of a commit that bypassed the journal and went directly to the database. The note is not
    /// synced.
    ///
    /// If the last commit is damaged, redb treats it as interrupted and drops it. Only this note then shows the loss.
    pub(super) fn record_commit(&self, revision: Revision) -> io::Result<()> {
        self.write(self.next_block, revision, &[])
    }

    /// Reads the transactions after `last_revision`, which is the last revision in the database.
    pub(super) fn read(&self, last_revision: Revision) -> Result<Replay, Error> {
        let bytes = read_file(&*self.file).map_err(io_failure)?;
        Replay::read(&bytes, Some(self.id), last_revision)
            .map_err(|problem| Error::Corrupt(format!("its journal {problem}")))
    }

    /// Writes an entry that begins at the block `first`, without syncing it. An empty `body` marks that block as unused.
    fn write(&self, first: usize, previous_revision: Revision, body: &[u8]) -> io::Result<()> {
        let blocks = self.encode(first, previous_revision, body);
        Ok(self.file.write(offset(first)?, &blocks)?)
    }

    /// The blocks of an entry that begins at the block `first`.
    fn encode(&self, first: usize, previous_revision: Revision, body: &[u8]) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(blocks_for(body) * BLOCK_BYTES);
        let mut rest = body;
        for number in first..first + blocks_for(body) {
            let (payload, after) = rest.split_at(rest.len().min(PAYLOAD_BYTES));
            let block = Block {
                journal: self.id,
                previous_revision,
                is_continued: !after.is_empty(),
                payload,
            };
            block.encode(number, &mut bytes);
            rest = after;
        }
        bytes
    }
}

/// The content of a journal file, which may be too short.
pub(super) fn read_file(file: &dyn StorageBackend) -> io::Result<Vec<u8>> {
    let length = usize::try_from(file.len()?).unwrap_or(usize::MAX);
    let mut bytes = vec![0; length.min(FILE_BYTES)];
    file.read(0, &mut bytes)?;
    Ok(bytes)
}

/// The number of blocks that an entry takes. An empty one takes one block too.
fn blocks_for(body: &[u8]) -> usize {
    body.len().div_ceil(PAYLOAD_BYTES).max(1)
}

fn offset(block: usize) -> io::Result<u64> {
    u64::try_from(block * BLOCK_BYTES).map_err(io::Error::other)
}
