//! The values that a search tries for each setting of an autoscaler. A [`Choice`] picks one value
//! from each list. An AutoScaler and an HPA get the same values, except that an HPA has no
//! forecast.

use std::ops::RangeInclusive;

use jiff::SignedDuration;
use scaling::forecast::ForecastSettings;
use scaling::{Amount, Behavior, Policy};

use super::autoscaler::ForecastingEngine;
use super::hpa::{Hpa, HpaSettings};
use super::hpa_behavior::HpaBehavior;

const UP_TOLERANCES: [f64; 4] = [0.0, 0.02, 0.05, 0.1];
/// The windows for scaling up, in seconds.
const UP_WINDOWS: [i64; 2] = [0, 30];
/// The steps for scaling up. `None` keeps the present step, and 1000 % is practically no limit.
const UP_STEPS: [Option<Amount>; 2] = [None, Some(Amount::percent(1000))];
const DOWN_TOLERANCES: [f64; 4] = [0.0, 0.05, 0.1, 0.2];
/// The windows for scaling down, in seconds. With a shorter one, a single wrong value could remove
/// replicas.
const DOWN_WINDOWS: [i64; 5] = [60, 120, 300, 600, 1200];
/// The steps for scaling down, each with the seconds until the next one.
const DOWN_STEPS: [(Amount, i64); 4] = [
    (Amount::percent(100), 0),
    (Behavior::DEFAULT_DOWN_STEP, 60),
    (Amount::percent(5), 120),
    (Amount::percent(2), 120),
];
/// The error margins of the forecast. `None` means no forecast.
const FORECASTS: [Option<f64>; 4] = [None, Some(0.0), Some(1.0), Some(2.0)];
/// The number of values of each setting, in the order of `Choice::indexes`.
const SIZES: [usize; 7] = [
    FORECASTS.len(),
    UP_TOLERANCES.len(),
    UP_WINDOWS.len(),
    UP_STEPS.len(),
    DOWN_TOLERANCES.len(),
    DOWN_WINDOWS.len(),
    DOWN_STEPS.len(),
];

// The place of each setting in `SIZES` and in `Choice::indexes`.
const FORECAST: usize = 0;
const UP_TOLERANCE: usize = 1;
const UP_WINDOW: usize = 2;
const UP_STEP: usize = 3;
const DOWN_TOLERANCE: usize = 4;
const DOWN_WINDOW: usize = 5;
const DOWN_STEP: usize = 6;

/// How many percent more replicas than the targets ask for. A margin of -10 raises the targets by 10 %.
pub(super) type Margin = i32;

/// The margins that are tried.
pub(super) const MARGINS: RangeInclusive<Margin> = -50..=100;

/// One value for each setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Choice {
    /// An index into each list of values.
    indexes: [usize; 7],
    /// A shorter window for scaling down is raised to this.
    shortest_window: SignedDuration,
}

impl Choice {
    /// The two choices from which a search starts: the defaults of an AutoScaler, and those of an
    /// HPA.
    pub(super) fn starts(shortest_window: SignedDuration) -> [Self; 2] {
        // The settings that are not named here begin with the first value of their list.
        let mut of_autoscaler = [0; 7];
        of_autoscaler[DOWN_TOLERANCE] = 1; // 5 %
        of_autoscaler[DOWN_WINDOW] = 2; // 300 s
        of_autoscaler[DOWN_STEP] = 1; // The default step.

        let mut of_hpa = [0; 7];
        of_hpa[UP_TOLERANCE] = 3; // 10 %
        of_hpa[DOWN_TOLERANCE] = 2; // 10 %
        of_hpa[DOWN_WINDOW] = 2; // 300 s

        [of_autoscaler, of_hpa].map(|indexes| Self {
            indexes,
            shortest_window,
        })
    }

    /// The places in `indexes`, in the order in which the search varies them. The forecast comes last, so that it is chosen only
    /// if it improves on settings that are already tuned.
    pub(super) fn settings(has_forecast: bool) -> impl Iterator<Item = usize> {
        (UP_TOLERANCE..=DOWN_STEP).chain(has_forecast.then_some(FORECAST))
    }

