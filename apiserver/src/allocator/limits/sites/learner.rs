//! Learns the rate of one host from its refusals. It reads no clock: times are seconds of the monotonic one.
//!
//! ```text
//!            too many refusals           calm, and crawlers wait
//! Unlimited ------------------> Holding ------------------------> Trying
//!           <------------------         <------------------------
//!            lowering is in vain         the trial is refused
//! ```
//!
//! The learner lowers the rate to what the host has accepted in recent *cycles*, which are the successes of an exit up to
//! a refusal, and the wait after it. It *holds* that rate for a while. Then it makes a *trial*, in which one exit, the
//! *scout*, tries higher rates step by step. It is *searching* while it may still be far from the limit. A *burst* is
//! what the host accepts at once from an idle exit, and a *turn* is the time between two requests.
//!
//! `make bench BENCH=crawl` shows what a change of the constants does to each kind of site.
//!
//! The learner has these known weaknesses:
//!
//! - For a minute or two, it mistakes a limit for all addresses together for a limit on each address.
//! - A limiter that also counts refused requests can halve the learned rate.
//! - Random server errors can teach a false rate, above all through a single exit.
//! - If 100 exits overload a site at once, the learned rate can be a third of the site's capacity or less.

use std::sync::Arc;

use crawl_api::pace::MAX_PAUSE;
use crawl_api::site::RateChange;

use super::exit::{Cycle, Stretch};

/// The lowest rate that is learned: one request a minute.
const MIN_RATE: f64 = 1.0 / 60.0;
/// The learned rate as a fraction of what the host has accepted, which leaves a small safety margin.
const MARGIN: f64 = 0.975;

/// The share of refusals that never lowers the rate.
const TOLERATED_SHARE: f64 = 0.005;
/// The share of refusals that is tolerated while there is no rate. It is higher, because pacing would cost more than
/// a few short pauses.
const TOLERATED_SHARE_WITHOUT_RATE: f64 = 0.02;
/// The number of refusals beyond the tolerated ones that lowers the rate. It grows with the number of exits that send.
const MIN_EXCESS_REFUSALS: f64 = 1.5;
const MAX_EXCESS_REFUSALS: f64 = 4.5;
/// A refusal is no accident, and lowers the rate by itself, if it costs `LONG_WAIT` seconds and `LONG_WAIT_TURNS` turns.
const LONG_WAIT: f64 = 4.0;
const LONG_WAIT_TURNS: f64 = 2.0;
/// The share of refusals above which the rate is far too high.
const HIGH_SHARE: f64 = 0.06;
/// When the rate is lowered, the new rate is at most this fraction of the old one.
const MAX_LOWERING_FACTOR: f64 = 0.97;
/// When the rate is lowered, the new rate is usually at least this fraction of the old one.
const MIN_LOWERING_FACTOR: f64 = 0.9;
/// The fraction that replaces [`MIN_LOWERING_FACTOR`] if the old rate was far too high, or has caused a long wait.
const STEEP_LOWERING_FACTOR: f64 = 0.5;
/// The number of successes without a refusal after which a rate counts as safe. The host is then *calm*.
const CALM_SUCCESSES: f64 = 400.0;
/// How often the rate is lowered without ending the refusals before they count as random. Lowering a rate that was far
/// too high counts as half a time.
const VAIN_LOWERINGS: f64 = 5.0;
/// The highest share of refusals that is taken for random.
const MAX_RANDOM_SHARE: f64 = 0.2;
/// The seconds after which the learner tests again whether refusals are random.
const RANDOM_SECONDS: f64 = 600.0;

