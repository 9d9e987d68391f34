//! Keeps the stored records of sticky sessions current. Such a record says which exit a session has.
//!
//! A record is normally written together with the lease that changes it. This controller writes all other changes, as
//! when a holder asks for another exit, and deletes the records of sessions that have ended.
//!
//! A record holds no time, so that a release need not write it. After a restart, the ttl of each session begins
//! again.

use std::time::Duration;

use aggregated_api::error::ApiError;

use super::ControllerContext;

/// How often to look for sessions that have ended.
const INTERVAL: Duration = Duration::from_mins(1);

impl ControllerContext {
    pub(super) async fn sync_sessions(self) {
        loop {
            let record_changed = self.allocator.notifiers().sessions.notified();
            let writes = self.allocator.take_session_writes();
            if writes.is_empty() {
                tokio::select! {
                    () = record_changed => {},
                    () = self.clock.sleep(INTERVAL) => {},
                }
                continue;
            }
            // An earlier write of the same record, whose outcome is unknown, must not overtake these.
            while let Err(error) = self.wait_for_earlier_writes().await {
                self.back_off("writing sessions", &error).await;
            }
            self.for_each(writes, |context, (session, op)| async move {
                let written = context.store.txn(Vec::new(), vec![op]).await;
                let committed = written.is_ok();
                if let Err(error) = written {
                    let error = ApiError::from(error);
                    context.back_off("writing a session", &error).await;
                }
                context.allocator.finish_session_write(&session, committed);
            })
            .await;
        }
    }
}
