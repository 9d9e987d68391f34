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
//! This file has the state, and counts the events of reports. What follows from them is in `lowering`, in `raising`
//! with its `trial`, in `total_limit` and in `server_errors`. A parameter `exits` is the number of exits that send to
//! the host.
//!
//! `make bench BENCH=crawl` shows what a change of the constants does to each kind of site.
//!
//! The learner has these known weaknesses:
//!
//! - For a minute or two, it mistakes a limit for all addresses together for a limit on each address.
//! - A limiter that also counts refused requests can halve the learned rate.
//! - Random server errors can teach a false rate, above all through a single exit.
//! - If 100 exits overload a site at once, the learned rate can be a third of the site's capacity or less.

mod lowering;
mod raising;
mod server_errors;
mod total_limit;
mod trial;

use std::sync::Arc;

use crawl_api::site::RateChange;

use self::server_errors::ServerErrors;
use self::trial::{FIRST_STEP, STEP_GROWTH, Trial};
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
/// A refusal is no accident, and lowers the rate by itself, if it costs `LONG_WAIT` seconds and `LONG_WAIT_TURNS` turns.
const LONG_WAIT: f64 = 4.0;
const LONG_WAIT_TURNS: f64 = 2.0;
/// When the rate is lowered, the new rate is at most this fraction of the old one.
const MAX_LOWERING_FACTOR: f64 = 0.97;
/// When the rate is lowered, the new rate is usually at least this fraction of the old one.
const MIN_LOWERING_FACTOR: f64 = 0.9;
/// The number of successes without a refusal after which a rate counts as safe. The host is then *calm*.
const CALM_SUCCESSES: f64 = 400.0;
/// How often the rate is lowered without ending the refusals before they count as random. Lowering a rate that was far
/// too high counts as half a time.
const VAIN_LOWERINGS: f64 = 5.0;
/// The seconds after which the learner tests again whether refusals are random.
const RANDOM_SECONDS: f64 = 600.0;

/// The seconds until the next trial while the limit is being searched.
const SHORT_HOLD: f64 = 3.0;
/// The bounds, in seconds, of the time until the next trial otherwise. Between them, it comes after `CALM_SUCCESSES`.
const MIN_LONG_HOLD: f64 = 10.0;
const MAX_LONG_HOLD: f64 = 60.0;
/// The shortest hold, as a multiple of the pause that a trial costs each exit on average.
const HOLD_FOR_PAUSE: f64 = 10.0;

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

/// Numbers of requests by their result.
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
    /// The number of trials in a row that have backfired, as `total_limit` explains.
    backfired_trials: u32,
    /// It matters only while [`Learned::is_total`].
    total_limit: TotalLimit,
    /// It is cleared when its trial backfires or the next one begins.
    last_raise: Option<Raise>,
    server_errors: ServerErrors,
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
                // The number is not stored. With infinity, any number counts as fewer, so the next lowering tests a
                // total limit again.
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
        self.server_errors.count_successes(successes);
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
        self.server_errors.is_overloaded()
    }

    /// Whether a refusal is one of the few server errors that come at any rate.
    pub(super) fn is_chance(&self, status: Option<u16>) -> bool {
        self.server_errors.is_chance(status)
    }

    /// Counts the status of any refusal. It must come before [`Self::count_refusal`] and [`Self::is_chance`], which
    /// depend on it.
    pub(super) fn count_status(&mut self, sent: &Sent<'_>, status: Option<u16>) {
        self.server_errors
            .count_status(status, sent.exit, sent.exits);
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
        // The remembered pause follows a longer wait at once, and a shorter one slowly.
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

    /// Adopts a new rate. If a limit for all exits together has drifted, it is taken as one for each exit again.
    fn set_rate(&mut self, mut rate: f64, cause: RateChange, exits: f64, now: f64) {
        if self.has_total_limit_drifted(rate, cause, exits) {
            self.forget_total_limit(now);
            rate /= exits;
        }
        // The burst is what an idle exit got through beyond the requests that the rate explains.
        let sending_seconds = (self.first_cycle.seconds - self.learned.pause_seconds).max(0.0);
        let explained = rate / self.sharing_exits(exits) * sending_seconds;
        self.learned.burst = (self.first_cycle.successes - explained).max(1.0);
        self.learned.rate = Some(rate);
        self.last_change = Some((now, cause));
        self.since_change = Tally::default();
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
}
