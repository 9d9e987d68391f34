//! Converts the spec of an AutoScaler into the [`Policy`] with which the crate `scaling` decides,
//! and fills in the defaults. It also converts tuned settings back into a `behavior` for a
//! manifest.
//!
//! Each field of a metric's behavior comes from the first of these that has it: the metric's own
//! `behavior`, `spec.behavior`, `spec.preset`, and the defaults of the crate `scaling`.

use jiff::SignedDuration;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use scaling::{
    Amount, Behavior, Direction, DirectionBehavior, FailureFloor, MetricPolicy, Policy, Rate,
};

use super::auto_scaler::{AutoScalerSpec, MetricType, OnFailure, ScaleDirection, ScalingMetric};
use super::behavior::{ScalingBehavior, Tolerance};
use super::preset::ScalingPreset;
use super::quantity;

/// The default step up for a metric of the type LeaseDemand, which is the most that the field
/// allows. The demand for leases is exact, so there is no reason to approach it in steps.
const LEASE_DEMAND_UP_STEP: Amount = Amount::replicas(1000);

/// The default of `scaleUpWindowSeconds` and `scaleDownWindowSeconds`.
const DEFAULT_RATE_WINDOW_SECONDS: u32 = 60;

/// A value that the API server would have refused.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error("{field} is {value}: write {expected}")]
pub struct InvalidValue {
    field: String,
    value: String,
    expected: &'static str,
}

/// Builds the policy of a spec. It leaves out `spec.floors` and `spec.boost`, which depend on the time.
/// `revision` must change whenever the spec does.
///
/// # Errors
/// The API server would have refused the spec.
pub fn build_policy(spec: &AutoScalerSpec, revision: u64) -> Result<Policy, InvalidValue> {
    if spec.poll_interval_seconds == 0 {
        return Err(InvalidValue {
            field: "pollIntervalSeconds".into(),
            value: "0".into(),
            expected: "a number from 5 to 3600",
        });
    }
    let build = |metric: &ScalingMetric| {
        let preset_behavior = spec.preset.map(|_| ScalingPreset::behavior(metric.type_));
        let spec_behavior = spec.behavior.clone().unwrap_or_default();
        let inherited = merge(spec_behavior, &preset_behavior.unwrap_or_default());
        build_metric(metric, &inherited)
    };
    Ok(Policy {
        revision,
        min_replicas: spec.min_replicas,
        max_replicas: spec.max_replicas,
        poll_interval: seconds(spec.poll_interval_seconds),
        metrics: spec.metrics.iter().map(build).collect::<Result<_, _>>()?,
        on_failure: spec.on_failure.map(|on_failure| {
            let OnFailure {
                floor_replicas,
                after_seconds,
            } = on_failure;
            FailureFloor {
                replicas: floor_replicas,
                after: seconds(after_seconds),
            }
        }),
        floor: None,
        // The spec has no field for this, so a workload above `maxReplicas` is not reduced while its metrics fail.
        converge: false,
        // This depends on the MetricProfiles, which the spec only names.
        has_unchecked_metric: false,
        paused_direction: spec.paused_direction.map(|direction| match direction {
            ScaleDirection::Up => Direction::Up,
            ScaleDirection::Down => Direction::Down,
        }),
        wake_from_zero: spec.wake_from_zero,
    })
}

