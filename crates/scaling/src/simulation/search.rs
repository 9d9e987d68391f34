//! Searches for the settings of an autoscaler that miss the least capacity for a given cost.
//!
//! More replicas always miss less, so settings can be compared only at the same cost. A *contender*
//! is an autoscaler with certain settings, and the *baseline* is the contender whose cost the others
//! must match. Each contender is therefore *fitted*: its *margin*, a percentage of
//! additional replicas, is changed until it costs as much. The recorded load is divided into
//! *parts*, so that the search can use some and leave others for validation.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::ops::Range;
use std::thread;

use jiff::SignedDuration;

use super::autoscaler::{Autoscaler, ForecastingEngine};
use super::forecasts::Forecasts;
use super::hpa::Hpa;
use super::scenario::Scenario;
use super::score::Score;
use super::settings::{Choice, MARGINS, Margin, hpa_settings};

/// The number of parts of the same length into which the load is divided.
pub(super) const PARTS: usize = 4;

/// The fraction by which other settings must miss less to replace the best ones so far. Smaller gains are chance.
const LEAST_GAIN: f64 = 0.01;

/// The largest step by which a margin is changed while it is fitted to a cost.
const LARGEST_MARGIN_STEP: Margin = 256;

/// An autoscaler with all its settings, except the margin.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Contender {
    /// The AutoScaler as it is. It has no margin.
    Present,
    DefaultHpa,
    AutoScaler(Choice),
    Hpa(Choice),
}

/// What a contender achieves for the cost of the baseline.
#[derive(Clone, Copy, Debug)]
pub(super) struct Fit {
    /// The largest margin within that cost, or the smallest that is tried.
    pub(super) margin: Margin,
    /// This margin or the next one, whichever is closer to that cost.
    pub(super) closest_margin: Margin,
    /// The missing capacity at exactly that cost: between that of this margin and that of the next one.
    pub(super) missing: f64,
    /// By how much the smallest margin exceeds that cost. It is 0 if a margin fits.
    excess: f64,
}

impl Fit {
    pub(super) fn is_better_than(&self, other: &Self) -> bool {
        match self.excess.total_cmp(&other.excess) {
            Ordering::Less => true,
            Ordering::Equal => self.missing < other.missing * (1.0 - LEAST_GAIN),
            Ordering::Greater => false,
        }
    }
}

/// What a replay with one margin has cost and missed.
#[derive(Clone, Copy)]
struct Trial {
    cost: f64,
    missing: f64,
}

/// One end of the range of margins that are still to be tried.
#[derive(Clone, Copy)]
struct Bound {
    margin: Margin,
    /// None as long as `margin` is just outside of the margins that may be tried.
    trial: Option<Trial>,
}

/// Interpolates what a contender achieves at exactly the `budget`. `cheaper` is the trial of `margin`, and `dearer` that of the
/// next margin. Only if no margin fits the budget, `margin` is the smallest one and belongs to `dearer`.
fn interpolate(budget: f64, margin: Margin, cheaper: Option<Trial>, dearer: Option<Trial>) -> Fit {
    let mut closest_margin = margin;
    let (missing, excess) = match (cheaper, dearer) {
        (Some(cheaper), Some(dearer)) => {
            // Where the budget lies between the two costs, from 0 to 1.
            let position = (budget - cheaper.cost) / (dearer.cost - cheaper.cost);
            if position > 0.5 {
                closest_margin += 1;
            }
            let missing = cheaper.missing + (dearer.missing - cheaper.missing) * position;
            (missing, 0.0)
        },
        (Some(cheaper), None) => (cheaper.missing, 0.0),
        (None, Some(dearer)) => (dearer.missing, dearer.cost - budget),
        (None, None) => (f64::INFINITY, f64::INFINITY),
    };
    Fit {
        margin,
        closest_margin,
        missing,
        excess,
    }
}

/// Estimates by how much a margin must change to get from `cost` to `budget`. One percent of margin adds about one percent to the
/// cost.
fn estimate_step(cost: f64, budget: f64, least_step: Margin) -> Margin {
    let percent = crate::stages::to_replicas((budget / cost - 1.0).abs() * 100.0);
    Margin::try_from(percent).map_or(1, |step| step.clamp(least_step, LARGEST_MARGIN_STEP))
}

