//! Stores what is remembered of bans after their cooldowns, and restores it at start. Above all, that is the number
//! of bans in a row, which decides how long the next cooldown lasts.
//!
//! These records are written after the response to a report. That is safe, because the cooldown is stored before the
//! response and has that number too. A crash may lose the last reported successes, which only makes one cooldown
//! longer.

use aggregated_api::error::ApiError;
use aggregated_api::store::Error;
use aggregated_api::store::pages::read_each;

use super::ControllerContext;
use crate::allocator::ban_record::{BanRecord, KEY_PREFIXES};

/// The most writes in one transaction. By default, etcd accepts 128.
const BATCH_SIZE: usize = 64;

impl ControllerContext {
    /// Writes the outdated records. After a failure it leaves the rest for the next call, so that the caller can go
    /// on to delete ended cooldowns even from a full store.
    pub(super) async fn store_bans(&self) {
        let writes = self.allocator.take_ban_writes();
        for (number, batch) in writes.chunks(BATCH_SIZE).enumerate() {
            let ops = batch.iter().map(|(_, op)| op.clone()).collect();
            if let Err(error) = self.store.txn(Vec::new(), ops).await {
                self.back_off("storing bans", &error.into()).await;
                let unwritten = writes.iter().skip(number * BATCH_SIZE);
                self.allocator
                    .retry_bans(unwritten.map(|(key, _)| key.clone()));
                return;
            }
        }
    }

    pub(super) async fn restore_bans(&self) -> Result<(), ApiError> {
        for prefix in KEY_PREFIXES {
            read_each(&*self.store, prefix, None, |stored| {
                let record = BanRecord::decode(&stored.value)
                    .map_err(|error| Error::Corrupt(format!("{}: {error}", stored.key)))?;
                self.allocator.restore_ban(record);
                Ok(())
            })
            .await?;
        }
        Ok(())
    }
}
