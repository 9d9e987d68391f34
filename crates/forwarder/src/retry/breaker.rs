//! The circuit breaker of a host, which keeps a crawl from spending its retries on an outage.
//!
//! It counts the host's streak of failures, and *trips* when that has become too long. The pages then wait, and one at a
//! time is sent as a *probe*. If no probe works in time, the host counts as down. Any success resets the breaker.
//!
//! A *streak* is a run of failures without a success in between, and a *page* is one URL with all attempts at it. A *dead*
//! host is one that the crawl has given up without getting a page. Times are seconds.

use super::attempt::{Attempt, Kind, NEVER, RETRY_DEADLINE, SUSPECT_STREAK, Stopwatch};
use super::backoff::{MAX_BACKOFF, backoff};

/// The length of a streak that trips the breaker, however quickly it has come about.
pub(super) const BREAKER_FAILURES: u32 = 64;
/// The number of different pages that such a streak must include, if the host has served nothing yet.
const BREAKER_PAGES: u32 = 6;
/// The seconds that a host which has never worked gets to start. Each dead host of the crawl shortens them.
const START_SECONDS: f64 = 15.0;
/// The seconds that the pages of such a host wait at least, however many dead hosts there are.
const SHORTEST_START: f64 = 3.0;
/// The seconds to the next probe if the last one has paused its exit. They are few, because the server needs to hear of
/// several pauses in order to find a ban.
const PAUSED_PROBE_SECONDS: f64 = 1.0;

/// What the breaker does with the pages of its host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// It has not tripped, and lets all pages pass.
    Passing,
    /// Pages wait, and one at a time tests the host.
    Holding,
    /// The host counts as down, so pages no longer wait, and get one attempt each.
    TryingOnce,
}

/// The best that a host is known to have done.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Success {
    None,
    /// The server knows of a page of another crawl, which may have come through a fallback pool.
    Elsewhere,
    /// It has answered this crawl, but perhaps only for robots.txt, which many defences let through.
    Response,
    Page,
}

/// The latest response in a streak, as far as it decides how long the host is worth waiting for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum LastResponse {
    #[default]
    None,
    RateLimit,
    /// A 503 that is worth a wait.
    Unavailable,
    /// A known block page, while nothing suggests that the block will pass.
    LastingBlock,
    Other,
}

impl LastResponse {
    fn is_busy(self) -> bool {
        matches!(self, Self::RateLimit | Self::Unavailable)
    }
}

/// The failures of a host since its last success.
#[derive(Debug, Default)]
pub(crate) struct HostStreak {
    pub(crate) failures: u32,
    /// The number of different pages that have failed.
    pages: u32,
    time: Stopwatch,
    pub(super) last_response: LastResponse,
    /// Its responses with 429 or 503, minus the other responses that were ignored because of them.
    busy_lead: u32,
}

impl HostStreak {
    pub(crate) fn seconds(&self) -> f64 {
        self.time.seconds
    }

    pub(crate) fn has_responded(&self) -> bool {
        self.last_response != LastResponse::None
    }

    pub(super) fn is_busy(&self) -> bool {
        self.last_response.is_busy()
    }
}

/// The schedule of the probes, while the breaker has tripped.
#[derive(Debug)]
struct Probes {
    /// An attempt that began before this time is no probe.
    since: f64,
    /// The number of probes that have failed.
    failures: u32,
    /// The next probe may start at this time.
    next_at: f64,
}

#[derive(Debug)]
pub(crate) struct Breaker {
    /// The seconds for which a page waits at most, unless the host asks for fewer requests.
    pub(super) patience: f64,
    pub(super) success: Success,
    pub(super) streak: HostStreak,
    /// The seconds that the host gets to start, which are [`START_SECONDS`] or fewer.
    start_seconds: f64,
    /// The schedule of the probes, or `None` until the breaker trips.
    probes: Option<Probes>,
}

impl Breaker {
    /// Returns a breaker that has not tripped. `patience` is the user's limit for the wait of a page, in seconds.
    pub(super) fn new(patience: f64) -> Self {
        Self {
            patience: patience.min(RETRY_DEADLINE),
            success: Success::None,
            streak: HostStreak::default(),
            start_seconds: START_SECONDS,
            probes: None,
        }
    }

    pub(super) fn phase(&self) -> Phase {
        match self.probes {
            None => Phase::Passing,
            Some(_) if self.streak.seconds() >= self.longest_wait() => Phase::TryingOnce,
            Some(_) => Phase::Holding,
        }
    }

    /// The seconds for which a host that has never worked may still be starting.
    pub(super) fn seconds_left_to_start(&self) -> f64 {
        (self.start_seconds - self.streak.seconds()).max(0.0)
    }

