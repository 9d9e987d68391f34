//! The circuit breaker of a host. While no page comes, it holds the pages back and lets one probe through at a time.

use super::attempt::{Attempt, IN_A_ROW, Kind, NEVER, RETRY_DEADLINE, Stopwatch};
use super::backoff::{MAX_BACKOFF, backoff};

/// The consecutive failures that open it, and the pages that must be among them if the host has served nothing.
pub(super) const BREAKER_FAILURES: u32 = 64;
const BREAKER_PAGES: u32 = 6;
/// The seconds that a host which has never worked gets to start. In a crawl with many dead hosts, they shrink.
const START_SECONDS: f64 = 15.0;
const SHORTEST_START: f64 = 3.0;
/// The seconds to the next probe if the last one has paused its exit. The server needs to hear of each to find a ban.
const PAUSED_PROBE_SECONDS: f64 = 1.0;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Closed,
    /// Pages wait, and one at a time tests the host.
    Open,
    /// Pages no longer wait, and get one attempt each.
    Down,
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

/// The failures of a host since its last success.
#[derive(Debug, Default)]
pub(crate) struct Streak {
    pub(crate) failures: u32,
    pages: u32,
    time: Stopwatch,
    pub(super) last_response: LastResponse,
}

impl Streak {
    pub(crate) fn seconds(&self) -> f64 {
        self.time.seconds
    }

    pub(crate) fn has_responded(&self) -> bool {
        self.last_response != LastResponse::None
    }

    pub(super) fn is_busy(&self) -> bool {
        matches!(
            self.last_response,
            LastResponse::RateLimit | LastResponse::Unavailable
        )
    }
}

#[derive(Debug)]
struct Probes {
    /// An attempt that began before this time is no probe.
    since: f64,
    failures: u32,
    next_at: f64,
}

#[derive(Debug)]
pub(crate) struct Breaker {
    pub(super) patience: f64,
    pub(super) success: Success,
    pub(super) streak: Streak,
    start_seconds: f64,
    /// It is `None` while the breaker is closed.
    probes: Option<Probes>,
}

impl Breaker {
    /// `patience` is the user's limit for the wait of a page, unless the host asks for fewer requests.
    pub(super) fn new(patience: f64) -> Self {
        Self {
            patience: patience.min(RETRY_DEADLINE),
            success: Success::None,
            streak: Streak::default(),
            start_seconds: START_SECONDS,
            probes: None,
        }
    }

    pub(super) fn phase(&self) -> Phase {
        match self.probes {
            None => Phase::Closed,
            Some(_) if self.streak.seconds() >= self.longest_wait() => Phase::Down,
            Some(_) => Phase::Open,
        }
    }

    pub(super) fn seconds_left_to_start(&self) -> f64 {
        (self.start_seconds - self.streak.seconds()).max(0.0)
    }

    pub(crate) fn note_success(&mut self, success: Success) {
        self.success = self.success.max(success);
    }

    pub(super) fn close(&mut self) {
        (self.streak, self.probes) = (Streak::default(), None);
    }

    pub(super) fn fail(&mut self, attempt: &Attempt, is_new_page: bool) {
        self.streak.failures += 1;
        self.streak.pages += u32::from(is_new_page);
        self.streak.time.add(attempt);
        if attempt.has_response() {
            self.streak.last_response = self.classify(attempt);
        }
        self.start_seconds = START_SECONDS / f64::from(1 + attempt.dead_hosts);
        if self.probes.is_none() && self.should_open() {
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
            (probes.since, probes.next_at) = (now, now + MAX_BACKOFF);
        }
        0.0
    }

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
            backoff(probes.failures + 2).max(failed.asked_pause())
        };
        (probes.since, probes.next_at) = (failed.ended, failed.ended + delay);
    }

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

    fn should_open(&self) -> bool {
        let streak = &self.streak;
        if streak.failures >= IN_A_ROW && streak.seconds() >= self.outage_seconds() {
            return true;
        }
        if self.success >= Success::Response {
            return streak.failures >= BREAKER_FAILURES;
        }
        if streak.pages < BREAKER_PAGES {
            return false;
        }
        streak.failures >= BREAKER_FAILURES || !streak.has_responded()
    }

    fn outage_seconds(&self) -> f64 {
        if self.streak.last_response == LastResponse::RateLimit {
            RETRY_DEADLINE
        } else {
            self.patience
        }
    }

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
