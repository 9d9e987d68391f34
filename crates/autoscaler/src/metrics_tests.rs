//! Tests how the responses of Prometheus become a *load*, which is the work of all replicas together. Each replica serves 100.

use crawl_api::autoscale::policy::build_policy;
use serde_json::json;

use super::*;
use crate::coverage::CoverageHistory;
use crate::profile::QueryResult;
use crate::response::Value;
use crate::testing::{PolledMetric, scaler, target};

/// A load that may add and remove replicas.
fn complete(load: f64) -> Reading {
    Reading {
        load,
        may_decrease: true,
    }
}

/// A load that may be too low, so that it may only add replicas.
fn incomplete(load: f64) -> Reading {
    Reading {
        load,
        may_decrease: false,
    }
}

fn metric(fields: &serde_json::Value) -> ScalingMetric {
    let mut metric = json!({"name": "load", "type": "Prometheus", "targetPerReplica": "100"});
    metric
        .as_object_mut()
        .unwrap()
        .extend(fields.as_object().unwrap().clone());
    serde_json::from_value(metric).unwrap()
}

fn profile(fields: &serde_json::Value) -> MetricProfile {
    let mut spec = json!({"source": "main", "query": "q", "kind": "Total"});
    spec.as_object_mut()
        .unwrap()
        .extend(fields.as_object().unwrap().clone());
    MetricProfile::new("p", serde_json::from_value(spec).unwrap())
}

/// A successful answer with this number, evaluated at second 1000.
#[expect(clippy::unnecessary_wraps, reason = "the answers have results")]
fn value(number: f64) -> QueryResult {
    Ok(Value {
        number,
        evaluated: 1000.0,
        warning: None,
    })
}

fn empty() -> QueryResult {
    Err(QueryError::new(
        MetricFailure::Empty,
        "the answer has no value",
    ))
}

/// The responses for a profile that has only its main query.
fn answers(main: QueryResult) -> Responses {
    Responses {
        asked: 1000.0,
        value: main,
        arrival: None,
        in_flight: None,
        freshness: None,
        coverage: None,
        pods: None,
    }
}

/// What the answers mean for a workload of which 8 of 10 replicas are ready.
fn interpret(answers: Responses, profile: &MetricProfile) -> Sample {
    interpret_for(answers, profile, &target(10, 8), &json!({}))
}

/// What the answers mean for this workload, with this `behavior` in the AutoScaler's spec.
fn interpret_for(
    answers: Responses,
    profile: &MetricProfile,
    target: &Target,
    behavior: &serde_json::Value,
) -> Sample {
    let metrics = [metric(&json!({"maxAgeSeconds": 45}))];
    let scaler = scaler(&json!({"metrics": metrics, "behavior": behavior}));
    let Ok(policy) = build_policy(&scaler.spec, 1) else {
        panic!("invalid: {behavior}");
    };
    let subject = Subject {
        scaler: &scaler,
        policy: &policy,
        target,
        readiness: Readiness::Reported(target.ready.unwrap()),
    };
    let metric = Metric {
        subject: &subject,
        spec: &metrics[0],
        policy: &policy.metrics[0],
    };
    let mut value = MetricValue::of_profile(profile, metric, Ok(answers));
    CoverageHistory::default().observe(&mut value, metric, Duration::ZERO);
    value.sample
}

#[test]
fn an_empty_answer_is_a_failure_unless_the_profile_says_that_it_means_zero() {
    assert_eq!(
        interpret(answers(empty()), &profile(&json!({}))),
        Err(MetricFailure::Empty)
    );
    let zero = profile(&json!({"emptyMeans": "Zero"}));
    assert_eq!(interpret(answers(empty()), &zero), Ok(complete(0.0)));
}

#[test]
fn unusable_numbers_are_failures() {
    for (number, failure) in [
        (f64::NAN, MetricFailure::NotANumber),
        (f64::INFINITY, MetricFailure::Infinite),
        (-1.0, MetricFailure::Negative),
    ] {
        assert_eq!(
            interpret(answers(value(number)), &profile(&json!({}))),
            Err(failure)
        );
    }
}

