//! Decides when a request may start through one exit, and what to report to the server. The `Pacer` calls it, and passes in
//! all times, which come from a monotonic clock.
//!
//! A *turn* is the permission to start one request. After a refusal the exit *pauses*, and the first request after the
//! pause is a *probe*, for whose result the others wait. A request is *held back* if it has to wait for its turn.

mod refusal;

use std::time::Duration;

use crawl_api::pace::{MAX_PAUSE, Pace, PaceReport, Rate, RateLimit, pause_after};

pub use self::refusal::RateRefusal;

/// Stands for the interval of a rate of 0. A later pace ends the wait.
const ENDLESS: Duration = Duration::from_hours(365 * 24);
/// The gap between two requests after which the earlier ones say nothing about the limit that a site has now.
const IDLE_GAP: Duration = Duration::from_secs(10);
/// The longest time for which the other requests wait for the result of the first one after a pause.
const PROBE_TIME: Duration = Duration::from_secs(1);
/// The time after a refusal in which a success of another exit may have been on its way before it.
const IN_FLIGHT_TIME: Duration = Duration::from_secs(10);
/// The highest count that the API accepts.
const MAX_SUCCESSES: u32 = 1_000_000_000;

/// The permission to start one request. Two turns of an exit are equal if no pause has begun between them, and
/// otherwise the later one is greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Turn {
    earlier_pauses: u32,
}

/// When the next requests can start through an exit, for a program that chooses between exits. The times are those of
/// [`Clock::elapsed`](runtime_kit::Clock::elapsed).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Outlook {
    /// No request starts before this time, because of a pause or a rate of 0.
    pub stopped_until: Duration,
    /// When a further request could start, after those that wait already.
    pub next_turn: Duration,
    /// The time between two requests.
    pub interval: Duration,
    /// The limit is one for all exits together, so more leases would not be faster.
    pub is_shared_by_exits: bool,
    /// The site has refused a request, and none has worked since.
    pub is_refused: bool,
}

/// The rate, the pauses and the counts of one exit. The exit is in one of three states:
///
/// - *Working* (`refusal_streak` is 0): requests start at the pace. A refusal pauses the exit.
/// - *Paused* (before `paused_until`): no request starts.
/// - *Probing* (the pause is over, but the streak is not): a probe holds the others back until `probed_until`. A success
///   makes the exit work again, and a refusal begins the next pause.
#[derive(Debug, Default)]
pub(super) struct Timekeeper {
    pub(super) pace: Option<Pace>,
    /// The rate that the pace had before its share of a ceiling came into doubt.
    pub(super) doubted_rate: Option<Rate>,
    /// When the lease got this exit.
    pub(super) granted_at: Duration,
    /// When the interval of the exit's last holder ends.
    first_turn: Duration,
    pub(super) last_start: Option<Duration>,
    /// The turn of the request that has started last. If `present_turn` is greater, none has started since the pause.
    latest_turn: Turn,
    /// The number of requests that wait for their turn.
    waiting: u32,
    /// Those of the waiting requests that go first.
    pub(super) urgent: u32,

    paused_until: Duration,
    /// The number of pauses that have begun.
    pauses: u32,
    /// The number of refusals since the last success.
    refusal_streak: u32,
    /// When the first of these refusals came.
    refused_since: Duration,
    /// Until then, requests wait for the result of the first one after a pause.
    probed_until: Duration,
    /// The successes of requests that were on their way when a pause began. They do not show that it has helped.
    late_successes: u32,

    /// The beginning of the time that the next report covers, and what has happened since.
    since: Option<Duration>,
    successes: u32,
    has_good_page: bool,
    held_back: bool,
    /// The refusal that has yet to be reported.
    pub(super) refusal: Option<RateRefusal>,
    /// The number of tunnels. It is set once requests go through this exit that nobody counts. The server must then learn
    /// no rate from our numbers, unless the program still counts all its pages.
    tunnels: Option<u32>,
    /// Whether the program records the response of every page.
    pub(super) counts_pages: bool,

