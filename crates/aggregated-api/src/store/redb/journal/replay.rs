//! Reads the journal, the store's write-ahead log, after a crash.
//!
//! The result is the list of transactions that the database lacks. If the entries end at a damaged block, the reader
//! also finds out whether acknowledged transactions may be lost, or certainly are.

use super::block::{BLOCK_BYTES, Block, file_format};
use super::entry::read_transaction;
use super::{BLOCKS, JournalId, format_1};
use crate::store::redb::tables::FORMAT;
use crate::store::{Op, Revision};

/// The transactions that the database lacks.
#[derive(Debug, Default)]
pub(in crate::store::redb) struct Replay {
    pub(in crate::store::redb) transactions: Vec<Vec<Op>>,
    /// The offset at which the file is damaged or cut off, if more transactions may have been there.
    pub(in crate::store::redb) unreadable_at: Option<usize>,
}

/// Why a journal cannot be used.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(in crate::store::redb) enum UnusableJournal {
    #[error("has format {0}, and this version reads up to {FORMAT}")]
    Newer(u64),
    #[error("belongs to another database, or to another run of this one")]
    Foreign,
    #[error("is damaged at byte {0}, where it had acknowledged writes")]
    Damaged(usize),
    #[error(
        "shows that revision {reached} was acknowledged, but the store ends at {found}: the database is an older copy, \
         or its last commit is damaged"
    )]
    Ahead { reached: Revision, found: Revision },
}

impl Replay {
    /// Reads the transactions after `last_revision`, which is the last revision in the database. `id` is the ID of the
    /// journal that belongs to the database. It is `None` if the database was closed, or has format 1.
    pub(in crate::store::redb) fn read(
        file: &[u8],
        id: Option<JournalId>,
        last_revision: Revision,
    ) -> Result<Self, UnusableJournal> {
        match (file_format(file), id) {
            (Some(format), _) if format > FORMAT => Err(UnusableJournal::Newer(format)),
            (None, None) => format_1::read(file, last_revision),
            _ => Self::read_blocks(file, id, last_revision),
        }
    }

    /// Reads a journal of the current format.
    fn read_blocks(
        file: &[u8],
        id: Option<JournalId>,
        mut last_revision: Revision,
    ) -> Result<Self, UnusableJournal> {
        let mut replay = Self::default();
        let mut entry = Vec::new();
        // Block 0 is the header of the file.
        for number in 1..BLOCKS {
            let Some(block) = Block::decode(file, number) else {
                replay.unreadable_at = Some(number * BLOCK_BYTES);
                break;
            };
            // The entries end at a block that is unused, or that is old and so does not continue at `last_revision`. If
            // that block is in the middle of an entry, the entry was never synced, and so not acknowledged.
            if block.previous_revision != last_revision || block.payload.is_empty() {
                break;
            }
            entry.extend_from_slice(block.payload);
            if !block.is_continued {
                replay.add(&entry, number * BLOCK_BYTES, &mut last_revision)?;
                entry.clear();
            }
        }
        // Any intact block can prove that this is the wrong journal, or that transactions are missing.
        for block in (1..BLOCKS).filter_map(|number| Block::decode(file, number)) {
            if id.is_some_and(|id| id != block.journal) {
                return Err(UnusableJournal::Foreign);
            }
            replay.check_reached(block.previous_revision, last_revision)?;
        }
        Ok(replay)
    }

    /// Adds the transactions of an entry, and raises `last_revision` by one for each. An error names `offset` as the
    /// place of the damage.
    pub(super) fn add(
        &mut self,
        mut entry: &[u8],
        offset: usize,
        last_revision: &mut Revision,
    ) -> Result<(), UnusableJournal> {
        while !entry.is_empty() {
            let ops = read_transaction(&mut entry).ok_or(UnusableJournal::Damaged(offset))?;
            self.transactions.push(ops);
            *last_revision += 1;
        }
        Ok(())
    }

    /// Fails if a block shows that the store had `reached` a later revision than the last one that was `found`.
    pub(super) fn check_reached(
        &self,
        reached: Revision,
        found: Revision,
    ) -> Result<(), UnusableJournal> {
        if reached <= found {
            return Ok(());
        }
        match self.unreadable_at {
            Some(at) => Err(UnusableJournal::Damaged(at)),
            None => Err(UnusableJournal::Ahead { reached, found }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::block::file_header;
    use super::*;

    #[test]
    fn a_newer_format_is_refused() {
        for id in [None, Some(1)] {
            let read = Replay::read(&file_header(FORMAT + 1), id, 0);
            assert_eq!(read.unwrap_err(), UnusableJournal::Newer(FORMAT + 1));
        }
    }
}
