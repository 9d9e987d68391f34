//! Brings a database up to date with the journal of the last process, and starts a new journal.
//!
//! | the files show | result |
//! |---|---|
//! | all acknowledged writes | the store opens |
//! | that acknowledged writes are lost | an error with the file and the remedy; no file is changed |
//! | that some may be lost | a warning, and the store skips all revisions that it may have used |
//!
//! A damaged last entry looks just like a power failure, from which the server must recover by itself. An end marker
//! would tell the two apart, but every write would have to sync another block.

use std::sync::Arc;

use ::redb::{Database, ReadableDatabase, ReadableTable};
use runtime_kit::clock::SystemClock;

use super::disk_reserve::{DiskSpace, JOURNAL};
use super::journal::{self, Journal, JournalId, Replay, UnusableJournal};
use super::tables::{
    FORMAT, META, META_COMPACTED, META_FORMAT, META_JOURNAL, META_REVISION, failure, io_failure,
    unavailable_without_cause,
};
use super::{history, writer};
use crate::store::snapshot::unused_revision;
use crate::store::{Error, Op, Revision};

/// What a database needs before it is used.
#[derive(Debug, Default)]
pub(super) struct Recovery {
    /// The transactions that are in the journal, but not in the database.
    transactions: Vec<Vec<Op>>,
    /// Why acknowledged writes may be missing.
    pub(super) possible_loss: Option<String>,
}

impl Recovery {
    /// Reads the journal to find out what the database needs, and changes nothing. `was_closed` says whether the last
    /// process closed the database or crashed.
    pub(super) fn plan(
        space: &DiskSpace,
        database: &Database,
        was_closed: bool,
    ) -> Result<Self, Error> {
        let read = database.begin_read().map_err(failure)?;
        let meta = read.open_table(META).map_err(failure)?;
        let meta_number = |name: &str| {
            meta.get(name)
                .map_err(failure)
                .map(|found| found.map(|number| number.value()))
        };
        let journal_id = meta_number(META_JOURNAL)?;
        let journal_exists = space.has_file(JOURNAL);
        let journal_name = space.file_name(JOURNAL);
        let bytes = if journal_exists {
            read_journal(space)?
        } else {
            Vec::new()
        };
        let last_revision = meta_number(META_REVISION)?.unwrap_or(0);
        let replay = Replay::read(&bytes, journal_id, last_revision)
            .map_err(|problem| journal_error(&journal_name, &problem))?;
        // An unreadable journal matters only if it may have had transactions that the database lacks.
        let needs_journal = match journal_id {
            Some(_) => true,
            // Closing deletes the journal. If one exists anyway, the database may be an older copy that was put beside
            // it.
            None if was_closed => journal_exists,
            // A database of format 1 does not say whether it has a journal.
            None => meta_number(META_FORMAT)? == Some(1),
        };
        let possible_loss = match replay.unreadable_at {
            Some(offset) if needs_journal => {
                Some(describe_unreadable(&journal_name, bytes.len(), offset))
            },
            Some(_) | None => None,
        };
        Ok(Self {
            transactions: replay.transactions,
            possible_loss,
        })
    }

    /// Commits the journal's transactions and starts a new journal. Returns the recovered database and that journal. It
    /// is safe for the process to crash at any point of this.
    pub(super) fn run(
        self,
        space: &Arc<DiskSpace>,
        database: Database,
        reopen: impl Fn() -> Result<Database, Error>,
    ) -> Result<(Database, Option<Journal>), Error> {
        if let Some(cause) = &self.possible_loss {
            tracing::warn!(
                cause,
                "the last writes to the store may be lost; resource versions and fencing tokens continue above theirs"
            );
        }
        let database =
            run_with_reserve(space, database, &reopen, |database| self.commit(database))?;
        let revision = history::revision_range(&database)?.revision;
        if !self.transactions.is_empty() {
            let transactions = self.transactions.len();
            tracing::info!(transactions, revision, "replayed the store's journal");
        }
        let Some(journal) = create_journal(space, revision)? else {
            return Ok((database, None));
        };
        let database = run_with_reserve(space, database, &reopen, |database| {
            set_journal(database, journal.id())
        })?;
        Ok((database, Some(journal)))
    }

