//! The journal: a write-ahead log for transactions that are not in the database yet.
//!
//! A commit of redb writes pages all over its file, which is slow to sync. So the writer syncs transactions to the
//! journal, responds to the callers, and later commits many transactions together. After a crash, the database gets
//! what it lacks from the journal.
//!
//! The journal is a file of constant size, because that is faster to sync than a file that grows. Each entry begins a
//! block, and has the transactions of one batch. After each commit to the database, entries are written from the start
//! again.

use std::io;
use std::sync::Arc;

use ::redb::StorageBackend;
use bytes::{Buf, BufMut, Bytes};
use flate2::Crc;

use super::tables::io_failure;
use crate::store::{Error, Op, Revision};

/// Size of the file.
const FILE_BYTES: u64 = 1 << 20;
const BLOCK_BYTES: u64 = 4096;

/// Random bytes at the start of the file. They are part of each checksum, so that old data and values cannot pass as
/// entries.
const SALT_BYTES: usize = 16;

/// The header of an entry: checksum, length of the transactions, and the revision before the first one.
const HEADER_BYTES: u64 = 16;

/// The journal of an open database.
#[derive(Debug)]
pub(super) struct Journal {
    file: Box<dyn StorageBackend>,
    salt: [u8; SALT_BYTES],
    /// Where the next entry begins.
    end: u64,
}

/// The transactions of an entry, encoded.
#[derive(Debug, Default)]
pub(super) struct Entry {
    bytes: Vec<u8>,
}

/// An entry in the file.
struct StoredEntry {
    /// The revision before its first transaction.
    before: Revision,
    transactions: Vec<u8>,
    /// Where the next entry begins.
    end: u64,
}

impl Entry {
    pub(super) fn clear(&mut self) {
        self.bytes.clear();
    }

    /// Adds a transaction, which must have a revision of its own.
    pub(super) fn push(&mut self, ops: &[Op]) {
        if u64::try_from(self.bytes.len()).is_ok_and(|length| length > FILE_BYTES) {
            // It is too long already.
            return;
        }
        self.put_length(ops.len());
        for op in ops {
            let (key, value) = match op {
                Op::Put(key, value) => (key, Some(value)),
                Op::Delete(key) => (key, None),
            };
            self.bytes.put_u8(value.is_some().into());
            self.put_bytes(key.as_bytes());
            if let Some(value) = value {
                self.put_bytes(value);
            }
        }
    }

    fn put_bytes(&mut self, bytes: &[u8]) {
        self.put_length(bytes.len());
        self.bytes.put_slice(bytes);
    }

    fn put_length(&mut self, length: usize) {
        // Transactions are limited to much less.
        self.bytes.put_u32(length.try_into().unwrap_or(u32::MAX));
    }
}

impl Journal {
    /// Opens the file, which may have entries of a process that crashed.
    pub(super) fn open(file: Box<dyn StorageBackend>) -> io::Result<Self> {
        if file.len()? < FILE_BYTES {
            file.set_len(FILE_BYTES)?;
            // Writes all blocks once, so that the file system has nothing to allocate later.
            for block in 0..FILE_BYTES / BLOCK_BYTES {
                file.write(block * BLOCK_BYTES, &[0; 4096])?;
            }
        }
        let mut salt = [0; SALT_BYTES];
        file.read(0, &mut salt)?;
        Ok(Self {
            file,
            salt,
            end: BLOCK_BYTES,
        })
    }

    /// Whether there is space for an entry.
    pub(super) fn has_space(&self, entry: &Entry) -> bool {
        entry_end(self.end, entry.bytes.len()).is_some()
    }

    /// Syncs an entry to disk. `before` is the revision before its first transaction.
    pub(super) fn append(&mut self, before: Revision, entry: &Entry) -> io::Result<()> {
        let body = &entry.bytes;
        let end = entry_end(self.end, body.len()).ok_or(io::ErrorKind::StorageFull)?;
        let length = u32::try_from(body.len()).map_err(io::Error::other)?;
        let checksum = self.checksum(length, before, body);
        let mut bytes = Vec::new();
        bytes.put_u32(checksum);
        bytes.put_u32(length);
        bytes.put_u64(before);
        bytes.put_slice(body);
        self.file.write(self.end, &bytes)?;
        if let Err(err) = self.file.sync_data() {
            // The caller stores the transactions elsewhere, so they must not be read from here, too.
            self.file.write(self.end, &[0; 16])?;
            return Err(err);
        }
        self.end = end;
        Ok(())
    }

