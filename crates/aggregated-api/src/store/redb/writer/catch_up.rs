//! Applies the transactions of the journal, the store's write-ahead log, to a database that lacks them.
//!
//! A database lacks them when it is opened after a crash, or after a write has failed on a full disk.

use ::redb::{Database, WriteTransaction};

use super::checkpoint::commit_at_revision;
use super::transaction::{Buffers, Tables};
use crate::store::redb::history::revision_range;
use crate::store::redb::journal::Journal;
use crate::store::redb::tables::failure;
use crate::store::{Error, Op, Revision};

/// Commits to a database what it lacks from the journal.
pub(super) fn catch_up_with_journal(
    database: &Database,
    journal: &mut Journal,
) -> Result<(), Error> {
    let mut revision = revision_range(database)?.revision;
    let transactions = journal.read(revision)?.transactions;
    if !transactions.is_empty() {
        let write = database.begin_write().map_err(failure)?;
        replay(&write, &transactions, &mut revision)?;
        commit_at_revision(write, revision)?;
    }
    journal.reset();
    Ok(())
}

/// Applies transactions of the journal, and counts them in `revision`.
pub(in crate::store::redb) fn replay(
    write: &WriteTransaction,
    transactions: &[Vec<Op>],
    revision: &mut Revision,
) -> Result<(), Error> {
    let mut buffers = Buffers::default();
    let mut tables = Tables::open(write, &mut buffers)?;
    for ops in transactions {
        // The journal has only transactions whose comparisons have held. Their events are not needed.
        tables.apply(&[], ops, revision, &mut Vec::new())?;
    }
    Ok(())
}
