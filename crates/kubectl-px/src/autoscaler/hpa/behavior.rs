//! Converts the `behavior` of a HorizontalPodAutoscaler (HPA) into that of an AutoScaler. For each
//! setting that has no equivalent, the user gets a note.

use crawl_api::autoscale::behavior::{ScalingBehavior, Tolerance};
use crawl_api::autoscale::quantity;
use k8s_openapi::api::autoscaling::v2::{
    HPAScalingPolicy, HPAScalingRules, HorizontalPodAutoscaler,
};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde_json::{Value, json};

/// The time between two decisions of an HPA, which is also the default of an AutoScaler.
const POLL_SECONDS: i32 = 15;
/// The default of an HPA for `scaleDown.stabilizationWindowSeconds`.
const HPA_DOWN_WINDOW_SECONDS: u32 = 300;
/// The largest step that an AutoScaler accepts, in replicas.
const MAX_STEP_REPLICAS: i32 = 1000;
/// The largest steps that an AutoScaler accepts, in percent.
const MAX_UP_PERCENT: i32 = 1000;
const MAX_DOWN_PERCENT: i32 = 100;

/// Copies into the AutoScaler's `spec` each setting that the HPA has changed from its defaults. All
/// other fields keep the defaults of an AutoScaler. `least_window` is the shortest scale-down
/// window that is safe with the queries, in seconds.
pub(super) fn add_behavior(
    hpa: &HorizontalPodAutoscaler,
    least_window: u32,
    spec: &mut Value,
    notes: &mut Vec<String>,
) {
    let rules = hpa.spec.behavior.clone().unwrap_or_default();
    let up = rules.scale_up.unwrap_or_default();
    let down = rules.scale_down.unwrap_or_default();
    let is_disabled = |rules: &HPAScalingRules| rules.select_policy.as_deref() == Some("Disabled");
    match (is_disabled(&up), is_disabled(&down)) {
        (true, true) => spec["paused"] = json!(true),
        (true, false) => spec["pausedDirection"] = json!("Up"),
        (false, true) => spec["pausedDirection"] = json!("Down"),
        (false, false) => {},
    }
    // The stabilization window in seconds, or `None` if it is the HPA's default.
    let window = |rules: &HPAScalingRules, default: u32| {
        let seconds = rules.stabilization_window_seconds?;
        u32::try_from(seconds)
            .ok()
            .filter(|seconds| *seconds != default)
    };
    let mut convert_tolerance = |direction: &str, rules: &HPAScalingRules| {
        let tolerance = quantity::parse(&IntOrString::String(rules.tolerance.clone()?.0))?;
        if tolerance > 1.0 {
            notes.push(format!("{direction}: the tolerance is 1 instead of {tolerance}, the most that an AutoScaler allows"));
        }
        Some(tolerance.min(1.0))
    };
    let tolerance = Tolerance {
        up: convert_tolerance("scaleUp", &up),
        down: convert_tolerance("scaleDown", &down),
    };
    let down_window = window(&down, HPA_DOWN_WINDOW_SECONDS);
    if let Some(seconds) = down_window.filter(|seconds| *seconds < least_window) {
        notes.push(format!(
            "scaleDown: the stabilization window is {least_window} s instead of {seconds} s. When samples stop arriving, \
             rate() falls before they count as stale"
        ));
    }
    let mut behavior = ScalingBehavior {
        scale_up_stabilization_seconds: window(&up, 0),
        scale_down_stabilization_seconds: down_window.map(|seconds| seconds.max(least_window)),
        tolerance: (tolerance != Tolerance::default()).then_some(tolerance),
        ..ScalingBehavior::default()
    };
    // The default policies of an HPA, each as its type, its value and its period.
    let default_up = [("Pods", 4, POLL_SECONDS), ("Percent", 100, POLL_SECONDS)];
    if let Some(policy) = single_policy(&up, "scaleUp", &default_up, notes) {
        let spans_several_polls = policy.period_seconds > POLL_SECONDS;
        if spans_several_polls && policy.type_ == "Percent" {
            notes.push(format!(
                "scaleUp: an AutoScaler cannot limit the replicas to {} % within {} s. It has scaleUpMaxStep for each \
                 poll, and scaleUpMaxPerWindow for a number of replicas",
                policy.value, policy.period_seconds
            ));
        } else {
            behavior.scale_up_max_step = Some(step(policy, "scaleUp", MAX_UP_PERCENT, notes));
        }
        if spans_several_polls && policy.type_ == "Pods" {
            behavior.scale_up_max_per_window =
                u32::try_from(policy.value.min(MAX_STEP_REPLICAS)).ok();
            behavior.scale_up_window_seconds = u32::try_from(policy.period_seconds).ok();
        }
    }
    let default_down = [("Percent", 100, POLL_SECONDS)];
    if let Some(policy) = single_policy(&down, "scaleDown", &default_down, notes) {
        behavior.scale_down_max_step = Some(step(policy, "scaleDown", MAX_DOWN_PERCENT, notes));
        let spans_several_polls = policy.period_seconds > POLL_SECONDS;
        let interval = if spans_several_polls {
            policy.period_seconds
        } else {
            0
        };
        behavior.scale_down_min_interval_seconds = u32::try_from(interval).ok();
    }
    note_different_defaults(&behavior, tolerance, notes);
    if behavior != ScalingBehavior::default() {
        spec["behavior"] = json!(behavior);
    }
}

