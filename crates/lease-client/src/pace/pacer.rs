//! A [`Pacer`] throttles the requests of one exit. A request's *turn* is the moment at which the site's rate allows it to
//! start. This file creates pacers, records the results of requests, and takes over the pace that the server sends.
//!
//! - [`queue`] lets requests wait for their turn.
//! - [`reports`] gives the outbox what it has to tell the server, and passes on the answer to a refusal.
//!
//! The `Timekeeper` has the rules for one exit, and pauses it after a refusal. Under a ceiling, a request must also pass
//! the `Gate`, which spaces the requests of all leases for the site. An *offer* is a report that asks to exchange the exit.

mod queue;
mod reports;

use std::collections::HashMap;
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use crawl_api::lease_report::LeaseReportStatus;
use crawl_api::pace::{MAX_PAUSE, Pace, Rate, RateLimit};
use parking_lot::Mutex;
use runtime_kit::Clock;
use tokio::sync::{Notify, watch};

pub(crate) use self::reports::PendingReport;
use super::gate::Gate;
use super::timekeeper::{Outlook, RateRefusal, Timekeeper, Turn};
use crate::Notice;

/// The time with the rate 0 after which a client says why it waits.
const NO_SHARE_TIME: Duration = Duration::from_secs(30);

/// The sites for which a client and its clones hold leases, by their registrable domain.
#[derive(Default)]
pub(crate) struct Sites {
    sites: HashMap<String, Weak<Site>>,
    last_number: u64,
}

/// What the leases for one site share.
#[derive(Default)]
struct Site {
    pacers: Mutex<Vec<Weak<Pacer>>>,
    /// Spaces the requests under a ceiling. To avoid a deadlock, lock it after the timekeeper of a lease, and never before.
    gate: Mutex<Gate>,
    /// The queue of the requests that wait for the gate. The first one holds the lock.
    gate_queue: tokio::sync::Mutex<()>,
    gate_changed: Notify,
    /// When a request has last worked through any lease for the site.
    worked_at: Mutex<Duration>,
    /// Since when all their paces have had the rate 0, without a notice.
    no_share_since: Mutex<Option<Duration>>,
}

impl Sites {
    /// Creates the pacer for a proxy that a lease has just got.
    pub(crate) fn add(
        &mut self,
        domain: &str,
        clock: Arc<dyn Clock>,
        outbox: Arc<Notify>,
        can_pause: bool,
    ) -> Arc<Pacer> {
        self.sites.retain(|_, site| site.strong_count() > 0);
        let site = self
            .sites
            .get(domain)
            .and_then(Weak::upgrade)
            .unwrap_or_default();
        self.sites.insert(domain.to_owned(), Arc::downgrade(&site));
        self.last_number += 1;
        let pacer = Arc::new(Pacer {
            domain: domain.to_owned(),
            number: self.last_number,
            can_pause,
            timekeeper: Mutex::new(Timekeeper::new(clock.elapsed())),
            clock,
            site,
            is_closed: AtomicBool::new(false),
            ordinary_queue: tokio::sync::Mutex::new(()),
            urgent_queue: tokio::sync::Mutex::new(()),
            changed: watch::Sender::new(()),
            outbox,
            answer: watch::Sender::default(),
        });
        {
            let mut pacers = pacer.site.pacers.lock();
            pacers.retain(|other| other.strong_count() > 0);
            pacers.push(Arc::downgrade(&pacer));
        }
        pacer
    }
}

/// Keeps the pace of one [`Grant`](crate::Grant). The held lease sends the reports for it.
///
/// Only programs that have called [`LeaseClient::with_manual_turns`](crate::LeaseClient::with_manual_turns) need it.
pub struct Pacer {
    domain: String,
    /// Identifies this pacer's share at the gate.
    number: u64,
    can_pause: bool,
    clock: Arc<dyn Clock>,
    site: Arc<Site>,
    timekeeper: Mutex<Timekeeper>,
    is_closed: AtomicBool,
    /// The queue of the ordinary requests. The first one holds the lock.
    ordinary_queue: tokio::sync::Mutex<()>,
    /// The same for the urgent requests.
    urgent_queue: tokio::sync::Mutex<()>,
    /// Wakes the waiting requests, so that they compute their turn again.
    changed: watch::Sender<()>,
    /// Wakes the task that sends the reports.
    outbox: Arc<Notify>,
    answer: watch::Sender<RefusalAnswer>,
}

/// The answer to the latest report of a refusal.
#[derive(Default)]
struct RefusalAnswer {
    status: LeaseReportStatus,
    /// The turn that follows the pause of that refusal.
    turn: Turn,
    /// Whether a further report is on its way. Callers wait for its answer even if that report costs the lease its proxy.
    is_expected: bool,
}

