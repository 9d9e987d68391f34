//! The writer's part of compaction, which removes the history of old revisions from the database.
//!
//! The history is removed in small pieces between the commits, so that transactions do not wait long. When the disk
//! fills up, the writer also compacts without being asked.

use std::sync::atomic::Ordering;

use ::redb::{ReadableTable, WriteTransaction};
use tokio::sync::oneshot;

use super::{Writer, send};
use crate::store::redb::tables::{
    LOG, META, META_COMPACTED, REVISION_TIMES, UNDO, failure, log_keys,
};
use crate::store::{Error, Revision, RevisionTime};

/// The number of revisions whose history is removed in one piece.
const REVISIONS_PER_PIECE: usize = 1024;

/// The bytes that must have been deleted before the file is shrunk on a full disk. Shrinking a large file takes long.
const MIN_DELETED_BYTES_TO_SHRINK: usize = 2 << 20;

/// A compaction that is not finished.
pub(super) struct Compaction {
    /// The last revision whose history is removed.
    upto: Revision,
    /// The callers that get the result at the end.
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
    /// Continues a compaction that an earlier process had begun.
    pub(super) fn resume_compaction(&mut self) {
        let upto = self.shared.oldest();
        if upto > 0 {
            self.compaction = Some(Compaction {
                upto,
                waiting: Vec::new(),
            });
        }
    }

    /// Accepts a request to compact. `response` gets the result once the last piece is removed.
    pub(super) fn start_compaction(
        &mut self,
        upto: Revision,
        response: oneshot::Sender<Result<(), Error>>,
    ) {
        if self.shared.is_closed() {
            send(response, Err(self.shared.closed_error()));
            return;
        }
        if upto > self.revision {
            let error = Error::Future {
                asked: upto,
                current: self.revision,
            };
            send(response, Err(error));
            return;
        }
        if upto <= self.shared.oldest() && self.compaction.is_none() {
            send(response, Ok(()));
            return;
        }
        let compaction = self.start_or_extend_compaction(upto);
        compaction.waiting.push(response);
    }

    /// Starts a compaction up to a revision, or extends the running one.
    fn start_or_extend_compaction(&mut self, upto: Revision) -> &mut Compaction {
        let compaction = self.compaction.get_or_insert_with(|| Compaction {
            upto,
            waiting: Vec::new(),
        });
        compaction.upto = compaction.upto.max(upto);
        compaction
    }

    /// Starts a compaction that nobody has requested, if the disk is full and enough was deleted, or if it has just become
    /// almost full.
    pub(super) fn compact_early(&mut self) {
        if self.shared.is_closed() {
            return;
        }
        let oldest = self.shared.oldest();
        let upto = if self.shared.space.is_full() {
            if self.deleted_bytes < MIN_DELETED_BYTES_TO_SHRINK {
                return;
            }
            self.deleted_bytes = 0;
            self.revision
        } else if self.shared.space.take_almost_full() {
            // Only the older half, because clients resume watches and lists with the newer one.
            oldest + (self.revision - oldest) / 2
        } else {
            return;
        };
        tracing::warn!(
            revision = upto,
            "the store's disk is almost full: old revisions are removed early, and clients that need them get 410"
        );
        self.start_or_extend_compaction(upto);
    }

    /// Opens the database again after a write without space, and removes all history.
    pub(super) fn make_room(&mut self) -> Result<(), Error> {
        self.reopen_full()?;
        // This makes `compact_early` act, however little was deleted.
        self.deleted_bytes = usize::MAX;
        self.compact_early();
        while self.compaction.is_some() {
            self.compact_piece();
        }
        if self.shared.is_closed() {
            return Err(self.shared.closed_error());
        }
        Ok(())
    }

    /// See [`Store::record_revision_time`](crate::store::Store::record_revision_time).
    pub(super) fn record_revision_time(
        &mut self,
        time: RevisionTime,
        response: oneshot::Sender<Result<(), Error>>,
    ) {
        let result = self.try_record_revision_time(time);
        // Any error except a full disk closes the store.
        if let Err(err) = &result
            && !matches!(err, Error::NoSpace)
            && !self.shared.is_closed()
        {
            self.fail(err);
        }
        send(response, result);
    }

    fn try_record_revision_time(&mut self, time: RevisionTime) -> Result<(), Error> {
        if self.shared.is_closed() {
            return Err(self.shared.closed_error());
        }
        if self.shared.space.is_full() {
            // The space that was reserved for a full disk is only for deletions.
            return Err(Error::NoSpace);
        }
        // redb allows only one write transaction at a time, so the checkpoint ends the open one.
        let checkpoint = self.checkpoint();
        let written = checkpoint.and_then(|()| self.write_revision_time(time));
        if matches!(written, Err(Error::NoSpace)) {
            self.reopen_full()?;
        }
        written
    }

