//! The rule that learns the rate of a site from its refusals. It reads no clock: times are seconds of the monotonic one.
//!
//! 1. A refusal pauses its exit. If refusals are more frequent than chance explains, the rate falls to a little below
//!    what the site has accepted from the end of one pause to the end of the next.
//! 2. A scout, which is one exit, tries a higher rate. The others follow as far as its successes prove that rate.
//! 3. If several lowerings do not help, the refusals are random. The rate is dropped, and their share is tolerated.
//! 4. If other exits are refused when a scout goes faster, the site limits all addresses together. Then the rate is that
//!    of all exits, and rises in small steps without a scout.
//!
//! `make bench BENCH=crawl` shows what a change of these constants does to each kind of site.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use crawl_api::pace::MAX_PAUSE;

use super::exit_run::{ExitRun, Pause, Stretch};

/// The lowest rate that is learned: one request a minute.
const MIN_RATE: f64 = 1.0 / 60.0;
/// The rate stays at this part of what the site has accepted.
const MARGIN: f64 = 0.975;
/// This share of refusals never lowers the rate.
const TOLERATED_SHARE: f64 = 0.005;
/// Above this share of refusals, the rate is far too high.
const HIGH_SHARE: f64 = 0.06;
/// Random refusals come with pauses shorter than this. A longer one is usually the rest of a window.
const SHORT_PAUSE_SECONDS: f64 = 2.5;
/// A refusal that costs so many seconds is a penalty: it counts at once, and scouts become rare.
const PENALTY_SECONDS: f64 = 10.0;
/// After so many successes, a rate has held and may be tested again. So scouts add few refusals.
const CALM_SUCCESSES: f64 = 400.0;
/// The first step of a scout above the rate that was refused.
const FIRST_STEP: f64 = 0.05;
/// With this much evidence, the site limits all addresses together.
const TOTAL_LIMIT_EVIDENCE: f64 = 2.0;
/// Exits that have not reported for so many seconds are forgotten.
pub(super) const EXIT_MEMORY: f64 = 600.0;

/// What the holder of a lease has reported.
#[derive(Clone, Copy, Debug)]
pub(super) struct Observation {
    pub(super) successes: f64,
    /// The time that the report covers. It is zero if the holder cannot count requests, and then no rate is learned.
    pub(super) seconds: f64,
    pub(super) held_back: bool,
    pub(super) is_refusal: bool,
    pub(super) retry_after: Option<Duration>,
    /// When the holder was told the rate that it kept. It is minus infinity if it kept none.
    pub(super) told_at: f64,
    /// How many exits have a lease for the site now.
    pub(super) exits: f64,
}

/// What is stored of a site, so that learning goes on after a restart.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Learned {
    /// Requests a second. It is `None` as long as refusals are rare or random.
    pub rate: Option<f64>,
    /// Whether the rate is that of all exits together.
    pub is_total: bool,
    /// How many requests the site accepts from a rested exit beyond its rate.
    pub burst: f64,
    pub pause_seconds: f64,
    /// The share of requests that the site refuses at any rate.
    pub random_share: f64,
}

/// Counts refusals against successes, to tell too many refusals from chance (a CUSUM test).
#[derive(Clone, Copy, Debug, Default)]
struct Excess {
    debt: f64,
    /// The cycles of the refusals that make up the debt.
    cycles: Stretch,
}