/// Builds the policy of one metric. What its own `behavior` leaves out comes from `inherited`, and
/// then from the defaults of the crate `scaling`.
fn build_metric(
    metric: &ScalingMetric,
    inherited: &ScalingBehavior,
) -> Result<MetricPolicy, InvalidValue> {
    let invalid = |field: &str, value: &IntOrString, expected| InvalidValue {
        field: format!("{field} of the metric {}", metric.name),
        value: match value {
            IntOrString::Int(number) => number.to_string(),
            IntOrString::String(text) => format!("{text:?}"),
        },
        expected,
    };
    let target = &metric.target_per_replica;
    let target_per_replica = quantity::parse(target)
        .filter(|target| target.is_finite() && *target > 0.0)
        .ok_or_else(|| invalid("targetPerReplica", target, "a number above 0"))?;

    let ScalingBehavior {
        scale_up_max_step,
        scale_down_max_step,
        scale_up_max_per_window,
        scale_up_window_seconds,
        scale_down_max_per_window,
        scale_down_window_seconds,
        scale_up_stabilization_seconds,
        scale_down_stabilization_seconds,
        scale_down_min_interval_seconds,
        tolerance,
        headroom,
    } = merge(metric.behavior.clone().unwrap_or_default(), inherited);
    let amount = |field: &str, value: Option<IntOrString>, default: Amount| match value {
        None => Ok(default),
        Some(value) => parse_amount(&value).ok_or_else(|| {
            let expected = "a number or a percentage, such as 4 or \"10%\"";
            invalid(field, &value, expected)
        }),
    };
    let rate = |replicas: Option<u32>, window: Option<u32>| {
        replicas.map(|replicas| Rate {
            replicas,
            window: seconds(window.unwrap_or(DEFAULT_RATE_WINDOW_SECONDS)),
        })
    };
    let mut default = Behavior::default();
    if metric.type_ == MetricType::LeaseDemand {
        default.up.max_step = LEASE_DEMAND_UP_STEP;
    }
    let tolerance = tolerance.unwrap_or_default();
    let behavior = Behavior {
        up: DirectionBehavior {
            tolerance: tolerance.up.unwrap_or(default.up.tolerance),
            stabilization: scale_up_stabilization_seconds.map_or(default.up.stabilization, seconds),
            max_step: amount("scaleUpMaxStep", scale_up_max_step, default.up.max_step)?,
            max_rate: rate(scale_up_max_per_window, scale_up_window_seconds),
        },
        down: DirectionBehavior {
            tolerance: tolerance.down.unwrap_or(default.down.tolerance),
            stabilization: scale_down_stabilization_seconds
                .map_or(default.down.stabilization, seconds),
            max_step: amount(
                "scaleDownMaxStep",
                scale_down_max_step,
                default.down.max_step,
            )?,
            max_rate: rate(scale_down_max_per_window, scale_down_window_seconds),
        },
        scale_down_min_interval: scale_down_min_interval_seconds
            .map_or(default.scale_down_min_interval, seconds),
        headroom: amount("headroom", headroom, default.headroom)?,
    };
    Ok(MetricPolicy {
        target_per_replica,
        advisory: metric.advisory,
        behavior,
    })
}

/// Fills the fields that a behavior leaves out with those of `fallback`.
fn merge(own: ScalingBehavior, fallback: &ScalingBehavior) -> ScalingBehavior {
    let fallback = fallback.clone();
    let own_tolerance = own.tolerance.unwrap_or_default();
    let fallback_tolerance = fallback.tolerance.unwrap_or_default();
    // A limit and its window belong together, so both come from the same behavior.
    let (up_max, up_window) = match own.scale_up_max_per_window {
        Some(max) => (Some(max), own.scale_up_window_seconds),
        None => (
            fallback.scale_up_max_per_window,
            fallback.scale_up_window_seconds,
        ),
    };
    let (down_max, down_window) = match own.scale_down_max_per_window {
        Some(max) => (Some(max), own.scale_down_window_seconds),
        None => (
            fallback.scale_down_max_per_window,
            fallback.scale_down_window_seconds,
        ),
    };
    ScalingBehavior {
        scale_up_max_step: own.scale_up_max_step.or(fallback.scale_up_max_step),
        scale_down_max_step: own.scale_down_max_step.or(fallback.scale_down_max_step),
        scale_up_max_per_window: up_max,
        scale_up_window_seconds: up_window,
        scale_down_max_per_window: down_max,
        scale_down_window_seconds: down_window,
        scale_up_stabilization_seconds: own
            .scale_up_stabilization_seconds
            .or(fallback.scale_up_stabilization_seconds),
        scale_down_stabilization_seconds: own
            .scale_down_stabilization_seconds
            .or(fallback.scale_down_stabilization_seconds),
        scale_down_min_interval_seconds: own
            .scale_down_min_interval_seconds
            .or(fallback.scale_down_min_interval_seconds),
        tolerance: Some(Tolerance {
            up: own_tolerance.up.or(fallback_tolerance.up),
            down: own_tolerance.down.or(fallback_tolerance.down),
        }),
        headroom: own.headroom.or(fallback.headroom),
    }
}

fn parse_amount(value: &IntOrString) -> Option<Amount> {
    match value {
        IntOrString::Int(number) => u32::try_from(*number).ok().map(Amount::replicas),
        IntOrString::String(text) => {
            let percent = text.strip_suffix('%')?.parse().ok()?;
            Some(Amount::percent(percent))
        },
    }
}

fn seconds(seconds: u32) -> SignedDuration {
    SignedDuration::from_secs(i64::from(seconds))
}

