//! Decides what follows when one host refuses the leases of one namespace. Times are seconds of the monotonic clock.
//!
//! A refused exit *pauses*, and each further refusal makes its pause longer. There are three ways out:
//!
//! - The exit works again, so waiting has *cured* the refusal. It was a rate limit, and the learner gets the exit's
//!   *cycle*: its successes before the refusal, and the wait after it.
//! - The pauses *run out* after `patience` seconds, and there is a *witness*: another exit that has worked for the
//!   same crawler meanwhile. The exit is banned, and needs a cooldown.
//! - No exit works. The host is down or closed to us, and nobody gets a cooldown.
//!
//! A [`Host`] also tells which refused exits a lease should return to, divides the learned rate among the leases, and
//! gives its state for the status. A *visitor* is what it knows about one exit.

use std::sync::Arc;
use std::time::Duration;

use crawl_api::pace::{Evidence, HostReport, MAX_PAUSE, RateLimit};
use crawl_api::site::RateChange;

use super::exit::{Cycle, Pause, Stretch};
use super::learner::{Learned, Learner, Sent};
use super::shares::{self, Demand, Division, HeldRate};
use super::visitors::{SILENT_SECONDS, Visitor, Visitors};

/// The seconds after its last report at which a working exit is forgotten.
pub(super) const EXIT_MEMORY: f64 = 600.0;
/// The seconds after its last report at which a refused exit is forgotten. They are enough for a later crawler to
/// confirm the ban.
const REFUSED_EXIT_MEMORY: f64 = 3600.0;
/// The seconds after its last refusal at which a host with a learned rate is forgotten.
const RATE_MEMORY: f64 = 7.0 * 24.0 * 3600.0;
/// The most seconds between the first refusals of two exits in a wave, in which a host bans one exit after another.
const WAVE_SECONDS: f64 = 30.0;
/// The seconds of refusals without a success after which the status says that the host refuses every exit.
const CLOSED_SECONDS: f64 = 5.0;
/// The longest pause, in seconds, for which a lease does not look for another exit.
const SHORT_PAUSE_SECONDS: f64 = 1.0;
/// While no exit works, leases stop moving on to other exits once they have left this number of refused ones.
const MAX_LEFT_EXITS: usize = 16;
/// The seconds within which an unexplained refusal of an exit must come again to teach a rate.
const REPEATED_SECONDS: f64 = 180.0;
/// The most seconds after its pause until a crawl that rotates returns to an exit that looks banned.
const REVISIT_SECONDS: f64 = 60.0;
/// Crawls return to no further exit that looks banned while this number of refused exits have a lease.
const MAX_REVISITS: usize = 4;
/// The most exits of each kind that [`Host::due_exits`] returns.
const MAX_DUE_EXITS: usize = 32;

/// A refusal that a holder reports.
#[derive(Clone, Copy, Debug, Default)]
pub struct Refusal {
    pub retry_after: Option<Duration>,
    /// What the holder has seen that tells a ban from a rate limit. It is `None` if the holder has decided that the
    /// refusal is a rate limit.
    pub evidence: Option<Evidence>,
    /// Whether it was a 5xx or no response at all, as from a host that is down.
    pub is_error: bool,
    /// Whether it was a known block page, which every exit may get.
    pub is_block: bool,
    pub status: Option<u16>,
}

/// What follows from a refusal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Verdict {
    /// The lease should stay, because the pause is short, or because the next request decides.
    #[default]
    Continues,
    /// The exit pauses for longer, so another one would be faster.
    Waits,
    /// The pauses have run out, but the exit is not to blame.
    Closed,
    /// The exit needs a cooldown.
    Cooldown,
}

/// Whether a host refuses an exit. The best comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RefusalState {
    Open,
    /// The exit's pause is over, but it has not worked since.
    Doubtful,
    /// It pauses, or no exit has worked since it was refused.
    Paused,
}

/// What the status of a `ProxySite` says about a host. Times are seconds of the monotonic clock, and may be negative.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct HostState {
    pub name: Arc<str>,
    pub learned: Learned,
    pub last_change: Option<(f64, RateChange)>,
    pub last_refusal: f64,
    /// Since when it refuses every exit.
    pub closed_since: Option<f64>,
    /// Until when it has asked to get no requests.
    pub closed_until: Option<f64>,
}

