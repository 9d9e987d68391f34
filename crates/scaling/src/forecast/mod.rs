//! Predicts the load of a metric for the time at which a replica that is added now would be ready.
//!
//! A [`Forecaster`] gets each sample, and returns a [`Forecast`] for [`evaluate`](crate::evaluate()).
//! `history` keeps a week of load, `methods` predicts from it and from the trend, and `accuracy` checks the predictions.
//! Nothing here reads a clock.
//!
//! The forecast averages simple predictions and can only add replicas, so it can be explained and a wrong one removes
//! nothing. Linear regression was better on some loads, but learned the artefacts of interpolation. Peaks of less than
//! five minutes are underestimated, and a one-off peak may add replicas again a week later.

mod accuracy;
mod history;
mod methods;

use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};

use self::accuracy::{Accuracy, Prediction};
use self::history::History;
use self::methods::{MethodResults, Methods, combine, ratio};
use crate::sample::Sample;

/// After a longer time without a value, the smoothed loads and the trend start again.
const LONGEST_GAP: SignedDuration = SignedDuration::from_mins(5);
/// The time for which predictions are checked before they are used, in seconds.
const LEARNING_SECONDS: f64 = 1800.0;
/// The highest load that is believed. Sums of higher values could overflow.
const HIGHEST_LOAD: f64 = 1e30;
/// The recent error, as a fraction of the load, above which the forecast is switched off.
const HIGH_ERROR: f64 = 0.5;
/// Above this error, as a fraction of the load, the forecast is also switched off if it is much worse than no forecast.
const NOTABLE_ERROR: f64 = 0.1;
/// The forecast is much worse than none if its error is over this many times the error of assuming a constant load.
const MUCH_WORSE: f64 = 1.5;
/// The factor by which a forecast must exceed the load. Otherwise load that exactly fills its replicas would get one more.
const LEAST_RISE: f64 = 1.005;
/// The largest ratio of the expected load to the recent one for which the margin for errors still grows.
const LARGEST_GROWTH: f64 = 2.0;

/// How an autoscaler looks ahead.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct ForecastSettings {
    /// The time until a new replica is ready, and the delay of the metrics.
    pub look_ahead: SignedDuration,
    /// How many times its recent error is added to the forecast.
    pub error_margin: f64,
}

impl ForecastSettings {
    /// The longest poll interval that allows a forecast. With a longer one, the history would have gaps.
    pub const LONGEST_POLL_INTERVAL: SignedDuration = SignedDuration::from_mins(2);
    /// The shortest `look_ahead` that an AutoScaler accepts.
    pub const SHORTEST: SignedDuration = SignedDuration::from_secs(10);
    /// The longest `look_ahead` that an AutoScaler accepts.
    pub const LONGEST: SignedDuration = SignedDuration::from_mins(30);
}

/// What a forecaster says.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Forecast {
    /// It expects a load.
    On {
        /// The load after the time that it looks ahead.
        expected: f64,
        /// The load to be ready for: `expected`, and the margin for errors.
        with_margin: f64,
        /// Its recent error, as a fraction of the load.
        error: f64,
        /// What has predicted the load best.
        basis: Basis,
    },
    /// It is off until it has checked its predictions for half an hour.
    Learning,
    /// It is off because it has been wrong.
    Inaccurate {
        /// Its recent error, as a fraction of the load. Infinite if there is no load.
        error: f64,
    },
    /// It is off because the metric failed, or its value may be too low.
    NoValue,
}

/// What a prediction is made from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Basis {
    /// The load of the last minutes.
    Trend,
    /// The same time on the last seven days.
    Daily,
    /// The same time a week ago.
    Weekly,
}

impl Forecast {
    /// The load to be ready for, if it is more than the present one.
    pub fn above(&self, load: f64) -> Option<f64> {
        match *self {
            Self::On { with_margin, .. } => {
                (with_margin > load * LEAST_RISE).then_some(with_margin)
            },
            Self::Learning | Self::Inaccurate { .. } | Self::NoValue => None,
        }
    }
}

