//! Lowers the rate after too many refusals, and finds out when they are random or concern all addresses together.

use super::{
    CALM_SUCCESSES, Excess, FIRST_STEP, HIGH_SHARE, Learned, Learner, MARGIN, MIN_RATE,
    Observation, PENALTY_SECONDS, SHORT_PAUSE_SECONDS, Suspicion, TOLERATED_SHARE,
    TOTAL_LIMIT_EVIDENCE, Tally,
};
use crate::allocator::limits::sites::exit_run::{Pause, Stretch};

impl Learner {
    pub(super) fn count_excess(&mut self, pause: Pause, seen: &Observation, now: f64) {
        let cycle = pause.cycle();
        self.excess.debt += 1.0;
        self.excess.cycles = self.excess.cycles.plus(cycle.successes, cycle.seconds);
        self.since_lowering.refusals += 1.0;
        let limit = if self.learned.random_share > 0.0 {
            6.5
        } else if pause.seconds() >= PENALTY_SECONDS {
            0.5
        } else if self.learned.rate.is_none() && pause.seconds() < SHORT_PAUSE_SECONDS {
            // A limit refuses most exits at about the same time, and chance does not.
            (0.45 * seen.exits).clamp(1.5, 4.5)
        } else {
            1.5
        };
        if self.excess.debt < limit {
            return;
        }
        let is_far_off = self.learned.rate.is_none()
            || self.since_lowering.share() > HIGH_SHARE + self.tolerated_share();
        let share = self.since_first_lowering.share();
        let is_cheap = share <= HIGH_SHARE && self.learned.pause_seconds < SHORT_PAUSE_SECONDS;
        if self.vain_lowerings >= if is_cheap { 4 } else { 10 } {
            self.tolerate(share, now);
        } else {
            self.lower(self.excess.cycles, pause.run, is_far_off, seen, now);
        }
    }

    /// Lowers the rate to what the site has accepted in `cycles`. Unless it `is_far_off`, its fall is limited.
    pub(super) fn lower(
        &mut self,
        cycles: Stretch,
        run: Stretch,
        is_far_off: bool,
        seen: &Observation,
        now: f64,
    ) {
        let old = self
            .learned
            .rate
            .map(|rate| rate / self.exits_in_rate(seen));
        let accepted = cycles.rate() * MARGIN;
        let follows_scout = self.total_rose_at.is_some();
        let falls_far = old.is_some_and(|old| accepted < 0.7 * old);
        self.judge_total_limit(falls_far, seen, now);
        let least_drop = if self.learned.is_total { 0.95 } else { 0.97 };
        let greatest_drop = if self.learned.pause_seconds < SHORT_PAUSE_SECONDS {
            0.9
        } else {
            0.6
        };
        let rate = match old {
            Some(old) if is_far_off => accepted.min(old * least_drop),
            Some(old) => accepted.clamp(old * greatest_drop, old * least_drop),
            None => accepted,
        };
        let exits = self.exits_in_rate(seen);
        self.learned.rate = Some((rate * exits).max(MIN_RATE));
        // Without a pace, a short bunch of requests may have been refused, so the limit can lie far above their mean rate.
        self.too_fast = Some(old.unwrap_or_else(|| run.rate().max(4.0 * rate)) * exits);
        let mut burst = self.first_run.successes - rate * self.first_run.seconds;
        if follows_scout {
            // The scout has proved too much, so the burst is larger than it seemed. It cannot exceed a whole run.
            burst = burst.max(self.first_run.successes.min(1.5 * self.learned.burst));
        }
        self.learned.burst = self.learned.burst.max(burst).max(1.0);
        if is_far_off {
            // Lowering is needed after all, so some of the tolerated refusals were probably not random.
            let halved = self.learned.random_share / 2.0;
            self.learned.random_share = if halved > TOLERATED_SHARE / 2.0 {
                halved
            } else {
                0.0
            };
        } else {
            self.latest_refusal = self.latest_refusal.max(run.successes);
        }

        if self.vain_lowerings == 0 {
            self.since_first_lowering = Tally::default();
            self.lowest_rate = f64::INFINITY;
        }
        // A rate that returns to where it has been was only raised too far.
        if rate < 0.98 * self.lowest_rate {
            self.lowest_rate = rate;
            self.vain_lowerings += 1;
        }
        self.wait = if is_far_off {
            3.0 * seen.exits
        } else {
            CALM_SUCCESSES.min(30.0 * rate * seen.exits)
        };
        self.lowered_at = Some(now);
        self.raised_at = now;
        self.total_step = FIRST_STEP / 2.0;
        self.since_lowering = Tally::default();
        self.excess = Excess::default();
        self.scouts.clear();
        for run in self.exits.values_mut() {
            // What the site accepted earlier proves nothing about its present limit.
            run.began_after_pause &= run.stretch(now).seconds < 3.0;
        }
    }

    /// Decides, when the rate is lowered, whether the site limits each address or all of them together.
    fn judge_total_limit(&mut self, falls_far: bool, seen: &Observation, now: f64) {
        if self.learned.is_total {
            // Fewer exits cannot reach the total that was accepted before, so the limit is one for each address after all.
            if falls_far && seen.exits <= 0.8 * self.total_exits {
                self.learned.is_total = false;
                self.total_limit_evidence = TOTAL_LIMIT_EVIDENCE - 1.0;
            }
        } else {
            let rose_at = self.total_rose_at.take();
            let follows_rise = rose_at.is_some_and(|time| now < time + 5.0) && seen.exits > 1.0;
            if follows_rise {
                let total = self.learned.rate.unwrap_or_default() * seen.exits;
                let refusals = (2.0 + 0.05 * total).min(seen.exits - 1.0).max(0.08 * total);
                self.suspicion = Some(Suspicion {
                    until: now + 2.5,
                    refusals,
                });
            }
            self.learned.is_total =
                self.total_limit_evidence >= TOTAL_LIMIT_EVIDENCE && seen.exits > 1.0;
            self.total_exits = seen.exits;
        }
    }

    /// Lowering has not helped, so the site refuses this share of requests at any rate.
    fn tolerate(&mut self, share: f64, now: f64) {
        *self = Self {
            learned: Learned {
                random_share: share.min(0.2),
                pause_seconds: self.learned.pause_seconds,
                ..Learned::default()
            },
            exits: std::mem::take(&mut self.exits),
            last_success: self.last_success,
            judged_at: now,
            ..Self::default()
        };
    }
}