/// The lease that reports.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reporter<'a> {
    pub(super) uid: &'a Arc<str>,
    pub(super) exit: &'a Arc<str>,
    /// When it was told the pace that it keeps. It is minus infinity if it keeps none.
    pub(super) told_at: f64,
    pub(super) rotates: bool,
}

/// A time in which the host has refused requests, and none has worked.
#[derive(Clone, Copy, Debug)]
struct Closed {
    /// The time of the first refusal.
    since: f64,
    /// The end of the longest `Retry-After` since then.
    until: f64,
}

#[derive(Debug)]
pub(super) struct Host {
    pub(super) learner: Learner,
    pub(super) visitors: Visitors,
    /// This time, `last_cure` and `last_ban` are `f64::MIN`, which is long past, until their event has happened.
    last_success: f64,
    last_refusal: f64,
    /// When a refused exit last worked again.
    last_cure: f64,
    /// When the refusals of the last banned exit began.
    last_ban: f64,
    /// It is set by [`Self::refuse`], and cleared by the next success.
    closed: Option<Closed>,
}

impl Host {
    pub(super) fn new(state: &HostState, now: f64) -> Self {
        Self {
            learner: Learner::restored(state.learned, state.last_change, now),
            visitors: Visitors::default(),
            last_success: f64::MIN,
            last_refusal: state.last_refusal,
            last_cure: f64::MIN,
            last_ban: f64::MIN,
            closed: None,
        }
    }

    /// Counts what a lease has sent, and then its refusal. After `patience` seconds, the pauses of an exit run out.
    pub(super) fn observe(
        &mut self,
        from: Reporter<'_>,
        report: &HostReport,
        refusal: Option<Refusal>,
        now: f64,
        patience: f64,
    ) -> Verdict {
        let seconds = Duration::from_millis(report.milliseconds).as_secs_f64();
        let stretch = Stretch::default().plus(report.successes.into(), seconds);
        // This must be read first, while the visitor and the learner are as the holder has known them.
        let kept_rate = self
            .rate_for(from.uid, from.exit, now)
            .map(|(rate, _)| rate);
        // The exit's entry is taken out while it changes, and put back at the end unless the exit gets a cooldown.
        let entry = self.visitors.remove(from.exit);
        let mut visitor = entry.map_or_else(|| Visitor::new(now - seconds), |(_, visitor)| visitor);
        let (demand, reported_at) = visitor.leases.entry(Arc::clone(from.uid)).or_default();
        demand.update(stretch, report.held_back, kept_rate);
        *reported_at = now;
        // These are the other exits only, because that of the reporter is taken out.
        let others = self.visitors.leased().filter(|it| it.is_sending(now));
        let sent = Sent {
            exit: from.exit,
            stretch,
            told_at: from.told_at,
            held_back: report.held_back && refusal.is_none(),
            exits: shares::number(others.count() + 1),
        };
        let is_idle = report.successes == 0 && !report.held_back && refusal.is_none();
        // The successes came before the refusal of the same report. So they first end an earlier pause, and the
        // refusal may then begin a new one.
        if let Some(cycle) = visitor.exit.add(stretch, is_idle, from.rotates, now) {
            self.learn(&mut visitor, cycle, &sent, now);
        }
        if report.successes > 0 && visitor.exit.pause().is_none() {
            self.last_success = now;
            self.closed = None;
        }
        // A holder that cannot count its requests reports no time, and teaches no rate.
        if seconds > 0.0 {
            self.learner.count_successes(&sent, now);
        }
        let verdict = match refusal {
            Some(refusal) => self.refuse(&mut visitor, &sent, refusal, now, patience),
            None => Verdict::Continues,
        };
        if verdict != Verdict::Cooldown {
            self.visitors.insert(Arc::clone(from.exit), visitor);
        }
        verdict
    }

