//! Measures how wrong the forecast and each of its methods have been, by comparing earlier
//! predictions with the load that came.

use std::collections::VecDeque;

use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};

use super::LONGEST_GAP;
use super::methods::{METHODS, Predictions};

/// The time over which the recent error is averaged, in seconds.
const RECENT_SECONDS: f64 = 3600.0;
/// The time over which the errors that weigh the methods are averaged, in seconds.
const LASTING_SECONDS: f64 = 6.0 * 3600.0;
/// The shortest time between two predictions that are kept, however often the load is read.
const SPACING: SignedDuration = SignedDuration::from_secs(10);

/// Average absolute errors, in the unit of the load.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
pub(super) struct Accuracy {
    /// For how many seconds predictions have been checked.
    pub(super) checked: f64,
    /// The recent error of the forecast.
    pub(super) error: f64,
    /// The recent error of assuming that the load stays as it is.
    pub(super) error_without_forecast: f64,
    /// The average load over the same time as the recent errors.
    pub(super) load: f64,
    /// The error of each method, averaged over [`LASTING_SECONDS`].
    pub(super) of_methods: [f64; METHODS],
    /// Predictions whose time has not come, the oldest first.
    #[serde(skip)]
    pending: VecDeque<Prediction>,
}

/// What was predicted for a time.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Prediction {
    pub(super) made: Timestamp,
    pub(super) look_ahead: SignedDuration,
    /// The load when it was made.
    pub(super) load: f64,
    pub(super) forecast: f64,
    pub(super) of_methods: Predictions,
}

impl Accuracy {
    /// Keeps a prediction until its time comes, unless the previous one is very recent.
    pub(super) fn remember(&mut self, prediction: Prediction) {
        let is_spaced = |last: &Prediction| prediction.made.duration_since(last.made) >= SPACING;
        if self.pending.back().is_none_or(is_spaced) {
            self.pending.push_back(prediction);
        }
    }

    /// Compares the predictions whose time has come with `load`. Those that are overdue by more than [`LONGEST_GAP`] are dropped.
    pub(super) fn check(&mut self, now: Timestamp, load: f64) {
        // The clock may have been set back.
        while self.pending.back().is_some_and(|last| last.made > now) {
            self.pending.pop_back();
        }
        let overdue = |first: &Prediction| now.duration_since(first.made) - first.look_ahead;
        let is_due = |first: &mut Prediction| !overdue(first).is_negative();
        while let Some(due) = self.pending.pop_front_if(is_due) {
            // Each prediction stands for the time until the next one.
            let next = self.pending.front().map_or(now, |next| next.made);
            let seconds = next.duration_since(due.made).clamp(SPACING, LONGEST_GAP);
            if overdue(&due) <= LONGEST_GAP {
                self.add(&due, load, seconds.as_secs_f64());
            }
        }
    }

    /// Moves each average towards the error of one prediction. The more `seconds` the prediction
    /// stands for, the more it weighs.
    fn add(&mut self, prediction: &Prediction, load: f64, seconds: f64) {
        self.checked += seconds;
        // Until a whole period has been checked, the average covers only the checked time.
        let weight = |period: f64| seconds / self.checked.clamp(seconds, period);
        let recent_weight = weight(RECENT_SECONDS);
        let lasting_weight = weight(LASTING_SECONDS);
        let error = |predicted: f64| (load - predicted).abs();
        for (average, value) in [
            (&mut self.error, error(prediction.forecast)),
            (&mut self.error_without_forecast, error(prediction.load)),
            (&mut self.load, load),
        ] {
            *average += (value - *average) * recent_weight;
        }
        for (average, predicted) in self.of_methods.iter_mut().zip(prediction.of_methods) {
            // A method that lacked the history counts as having predicted no change.
            let method_error = error(predicted.unwrap_or(prediction.load));
            *average += (method_error - *average) * lasting_weight;
        }
    }
}