    /// The choices with another value of one setting.
    pub(super) fn alternatives(self, setting: usize) -> impl Iterator<Item = Self> {
        let others = (0..SIZES[setting]).filter(move |value| *value != self.indexes[setting]);
        others.map(move |value| {
            let mut changed = self;
            changed.indexes[setting] = value;
            changed
        })
    }

    /// The behavior with these values. `present` is the policy that is being tuned. A margin above 0
    /// becomes headroom, so that `target_per_replica` keeps saying what a replica can serve.
    pub(super) fn behavior(self, present: &Policy, margin: Margin) -> Behavior {
        let indexes = self.indexes;
        let up_window = SignedDuration::from_secs(UP_WINDOWS[indexes[UP_WINDOW]]);
        let up_step = UP_STEPS[indexes[UP_STEP]].unwrap_or_else(|| largest_up_step(present));
        let down_window = SignedDuration::from_secs(DOWN_WINDOWS[indexes[DOWN_WINDOW]]);
        let (down_step, interval_seconds) = DOWN_STEPS[indexes[DOWN_STEP]];

        let mut behavior = Behavior::default();
        behavior.up.tolerance = UP_TOLERANCES[indexes[UP_TOLERANCE]];
        behavior.up.stabilization = up_window;
        behavior.up.max_step = up_step;
        behavior.down.tolerance = DOWN_TOLERANCES[indexes[DOWN_TOLERANCE]];
        behavior.down.stabilization = down_window.max(self.shortest_window);
        behavior.down.max_step = down_step;
        behavior.scale_down_min_interval = SignedDuration::from_secs(interval_seconds);
        behavior.headroom = Amount::percent(margin.max(0).unsigned_abs());
        behavior
    }

    /// The AutoScaler with these values. A margin below 0 raises its targets.
    pub(super) fn engine(
        self,
        present: &Policy,
        margin: Margin,
        look_ahead: Option<SignedDuration>,
    ) -> ForecastingEngine {
        let mut policy = with_margin(present, margin.min(0));
        for metric in &mut policy.metrics {
            metric.behavior = self.behavior(present, margin);
        }
        let forecast =
            look_ahead
                .zip(FORECASTS[self.indexes[FORECAST]])
                .map(|(look_ahead, error_margin)| ForecastSettings {
                    look_ahead,
                    error_margin,
                });
        ForecastingEngine::new(policy, forecast)
    }

    /// The HPA with these values. An HPA has no headroom, so the whole margin goes into its targets.
    pub(super) fn hpa(self, present: &Policy, margin: Margin) -> Hpa {
        let behavior = HpaBehavior::like(&self.behavior(present, 0), present.poll_interval);
        Hpa::with_behavior(hpa_settings(present, margin), behavior)
    }
}

/// The step for scaling up, among those of the metrics, that allows most at `max_replicas`.
fn largest_up_step(policy: &Policy) -> Amount {
    policy
        .metrics
        .iter()
        .map(|metric| metric.behavior.up.max_step)
        .max_by_key(|amount| amount.step(policy.max_replicas))
        .unwrap_or(Behavior::DEFAULT_UP_STEP)
}

/// The default settings of an HPA, with the bounds of `present` and its targets changed by `margin`.
pub(super) fn hpa_settings(present: &Policy, margin: Margin) -> HpaSettings {
    HpaSettings::of(&with_margin(present, margin), 1.0)
}

/// Changes the targets so that they ask for `margin` percent more replicas. They are rounded to
/// four digits, so that they can be written into a manifest.
fn with_margin(policy: &Policy, margin: Margin) -> Policy {
    let mut policy = policy.clone();
    let change = 1.0 + f64::from(margin.abs()) / 100.0;
    for metric in &mut policy.metrics {
        let exact = match margin {
            0 => continue,
            1.. => metric.target_per_replica / change,
            _ => metric.target_per_replica * change,
        };
        metric.target_per_replica = format!("{exact:.3e}").parse().unwrap_or(exact);
    }
    policy
}
