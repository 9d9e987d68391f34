//! Searches for the settings of an autoscaler that miss the least capacity for a given cost.
//!
//! More replicas always miss less, so settings can be compared only at the same cost. A *contender* is an autoscaler with
//! certain settings. The cost of the present AutoScaler is the *budget*, which the others must match. Each contender is
//! therefore *fitted*: its *margin*, a percentage of additional replicas, is changed until it costs as much.
//!
//! This file chooses the contenders and compares them. `fitting` finds the margin of one, and `replay` simulates one. The
//! recorded load is divided into quarters, counted from 0, so that a caller can search on some and validate on the others.

mod fitting;
mod replay;

use std::collections::BTreeMap;
use std::ops::Range;
use std::thread;

use jiff::SignedDuration;

use self::fitting::{Fit, Trial, fit_margin};
use self::replay::Replay;
pub(super) use self::replay::{Contender, QUARTERS};
use super::autoscaler::ForecastingEngine;
use super::forecasts::Forecasts;
use super::scenario::Scenario;
use super::score::Score;
use super::settings::{Choice, Margin};

/// The margin that leaves the targets of a contender as they are, and adds no replicas.
pub(super) const NO_MARGIN: Margin = 0;

/// Compares contenders on one recorded load, and keeps their replays for later comparisons.
///
/// Set `forecasts` before the first comparison, because a replay keeps the forecasts that it began with.
pub(super) struct Search<'a> {
    /// The AutoScaler as it is, before any tuning.
    present: &'a ForecastingEngine,
    scenario: &'a Scenario<'a>,
    /// Each change of the replicas costs as much as one replica for this time.
    change_cost: SignedDuration,
    /// How far a forecast looks ahead, and the stored forecasts. Without them, no forecast is
    /// tried.
    pub(super) forecasts: Option<(SignedDuration, &'a Forecasts)>,
    /// Every replay that has been started. Each has run only as far as it was needed.
    replays: BTreeMap<(Contender, Margin), Replay<'a>>,
}

impl<'a> Search<'a> {
    pub(super) fn new(
        present: &'a ForecastingEngine,
        scenario: &'a Scenario<'a>,
        change_cost: SignedDuration,
    ) -> Self {
        Self {
            present,
            scenario,
            change_cost,
            forecasts: None,
            replays: BTreeMap::new(),
        }
    }

    /// Returns the best settings that [`Self::improve`] finds from the defaults of an AutoScaler
    /// and from those of an HPA. `side` says for which kind of autoscaler they are.
    pub(super) fn best(
        &mut self,
        side: fn(Choice) -> Contender,
        quarters: &Range<usize>,
    ) -> (Choice, Fit) {
        let starts = Choice::starts(self.scenario.shortest_window);
        let [(first, first_fit), (second, second_fit)] =
            starts.map(|start| self.improve(side, start, quarters));
        if second_fit.is_better_than(&first_fit) {
            (second, second_fit)
        } else {
            (first, first_fit)
        }
    }

    /// Tries the other values of one setting after the other, and keeps each value that is better. Repeats that until a round
    /// over all settings changes nothing.
    fn improve(
        &mut self,
        side: fn(Choice) -> Contender,
        start: Choice,
        quarters: &Range<usize>,
    ) -> (Choice, Fit) {
        let mut best = start;
        let mut fit = self.fit(side(start), quarters, NO_MARGIN);
        let is_autoscaler = matches!(side(start), Contender::AutoScaler(_));
        let has_forecast = self.forecasts.is_some() && is_autoscaler;
        loop {
            let before = best;
            for setting in Choice::settings(has_forecast) {
                let choices: Vec<_> = best.alternatives(setting).collect();
                let contenders: Vec<_> = choices.iter().copied().map(side).collect();
                let fits = self.fit_all(&contenders, quarters, fit.margin);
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

    /// Fits several contenders, each on a thread. The results are in the order of `contenders`.
    fn fit_all(
        &mut self,
        contenders: &[Contender],
        quarters: &Range<usize>,
        guess: Margin,
    ) -> Vec<Fit> {
        // The budget is computed here, because the threads do not have the replay of the present AutoScaler.
        let budget = self.budget(quarters);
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
                    let fit = search.fit_to(budget, contender, quarters, guess);
                    (fit, search.replays)
                })
            };
            // Collecting starts all threads before the first one is joined.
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

    /// Finds the margin with which a contender costs as much as the budget. The search begins at `guess`.
    pub(super) fn fit(
        &mut self,
        contender: Contender,
        quarters: &Range<usize>,
        guess: Margin,
    ) -> Fit {
        let budget = self.budget(quarters);
        self.fit_to(budget, contender, quarters, guess)
    }

    /// What the present AutoScaler costs in these quarters.
    fn budget(&mut self, quarters: &Range<usize>) -> f64 {
        self.score(Contender::Present, NO_MARGIN, quarters)
            .cost(self.change_cost)
    }

    /// Like [`Self::fit`], for a caller that already knows the `budget`.
    fn fit_to(
        &mut self,
        budget: f64,
        contender: Contender,
        quarters: &Range<usize>,
        guess: Margin,
    ) -> Fit {
        fit_margin(budget, guess, |margin| {
            let score = self.score(contender, margin, quarters);
            Trial {
                cost: score.cost(self.change_cost),
                missing: score.missing_replica_hours,
            }
        })
    }

    /// The score of a contender with this margin in some quarters. It starts or continues the replay
    /// if that has not come so far yet.
    pub(super) fn score(
        &mut self,
        contender: Contender,
        margin: Margin,
        quarters: &Range<usize>,
    ) -> Score {
        let present = self.present;
        let scenario = self.scenario;
        let forecasts = self.forecasts;
        self.replays
            .entry((contender, margin))
            .or_insert_with(|| Replay::start(contender, margin, present, scenario, forecasts))
            .score(quarters)
    }
}

/// Waits for a thread, and passes its panic on.
fn join<T>(thread: thread::ScopedJoinHandle<'_, T>) -> T {
    thread
        .join()
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}
