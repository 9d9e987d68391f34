//! The two *pauses*, in which an account makes no call although its buckets may be full.
//!
//! - The provider has asked for a pause. It lasts until `Usage::paused_until`.
//! - The provider does not answer. Then one call at a time may try, and holds back the others for
//!   [`CALL_TIMEOUT`]. `Usage::next_attempt` is set from the first call without an answer until one
//!   is answered.

use std::time::Duration;

use super::{CALL_TIMEOUT, CallRefused, RateLimiter, Usage};
use crate::Error;
use crate::error::MAX_RETRY_AFTER;

impl RateLimiter {
    /// Fails while the provider has asked for a pause, or does not answer.
    pub(super) fn check_pause(&self, usage: &Usage) -> Result<(), Error> {
        let now = self.0.clock.elapsed();
        let pause = usage.paused_until.saturating_sub(now);
        if !pause.is_zero() {
            return Err(self.refuse(pause, CallRefused::Paused));
        }
        let wait = usage.next_attempt.map(|next| next.saturating_sub(now));
        if let Some(wait) = wait.filter(|wait| !wait.is_zero()) {
            let seconds = CALL_TIMEOUT.as_secs();
            return Err(self.refuse(wait, CallRefused::NoAnswer { seconds }));
        }
        Ok(())
    }

    /// Records whether the provider answered a call.
    pub(crate) fn record_answer(&self, is_answered: bool) {
        let now = self.0.clock.elapsed();
        let next_attempt = &mut self.0.usage.lock().next_attempt;
        if is_answered {
            *next_attempt = None;
        } else {
            // After the first call without an answer, the next one may try at once.
            next_attempt.get_or_insert(now);
        }
    }

    /// Refuses all calls during the pause, which lasts at most [`MAX_RETRY_AFTER`]. A shorter pause
    /// does not end a longer one.
    pub(crate) fn pause(&self, pause: Duration) {
        let until = self.0.clock.elapsed() + pause.min(MAX_RETRY_AFTER);
        let mut usage = self.0.usage.lock();
        usage.paused_until = usage.paused_until.max(until);
    }

    pub(crate) fn paused_for(&self) -> Duration {
        let now = self.0.clock.elapsed();
        self.0.usage.lock().paused_until.saturating_sub(now)
    }

    /// Call this when a call begins. While the provider does not answer, it stays the only call
    /// until it times out.
    pub(super) fn hold_back_others_if_unanswered(&self, usage: &mut Usage) {
        if let Some(next) = &mut usage.next_attempt {
            *next = self.0.clock.elapsed() + CALL_TIMEOUT;
        }
    }
}
