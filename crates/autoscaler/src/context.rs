//! What the reconciles of all AutoScalers share: clients, settings, and state that is only in memory.

use std::sync::Arc;

use controller_kit::events::Events;
use controller_kit::object_state::ObjectStates;
use crawl_api::autoscale::auto_scaler::AutoScaler;
use kube::{Client, ResourceExt};
use runtime_kit::Clock;

use super::in_memory_state::InMemoryStates;
use super::instrumentation::Metrics;
use super::metrics::MetricReader;
use super::ownership::Owners;
use super::target::Targets;
use super::waiting_leases::WaitingLeases;

pub(crate) struct Context {
    pub(super) client: Client,
    pub(super) clock: Arc<dyn Clock>,
    /// Identifies the monotonic clock of this process.
    pub(super) clock_id: u64,
    pub(super) events: Events,
    /// The caches that tell who may scale a workload.
    pub(super) owners: Owners,
    /// Reads and scales workloads.
    pub(super) targets: Targets,
    pub(super) metric_reader: MetricReader,
    pub(super) max_replicas_limit: u32,
    /// The earlier values and decisions of each AutoScaler.
    pub(super) in_memory: InMemoryStates,
    /// The backoff of each AutoScaler, and its last write, by which an outdated cache is recognised.
    pub(super) states: ObjectStates,
    /// The metrics that the operator exports about its autoscaler.
    pub(super) metrics: Metrics,
    pub(super) waiting_leases: WaitingLeases,
}

impl Context {
    /// Forgets an AutoScaler that was deleted.
    pub(crate) fn forget(&self, scaler: &AutoScaler) {
        let uid = scaler.uid().unwrap_or_default();
        self.states.forget(&uid);
        self.in_memory.forget(&uid);
        self.metrics.forget(scaler);
        self.waiting_leases.take(scaler);
    }
}
