//! What the attempts at all pages have shown about one host and its exits.
//!
//! A *page* is one URL with all attempts at it, and a *streak* is a run of failures without a success in between. A *cut*
//! is a request that gets no response. A *strike* is a failure that may be due to the page or to its exit. Times are seconds.
//!
//! An exit is *blamed* once a failure has proved to be its fault, until a request that began later works. A host is *flaky*
//! for a while after it has refused a good page to a gateway, or to an exit that had worked.
//!
//! [`Host`] also says when the next attempt may start. For that it asks its circuit breaker and its slowdown.

use std::collections::HashMap;

use super::attempt::{Attempt, Kind, NEVER, RETRY_DEADLINE, SUSPECT_STREAK};
use super::breaker::{Breaker, HostStreak, Phase, Success};
use super::controls::Controls;
use super::fallbacks::Fallbacks;
use super::slowdown::Slowdown;

/// The seconds for which a host remembers how it has treated its exits.
const MEMORY: f64 = 60.0;
/// With more exits than this, a host forgets the exits that have not been used during [`MEMORY`].
const MAX_EXITS: usize = 256;

/// How one host has treated one exit.
#[derive(Clone, Copy, Debug)]
pub(super) struct ExitRecord {
    seen_at: f64,
    /// When its latest successful request began.
    pub(super) worked_from: f64,
    /// When it was last found at fault.
    pub(super) blamed_at: f64,
    /// The number of its failures since that success.
    pub(super) failures: u32,
    /// The number of consecutive cuts at the end of those failures.
    cuts: u32,
    /// When it last had [`SUSPECT_STREAK`] such cuts.
    cut_off_at: f64,
}

impl ExitRecord {
    const NEW: Self = Self {
        seen_at: NEVER,
        worked_from: NEVER,
        blamed_at: NEVER,
        failures: 0,
        cuts: 0,
        cut_off_at: NEVER,
    };

    pub(super) fn has_worked(&self) -> bool {
        self.worked_from > NEVER
    }

    pub(super) fn is_blamed(&self) -> bool {
        self.blamed_at > self.worked_from
    }

    /// Whether a further failure calls for a control request: the exit is blamed already, or that failure would bring its
    /// streak to [`SUSPECT_STREAK`].
    pub(super) fn needs_control(&self) -> bool {
        self.is_blamed() || self.failures + 1 >= SUSPECT_STREAK
    }

    fn end_failures(&mut self) {
        self.failures = 0;
        self.cuts = 0;
    }

    /// Counts an attempt through this exit. One without a tunnel has not reached the host, and so is no failure here.
    fn add(&mut self, attempt: &Attempt) {
        self.seen_at = self.seen_at.max(attempt.ended);
        if attempt.kind == Kind::Ok {
            self.worked_from = self.worked_from.max(attempt.started);
            self.end_failures();
        } else if attempt.kind != Kind::NoTunnel {
            self.failures += 1;
            self.cuts = if attempt.kind == Kind::NoResponse {
                self.cuts + 1
            } else {
                0
            };
        }
        if self.cuts >= SUSPECT_STREAK {
            self.cut_off_at = attempt.ended;
        }
    }
}

/// The record of one host.
#[derive(Debug)]
pub(crate) struct Host {
    pub(crate) breaker: Breaker,
    pub(super) fallbacks: Fallbacks,
    pub(crate) controls: Controls,
    slowdown: Slowdown,
    exits: HashMap<String, ExitRecord>,
    /// When its latest successful request began.
    pub(super) worked_from: f64,
    /// When its last outage ended. No exit is blamed for a failure from before that.
    pub(super) recovered_at: f64,
    /// The status with which a page has last proved bad.
    pub(super) bad_status: Option<u16>,
    /// How many pages have begun to fail since one last came.
    pub(super) failed_pages: u32,
    /// The most strikes after which a page has come.
    pub(super) longest_search: u32,
    /// When it last refused a good page to an exit that had worked.
    flaky_at: f64,
    /// When the last attempt ended.
    last_end: f64,
    /// When two attempts last overlapped.
    parallel_at: f64,
    /// Whether an exit has been blamed for a cut, which shows that the host refuses exits in this way.
    refuses_by_cuts: bool,
}

/// What is known about the host.
impl Host {
    /// Returns the record of a new host. `patience` is the user's limit for the wait of a page.
    pub(crate) fn new(patience: f64) -> Self {
        Self {
            breaker: Breaker::new(patience),
            fallbacks: Fallbacks::default(),
            controls: Controls::new(),
            slowdown: Slowdown::default(),
            exits: HashMap::new(),
            worked_from: NEVER,
            recovered_at: NEVER,
            bad_status: None,
            failed_pages: 0,
            longest_search: 0,
            flaky_at: NEVER,
            last_end: NEVER,
            parallel_at: NEVER,
            refuses_by_cuts: false,
        }
    }

    /// Whether it is known to have answered this or another crawl.
    pub(crate) fn has_worked(&self) -> bool {
        self.breaker.success >= Success::Elsewhere
    }

    /// Whether it has answered this crawl, if only for robots.txt.
    pub(super) fn has_served(&self) -> bool {
        self.breaker.success >= Success::Response
    }

    pub(super) fn has_served_page(&self) -> bool {
        self.breaker.success == Success::Page
    }

    pub(crate) fn streak(&self) -> &HostStreak {
        &self.breaker.streak
    }

    /// Whether its circuit breaker has tripped. That is also so while the host is down.
    pub(crate) fn has_tripped_breaker(&self) -> bool {
        self.breaker.phase() != Phase::Passing
    }

