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
/// The default of an HPA for `scaleUp.stabilizationWindowSeconds`.
const HPA_UP_WINDOW_SECONDS: u32 = 0;
/// The default of an HPA for `scaleDown.stabilizationWindowSeconds`.
const HPA_DOWN_WINDOW_SECONDS: u32 = 300;
/// The largest step that an AutoScaler accepts, in replicas.
const MAX_STEP_REPLICAS: i32 = 1000;
/// The largest steps that an AutoScaler accepts, in percent.
const MAX_UP_PERCENT: i32 = 1000;
const MAX_DOWN_PERCENT: i32 = 100;

/// A policy that the API server fills in if the HPA has none. Its period is [`POLL_SECONDS`].
struct DefaultPolicy {
    type_: &'static str,
    value: i32,
}

const DEFAULT_UP_POLICIES: [DefaultPolicy; 2] = [
    DefaultPolicy {
        type_: "Pods",
        value: 4,
    },
    DefaultPolicy {
        type_: "Percent",
        value: 100,
    },
];
const DEFAULT_DOWN_POLICIES: [DefaultPolicy; 1] = [DefaultPolicy {
    type_: "Percent",
    value: 100,
}];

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
    pause_disabled_directions(&up, &down, spec);

    let tolerance = Tolerance {
        up: convert_tolerance(&up, "scaleUp", notes),
        down: convert_tolerance(&down, "scaleDown", notes),
    };
    let mut behavior = ScalingBehavior {
        scale_up_stabilization_seconds: changed_window(&up, HPA_UP_WINDOW_SECONDS),
        scale_down_stabilization_seconds: convert_down_window(&down, least_window, notes),
        tolerance: (tolerance != Tolerance::default()).then_some(tolerance),
        ..ScalingBehavior::default()
    };
    if let Some(policy) = single_policy(&up, "scaleUp", &DEFAULT_UP_POLICIES, notes) {
        apply_up_policy(policy, &mut behavior, notes);
    }
    if let Some(policy) = single_policy(&down, "scaleDown", &DEFAULT_DOWN_POLICIES, notes) {
        apply_down_policy(policy, &mut behavior, notes);
    }

    note_different_defaults(&behavior, tolerance, notes);
    if behavior != ScalingBehavior::default() {
        spec["behavior"] = json!(behavior);
    }
}

/// Pauses the AutoScaler in each direction that the HPA has disabled.
fn pause_disabled_directions(up: &HPAScalingRules, down: &HPAScalingRules, spec: &mut Value) {
    let is_disabled = |rules: &HPAScalingRules| rules.select_policy.as_deref() == Some("Disabled");
    match (is_disabled(up), is_disabled(down)) {
        (true, true) => spec["paused"] = json!(true),
        (true, false) => spec["pausedDirection"] = json!("Up"),
        (false, true) => spec["pausedDirection"] = json!("Down"),
        (false, false) => {},
    }
}

/// Returns the tolerance of one direction, if the HPA has one.
fn convert_tolerance(
    rules: &HPAScalingRules,
    direction: &str,
    notes: &mut Vec<String>,
) -> Option<f64> {
    let text = rules.tolerance.clone()?.0;
    let tolerance = quantity::parse(&IntOrString::String(text))?;
    if tolerance > 1.0 {
        notes.push(format!(
            "{direction}: the tolerance is 1 instead of {tolerance}, the most that an AutoScaler allows"
        ));
    }
    Some(tolerance.min(1.0))
}

/// The stabilization window in seconds, or `None` if it is the HPA's default.
fn changed_window(rules: &HPAScalingRules, default_seconds: u32) -> Option<u32> {
    let seconds = u32::try_from(rules.stabilization_window_seconds?).ok()?;
    (seconds != default_seconds).then_some(seconds)
}

/// Returns the scale-down window if the HPA has changed it, raised to at least `least_window`.
fn convert_down_window(
    down: &HPAScalingRules,
    least_window: u32,
    notes: &mut Vec<String>,
) -> Option<u32> {
    let seconds = changed_window(down, HPA_DOWN_WINDOW_SECONDS)?;
    if seconds < least_window {
        notes.push(format!(
            "scaleDown: the stabilization window is {least_window} s instead of {seconds} s. When samples stop arriving, \
             rate() falls before they count as stale"
        ));
    }
    Some(seconds.max(least_window))
}

