//! Raises the learned rate: begins a *trial* of higher rates, follows its successes, and ends it at a refusal. Times
//! are seconds of the monotonic clock, and `exits` is the number of exits that send to the host.

use std::sync::Arc;

use crawl_api::pace::MAX_PAUSE;
use crawl_api::site::RateChange;

use super::trial::{Allowance, STEP_BURSTS, Trial};
use super::{
    Hold, Learner, MARGIN, MAX_LOWERING_FACTOR, MIN_LONG_HOLD, MIN_RATE, Raise, Sent, State,
};

/// The largest step, which doubles the rate.
const MAX_STEP: f64 = 1.0;
/// The search ends when a refused rate is less than this multiple of the learned one.
const CLOSE_ENOUGH: f64 = 1.15;
/// The shortest step, in seconds.
const STEP_SECONDS: f64 = 1.5;
/// The queue of an overloaded server hides a rate that is too high for a while. So its trials take small and long steps.
const OVERLOAD_MAX_STEP: f64 = 0.15;
const OVERLOAD_STEP_SECONDS: f64 = 4.0;
/// The factor by which the rate is multiplied when an overloaded server refuses a trial. The server's queue empties
/// only well below its capacity.
const OVERLOAD_LOWERING_FACTOR: f64 = 0.85;

impl Learner {
    /// Begins a trial from the learned `rate`. `exit` becomes the scout, unless the rate is that of all exits.
    pub(super) fn begin_trial(&mut self, rate: f64, step: f64, exit: &Arc<str>, now: f64) {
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
        let scout = (!self.learned.is_total).then(|| Arc::clone(exit));
        let mut trial = Trial::new(scout, rate, step, max_step, now);
        trial.take_step(&mut self.too_fast, now);
        self.state = State::Trying(trial);
    }

    /// Raises the rate as far as the trial has proved it, and takes the next step if this one has lasted long enough.
    pub(super) fn follow_trial(&mut self, rate: f64, sent: &Sent<'_>, now: f64) {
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
        // Until the host could have refused the step, its successes prove nothing.
        let has_filled_window =
            step.successes > allowance.at_once || step.seconds > MAX_PAUSE.as_secs_f64();
        if !has_filled_window || step.seconds < least_seconds {
            return;
        }

        // This must come before the next step, which raises the rate of the trial and resets its progress.
        let proved = trial.proved_rate(allowance, now) * MARGIN;
        let (needed_bursts, hold_if_unused) = match self.too_fast {
            Some(_) => (2.0 * STEP_BURSTS, Hold::Long),
            None => (STEP_BURSTS, Hold::Short),
        };
        if trial.is_rate_unused(now) {
            self.hold(hold_if_unused, sent.exits, now);
        } else if step.successes >= needed_bursts * allowance.burst {
            trial.take_step(&mut self.too_fast, now);
        }
        // The margin is applied once more, so that a tiny gain changes nothing. This comes last, because `set_rate`
        // may end the trial.
        if proved * MARGIN > rate {
            self.last_raise = Some(Raise {
                at: now,
                rate: proved,
            });
            self.vain_lowerings = 0.0;
            self.set_rate(proved, RateChange::Accepted, sent.exits, now);
        }
    }

    /// Returns to the learned `rate`, or goes below it if the server is overloaded. The search goes on if the trial has
    /// narrowed the limit down, and still leaves a wide gap.
    pub(super) fn end_refused_trial(&mut self, rate: f64, refused_rate: f64, exits: f64, now: f64) {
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

    /// The allowance of the exits that share the learned `rate`.
    fn allowance(&self, rate: f64, exits: f64) -> Allowance {
        let at_once = self.first_cycle.successes * self.sharing_exits(exits);
        let burst = (at_once - rate * self.first_cycle.seconds).max(1.0);
        Allowance { at_once, burst }
    }
}
