//! Objects for the tests of several steps.

use crawl_api::autoscale::auto_scaler::AutoScaler;
use serde_json::{Value, json};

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
