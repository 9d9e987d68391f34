//! The metrics of a forwarder, and its log of connections. Both are optional, and cost nothing if they are off.
//!
//! Neither has a password or a path. The metrics have no label for sites or sessions, of which there can be any number.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use lease_client::{BlockName, ReportResult};
use prometheus::core::Collector;
use prometheus::{IntCounter, IntCounterVec, IntGauge, Opts, Registry, TextEncoder};
use runtime_kit::Clock;
use serde_json::{Value, json};

use crate::destination::Destination;
use crate::log::Sink;
use crate::plan::{Connection, ExitIdentity};
use crate::refusal::{ForwarderRefusal, RefusalKind};
use crate::user::Selection;

/// The outcome of a connection that has got through to its site or its proxy's error page.
const CONNECTED: &str = "Connected";

/// Records events in the metrics and in the log of connections, as far as these are switched on.
pub(crate) struct Monitor {
    metrics: Option<Metrics>,
    log: Option<Sink>,
    clock: Arc<dyn Clock>,
}

/// What is known of a connection for its line in the log.
pub(crate) struct ConnectionRecord {
    to: Destination,
    client_port: u16,
    began_at: Duration,
    sent: AtomicUsize,
    received: AtomicUsize,
    /// The status of a response of plain HTTP.
    pub(crate) status: Option<u16>,
    pub(crate) block: Option<BlockName>,
}

pub(crate) struct Metrics {
    registry: Registry,
    connections: IntCounterVec,
    open_connections: IntGauge,
    waiting_connections: IntGauge,
    sent_bytes: IntCounter,
    received_bytes: IntCounter,
    retries: IntCounter,
    leases: IntGauge,
    leases_given_way: IntCounter,
    session_moves: IntCounter,
    reports: IntCounterVec,
}

impl Metrics {
    pub(crate) fn new() -> prometheus::Result<Self> {
        fn add<T: Collector + Clone + 'static>(
            registry: &Registry,
            metric: prometheus::Result<T>,
        ) -> prometheus::Result<T> {
            let metric = metric?;
            registry.register(Box::new(metric.clone()))?;
            Ok(metric)
        }
        let registry = Registry::new_custom(Some("px_forwarder".to_owned()), None)?;
        let counter = |name: &str, help: &str| add(&registry, IntCounter::new(name, help));
        let gauge = |name: &str, help: &str| add(&registry, IntGauge::new(name, help));
        let counters = |name: &str, help: &str, label: &str, values: &[&str]| {
            let counters = add(
                &registry,
                IntCounterVec::new(Opts::new(name, help), &[label]),
            )?;
            for value in values {
                counters.with_label_values(&[value]).reset();
            }
            prometheus::Result::Ok(counters)
        };
        let refusals = RefusalKind::ALL.iter().filter(|kind| !kind.is_routine());
        let outcomes: Vec<_> = refusals
            .map(|kind| kind.name())
            .chain([CONNECTED])
            .collect();
        Ok(Self {
            connections: counters(
                "connections_total",
                "Tunnels and requests of plain HTTP, by their outcome: Connected, or the reason of the refusal.",
                "outcome",
                &outcomes,
            )?,
            open_connections: gauge(
                "open_connections",
                "Tunnels and requests that use an exit now.",
            )?,
            waiting_connections: gauge(
                "waiting_connections",
                "Tunnels and requests that wait for a lease.",
            )?,
            sent_bytes: counter("sent_bytes_total", "Bytes that were sent to sites.")?,
            received_bytes: counter(
                "received_bytes_total",
                "Bytes that were received from sites.",
            )?,
            retries: counter(
                "retries_total",
                "Further attempts of connections whose exit has failed.",
            )?,
            leases: gauge("leases", "Leases that have a proxy.")?,
            leases_given_way: counter(
                "leases_given_way_total",
                "Leases that were released because somebody waited for their slot.",
            )?,
            session_moves: counter(
                "session_moves_total",
                "How often a site has seen a session at another exit than before.",
            )?,
            reports: counters(
                "reports_total",
                "Reports that the API has accepted, by their result. A rotation counts as OK.",
                "result",
                &["OK", "RateLimited", "Banned", "Error"],
            )?,
            registry: registry.clone(),
        })
    }
}

impl Monitor {
    pub(crate) fn new(metrics: Option<Metrics>, log: Option<Sink>, clock: Arc<dyn Clock>) -> Self {
        Self {
            metrics,
            log,
            clock,
        }
    }

    /// The metrics in the text format of Prometheus.
    pub(crate) fn render_metrics(&self) -> prometheus::Result<String> {
        let families = self
            .metrics
            .as_ref()
            .map(|metrics| metrics.registry.gather());
        TextEncoder::new().encode_to_string(&families.unwrap_or_default())
    }

    fn count(&self, change: impl FnOnce(&Metrics)) {
        if let Some(metrics) = &self.metrics {
            change(metrics);
        }
    }

