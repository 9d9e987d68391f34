//! Whole decisions over time: goldens for typical load, and a property for any sequence of faults.

mod faults;
mod goldens;

use jiff::SignedDuration;
use scaling::{Behavior, MetricPolicy, Policy};

/// One metric with the default behavior, 100 per replica, and 2 to 20 replicas.
pub(super) fn policy() -> Policy {
    Policy {
        revision: 1,
        min_replicas: 2,
        max_replicas: 20,
        poll_interval: SignedDuration::from_secs(15),
        metrics: vec![MetricPolicy {
            target_per_replica: 100.0,
            advisory: false,
            behavior: Behavior::default(),
        }],
        on_failure: None,
        floor: None,
        converge: false,
        has_unchecked_metric: false,
        paused_direction: None,
        wake_from_zero: false,
    }
}