    pub(crate) fn note_success(&mut self, success: Success) {
        self.success = self.success.max(success);
    }

    /// Forgets the host's failures and stops the probes, so that the breaker no longer holds back any page.
    pub(super) fn reset(&mut self) {
        self.streak = HostStreak::default();
        self.probes = None;
    }

    /// Adds a failure to the streak, which may trip the breaker.
    pub(super) fn fail(&mut self, attempt: &Attempt, is_new_page: bool) {
        self.streak.failures += 1;
        self.streak.pages += u32::from(is_new_page);
        self.streak.time.add(attempt);
        if attempt.has_response() {
            // The server knows only host names, so its word counts only for an origin that answers.
            if attempt.host_has_worked {
                self.note_success(Success::Elsewhere);
            }
            self.note_response(self.classify(attempt));
        }
        self.start_seconds = START_SECONDS / f64::from(1 + attempt.dead_hosts);
        if self.probes.is_none() && self.should_trip() {
            self.probes = Some(Probes {
                since: attempt.started,
                failures: 0,
                next_at: NEVER,
            });
        }
    }

    /// Returns 0 if a probe may start now, and otherwise the seconds until the next one.
    pub(super) fn take_probe(&mut self, now: f64) -> f64 {
        if let Some(probes) = &mut self.probes {
            if now < probes.next_at {
                return probes.next_at - now;
            }
            // If this probe hangs or gets no lease, another one follows it.
            probes.since = now;
            probes.next_at = now + MAX_BACKOFF;
        }
        0.0
    }

    /// Sets the time of the next probe, if the attempt that has failed was one.
    pub(super) fn plan_probe(&mut self, failed: &Attempt, pauses_exit: bool) {
        let Some(probes) = self.probes.as_mut().filter(|it| failed.started >= it.since) else {
            return;
        };
        if failed.kind == Kind::ProxyError || failed.is_bad_certificate {
            probes.next_at = failed.ended; // This probe has not reached the host.
            return;
        }
        probes.failures += 1;
        let delay = if pauses_exit {
            PAUSED_PROBE_SECONDS
        } else {
            // Probes skip the two steps of the backoff that have no wait.
            backoff(probes.failures + 2).max(failed.asked_pause())
        };
        probes.since = failed.ended;
        probes.next_at = failed.ended + delay;
    }

    fn note_response(&mut self, response: LastResponse) {
        let streak = &mut self.streak;
        if response.is_busy() {
            streak.busy_lead += 1;
        } else if streak.busy_lead > 0 && self.success != Success::Page {
            // This may be one banned exit. Recording it would cut the wait to START_SECONDS, which may be over already.
            streak.busy_lead -= 1;
            return;
        }
        streak.last_response = response;
    }

    /// Returns what a failed response says about the host's chance to recover.
    fn classify(&self, attempt: &Attempt) -> LastResponse {
        if attempt.is_block {
            let may_pass = attempt.has_rate || self.success == Success::Page;
            return if may_pass {
                LastResponse::Other
            } else {
                LastResponse::LastingBlock
            };
        }
        // Without `Retry-After`, nothing shows that a host which has never worked will ever do so.
        let is_hopeless =
            attempt.is_impatient && self.success == Success::None && !attempt.asks_to_wait();
        match (attempt.kind, attempt.status) {
            (Kind::RateLimited, _) => LastResponse::RateLimit,
            (_, Some(503)) if !is_hopeless => LastResponse::Unavailable,
            _ => LastResponse::Other,
        }
    }

    fn should_trip(&self) -> bool {
        let streak = &self.streak;
        let has_lasted =
            streak.failures >= SUSPECT_STREAK && streak.seconds() >= self.outage_seconds();
        if has_lasted {
            return true;
        }
        let is_long = streak.failures >= BREAKER_FAILURES;
        let has_served = self.success >= Success::Response;
        if has_served {
            return is_long;
        }
        // A few bad pages must not stop a new host. One that does not even respond needs no long streak.
        streak.pages >= BREAKER_PAGES && (is_long || !streak.has_responded())
    }

    /// The seconds after which a streak is an outage. A rate limit is worth a longer wait than the user's patience.
    fn outage_seconds(&self) -> f64 {
        if self.streak.last_response == LastResponse::RateLimit {
            RETRY_DEADLINE
        } else {
            self.patience
        }
    }

    /// The seconds of a streak after which the host counts as down.
    fn longest_wait(&self) -> f64 {
        if self.streak.last_response == LastResponse::LastingBlock {
            return START_SECONDS;
        }
        if self.success != Success::None || self.streak.is_busy() {
            return self.outage_seconds();
        }
        if self.streak.has_responded() {
            START_SECONDS
        } else {
            SHORTEST_START.max(self.start_seconds)
        }
    }
}