    /// When the next report is due. It only moves to earlier times, until that report is taken.
    report_at: Option<Duration>,
    /// `heldBack` of the last report, if there was one.
    reported_held_back: Option<bool>,
    /// After a failed report, the next one is not sent before this time.
    retry_at: Duration,
}

impl Timekeeper {
    pub(super) fn new(now: Duration) -> Self {
        Self {
            granted_at: now,
            ..Self::default()
        }
    }

    pub(super) fn has_pace(&self) -> bool {
        self.pace.is_some()
    }

    /// Takes over what the server has sent. With `None`, the site has no limit any more.
    pub(super) fn adopt(&mut self, pace: Option<Pace>, now: Duration) {
        let after = |milliseconds: u32| now + Duration::from_millis(milliseconds.into());
        if let Some(pace) = &pace {
            let due = after(pace.report_after_milliseconds);
            self.report_by(due);
            self.first_turn = pace.wait_milliseconds.map_or(self.first_turn, after);
            if pace.pause_milliseconds > 0 {
                self.paused_until = self.paused_until.max(after(pace.pause_milliseconds));
            }
        }
        self.pace = pace;
        self.doubted_rate = None;
    }

    /// This lease's share of the ceiling, if the site has one.
    pub(super) fn share_of_ceiling(&self) -> Option<Rate> {
        let pace = self.pace.as_ref().filter(|pace| pace.under_ceiling)?;
        pace.requests_per_second
    }

    fn interval(&self) -> Duration {
        let rate = self.pace.as_ref().and_then(|pace| pace.requests_per_second);
        rate.map_or(Duration::ZERO, |rate| {
            rate.interval().unwrap_or(ENDLESS).min(ENDLESS)
        })
    }

    /// The earliest time at which the next request may start.
    pub(super) fn next_start(&self) -> Duration {
        let interval = self.interval();
        // The first request usually starts at once. It waits for one interval under a ceiling, which a new exit must not
        // exceed, and at the rate 0.
        let waits_at_first = interval == ENDLESS || self.share_of_ceiling().is_some();
        let spaced = match self.last_start {
            Some(last_start) => last_start + interval,
            None if waits_at_first => self.granted_at + interval,
            None => Duration::ZERO,
        };
        spaced
            .max(self.first_turn)
            .max(self.paused_until)
            .max(self.probed_until)
    }

    pub(super) fn paused_until(&self) -> Duration {
        self.paused_until
    }

    pub(super) fn has_waiters(&self) -> bool {
        self.waiting > 0
    }

    /// Returns when the next requests can start, or `None` if nothing holds them back.
    pub(super) fn outlook(&self, now: Duration) -> Option<Outlook> {
        if self.pace.is_none() && self.next_start() <= now {
            return None;
        }
        let interval = self.interval();
        let next_start = self.next_start();
        let limit = self.pace.as_ref().and_then(|pace| pace.limited_by);
        let more_exits_help = limit.is_none_or(RateLimit::yields_to_more_exits);
        Some(Outlook {
            stopped_until: if interval == ENDLESS {
                next_start
            } else {
                self.paused_until
            },
            next_turn: next_start.max(now) + interval * self.waiting,
            interval,
            is_shared_by_exits: !more_exits_help,
            is_refused: self.refusal_streak > 0,
        })
    }

    pub(super) fn has_held_back(&self) -> bool {
        self.held_back || self.reported_held_back == Some(true)
    }

    /// Records that a request has to wait. [`Self::end_wait`] must follow.
    pub(super) fn begin_wait(&mut self, now: Duration) {
        self.waiting += 1;
        self.held_back = true;
        // The server hears at once that the pace has begun to hold requests back.
        if self.has_pace() && self.reported_held_back != Some(true) {
            self.report_by(now);
        }
    }

    pub(super) fn end_wait(&mut self) {
        self.waiting -= 1;
    }

