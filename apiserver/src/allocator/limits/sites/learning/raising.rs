//! Raises the rate as far as a scout proves it, or in small steps if it is that of all exits together.

use std::sync::Arc;

use super::{CALM_SUCCESSES, Excess, FIRST_STEP, Learner, MARGIN, Observation, Tally, Trial};
use crate::allocator::limits::sites::exit_run::{ExitRun, Pause, Stretch};

impl Learner {
    pub(super) fn try_higher_rate(&mut self, exit: &Arc<str>, seen: &Observation, now: f64) {
        let Some(rate) = self.learned.rate.filter(|_| self.wait <= 0.0) else {
            return;
        };
        if self.learned.is_total {
            self.raise_total(rate, seen, now);
            return;
        }
        let exits = &self.exits;
        // The lease of a scout may have ended.
        self.scouts.retain(|scout, trial| {
            let last_report = exits.get(scout).map_or(now, |run| run.last_report);
            now < last_report + 5.0 + 2.0 / trial.rate
        });
        let gap = self.too_fast.map_or(1.0, |too_fast| too_fast / rate);
        // While the limit is far from known, a few scouts divide the range among them.
        let places: &[f64] = if gap > 1.5 && seen.exits >= 6.0 {
            &[0.5, 0.25, 0.75]
        } else {
            &[0.5]
        };
        if let Some(place) = places.get(self.scouts.len())
            && !self.scouts.contains_key(exit)
            && (self.excess.debt < 0.8 || self.learned.random_share > 0.0)
        {
            let trial = Trial {
                rate: rate * gap.powf(*place).max(1.0 + FIRST_STEP),
                began: now,
                successes: 0.0,
                first_began: now,
                all_successes: 0.0,
                step: FIRST_STEP,
                excess: Excess::default(),
            };
            self.scouts.insert(Arc::clone(exit), trial);
        }
    }

    /// Raises the rate as far as the successes of a scout prove, and lets the scout go faster when it has done well.
    pub(super) fn follow_scout(&mut self, exit: &str, run: &ExitRun, seen: &Observation, now: f64) {
        let tolerated = self.tolerated_share();
        let (Some(trial), Some(rate)) = (self.scouts.get_mut(exit), self.learned.rate) else {
            return;
        };
        trial.successes += seen.successes;
        trial.all_successes += seen.successes;
        trial.excess.forgive(seen.successes * tolerated);
        let burst = self.learned.burst;
        let after_pause = self.burst_after_pause.filter(|_| run.began_after_pause);
        let step = Stretch::default().plus(trial.successes, now - trial.began);
        let all = Stretch::default().plus(trial.all_successes, now - trial.first_began);
        let since_pause = after_pause.map_or(0.0, |burst| run.stretch(now).rate_beyond(burst));
        let proven = step.rate_beyond(burst).max(all.rate_beyond(burst));
        let mut proven = proven.max(since_pause);
        // A site that counts in windows refuses a rate early or never. It proves more than a token bucket does.
        if step.successes >= 2.0 * self.latest_refusal.max(burst) && !seen.is_refusal {
            proven = proven.max(step.rate().min(1.25 * proven));
        }
        let proven = proven.min(trial.rate) * MARGIN;
        if all.successes > burst {
            self.total_rose_at = Some(now);
        }
        if proven > rate {
            self.learned.rate = Some(proven);
            self.too_fast.take_if(|too_fast| *too_fast <= proven);
        }
        let gap = self.too_fast.map_or(1.0, |too_fast| too_fast / trial.rate);
        // Just below the limit, a scout stays longer, so that the others can follow it closely.
        let is_close = gap > 1.0 && gap < 1.25;
        let bursts: f64 = if is_close { 5.0 } else { 3.0 };
        // At low rates, waiting for many successes would take minutes.
        let needed = bursts * burst.max((2.0 * rate).clamp(1.0, 2.2));
        if seen.is_refusal || step.successes < needed || step.seconds < 1.5 {
            return;
        }
        // A crawler that is slower than its rate proves nothing about that rate.
        if step.rate() < 0.8 * trial.rate {
            self.scouts.remove(exit);
            self.wait = (CALM_SUCCESSES / 2.0).min(15.0 * rate * seen.exits);
            return;
        }
        if gap.sqrt() > 1.0 + FIRST_STEP {
            trial.rate *= gap.sqrt();
        } else {
            trial.rate *= 1.0 + trial.step;
            trial.step = (trial.step * 2.0).min(0.5);
        }
        (trial.began, trial.successes) = (now, 0.0);
    }

    pub(super) fn refuse_scout(&mut self, exit: &str, pause: Pause) {
        let (Some(trial), Some(rate)) = (self.scouts.get_mut(exit), self.learned.rate) else {
            return;
        };
        trial.excess.debt += 1.0;
        if self.learned.random_share > 0.0 && trial.excess.debt < 2.5 {
            (trial.began, trial.first_began) = (pause.ends, pause.ends);
            (trial.successes, trial.all_successes) = (0.0, 0.0);
            return;
        }
        let refused = trial.rate;
        self.latest_refusal = self.latest_refusal.max(trial.successes);
        let is_news = self
            .too_fast
            .is_none_or(|too_fast| refused < 0.97 * too_fast);
        let too_fast = self.too_fast.map_or(refused, |known| known.min(refused));
        self.too_fast = Some(too_fast);
        self.scouts.retain(|_, other| other.rate < refused);
        self.total_limit_evidence = (self.total_limit_evidence - 0.25).max(0.0);
        let close_enough = if self.has_penalty() { 1.25 } else { 1.1 };
        if !is_news || too_fast / rate < close_enough {
            // The requests that this pause has cost must be few among those until the next one.
            self.wait = CALM_SUCCESSES.max(30.0 * pause.seconds() * rate);
        }
    }

    /// Raises the rate of all exits by a step, which doubles as long as the site accepts it.
    fn raise_total(&mut self, rate: f64, seen: &Observation, now: f64) {
        let period = (rate * 2.0).max(self.learned.burst * self.exits_in_rate(seen));
        // `wait` has counted the successes since the last step.
        let is_used = self.since_lowering.successes > 0.75 * rate * (now - self.raised_at);
        if is_used {
            let gap = self.too_fast.map_or(1.0, |too_fast| too_fast / rate);
            let step = self.total_step.max(FIRST_STEP / 2.0);
            let raised = rate * gap.powf(0.3).max(1.0 + step);
            if gap < 1.0 + step {
                self.total_step = (step * 2.0).min(0.25);
            }
            self.learned.rate = Some(raised);
        }
        self.total_exits = self.total_exits.max(seen.exits);
        self.since_lowering = Tally::default();
        (self.raised_at, self.wait) = (now, period.max(40.0));
    }
}
