//! The writer's part of *compaction*, which removes the history of old revisions from the database.
//!
//! A compaction has a *boundary*, the last revision whose history it removes. Afterwards, the state at the boundary can
//! still be read, but no earlier one. The database stores the boundary under [`META_COMPACTED`], and watches read a copy
//! of it from `Shared::oldest`.
//!
//! The history is removed in small *pieces* between the batches, so that transactions do not wait long. The commit of the
//! first piece already stores the final boundary. So no read sees a history that is partly removed, and a process that
//! starts after a crash knows how far to continue.
//!
//! There is at most one compaction at a time, and further requests extend it. They come from callers of the store, or
//! from [`full_disk`](super::full_disk) when space is short.
//!
//! A piece needs disk space too. If a write finds none, the writer enters the *full state*: it deletes the *reserve*, a
//! file that holds space for this emergency, and opens the database again. A compaction in that state ends by shrinking
//! the database file.

use std::sync::atomic::Ordering;

use ::redb::{ReadableTable, WriteTransaction};
use tokio::sync::oneshot;

use super::{Writer, send};
use crate::store::redb::tables::{
    LOG, META, META_COMPACTED, REVISION_TIMES, UNDO, failure, log_keys,
};
use crate::store::{Error, Revision};

/// The target of all log lines about compaction.
pub(super) const LOG_TARGET: &str = module_path!();

/// The number of revisions whose history is removed in one piece.
const REVISIONS_PER_PIECE: usize = 1024;

/// A compaction that is not finished.
pub(super) struct Compaction {
    /// The last revision whose history is removed.
    boundary: Revision,
    /// The callers that get the result at the end. It is empty if only the writer itself wants the compaction.
    waiting: Vec<oneshot::Sender<Result<(), Error>>>,
}

impl Compaction {
    /// Sends the result to every caller that waits for the compaction.
    fn respond(self, result: impl Fn() -> Result<(), Error>) {
        for waiting in self.waiting {
            send(waiting, result());
        }
    }
}

/// How far a compaction is after one piece.
enum CompactionProgress {
    Unfinished,
    Finished,
}

impl Writer {
    /// Continues a compaction that an earlier process may have left unfinished. If it had finished, the first piece finds
    /// nothing to remove.
    pub(super) fn resume_compaction(&mut self) {
        let boundary = self.shared.oldest();
        if boundary > 0 {
            self.compaction = Some(Compaction {
                boundary,
                waiting: Vec::new(),
            });
        }
    }

    /// Accepts a request to compact. `response` gets the result once the last piece is removed.
    pub(super) fn start_compaction(
        &mut self,
        boundary: Revision,
        response: oneshot::Sender<Result<(), Error>>,
    ) {
        if self.shared.is_closed() {
            send(response, Err(self.shared.closed_error()));
            return;
        }
        if boundary > self.revision {
            let error = Error::Future {
                asked: boundary,
                current: self.revision,
            };
            send(response, Err(error));
            return;
        }
        // While a compaction is under way, history before the stored boundary may be left, so the caller has to wait.
        if boundary <= self.shared.oldest() && self.compaction.is_none() {
            send(response, Ok(()));
            return;
        }
        let compaction = self.start_or_extend_compaction(boundary);
        compaction.waiting.push(response);
    }

    /// Starts a compaction up to a revision, or extends the running one.
    pub(super) fn start_or_extend_compaction(&mut self, boundary: Revision) -> &mut Compaction {
        let compaction = self.compaction.get_or_insert_with(|| Compaction {
            boundary,
            waiting: Vec::new(),
        });
        compaction.boundary = compaction.boundary.max(boundary);
        compaction
    }

    /// Removes the next piece of history, if a compaction is under way. The last piece or an error ends the compaction,
    /// and its callers get the result. Any error except a full disk also closes the store.
    pub(super) fn compact_piece(&mut self) {
        let Some(compaction) = self.compaction.take() else {
            return;
        };
        match self.advance_compaction(compaction.boundary) {
            Ok(CompactionProgress::Unfinished) => self.compaction = Some(compaction),
            Ok(CompactionProgress::Finished) => compaction.respond(|| Ok(())),
            Err(Error::NoSpace) => compaction.respond(|| Err(Error::NoSpace)),
            Err(err) => {
                self.fail(&err);
                compaction.respond(|| Err(self.shared.closed_error()));
            },
        }
    }