    /// Pauses an exit after a refusal, and decides what its lease should do.
    fn refuse(
        &mut self,
        visitor: &mut Visitor,
        sent: &Sent<'_>,
        refusal: Refusal,
        now: f64,
        patience: f64,
    ) -> Verdict {
        self.last_refusal = now;
        self.learner.count_status(sent, refusal.status);
        let evidence = refusal.evidence.unwrap_or_default();
        if visitor.exit.pause().is_none() {
            self.count_first_refusal(visitor, sent, refusal, now);
        }
        // The exit has already worked again, so it needs no pause.
        if evidence.has_passed {
            if let Some(cycle) = visitor.exit.pass(now) {
                self.learn(visitor, cycle, sent, now);
            }
            return Verdict::Continues;
        }
        let retry_after = believed_retry_after(visitor, refusal);
        let pause = pause_visitor(visitor, retry_after, now, patience);
        let closed = self.closed.get_or_insert(Closed {
            since: now,
            until: now,
        });
        closed.until = closed.until.max(now + retry_after.as_secs_f64());

        // Decide whether the exit needs a cooldown. Without evidence, the holder has decided that this is a rate limit.
        let has_run_out = now >= pause.began + patience;
        let needs_cooldown = if refusal.evidence.is_some() {
            has_run_out && self.is_to_blame(visitor, pause, refusal, now)
        } else {
            let is_own_fault = self.works(now) || sent.exits <= 1.0;
            retry_after > MAX_PAUSE || (has_run_out && is_own_fault)
        };
        // Only a ban with a witness begins a wave, in which further exits need none.
        let is_proved_ban = needs_cooldown && visitor.has_witness && evidence.unexplained;
        if is_proved_ban {
            self.last_ban = self.last_ban.max(pause.began);
        }
        // At the end of an outage, other exits work too. So a new witness is noted only after the decision, and counts
        // if the exit is refused once more.
        let is_new_witness = evidence.other_exit_worked && !visitor.has_witness;
        if is_new_witness {
            visitor.has_witness = true;
        }

        let next_request_decides = has_run_out && is_new_witness;
        if needs_cooldown {
            Verdict::Cooldown
        } else if next_request_decides || self.has_tried_enough() {
            Verdict::Continues
        } else if has_run_out {
            Verdict::Closed
        } else if pause.ends - pause.began > SHORT_PAUSE_SECONDS {
            Verdict::Waits
        } else {
            Verdict::Continues
        }
    }

    /// Counts the first refusal of an exit after a success, and notes whether it will teach a rate once it is cured.
    /// It must come before the exit is paused.
    fn count_first_refusal(
        &mut self,
        visitor: &mut Visitor,
        sent: &Sent<'_>,
        refusal: Refusal,
        now: f64,
    ) {
        // If nothing explains the refusal, it counts as a rate limit only when it is repeated, because waiting also
        // cures an outage.
        let evidence = refusal.evidence.unwrap_or_default();
        let is_repeated = now < visitor.cured_at + REPEATED_SECONDS;
        let is_limit = !evidence.unexplained || evidence.has_passed || is_repeated;
        let wants_cycle = self.learner.count_refusal(sent, now);
        let is_chance = self.learner.is_chance(refusal.status);
        let counts_requests = sent.stretch.seconds > 0.0;
        let teaches_rate = is_limit && wants_cycle && !is_chance && counts_requests;
        visitor.refused_rate_at = teaches_rate.then_some(sent.told_at);
        visitor.has_witness = false;
    }

    /// Pauses an exit for a refusal that is reported after the lease has left it. Such a refusal teaches no rate, and
    /// proves no ban.
    pub(super) fn pause_exit(&mut self, exit: &str, refusal: Refusal, now: f64, patience: f64) {
        self.last_refusal = now;
        if refusal.evidence.is_some_and(|it| it.has_passed) {
            return;
        }
        let known = self.visitors.remove(exit);
        let (name, mut visitor) = known.unwrap_or_else(|| (exit.into(), Visitor::new(now)));
        let is_first_refusal = visitor.exit.pause().is_none();
        if is_first_refusal {
            visitor.has_witness = false;
        }
        let retry_after = refusal.retry_after.unwrap_or_default();
        pause_visitor(&mut visitor, retry_after, now, patience);
        self.visitors.insert(name, visitor);
    }