    /// Counts a connection that has opened, and returns its record. Returns `None` if there is neither a log nor metrics.
    pub(crate) fn begin_connection(
        &self,
        to: &Destination,
        client_port: u16,
        began_at: Duration,
    ) -> Option<Box<ConnectionRecord>> {
        self.count(|metrics| {
            metrics.connections.with_label_values(&[CONNECTED]).inc();
            metrics.open_connections.inc();
        });
        (self.metrics.is_some() || self.log.is_some())
            .then(|| Box::new(ConnectionRecord::new(to, client_port, began_at)))
    }

    pub(crate) fn count_bytes(&self, record: &ConnectionRecord, sent: usize, received: usize) {
        record.sent.fetch_add(sent, Ordering::Relaxed);
        record.received.fetch_add(received, Ordering::Relaxed);
        self.count(|metrics| {
            metrics
                .sent_bytes
                .inc_by(sent.try_into().unwrap_or_default());
            metrics
                .received_bytes
                .inc_by(received.try_into().unwrap_or_default());
        });
    }

    pub(crate) fn end_connection(
        &self,
        record: &ConnectionRecord,
        selection: &Selection,
        exit: &ExitIdentity,
    ) {
        self.count(|metrics| metrics.open_connections.dec());
        self.write_line(record, selection, Some(exit), CONNECTED);
    }

    /// Writes the line of a connection that was refused. `exit` is that of its last attempt, if it has got any exit.
    pub(crate) fn log_refusal(
        &self,
        connection: Connection<'_>,
        began_at: Duration,
        selection: &Selection,
        exit: Option<&ExitIdentity>,
        refusal: &ForwarderRefusal,
    ) {
        let record = ConnectionRecord::new(connection.to, connection.client_port, began_at);
        self.write_line(&record, selection, exit, &refusal.reason());
    }

    fn write_line(
        &self,
        record: &ConnectionRecord,
        selection: &Selection,
        exit: Option<&ExitIdentity>,
        outcome: &str,
    ) {
        let Some(log) = &self.log else {
            return;
        };
        let pool = selection.pool.as_ref().map(|pool| match &pool.namespace {
            Some(namespace) => format!("{namespace}/{}", pool.name),
            None => pool.name.clone(),
        });
        let duration = self.clock.elapsed().saturating_sub(record.began_at);
        let mut line = json!({
            "time": format!("{:.3}", self.clock.now()),
            "port": record.client_port,
            "pool": pool,
            "selector": (!selection.labels.is_empty()).then_some(&selection.labels),
            "session": selection.session,
            "site": record.to.domain,
            "destination": record.to.target.to_string(),
            "exit": exit.map(ExitIdentity::name),
            "exitIP": exit.and_then(|exit| exit.ip.as_ref()),
            "proxy": exit.map(|exit| &exit.proxy.name),
            "outcome": outcome,
            "httpStatus": record.status,
            "block": record.block.as_ref().map(BlockName::as_str),
            "sentBytes": record.sent.load(Ordering::Relaxed),
            "receivedBytes": record.received.load(Ordering::Relaxed),
            "milliseconds": u64::try_from(duration.as_millis()).ok(),
        });
        if let Value::Object(fields) = &mut line {
            fields.retain(|_, value| !value.is_null());
        }
        log(&line.to_string());
    }

    pub(crate) fn count_refusal(&self, refusal: &ForwarderRefusal) {
        let outcome = refusal.kind.name();
        self.count(|metrics| metrics.connections.with_label_values(&[outcome]).inc());
    }

    pub(crate) fn count_retry(&self) {
        self.count(|metrics| metrics.retries.inc());
    }

    pub(crate) fn count_lease_given_way(&self) {
        self.count(|metrics| metrics.leases_given_way.inc());
    }

    pub(crate) fn count_session_move(&self) {
        self.count(|metrics| metrics.session_moves.inc());
    }

    pub(crate) fn count_report(&self, result: ReportResult) {
        let label = match result {
            ReportResult::Ok => "OK",
            ReportResult::RateLimited => "RateLimited",
            ReportResult::Banned => "Banned",
            ReportResult::Error => "Error",
        };
        self.count(|metrics| metrics.reports.with_label_values(&[label]).inc());
    }

    pub(crate) fn set_gauges(&self, leases: usize, waiting_connections: usize) {
        self.count(|metrics| {
            metrics.leases.set(leases.try_into().unwrap_or(i64::MAX));
            metrics
                .waiting_connections
                .set(waiting_connections.try_into().unwrap_or(i64::MAX));
        });
    }
}

impl ConnectionRecord {
    fn new(to: &Destination, client_port: u16, began_at: Duration) -> Self {
        Self {
            to: to.clone(),
            client_port,
            began_at,
            sent: AtomicUsize::new(0),
            received: AtomicUsize::new(0),
            status: None,
            block: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_docs_explain_each_metric() {
        let page = include_str!("../../../docs/reference/metrics.md");
        let families = Metrics::new().unwrap().registry.gather();
        assert_eq!(families.len(), page.matches("| `px_forwarder_").count());
        for family in families {
            let row = format!("| `{}` |", family.name());
            assert!(page.contains(&row), "{row}");
        }
    }
}