    pub(crate) fn is_down(&self) -> bool {
        self.breaker.phase() == Phase::TryingOnce
    }

    pub(super) fn exit(&self, name: &str) -> ExitRecord {
        self.exits.get(name).copied().unwrap_or(ExitRecord::NEW)
    }

    /// Whether it has recently refused a good page to a gateway, or to an exit that had worked.
    pub(super) fn is_flaky(&self, now: f64) -> bool {
        now < self.flaky_at + MEMORY
    }

    pub(super) fn has_parallel_requests(&self, now: f64) -> bool {
        now < self.parallel_at + MEMORY
    }

    /// Whether the host has caused a failure, and not the proxy. Cuts are the fault of a proxy, unless most exits in use
    /// have them.
    pub(super) fn has_caused(&self, failed: &Attempt, now: f64) -> bool {
        if failed.kind != Kind::NoResponse {
            return failed.has_response();
        }
        if failed.has_rate && self.refuses_by_cuts {
            // Otherwise the server would raise the rate until the host cuts everything again.
            return true;
        }
        let in_use = self
            .exits
            .values()
            .filter(|it| it.has_worked() && now < it.seen_at + MEMORY);
        let cut_off = in_use.clone().filter(|it| now < it.cut_off_at + MEMORY);
        2 * cut_off.count() > in_use.count()
    }

    /// How many attempts a page gets in each fallback pool.
    pub(crate) fn fallback_attempts(&self, now: f64) -> u32 {
        self.fallbacks.attempts(&self.breaker, now)
    }
}

/// When an attempt may start.
impl Host {
    /// Whether the circuit breaker makes the pages wait.
    pub(crate) fn holds_pages(&self, now: f64) -> bool {
        self.breaker.phase() == Phase::Holding && !self.fallbacks.rescue_pages(&self.breaker, now)
    }

    /// Returns 0 if an attempt may start now, and otherwise the seconds until it should ask again.
    pub(crate) fn take_turn(&mut self, now: f64) -> f64 {
        if self.holds_pages(now) {
            self.breaker.take_probe(now)
        } else {
            self.slowdown.take_turn(now)
        }
    }
}

/// Recording.
impl Host {
    /// Counts a request that is not certainly the proxy's failure. `is_new_page` says that it is the first such failure
    /// of its page, and is ignored for a success.
    pub(crate) fn record(&mut self, attempt: &Attempt, is_new_page: bool) {
        let now = attempt.ended;
        if self.exits.len() > MAX_EXITS {
            self.exits.retain(|_, it| now < it.seen_at + MEMORY);
        }
        // Both checks compare with the end of the previous attempt, so `last_end` is updated after them.
        if attempt.started < self.last_end {
            self.parallel_at = now;
        }
        if attempt.started > self.last_end + RETRY_DEADLINE {
            // Failures from before such a long silence say nothing about the host now.
            self.end_streak();
        }
        self.last_end = now;
        self.exit_mut(&attempt.exit).add(attempt);
        if attempt.kind == Kind::Ok {
            self.end_outage(attempt);
            self.worked_from = self.worked_from.max(attempt.started);
            return;
        }
        self.failed_pages += u32::from(is_new_page);
        self.breaker.fail(attempt, is_new_page);
        if self.has_worked() {
            self.slowdown.fail(attempt);
        }
    }

    /// Records a served front page that clears no exit. It shows only that the host and the proxy
    /// are up.
    pub(super) fn note_front_page(&mut self, control: &Attempt) {
        self.exit_mut(&control.exit).end_failures();
        self.end_outage(control);
    }

    /// Records that a page has been loaded after this number of strikes.
    pub(super) fn note_page(&mut self, strikes: u32, is_robots_txt: bool) {
        self.failed_pages = 0;
        self.longest_search = self.longest_search.max(strikes);
        if !is_robots_txt {
            self.breaker.note_success(Success::Page);
        }
    }

    pub(super) fn note_bad_page(&mut self, status: Option<u16>) {
        self.bad_status = status;
    }

    /// Records that the exit has caused this failure, and not the page.
    pub(crate) fn blame(&mut self, attempt: &Attempt, now: f64) {
        self.refuses_by_cuts |= attempt.kind == Kind::NoResponse;
        let exit = self.exit_mut(&attempt.exit);
        // If the exit has worked since the failure, the blame is dated back, so that the exit does not count as blamed now.
        let at = if exit.worked_from > attempt.ended {
            attempt.ended
        } else {
            now
        };
        exit.blamed_at = exit.blamed_at.max(at);
        if exit.has_worked() || attempt.is_gateway {
            self.flaky_at = now;
        }
    }

    fn exit_mut(&mut self, name: &str) -> &mut ExitRecord {
        self.exits.entry(name.to_owned()).or_insert(ExitRecord::NEW)
    }

    fn end_outage(&mut self, attempt: &Attempt) {
        // This is checked first, because `end_streak` resets the breaker.
        if self.has_tripped_breaker() {
            self.recovered_at = attempt.ended;
            self.flaky_at = NEVER;
        }
        self.end_streak();
        self.slowdown.succeed();
        self.breaker.note_success(Success::Response);
    }

    /// Blames the attempt's exit for the failures of all pages so far, because another exit works.
    pub(super) fn note_better_exit(&mut self, attempt: &Attempt) {
        let exit = self.exit_mut(&attempt.exit);
        exit.blamed_at = exit.seen_at;
        self.end_streak();
    }

    fn end_streak(&mut self) {
        self.breaker.reset();
        self.fallbacks.end_streak();
    }
}