    /// Whether the host refuses this exit because of its address. While other exits work, a witness proves that. While
    /// none works, the host must not look merely down or rate-limited, and there must be a witness or a wave of bans.
    fn is_to_blame(&self, visitor: &Visitor, pause: Pause, refusal: Refusal, now: f64) -> bool {
        if self.works(now) {
            return visitor.has_witness;
        }
        // If the host fails, or cures other refusals, a witness from before the outage may be a coincidence.
        let only_bans = !refusal.is_error && self.last_cure < pause.began - REPEATED_SECONDS;
        let is_wave = !refusal.is_block && (pause.began - self.last_ban).abs() < WAVE_SECONDS;
        only_bans && (visitor.has_witness || is_wave)
    }

    /// Whether leases have left [`MAX_LEFT_EXITS`] refused exits since the last success, so that moving on is in
    /// vain.
    fn has_tried_enough(&self) -> bool {
        let oldest = self.visitors.left_pauses().nth(MAX_LEFT_EXITS - 1);
        oldest.is_some_and(|it| it.began > self.last_success)
    }

    pub(super) fn refusal_state(&self, exit: &str, now: f64) -> RefusalState {
        match self.pause_of(exit) {
            None => RefusalState::Open,
            Some(pause) if now < pause.ends || self.closed.is_some() => RefusalState::Paused,
            Some(_) => RefusalState::Doubtful,
        }
    }

    /// The refused exits that a lease should return to now. First come those that look rate-limited, because their next
    /// request will teach a rate. If `with_bans` is set, the exits that look banned follow, because their next request
    /// would prove the ban. In a large pool, rotation alone would return to these exits too late.
    pub(super) fn due_exits(&self, with_bans: bool, now: f64) -> impl Iterator<Item = &Arc<str>> {
        let leased_pauses = self.visitors.leased().filter_map(|it| it.exit.pause());
        let revisits_bans = with_bans && leased_pauses.take(MAX_REVISITS).count() < MAX_REVISITS;
        // While no exit works, a return would prove nothing.
        let most_limited = if self.works(now) { MAX_DUE_EXITS } else { 0 };
        let most_banned = if revisits_bans { most_limited } else { 0 };
        let rate_limited = self.visitors.due_rate_limited(now).take(most_limited);
        let banned = self.visitors.due_banned(now).take(most_banned);
        rate_limited.chain(banned)
    }

    /// Whether its server cannot keep up now. That shows before a rate is learned.
    pub(super) fn is_overloaded(&self, now: f64) -> bool {
        self.learner.is_overloaded() && now < self.last_refusal + SILENT_SECONDS
    }

    /// Whether any exit has recently had a success.
    fn works(&self, now: f64) -> bool {
        now < self.last_success + SILENT_SECONDS
    }

    /// Passes the cycle of an exit to the learner, after waiting has cured its refusals or they have passed by
    /// themselves.
    fn learn(&mut self, visitor: &mut Visitor, cycle: Cycle, sent: &Sent<'_>, now: f64) {
        visitor.cured_at = now;
        self.last_cure = now;
        let told_at = visitor.refused_rate_at.take();
        if cycle.run.successes > 0.0 && cycle.wait <= MAX_PAUSE.as_secs_f64() {
            self.learner.measure_burst(cycle);
            if let Some(told_at) = told_at {
                self.learner.count_cycle(cycle, told_at, sent.exits, now);
            }
        }
    }

    /// The part of the learned rate that a lease gets. Only leases that send to the host share it.
    pub(super) fn rate_for(&self, uid: &str, exit: &str, now: f64) -> Option<(f64, RateLimit)> {
        let rate = self.learner.rate_for(exit)?;
        let visitor = self.visitors.get(exit);
        let own = visitor
            .and_then(|visitor| visitor.leases.get(uid))
            .map_or_else(Demand::default, |(demand, _)| *demand);
        // The leases on all exits share a total rate, and only those on this exit share any other.
        let (sharing, limit): (Vec<_>, _) = if self.learner.learned().is_total {
            (self.visitors.leased().collect(), RateLimit::SiteTotal)
        } else {
            (visitor.into_iter().collect(), RateLimit::SitePerExit)
        };
        let others = sharing.iter().flat_map(|visitor| visitor.demands(now));
        let demands = others
            .filter(|(other, _)| ***other != *uid)
            .map(|(_, demand)| demand);
        let claim = |demand: Demand| demand.claim(HeldRate::Unlimited);
        let claims: Vec<_> = demands.chain([own]).map(claim).collect();
        Some((Division::new(rate, &claims).fair_share(claim(own)), limit))
    }