/// Adds a note that names the fields which are not set, and whose defaults are not those of an HPA.
fn note_different_defaults(
    behavior: &ScalingBehavior,
    tolerance: Tolerance,
    notes: &mut Vec<String>,
) {
    let fields = [
        (
            behavior.scale_down_max_step.is_none(),
            "scaleDownMaxStep (HPA: 100%)",
        ),
        (
            behavior.scale_down_min_interval_seconds.is_none(),
            "scaleDownMinIntervalSeconds (HPA: 0)",
        ),
        (tolerance.up.is_none(), "tolerance.up (HPA: 0.1)"),
        (tolerance.down.is_none(), "tolerance.down (HPA: 0.1)"),
    ];
    let differences: Vec<_> = fields
        .iter()
        .filter_map(|(differs, field)| differs.then_some(*field))
        .collect();
    if !differences.is_empty() {
        notes.push(format!(
            "these fields of behavior keep the defaults of an AutoScaler, which differ from those of an HPA: {}",
            differences.join(", ")
        ));
    }
}

/// Returns the HPA's one policy for a direction. Returns `None` if the HPA has the default
/// policies, or several of its own, which an AutoScaler cannot express. Each of the `defaults` is a
/// type, a value and a period in seconds.
fn single_policy<'a>(
    rules: &'a HPAScalingRules,
    direction: &str,
    defaults: &[(&str, i32, i32)],
    notes: &mut Vec<String>,
) -> Option<&'a HPAScalingPolicy> {
    let policies = rules.policies.as_deref().unwrap_or_default();
    let is_default = |policy: &HPAScalingPolicy| {
        defaults.contains(&(policy.type_.as_str(), policy.value, policy.period_seconds))
    };
    let select = rules.select_policy.as_deref().unwrap_or("Max");
    let selects_smallest_change = select == "Min" && policies.len() > 1;
    let has_each_default_type = defaults
        .iter()
        .all(|(kind, ..)| policies.iter().any(|policy| policy.type_ == *kind));
    let has_default_policies = has_each_default_type && policies.iter().all(is_default);
    if has_default_policies && !selects_smallest_change {
        return None;
    }
    match policies {
        [] => None,
        [policy] => Some(policy),
        _ => {
            let describe = |policy: &HPAScalingPolicy| {
                format!(
                    "{} {} in {} s",
                    policy.value, policy.type_, policy.period_seconds
                )
            };
            let policies: Vec<_> = policies.iter().map(describe).collect();
            notes.push(format!(
                "{direction}: the HPA has several policies ({select} of {}), and an AutoScaler one limit, so they are left \
                 out. Set {direction}MaxStep and {direction}MaxPerWindow, if the defaults do not suit you",
                policies.join(", ")
            ));
            None
        },
    }
}

/// The change that a policy allows, as a value of `scaleUpMaxStep` or `scaleDownMaxStep`.
fn step(
    policy: &HPAScalingPolicy,
    direction: &str,
    max_percent: i32,
    notes: &mut Vec<String>,
) -> IntOrString {
    let is_percent = policy.type_ == "Percent";
    let limit = if is_percent {
        max_percent
    } else {
        MAX_STEP_REPLICAS
    };
    let value = policy.value.min(limit);
    if value < policy.value {
        notes.push(format!(
            "{direction}: the limit is {value} {} instead of {}, the most that an AutoScaler allows",
            policy.type_, policy.value
        ));
    }
    if is_percent {
        IntOrString::String(format!("{value}%"))
    } else {
        IntOrString::Int(value)
    }
}
