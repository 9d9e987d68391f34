//! The simulated holder of one lease. Like the Python client, it sends requests at the pace that
//! the server gives it, pauses after a refusal, and reports to the server. Times are seconds since
//! the start of the crawl.

use std::time::Duration;

use crawl_api::pace::{Evidence, Pace, PaceReport, pause_after};
use lease_apiserver::allocator::sites::Refusal;

use super::sites::PAGE_SECONDS;

/// A request that is on its way.
#[derive(Clone, Copy)]
pub(super) struct Request {
    pub(super) started: f64,
    pub(super) ends: f64,
    pub(super) refusal: Option<Refusal>,
}

/// How many requests a holder sends at a time while its exit works.
#[derive(Clone, Copy, Default)]
pub(super) struct Overlap {
    /// The number while the server has given the holder no rate.
    pub(super) without_rate: u16,
    /// The number once the holder has a rate.
    pub(super) with_rate: u16,
}

/// A refusal that may be the fault of its page and not of the exit.
#[derive(Clone, Copy)]
struct DoubtfulRefusal {
    refusal: Refusal,
    /// When the retry of that page ends. The holder reports the refusal only then.
    retry_ends: f64,
}

/// The holder of one lease. Its exit is in one of three states:
///
/// - *Unproven*: it sends one request at a time. It begins here, and a success makes it working.
/// - *Working*: its requests overlap. A refusal makes it paused, but one without an explanation only
///   makes it unproven while that page is retried.
/// - *Paused*: it sends nothing until `paused_until`, and is then unproven.
///
/// `last_request_worked` is set exactly while it is working.
///
/// The simulation drives it with three pairs of methods. It calls [`Self::start`] at
/// [`Self::next_start`], [`Self::finish`] at [`Self::next_result`], and [`Self::take_report`] at
/// [`Self::report_time`]. It passes the server's answer to [`Self::adopt`].
#[derive(Clone, Default)]
pub(super) struct Holder {
    overlap: Overlap,
    /// The requests that are on their way.
    pub(super) requests: Vec<Request>,
    pub(super) paused_until: f64,
    pace: Option<Pace>,
    /// When its last request has started.
    last_start: f64,
    /// When its last request has ended.
    free_since: f64,
    /// Whether that request got its page.
    last_request_worked: bool,
    /// When the last pause has begun. Requests that were already on their way then say nothing new.
    pause_began: f64,
    refusals_in_a_row: u32,
    doubtful_refusal: Option<DoubtfulRefusal>,
    /// The refusal for the next report.
    refusal: Option<Refusal>,
    /// The successes for the next report.
    successes: u32,
    /// The successes of requests from before the last pause. They count once a newer request
    /// succeeds.
    late_successes: u32,
    /// Whether a request had to wait since the last report.
    held_back: bool,
    last_report: f64,
    /// When the next report is due.
    report_at: Option<f64>,
}

impl Holder {
    /// Creates the holder of a lease that is granted at the time `granted`.
    pub(super) fn new(overlap: Overlap, granted: f64) -> Self {
        Self {
            overlap,
            paused_until: granted,
            // Both lie far in the past, because there has been no request and no pause yet.
            last_start: f64::MIN,
            pause_began: f64::MIN,
            last_report: granted,
            ..Self::default()
        }
    }

    /// The requests a second that the server allows, if it has set a rate.
    fn rate(&self) -> Option<f64> {
        Some(self.pace.as_ref()?.requests_per_second?.0)
    }

    /// The seconds that the rate requires between the starts of two requests.
    fn interval(&self) -> f64 {
        self.rate().map_or(0.0, f64::recip)
    }

    /// How many requests may be on their way at present.
    fn most_at_a_time(&self) -> u16 {
        if !self.last_request_worked {
            return 1;
        }
        match self.rate() {
            Some(_) => self.overlap.with_rate,
            None => self.overlap.without_rate,
        }
    }

    /// When its next request may start. That is never while too many are on their way.
    pub(super) fn next_start(&self) -> f64 {
        if self.requests.len() >= usize::from(self.most_at_a_time()) {
            return f64::INFINITY;
        }
        let allowed_by_rate = self.last_start + self.interval();
        allowed_by_rate.max(self.paused_until)
    }

    /// The time of the next response, or the end of the wait for a doubtful refusal if that is
    /// earlier.
    pub(super) fn next_result(&self) -> f64 {
        let ends = self.requests.iter().map(|request| request.ends);
        ends.chain(self.doubtful_refusal.map(|doubt| doubt.retry_ends))
            .fold(f64::INFINITY, f64::min)
    }

    /// When the next report is due. It is infinite if none is planned.
    pub(super) fn report_time(&self) -> f64 {
        self.report_at.unwrap_or(f64::INFINITY)
    }