/// The behavior to write into an AutoScaler for these settings. Values that equal the default are left out.
pub fn build_scaling_behavior(behavior: &Behavior) -> ScalingBehavior {
    let default = Behavior::default();
    let Behavior {
        up,
        down,
        scale_down_min_interval,
        headroom,
    } = behavior;
    let tolerance = Tolerance {
        up: changed_tolerance(up.tolerance, default.up.tolerance),
        down: changed_tolerance(down.tolerance, default.down.tolerance),
    };
    ScalingBehavior {
        scale_up_max_step: changed_amount(up.max_step, default.up.max_step),
        scale_down_max_step: changed_amount(down.max_step, default.down.max_step),
        scale_up_max_per_window: up.max_rate.map(|rate| rate.replicas),
        scale_up_window_seconds: changed_window(up.max_rate),
        scale_down_max_per_window: down.max_rate.map(|rate| rate.replicas),
        scale_down_window_seconds: changed_window(down.max_rate),
        scale_up_stabilization_seconds: changed_seconds(up.stabilization, default.up.stabilization),
        scale_down_stabilization_seconds: changed_seconds(
            down.stabilization,
            default.down.stabilization,
        ),
        scale_down_min_interval_seconds: changed_seconds(
            *scale_down_min_interval,
            default.scale_down_min_interval,
        ),
        tolerance: (tolerance != Tolerance::default()).then_some(tolerance),
        headroom: changed_amount(*headroom, default.headroom),
    }
}

/// The seconds to write for a duration. None if it equals the default.
fn changed_seconds(value: SignedDuration, default: SignedDuration) -> Option<u32> {
    if value == default {
        return None;
    }
    u32::try_from(value.as_secs()).ok()
}

/// The seconds to write for the window of a rate. None without a rate, or if it has the default window.
fn changed_window(rate: Option<Rate>) -> Option<u32> {
    changed_seconds(rate?.window, seconds(DEFAULT_RATE_WINDOW_SECONDS))
}

/// The number or the percentage to write for an amount. None if it equals the default. A manifest cannot have both, so the
/// percentage wins unless it is 0.
fn changed_amount(value: Amount, default: Amount) -> Option<IntOrString> {
    if value == default {
        None
    } else if value.percent == 0 {
        let replicas = i32::try_from(value.replicas).unwrap_or(i32::MAX);
        Some(IntOrString::Int(replicas))
    } else {
        Some(IntOrString::String(format!("{}%", value.percent)))
    }
}