impl Pacer {
    /// The registrable domain whose requests it paces.
    pub fn domain(&self) -> &str {
        &self.domain
    }

    /// Whether a refusal for rate pauses this exit. A gateway has no exit that could pause.
    pub fn can_pause(&self) -> bool {
        self.can_pause
    }

    /// Records that the request of this turn has got a response that was no refusal.
    pub fn record_success(&self, turn: Turn) {
        self.record_response(turn, Timekeeper::record_success);
    }

    /// Records a response that was neither a good page nor a rate limit. It is a success for the pace, but is no evidence
    /// that a site accepts a pool again that it had refused.
    pub fn record_unconfirmed_success(&self, turn: Turn) {
        self.record_response(turn, Timekeeper::record_unconfirmed_success);
    }

    fn record_response(&self, turn: Turn, record: fn(&mut Timekeeper, Turn, Duration) -> bool) {
        let now = self.clock.elapsed();
        *self.site.worked_at.lock() = now;
        let ends_refusals = record(&mut self.timekeeper.lock(), turn, now);
        if ends_refusals {
            self.signal_change();
        }
    }

    /// Records that requests go through this exit without a turn of their own, such as those in a TLS tunnel. The server
    /// then learns no rate from this exit's reports.
    pub fn record_uncounted_requests(&self) {
        self.timekeeper.lock().record_uncounted_requests();
    }

    /// Records that this turn has opened a tunnel, whose responses nobody sees. It counts as one request for the share of a
    /// ceiling.
    pub fn record_tunnel(&self, turn: Turn) {
        let now = self.clock.elapsed();
        let ends_refusals = self.timekeeper.lock().record_tunnel(turn, now);
        if ends_refusals {
            self.signal_change();
        }
    }

    /// Declares that the program records the response of every page. The server then learns a rate even if pages cause
    /// uncounted requests.
    pub fn set_counts_pages(&self) {
        self.timekeeper.lock().counts_pages = true;
    }

    /// Whether a pause has begun since this turn.
    pub fn has_paused_since(&self, turn: Turn) -> bool {
        turn < self.timekeeper.lock().present_turn()
    }

    /// Pauses the exit at once, and has the refusal reported. Returns `false` if the request was on its way when the last
    /// pause began, which makes it part of the same refusal.
    pub fn record_refusal(&self, turn: Turn, refusal: RateRefusal) -> bool {
        let now = self.clock.elapsed();
        let is_new = self.timekeeper.lock().record_refusal(turn, refusal, now);
        self.signal_change();
        is_new
    }

    /// The turn of the request that has started last.
    pub fn latest_turn(&self) -> Turn {
        self.timekeeper.lock().latest_turn()
    }

    /// Returns when the next requests can start, or `None` if nothing holds them back.
    pub fn outlook(&self) -> Option<Outlook> {
        self.timekeeper.lock().outlook(self.clock.elapsed())
    }

    /// Whether the pace is a limit that the server has learned from the site, and no ceiling.
    pub fn has_learned_rate(&self) -> bool {
        let limit = self
            .timekeeper
            .lock()
            .pace
            .as_ref()
            .and_then(|it| it.limited_by);
        matches!(limit, Some(RateLimit::SitePerExit | RateLimit::SiteTotal))
    }

    /// The limit that sets the pace, and the requests a second that it leaves to this lease.
    pub fn limit(&self) -> Option<(RateLimit, Rate)> {
        let timekeeper = self.timekeeper.lock();
        let pace = timekeeper.pace.as_ref()?;
        pace.limited_by.zip(pace.requests_per_second)
    }

    /// Whether a request has had to wait for its turn since the report before the last one.
    pub fn has_held_back(&self) -> bool {
        self.timekeeper.lock().has_held_back()
    }

    /// Signals each new pace and each pause.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// Waits for the end of the pause, but not for longer than a pause may last without a cooldown.
    pub(crate) async fn wait_for_end_of_pause(&self, at_least: Duration) {
        let began = self.clock.elapsed();
        let mut changes = self.changes();
        while !self.is_closed() {
            let paused_until = self.timekeeper.lock().paused_until();
            let end = paused_until.clamp(began + at_least, began + MAX_PAUSE);
            tokio::select! {
                () = self.clock.sleep(end.saturating_sub(self.clock.elapsed())) => return,
                _ = changes.changed() => {},
            }
        }
    }

    pub(crate) fn has_pace(&self) -> bool {
        self.timekeeper.lock().has_pace()
    }

