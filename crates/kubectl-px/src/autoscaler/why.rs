//! `kubectl px autoscaler why`: explains the last decision of an AutoScaler in sentences. Its
//! status records what each metric asks for, and what each later *stage*, such as the bounds or the
//! step limits, has made of that number.

use crawl_api::autoscale::auto_scaler::{
    AutoScaler, AutoScalerStatus, LastDecision, MetricResult, PoolNeed, StageResult,
};
use crawl_api::autoscale::conditions as c;
use crawl_api::conditions::{find, is_true};
use crawl_api::lease::ProxyLease;
use crawl_api::text::single_line;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use runtime_kit::plural::{count, count_with};

use super::{waiting_leases, workload};
use crate::terminal::escape_control_characters;

/// Returns the whole output of the command. `pending` are the leases that wait for a proxy.
pub(crate) fn render(scaler: &AutoScaler, pending: &[ProxyLease], now: Timestamp) -> String {
    let status = scaler
        .status
        .as_ref()
        .filter(|status| status.observed_generation == scaler.metadata.generation);
    let Some(status) = status else {
        return "The operator has not seen the last change yet. If this stays, check that proxy-operator runs.\n"
            .to_owned();
    };
    let mut lines = vec![describe_workload(scaler, status)];
    if let Some(decision) = &status.last_decision {
        lines.extend(describe_decision(decision, &status.conditions));
    }
    lines.extend(describe_end_of_hold(status, now));

    let mut problems = Vec::new();
    for (cause, remedy) in status.conditions.iter().filter_map(describe_problem) {
        problems.push(match remedy {
            Some(remedy) => format!("{cause}\n-> {remedy}"),
            None => cause,
        });
    }
    problems.extend(waiting_leases::describe(scaler, pending));
    if !problems.is_empty() {
        lines.push("\nATTENTION".to_owned());
        lines.extend(problems);
    }
    escape_control_characters(&(lines.join("\n") + "\n"))
}

/// The lines of the section DECISION: what each metric asks for, and what the stages made of that.
fn describe_decision(decision: &LastDecision, conditions: &[Condition]) -> Vec<String> {
    let mut lines = vec![format!("\nDECISION since {}", decision.time.0)];
    for metric in &decision.metrics {
        lines.push(single_line(&describe_metric(metric)));
        if let Some(forecast) = &metric.forecast {
            lines.push(format!("Its forecast is {}.", forecast.message));
        }
    }
    // A true condition may have a remark. A false one is shown under ATTENTION.
    for type_ in [c::METRICS_AVAILABLE, c::METRICS_CHECKED] {
        if let Some(condition) = find(conditions, type_)
            && condition.status == "True"
            && !condition.message.is_empty()
        {
            lines.push(format!("Note: {}.", single_line(&condition.message)));
        }
    }
    lines.extend(describe_stages(decision));
    lines
}

/// Says when the *hold* ends, which is the reason why the replicas differ from what the metrics ask
/// for. Returns `None` unless that time is known and still ahead.
fn describe_end_of_hold(status: &AutoScalerStatus, now: Timestamp) -> Option<String> {
    let until = status.hold.as_ref()?.until.as_ref()?.0;
    if until <= now {
        return None;
    }
    let wait = SignedDuration::from_secs(until.duration_since(now).as_secs());
    Some(format!(
        "This lasts until {until}, for another {wait:#} at least."
    ))
}

/// The first line of the output: how many replicas the workload has, and how many it should have.
fn describe_workload(scaler: &AutoScaler, status: &AutoScalerStatus) -> String {
    let workload = workload(scaler);
    let spec = &scaler.spec;
    let Some(current) = status.target_replicas else {
        return format!("{workload} cannot be scaled.");
    };
    let ready = match status.ready_replicas.filter(|ready| *ready != current) {
        None => String::new(),
        Some(0) => "; none is ready yet".to_owned(),
        Some(ready) => format!("; {} ready", count_with(ready, "is", "are")),
    };
    let replicas = count(current, "replica");
    let served = find(&status.conditions, c::LEASES_SERVED);
    let leases_wait = served.is_some_and(|served| served.status == "False");
    let with_outcome = |outcome: &str| format!("{workload} has {replicas}{ready}. {outcome}");

    if spec.paused {
        return with_outcome("The AutoScaler is paused, so nothing changes.");
    }
    let Some(desired) = status.desired_replicas else {
        return with_outcome("The AutoScaler does not scale it.");
    };
    let has_desired = status.target_replicas == Some(desired);
    if has_desired && leases_wait {
        return with_outcome("Crawlers wait for proxies.");
    }
    if is_true(&status.conditions, c::OUT_OF_BOUNDS) {
        return with_outcome("This is outside of its bounds.");
    }
    if has_desired {
        let is_needed = status
            .recommended_replicas
            .is_none_or(|needed| needed == desired);
        if is_needed && status.hold.is_none() {
            return format!("{workload} has the {replicas} that it needs{ready}.");
        }
        return with_outcome("The AutoScaler keeps this number for now, for the reasons below.");
    }
    if spec.dry_run {
        return with_outcome(&format!(
            "It should have {desired}. This is a dry run, so nothing changes."
        ));
    }
    with_outcome(&format!("It should have {desired}."))
}

