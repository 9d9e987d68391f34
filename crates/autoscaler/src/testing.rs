//! AutoScalers, workloads and answers of Prometheus that the autoscaler's unit tests share.

use std::time::Duration;

use crawl_api::autoscale::auto_scaler::AutoScaler;
use crawl_api::autoscale::metric_profile::MetricProfile;
use crawl_api::autoscale::policy::build_policy;
use scaling::{MetricFailure, Policy};
use serde_json::{Value, json};

use super::metrics::{MetricValue, Subject};
use super::profile::{QueryResult, Responses};
use super::readiness::Readiness;
use super::recovery::MetricHistories;
use super::response::{self, QueryError};
use super::target::Target;

/// An AutoScaler for 1 to 5 replicas, with these changes of its spec.
pub(super) fn scaler(changes: &Value) -> AutoScaler {
    let mut spec = json!({
        "targetRef": {"name": "shop"},
        "minReplicas": 1,
        "maxReplicas": 5,
        "metrics": [{"name": "load", "type": "Prometheus", "metricProfileRef": "p", "targetPerReplica": 1}],
    });
    spec.as_object_mut()
        .unwrap()
        .extend(changes.as_object().unwrap().clone());
    let mut scaler = AutoScaler::new("shop", serde_json::from_value(spec).unwrap());
    scaler.metadata.generation = Some(1);
    scaler
}

/// A workload with the UID `t`, whose `replicas` all exist and of which `ready` are ready.
pub(super) fn target(replicas: u32, ready: u32) -> Target {
    Target {
        uid: "t".into(),
        replicas,
        existing: replicas,
        ready: Some(ready),
        capacity_limit: None,
        last_writer: None,
        leases_per_member: None,
    }
}

/// A successful answer of Prometheus with this number, evaluated at second 0.
#[expect(clippy::unnecessary_wraps, reason = "the responses have results")]
pub(super) fn answer(number: f64) -> QueryResult {
    Ok(response::Value {
        number,
        evaluated: 0.0,
        warning: None,
    })
}

/// The answer to a query that matches no series.
pub(super) fn empty_answer() -> QueryResult {
    let failure = MetricFailure::Empty;
    Err(QueryError::new(failure, failure.to_string()))
}

/// An AutoScaler with one metric, and what the controller remembers of its polls.
pub(super) struct PolledMetric {
    pub(super) scaler: AutoScaler,
    profile: MetricProfile,
    pub(super) policy: Policy,
    histories: MetricHistories,
}

impl PolledMetric {
    pub(super) fn new(scaler: AutoScaler, profile: MetricProfile) -> Self {
        Self {
            policy: build_policy(&scaler.spec, 1).unwrap(),
            scaler,
            profile,
            histories: MetricHistories::default(),
        }
    }

    /// Reads the metric at this second, with these responses. Returns the value from which the replicas would be decided.
    pub(super) fn poll(
        &mut self,
        second: u64,
        replicas: u32,
        ready: u32,
        responses: Responses,
    ) -> MetricValue {
        let subject = Subject {
            scaler: &self.scaler,
            policy: &self.policy,
            target: &target(replicas, ready),
            readiness: Readiness::Reported(ready),
        };
        let metric = subject.metrics().next().unwrap();
        let mut value = MetricValue::of_profile(&self.profile, metric, Ok(responses));
        let values = std::slice::from_mut(&mut value);
        self.histories
            .observe(&subject, values, Duration::from_secs(second));
        value
    }
}