    pub(super) fn pause_of(&self, exit: &str) -> Option<Pause> {
        self.visitors.get(exit)?.exit.pause()
    }

    /// Records that a lease has got the exit. It has no share of the rate before its first report.
    pub(super) fn join(&mut self, uid: &Arc<str>, exit: &str) {
        if let Some((exit, mut visitor)) = self.visitors.remove(exit) {
            visitor
                .leases
                .insert(Arc::clone(uid), (Demand::default(), f64::MIN));
            self.visitors.insert(exit, visitor);
        }
    }

    pub(super) fn leave(&mut self, uid: &str, exit: &str) {
        if let Some((exit, mut visitor)) = self.visitors.remove(exit) {
            visitor.leases.remove(uid);
            self.visitors.insert(exit, visitor);
        }
    }

    /// The requests a second that its leases have sent recently.
    pub(super) fn present_rate(&self, now: f64) -> f64 {
        let demands = self.visitors.leased().flat_map(|it| it.demands(now));
        demands.map(|(_, demand)| demand.used).sum()
    }

    /// Forgets the exits that have not reported for a long time. Returns whether anything is left to remember.
    pub(super) fn forget_old(&mut self, now: f64) -> bool {
        self.visitors.retain(|Visitor { exit, .. }| {
            let exit_memory = match exit.pause() {
                Some(_) => REFUSED_EXIT_MEMORY,
                None => EXIT_MEMORY,
            };
            now < exit.last_report + exit_memory
        });
        let host_memory = match self.learner.learned().rate {
            Some(_) => RATE_MEMORY,
            None => EXIT_MEMORY,
        };
        let was_refused_recently = now < self.last_refusal + host_memory;
        let asks_to_wait = self.closed.is_some_and(|it| now < it.until);
        was_refused_recently || self.has_refused_exit() || asks_to_wait
    }

    fn has_refused_exit(&self) -> bool {
        self.visitors.left_pauses().next().is_some()
            || self.visitors.leased().any(|it| it.exit.pause().is_some())
    }

    /// What the status says about the host. It shows as closed only if that is current and has lasted for a while.
    pub(super) fn state(&self, name: &Arc<str>, now: f64) -> HostState {
        let closed = self.closed.filter(|it| {
            let is_current = now < it.until.max(self.last_refusal + MAX_PAUSE.as_secs_f64());
            let has_lasted = it.until.max(self.last_refusal) >= it.since + CLOSED_SECONDS;
            is_current && has_lasted
        });
        HostState {
            name: Arc::clone(name),
            learned: self.learner.learned(),
            last_change: self.learner.last_change,
            last_refusal: self.last_refusal,
            closed_since: closed.map(|it| it.since),
            closed_until: closed.map(|it| it.until).filter(|until| now < *until),
        }
    }
}

/// The `Retry-After` of a refusal, or zero if it has none or is not believed.
///
/// A single page may ask everybody to wait for an hour. So a time above [`MAX_PAUSE`] is ignored at the first refusal,
/// unless the holder has decided that this is a rate limit.
fn believed_retry_after(visitor: &Visitor, refusal: Refusal) -> Duration {
    let retry_after = refusal.retry_after.unwrap_or_default();
    let is_first_refusal = visitor.exit.pause().is_none();
    let is_undecided = refusal.evidence.is_some();
    if retry_after > MAX_PAUSE && is_first_refusal && is_undecided {
        Duration::ZERO
    } else {
        retry_after
    }
}

/// Pauses an exit, and plans when a crawl returns to it.
fn pause_visitor(visitor: &mut Visitor, retry_after: Duration, now: f64, patience: f64) -> Pause {
    let pause = visitor.exit.refuse(retry_after, now);
    visitor.revisit_at = if pause.looks_like_limit() {
        pause.ends
    } else {
        (pause.began + patience).clamp(pause.ends, pause.ends + REVISIT_SECONDS)
    };
    pause
}