fn describe_metric(metric: &MetricResult) -> String {
    let MetricResult {
        name,
        value,
        need,
        recommended_replicas,
        failure,
        forecast: _,
    } = metric;
    let failure = failure.as_deref();
    let (Some(value), Some(recommended)) = (value, recommended_replicas) else {
        let failure = failure.unwrap_or("the operator does not say why");
        return format!("The metric {name} has no value: {failure}.");
    };
    let value = (value * 100.0).round() / 100.0;
    let recommended = count(recommended, "replica");
    match (need, failure) {
        (Some(PoolNeed { message, .. }), _) => {
            format!("The metric {name} needs {recommended}, because {message}.")
        },
        (None, None) => format!("The metric {name} is {value}. That needs {recommended}."),
        (None, Some(problem)) => {
            format!(
                "The metric {name} is {value}. That needs {recommended} or more, because {problem}."
            )
        },
    }
}

/// Returns a line for each stage that changed the result, or kept it from being changed.
fn describe_stages(decision: &LastDecision) -> Vec<String> {
    let mut last_replicas = None;
    let mut lines = Vec::new();
    for stage in &decision.stages {
        let StageResult {
            replicas, message, ..
        } = stage;
        let earlier = last_replicas;
        last_replicas = Some(*replicas);
        let Some(message) = message else {
            continue;
        };
        lines.push(match earlier {
            Some(earlier) if earlier != *replicas => {
                format!("{replicas} instead of {earlier}: {message}.")
            },
            Some(_) | None => format!("{replicas}: {message}."),
        });
    }
    lines
}

/// Returns the cause and its remedy, or `None` if the user need not do anything.
pub(crate) fn describe_problem(condition: &Condition) -> Option<(String, Option<&'static str>)> {
    let Condition {
        type_,
        status,
        reason,
        message,
        ..
    } = condition;
    let is_problem = match type_.as_str() {
        c::TARGET_AVAILABLE
        | c::METRICS_AVAILABLE
        | c::METRICS_CHECKED
        | c::ABLE_TO_SCALE
        | c::ABLE_TO_SCALE_TO_ZERO
        | c::FLOORS_VALID
        | c::LEASES_SERVED => status == "False",
        c::OUT_OF_BOUNDS => status == "True",
        // The stages of the decision already show the other limits.
        c::SCALING_LIMITED => reason == c::REASON_TARGET_CAPACITY,
        _ => false,
    };
    let cause = format!("{reason}: {}", single_line(message));
    is_problem.then(|| (cause, remedy(reason)))
}

