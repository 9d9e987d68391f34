//! Ten simple methods that predict the load. The forecast is their weighted average, in which those
//! count most that have been right.
//!
//! The load is smoothed in three ways: not at all, quickly and slowly. Three methods assume that a
//! smoothed load stays as it is, and one continues the trend. Three add the change that followed at
//! this time on earlier days, and three the change of a week ago.

use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};

use super::Basis;
use super::history::History;

/// The times over which the load is smoothed, in seconds. Noisy load needs a long one, and load that changes a short one.
const SMOOTHING: [f64; 3] = [0.0, 225.0, 1425.0];

/// What each method is based on, in the order of [`Predictions`].
const BASES: [Basis; METHODS] = {
    use Basis::{Daily, Trend, Weekly};
    [
        Trend, Trend, Trend, Trend, Daily, Daily, Daily, Weekly, Weekly, Weekly,
    ]
};
pub(super) const METHODS: usize = 10;

/// What each method predicts. None if it lacks the history.
pub(super) type Predictions = [Option<f64>; METHODS];

/// A load, smoothed over each of the times.
#[derive(Clone, Copy, Debug, PartialEq, Deserialize, Serialize)]
struct Smoothed([f64; 3]);

// The indexes of `SMOOTHING` and of a `Smoothed` load.
const UNSMOOTHED: usize = 0;
const QUICK: usize = 1;
const SLOW: usize = 2;
/// The range of the factor by which today's load scales the usual change.
const LEAST_FACTOR: f64 = 0.5;
const LARGEST_FACTOR: f64 = 2.0;

impl Smoothed {
    /// Moves the smoothed values towards a load that has lasted for `seconds`.
    fn update(before: Option<Self>, load: f64, seconds: f64) -> Self {
        let mut smoothed = before.map_or([load; 3], |before| before.0);
        smoothed[UNSMOOTHED] = load;
        for index in [QUICK, SLOW] {
            let old = smoothed[index];
            smoothed[index] = old + (load - old) * seconds / (SMOOTHING[index] + seconds);
        }
        Self(smoothed)
    }

    /// Predicts by continuing the trend for `look_ahead`.
    fn with_trend(self, look_ahead: SignedDuration) -> f64 {
        // A smoothed load lags behind by its smoothing time, so two of them give the slope.
        let [_, quick, slow] = self.0;
        let slope = (quick - slow) / (SMOOTHING[SLOW] - SMOOTHING[QUICK]);
        quick + slope * (SMOOTHING[QUICK] + look_ahead.as_secs_f64())
    }

    /// Predicts by adding the usual change to today's load. `usual` is the load at this time on
    /// earlier days, and `usual_then` the one that followed. The change is scaled if today's load
    /// is higher or lower than usual.
    fn with_change(self, usual: Option<Self>, usual_then: Option<f64>) -> [Option<f64>; 3] {
        let (Some(Self(usual)), Some(usual_then)) = (usual, usual_then) else {
            return [None; 3];
        };
        let today = self.0;
        let factor = ratio(today[SLOW], usual[SLOW]).clamp(LEAST_FACTOR, LARGEST_FACTOR);
        [UNSMOOTHED, QUICK, SLOW]
            .map(|index| Some(today[index] + factor * (usual_then - usual[index])))
    }
}

/// Returns `a / b`, except that 0 / 0 is 1.
pub(super) fn ratio(a: f64, b: f64) -> f64 {
    if a > 0.0 || b > 0.0 { a / b } else { 1.0 }
}

/// The smoothed load of today, of earlier days and of a week ago.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
pub(super) struct Methods {
    today: Option<Smoothed>,
    daily: Option<Smoothed>,
    weekly: Option<Smoothed>,
}

/// What the methods say about a time.
pub(super) struct MethodResults {
    pub(super) predictions: Predictions,
    /// The load of which errors are taken as a fraction. It is the highest of three: the present load, and the loads at the
    /// predicted time on earlier days and a week ago.
    pub(super) magnitude: f64,
}

impl Methods {
    /// Takes a load that lasted for some seconds until `now`, and looks ahead.
    pub(super) fn predict(
        &mut self,
        history: &History,
        now: Timestamp,
        load: f64,
        seconds: f64,
        look_ahead: SignedDuration,
    ) -> MethodResults {
        let today = Smoothed::update(self.today, load, seconds);
        let update = |before, usual: Option<f64>| Some(Smoothed::update(before, usual?, seconds));
        *self = Self {
            today: Some(today),
            daily: update(self.daily, history.on_earlier_days(now)),
            weekly: update(self.weekly, history.a_week_before(now)),
        };
        let then = now.checked_add(look_ahead).unwrap_or(now);
        let daily_then = history.on_earlier_days(then);
        let weekly_then = history.a_week_before(then);

        let unchanged = today.0.map(Some);
        let trend = Some(today.with_trend(look_ahead));
        let by_day = today.with_change(self.daily, daily_then);
        let by_week = today.with_change(self.weekly, weekly_then);
        // The order is that of `BASES`.
        let predictions: Predictions = [
            unchanged[UNSMOOTHED],
            unchanged[QUICK],
            unchanged[SLOW],
            trend,
            by_day[UNSMOOTHED],
            by_day[QUICK],
            by_day[SLOW],
            by_week[UNSMOOTHED],
            by_week[QUICK],
            by_week[SLOW],
        ];
        MethodResults {
            predictions: predictions.map(|predicted| predicted.map(|load| load.max(0.0))),
            magnitude: daily_then
                .into_iter()
                .chain(weekly_then)
                .fold(load, f64::max),
        }
    }
}

/// Returns the weighted average of the predictions, and the basis of the best method. A method with
/// twice the error of the best one counts a sixteenth as much.
pub(super) fn combine(predictions: &Predictions, errors: &[f64; METHODS]) -> (f64, Basis) {
    let available = || (0..METHODS).filter_map(|method| Some((method, predictions[method]?)));
    let (best, _) = available()
        .min_by(|(a, _), (b, _)| errors[*a].total_cmp(&errors[*b]))
        .unwrap_or_default();
    let mut sum = 0.0;
    let mut weights = 0.0;
    for (method, load) in available() {
        let weight = ratio(errors[best], errors[method]).powi(4);
        sum += weight * load;
        weights += weight;
    }
    (sum / weights, BASES[best])
}