    /// Records that a request has started.
    pub(super) fn start(&mut self, request: Request) {
        // The crawler always has work, so any gap since the last response is due to the pace or a pause.
        if request.started > self.free_since {
            self.held_back = true;
        }
        self.last_start = request.started;
        self.requests.push(request);
    }

    /// Handles what is due at [`Self::next_result`].
    pub(super) fn finish(&mut self, now: f64) {
        if let Some(doubt) = self
            .doubtful_refusal
            .take_if(|doubt| doubt.retry_ends <= now)
        {
            // If the exit has got a page since the refusal, it needs no pause.
            let has_passed = self.last_request_worked;
            self.report_and_pause(doubt.refusal, has_passed, now);
            return;
        }
        let Some(index) = self.requests.iter().position(|request| request.ends <= now) else {
            return;
        };
        let request = self.requests.remove(index);
        self.free_since = now;
        if request.started < self.pause_began {
            // This request was already on its way when the pause began, so a refusal is no news.
            if request.refusal.is_none() {
                self.late_successes += 1;
            }
            return;
        }
        match request.refusal {
            None => self.handle_success(now),
            Some(refusal) => self.handle_refusal(refusal, now),
        }
    }

    /// Counts a page. The first one after a pause is reported at once.
    fn handle_success(&mut self, now: f64) {
        self.successes += 1 + self.late_successes;
        self.late_successes = 0;
        self.last_request_worked = true;
        if self.refusals_in_a_row > 0 {
            self.refusals_in_a_row = 0;
            self.report_at = Some(now);
        }
    }

    /// Pauses and reports, unless the page itself may be forbidden. The holder then waits for a retry.
    fn handle_refusal(&mut self, refusal: Refusal, now: f64) {
        let is_unexplained = refusal
            .evidence
            .is_some_and(|evidence| evidence.unexplained);
        let may_be_the_page = self.last_request_worked && is_unexplained;
        self.last_request_worked = false;
        if may_be_the_page {
            let retry_takes = PAGE_SECONDS + self.interval() / 2.0;
            let retry_ends = now + retry_takes;
            // An earlier doubt keeps its own time.
            self.doubtful_refusal.get_or_insert(DoubtfulRefusal {
                refusal,
                retry_ends,
            });
        } else {
            self.doubtful_refusal = None;
            let has_passed = false;
            self.report_and_pause(refusal, has_passed, now);
        }
    }

    /// Makes a report of the refusal due, and begins a pause. There is no pause if `has_passed`,
    /// which means that the exit has got a page again since the refusal.
    fn report_and_pause(&mut self, mut refusal: Refusal, has_passed: bool, now: f64) {
        let evidence: &mut Evidence = refusal.evidence.get_or_insert_default();
        // The simulation assumes that another exit has worked since this one's previous refusal, as
        // is usual at a site with a rate limit.
        evidence.other_exit_worked = self.refusals_in_a_row > 0;
        evidence.has_passed = has_passed;
        if !has_passed {
            self.refusals_in_a_row += 1;
            let pause = pause_after(self.refusals_in_a_row, refusal.retry_after);
            self.pause_began = now;
            self.paused_until = now + pause.as_secs_f64();
        }
        self.refusal = Some(refusal);
        self.report_at = Some(now);
    }

    /// Takes over the pace from an answer of the server, with its pause and the time of the next
    /// report.
    pub(super) fn adopt(&mut self, pace: Option<Pace>, now: f64) {
        let after = |milliseconds: u32| now + f64::from(milliseconds) / 1000.0;
        if let Some(pace) = &pace {
            self.paused_until = self.paused_until.max(after(pace.pause_milliseconds));
            self.report_at
                .get_or_insert_with(|| after(pace.report_after_milliseconds));
        }
        self.pace = pace;
    }

    /// Makes a report due if this holder has no pace yet, and has not reported for a second. It is
    /// called when any holder has got an answer from the server.
    pub(super) fn ask_for_pace(&mut self, now: f64) {
        if self.pace.is_none() && now > self.last_report + 1.0 {
            self.report_at = Some(now);
        }
    }

    /// Returns the next report with its refusal, and starts counting anew.
    pub(super) fn take_report(&mut self, now: f64) -> (PaceReport, Option<Refusal>) {
        let mut report = PaceReport {
            serial: self.pace.as_ref().map(|pace| pace.serial),
            requests_per_second: self.pace.as_ref().and_then(|pace| pace.requests_per_second),
            successes: std::mem::take(&mut self.successes),
            ..PaceReport::default()
        };
        let time = Duration::from_secs_f64(now - self.last_report);
        report.milliseconds = time.as_millis().max(1).try_into().unwrap_or(u64::MAX);
        let is_waiting = self.next_start().is_finite() && self.next_start() > now;
        report.held_back = self.held_back || is_waiting;
        self.held_back = false;
        self.last_report = now;
        self.report_at = None;
        (report, self.refusal.take())
    }
}
