//! Decides about the retries of one page in one fallback pool. They follow the same rule as in the page's own pool, but
//! there are fewer of them, because a fallback pool usually costs more.
//!
//! `Retries` applies that rule to one page, and `Host` is its record of the page's host.

use super::attempt::{Attempt, DEFAULT_RETRIES, Kind};
use super::backoff::LeaseBackoff;
use super::host::Host;
use super::retries::Retries;
use super::table::{Decision, Limit};

/// The failed attempts at a page in one fallback pool.
pub(crate) struct FallbackRetries {
    /// A separate record of the host, because the page's own pool shows nothing about this one.
    host: Host,
    retries: Retries,
    /// How the page has failed in its own pool.
    cause: Kind,
    /// The number of attempts that count towards the page's limit in this pool.
    counted_attempts: u32,
}

impl FallbackRetries {
    /// `cause` says how the page has failed in its own pool, and `patience` is the user's limit for its wait, in seconds.
    pub(crate) fn new(patience: f64, cause: Kind) -> Self {
        Self {
            host: Host::new(patience),
            retries: Retries::new(DEFAULT_RETRIES, 0),
            cause,
            counted_attempts: 0,
        }
    }

    /// Decides about a failed attempt. `most_attempts` is the page's limit in this pool. If the decision has no delay, the
    /// page leaves this pool.
    pub(crate) fn fail(
        &mut self,
        lease: &mut LeaseBackoff,
        attempt: &Attempt,
        most_attempts: u32,
    ) -> Decision {
        // No control request is sent in a fallback pool, and a challenge there is retried like any other refusal.
        let attempt = Attempt {
            has_control_page: false,
            has_fallback: false,
            is_challenge: false,
            redirected_exit: None,
            ..attempt.clone()
        };
        let decision = self.retries.fail(&mut self.host, lease, &attempt, None);
        // A site that tells only this pool to wait will probably serve it later.
        let is_promising = attempt.asks_to_wait() && attempt.kind != self.cause;
        if !(is_promising || attempt.kind == Kind::ProxyError) {
            self.counted_attempts += 1;
        }
        let has_used_attempts = decision.delay.is_some() && self.counted_attempts >= most_attempts;
        let limit = if has_used_attempts {
            Some(Limit::FallbackAttempts)
        } else {
            decision.limit
        };
        Decision {
            delay: decision.delay.filter(|_| !has_used_attempts),
            limit,
            // The caller has its own rule for leaving a broken proxy of a fallback pool.
            move_cause: None,
            pauses_exit: is_promising && attempt.kind == Kind::RateLimited && !attempt.is_gateway,
            ..decision
        }
    }
}