    /// Makes all entries invalid.
    pub(super) fn invalidate(&mut self) -> io::Result<()> {
        self.salt = rand::random();
        self.file.write(0, &self.salt)?;
        self.file.sync_data()?;
        self.reset();
        Ok(())
    }

    /// Resets the write position, because the database has all transactions.
    pub(super) fn reset(&mut self) {
        self.end = BLOCK_BYTES;
    }

    /// The transactions after the last revision of the database.
    pub(super) fn read(&self, last: Revision) -> Result<Vec<Vec<Op>>, Error> {
        let mut transactions = Vec::new();
        let (mut start, mut next) = (BLOCK_BYTES, last);
        while let Some(found) = self.read_entry(start).map_err(io_failure)? {
            if found.before > next {
                return Err(Error::Corrupt(format!(
                    "the database ends at revision {next}, and its journal begins after {}. If you have restored the \
                     database from a backup, delete the file with the suffix .journal",
                    found.before
                )));
            }
            // Entries from before the last commit follow.
            if found.before < next {
                break;
            }
            let mut rest = &found.transactions[..];
            while !rest.is_empty() {
                let ops = read_transaction(&mut rest);
                transactions.push(ops.ok_or_else(|| Error::Corrupt("its journal".to_owned()))?);
                next += 1;
            }
            start = found.end;
        }
        Ok(transactions)
    }

    /// Reads an entry. `None` if no complete entry begins there.
    fn read_entry(&self, start: u64) -> io::Result<Option<StoredEntry>> {
        if start >= FILE_BYTES {
            return Ok(None);
        }
        let mut header = [0; 16];
        self.file.read(start, &mut header)?;
        let mut header = &header[..];
        let (checksum, length, before) = (header.get_u32(), header.get_u32(), header.get_u64());
        let bytes = usize::try_from(length).map_err(io::Error::other)?;
        let Some(end) = entry_end(start, bytes) else {
            return Ok(None);
        };
        let mut transactions = vec![0; bytes];
        self.file.read(start + HEADER_BYTES, &mut transactions)?;
        let is_complete = checksum == self.checksum(length, before, &transactions);
        Ok(is_complete.then_some(StoredEntry {
            before,
            transactions,
            end,
        }))
    }

    fn checksum(&self, length: u32, before: Revision, body: &[u8]) -> u32 {
        let mut crc = Crc::new();
        crc.update(&self.salt);
        crc.update(&length.to_be_bytes());
        crc.update(&before.to_be_bytes());
        crc.update(body);
        crc.sum()
    }
}

/// Where the entry after one with a body of this length begins. `None` if the file is too short.
fn entry_end(start: u64, body_bytes: usize) -> Option<u64> {
    let end = start + HEADER_BYTES + u64::try_from(body_bytes).ok()?;
    let end = end.next_multiple_of(BLOCK_BYTES);
    (end <= FILE_BYTES).then_some(end)
}

/// Reads a transaction from the start of `bytes`. `None` if they end too early.
fn read_transaction(bytes: &mut &[u8]) -> Option<Vec<Op>> {
    let operations = bytes.try_get_u32().ok()?;
    (0..operations).map(|_| read_operation(bytes)).collect()
}

fn read_operation(bytes: &mut &[u8]) -> Option<Op> {
    let is_put = bytes.try_get_u8().ok()? == 1;
    let key = Arc::from(std::str::from_utf8(read_bytes(bytes)?).ok()?);
    Some(if is_put {
        Op::Put(key, Bytes::copy_from_slice(read_bytes(bytes)?))
    } else {
        Op::Delete(key)
    })
}

fn read_bytes<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = usize::try_from(bytes.try_get_u32().ok()?).ok()?;
    bytes.split_off(..length)
}