/// Replays contenders, and remembers the results.
///
/// A replay runs only as far as it is needed, and continues when a search on more parts needs it again.
pub(super) struct Search<'a> {
    /// The AutoScaler as it is, before any tuning.
    present: &'a ForecastingEngine,
    scenario: &'a Scenario<'a>,
    /// The contender whose cost the others may have.
    baseline: Contender,
    /// Each change of the replicas costs as much as one replica for this time.
    change_cost: SignedDuration,
    /// The smallest margin that is tried.
    pub(super) least_margin: Margin,
    /// How far a forecast looks ahead, and the stored forecasts. Without them, no forecast is
    /// tried.
    pub(super) forecasts: Option<(SignedDuration, &'a Forecasts)>,
    pub(super) replays: BTreeMap<(Contender, Margin), Replay<'a>>,
}

impl<'a> Search<'a> {
    pub(super) fn new(
        present: &'a ForecastingEngine,
        scenario: &'a Scenario<'a>,
        baseline: Contender,
        change_cost: SignedDuration,
    ) -> Self {
        Self {
            present,
            scenario,
            baseline,
            change_cost,
            least_margin: *MARGINS.start(),
            forecasts: None,
            replays: BTreeMap::new(),
        }
    }

    /// Returns the best settings that [`Self::improve`] finds from the defaults of an AutoScaler
    /// and from those of an HPA. `side` says for which kind of autoscaler they are.
    pub(super) fn best(
        &mut self,
        side: fn(Choice) -> Contender,
        parts: &Range<usize>,
    ) -> (Choice, Fit) {
        let starts = Choice::starts(self.scenario.shortest_window);
        let [(first, first_fit), (second, second_fit)] =
            starts.map(|start| self.improve(side, start, parts));
        if second_fit.is_better_than(&first_fit) {
            (second, second_fit)
        } else {
            (first, first_fit)
        }
    }

    /// Changes one setting at a time, for as long as that misses less.
    fn improve(
        &mut self,
        side: fn(Choice) -> Contender,
        start: Choice,
        parts: &Range<usize>,
    ) -> (Choice, Fit) {
        let mut best = start;
        let mut fit = self.fit(side(start), parts, 0);
        let is_autoscaler = matches!(side(start), Contender::AutoScaler(_));
        let has_forecast = self.forecasts.is_some() && is_autoscaler;
        loop {
            let before = best;
            for setting in Choice::settings(has_forecast) {
                let choices: Vec<_> = best.alternatives(setting).collect();
                let contenders: Vec<_> = choices.iter().copied().map(side).collect();
                let fits = self.fit_all(&contenders, parts, fit.margin);
                for (choice, other) in choices.into_iter().zip(fits) {
                    if other.is_better_than(&fit) {
                        best = choice;
                        fit = other;
                    }
                }
            }
            if best == before {
                return (best, fit);
            }
        }
    }

    /// Fits several contenders, each on a thread.
    fn fit_all(
        &mut self,
        contenders: &[Contender],
        parts: &Range<usize>,
        guess: Margin,
    ) -> Vec<Fit> {
        let budget = self.budget(parts);
        let results: Vec<_> = thread::scope(|scope| {
            let start = |contender: &Contender| {
                let contender = *contender;
                // Each thread takes the replays of its contender along, and gives them back.
                let own = (contender, Margin::MIN)..=(contender, Margin::MAX);
                let mut search = Self {
                    replays: self.replays.extract_if(own, |_, _| true).collect(),
                    ..*self
                };
                scope.spawn(move || {
                    let fit = search.fit_to(budget, contender, parts, guess);
                    (fit, search.replays)
                })
            };
            let threads: Vec<_> = contenders.iter().map(start).collect();
            threads.into_iter().map(join).collect()
        });
        let mut fits = Vec::new();
        for (fit, replays) in results {
            self.replays.extend(replays);
            fits.push(fit);
        }
        fits
    }

    /// Finds the margin with which a contender costs as much as the baseline. The search begins at `guess`.
    pub(super) fn fit(&mut self, contender: Contender, parts: &Range<usize>, guess: Margin) -> Fit {
        let budget = self.budget(parts);
        self.fit_to(budget, contender, parts, guess)
    }

    /// What the baseline costs in these parts.
    fn budget(&mut self, parts: &Range<usize>) -> f64 {
        self.score(self.baseline, 0, parts).cost(self.change_cost)
    }

