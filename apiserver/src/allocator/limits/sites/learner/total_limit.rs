//! Decides whether the limit of a host is a *total* one, for all exits together, or one for each exit. Times are
//! seconds of the monotonic clock, and `exits` is the number of exits that send to the host.
//!
//! The learner first assumes a limit for each exit. Two things show a total one: an overloaded server, or rates that
//! one exit has proved in a trial, but that are refused when all exits use them.

use crawl_api::site::RateChange;

use super::trial::FIRST_STEP;
use super::{Learner, State, TotalLimit};

/// A trial *backfires* if, within `SHARED_SECONDS`, the rate has to fall below the fraction `SHARED_FALL` of what it
/// proved. After `SHARED_TRIALS` such trials in a row, the host is taken to limit all exits together.
const SHARED_TRIALS: u32 = 2;
const SHARED_FALL: f64 = 0.85;
const SHARED_SECONDS: f64 = 20.0;
/// A limit for all exits together is tested again if its rate rises by this factor, or if a refusal comes after the
/// number of exits has fallen by this factor.
const SHARED_DRIFT: f64 = 1.5;

impl Learner {
    /// Counts the last trial as backfired if the rate has to fall to `per_exit` soon after it. If the exits cannot all
    /// keep a rate that one of them has proved, the limit is not one for each address.
    pub(super) fn count_backfired_trial(&mut self, per_exit: f64, now: f64) {
        let Some(raise) = self.last_raise else {
            return;
        };
        if now < raise.at + SHARED_SECONDS && per_exit < raise.rate * SHARED_FALL {
            self.last_raise = None;
            self.backfired_trials += 1;
        }
    }

    /// Takes the limit for a total one if there are signs of that, while the rate is lowered to `per_exit`. Returns the
    /// cause that the status gives for this lowering.
    pub(super) fn detect_total_limit(&mut self, per_exit: f64, exits: f64) -> RateChange {
        let is_newly_total = self.backfired_trials >= SHARED_TRIALS && !self.learned.is_total;
        if is_newly_total || self.is_overloaded() {
            self.learned.is_total = true;
            self.total_limit = TotalLimit {
                rate: per_exit * exits,
                exits,
            };
        }
        if is_newly_total {
            RateChange::SharedByExits
        } else {
            RateChange::Refused
        }
    }

    /// Whether a limit for all exits together must be tested again at this new rate, as [`SHARED_DRIFT`] explains.
    pub(super) fn has_total_limit_drifted(&self, rate: f64, cause: RateChange, exits: f64) -> bool {
        if !self.learned.is_total || self.is_overloaded() {
            return false;
        }
        let found = self.total_limit;
        let falls_with_exits = cause == RateChange::Refused && exits * SHARED_DRIFT < found.exits;
        let has_risen = rate > found.rate * SHARED_DRIFT;
        falls_with_exits || has_risen
    }

    /// Assumes a limit for each exit again, and lets the next trial begin at once. The caller must divide the rate
    /// among the exits.
    pub(super) fn forget_total_limit(&mut self, now: f64) {
        self.learned.is_total = false;
        // One more trial that backfires is enough to return to a limit for all exits.
        self.backfired_trials = SHARED_TRIALS - 1;
        self.too_fast = None;
        self.state = State::Holding {
            until: now,
            step: FIRST_STEP,
        };
    }
}
