//! Completes the log of *bindings*, which has a line for each time that a lease has given up a proxy.
//!
//! A line is normally logged when the write commits. If the outcome of that write is unknown, as after a lost
//! response of the store, this controller reads the lease to find out whether the binding has ended.

use aggregated_api::error::ApiError;

use super::{ControllerContext, next_work};
use crate::binding_log::EndedBinding;

impl ControllerContext {
    pub(super) async fn confirm_ended_bindings(self) {
        let log = self.past_bindings.log();
        loop {
            let bindings = next_work(&log.unconfirmed_added, || log.take_unconfirmed()).await;
            while let Err(error) = self.log_if_ended(&bindings).await {
                self.back_off("reading leases that may have ended", &error)
                    .await;
            }
        }
    }

    /// Logs those of the bindings that their stored lease no longer has.
    async fn log_if_ended(&self, bindings: &[EndedBinding]) -> Result<(), ApiError> {
        self.wait_for_earlier_writes().await?;
        for binding in bindings {
            let stored = self.read_lease(&binding.key).await?;
            if !stored.is_some_and(|stored| binding.is_open_in(&stored)) {
                self.past_bindings.log().log(binding);
            }
        }
        Ok(())
    }
}
