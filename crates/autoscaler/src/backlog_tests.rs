//! Tests of the replicas that a queue needs, from the responses of Prometheus to the recommendation of the engine.

use crawl_api::autoscale::policy::build_policy;
use scaling::stages::recommend;
use serde_json::{Value, json};

use self::Recommendation::{AtLeast, Exactly};
use super::*;
use crate::metrics::Subject;
use crate::readiness::Readiness;
use crate::response;
use crate::testing::{scaler, target};

/// A queue that should be empty within 300 s, and workers that need 50 s for an item.
struct Case {
    replicas: u32,
    /// The answer for the items that wait. In all answers, None means an empty one.
    waiting: Option<f64>,
    /// The answer for the items that arrive in a second.
    arrival: Option<f64>,
    /// The answer for the items in progress.
    in_flight: Option<f64>,
    /// The answer to the freshness query.
    scraped: Option<f64>,
    profile: Value,
    metric: Value,
}

/// The time of the queries, in seconds since 1970.
const NOW: f64 = 1000.0;

/// What a case leads to.
#[derive(Debug, PartialEq, Eq)]
enum Recommendation {
    /// The value is complete, and needs this number of replicas.
    Exactly(u32),
    /// The value needs this number of replicas. It may be too low, so it removes none.
    AtLeast(u32),
}

impl Case {
    /// A case in which no item waits, arrives or is in progress.
    fn idle(replicas: u32) -> Self {
        let profile = json!({
            "source": "main", "kind": "Backlog", "clearSeconds": 300,
            "query": "waiting", "arrivalQuery": "arrivals", "inFlightQuery": "running",
            "freshness": {"query": "scraped", "maxAgeSeconds": 60},
        });
        Self {
            replicas,
            waiting: Some(0.0),
            arrival: Some(0.0),
            in_flight: Some(0.0),
            scraped: Some(NOW),
            profile,
            metric: json!({"name": "jobs", "type": "Prometheus", "targetPerReplica": "0.02"}),
        }
    }

    /// Interprets the answers as the controller does, and returns the replicas that the engine recommends.
    fn evaluate(&self) -> Result<Recommendation, MetricFailure> {
        let answer = |number: Option<f64>| {
            let number = number.ok_or_else(|| QueryError::new(MetricFailure::Empty, "empty"))?;
            Ok(response::Value {
                number,
                evaluated: NOW,
                warning: None,
            })
        };
        let Ok(spec) = serde_json::from_value(self.profile.clone()) else {
            panic!("invalid: {}", self.profile);
        };
        let profile = MetricProfile::new("queue", spec);
        let waiting = answer(self.waiting);
        let arrival = answer(self.arrival);
        let in_flight = answer(self.in_flight);
        let responses = Responses {
            asked: NOW,
            value: waiting,
            arrival: Some(arrival),
            in_flight: profile.spec.in_flight_query.as_ref().map(|_| in_flight),
            freshness: Some(answer(self.scraped)),
            coverage: None,
            pods: None,
        };
        let scaler = scaler(&json!({"minReplicas": 0, "metrics": [self.metric]}));
        let Ok(policy) = build_policy(&scaler.spec, 1) else {
            panic!("invalid: {}", self.metric);
        };
        let subject = Subject {
            scaler: &scaler,
            policy: &policy,
            target: &target(self.replicas, self.replicas),
            readiness: Readiness::Reported(self.replicas),
        };
        let metric = Metric {
            subject: &subject,
            spec: &scaler.spec.metrics[0],
            policy: &policy.metrics[0],
        };
        let value = responses.interpret(&profile, metric);
        let reading = value.map_err(|error| error.failure)?.sample?;
        let replicas = recommend(metric.policy, reading.load, self.replicas);
        if reading.may_decrease {
            Ok(Exactly(replicas))
        } else {
            Ok(AtLeast(replicas))
        }
    }
}

/// A case in which nothing waits or arrives, and `in_flight` items are in progress.
fn busy(replicas: u32, in_flight: u32) -> Case {
    Case {
        in_flight: Some(in_flight.into()),
        ..Case::idle(replicas)
    }
}

#[test]
fn busy_workers_stay_although_nothing_waits() {
    assert_eq!(busy(10, 10).evaluate(), Ok(Exactly(10)));
    assert_eq!(busy(10, 4).evaluate(), Ok(Exactly(4)));
    assert_eq!(busy(10, 0).evaluate(), Ok(Exactly(0)));
    let mut several_each = busy(10, 9);
    several_each.metric["inFlightPerReplica"] = json!(4);
    assert_eq!(several_each.evaluate(), Ok(Exactly(3)));
}

#[test]
fn busy_workers_are_kept_and_none_are_added_for_them_whatever_the_headroom_is() {
    for headroom in [json!(0), json!(2), json!("30%")] {
        for (replicas, in_flight) in
            (2..40).flat_map(|replicas| (0..60).map(move |items| (replicas, items)))
        {
            let mut case = busy(replicas, in_flight);
            case.metric["behavior"] = json!({"headroom": headroom});
            // Without the busy ones, the load would need almost nothing.
            case.profile["clearSeconds"] = json!(86_400);
            let (Exactly(recommended) | AtLeast(recommended)) = case.evaluate().unwrap();
            // A headroom of 2 asks for 3 replicas even for a tiny load.
            let expected = in_flight.min(replicas)..=replicas.max(3);
            assert!(
                expected.contains(&recommended),
                "{recommended} for {in_flight} items on {replicas} replicas, with a headroom of {headroom}"
            );
        }
    }
}

#[test]
fn a_queue_wakes_workers_whose_own_metrics_are_gone() {
    // 12 items in 300 s are 0.04 per second, and a worker finishes 0.02. So two workers are needed.
    let mut asleep = Case {
        waiting: Some(12.0),
        in_flight: None,
        ..Case::idle(0)
    };
    assert_eq!(asleep.evaluate(), Ok(Exactly(2)));
    asleep.arrival = None;
    assert_eq!(asleep.evaluate(), Ok(AtLeast(2)));
    asleep.scraped = None;
    assert_eq!(asleep.evaluate(), Ok(AtLeast(2)));
    // Without work, the failure must show, so that onFailure applies.
    asleep.waiting = Some(0.0);
    assert_eq!(asleep.evaluate(), Err(MetricFailure::Stale));
}

#[test]
fn a_missing_part_removes_no_worker() {
    let without_waiting = Case {
        waiting: None,
        ..Case::idle(1)
    };
    assert_eq!(without_waiting.evaluate(), Err(MetricFailure::Empty));
    let without_arrival = Case {
        arrival: None,
        ..Case::idle(1)
    };
    assert_eq!(without_arrival.evaluate(), Ok(AtLeast(0)));
    let without_in_flight = Case {
        in_flight: None,
        ..Case::idle(1)
    };
    assert_eq!(without_in_flight.evaluate(), Ok(AtLeast(0)));
    let negative = Case {
        waiting: Some(5.0),
        in_flight: Some(-1.0),
        ..Case::idle(1)
    };
    assert_eq!(negative.evaluate(), Err(MetricFailure::Negative));

    let mut uncounted = busy(1, 0);
    uncounted.metric["inFlightPerReplica"] = json!(4);
    uncounted.profile["inFlightQuery"] = Value::Null;
    assert_eq!(uncounted.evaluate(), Ok(AtLeast(0)));
}