/// The tolerance to write. None if it equals the default.
fn changed_tolerance(value: f64, default: f64) -> Option<f64> {
    value.total_cmp(&default).is_ne().then_some(value)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::autoscale::forecast::ScalingForecast;

    /// Builds a spec with one metric. `behavior` belongs to the spec, and `metric_behavior` and `target` to the metric.
    fn spec(behavior: &Value, metric_behavior: &Value, target: &Value) -> AutoScalerSpec {
        let spec = json!({
            "targetRef": {"name": "shop"},
            "minReplicas": 2,
            "maxReplicas": 20,
            "behavior": behavior,
            "metrics": [{
                "name": "load",
                "type": "Prometheus",
                "metricProfileRef": "shop",
                "targetPerReplica": target,
                "behavior": metric_behavior,
            }],
        });
        serde_json::from_value(spec).unwrap()
    }

    #[test]
    fn fields_that_are_left_out_have_the_documented_defaults() {
        let policy = build_policy(&spec(&json!({}), &json!({}), &json!("100")), 1).unwrap();
        let metric = &policy.metrics[0];
        assert_eq!(metric.behavior, Behavior::default());
        assert!((metric.target_per_replica - 100.0).abs() < 1e-9);
        assert_eq!(policy.poll_interval, SignedDuration::from_secs(15));
    }

    #[test]
    fn a_metric_overrides_single_fields_of_the_spec() {
        let spec = spec(
            &json!({
                "scaleUpMaxStep": 7,
                "scaleDownMaxStep": "30%",
                "tolerance": {"up": 0.1, "down": 0.2},
                "scaleUpMaxPerWindow": 9,
                "scaleUpWindowSeconds": 90,
            }),
            &json!({
                "scaleUpMaxStep": "50%",
                "tolerance": {"up": 0.3},
                "scaleUpMaxPerWindow": 5,
                "headroom": 2,
            }),
            &json!(100),
        );
        let policy = build_policy(&spec, 1).unwrap();
        let mut expected = Behavior::default();
        expected.up.max_step = Amount::percent(50);
        expected.up.tolerance = 0.3;
        // The metric has its own limit, so it gets the default window and not the spec's 90 seconds.
        expected.up.max_rate = Some(Rate {
            replicas: 5,
            window: SignedDuration::from_secs(60),
        });
        expected.down.max_step = Amount::percent(30);
        expected.down.tolerance = 0.2;
        expected.headroom = Amount::replicas(2);
        assert_eq!(policy.metrics[0].behavior, expected);
    }

    #[test]
    fn a_preset_stands_for_the_documented_fields_and_written_ones_win() {
        let nothing = json!({});
        let with_preset = |behavior: &Value, metric_behavior: &Value| AutoScalerSpec {
            preset: Some(ScalingPreset::new(120)),
            ..spec(behavior, metric_behavior, &json!(100))
        };
        // Each row has the behavior of the spec, that of the metric, and the behavior that means the same without a preset.
        for (behavior, metric_behavior, expected) in [
            (
                &nothing,
                &nothing,
                json!({"scaleDownMaxStep": "100%", "scaleDownMinIntervalSeconds": 0, "tolerance": {"up": 0.05, "down": 0.1}}),
            ),
            (
                &json!({"scaleDownMaxStep": 3, "tolerance": {"up": 0}}),
                &json!({"scaleDownMinIntervalSeconds": 60}),
                json!({"scaleDownMaxStep": 3, "tolerance": {"down": 0.1}}),
            ),
        ] {
            let policy = build_policy(&with_preset(behavior, metric_behavior), 1);
            let written_out = spec(&expected, &nothing, &json!(100));
            assert_eq!(policy, build_policy(&written_out, 1), "{expected}");
        }

        // For the demand for leases, the preset has no tolerance upwards.
        let mut pool = with_preset(&nothing, &nothing);
        pool.metrics[0].type_ = MetricType::LeaseDemand;
        let up = build_policy(&pool, 1).unwrap().metrics[0].behavior.up;
        assert_eq!(up.tolerance.to_string(), "0");
    }

    #[test]
    fn a_preset_has_a_forecast_unless_one_is_written() {
        // Each row has the preset's `readyAfterSeconds`, the `lookAheadSeconds` in the spec, and the resulting look-ahead.
        // A preset adds 30 seconds for the delay of the metrics, but looks at most 1800 seconds ahead.
        for (ready_after, written, expected) in [
            (None, None, None),
            (Some(120), None, Some(150)),
            (Some(1800), None, Some(1800)),
            (Some(120), Some(60), Some(60)),
        ] {
            let spec = AutoScalerSpec {
                preset: ready_after.map(ScalingPreset::new),
                forecast: written.map(ScalingForecast::new),
                ..spec(&json!({}), &json!({}), &json!(100))
            };
            assert_eq!(
                spec.effective_forecast(),
                expected.map(ScalingForecast::new)
            );
        }
    }

    #[test]
    fn invalid_values_are_refused_with_their_field() {
        for (behavior, target, message) in [
            (
                json!({}),
                json!("0"),
                "targetPerReplica of the metric load is \"0\": write a number above 0",
            ),
            (
                json!({"scaleUpMaxStep": "many"}),
                json!(1),
                "scaleUpMaxStep of the metric load is \"many\": write a number or a percentage, such as 4 or \"10%\"",
            ),
        ] {
            let error = build_policy(&spec(&json!({}), &behavior, &target), 1).unwrap_err();
            assert_eq!(error.to_string(), message);
        }
    }

    #[test]
    fn described_behavior_gives_the_same_settings_again() {
        let mut behavior = Behavior::default();
        behavior.up.tolerance = 0.02;
        behavior.up.max_step = Amount::percent(1000);
        behavior.down.stabilization = SignedDuration::from_secs(90);
        behavior.down.max_step = Amount::replicas(3);
        behavior.scale_down_min_interval = SignedDuration::ZERO;
        behavior.headroom = Amount::percent(12);
        for behavior in [behavior, Behavior::default()] {
            let described = serde_json::to_value(build_scaling_behavior(&behavior)).unwrap();
            let policy = build_policy(&spec(&described, &json!({}), &json!(1)), 1).unwrap();
            assert_eq!(policy.metrics[0].behavior, behavior, "{described}");
        }
        let default = serde_json::to_value(build_scaling_behavior(&Behavior::default())).unwrap();
        assert_eq!(default, json!({}));
    }
}
