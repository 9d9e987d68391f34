//! Computes the forecasts for a recorded load in advance. They depend only on the load, so the many
//! replays of a search for settings can share them.

use jiff::{SignedDuration, Timestamp};
use scaling::forecast::{Basis, Forecast, ForecastSettings, Forecaster};
use scaling::{Measurement, Sample};

use super::autoscaler::{Autoscaler, Engine};
use super::trace::{Point, Trace};

/// The forecasts of all polls of a recorded load.
#[derive(Debug)]
pub(super) struct Forecasts {
    /// For each metric, the forecast of each poll.
    by_metric: Vec<Vec<StoredForecast>>,
}

/// The expected load, and the load that an error margin of 1 adds to it. Both are 0 while the forecast is off.
#[derive(Clone, Copy, Debug, Default)]
struct StoredForecast {
    expected: f64,
    error: f64,
}

impl Forecasts {
    /// Runs a forecaster over `answers`, which have a value for each metric and poll.
    pub(super) fn new(answers: &Trace, look_ahead: SignedDuration) -> Self {
        let settings = ForecastSettings {
            look_ahead,
            error_margin: 1.0,
        };
        let of_metric = |points: &Vec<Point>| {
            let mut forecaster = Forecaster::default();
            points
                .iter()
                .map(|Point { at, value }| {
                    let sample = value.and_then(|load| Measurement::Total(load).reading());
                    match forecaster.observe(&settings, sample, Timestamp::UNIX_EPOCH + *at) {
                        Forecast::On {
                            expected,
                            with_margin,
                            ..
                        } => StoredForecast {
                            expected,
                            error: with_margin - expected,
                        },
                        Forecast::Learning | Forecast::Inaccurate { .. } | Forecast::NoValue => {
                            StoredForecast::default()
                        },
                    }
                })
                .collect()
        };
        Self {
            by_metric: answers.metrics.iter().map(of_metric).collect(),
        }
    }

    /// An autoscaler that decides as a [`ForecastingEngine`](super::ForecastingEngine) with this margin would.
    pub(super) fn for_engine(&self, engine: Engine, error_margin: f64) -> impl Autoscaler + Send {
        WithForecasts {
            engine,
            error_margin,
            all: self,
            poll: 0,
            present: Vec::new(),
        }
    }
}

/// An engine that takes its forecasts from the stored ones, one poll after the other.
struct WithForecasts<'a> {
    engine: Engine,
    error_margin: f64,
    all: &'a Forecasts,
    /// The index of the next poll.
    poll: usize,
    /// The forecast of each metric for the present poll. The vector is reused.
    present: Vec<Forecast>,
}

impl Autoscaler for WithForecasts<'_> {
    fn decide(&mut self, now: SignedDuration, samples: &[Sample], replicas: u32) -> u32 {
        let forecasts = self.all.by_metric.iter().map(|polls| {
            let StoredForecast { expected, error } = polls[self.poll];
            // Decisions depend only on `with_margin`, so `error` and `basis` are placeholders.
            Forecast::On {
                expected,
                with_margin: expected + self.error_margin * error,
                error: 0.0,
                basis: Basis::Trend,
            }
        });
        self.present.clear();
        self.present.extend(forecasts);
        self.poll += 1;
        self.engine
            .decide_with(now, samples, &self.present, replicas)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::simulation::tests::policy;
    use crate::simulation::{ForecastingEngine, MetricDelay, Scenario, Workload};

    #[test]
    fn stored_forecasts_lead_to_the_same_decisions_as_fresh_ones() {
        // A load that rises for four hours and then drops, with some noise.
        let points = (0..2000).map(|minute| Point {
            at: SignedDuration::from_mins(minute.into()),
            value: Ok(f64::from(300 + minute % 240 * 5 + minute * minute % 7 * 13)),
        });
        let trace = Trace {
            metrics: vec![points.collect()],
        };
        let look_ahead = SignedDuration::from_mins(5);
        let workload = Workload::of(&policy(), look_ahead);
        let scenario = Scenario::new(&trace, &workload, MetricDelay::USUAL);
        let run = |forecast| {
            scenario
                .simulate(ForecastingEngine::new(policy(), forecast))
                .run()
        };
        let fresh = run(Some(ForecastSettings {
            look_ahead,
            error_margin: 2.0,
        }));
        let forecasts = Forecasts::new(&scenario.answers, look_ahead);
        let stored = forecasts.for_engine(Engine::new(policy()), 2.0);
        assert_eq!(scenario.simulate(stored).run(), fresh);
        assert_ne!(run(None), fresh);
    }
}