/// The seconds until the next trial while the limit is being searched.
const SHORT_HOLD: f64 = 3.0;
/// The bounds, in seconds, of the time until the next trial otherwise. Between them, it comes after `CALM_SUCCESSES`.
const MIN_LONG_HOLD: f64 = 10.0;
const MAX_LONG_HOLD: f64 = 60.0;
/// The shortest hold, as a multiple of the pause that a trial costs each exit on average.
const HOLD_FOR_PAUSE: f64 = 10.0;
/// The part of the rate that the first step of a trial adds. While the limit is being searched, it begins with the second step.
const FIRST_STEP: f64 = 0.05;
/// The factor by which the next step grows when the host has accepted one.
const STEP_GROWTH: f64 = 4.0;
/// The largest step, which doubles the rate.
const MAX_STEP: f64 = 1.0;
/// The search ends when a refused rate is less than this multiple of the learned one.
const CLOSE_ENOUGH: f64 = 1.15;
/// The shortest step, in seconds.
const STEP_SECONDS: f64 = 1.5;
/// The fewest successes of a step, as a multiple of the burst. Below a rate that was refused, it needs twice as many.
const STEP_BURSTS: f64 = 3.0;
/// A crawler that uses less than this part of the rate of a trial proves nothing about that rate.
const USED_PART: f64 = 0.8;
/// A trial *backfires* if, within `SHARED_SECONDS`, the rate has to fall below the fraction `SHARED_FALL` of what it
/// proved. After `SHARED_TRIALS` such trials in a row, the host is taken to limit all exits together.
const SHARED_TRIALS: u32 = 2;
const SHARED_FALL: f64 = 0.85;
const SHARED_SECONDS: f64 = 20.0;
/// A limit for all exits together is tested again if its rate rises by this factor, or if a refusal comes after the
/// number of exits has fallen by this factor.
const SHARED_DRIFT: f64 = 1.5;

/// The number of server errors beyond the tolerated ones from which they are no longer chance.
const EXCESS_SERVER_ERRORS: f64 = 6.0;
/// The server errors that are tolerated for each success.
const TOLERATED_SERVER_ERRORS: f64 = 0.1;
/// The queue of an overloaded server hides a rate that is too high for a while. So its trials take small and long steps.
const OVERLOAD_MAX_STEP: f64 = 0.15;
const OVERLOAD_STEP_SECONDS: f64 = 4.0;
/// The factor by which the rate is multiplied when an overloaded server refuses a trial. The server's queue empties
/// only well below its capacity.
const OVERLOAD_LOWERING_FACTOR: f64 = 0.85;
/// The seconds that an overloaded server gets to empty its queue. Refusals in that time do not lower the rate again.
const OVERLOAD_DRAIN_SECONDS: f64 = 5.0;

/// What is stored of a host, so that learning goes on after a restart.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Learned {
    /// Requests a second. It is `None` as long as refusals are rare or random.
    pub rate: Option<f64>,
    /// Whether the rate is that of all exits together.
    pub is_total: bool,
    /// How many requests the host accepts from an idle exit beyond its rate.
    pub burst: f64,
    pub pause_seconds: f64,
    /// The share of requests that the host refuses at any rate.
    pub random_share: f64,
}

/// What the holder of a lease has sent through its exit.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sent<'a> {
    pub(super) exit: &'a Arc<str>,
    pub(super) stretch: Stretch,
    pub(super) held_back: bool,
    /// When the holder was told the pace that it has kept. It is minus infinity if it has kept none.
    pub(super) told_at: f64,
    /// How many exits send to the host for this namespace.
    pub(super) exits: f64,
}

#[derive(Clone, Debug, Default)]
enum State {
    /// Refusals are rare or random, so there is no rate.
    #[default]
    Unlimited,
    /// All exits keep the rate. The next trial may begin at this time, with this step.
    Holding {
        until: f64,
        step: f64,
    },
    Trying(Trial),
}

/// One exit, the scout, tries higher and higher rates. The others follow as far as its successes prove a rate.
#[derive(Clone, Debug)]
struct Trial {
    /// It is `None` if the rate is that of all exits, which then make the trial together.
    scout: Option<Arc<str>>,
    rate: f64,
    step: f64,
    max_step: f64,
    of_step: Progress,
    of_all_steps: Progress,
    last_report: f64,
}

/// When a step or a whole trial began, and the successes since then.
#[derive(Clone, Copy, Debug)]
struct Progress {
    began: f64,
    successes: f64,
}

impl Progress {
    fn new(began: f64) -> Self {
        Self {
            began,
            successes: 0.0,
        }
    }

