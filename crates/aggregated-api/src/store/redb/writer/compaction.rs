//! The writer's part of compaction, which removes the history of old revisions from the database.
//!
//! The history is removed in small pieces between the commits, so that transactions do not wait long. When the disk
//! fills up, the writer also compacts without being asked.

use std::sync::atomic::Ordering;

use ::redb::ReadableTable;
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
        self.compact_upto(upto).waiting.push(response);
    }

    /// Starts a compaction up to a revision, or extends the running one.
    fn compact_upto(&mut self, upto: Revision) -> &mut Compaction {
        let compaction = self.compaction.get_or_insert_with(|| Compaction {
            upto,
            waiting: Vec::new(),
        });
        compaction.upto = compaction.upto.max(upto);
        compaction
    }

    /// Compacts earlier than requested when the disk is almost full.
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
        self.compact_upto(upto);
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
        let result = if self.shared.is_closed() {
            Err(self.shared.closed_error())
        } else if self.shared.space.is_full() {
            // The space that was reserved for a full disk is only for deletions.
            Err(Error::NoSpace)
        } else {
            let checkpoint = self.checkpoint();
            match checkpoint.and_then(|()| self.write_revision_time(time)) {
                Err(Error::NoSpace) => self.reopen_full().and(Err(Error::NoSpace)),
                other => other,
            }
        };
        // Any error except a full disk closes the store.
        if let Err(err) = &result
            && !matches!(err, Error::NoSpace)
            && !self.shared.is_closed()
        {
            self.fail(err);
        }
        send(response, result);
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
        let Some(mut compaction) = self.compaction.take() else {
            return;
        };
        let checkpoint = self.checkpoint();
        let was_full = self.shared.space.is_full();
        let result = match checkpoint.and_then(|()| self.remove_piece(compaction.upto)) {
            Ok(CompactionProgress::Unfinished) => {
                self.compaction = Some(compaction);
                return;
            },
            Ok(CompactionProgress::Finished) if was_full => self.shrink(),
            Ok(CompactionProgress::Finished) => Ok(()),
            Err(Error::NoSpace) => match self.reopen_full() {
                // The disk's reserve has just been freed, so the piece gets another try.
                Ok(()) if !was_full => {
                    self.compaction = Some(compaction);
                    return;
                },
                Ok(()) => Err(Error::NoSpace),
                Err(err) => Err(err),
            },
            Err(err) => Err(err),
        };
        if let Err(err) = &result
            && !matches!(err, Error::NoSpace)
        {
            self.fail(err);
        }
        for waiting in compaction.waiting.drain(..) {
            let response = match &result {
                Ok(()) => Ok(()),
                Err(Error::NoSpace) => Err(Error::NoSpace),
                Err(_) => Err(self.shared.closed_error()),
            };
            send(waiting, response);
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
                self.shared.space.try_recover();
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
        let mut removed_revisions = 0;
        // Store the new limit of the history, and remove the times of the revisions up to it.
        let already_compacted = {
            let mut meta = write.open_table(META).map_err(failure)?;
            let already_compacted = meta
                .get(META_COMPACTED)
                .map_err(failure)?
                .map_or(0, |value| value.value());
            if already_compacted < upto {
                meta.insert(META_COMPACTED, upto).map_err(failure)?;
                let mut times = write.open_table(REVISION_TIMES).map_err(failure)?;
                times.retain_in(..=upto, |_, _| false).map_err(failure)?;
            }
            already_compacted
        };
        // Remove the oldest entries of `log`, and the replaced records in `undo` that they name.
        {
            let mut log = write.open_table(LOG).map_err(failure)?;
            let mut undo = write.open_table(UNDO).map_err(failure)?;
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
        }
        if removed_revisions == 0 && already_compacted >= upto {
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