    /// Commits the journal's transactions to the database, which then no longer needs the old journal. If writes may
    /// be lost, the same commit skips the revisions that they may have had.
    fn commit(&self, database: &Database) -> Result<(), Error> {
        let mut revision = history::revision_range(database)?.revision;
        let mut write = database.begin_write().map_err(failure)?;
        write.set_two_phase_commit(true);
        writer::replay(&write, &self.transactions, &mut revision)?;
        let mut meta = write.open_table(META).map_err(failure)?;
        if self.possible_loss.is_some() {
            revision = unused_revision(revision, SystemClock::shared().now());
            // Clients may have seen the lost writes, so they must list again.
            meta.insert(META_COMPACTED, revision).map_err(failure)?;
        }
        meta.insert(META_REVISION, revision).map_err(failure)?;
        meta.insert(META_FORMAT, FORMAT).map_err(failure)?;
        meta.remove(META_JOURNAL).map_err(failure)?;
        drop(meta);
        write.commit().map_err(failure)
    }
}

/// The content of the journal file. It is empty on a disk that uses no journal.
fn read_journal(space: &DiskSpace) -> Result<Vec<u8>, Error> {
    match space.journal().map_err(io_failure)? {
        Some(file) => journal::read_file(&*file).map_err(io_failure),
        None => Ok(Vec::new()),
    }
}

/// Says why a journal of `length` bytes cannot be read from `offset` on.
fn describe_unreadable(name: &str, length: usize, offset: usize) -> String {
    if length == 0 {
        format!("{name} is missing or empty")
    } else {
        format!(
            "{name} is cut off or damaged at byte {}",
            offset.min(length)
        )
    }
}

/// Runs a step on the database. If the disk is full, frees the reserved space, opens the database again, and runs the
/// step once more. Returns the database that is open at the end.
fn run_with_reserve(
    space: &DiskSpace,
    database: Database,
    reopen: &impl Fn() -> Result<Database, Error>,
    step: impl Fn(&Database) -> Result<(), Error>,
) -> Result<Database, Error> {
    match step(&database) {
        Ok(()) => Ok(database),
        Err(Error::NoSpace) => {
            // The old handle has the file locked, so it is closed first.
            drop(database);
            space.set_full().map_err(io_failure)?;
            let reopened = reopen()?;
            step(&reopened)?;
            Ok(reopened)
        },
        Err(error) => Err(error),
    }
}

/// Creates an empty journal. Returns `None` in memory and on a full disk, where every transaction is committed directly
/// to the database.
fn create_journal(space: &DiskSpace, revision: Revision) -> Result<Option<Journal>, Error> {
    let created = match space.journal() {
        Ok(Some(file)) => Journal::create(file, revision),
        Ok(None) => return Ok(None),
        Err(error) => Err(error),
    };
    let error = match created {
        Ok(journal) => return Ok(Some(journal)),
        Err(error) => io_failure(error),
    };
    // The file may be partly written.
    space.remove_journal().map_err(io_failure)?;
    if matches!(error, Error::NoSpace) {
        tracing::warn!(
            "the disk has no space for the store's journal: writes are slower until the server restarts"
        );
        return Ok(None);
    }
    Err(error)
}

/// Records in the database which journal belongs to it.
fn set_journal(database: &Database, id: JournalId) -> Result<(), Error> {
    let write = database.begin_write().map_err(failure)?;
    let mut meta = write.open_table(META).map_err(failure)?;
    meta.insert(META_JOURNAL, id).map_err(failure)?;
    drop(meta);
    write.commit().map_err(failure)
}

/// The error for a journal that cannot be used, with its remedy.
fn journal_error(name: &str, problem: &UnusableJournal) -> Error {
    let usable_bytes = match problem {
        UnusableJournal::Newer(_) => {
            return unavailable_without_cause(&format!(
                "{name} {problem}; run the version that wrote it, or a newer one"
            ));
        },
        UnusableJournal::Damaged(at) => *at,
        UnusableJournal::Foreign | UnusableJournal::Ahead { .. } => 0,
    };
    Error::Corrupt(format!(
        "{name} {problem}. Restore the database and its journal from one backup. Or, to continue without the latest \
         writes, run `truncate -s {usable_bytes}` on the journal"
    ))
}