    /// Records that a request starts. The caller has checked [`Self::next_start`].
    pub(super) fn start(&mut self, now: Duration) -> Turn {
        let reports_regularly = self.has_pace() && self.reported_held_back.is_some();
        let was_idle = self.last_start.is_none_or(|last| now > last + IDLE_GAP);
        // After an idle time the counting begins anew, so that the gap does not lower the measured rate. Regular reports
        // restart it by themselves.
        if self.since.is_none() || (was_idle && !reports_regularly) {
            self.since = Some(now);
            self.successes = 0;
            self.has_good_page = false;
        }
        // Usually only the first request after a pause is a probe. For a program that counts pages, every request is a probe
        // until one has worked: it may need a second request to judge the first, and some sites count refused requests too.
        let is_probe = self.counts_pages || self.latest_turn != self.present_turn();
        if self.refusal_streak > 0 && is_probe {
            self.probed_until = now + PROBE_TIME;
        }
        self.last_start = Some(now);
        self.latest_turn = self.present_turn();
        self.latest_turn
    }

    pub(super) fn latest_turn(&self) -> Turn {
        self.latest_turn
    }

    /// The turn that a request would get now.
    pub(super) fn present_turn(&self) -> Turn {
        Turn {
            earlier_pauses: self.pauses,
        }
    }

    pub(super) fn record_uncounted_requests(&mut self) {
        self.tunnels.get_or_insert(0);
    }

    /// Counts a tunnel, and returns whether this ends the refusals of the exit. Nobody will report that a tunnel works, so the
    /// first tunnel after a pause counts as a success. Otherwise the pauses would keep growing.
    pub(super) fn record_tunnel(&mut self, turn: Turn, now: Duration) -> bool {
        self.tunnels = Some((self.tunnels.unwrap_or(0) + 1).min(MAX_SUCCESSES));
        let is_first = self.refusal_streak > 0 && turn == self.present_turn();
        if !is_first || self.counts_pages {
            return false;
        }
        // Nobody has seen the tunnel work, so the other requests still wait for the time of a probe.
        let probed_until = self.probed_until;
        let ends_refusals = self.record_unconfirmed_success(turn, now);
        self.probed_until = probed_until;
        ends_refusals
    }

    /// Counts a good page. Returns whether this ends the refusals of the exit.
    pub(super) fn record_success(&mut self, turn: Turn, now: Duration) -> bool {
        self.has_good_page = true;
        self.record_unconfirmed_success(turn, now)
    }

    /// Counts a success that is not known to be a good page. Returns whether it ends the refusals of the exit.
    pub(super) fn record_unconfirmed_success(&mut self, turn: Turn, now: Duration) -> bool {
        let is_late = turn != self.present_turn() && self.refusal_streak > 0;
        if is_late {
            self.late_successes = (self.late_successes + 1).min(MAX_SUCCESSES);
            return false;
        }
        // The exit works, so the late successes count now, too.
        self.successes = (self.successes + self.late_successes + 1).min(MAX_SUCCESSES);
        self.late_successes = 0;
        let ends_refusals = self.refusal_streak > 0;
        self.refusal_streak = 0;
        if ends_refusals {
            self.probed_until = Duration::ZERO;
            self.report_by(now);
        }
        ends_refusals
    }

    /// Pauses the exit. Returns `false` if the request was on its way when the last pause began, and so belongs to the
    /// refusal that has caused that pause.
    pub(super) fn record_refusal(
        &mut self,
        turn: Turn,
        refusal: RateRefusal,
        now: Duration,
    ) -> bool {
        // If the exit has worked again since the refusal, that refusal is reported, but causes no pause.
        if refusal.evidence.is_some_and(|evidence| evidence.has_passed) {
            if turn == self.present_turn() {
                self.refusal.get_or_insert(refusal);
                self.report_by(now);
            }
            return false;
        }
        // A request that was on its way still begins a pause of its own if it is the first to ask for a cooldown.
        let needs_cooldown = refusal.needs_cooldown() && self.paused_until <= now + MAX_PAUSE;
        let is_new = turn == self.present_turn() || needs_cooldown;
        if is_new {
            self.begin_pause(refusal, now);
        } else if let Some(pause) = refusal.retry_after() {
            self.paused_until = self.paused_until.max(now + pause);
        }
        is_new
    }

