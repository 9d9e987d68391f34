//! Decides what follows a failed attempt: whether, when and where its page is retried, and whether its lease moves to
//! another exit. All of this expects that the attempt has been recorded.
//!
//! A *page* is one URL with all attempts at it. The *row* of a failure in [`crate::retry::table`] says who is at fault (the
//! `Owner`) and when to retry. A *hop* is a request that follows a redirect. Times are seconds.

use super::Retries;
use crate::retry::attempt::{Attempt, Kind, RETRY_DEADLINE};
use crate::retry::backoff::backoff;
use crate::retry::hops::Restart;
use crate::retry::host::Host;
use crate::retry::moves;
use crate::retry::table::{Limit, MoveCause, Owner, Retry, Row};

/// Where and when the page goes on.
#[derive(Default)]
pub(super) struct Next {
    /// The seconds until its next attempt in its own pool, or `None` if it gets none.
    pub(super) delay: Option<f64>,
    /// Whether it tries the fallback pools before that attempt, or before it is given up.
    pub(super) falls_back: bool,
    pub(super) repeats_hop: bool,
}

impl Retries {
    /// Returns what denies the page a retry, whatever its row of the table says.
    pub(super) fn find_limit(&self, host: &Host, attempt: &Attempt, owner: Owner) -> Option<Limit> {
        if !attempt.may_repeat {
            return Some(Limit::NoRepeat);
        }
        if owner == Owner::Host && host.is_down() {
            return Some(Limit::HostIsDown);
        }
        let ignores_patience =
            owner == Owner::Unknown || attempt.kind == Kind::RateLimited || attempt.has_better_exit;
        let seconds = if ignores_patience {
            RETRY_DEADLINE
        } else {
            host.breaker.patience
        };
        // The page goes on until it has used both its retries and its time.
        let may_go_on = self.failures <= self.limit || self.time.seconds < seconds;
        (!may_go_on).then_some(Limit::TimeIsUp)
    }

    /// Returns the seconds until the next attempt, or `None` if there is none.
    pub(super) fn find_delay(&self, host: &Host, attempt: &Attempt, retry: Retry) -> Option<f64> {
        let random_pause = 1.0 + 2.0 * attempt.jitter;
        let asked = attempt.asked_pause();
        // The backoff for a failing host heeds `Retry-After` only from the second try on.
        let heeded_pause = if self.tries > 1 { asked } else { 0.0 };
        let host_backoff = backoff(self.tries + 1).max(heeded_pause);
        Some(match retry {
            Retry::Never => return None,
            Retry::AtOnce => 0.0,
            Retry::AfterOneSecond => 1.0,
            Retry::AfterRandomPause => random_pause,
            Retry::AfterBackoff => backoff(self.failures),
            Retry::AfterBackoffOrAsAsked => backoff(self.failures).max(asked),
            Retry::AfterHostBackoff => host_backoff,
            Retry::WithinStart => host_backoff.min(host.breaker.seconds_left_to_start()),
            Retry::AfterLongPause => backoff(self.strikes.count_recent() + 1)
                .max(random_pause)
                .max(asked),
        })
    }

    /// Decides whether a retry goes to the fallback pools, repeats only the last hop, or begins at the first URL. This
    /// also counts the choice: it may use up a probe of the fallback pools, or a free retry of the hop.
    pub(super) fn plan_retry(
        &mut self,
        host: &mut Host,
        attempt: &Attempt,
        control: Option<&Attempt>,
        row: &Row,
        delay: f64,
    ) -> Next {
        let may_fall_back = attempt.has_fallback && !self.has_fallen_back;
        let falls_back = may_fall_back
            && host
                .fallbacks
                .admit_early(&host.breaker, row.owner, attempt.ended);
        if falls_back {
            return Next {
                delay: Some(delay),
                falls_back: true,
                repeats_hop: false,
            };
        }
        let restart = self.hops.choose(attempt, control, row);
        let delay = if restart == Restart::FreeHop {
            self.strikes.pardon();
            delay.max(self.hops.free_delay(attempt))
        } else {
            delay
        };
        Next {
            delay: Some(delay),
            falls_back: false,
            repeats_hop: restart != Restart::FirstUrl,
        }
    }

    /// Decides whether a page without an ordinary retry tries the fallback pools before it is given up.
    pub(super) fn last_resort(&self, host: &mut Host, attempt: &Attempt, owner: Owner) -> Next {
        let may_fall_back =
            attempt.has_fallback && attempt.may_repeat && !attempt.is_bad_certificate;
        if !may_fall_back {
            return Next::default();
        }
        let falls_back =
            host.fallbacks
                .admit_last(&host.breaker, owner, attempt, self.has_fallen_back);
        Next {
            falls_back,
            ..Next::default()
        }
    }
}

/// Returns why the lease leaves its exit, or `None` if it stays.
pub(super) fn find_move_cause(
    host: &Host,
    attempt: &Attempt,
    owner: Owner,
    delay: Option<f64>,
) -> Option<MoveCause> {
    if attempt.has_better_exit {
        return Some(MoveCause::BetterExit);
    }
    if moves::retry_lacks_exit(host, attempt, owner, delay) {
        return Some(MoveCause::NoOtherLease);
    }
    if moves::leaves_without_comparison(host, attempt) {
        return Some(MoveCause::NothingToLose);
    }
    let leaves = !attempt.keeps_exit() && moves::spare_lease_leaves(host, attempt);
    leaves.then_some(MoveCause::DoubtfulExit)
}