    /// Narrows the margin down from both sides, until one that fits the `budget` is next to one that is too expensive.
    fn fit_to(
        &mut self,
        budget: f64,
        contender: Contender,
        parts: &Range<usize>,
        guess: Margin,
    ) -> Fit {
        let mut affordable = Bound {
            margin: self.least_margin - 1,
            trial: None,
        };
        let mut too_expensive = Bound {
            margin: MARGINS.end() + 1,
            trial: None,
        };
        let mut margin = guess;
        let mut least_step = 1;
        while too_expensive.margin - affordable.margin > 1 {
            margin = margin.clamp(affordable.margin + 1, too_expensive.margin - 1);
            let score = self.score(contender, margin, parts);
            let cost = score.cost(self.change_cost);
            let trial = Some(Trial {
                cost,
                missing: score.missing_replica_hours,
            });
            let step = estimate_step(cost, budget, least_step);
            // The estimate is too low where the bounds of the replicas apply, so the least step doubles each time.
            least_step = (least_step * 2).min(LARGEST_MARGIN_STEP);
            // No step goes beyond the middle of the remaining range.
            if cost <= budget {
                affordable = Bound { margin, trial };
                margin += step.min((too_expensive.margin - affordable.margin) / 2);
            } else {
                too_expensive = Bound { margin, trial };
                margin -= step.min((too_expensive.margin - affordable.margin) / 2);
            }
        }
        let fitted_margin = affordable.margin.max(self.least_margin);
        interpolate(budget, fitted_margin, affordable.trial, too_expensive.trial)
    }

    /// The score of a contender with this margin in some parts. It starts or continues the replay
    /// if that has not come so far yet.
    pub(super) fn score(
        &mut self,
        contender: Contender,
        margin: Margin,
        parts: &Range<usize>,
    ) -> Score {
        let present = self.present;
        let scenario = self.scenario;
        let forecasts = self.forecasts;
        self.replays
            .entry((contender, margin))
            .or_insert_with(|| Replay::start(contender, margin, present, scenario, forecasts))
            .score(parts)
    }
}

/// The scores of the parts that have been replayed, and the simulation of the others.
pub(super) struct Replay<'a> {
    scores: Vec<Score>,
    rest: Box<dyn Iterator<Item = Score> + Send + 'a>,
}

impl<'a> Replay<'a> {
    /// Builds the autoscaler that a contender with this margin stands for, and begins its replay.
    fn start(
        contender: Contender,
        margin: Margin,
        present: &'a ForecastingEngine,
        scenario: &'a Scenario<'a>,
        forecasts: Option<(SignedDuration, &'a Forecasts)>,
    ) -> Self {
        let policy = &present.engine.policy;
        match contender {
            Contender::Present => Self::new(scenario, present.clone()),
            Contender::DefaultHpa => Self::new(scenario, Hpa::new(hpa_settings(policy, margin))),
            Contender::Hpa(choice) => Self::new(scenario, choice.hpa(policy, margin)),
            Contender::AutoScaler(choice) => {
                let look_ahead = forecasts.map(|(look_ahead, _)| look_ahead);
                let tuned = choice.engine(policy, margin, look_ahead);
                let (Some(settings), Some((_, stored))) = (tuned.forecast, forecasts) else {
                    return Self::new(scenario, tuned.engine);
                };
                Self::new(
                    scenario,
                    stored.for_engine(tuned.engine, settings.error_margin),
                )
            },
        }
    }

    /// Continues the simulation to the end of these parts, if it has not come so far yet, and adds up their scores.
    fn score(&mut self, parts: &Range<usize>) -> Score {
        let parts_to_run = parts.end.saturating_sub(self.scores.len());
        self.scores.extend(self.rest.by_ref().take(parts_to_run));
        self.scores[parts.clone()].iter().copied().sum()
    }

    fn new(scenario: &'a Scenario<'a>, autoscaler: impl Autoscaler + Send + 'a) -> Self {
        let mut simulation = scenario.simulate(autoscaler);
        let ends: [_; PARTS] = [0.25, 0.5, 0.75, 1.0].map(|end| scenario.trace.end().mul_f64(end));
        Self {
            scores: Vec::new(),
            rest: Box::new(
                ends.into_iter()
                    .map(move |end| simulation.take_score_at(end)),
            ),
        }
    }
}

/// Waits for a thread, and passes its panic on.
fn join<T>(thread: thread::ScopedJoinHandle<'_, T>) -> T {
    thread
        .join()
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}