    /// Pauses the exit for a time that grows with the streak of refusals, and makes a report of the refusal due.
    fn begin_pause(&mut self, refusal: RateRefusal, now: Duration) {
        if self.refusal_streak == 0 {
            self.refused_since = now;
        }
        self.pauses += 1;
        self.refusal_streak += 1;
        self.refusal = Some(refusal);
        self.report_by(now);
        let pause = pause_after(self.refusal_streak, refusal.retry_after());
        self.paused_until = self.paused_until.max(now + pause);
    }

    /// Makes a report due at this time at the latest.
    pub(super) fn report_by(&mut self, time: Duration) {
        self.report_at = Some(self.report_at.map_or(time, |due| due.min(time)));
    }

    /// When the next report is due. A lease whose site has never refused has none.
    pub(super) fn report_time(&self) -> Option<Duration> {
        self.report_at.map(|due| due.max(self.retry_at))
    }

    /// Returns the counts for a report and the refusal that it is about, and begins to count anew. [`Self::adopt`] or
    /// [`Self::record_failed_report`] must follow. `worked_at` is the last success of any exit for the site.
    pub(super) fn take_report(
        &mut self,
        now: Duration,
        worked_at: Duration,
    ) -> (PaceReport, Option<RateRefusal>) {
        let mut report = PaceReport::default();
        if let Some(refusal) = self.refusal {
            self.describe_refusal(&mut report, refusal, worked_at);
        }
        if let Some(pace) = &self.pace {
            report.serial = Some(pace.serial);
            report.requests_per_second = pace.requests_per_second;
        }
        report.successes = std::mem::take(&mut self.successes);
        report.unconfirmed = !self.has_good_page && report.successes > 0;
        self.has_good_page = false;
        report.tunnels = self.tunnels.as_mut().map(std::mem::take);
        report.held_back = std::mem::replace(&mut self.held_back, self.waiting > 0);
        // Without `milliseconds`, the server learns no rate from this report.
        let since = self.since.replace(now);
        let are_all_pages_counted = self.tunnels.is_none() || self.counts_pages;
        if let Some(since) = since
            && are_all_pages_counted
        {
            let covered = now.saturating_sub(since).as_millis().max(1);
            report.milliseconds = covered.try_into().unwrap_or(u64::MAX);
        }
        self.report_at = None;
        self.reported_held_back = Some(report.held_back);
        (report, self.refusal.take())
    }

    /// Writes the evidence for a refusal into its report, and whether the lease may get another exit for it.
    fn describe_refusal(&self, report: &mut PaceReport, refusal: RateRefusal, worked_at: Duration) {
        let mut is_clear = false;
        if let Some(mut evidence) = refusal.evidence {
            if worked_at > self.refused_since + IN_FLIGHT_TIME {
                evidence.other_exit_worked = true;
            }
            // An unexplained refusal proves a ban only if another exit has worked meanwhile, so the lease waits for that.
            is_clear = evidence.other_exit_worked || !evidence.unexplained;
            report.evidence = Some(evidence);
        }
        let may_leave_at_once = refusal.is_compared && is_clear;
        let is_refused_again = self.refusal_streak > 1;
        report.may_move = refusal.may_move && (may_leave_at_once || is_refused_again);
    }

    /// Schedules another report after one has failed. The counts of that report are lost, and the present pace stays. Its
    /// refusal is reported again while the pause lasts.
    pub(super) fn record_failed_report(
        &mut self,
        refusal: Option<RateRefusal>,
        retry_at: Duration,
    ) {
        if self.refusal.is_none() && retry_at < self.paused_until {
            self.refusal = refusal;
        }
        self.retry_at = retry_at;
        self.report_by(retry_at);
    }
}

#[cfg(test)]
mod tests;
