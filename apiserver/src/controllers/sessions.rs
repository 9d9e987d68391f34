//! Writes the records of sessions that no grant has written, and deletes those of sessions that have ended.
//!
//! Only a grant that changes a session writes its record, so most grants cost nothing extra. The record has no time, so
//! that releases need not write it; after a restart its ttl begins again.

use std::time::Duration;

use aggregated_api::error::ApiError;

use super::ControllerContext;

/// How often to look for sessions that have ended.
const INTERVAL: Duration = Duration::from_mins(1);

impl ControllerContext {
    pub(super) async fn sync_sessions(self) {
        loop {
            let outdated = self.allocator.notifiers().sessions.notified();
            let writes = self.allocator.take_session_writes();
            if writes.is_empty() {
                tokio::select! {
                    () = outdated => {},
                    () = self.clock.sleep(INTERVAL) => {},
                }
                continue;
            }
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
