//! The values that a search tries for each setting of an autoscaler. A [`Choice`] picks one value
//! from each list. An AutoScaler and an HPA get the same values, except that an HPA has no
//! forecast.

use std::ops::RangeInclusive;

use jiff::SignedDuration;

use super::autoscaler::ForecastingEngine;
use super::hpa::{Hpa, HpaSettings};
use super::hpa_behavior::HpaBehavior;
use crate::forecast::ForecastSettings;
use crate::policy::{Amount, Behavior, Policy};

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

/// The place of the forecast in `Choice::indexes`.
const FORECAST_SETTING: usize = 0;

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
        // The tolerances are 0 and 5 %, the window is 300 s, and a step down is the default one.
        let of_autoscaler = [0, 0, 0, 0, 1, 2, 1];
        // The tolerances are 10 %, the window is 300 s, and a step down has no limit.
        let of_hpa = [0, 3, 0, 0, 2, 2, 0];
        [of_autoscaler, of_hpa].map(|indexes| Self {
            indexes,
            shortest_window,
        })
    }

    /// The places in `indexes`, in the order in which the search varies them. The forecast comes last, so that it is chosen only
    /// if it improves on settings that are already tuned.
    pub(super) fn settings(has_forecast: bool) -> impl Iterator<Item = usize> {
        (1..SIZES.len()).chain(has_forecast.then_some(FORECAST_SETTING))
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
        let [
            _forecast,
            up_tolerance,
            up_window,
            up_step,
            down_tolerance,
            down_window,
            down_step,
        ] = self.indexes;
        let (down_step, interval) = DOWN_STEPS[down_step];
        let mut behavior = Behavior::default();
        behavior.up.tolerance = UP_TOLERANCES[up_tolerance];
        behavior.up.stabilization = SignedDuration::from_secs(UP_WINDOWS[up_window]);
        let steps = present
            .metrics
            .iter()
            .map(|metric| metric.behavior.up.max_step);
        let largest = steps.max_by_key(|step| step.step(present.max_replicas));
        behavior.up.max_step = UP_STEPS[up_step]
            .or(largest)
            .unwrap_or(Behavior::DEFAULT_UP_STEP);
        behavior.down.tolerance = DOWN_TOLERANCES[down_tolerance];
        behavior.down.stabilization =
            SignedDuration::from_secs(DOWN_WINDOWS[down_window]).max(self.shortest_window);
        behavior.down.max_step = down_step;
        behavior.scale_down_min_interval = SignedDuration::from_secs(interval);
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
        let forecast = look_ahead
            .zip(FORECASTS[self.indexes[FORECAST_SETTING]])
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
