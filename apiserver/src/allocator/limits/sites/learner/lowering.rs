//! Lowers the learned rate after refusals, or gives it up if lowering has been in vain. Times are seconds of the
//! monotonic clock, and `exits` is the number of exits that send to the host.
//!
//! A *cycle* is the successes of an exit up to a refusal, and the wait after it. The *excess* refusals are those
//! beyond the tolerated share. The host is *calm* when it has accepted a rate for long enough.

use crawl_api::site::RateChange;

use super::{
    Excess, Hold, LONG_WAIT, LONG_WAIT_TURNS, Learned, Learner, MARGIN, MAX_LOWERING_FACTOR,
    MIN_LOWERING_FACTOR, MIN_RATE, Tally,
};
use crate::allocator::limits::sites::exit::{Cycle, Stretch};

/// The number of refusals beyond the tolerated ones that lowers the rate. It grows with the number of exits that send.
const MIN_EXCESS_REFUSALS: f64 = 1.5;
const MAX_EXCESS_REFUSALS: f64 = 4.5;
/// The share of refusals above which the rate is far too high.
const HIGH_SHARE: f64 = 0.06;
/// The fraction that replaces [`MIN_LOWERING_FACTOR`] if the old rate was far too high, or has caused a long wait.
const STEEP_LOWERING_FACTOR: f64 = 0.5;
/// The highest share of refusals that is taken for random.
const MAX_RANDOM_SHARE: f64 = 0.2;

impl Learner {
    /// The number of excess refusals at which the rate is lowered.
    pub(super) fn excess_that_lowers(&self, exits: f64) -> f64 {
        let may_be_chance = self.learned.rate.is_none() || self.learned.random_share > 0.0;
        if !may_be_chance {
            return MIN_EXCESS_REFUSALS;
        }
        // A limit refuses most exits at about the same time, and chance does not.
        let for_exits = (exits / 2.0).clamp(MIN_EXCESS_REFUSALS, MAX_EXCESS_REFUSALS);
        let random_percent = 100.0 * self.learned.random_share;
        for_exits + random_percent
    }

    /// Whether a refusal has cost enough waiting to lower the rate by itself.
    pub(super) fn has_long_wait(&self, cycle: Cycle) -> bool {
        let rate = self.learned.rate.unwrap_or(f64::INFINITY);
        cycle.wait >= LONG_WAIT.max(LONG_WAIT_TURNS / rate)
    }

    /// Lowers the rate to a little below what the host has accepted in the cycles of the excess refusals. `last` is the
    /// latest of these cycles.
    pub(super) fn lower(&mut self, last: Cycle, exits: f64, now: f64) {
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

        // Then decide whether the limit is one for all exits together, because `sharing_exits` depends on that.
        if exits > 1.0 && !has_long_wait {
            self.count_backfired_trial(per_exit, now);
        }
        let cause = self.detect_total_limit(per_exit, exits);

        let rate = (per_exit * self.sharing_exits(exits)).max(MIN_RATE);
        self.set_rate(rate, cause, exits, now);
        self.count_vain_lowering(per_exit, is_far_off);
        self.note_lowering(now);
        self.too_fast = None;
        self.excess = Excess::default();
        // This comes last, because the length of a hold depends on the new rate.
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

    /// Gives up the rate, because lowering it has not helped. The host is taken to refuse a share of the requests at
    /// any rate.
    pub(super) fn give_up_rate(&mut self, now: f64) {
        *self = Self {
            learned: Learned {
                random_share: self.since_calm.share().min(MAX_RANDOM_SHARE),
                ..Learned::default()
            },
            last_change: Some((now, RateChange::Random)),
            ..Self::default()
        };
    }
}