    /// Takes over the pace that the server has sent. If it is the first one, the other leases for the site ask for theirs.
    pub(crate) fn adopt(&self, pace: Option<Pace>) {
        let now = self.clock.elapsed();
        let is_first = {
            let mut timekeeper = self.timekeeper.lock();
            let is_first = pace.is_some() && !timekeeper.has_pace();
            timekeeper.adopt(pace, now);
            self.update_gate(&timekeeper);
            is_first
        };
        self.signal_change();
        if is_first {
            let pacers = self.site.pacers.lock().clone();
            for other in pacers.iter().filter_map(Weak::upgrade) {
                other.ask_for_pace();
            }
        }
    }

    /// Makes a lease without a pace ask for one now, instead of at its next renewal. Call it when the site has got a limit.
    pub fn ask_for_pace(&self) {
        if !self.has_pace() {
            self.timekeeper.lock().report_by(self.clock.elapsed());
            self.signal_change();
        }
    }

    /// Returns a notice each time that the site has had only the rate 0 for [`NO_SHARE_TIME`].
    pub(crate) fn check_share(&self, pace: Option<&Pace>) -> Option<Notice> {
        let now = self.clock.elapsed();
        let mut since = self.site.no_share_since.lock();
        let Some(stopped) = pace.filter(|pace| pace.requests_per_second == Some(Rate(0.0))) else {
            *since = None;
            return None;
        };
        let stopped_at = *since.get_or_insert(now);
        if now < stopped_at + NO_SHARE_TIME {
            return None;
        }
        *since = None;
        let site = self.domain.clone();
        let held_by = stopped.held_by.clone();
        Some(Notice::NoShare { site, held_by })
    }

    /// Stops the requests under a ceiling until the next report is answered. That is needed after an offer without an
    /// answer, because others may have this lease's share by now.
    pub(crate) fn doubt_share(&self) {
        let timekeeper = &mut *self.timekeeper.lock();
        if let Some(pace) = &mut timekeeper.pace
            && (pace.under_ceiling || pace.limited_by == Some(RateLimit::CeilingPerExit))
        {
            let rate = pace.requests_per_second.replace(Rate(0.0));
            timekeeper.doubted_rate = timekeeper.doubted_rate.or(rate);
        }
    }

    /// Undoes [`Self::doubt_share`].
    pub(crate) fn resume_share(&self) {
        {
            let timekeeper = &mut *self.timekeeper.lock();
            let Some((pace, rate)) = timekeeper.pace.as_mut().zip(timekeeper.doubted_rate.take())
            else {
                return;
            };
            pace.requests_per_second = Some(rate);
        }
        self.signal_change();
    }

    pub(crate) fn last_start(&self) -> Option<Duration> {
        self.timekeeper.lock().last_start
    }

    /// Sets the time of the last request through the lease's previous exit. Under a ceiling, the first request through this
    /// exit waits for one interval after that time.
    pub(crate) fn continue_from(&self, last_start: Duration) {
        self.timekeeper.lock().granted_at = last_start;
    }

    /// Tells the gate this lease's share of the ceiling. A closed pacer has none.
    fn update_gate(&self, timekeeper: &Timekeeper) {
        let share = if self.is_closed() {
            None
        } else {
            timekeeper.share_of_ceiling()
        };
        self.site.gate.lock().set_share(self.number, share);
        self.site.gate_changed.notify_waiters();
    }

    /// Wakes the waiting requests and the outbox. Both sleep until a time from the timekeeper, so call this after a change
    /// that may bring such a time forward.
    fn signal_change(&self) {
        self.changed.send_replace(());
        self.outbox.notify_one();
    }

    pub(crate) fn is_paused(&self) -> bool {
        self.clock.elapsed() < self.timekeeper.lock().paused_until()
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::SeqCst)
    }

    /// Gives no further request a turn, because the lease does not have this proxy any more.
    pub(crate) fn close(&self) {
        self.is_closed.store(true, Ordering::SeqCst);
        self.update_gate(&self.timekeeper.lock());
        self.signal_change();
        // This wakes `wait_for_answer`, so that it sees that the pacer is closed.
        self.answer.send_modify(|_| {});
    }
}