    /// Removes one piece, and decides how the compaction goes on if the disk is or becomes full.
    fn advance_compaction(&mut self, boundary: Revision) -> Result<CompactionProgress, Error> {
        // redb allows only one write transaction at a time, so the checkpoint ends the open one.
        let checkpoint = self.checkpoint();
        // This is read after the checkpoint, which may have found the disk full.
        let was_full = self.shared.space.is_full();
        match checkpoint.and_then(|()| self.remove_piece(boundary)) {
            Ok(CompactionProgress::Finished) if was_full => {
                // The removal has only freed pages inside the file, and the disk needs them back.
                self.shrink_file()?;
                Ok(CompactionProgress::Finished)
            },
            Ok(progress) => Ok(progress),
            Err(Error::NoSpace) => {
                self.enter_full_state()?;
                if was_full {
                    // The piece has failed although the reserve was already freed, so another try would fail too.
                    Err(Error::NoSpace)
                } else {
                    // Entering the full state has just freed the reserve, so the piece gets another try.
                    Ok(CompactionProgress::Unfinished)
                }
            },
            Err(err) => Err(err),
        }
    }

    /// Stores the boundary and removes the oldest piece of the history up to it, both in one commit.
    fn remove_piece(&self, boundary: Revision) -> Result<CompactionProgress, Error> {
        let guard = self.shared.database.read();
        let database = guard.as_ref().ok_or_else(|| self.shared.closed_error())?;
        let write = database.begin_write().map_err(failure)?;
        let previous_boundary = raise_stored_boundary(&write, boundary)?;
        let removed_revisions = remove_oldest_revisions(&write, boundary)?;
        if removed_revisions == 0 && previous_boundary >= boundary {
            // Nothing has changed, so the commit and its sync are not needed.
            write.abort().map_err(failure)?;
            return Ok(CompactionProgress::Finished);
        }
        write.commit().map_err(failure)?;
        self.shared.oldest.fetch_max(boundary, Ordering::AcqRel);
        // A piece of the largest size may have left more behind.
        if removed_revisions == REVISIONS_PER_PIECE {
            Ok(CompactionProgress::Unfinished)
        } else {
            Ok(CompactionProgress::Finished)
        }
    }
}

/// Stores `boundary` and removes the times of the revisions up to it, unless the stored boundary is at least as high.
/// Returns the boundary that was stored before.
fn raise_stored_boundary(write: &WriteTransaction, boundary: Revision) -> Result<Revision, Error> {
    let mut meta = write.open_table(META).map_err(failure)?;
    let previous_boundary = meta
        .get(META_COMPACTED)
        .map_err(failure)?
        .map_or(0, |value| value.value());
    if previous_boundary < boundary {
        meta.insert(META_COMPACTED, boundary).map_err(failure)?;
        let mut times = write.open_table(REVISION_TIMES).map_err(failure)?;
        times
            .retain_in(..=boundary, |_, _| false)
            .map_err(failure)?;
    }
    Ok(previous_boundary)
}

/// Removes the history of at most [`REVISIONS_PER_PIECE`] revisions up to `boundary`, and returns their number.
///
/// The history of a revision is its entry in the table `log`, which names the changed keys, and the replaced records of
/// these keys in the table `undo`.
fn remove_oldest_revisions(write: &WriteTransaction, boundary: Revision) -> Result<usize, Error> {
    let mut log = write.open_table(LOG).map_err(failure)?;
    let mut undo = write.open_table(UNDO).map_err(failure)?;
    let mut removed_revisions = 0;
    // The iterator removes each entry that it yields.
    for entry in log
        .extract_if(..=boundary, |_, _| true)
        .map_err(failure)?
        .take(REVISIONS_PER_PIECE)
    {
        let (revision, keys) = entry.map_err(failure)?;
        for key in log_keys(keys.value()) {
            undo.remove((key?, revision.value())).map_err(failure)?;
        }
        removed_revisions += 1;
    }
    Ok(removed_revisions)
}