/// What the user can do, unless the message of the condition says it.
fn remedy(reason: &str) -> Option<&'static str> {
    Some(match reason {
        c::REASON_TARGET_NOT_FOUND => {
            "create the workload. If another one is meant, create another AutoScaler: targetRef cannot be changed"
        },
        c::REASON_FORBIDDEN => {
            "grant the operator this permission, see config/rbac/autoscaler.yaml"
        },
        c::REASON_METRICS_PARTIALLY_UNAVAILABLE | c::REASON_ALL_METRICS_FAILED => {
            "run the query of the MetricProfile in Prometheus. Until the metric is back, no replicas are removed"
        },
        c::REASON_TARGET_CAPACITY => {
            "raise this limit. For a pool, see: kubectl px doctor --pool POOL"
        },
        c::REASON_SCALE_REFUSED => "allow the operator's change in this webhook, policy or quota",
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn render_status(spec: &Value, status: &Value) -> String {
        let mut scaler = json!({
            "apiVersion": "autoscale.example.com/v1alpha1",
            "kind": "AutoScaler",
            "metadata": {"name": "shop", "generation": 3},
            "spec": {
                "targetRef": {"name": "shop"},
                "minReplicas": 2,
                "maxReplicas": 20,
                "metrics": [],
            },
            "status": status,
        });
        let fields = spec.as_object().expect("an object").clone();
        scaler["spec"]
            .as_object_mut()
            .expect("an object")
            .extend(fields);
        let scaler = serde_json::from_value(scaler).expect("an AutoScaler");
        render(
            &scaler,
            &[],
            "2026-12-24T10:00:05Z".parse().expect("a time"),
        )
    }

    fn condition(type_: &str, status: &str, reason: &str, message: &str) -> Value {
        json!({
            "type": type_,
            "status": status,
            "reason": reason,
            "message": message,
            "lastTransitionTime": "2026-12-24T09:00:00Z",
        })
    }

    #[test]
    fn a_forecast_is_told_after_its_metric() {
        let forecast = json!({"state": "On", "value": 900, "message": "900 in 150 s"});
        let status = json!({
            "observedGeneration": 3,
            "lastDecision": {
                "time": "2026-12-24T10:00:00Z",
                "metrics": [{"name": "rate", "value": 300, "recommendedReplicas": 3, "forecast": forecast}],
                "stages": [
                    {"stage": "Largest", "replicas": 3},
                    {"stage": "Forecast", "replicas": 9, "reason": "Forecast", "message": "more is expected"},
                ],
            },
        });
        let text = render_status(&json!({}), &status);
        let expected = "That needs 3 replicas.\nIts forecast is 900 in 150 s.\n9 instead of 3: more is expected.\n";
        assert!(text.ends_with(expected), "{text}");
    }

    #[test]
    fn the_demand_of_a_pool_is_told_by_its_need() {
        let need = json!({"reason": "BusiestSite", "message": "2 leases are for one site"});
        let metric = json!({"name": "leases", "value": 2, "recommendedReplicas": 2, "need": need});
        let decision = json!({"time": "2026-12-24T10:00:00Z", "metrics": [metric]});
        let status = json!({"observedGeneration": 3, "lastDecision": decision});
        let text = render_status(&json!({}), &status);
        let expected = "The metric leases needs 2 replicas, because 2 leases are for one site.\n";
        assert!(text.ends_with(expected), "{text}");
    }

    #[test]
    fn a_decision_is_told_stage_by_stage() {
        let status = json!({
            "observedGeneration": 3,
            "targetReplicas": 6,
            "readyReplicas": 4,
            "recommendedReplicas": 12,
            "desiredReplicas": 10,
            "hold": {"reason": "ScaleUpStepLimited"},
            "lastDecision": {
                "time": "2026-12-24T10:00:00Z",
                "metrics": [
                    {"name": "request-rate", "value": 1180.404, "recommendedReplicas": 12},
                    {"name": "jobs", "failure": "the source did not answer in time"},
                ],
                "stages": [
                    {"stage": "Largest", "replicas": 12},
                    {
                        "stage": "Failures",
                        "replicas": 12,
                        "reason": "MetricsPartiallyUnavailable",
                        "message": "metrics are missing, so no replicas are removed",
                    },
                    {"stage": "Bounds", "replicas": 12},
                    {
                        "stage": "Steps",
                        "replicas": 10,
                        "reason": "ScaleUpStepLimited",
                        "message": "scaleUpMaxStep limits how many replicas are added at once",
                    },
                ],
            },
            "conditions": [
                condition("TargetAvailable", "True", "TargetFound", ""),
                condition("Degraded", "True", "MetricsPartiallyUnavailable", "nothing is removed"),
                condition(
                    "MetricsAvailable",
                    "False",
                    "MetricsPartiallyUnavailable",
                    "jobs: the source did not answer in time",
                ),
            ],
        });
        assert_eq!(
            render_status(&json!({}), &status),
            "Deployment shop has 6 replicas; 4 are ready. It should have 10.\n\
             \n\
             DECISION since 2026-12-24T10:00:00Z\n\
             The metric request-rate is 1180.4. That needs 12 replicas.\n\
             The metric jobs has no value: the source did not answer in time.\n\
             12: metrics are missing, so no replicas are removed.\n\
             10 instead of 12: scaleUpMaxStep limits how many replicas are added at once.\n\
             \n\
             ATTENTION\n\
             MetricsPartiallyUnavailable: jobs: the source did not answer in time\n\
             -> run the query of the MetricProfile in Prometheus. Until the metric is back, no replicas are removed\n"
        );
    }

    #[test]
    fn a_wait_says_when_it_ends() {
        let status = json!({
            "observedGeneration": 3,
            "targetReplicas": 6,
            "readyReplicas": 6,
            "desiredReplicas": 6,
            "hold": {"reason": "WindowIncomplete", "until": "2026-12-24T10:04:10Z"},
            "lastDecision": {
                "time": "2026-12-24T10:00:00Z",
                "metrics": [{
                    "name": "request-rate",
                    "value": 100.0,
                    "recommendedReplicas": 1,
                    "failure": "the last scrape is older than 45 s",
                }],
                "stages": [
                    {"stage": "Largest", "replicas": 1},
                    {
                        "stage": "Bounds",
                        "replicas": 2,
                        "reason": "TooFewReplicas",
                        "message": "the load needs fewer replicas than minReplicas",
                    },
                    {
                        "stage": "Stabilization",
                        "replicas": 6,
                        "reason": "WindowIncomplete",
                        "message": "the load was not observed for a full window yet",
                    },
                ],
            },
            "conditions": [condition("ScalingLimited", "True", "WindowIncomplete", "")],
        });
        assert_eq!(
            render_status(&json!({}), &status),
            "Deployment shop has 6 replicas. The AutoScaler keeps this number for now, for the reasons below.\n\
             \n\
             DECISION since 2026-12-24T10:00:00Z\n\
             The metric request-rate is 100. That needs 1 replica or more, because the last scrape is older than 45 s.\n\
             2 instead of 1: the load needs fewer replicas than minReplicas.\n\
             6 instead of 2: the load was not observed for a full window yet.\n\
             This lasts until 2026-12-24T10:04:10Z, for another 4m 5s at least.\n"
        );
    }

    #[test]
    fn the_first_line_says_why_the_replicas_differ_from_the_decision() {
        let found = json!({"observedGeneration": 3, "targetReplicas": 1, "desiredReplicas": 4});
        let missing = condition(
            "TargetAvailable",
            "False",
            "TargetNotFound",
            "there is none",
        );
        // Each row has fields of the spec, the status, and the start of the expected output. The
        // AutoScaler has the generation 3.
        for (spec, status, text) in [
            (
                json!({}),
                found.clone(),
                "Deployment shop has 1 replica. It should have 4.\n",
            ),
            (
                json!({}),
                json!({"observedGeneration": 3, "targetReplicas": 9, "readyReplicas": 0, "recommendedReplicas": 9, "desiredReplicas": 9}),
                "Deployment shop has the 9 replicas that it needs; none is ready yet.\n",
            ),
            (
                json!({"dryRun": true}),
                found.clone(),
                "Deployment shop has 1 replica. It should have 4. This is a dry run, so nothing changes.\n",
            ),
            (
                json!({"paused": true}),
                json!({"observedGeneration": 3, "targetReplicas": 1}),
                "Deployment shop has 1 replica. The AutoScaler is paused, so nothing changes.\n",
            ),
            (
                json!({}),
                json!({"observedGeneration": 3, "conditions": [missing]}),
                "Deployment shop cannot be scaled.\n\nATTENTION\nTargetNotFound: there is none\n-> create the workload.",
            ),
            (
                json!({}),
                json!({"observedGeneration": 3, "targetReplicas": 1, "desiredReplicas": 1, "conditions": [
                    condition("LeasesServed", "False", "AtSiteLimit", "more proxies would not help"),
                ]}),
                "Deployment shop has 1 replica. Crawlers wait for proxies.\n\nATTENTION\nAtSiteLimit: more proxies would not help\n",
            ),
            (
                json!({}),
                json!({"observedGeneration": 2, "targetReplicas": 1}),
                "The operator has not seen the last change yet.",
            ),
        ] {
            let rendered = render_status(&spec, &status);
            assert!(rendered.starts_with(text), "{status}: {rendered}");
        }
    }
}
