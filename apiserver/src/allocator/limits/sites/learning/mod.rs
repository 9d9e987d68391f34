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

mod lowering;
mod raising;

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
/// A site that refuses a smaller share, with short pauses, gets no rate. Pacing it would cost more than the pauses.
const SHARE_WITHOUT_RATE: f64 = 0.02;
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
    /// The successes and the time, pauses included, that led up to the refusals in `debt`. The new rate comes from them.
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
    /// When refusals were last found to be random.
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
            // The number is unknown, so a far fall tests again whether the limit is one for all addresses.
            total_exits: f64::INFINITY,
            ..Self::default()
        }
    }

    pub(super) fn learned(&self) -> Learned {
        self.learned
    }

    /// The rate of one exit, unless there is only one for all exits together.
    pub(super) fn rate_of(&self, exit: &str) -> Option<f64> {
        let trial = self.scouts.get(exit).map(|trial| trial.rate);
        trial.or_else(|| self.learned.rate.filter(|_| !self.learned.is_total))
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
    /// refusals are random.
    pub(super) fn forget_old(&mut self, now: f64) {
        let is_high = self.learned.random_share > HIGH_SHARE;
        if now > self.judged_at + if is_high { 300.0 } else { 3600.0 } {
            self.learned.random_share = 0.0;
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
        let is_cheap = self.learned.pause_seconds < SHORT_PAUSE_SECONDS;
        let share = if self.learned.rate.is_none() && is_cheap {
            SHARE_WITHOUT_RATE
        } else {
            TOLERATED_SHARE
        };
        share.max(2.0 * self.learned.random_share)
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
