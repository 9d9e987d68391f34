//! The steps of one *trial*, in which a higher rate is tried, and the rate that their successes prove. Times are
//! seconds of the monotonic clock.

use std::sync::Arc;

use crate::allocator::limits::sites::exit::Stretch;

/// The part of the rate that the first step of a trial adds. While the limit is being searched, it begins with the second step.
pub(super) const FIRST_STEP: f64 = 0.05;
/// The factor by which the next step grows when the host has accepted one.
pub(super) const STEP_GROWTH: f64 = 4.0;
/// The fewest successes of a step, as a multiple of the burst. Below a rate that was refused, it needs twice as many.
pub(super) const STEP_BURSTS: f64 = 3.0;
/// A crawler that uses less than this part of the rate of a trial proves nothing about that rate.
const USED_PART: f64 = 0.8;

/// One exit, the scout, tries higher and higher rates. The others follow as far as its successes prove a rate.
#[derive(Clone, Debug)]
pub(super) struct Trial {
    /// It is `None` if the rate is that of all exits, which then make the trial together.
    pub(super) scout: Option<Arc<str>>,
    /// The rate that the present step tries.
    pub(super) rate: f64,
    /// The part of the rate that the next step adds.
    step: f64,
    max_step: f64,
    pub(super) of_step: Progress,
    of_all_steps: Progress,
    pub(super) last_report: f64,
}

/// When a step or a whole trial began, and the successes since then.
#[derive(Clone, Copy, Debug)]
pub(super) struct Progress {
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

    pub(super) fn until(self, now: f64) -> Stretch {
        Stretch::default().plus(self.successes, now - self.began)
    }
}

/// The successes that a host grants at any rate, and that therefore prove nothing in a trial.
#[derive(Clone, Copy, Debug)]
pub(super) struct Allowance {
    /// The requests that idle exits get through before their first refusal.
    pub(super) at_once: f64,
    /// The part of those that the learned rate does not explain. A token bucket lets such a burst pass. A window has
    /// none, but refuses only when it is full.
    pub(super) burst: f64,
}

impl Trial {
    /// A trial that is still at the learned `rate`. [`Self::take_step`] must follow.
    pub(super) fn new(
        scout: Option<Arc<str>>,
        rate: f64,
        step: f64,
        max_step: f64,
        now: f64,
    ) -> Self {
        Self {
            scout,
            rate,
            step: step.min(max_step),
            max_step,
            of_step: Progress::new(now),
            of_all_steps: Progress::new(now),
            last_report: now,
        }
    }

    /// Whether this exit is told the rate of the trial.
    pub(super) fn includes(&self, exit: &str) -> bool {
        self.scout.as_deref().is_none_or(|scout| scout == exit)
    }

    pub(super) fn add_successes(&mut self, successes: f64, now: f64) {
        self.last_report = now;
        self.of_step.successes += successes;
        self.of_all_steps.successes += successes;
    }

    /// The rate that the successes of this step, or of the whole trial, have proved.
    pub(super) fn proved_rate(&self, allowance: Allowance, now: f64) -> f64 {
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
        by_step.max(by_all_steps).min(self.rate)
    }

    /// Whether the crawler sends too slowly to test the rate of this step.
    pub(super) fn is_rate_unused(&self, now: f64) -> bool {
        // Two requests are added, because the step may have begun just after one request, and end just before another.
        let used_rate = self.of_step.until(now).plus(2.0, 0.0).rate();
        used_rate < USED_PART * self.rate
    }

    /// Raises the rate of the trial. If a refused rate `too_fast` is well above it, the new rate is the geometric mean
    /// of the two. Otherwise the rate rises by `step`, which grows each time, and `too_fast` is cleared.
    pub(super) fn take_step(&mut self, too_fast: &mut Option<f64>, now: f64) {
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