impl fmt::Debug for Pacer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Pacer({})", self.domain)
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::FutureExt;
    use jiff::Timestamp;
    use runtime_kit::SteppedClock;

    use super::*;

    fn share_of_ceiling(rate: f64) -> Pace {
        Pace {
            requests_per_second: Some(Rate(rate)),
            under_ceiling: true,
            report_after_milliseconds: 60_000,
            ..Pace::default()
        }
    }

    /// Returns a simulated clock, and one pacer for each domain. They all belong to the same client.
    fn pacers<const COUNT: usize>(domains: [&str; COUNT]) -> (SteppedClock, [Arc<Pacer>; COUNT]) {
        let clock = SteppedClock::new(Timestamp::UNIX_EPOCH);
        let mut sites = Sites::default();
        let add = |domain| sites.add(domain, Arc::new(clock.clone()), Arc::default(), true);
        let pacers = domains.map(add);
        (clock, pacers)
    }

    #[tokio::test]
    async fn under_a_ceiling_two_leases_do_not_start_requests_together() {
        let (clock, pacers) = pacers(["a.example"; 2]);
        for pacer in &pacers {
            pacer.adopt(Some(share_of_ceiling(1.0)));
        }
        clock.advance(Duration::from_secs(1));
        assert!(pacers[0].try_turn().is_some());
        let mut second = pin!(pacers[1].wait_for_turn());
        assert_eq!((&mut second).now_or_never(), None);
        // Together the two leases may start two requests a second.
        clock.advance(Duration::from_millis(500));
        assert!(second.await.is_some());
    }

    #[tokio::test]
    async fn an_urgent_request_overtakes_those_that_wait() {
        let (clock, [pacer]) = pacers(["a.example"]);
        pacer.adopt(Some(share_of_ceiling(1.0)));
        let mut first = pin!(pacer.wait_for_turn());
        let mut urgent = pin!(pacer.wait_in_line(true));
        assert_eq!((&mut first).now_or_never(), None);
        assert_eq!((&mut urgent).now_or_never(), None);
        clock.advance(Duration::from_secs(1));
        assert_eq!((&mut first).now_or_never(), None);
        assert!(urgent.await.is_some());
        clock.advance(Duration::from_secs(1));
        assert!(first.await.is_some());
    }

    /// The first pace says to wait 700 ms. A later pace that names no wait does not cancel that.
    #[test]
    fn a_new_exit_waits_for_the_rest_of_its_last_holders_interval() {
        let (clock, [pacer]) = pacers(["a.example"]);
        let pace = Pace {
            wait_milliseconds: Some(700),
            ..Pace::default()
        };
        pacer.adopt(Some(pace));
        pacer.adopt(Some(Pace::default()));
        clock.advance(Duration::from_millis(699));
        assert_eq!(pacer.try_turn(), None);
        clock.advance(Duration::from_millis(1));
        assert!(pacer.try_turn().is_some());
    }

    #[test]
    fn after_30_seconds_without_a_share_a_notice_names_its_holder() {
        let (clock, [pacer]) = pacers(["a.example"]);
        let mut notices = Vec::new();
        for rate in [0.0, 1.0, 0.0, 0.0, 0.0, 0.0] {
            let mut pace = share_of_ceiling(rate);
            pace.held_by = Some("px-7".to_owned());
            clock.advance(Duration::from_secs(15));
            notices.push(pacer.check_share(Some(&pace)));
        }
        // The fifth pace comes 30 seconds after the rate has become 0 again.
        let [None, None, None, None, Some(notice), None] = notices.as_slice() else {
            panic!("{notices:?}");
        };
        assert!(
            notice
                .to_string()
                .contains("a.example, most of which lease px-7 has")
        );
    }

    /// The first request waits at the rate 0 until the limit is lifted. The second waits in the pause after a refusal, and
    /// gets no turn when the pacer is closed.
    #[tokio::test]
    async fn a_wait_ends_with_a_later_pace_or_with_the_grant() {
        let (_clock, [pacer]) = pacers(["a.example"]);
        pacer.adopt(Some(share_of_ceiling(0.0)));
        let mut first = pin!(pacer.wait_for_turn());
        assert_eq!((&mut first).now_or_never(), None);
        pacer.adopt(None);
        assert_eq!(pacer.try_turn(), None, "an earlier request waits");
        pacer.record_refusal(first.await.unwrap(), RateRefusal::default());
        let mut second = pin!(pacer.wait_for_turn());
        assert_eq!((&mut second).now_or_never(), None);
        pacer.close();
        assert_eq!(second.await, None);
    }

    #[tokio::test]
    async fn the_answer_to_a_refusal_arrives_although_the_lease_has_lost_its_proxy_meanwhile() {
        let (_clock, [pacer]) = pacers(["a.example"]);
        pacer.record_refusal(Turn::default(), RateRefusal::default());
        let mut report = pacer.begin_report();
        pacer.close();
        let mut answer = pin!(pacer.wait_for_answer());
        assert_eq!((&mut answer).now_or_never(), None);
        report.status.counted = true;
        drop(report);
        assert!(answer.await.counted);
    }

    #[tokio::test]
    async fn the_first_pace_for_a_site_makes_its_other_leases_report() {
        let (_clock, pacers) = pacers(["a.example", "a.example", "b.example"]);
        pacers[0].adopt(Some(share_of_ceiling(1.0)));
        let due = pacers.map(|pacer| pacer.next_report().map(|next| next.due.as_secs()));
        // The first lease reports when its pace says so, the second at once, and the lease for another site never.
        assert_eq!(due, [Some(60), Some(0), None]);
    }
}
