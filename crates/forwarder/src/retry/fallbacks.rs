//! Decides which pages of a host are worth the price of a fallback pool, and how many attempts they get there.
//!
//! A page *falls back* if it is tried in the fallback pools, and is *rescued* if it is loaded there. The `Breaker` has the
//! host's *streak*, which is its run of failures in the page's own pool. `Owner` says whose fault a failure is. Times are
//! seconds.
//!
//! After a failure, the rule asks `admit_early` if the page has a retry left, and `admit_last` if it has none. Both may use
//! up a probe, so a page that is admitted is expected to fall back. Its result then comes to `end_page`.

use super::attempt::{Attempt, DEFAULT_RETRIES, MAX_PAUSE, SUSPECT_STREAK, Tie};
use super::backoff::{MAX_BACKOFF, backoff};
use super::breaker::{Breaker, LastResponse, Success};
use super::table::Owner;

/// The number of attempts that a page usually gets in a fallback pool.
const FALLBACK_ATTEMPTS: u32 = 2;
/// The number of attempts that a page gets in a fallback pool if there is a reason to expect the page there.
const PROMISING_FALLBACK_ATTEMPTS: u32 = 6;

/// Limits how many pages fall back. Once [`SUSPECT_STREAK`] pages have failed in the fallback pools too, only an occasional
/// page goes there, as a *probe*.
#[derive(Debug, Default)]
struct Ration {
    /// The number of pages that have failed in the fallback pools too.
    failures: u32,
    /// The next probe may go at this time.
    next_probe: f64,
}

impl Ration {
    /// Returns whether a page may fall back now, and counts it if it is a probe.
    fn take(&mut self, now: f64) -> bool {
        self.failures < SUSPECT_STREAK || self.take_probe(now)
    }

    /// Returns whether a probe is due, and then schedules the next one.
    fn take_probe(&mut self, now: f64) -> bool {
        if now < self.next_probe {
            return false;
        }
        self.next_probe = now + MAX_BACKOFF;
        true
    }
}

/// What the fallback pools have done for one host.
#[derive(Debug, Default)]
pub(super) struct Fallbacks {
    /// When a page last came through a fallback pool.
    rescued_at: Option<f64>,
    /// The limit for the pages of a failing host. It is lifted when the host's streak ends.
    for_streak: Ration,
    /// The limit for pages that are blocked while others work. It is lifted when a page is rescued.
    for_blocks: Ration,
}

impl Fallbacks {
    /// Whether a page falls back although it has attempts left in its own pool.
    pub(super) fn admit_early(&mut self, breaker: &Breaker, owner: Owner, now: f64) -> bool {
        if !matches!(owner, Owner::Host | Owner::Exit) || !seems_to_refuse_pool(breaker) {
            return false;
        }
        // Until a page has been rescued, only probes go early, however few pages have failed in the fallback pools.
        self.rescue_pages(breaker, now) || self.for_streak.take_probe(now)
    }

    /// Whether a page falls back before it is given up. `is_second_time` says that it has fallen back before.
    pub(super) fn admit_last(
        &mut self,
        breaker: &Breaker,
        owner: Owner,
        attempt: &Attempt,
        is_second_time: bool,
    ) -> bool {
        let now = attempt.ended;
        // Unless the host fails as a whole, a login stays in its pool, and only block pages are rationed.
        if owner != Owner::Host {
            if attempt.has_session || attempt.tie == Tie::MayHaveLoggedIn {
                return false;
            }
            return !attempt.is_block || self.for_blocks.take(now);
        }
        if self.rescue_pages(breaker, now) {
            return true;
        }
        // A host that has never worked anywhere is not worth a second round.
        if is_second_time && breaker.success == Success::None {
            return false;
        }
        self.for_streak.take(now)
    }

    /// Whether the fallback pools are rescuing the pages: the host seems to refuse all exits of the pages' own pool,
    /// and has recently served a fallback pool.
    pub(super) fn rescue_pages(&self, breaker: &Breaker, now: f64) -> bool {
        seems_to_refuse_pool(breaker) && self.have_worked(now)
    }

    /// Returns how many attempts a page gets in each fallback pool.
    pub(super) fn attempts(&self, breaker: &Breaker, now: f64) -> u32 {
        let streak = &breaker.streak;
        if self.have_worked(now) {
            return PROMISING_FALLBACK_ATTEMPTS;
        }
        // Little is to be expected if the fallback pools have failed too, or if the host is busy or silent.
        if self.for_streak.failures > 0 || streak.is_busy() || !streak.has_responded() {
            return FALLBACK_ATTEMPTS;
        }
        // The host may have banned the whole pool, and some addresses of the next one.
        if seems_to_refuse_pool(breaker) || breaker.success < Success::Response {
            PROMISING_FALLBACK_ATTEMPTS
        } else {
            FALLBACK_ATTEMPTS
        }
    }

    /// Records how a page has ended in the fallback pools. `was_blocked` says that it got a block page in its own pool.
    pub(super) fn end_page(
        &mut self,
        breaker: &Breaker,
        now: f64,
        is_rescued: bool,
        was_blocked: bool,
    ) {
        if is_rescued {
            self.rescued_at = Some(now);
            self.for_blocks.failures = 0;
            return;
        }
        if was_blocked {
            self.for_blocks.failures += 1;
        }
        if breaker.streak.failures > 0 {
            self.for_streak.failures += 1;
            // Probes skip the two steps of the backoff that have no wait.
            self.for_streak.next_probe = now + backoff(self.for_streak.failures + 2);
        }
    }

    /// Lifts the limit for a failing host, because its failures have ended.
    pub(super) fn end_streak(&mut self) {
        self.for_streak = Ration::default();
    }

    /// Whether a page was rescued during the last [`MAX_PAUSE`].
    fn have_worked(&self, now: f64) -> bool {
        self.rescued_at.is_some_and(|at| now < at + MAX_PAUSE)
    }
}

/// Whether the host seems to refuse all exits of the page's own pool.
fn seems_to_refuse_pool(breaker: &Breaker) -> bool {
    let streak = &breaker.streak;
    let has_served = breaker.success >= Success::Response;
    let is_refused_from_start = !(has_served || streak.is_busy());
    // A refusal from the start or a lasting block shows itself within the attempts of one page.
    if is_refused_from_start || streak.last_response == LastResponse::LastingBlock {
        return streak.failures > DEFAULT_RETRIES;
    }
    // A host that has served this pool and now limits its rate will serve it again.
    if has_served && streak.last_response == LastResponse::RateLimit {
        return false;
    }
    // Other failures may pass, so they must outlast the longest pause of an exit.
    streak.seconds() >= MAX_PAUSE
}