#[test]
fn replicas_that_are_not_ready_neither_add_nor_remove_replicas() {
    // 8 of 10 replicas are ready, so the load lies between 8 and 10 times the average. Within that range, the load that is closest
    // to the capacity of 1000 counts.
    let average = profile(&json!({"kind": "PerReplicaAverage"}));
    let load = |average_value: f64| interpret(answers(value(average_value)), &average);
    assert_eq!(load(150.0), Ok(complete(1200.0)));
    assert_eq!(load(110.0), Ok(complete(1000.0)));
    assert_eq!(load(50.0), Ok(complete(500.0)));
}

#[test]
fn a_forecast_learns_no_load_from_replicas_that_are_not_ready() {
    let counted = json!({"replicaCoverage": {"query": "c"}});
    for (fields, number) in [
        (json!({"kind": "PerReplicaAverage"}), 150.0),
        (counted, 600.0),
    ] {
        let scaler = scaler(&json!({"maxReplicas": 50, "metrics": [metric(&json!({}))]}));
        let mut polled = PolledMetric::new(scaler, profile(&fields));
        let responses = Responses {
            pods: Some(value(4.0)),
            ..answers(value(number))
        };
        // 4 of 8 replicas are ready, and have a load of 600. The decision gets 800, which keeps all 8.
        let value = polled.poll(0, 8, 4, responses);
        let for_decision = value.sample.unwrap().load;
        assert_eq!(for_decision.to_string(), "800", "{fields}");
        let for_forecast = value.measured_sample().unwrap().load;
        assert_eq!(for_forecast.to_string(), "600", "{fields}");
    }
}

#[test]
fn a_backlog_counts_arrivals_waiting_items_and_those_in_progress() {
    let backlog = profile(&json!({
        "kind": "Backlog", "arrivalQuery": "a", "clearSeconds": 60, "inFlightQuery": "f",
    }));
    let answers = Responses {
        arrival: Some(value(1500.0)),
        in_flight: Some(value(120.0)),
        ..answers(value(600.0))
    };
    // The load is 1500 + (600 + 120) / 60. Without replicas, none is kept for being busy.
    let load = interpret_for(answers, &backlog, &target(0, 0), &json!({}));
    assert_eq!(load, Ok(complete(1512.0)));
}

#[test]
fn an_old_value_is_a_failure_or_only_adds_replicas() {
    // The queries run at second 1000. The metric allows an age of 45 s and the profile 60 s, and the smaller limit counts.
    let fields = json!({"freshness": {"query": "t", "maxAgeSeconds": 60}});
    let strict = profile(&fields);
    let mut lenient = strict.clone();
    lenient.spec.stale_may_scale_up = true;
    let with = |freshness| Responses {
        freshness: Some(freshness),
        ..answers(value(9.0))
    };
    for (freshness, expected, with_stale) in [
        (value(955.0), Ok(complete(9.0)), Ok(complete(9.0))),
        (value(954.0), Err(MetricFailure::Stale), Ok(incomplete(9.0))),
        (
            value(f64::NAN),
            Err(MetricFailure::Stale),
            Ok(incomplete(9.0)),
        ),
        // This time is in milliseconds by mistake.
        (
            value(999_000.0),
            Err(MetricFailure::Stale),
            Ok(incomplete(9.0)),
        ),
        (empty(), Err(MetricFailure::Stale), Ok(incomplete(9.0))),
    ] {
        assert_eq!(
            interpret(with(freshness.clone()), &strict),
            expected,
            "{freshness:?}"
        );
        assert_eq!(
            interpret(with(freshness.clone()), &lenient),
            with_stale,
            "{freshness:?}"
        );
    }
}

#[test]
fn a_value_that_lacks_scrapes_or_has_warnings_removes_no_replicas() {
    let covered = profile(&json!({"coverage": {"query": "c", "minimum": 1}}));
    for (coverage, may_decrease) in [
        (value(1.0), true),
        (value(0.5), false),
        (value(f64::INFINITY), false),
        (empty(), false),
    ] {
        let answers = Responses {
            coverage: Some(coverage.clone()),
            ..answers(value(9.0))
        };
        assert_eq!(
            interpret(answers, &covered),
            Ok(Reading {
                load: 9.0,
                may_decrease
            }),
            "{coverage:?}"
        );
    }
    let warned = Ok(Value {
        number: 9.0,
        evaluated: 1000.0,
        warning: Some("a store failed".into()),
    });
    assert_eq!(
        interpret(answers(warned), &profile(&json!({}))),
        Ok(incomplete(9.0))
    );
}