impl Excess {
    fn forgive(&mut self, refusals: f64) {
        self.debt -= refusals;
        if self.debt <= 0.0 {
            *self = Self::default();
        }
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

/// The rate was lowered just after the total had risen. That is evidence for a limit on all addresses if many more exits
/// are refused at once, or none for a long time. Random refusals do neither.
#[derive(Clone, Copy, Debug)]
struct Suspicion {
    /// So many more refusals until this time confirm it.
    refusals: f64,
    until: f64,
}

/// A rate that one exit tries.
#[derive(Clone, Copy, Debug)]
struct Trial {
    rate: f64,
    /// When the scout was told this rate, and its successes since.
    began: f64,
    successes: f64,
    /// The same for all its rates together.
    first_began: f64,
    all_successes: f64,
    step: f64,
    excess: Excess,
}

#[derive(Debug, Default)]
pub(super) struct Learner {
    learned: Learned,
    exits: HashMap<Arc<str>, ExitRun>,
    scouts: BTreeMap<Arc<str>, Trial>,
    /// The lowest rate that was refused.
    too_fast: Option<f64>,
    /// The shortest run of a rested exit before the site had a rate, and the longest run that followed a pause.
    first_run: Stretch,
    burst_after_pause: Option<f64>,
    /// The most successes after which a rate turned out to be too high.
    latest_refusal: f64,
    excess: Excess,
    lowered_at: Option<f64>,
    since_lowering: Tally,
    /// The lowerings after which the rate has not held, the lowest rate of an exit that they led to, and the requests
    /// since the first of them.
    vain_lowerings: u32,
    lowest_rate: f64,
    since_first_lowering: Tally,
    /// So many more successes must come before a higher rate is tried.
    wait: f64,
    last_success: f64,
    /// When refusals were last found to be random, or tested again.
    judged_at: f64,
    /// When the total last rose without a higher rate for the others: a scout did well, or a new exit began.
    total_rose_at: Option<f64>,
    total_limit_evidence: f64,
    suspicion: Option<Suspicion>,
    /// For a rate of all exits: its next step, and how many exits there were when it was found.
    total_step: f64,
    total_exits: f64,
    raised_at: f64,
}

impl Learner {
    pub(super) fn restored(learned: Learned, now: f64) -> Self {
        Self {
            learned,
            too_fast: learned.rate.map(|rate| rate * (1.0 + FIRST_STEP)),
            wait: CALM_SUCCESSES,
            judged_at: now,
            raised_at: now,
            ..Self::default()
        }
    }

    pub(super) fn learned(&self) -> Learned {
        self.learned
    }

    /// The rate of one exit, unless there is only one for all exits together.
    pub(super) fn rate_of(&self, exit: &str) -> Option<f64> {
        let trial = self.scouts.get(exit).map(|trial| trial.rate);
        trial.or(self.learned.rate.filter(|_| !self.learned.is_total))
    }

    pub(super) fn total_rate(&self) -> Option<f64> {
        self.learned.rate.filter(|_| self.learned.is_total)
    }

    /// When the pause of an exit ends. This lies in the past if the exit has had no success since.
    pub(super) fn pause_end(&self, exit: &str) -> Option<f64> {
        Some(self.exits.get(exit)?.pause?.ends)
    }

    /// Whether the rate may change soon, so that holders should report often.
    pub(super) fn is_searching(&self) -> bool {
        self.learned.rate.is_some() && self.wait < CALM_SUCCESSES / 4.0
    }

    /// Forgets the exits that have not reported for a long time. From time to time, it also tests again whether
    /// refusals are random, or the limit is one for all addresses.
    pub(super) fn forget_old(&mut self, now: f64) {
        let is_high = self.learned.random_share > HIGH_SHARE;
        if now > self.judged_at + if is_high { 300.0 } else { 3600.0 } {
            self.judged_at = now;
            self.learned.random_share = 0.0;
            if let Some(total) = self.total_rate().filter(|_| self.total_exits > 1.0) {
                self.learned.rate = Some(total / self.total_exits);
                (self.learned.is_total, self.too_fast) = (false, None);
                self.total_limit_evidence = TOTAL_LIMIT_EVIDENCE - 1.0;
            }
        }
        self.exits
            .retain(|_, run| now < run.last_report + EXIT_MEMORY);
        let exits = &self.exits;
        self.scouts.retain(|exit, _| exits.contains_key(exit));
    }

    /// Learns from a report. Returns `true` if the refusals have outlasted the pauses, so that the exit needs a cooldown.
    pub(super) fn observe(&mut self, exit: &Arc<str>, seen: &Observation, now: f64) -> bool {
        let known = self.exits.remove(exit);
        let is_fresh = known.is_none();
        let mut run = known.unwrap_or_else(|| ExitRun::new(now - seen.seconds));
        let is_idle = seen.successes == 0.0 && !seen.held_back && !seen.is_refusal;
        if let Some(pause) = run.add(seen.successes, seen.seconds, is_idle, now) {
            self.end_pause(pause, seen, now);
        }
        if is_fresh
            && self.since_lowering.successes >= CALM_SUCCESSES / 4.0
            && self.lowered_at.is_some()
        {
            self.total_rose_at = Some(now);
        }
        self.count_successes(exit, &run, seen, now);
        let has_outlasted = seen.is_refusal && self.count_refusal(exit, &mut run, seen, now);
        if let Some(pause) = run.pause.as_mut().filter(|_| is_fresh) {
            pause.met_new_exit =
                seen.successes == 0.0 && seen.seconds > 0.0 && now < self.last_success + 3.5;
        }
        if !has_outlasted {
            if seen.held_back && seen.seconds > 0.0 && !run.is_paused(now) {
                self.try_higher_rate(exit, seen, now);
            }
            self.exits.insert(Arc::clone(exit), run);
        }
        has_outlasted
    }

    fn has_penalty(&self) -> bool {
        self.learned.pause_seconds >= PENALTY_SECONDS
    }

    /// Whether the holder kept a rate that has been lowered since. Its refusals must not lower the rate again.
    fn is_outdated(&self, seen: &Observation) -> bool {
        let lowered_at = self.lowered_at.unwrap_or(f64::MIN);
        self.learned.rate.is_some() && seen.told_at < lowered_at
    }

    fn tolerated_share(&self) -> f64 {
        TOLERATED_SHARE.max(2.0 * self.learned.random_share)
    }

    fn count_successes(&mut self, exit: &str, run: &ExitRun, seen: &Observation, now: f64) {
        if seen.successes > 0.0 {
            self.last_success = now;
        }
        self.since_first_lowering.successes += seen.successes;
        self.since_first_lowering.refusals += f64::from(u8::from(seen.is_refusal));
        if self.is_outdated(seen) || seen.seconds == 0.0 {
            return;
        }
        self.wait -= seen.successes;
        if self.scouts.contains_key(exit) {
            self.follow_scout(exit, run, seen, now);
            return;
        }
        self.excess.forgive(seen.successes * self.tolerated_share());
        self.since_lowering.successes += seen.successes;
        let Tally {
            successes,
            refusals,
        } = self.since_lowering;
        if successes >= CALM_SUCCESSES && self.suspicion.take().is_some() {
            let change = if refusals == 0.0 { 1.0 } else { -0.5 };
            self.total_limit_evidence = (self.total_limit_evidence + change).max(0.0);
        }
        let has_helped = successes >= CALM_SUCCESSES * (1.5 + 2.0 * refusals);
        if has_helped || self.learned.rate > Some(1.4 * self.lowest_rate * self.exits_in_rate(seen))
        {
            self.vain_lowerings = 0;
        }
    }

    fn count_refusal(
        &mut self,
        exit: &str,
        run: &mut ExitRun,
        seen: &Observation,
        now: f64,
    ) -> bool {
        let (is_first, began_after_pause) = (run.pause.is_none(), run.began_after_pause);
        let pause = run.refuse(seen.retry_after, now);
        // If no other exit works either, the address is not the cause, and the exit goes on pausing.
        let is_to_blame = self.last_success > pause.began + 1.0 || seen.exits <= 1.0;
        let is_too_long = pause.seconds() > MAX_PAUSE.as_secs_f64() + 1.0 && is_to_blame;
        if is_too_long || seen.retry_after > Some(MAX_PAUSE) {
            self.scouts.remove(exit);
            return true;
        }
        if let Some(suspicion) = self.suspicion.as_mut().filter(|it| now < it.until) {
            suspicion.refusals -= 1.0;
            if self.suspicion.take_if(|it| it.refusals <= 0.0).is_some() {
                self.total_limit_evidence += 1.0;
            }
        }
        if seen.seconds == 0.0 && is_first {
            pause.run = Stretch::default();
        }
        if !is_first || pause.run.successes == 0.0 {
            return false;
        }
        pause.tells_of_rate = !self.scouts.contains_key(exit);
        let pause = *pause;
        self.learned.pause_seconds = pause.seconds().max(self.learned.pause_seconds * 0.8);
        // An exit that the old rate has drained may be refused once more, although the new rate is right.
        let is_per_exit = !self.learned.is_total && self.total_limit_evidence < 1.0;
        let is_drained = (self.lowered_at.filter(|_| is_per_exit))
            .is_some_and(|time| now < time + 4.0 && now - pause.run.seconds < time);
        if !pause.tells_of_rate {
            self.refuse_scout(exit, pause);
        } else if !self.is_outdated(seen) && !is_drained {
            if began_after_pause {
                let longest = self.burst_after_pause.unwrap_or_default();
                self.burst_after_pause = Some(longest.max(pause.run.successes));
            } else if self.learned.rate.is_none() {
                let known = self.first_run.successes;
                if known == 0.0 || pause.run.successes < known {
                    self.first_run = pause.run;
                }
            }
            self.count_excess(pause, seen, now);
        }
        false
    }

    /// The length of a pause without `Retry-After` is known only now. If it took several refusals, the rate was
    /// overestimated.
    fn end_pause(&mut self, pause: Pause, seen: &Observation, now: f64) {
        // A new exit that is refused and then works was not banned, and has not used up a limit of its own.
        self.total_limit_evidence += f64::from(u8::from(pause.met_new_exit));
        let is_random = self.learned.random_share.powf(f64::from(pause.refusals)) > 1e-6;
        if pause.refusals < 2 || pause.run.successes == 0.0 || is_random {
            return;
        }
        let others_work =
            self.since_lowering.successes > 2.0 * seen.exits && self.learned.rate.is_some();
        let may_be_chance =
            (self.learned.is_total || others_work) && pause.seconds() < PENALTY_SECONDS * 2.0;
        if may_be_chance {
            return;
        }
        self.learned.pause_seconds = pause.seconds();
        let is_lower = |rate: f64| pause.cycle().rate() < 0.8 * rate / self.exits_in_rate(seen);
        if pause.tells_of_rate && self.learned.rate.is_none_or(is_lower) {
            self.lower(pause.cycle(), pause.run, true, seen, now);
        }
    }

    /// How many exits share the learned rate.
    fn exits_in_rate(&self, seen: &Observation) -> f64 {
        if self.learned.is_total {
            seen.exits
        } else {
            1.0
        }
    }
}

/// Lowering the rate.
impl Learner {
    fn count_excess(&mut self, pause: Pause, seen: &Observation, now: f64) {
        let cycle = pause.cycle();
        self.excess.debt += 1.0;
        self.excess.cycles = self.excess.cycles.plus(cycle.successes, cycle.seconds);
        self.since_lowering.refusals += 1.0;
        let limit = if self.learned.random_share > 0.0 {
            6.5
        } else if pause.seconds() >= PENALTY_SECONDS {
            0.5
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
    fn lower(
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
        self.judge_total_limit(seen, now);
        let accepted = cycles.rate() * MARGIN;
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
        self.too_fast = Some(old.unwrap_or(run.rate()) * exits);
        let burst = self.first_run.successes - rate * self.first_run.seconds;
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
            CALM_SUCCESSES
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
    fn judge_total_limit(&mut self, seen: &Observation, now: f64) {
        if self.learned.is_total {
            // Fewer exits have sent the same total and were refused, so the limit is one for each address after all.
            if seen.exits <= 0.8 * self.total_exits {
                self.learned.is_total = false;
                self.total_limit_evidence = 0.0;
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
        }
        self.total_exits = seen.exits;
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

/// Raising the rate.
impl Learner {
    fn try_higher_rate(&mut self, exit: &Arc<str>, seen: &Observation, now: f64) {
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
    fn follow_scout(&mut self, exit: &str, run: &ExitRun, seen: &Observation, now: f64) {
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
        let needed = if is_close {
            (5.0 * burst).max(12.0)
        } else {
            (3.0 * burst).max(6.0)
        };
        if seen.is_refusal || step.successes < needed || step.seconds < 1.5 {
            return;
        }
        // A crawler that is slower than its rate proves nothing about that rate.
        if step.rate() < 0.8 * trial.rate {
            self.scouts.remove(exit);
            self.wait = CALM_SUCCESSES / 2.0;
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

    fn refuse_scout(&mut self, exit: &str, pause: Pause) {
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