    fn write_revision_time(&self, time: RevisionTime) -> Result<(), Error> {
        let guard = self.shared.database.read();
        let database = guard.as_ref().ok_or_else(|| self.shared.closed_error())?;
        let write = database.begin_write().map_err(failure)?;
        write
            .open_table(REVISION_TIMES)
            .map_err(failure)?
            .insert(time.revision, time.at.as_millisecond())
            .map_err(failure)?;
        write.commit().map_err(failure)
    }

    /// Removes the next piece of history. After the last one, responds to the callers.
    pub(super) fn compact_piece(&mut self) {
        let Some(compaction) = self.compaction.take() else {
            return;
        };
        match self.advance_compaction(compaction.upto) {
            Ok(CompactionProgress::Unfinished) => self.compaction = Some(compaction),
            Ok(CompactionProgress::Finished) => compaction.respond(|| Ok(())),
            Err(Error::NoSpace) => compaction.respond(|| Err(Error::NoSpace)),
            Err(err) => {
                self.fail(&err);
                compaction.respond(|| Err(self.shared.closed_error()));
            },
        }
    }

    /// Removes one piece of the history up to `upto`, and handles a full disk.
    fn advance_compaction(&mut self, upto: Revision) -> Result<CompactionProgress, Error> {
        // redb allows only one write transaction at a time, so the checkpoint ends the open one.
        let checkpoint = self.checkpoint();
        // This is read after the checkpoint, which may have found the disk full.
        let was_full = self.shared.space.is_full();
        match checkpoint.and_then(|()| self.remove_piece(upto)) {
            Ok(CompactionProgress::Finished) if was_full => {
                self.shrink()?;
                Ok(CompactionProgress::Finished)
            },
            Err(Error::NoSpace) => {
                self.reopen_full()?;
                if was_full {
                    return Err(Error::NoSpace);
                }
                // The disk's reserve has just been freed, so the piece gets another try.
                Ok(CompactionProgress::Unfinished)
            },
            other => other,
        }
    }

    /// Frees the unused space in the file. Reads wait meanwhile, so this is only done on a full disk, where deletions
    /// alone do not free space.
    fn shrink(&mut self) -> Result<(), Error> {
        let shrunk = match self.shared.database.write().as_mut() {
            Some(database) => database.compact().map_err(failure),
            None => return Err(self.shared.closed_error()),
        };
        match shrunk {
            Ok(_) => {
                self.shared.space.try_create_reserve();
                Ok(())
            },
            Err(Error::NoSpace) => self.reopen_full(),
            Err(err) => Err(err),
        }
    }

    /// Records that the history up to `upto` is compacted, and removes the oldest piece of it from the tables.
    fn remove_piece(&self, upto: Revision) -> Result<CompactionProgress, Error> {
        let guard = self.shared.database.read();
        let database = guard.as_ref().ok_or_else(|| self.shared.closed_error())?;
        let write = database.begin_write().map_err(failure)?;
        let previous_limit = raise_compacted_limit(&write, upto)?;
        let removed_revisions = remove_oldest_revisions(&write, upto)?;
        if removed_revisions == 0 && previous_limit >= upto {
            write.abort().map_err(failure)?;
            return Ok(CompactionProgress::Finished);
        }
        write.commit().map_err(failure)?;
        self.shared.oldest.fetch_max(upto, Ordering::AcqRel);
        if removed_revisions == REVISIONS_PER_PIECE {
            Ok(CompactionProgress::Unfinished)
        } else {
            Ok(CompactionProgress::Finished)
        }
    }
}

/// Stores `upto` as the revision up to which the history is compacted, unless the stored limit is at least as high, and
/// removes the times of the revisions up to it. Returns the previous limit.
fn raise_compacted_limit(write: &WriteTransaction, upto: Revision) -> Result<Revision, Error> {
    let mut meta = write.open_table(META).map_err(failure)?;
    let previous_limit = meta
        .get(META_COMPACTED)
        .map_err(failure)?
        .map_or(0, |value| value.value());
    if previous_limit < upto {
        meta.insert(META_COMPACTED, upto).map_err(failure)?;
        let mut times = write.open_table(REVISION_TIMES).map_err(failure)?;
        times.retain_in(..=upto, |_, _| false).map_err(failure)?;
    }
    Ok(previous_limit)
}

/// Removes the history of at most [`REVISIONS_PER_PIECE`] revisions up to `upto`, and returns their number. The history of
/// a revision is its entry in `log`, which names the changed keys, and the replaced records of these keys in `undo`.
fn remove_oldest_revisions(write: &WriteTransaction, upto: Revision) -> Result<usize, Error> {
    let mut log = write.open_table(LOG).map_err(failure)?;
    let mut undo = write.open_table(UNDO).map_err(failure)?;
    let mut removed_revisions = 0;
    // The iterator removes each entry that it yields.
    for entry in log
        .extract_from_if(..=upto, |_, _| true)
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
