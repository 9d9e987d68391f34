//! Stores the time at which the store had a revision. These times bypass the journal, and each gets a commit of its own.

use tokio::sync::oneshot;

use super::{Writer, send};
use crate::store::redb::tables::{REVISION_TIMES, failure};
use crate::store::{Error, RevisionTime};

impl Writer {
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
            // redb needs this after a failed write. The time is not tried again, and the caller gets the error.
            self.enter_full_state()?;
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
}
