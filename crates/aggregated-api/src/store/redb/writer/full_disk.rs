//! What the writer does when the disk fills up. The aim is that deletions keep working, so that clients can free space.
//!
//! redb needs free space even to delete. So a second file, the *reserve*, holds some emergency space. When a write fails
//! for lack of space, the writer deletes the reserve and is in the *full state*. In that state, batches are committed
//! directly to the database, and transactions that have only puts are refused. It ends when the reserve fits on the disk
//! again, which is tried before each batch and after the file was shrunk.
//!
//! redb refuses all further work after a failed write. So **every write that fails with [`Error::NoSpace`] must be
//! followed by [`Writer::enter_full_state`]**, which opens the database again, even if the disk was full before. What
//! comes next depends on the write:
//!
//! | the write | what comes next |
//! |---|---|
//! | a batch | all history is removed, and the batch is tried again |
//! | a checkpoint | nothing, because opening the database has committed its transactions from the journal |
//! | a piece of a compaction | it is tried again if the reserve has only now been freed |
//! | shrinking the file | nothing, the file stays large |
//! | the time of a revision | its caller gets the error |

use std::sync::atomic::Ordering;

use ::redb::CompactionMode;

use super::catch_up::catch_up_with_journal;
use super::{LOG_TARGET, Submission, Writer, compaction};
use crate::store::redb::history::revision_range;
use crate::store::redb::opening::open_database;
use crate::store::redb::tables::{failure, io_failure, unavailable_without_cause};
use crate::store::{Error, Revision};

/// The bytes that must have been deleted before the file is shrunk again. Shrinking a large file takes long.
const MIN_DELETED_BYTES_TO_SHRINK: usize = 2 << 20;

/// When the writer, in the full state, next removes all history and shrinks the file. A batch that has failed for lack of
/// space does not wait for this.
pub(super) enum ShrinkSchedule {
    /// This process has not tried it yet, so there is no reason to wait.
    AtOnce,
    /// When the values that were deleted since the last try add up to [`MIN_DELETED_BYTES_TO_SHRINK`].
    AfterDeletions { deleted_bytes: usize },
}

impl ShrinkSchedule {
    /// Notes that a batch has deleted values of this size.
    pub(super) fn count_deleted(&mut self, bytes: usize) {
        if let Self::AfterDeletions { deleted_bytes } = self {
            *deleted_bytes = deleted_bytes.saturating_add(bytes);
        }
    }

    fn is_due(&self) -> bool {
        match self {
            Self::AtOnce => true,
            Self::AfterDeletions { deleted_bytes } => *deleted_bytes >= MIN_DELETED_BYTES_TO_SHRINK,
        }
    }
}

impl Writer {
    /// Frees the reserve, opens the database again, and commits what was only in the journal. If that fails, the store is
    /// closed, so the error is never [`Error::NoSpace`].
    pub(super) fn enter_full_state(&mut self) -> Result<(), Error> {
        // The open write transaction belongs to the old handle of the database. The journal has all that was in it.
        self.uncommitted = None;
        self.try_enter_full_state().map_err(|err| {
            self.fail(&err);
            self.shared.closed_error()
        })
    }

    /// Does the work of [`Self::enter_full_state`], and leaves its errors to the caller.
    fn try_enter_full_state(&mut self) -> Result<(), Error> {
        // After a failed sync, it is unknown what the file contains.
        if self.shared.space.sync_failed() {
            return Err(unavailable_without_cause(
                "the disk became full while data was being synced to it",
            ));
        }
        if !self.shared.space.is_full() {
            tracing::warn!(target: LOG_TARGET, "the store's disk is full");
        }
        self.shared.space.set_full().map_err(io_failure)?;
        // Readers wait for this lock until the database is open again. The old handle must be closed first, because it
        // has the file locked.
        let mut database = self.shared.database.write();
        *database = None;
        let opened = open_database(&self.shared.space, self.cache_bytes)?;
        if let Some(journal) = &mut self.journal {
            catch_up_with_journal(&opened, journal)?;
        }
        let revision = revision_range(&opened)?.revision;
        if revision != self.revision {
            return Err(Error::Corrupt(format!(
                "revision {revision} was found where {} had been written",
                self.revision
            )));
        }
        self.shared
            .database_revision
            .store(revision, Ordering::Release);
        *database = Some(opened);
        Ok(())
    }

    /// Handles a batch for which the disk had no space: removes the history, and tries again. Empties the batch.
    ///
    /// A batch of several transactions is tried in two halves, each of which may come back here. A single transaction gets
    /// one more try.
    pub(super) fn retry_on_full_disk(&mut self, batch: &mut Vec<Submission>) {
        let made_room = self
            .enter_full_state()
            .and_then(|()| self.remove_all_history_now());
        if made_room.is_ok() && batch.len() > 1 {
            // Smaller commits need less space, so that at least deletions succeed.
            let mut second_half = batch.split_off(batch.len() / 2);
            self.handle_batch(batch);
            self.handle_batch(&mut second_half);
            return;
        }
        let written = made_room.and_then(|()| self.write_batch(batch));
        // After another failed write, the database has to be opened again.
        if matches!(written, Err(Error::NoSpace))
            && let Err(err) = self.enter_full_state()
        {
            self.fail(&err);
        }
        self.finish_batch(batch, written);
    }

    /// Removes all history and shrinks the file, without handling commands in between. The writer must be in the full
    /// state. This fails only if the store gets closed, and not if no space is freed.
    fn remove_all_history_now(&mut self) -> Result<(), Error> {
        self.start_removing_all_history();
        while self.compaction.is_some() {
            self.compact_piece();
        }
        if self.shared.is_closed() {
            return Err(self.shared.closed_error());
        }
        Ok(())
    }

    /// Starts a compaction that nobody has requested: of all history if the disk is full and enough was deleted, or of
    /// half of it if the disk has just become almost full.
    pub(super) fn start_compaction_if_space_is_short(&mut self) {
        if self.shared.is_closed() {
            return;
        }
        if self.shared.space.is_full() {
            if self.shrink_schedule.is_due() {
                self.start_removing_all_history();
            }
        } else if self.shared.space.take_almost_full() {
            // Only the older half, because clients resume watches and lists with the newer one.
            let oldest = self.shared.oldest();
            self.start_early_compaction(oldest + (self.revision - oldest) / 2);
        }
    }

    /// Starts a compaction up to the latest revision. In the full state, a compaction ends with [`Self::shrink_file`].
    fn start_removing_all_history(&mut self) {
        self.shrink_schedule = ShrinkSchedule::AfterDeletions { deleted_bytes: 0 };
        self.start_early_compaction(self.revision);
    }

    fn start_early_compaction(&mut self, boundary: Revision) {
        tracing::warn!(
            target: compaction::LOG_TARGET,
            revision = boundary,
            "the store's disk is almost full: old revisions are removed early, and clients that need them get 410"
        );
        self.start_or_extend_compaction(boundary);
    }

    /// Gives the unused pages of the file back to the disk, and ends the full state if the reserve then fits. Reads wait
    /// meanwhile, so this is only done on a full disk.
    pub(super) fn shrink_file(&mut self) -> Result<(), Error> {
        // redb calls this compacting, but it has nothing to do with the history.
        let shrunk = match self.shared.database.write().as_mut() {
            Some(database) => database.compact(CompactionMode::Balanced).map_err(failure),
            None => return Err(self.shared.closed_error()),
        };
        match shrunk {
            Ok(_) => {
                self.shared.space.try_create_reserve();
                Ok(())
            },
            Err(Error::NoSpace) => self.enter_full_state(),
            Err(err) => Err(err),
        }
    }
}