    fn until(self, now: f64) -> Stretch {
        Stretch::default().plus(self.successes, now - self.began)
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct Tally {
    successes: f64,
    refusals: f64,
}

impl Tally {
    fn share(self) -> f64 {
        self.refusals / (self.refusals + self.successes).max(1.0)
    }
}

/// Whether the last refusals in a row have said that the server is overloaded.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
enum Overload {
    #[default]
    No,
    /// They came through only this one of several exits, so its proxy may be the cause.
    OneExit(Arc<str>),
    /// The server has one capacity for all exits together.
    AllExits,
}

/// How long the rate is held until the next trial.
#[derive(Clone, Copy, Debug)]
enum Hold {
    /// The limit is still being searched, so the next trial comes soon and begins with a large step.
    Short,
    Long,
}

/// The refusals beyond the tolerated ones (a CUSUM test). Each refusal adds to them, and each success takes a little
/// away. When there are enough, the rate is lowered.
#[derive(Clone, Copy, Debug, Default)]
struct Excess {
    refusals: f64,
    /// The sum of the cycles of those refusals.
    cycles: Stretch,
}

/// A limit for all exits together, as it was when it was found.
#[derive(Clone, Copy, Debug, Default)]
struct TotalLimit {
    rate: f64,
    exits: f64,
}

/// A rate that a trial has proved, and when it did.
#[derive(Clone, Copy, Debug)]
struct Raise {
    at: f64,
    rate: f64,
}

/// The successes that a host grants at any rate, and that therefore prove nothing in a trial.
#[derive(Clone, Copy, Debug)]
struct Allowance {
    /// The requests that idle exits get through before their first refusal.
    at_once: f64,
    /// The part of those that the learned rate does not explain. A token bucket lets such a burst pass. A window has
    /// none, but refuses only when it is full.
    burst: f64,
}

/// The learner of one host. These events move it from one [`State`] to the next:
///
/// - Refusals that waiting has cured lower the rate, which is then held ([`Self::count_cycle`]). If that has been in
///   vain too often, the rate is given up instead.
/// - Successes begin a trial when the hold is over, and raise the rate during the trial ([`Self::count_successes`]).
/// - A refusal ends the trial, and the rate is held again ([`Self::count_refusal`]). So it is if the trial's rate is
///   not used.
#[derive(Clone, Debug, Default)]
pub(super) struct Learner {
    learned: Learned,
    state: State,
    /// When and why the rate last changed.
    pub(super) last_change: Option<(f64, RateChange)>,
    /// The cycle of an idle exit, which shows how much the host accepts at once.
    first_cycle: Stretch,

    // What decides whether the rate is lowered.
    excess: Excess,
    /// When the last lowering took effect. The reports about paces from before it are outdated.
    lowered_at: Option<f64>,
    /// The requests at the present rate.
    since_change: Tally,
    /// The rate at which the last trial was refused. It is cleared when a later trial comes close to that rate.
    too_fast: Option<f64>,

    // What decides whether refusals are random.
    /// How often the rate was lowered since the host was last calm.
    vain_lowerings: f64,
    /// The lowest rate of an exit that those lowerings have led to.
    lowest_rate: Option<f64>,
    /// The requests since the first of those lowerings.
    since_calm: Tally,

    // What decides whether the limit is one for all exits together.
    /// The number of trials in a row that have backfired, as [`SHARED_TRIALS`] explains.
    backfired_trials: u32,
    /// It matters only while [`Learned::is_total`].
    total_limit: TotalLimit,
    /// It is cleared when its trial backfires or the next one begins.
    last_raise: Option<Raise>,
    overload: Overload,
    /// The server errors beyond the tolerated ones.
    server_errors: f64,
}

impl Learner {
    /// Creates a learner from stored values. A stored rate is not taken as proved, so it is tested soon.
    pub(super) fn restored(learned: Learned, change: Option<(f64, RateChange)>, now: f64) -> Self {
        let state = match learned.rate {
            Some(_) => State::Holding {
                until: now + MIN_LONG_HOLD,
                step: FIRST_STEP,
            },
            None => State::Unlimited,
        };
        Self {
            learned,
            state,
            last_change: change,
            first_cycle: Stretch::default().plus(learned.burst, learned.pause_seconds),
            total_limit: TotalLimit {
                rate: learned.rate.unwrap_or_default(),
                exits: f64::INFINITY,
            },
            ..Self::default()
        }
    }

    pub(super) fn learned(&self) -> Learned {
        self.learned
    }

    /// The rate of this exit, or of all exits together if [`Learned::is_total`].
    pub(super) fn rate_for(&self, exit: &str) -> Option<f64> {
        match &self.state {
            State::Trying(trial) if trial.includes(exit) => Some(trial.rate),
            State::Unlimited | State::Holding { .. } | State::Trying(_) => self.learned.rate,
        }
    }

    pub(super) fn is_scout(&self, exit: &str) -> bool {
        matches!(&self.state, State::Trying(trial) if trial.scout.as_deref() == Some(exit))
    }

    /// Whether the rate may change soon, so that holders should report often.
    pub(super) fn is_searching(&self, now: f64) -> bool {
        match self.state {
            State::Unlimited => self.excess.refusals > 0.0,
            State::Holding { until, .. } => until < now + SHORT_HOLD,
            State::Trying(_) => true,
        }
    }

    /// Counts the successes of a report. They offset earlier refusals, and may begin or advance a trial.
    pub(super) fn count_successes(&mut self, sent: &Sent<'_>, now: f64) {
        let successes = sent.stretch.successes;
        self.since_calm.successes += successes;
        self.server_errors = (self.server_errors - successes * TOLERATED_SERVER_ERRORS).max(0.0);
        if self.is_outdated(sent.told_at) {
            return;
        }
        self.since_change.successes += successes;
        self.excess.refusals -= successes * self.tolerated_share();
        if self.excess.refusals <= 0.0 {
            self.excess = Excess::default();
        }
        if self.is_calm() {
            self.vain_lowerings = 0.0;
            self.lowest_rate = None;
        }
        let is_random_share_old = self
            .last_change
            .is_none_or(|(at, _)| now > at + RANDOM_SECONDS);
        if is_random_share_old {
            self.learned.random_share = 0.0;
        }

        let Some(rate) = self.learned.rate else {
            return;
        };
        match self.state {
            State::Unlimited => {},
            State::Holding { until, step } => {
                let wants_higher_rate = sent.held_back && successes > 0.0;
                if now >= until && wants_higher_rate {
                    self.begin_trial(rate, step, sent.exit, now);
                }
            },
            State::Trying(_) => self.follow_trial(rate, sent, now),
        }
    }

    /// Whether the present rate has had [`CALM_SUCCESSES`], and as many again for each of its refusals.
    fn is_calm(&self) -> bool {
        self.since_change.successes >= CALM_SUCCESSES * (1.0 + self.since_change.refusals)
    }

    /// Whether the last refusals have said that the server cannot keep up with all exits together.
    pub(super) fn is_overloaded(&self) -> bool {
        self.overload == Overload::AllExits
    }

    /// Whether a refusal is one of the few server errors that come at any rate.
    pub(super) fn is_chance(&self, status: Option<u16>) -> bool {
        is_server_error(status)
            && self.server_errors < EXCESS_SERVER_ERRORS
            && !self.is_overloaded()
    }

    /// Counts the status of a refusal. With 502 and 504, a front end says that the server behind it cannot keep up.
    pub(super) fn count_status(&mut self, sent: &Sent<'_>, status: Option<u16>) {
        if is_server_error(status) {
            self.server_errors = (self.server_errors + 1.0).min(2.0 * EXCESS_SERVER_ERRORS);
        }
        let says_overloaded = matches!(status, Some(502 | 504)) && !self.is_chance(status);
        if !says_overloaded {
            self.overload = Overload::No;
            return;
        }
        let is_only_exit = sent.exits <= 1.0;
        let came_through_other_exit = match &self.overload {
            Overload::No => false,
            Overload::OneExit(exit) => exit != sent.exit,
            Overload::AllExits => true,
        };
        if is_only_exit || came_through_other_exit {
            self.overload = Overload::AllExits;
        } else if self.overload == Overload::No {
            self.overload = Overload::OneExit(Arc::clone(sent.exit));
        }
    }

    /// Counts the first refusal of an exit after a success. Returns whether the caller should pass the cycle to
    /// [`Self::count_cycle`] when the exit works again.
    pub(super) fn count_refusal(&mut self, sent: &Sent<'_>, now: f64) -> bool {
        self.since_calm.refusals += 1.0;
        if let State::Trying(trial) = &self.state
            && trial.includes(sent.exit)
            && let Some(rate) = self.learned.rate
        {
            let refused_rate = trial.rate;
            // Without a scout, all exits were told the rate of the trial, so its end lowers the rate of each.
            if trial.scout.is_none() {
                self.note_lowering(now);
            }
            self.end_refused_trial(rate, refused_rate, sent.exits, now);
            return false;
        }
        if self.is_outdated(sent.told_at) {
            return false;
        }
        self.since_change.refusals += 1.0;
        true
    }

    /// Returns to the learned `rate`, or goes below it if the server is overloaded. The search goes on if the trial has
    /// narrowed the limit down, and still leaves a wide gap.
    fn end_refused_trial(&mut self, rate: f64, refused_rate: f64, exits: f64, now: f64) {
        let narrows_limit = self
            .too_fast
            .is_none_or(|earlier| refused_rate < earlier * MAX_LOWERING_FACTOR);
        let leaves_wide_gap = refused_rate > rate * CLOSE_ENOUGH;
        self.too_fast = Some(refused_rate);
        if self.is_overloaded() {
            let lower_rate = (rate * OVERLOAD_LOWERING_FACTOR).max(MIN_RATE);
            self.set_rate(lower_rate, RateChange::Refused, exits, now);
            self.hold(Hold::Long, exits, now);
        } else if narrows_limit && leaves_wide_gap {
            self.hold(Hold::Short, exits, now);
        } else {
            self.hold(Hold::Long, exits, now);
        }
    }

    /// Remembers how much the host has accepted from an idle exit that kept no rate.
    pub(super) fn measure_burst(&mut self, cycle: Cycle) {
        if !cycle.follows_refusal && self.learned.rate.is_none() {
            // A short pause is longer than the host needs, and would hide the burst.
            let wait = if cycle.wait < LONG_WAIT {
                0.0
            } else {
                cycle.wait
            };
            self.first_cycle = cycle.run.plus(0.0, wait);
        }
    }

    /// Counts the cycle of a refusal that waiting has cured, and lowers the rate if there are too many. The holder
    /// got the refused rate at `told_at`.
    pub(super) fn count_cycle(&mut self, cycle: Cycle, told_at: f64, exits: f64, now: f64) {
        if self.is_outdated(told_at) {
            return;
        }
        self.learned.pause_seconds = cycle
            .wait
            .max(self.learned.pause_seconds * MIN_LOWERING_FACTOR);
        // A refusal without a pause costs little.
        self.excess.refusals += if cycle.wait > 0.0 { 1.0 } else { 0.5 };
        let whole = cycle.whole();
        self.excess.cycles = self.excess.cycles.plus(whole.successes, whole.seconds);
        if self.has_long_wait(cycle) {
            self.lower(cycle, exits, now);
            return;
        }
        if self.excess.refusals < self.excess_that_lowers(exits) {
            return;
        }
        if self.vain_lowerings >= VAIN_LOWERINGS {
            self.give_up_rate(now);
        } else {
            self.lower(cycle, exits, now);
        }
    }

    /// The number of excess refusals at which the rate is lowered.
    fn excess_that_lowers(&self, exits: f64) -> f64 {
        let may_be_chance = self.learned.rate.is_none() || self.learned.random_share > 0.0;
        if !may_be_chance {
            return MIN_EXCESS_REFUSALS;
        }
        // A limit refuses most exits at about the same time, and chance does not.
        let for_exits = (exits / 2.0).clamp(MIN_EXCESS_REFUSALS, MAX_EXCESS_REFUSALS);
        let random_percent = 100.0 * self.learned.random_share;
        for_exits + random_percent
    }

    /// Makes all paces that were told so far outdated, and also those that are told while an overloaded server empties
    /// its queue.
    fn note_lowering(&mut self, now: f64) {
        let drain = if self.is_overloaded() {
            OVERLOAD_DRAIN_SECONDS
        } else {
            0.0
        };
        self.lowered_at = Some(now + drain);
    }

    /// Whether the rate has been lowered since a holder got its own. Its refusals must not lower it again.
    fn is_outdated(&self, told_at: f64) -> bool {
        self.lowered_at.is_some_and(|at| told_at < at)
    }

    /// Whether a refusal has cost enough waiting to lower the rate by itself.
    fn has_long_wait(&self, cycle: Cycle) -> bool {
        let rate = self.learned.rate.unwrap_or(f64::INFINITY);
        cycle.wait >= LONG_WAIT.max(LONG_WAIT_TURNS / rate)
    }

    fn tolerated_share(&self) -> f64 {
        let share = match self.state {
            State::Unlimited => TOLERATED_SHARE_WITHOUT_RATE,
            State::Holding { .. } | State::Trying(_) => TOLERATED_SHARE,
        };
        share.max(2.0 * self.learned.random_share)
    }

    /// How many exits share the learned rate.
    fn sharing_exits(&self, exits: f64) -> f64 {
        if self.learned.is_total { exits } else { 1.0 }
    }

    /// Lowers the rate to a little below what the host has accepted in the cycles of the excess refusals. `last` is the
    /// latest of these cycles.
    fn lower(&mut self, last: Cycle, exits: f64, now: f64) {
        // First judge the old rate, because `set_rate` replaces it and resets its tally.
        let has_long_wait = self.has_long_wait(last);
        // One refusal may be chance, however soon it comes.
        self.since_change.refusals -= 1.0;
        let is_far_off = self.since_change.share() > HIGH_SHARE + self.tolerated_share();
        let least_factor = if is_far_off || has_long_wait {
            STEEP_LOWERING_FACTOR
        } else {
            MIN_LOWERING_FACTOR
        };
        let per_exit = self.lowered_rate_per_exit(last, least_factor, exits);
        // A refusal within the first intervals of a slow rate may be one of a request that did not keep it yet.
        let is_early = self
            .lowered_at
            .is_some_and(|at| last.refused_at < at + LONG_WAIT_TURNS / per_exit);
        let is_first_rate = self.learned.rate.is_none();
        let hold = if is_far_off || is_early || is_first_rate {
            Hold::Short
        } else {
            Hold::Long
        };

        // Then decide whether the limit is one for all exits together.
        if exits > 1.0 && !has_long_wait {
            self.count_backfired_trial(per_exit, now);
        }
        let is_newly_total = self.backfired_trials >= SHARED_TRIALS && !self.learned.is_total;
        if is_newly_total || self.is_overloaded() {
            self.learned.is_total = true;
            self.total_limit = TotalLimit {
                rate: per_exit * exits,
                exits,
            };
        }
        let cause = if is_newly_total {
            RateChange::SharedByExits
        } else {
            RateChange::Refused
        };

        let rate = (per_exit * self.sharing_exits(exits)).max(MIN_RATE);
        self.set_rate(rate, cause, exits, now);
        self.count_vain_lowering(per_exit, is_far_off);
        self.note_lowering(now);
        self.too_fast = None;
        self.excess = Excess::default();
        self.hold(hold, exits, now);
    }

    /// The rate of one exit after a lowering. If there is an old rate, the new one is at least `least_factor` times that.
    fn lowered_rate_per_exit(&self, last: Cycle, least_factor: f64, exits: f64) -> f64 {
        let accepted = self.excess.cycles.rate() * MARGIN;
        if let Some(rate) = self.learned.rate {
            let old = rate / self.sharing_exits(exits);
            return accepted.clamp(old * least_factor, old * MAX_LOWERING_FACTOR);
        }
        if last.follows_refusal {
            // A window that is still nearly full lets only a few requests pass between two pauses.
            let Stretch { successes, seconds } = self.first_cycle;
            let with_first_cycle = self.excess.cycles.plus(successes, seconds);
            return accepted.max(with_first_cycle.rate() * MARGIN);
        }
        accepted
    }

    /// Counts the last trial as backfired if the rate has to fall to `per_exit` soon after it. If the exits cannot all
    /// keep a rate that one of them has proved, the limit is not one for each address.
    fn count_backfired_trial(&mut self, per_exit: f64, now: f64) {
        let Some(raise) = self.last_raise else {
            return;
        };
        if now < raise.at + SHARED_SECONDS && per_exit < raise.rate * SHARED_FALL {
            self.last_raise = None;
            self.backfired_trials += 1;
        }
    }

    /// Counts a lowering to the rate `per_exit` as vain. It stays counted until the host is calm or accepts a trial.
    fn count_vain_lowering(&mut self, per_exit: f64, was_far_off: bool) {
        if self.vain_lowerings == 0.0 {
            self.since_calm = Tally::default();
        }
        // A rate that returns to where it has been was only raised too far.
        if self.lowest_rate.is_none_or(|lowest| per_exit < lowest) {
            self.lowest_rate = Some(per_exit);
            self.vain_lowerings += if was_far_off { 0.5 } else { 1.0 };
        }
    }

    /// Adopts a new rate. If a limit for all exits together has drifted, it is taken as one for each exit again.
    fn set_rate(&mut self, mut rate: f64, cause: RateChange, exits: f64, now: f64) {
        if self.has_total_limit_drifted(rate, cause, exits) {
            self.learned.is_total = false;
            // One more trial that backfires is enough to return to a limit for all exits.
            self.backfired_trials = SHARED_TRIALS - 1;
            rate /= exits;
            self.too_fast = None;
            self.state = State::Holding {
                until: now,
                step: FIRST_STEP,
            };
        }
        // The burst is what an idle exit got through beyond the requests that the rate explains.
        let sending_seconds = (self.first_cycle.seconds - self.learned.pause_seconds).max(0.0);
        let explained = rate / self.sharing_exits(exits) * sending_seconds;
        self.learned.burst = (self.first_cycle.successes - explained).max(1.0);
        self.learned.rate = Some(rate);
        self.last_change = Some((now, cause));
        self.since_change = Tally::default();
    }

    /// Whether a limit for all exits together must be tested again at this new rate, as [`SHARED_DRIFT`] explains.
    fn has_total_limit_drifted(&self, rate: f64, cause: RateChange, exits: f64) -> bool {
        if !self.learned.is_total || self.is_overloaded() {
            return false;
        }
        let found = self.total_limit;
        let falls_with_exits = cause == RateChange::Refused && exits * SHARED_DRIFT < found.exits;
        let has_risen = rate > found.rate * SHARED_DRIFT;
        falls_with_exits || has_risen
    }

    /// Keeps the present rate, and plans the next trial.
    fn hold(&mut self, hold: Hold, exits: f64, now: f64) {
        self.state = match hold {
            Hold::Short => State::Holding {
                until: now + SHORT_HOLD,
                step: FIRST_STEP * STEP_GROWTH,
            },
            Hold::Long => State::Holding {
                until: now + self.long_hold_seconds(exits),
                step: FIRST_STEP,
            },
        };
    }

    /// The seconds until the host is calm, or more if the pause after a refused trial is expensive.
    fn long_hold_seconds(&self, exits: f64) -> f64 {
        let total_rate = self.learned.rate.unwrap_or_default() * exits / self.sharing_exits(exits);
        let until_calm = (CALM_SUCCESSES / total_rate).clamp(MIN_LONG_HOLD, MAX_LONG_HOLD);
        let for_pause = HOLD_FOR_PAUSE * self.learned.pause_seconds / exits;
        until_calm.max(for_pause)
    }

    /// Gives up the rate, because lowering it has not helped. The host is taken to refuse a share of the requests at
    /// any rate.
    fn give_up_rate(&mut self, now: f64) {
        *self = Self {
            learned: Learned {
                random_share: self.since_calm.share().min(MAX_RANDOM_SHARE),
                ..Learned::default()
            },
            last_change: Some((now, RateChange::Random)),
            ..Self::default()
        };
    }

    /// Begins a trial from the learned `rate`. `exit` becomes the scout, unless the rate is that of all exits.
    fn begin_trial(&mut self, rate: f64, step: f64, exit: &Arc<str>, now: f64) {
        // The rate of the last trial has held, so it has not got other exits refused.
        if self.last_raise.is_some() {
            self.last_raise = None;
            self.backfired_trials = 0;
        }
        let max_step = if self.is_overloaded() {
            OVERLOAD_MAX_STEP
        } else {
            MAX_STEP
        };
        let mut trial = Trial {
            scout: (!self.learned.is_total).then(|| Arc::clone(exit)),
            rate,
            step: step.min(max_step),
            max_step,
            of_step: Progress::new(now),
            of_all_steps: Progress::new(now),
            last_report: now,
        };
        trial.take_step(&mut self.too_fast, now);
        self.state = State::Trying(trial);
    }

    /// Raises the rate as far as the trial has proved it, and takes the next step if this one has lasted long enough.
    fn follow_trial(&mut self, rate: f64, sent: &Sent<'_>, now: f64) {
        let allowance = self.allowance(rate, sent.exits);
        let least_seconds = if self.is_overloaded() {
            OVERLOAD_STEP_SECONDS
        } else {
            STEP_SECONDS
        };
        let State::Trying(trial) = &mut self.state else {
            return;
        };
        if !trial.includes(sent.exit) {
            // The lease of the scout may have ended.
            if now > trial.last_report + MIN_LONG_HOLD {
                self.hold(Hold::Short, sent.exits, now);
            }
            return;
        }
        trial.add_successes(sent.stretch.successes, now);
        let step = trial.of_step.until(now);
        let has_filled_window =
            step.successes > allowance.at_once || step.seconds > MAX_PAUSE.as_secs_f64();
        if !has_filled_window || step.seconds < least_seconds {
            return;
        }

        // This must come before the next step, which raises the rate of the trial and resets its progress.
        let proved = trial.proved_rate(allowance, now);
        let (needed_bursts, hold_if_unused) = match self.too_fast {
            Some(_) => (2.0 * STEP_BURSTS, Hold::Long),
            None => (STEP_BURSTS, Hold::Short),
        };
        if trial.is_rate_unused(now) {
            self.hold(hold_if_unused, sent.exits, now);
        } else if step.successes >= needed_bursts * allowance.burst {
            trial.take_step(&mut self.too_fast, now);
        }
        if proved * MARGIN > rate {
            self.last_raise = Some(Raise {
                at: now,
                rate: proved,
            });
            self.vain_lowerings = 0.0;
            self.set_rate(proved, RateChange::Accepted, sent.exits, now);
        }
    }

    /// The allowance of the exits that share the learned `rate`.
    fn allowance(&self, rate: f64, exits: f64) -> Allowance {
        let at_once = self.first_cycle.successes * self.sharing_exits(exits);
        let burst = (at_once - rate * self.first_cycle.seconds).max(1.0);
        Allowance { at_once, burst }
    }
}

/// Whether a status is a server error. A 503 does not count, because nginx sends it to an address that exceeds its
/// limit.
fn is_server_error(status: Option<u16>) -> bool {
    status.is_some_and(|status| status >= 500 && status != 503)
}

impl Trial {
    fn includes(&self, exit: &str) -> bool {
        self.scout.as_deref().is_none_or(|scout| scout == exit)
    }

    fn add_successes(&mut self, successes: f64, now: f64) {
        self.last_report = now;
        self.of_step.successes += successes;
        self.of_all_steps.successes += successes;
    }

    /// The rate that the successes of this step, or of the whole trial, have proved.
    fn proved_rate(&self, allowance: Allowance, now: f64) -> f64 {
        let rate_without_burst = |sent: Stretch| sent.plus(-allowance.burst, 0.0).rate();
        let step = self.of_step.until(now);
        // A host that refuses the second request at once has no burst behind which a few too fast ones could hide.
        let is_strict = allowance.at_once <= 1.0 && step.successes >= STEP_BURSTS;
        let by_step = if is_strict {
            step.rate()
        } else {
            rate_without_burst(step)
        };
        let by_all_steps = rate_without_burst(self.of_all_steps.until(now));
        by_step.max(by_all_steps).min(self.rate) * MARGIN
    }

    /// Whether the crawler sends too slowly to test the rate of this step.
    fn is_rate_unused(&self, now: f64) -> bool {
        // Two requests are added, because the step may have begun just after one request, and end just before another.
        let used_rate = self.of_step.until(now).plus(2.0, 0.0).rate();
        used_rate < USED_PART * self.rate
    }

    /// Raises the rate of the trial. If a refused rate `too_fast` is well above it, the new rate is the geometric mean
    /// of the two. Otherwise the rate rises by `step`, which grows each time.
    fn take_step(&mut self, too_fast: &mut Option<f64>, now: f64) {
        let half_way = too_fast.map(|refused| (refused / self.rate).sqrt());
        if let Some(factor) = half_way.filter(|factor| *factor > 1.0 + FIRST_STEP / 2.0) {
            self.rate *= factor;
            self.step = FIRST_STEP;
        } else {
            self.rate *= 1.0 + self.step;
            self.step = (self.step * STEP_GROWTH).min(self.max_step);
            *too_fast = None;
        }
        self.of_step = Progress::new(now);
    }
}
