//! Simulates one of the autoscalers that a search compares, and keeps its score for each quarter of the recorded load.
//!
//! A replay always begins with the first quarter, because replicas and memory carry over from one to the next. It runs only as
//! far as it is asked to, and continues from there later. A *margin* is a percentage of additional replicas.

use std::ops::Range;

use jiff::SignedDuration;

use crate::simulation::autoscaler::{Autoscaler, ForecastingEngine};
use crate::simulation::forecasts::Forecasts;
use crate::simulation::hpa::Hpa;
use crate::simulation::scenario::Scenario;
use crate::simulation::score::Score;
use crate::simulation::settings::{Choice, Margin, hpa_settings};

/// The number of parts of the same length into which the load is divided.
pub(in crate::simulation) const QUARTERS: usize = 4;

/// An autoscaler with all its settings, except the margin.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::simulation) enum Contender {
    /// The AutoScaler as it is. It ignores the margin.
    Present,
    DefaultHpa,
    AutoScaler(Choice),
    Hpa(Choice),
}

/// The scores of the quarters that have been replayed, and the simulation of the others.
pub(super) struct Replay<'a> {
    scores: Vec<Score>,
    /// Each item simulates the next quarter, and is its score.
    rest: Box<dyn Iterator<Item = Score> + Send + 'a>,
}

impl<'a> Replay<'a> {
    /// Builds the autoscaler that a contender with this margin stands for, and begins its replay. `forecasts` are the time
    /// that a forecast looks ahead, and the forecasts that were computed for it in advance.
    pub(super) fn start(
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

    /// Continues the simulation to the end of these quarters, if it has not come so far yet, and adds up their scores.
    pub(super) fn score(&mut self, quarters: &Range<usize>) -> Score {
        let quarters_to_run = quarters.end.saturating_sub(self.scores.len());
        self.scores.extend(self.rest.by_ref().take(quarters_to_run));
        self.scores[quarters.clone()].iter().copied().sum()
    }

    fn new(scenario: &'a Scenario<'a>, autoscaler: impl Autoscaler + Send + 'a) -> Self {
        let mut simulation = scenario.simulate(autoscaler);
        let ends: [_; QUARTERS] =
            [0.25, 0.5, 0.75, 1.0].map(|end| scenario.trace.end().mul_f64(end));
        Self {
            scores: Vec::new(),
            rest: Box::new(
                ends.into_iter()
                    .map(move |end| simulation.take_score_at(end)),
            ),
        }
    }
}
