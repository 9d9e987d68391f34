//! Tests of what the answers of Prometheus and of the lease API mean for the replicas.

use serde_json::json;

use super::*;
use crate::autoscale::testing::target;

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

#[expect(clippy::unnecessary_wraps, reason = "the answers have results")]
fn value(number: f64) -> QueryResult {
    Ok(Value {
        number,
        evaluated: 1000.0,
        has_warnings: false,
    })
}

fn empty() -> QueryResult {
    Err(QueryError::new(Failure::Empty, "the answer has no value"))
}

fn answers(main: QueryResult) -> Answers {
    Answers {
        value: main,
        arrival: None,
        in_flight: None,
        freshness: None,
        coverage: None,
    }
}

/// The load and whether it may remove replicas.
fn interpret(answers: Answers, profile: &MetricProfile) -> Result<(f64, bool), Failure> {
    let result = answers.interpret(
        profile,
        &metric(&json!({"maxAgeSeconds": 45})),
        &target(10, 8),
    );
    let reading = result.map_err(|error| error.failure)?.sample?;
    Ok((reading.load, reading.may_decrease))
}

#[test]
fn an_empty_answer_is_a_failure_unless_the_profile_says_that_it_means_zero() {
    assert_eq!(
        interpret(answers(empty()), &profile(&json!({}))),
        Err(Failure::Empty)
    );
    let zero = profile(&json!({"emptyMeans": "Zero"}));
    assert_eq!(interpret(answers(empty()), &zero), Ok((0.0, true)));
}

#[test]
fn unusable_numbers_are_failures() {
    for (number, failure) in [
        (f64::NAN, Failure::NotANumber),
        (f64::INFINITY, Failure::Infinite),
        (-1.0, Failure::Negative),
    ] {
        assert_eq!(
            interpret(answers(value(number)), &profile(&json!({}))),
            Err(failure)
        );
    }
}

#[test]
fn replicas_that_are_not_ready_neither_add_nor_remove_replicas() {
    // 8 of 10 replicas are ready.
    let average = profile(&json!({"kind": "PerReplicaAverage"}));
    let load = |average_value: f64| interpret(answers(value(average_value)), &average);
    assert_eq!(load(150.0), Ok((1200.0, true)));
    assert_eq!(load(110.0), Ok((1000.0, true)));
    assert_eq!(load(50.0), Ok((500.0, true)));
}

#[test]
fn a_backlog_counts_arrivals_waiting_items_and_those_in_progress() {
    let backlog = profile(&json!({
        "kind": "Backlog", "arrivalQuery": "a", "clearSeconds": 60, "inFlightQuery": "f",
    }));
    let answers = Answers {
        arrival: Some(value(5.0)),
        in_flight: Some(value(120.0)),
        ..answers(value(600.0))
    };
    assert_eq!(interpret(answers, &backlog), Ok((17.0, true)));
}

#[test]
fn an_old_value_is_a_failure_or_only_adds_replicas() {
    // The metric allows 45 s, the profile 60 s. The smaller one counts.
    let fields = json!({"freshness": {"query": "t", "maxAgeSeconds": 60}});
    let strict = profile(&fields);
    let mut lenient = strict.clone();
    lenient.spec.stale_may_scale_up = true;
    let with = |freshness| Answers {
        freshness: Some(freshness),
        ..answers(value(9.0))
    };
    for (freshness, expected, with_stale) in [
        (value(955.0), Ok((9.0, true)), Ok((9.0, true))),
        (value(954.0), Err(Failure::Stale), Ok((9.0, false))),
        (value(f64::NAN), Err(Failure::Stale), Ok((9.0, false))),
        (empty(), Err(Failure::Stale), Ok((9.0, false))),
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
    for (coverage, may_decrease) in [(value(1.0), true), (value(0.5), false), (empty(), false)] {
        let answers = Answers {
            coverage: Some(coverage.clone()),
            ..answers(value(9.0))
        };
        assert_eq!(
            interpret(answers, &covered),
            Ok((9.0, may_decrease)),
            "{coverage:?}"
        );
    }
    let warned = Ok(Value {
        number: 9.0,
        evaluated: 1000.0,
        has_warnings: true,
    });
    assert_eq!(
        interpret(answers(warned), &profile(&json!({}))),
        Ok((9.0, false))
    );
}

#[test]
fn the_demand_for_leases_counts_waiting_clients_and_the_busiest_site() {
    let demand = LeaseDemandStatus {
        active: 20,
        waiting: 5,
        denied: 5,
        denied_in_cooldown: 40,
        largest_target_wanted: 10,
        largest_target_wanted_with_cooldown: 50,
        max_leases_per_target: 1,
        ..LeaseDemandStatus::default()
    };
    let load = |fields, demand: &LeaseDemandStatus| compute_demand(demand, &metric(&fields));
    let assert_load =
        |found: f64, expected: f64| assert!((found - expected).abs() < 1e-9, "{found}");
    // 30 leases, 10 on each replica: 3 replicas. But the busiest site needs 10 exits, which is a load of 100.
    assert_load(load(json!({"targetPerReplica": 10}), &demand), 100.0);
    assert_load(load(json!({"targetPerReplica": 1}), &demand), 30.0);
    let with_cooldown = json!({"targetPerReplica": 1, "countCooldown": true});
    assert_load(load(with_cooldown, &demand), 70.0);
}

#[test]
fn proxies_in_cooldown_are_made_up_for_only_with_count_cooldown() {
    let demand = LeaseDemandStatus {
        active: 6,
        waiting: 4,
        largest_target_wanted: 10,
        largest_target_wanted_with_cooldown: 10,
        proxies_wanted_with_cooldown: Some(14),
        max_leases_per_target: 1,
        ..LeaseDemandStatus::default()
    };
    for (count_cooldown, replicas) in [(false, 10.0), (true, 14.0)] {
        let fields = json!({"targetPerReplica": 2, "countCooldown": count_cooldown});
        let found = compute_demand(&demand, &metric(&fields)) / 2.0;
        assert!((found - replicas).abs() < 1e-9, "{found}");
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
    let queries = Queries::build(&profile, &scaler);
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
    assert!(take("a", 2, 0));
    assert!(!take("a", 2, 30));
    assert!(take("b", 2, 30));
    assert!(take("a", 1, 59));
    assert!(take("a", 3, 60));
}