/// Sets the limits for adding replicas. For a period of several polls, an AutoScaler can limit only
/// a number of pods, and no percentage.
fn apply_up_policy(
    policy: &HPAScalingPolicy,
    behavior: &mut ScalingBehavior,
    notes: &mut Vec<String>,
) {
    let spans_several_polls = policy.period_seconds > POLL_SECONDS;
    if spans_several_polls && policy.type_ == "Percent" {
        notes.push(format!(
            "scaleUp: an AutoScaler cannot limit the replicas to {} % within {} s. It has scaleUpMaxStep for each \
             poll, and scaleUpMaxPerWindow for a number of replicas",
            policy.value, policy.period_seconds
        ));
        return;
    }
    behavior.scale_up_max_step = Some(step(policy, "scaleUp", MAX_UP_PERCENT, notes));
    if spans_several_polls && policy.type_ == "Pods" {
        behavior.scale_up_max_per_window = u32::try_from(policy.value.min(MAX_STEP_REPLICAS)).ok();
        behavior.scale_up_window_seconds = u32::try_from(policy.period_seconds).ok();
    }
}

/// Sets the limits for removing replicas. A period of several polls becomes the pause between two
/// steps.
fn apply_down_policy(
    policy: &HPAScalingPolicy,
    behavior: &mut ScalingBehavior,
    notes: &mut Vec<String>,
) {
    behavior.scale_down_max_step = Some(step(policy, "scaleDown", MAX_DOWN_PERCENT, notes));
    let spans_several_polls = policy.period_seconds > POLL_SECONDS;
    let interval = if spans_several_polls {
        policy.period_seconds
    } else {
        0
    };
    behavior.scale_down_min_interval_seconds = u32::try_from(interval).ok();
}

/// Adds a note that names the fields which are not set, and whose defaults are not those of an HPA.
fn note_different_defaults(
    behavior: &ScalingBehavior,
    tolerance: Tolerance,
    notes: &mut Vec<String>,
) {
    let mut differences = Vec::new();
    if behavior.scale_down_max_step.is_none() {
        differences.push("scaleDownMaxStep (HPA: 100%)");
    }
    if behavior.scale_down_min_interval_seconds.is_none() {
        differences.push("scaleDownMinIntervalSeconds (HPA: 0)");
    }
    if tolerance.up.is_none() {
        differences.push("tolerance.up (HPA: 0.1)");
    }
    if tolerance.down.is_none() {
        differences.push("tolerance.down (HPA: 0.1)");
    }
    if !differences.is_empty() {
        notes.push(format!(
            "these fields of behavior keep the defaults of an AutoScaler, which differ from those of an HPA: {}",
            differences.join(", ")
        ));
    }
}

/// Whether the `policies` are all of the `defaults`, and no others.
fn are_defaults(policies: &[HPAScalingPolicy], defaults: &[DefaultPolicy]) -> bool {
    let is_same = |policy: &HPAScalingPolicy, default: &DefaultPolicy| {
        policy.type_ == default.type_
            && policy.value == default.value
            && policy.period_seconds == POLL_SECONDS
    };
    let has_each_default = defaults
        .iter()
        .all(|default| policies.iter().any(|policy| is_same(policy, default)));
    let has_only_defaults = policies
        .iter()
        .all(|policy| defaults.iter().any(|default| is_same(policy, default)));
    has_each_default && has_only_defaults
}

/// Returns the HPA's one policy for a direction. Returns `None` if the HPA has the default
/// policies, or several of its own, which an AutoScaler cannot express.
fn single_policy<'a>(
    rules: &'a HPAScalingRules,
    direction: &str,
    defaults: &[DefaultPolicy],
    notes: &mut Vec<String>,
) -> Option<&'a HPAScalingPolicy> {
    let policies = rules.policies.as_deref().unwrap_or_default();
    let select = rules.select_policy.as_deref().unwrap_or("Max");
    let selects_smallest_change = select == "Min" && policies.len() > 1;
    if are_defaults(policies, defaults) && !selects_smallest_change {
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
            let descriptions: Vec<_> = policies.iter().map(describe).collect();
            notes.push(format!(
                "{direction}: the HPA has several policies ({select} of {}), and an AutoScaler one limit, so they are left \
                 out. Set {direction}MaxStep and {direction}MaxPerWindow, if the defaults do not suit you",
                descriptions.join(", ")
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