/// What has been learned about one metric. Another process can continue from it; serialized it has less than 9 KiB.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
pub struct Forecaster {
    /// The time of the last complete value.
    observed: Option<Timestamp>,
    history: History,
    methods: Methods,
    accuracy: Accuracy,
}

/// The combined prediction of all methods, before it is judged.
struct Outlook {
    expected: f64,
    basis: Basis,
    /// The load of which errors are taken as a fraction.
    magnitude: f64,
}

impl Forecaster {
    /// Learns from a sample, and looks ahead. A failed or incomplete sample teaches nothing.
    pub fn observe(
        &mut self,
        settings: &ForecastSettings,
        sample: Sample,
        now: Timestamp,
    ) -> Forecast {
        let load = match sample {
            Ok(reading) if reading.may_decrease && reading.load <= HIGHEST_LOAD => reading.load,
            Ok(_) | Err(_) => return Forecast::NoValue,
        };
        // Learning comes first, so that the prediction uses this load, and weighs the methods by their latest errors.
        let seconds = self.learn(load, now);
        let outlook = self.predict(settings.look_ahead, load, seconds, now);
        self.judge(&outlook, settings.error_margin)
    }

    /// Adds a load to the history, and checks the earlier predictions against it. Returns the seconds for which the load
    /// counts: those since the previous value, or 0 for the first value, after a long gap, and if the clock was set back.
    fn learn(&mut self, load: f64, now: Timestamp) -> f64 {
        let previous = self.observed;
        self.observed = Some(now);
        let passed = previous
            .map(|previous| now.duration_since(previous))
            .filter(|passed| passed.abs() <= LONGEST_GAP);
        if passed.is_none() {
            // The smoothed loads are too old to be continued.
            self.methods = Methods::default();
        }
        let seconds = passed.map_or(0.0, |passed| passed.as_secs_f64().max(0.0));
        self.history.record(now, load, seconds);
        self.accuracy.check(now, load);
        seconds
    }

    /// Predicts from a load that has lasted for `seconds`. It keeps the prediction for a later check even while the forecast
    /// is off, because only those checks can switch it on.
    fn predict(
        &mut self,
        look_ahead: SignedDuration,
        load: f64,
        seconds: f64,
        now: Timestamp,
    ) -> Outlook {
        let MethodResults {
            predictions,
            magnitude,
        } = self
            .methods
            .predict(&self.history, now, load, seconds, look_ahead);
        let (expected, basis) = combine(&predictions, &self.accuracy.of_methods);
        self.accuracy.remember(Prediction {
            made: now,
            look_ahead,
            load,
            forecast: expected,
            of_methods: predictions,
        });
        Outlook {
            expected,
            basis,
            magnitude,
        }
    }

    /// Turns a prediction into a forecast, which is on only if the recent predictions were accurate enough.
    fn judge(&self, outlook: &Outlook, error_margin: f64) -> Forecast {
        let Outlook {
            expected,
            basis,
            magnitude,
        } = *outlook;
        let accuracy = &self.accuracy;
        if accuracy.checked < LEARNING_SECONDS {
            return Forecast::Learning;
        }
        // The error as a fraction of the load. The first arm avoids 0 / 0 while there is no load.
        let error = match accuracy.error {
            0.0 => 0.0,
            error => error / magnitude,
        };
        let is_much_worse = accuracy.error > accuracy.error_without_forecast * MUCH_WORSE;
        if error > HIGH_ERROR || (error > NOTABLE_ERROR && is_much_worse) {
            return Forecast::Inaccurate { error };
        }
        // The error was measured at the recent load. The noise of a rate grows with its square
        // root, so the error is scaled to the expected load.
        let expected_error =
            accuracy.error * ratio(expected, accuracy.load).min(LARGEST_GROWTH).sqrt();
        Forecast::On {
            expected,
            with_margin: expected + error_margin * expected_error,
            error,
            basis,
        }
    }
}