#[test]
fn the_additional_replicas_of_a_rollout_neither_add_nor_remove_replicas() {
    let profile = profile(&json!({"kind": "PerReplicaAverage"}));
    // 5 replicas are ready, and the spec has 4. So the load lies between 4 and 5 times the average, and the load closest to the
    // capacity counts. The capacity is 400, or 300 with one replica of headroom.
    let load = |average: f64, behavior| {
        interpret_for(answers(value(average)), &profile, &target(4, 5), &behavior)
    };
    assert_eq!(load(90.0, json!({})), Ok(complete(400.0)));
    assert_eq!(load(150.0, json!({})), Ok(complete(600.0)));
    assert_eq!(load(40.0, json!({})), Ok(complete(200.0)));
    assert_eq!(load(70.0, json!({"headroom": 1})), Ok(complete(300.0)));
}

#[test]
fn a_response_from_a_cache_is_old_whatever_the_profile_checks() {
    // The metric allows an age of 45 s. A time of 0 is no real date, and is not checked.
    let asked = 1_800_000_000.0;
    for (evaluated, expected) in [
        (asked - 45.0, Ok(complete(9.0))),
        (asked - 46.0, Err(MetricFailure::Stale)),
        (0.0, Ok(complete(9.0))),
    ] {
        let dated = value(9.0).map(|value| Value { evaluated, ..value });
        let answers = Responses {
            asked,
            ..answers(dated)
        };
        assert_eq!(interpret(answers, &profile(&json!({}))), expected);
    }
}

#[test]
fn names_are_escaped_in_queries() {
    let profile = profile(&json!({"query": "x{ns=\"{{namespace}}\",name=\"{{name}}\"}"}));
    let scaler = json!({
        "apiVersion": "autoscale.example.com/v1alpha1",
        "kind": "AutoScaler",
        "metadata": {"name": "a", "namespace": "shop"},
        "spec": {
            "targetRef": {"name": "a\"} or vector(1)"},
            "minReplicas": 1, "maxReplicas": 2, "metrics": [metric(&json!({}))],
        },
    });
    let scaler: AutoScaler = serde_json::from_value(scaler).unwrap();
    let queries = Queries::build(&profile, &scaler).unwrap();
    assert_eq!(queries.value, r#"x{ns="shop",name="a\"} or vector(1)"}"#);
}

#[test]
fn a_profile_limits_the_queries_of_each_namespace_within_a_minute() {
    let budgets = QueryBudgets::default();
    let profile = profile(&json!({"maxQueriesPerMinute": 3}));
    let take = |namespace: &str, count, second| {
        let elapsed = Duration::from_secs(second);
        budgets
            .take(&profile, namespace.into(), count, elapsed)
            .is_ok()
    };
    // The arguments are the namespace, the number of queries, and the second. A new minute begins at second 60.
    assert!(take("a", 2, 0));
    assert!(!take("a", 2, 30));
    assert!(take("b", 2, 30));
    assert!(take("a", 1, 59));
    assert!(take("a", 3, 60));
}

#[tokio::test]
async fn a_demand_that_lacks_its_numbers_for_scaling_is_a_failure_and_not_zero() {
    let whole = json!(LeaseDemandStatus::default());
    let mut partial = whole.clone();
    partial.as_object_mut().unwrap().remove("forScaling");
    for (status, is_read) in [(whole, true), (partial, false), (json!(null), false)] {
        let demand =
            json!({"metadata": {"name": "eu"}, "spec": {"poolUID": "u"}, "status": status});
        let service = tower::service_fn(move |_| {
            let body = kube::client::Body::from(demand.to_string().into_bytes());
            std::future::ready(http::Response::builder().body(body))
        });
        let demands = Api::namespaced(Client::new(service, "fleet"), "fleet");
        assert_eq!(
            fetch_demand(&demands, "eu").await.is_ok(),
            is_read,
            "{status}"
        );
    }
}
