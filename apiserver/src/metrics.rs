//! Prometheus metrics of leases and of the store.

use std::sync::Arc;

use aggregated_api::store::Store;
use crawl_api::lease_report::{LeaseReportSpec, ReportResult, RequestCounts};
use jiff::SignedDuration;
use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;
use prometheus::{Histogram, HistogramOpts, IntCounter, IntCounterVec, IntGauge, Opts, Registry};

use crate::allocator::Allocator;
use crate::proxy_traffic::counted_result;

#[derive(Debug)]
pub struct Metrics {
    denials: IntCounterVec,
    requests: IntCounterVec,
    bytes: IntCounter,
    throttled_reports: IntCounter,
    wait_seconds: Histogram,
}

/// Metrics whose values are read at each scrape.
struct Gauges {
    allocator: Allocator,
    store: Arc<dyn Store>,
    active: IntGauge,
    waiting: IntGauge,
    proxies: IntGauge,
    cooldowns: IntGauge,
    bytes: IntGauge,
    capacity: IntGauge,
    full: IntGauge,
}

impl Metrics {
    pub fn new(registry: &Registry) -> Result<Arc<Self>, prometheus::Error> {
        let denials = IntCounterVec::new(
            Opts::new(
                "lease_apiserver_denials_total",
                "Creates that were denied, by the reason that excluded most proxies.",
            ),
            &["reason"],
        )?;
        let requests = IntCounterVec::new(
            Opts::new(
                "lease_apiserver_reported_requests_total",
                "Requests through leased proxies that lease holders have reported. The result is OK, RateLimited or \
                 Banned if a response arrived. The status is the class of its status code, or none if it was not reported.",
            ),
            &["result", "status"],
        )?;
        let bytes = IntCounter::new(
            "lease_apiserver_reported_bytes_total",
            "Bytes through leased proxies that lease holders have reported.",
        )?;
        registry.register(Box::new(denials.clone()))?;
        registry.register(Box::new(requests.clone()))?;
        let throttled_reports = IntCounter::new(
            "lease_apiserver_reports_throttled_total",
            "Reported bans that put an exit into cooldown only for the namespace of the reporter, because it has reported many.",
        )?;
        registry.register(Box::new(bytes.clone()))?;
        registry.register(Box::new(throttled_reports.clone()))?;
        let wait_seconds = Histogram::with_opts(
            HistogramOpts::new(
                "lease_apiserver_lease_wait_seconds",
                "How long leases waited for a proxy, without those that got one immediately.",
            )
            .buckets(vec![
                1.0, 5.0, 10.0, 30.0, 60.0, 120.0, 300.0, 600.0, 1800.0, 3600.0,
            ]),
        )?;
        registry.register(Box::new(wait_seconds.clone()))?;
        Ok(Arc::new(Self {
            denials,
            requests,
            bytes,
            throttled_reports,
            wait_seconds,
        }))
    }

    /// Counts the one request that a report is about, unless it is part of the sums in [`Self::count_traffic`].
    pub fn count_report(&self, report: &LeaseReportSpec) {
        // With `inTraffic`, `count_traffic` counts successes and errors. It counts no refusals, so these are always
        // counted here.
        let is_summed = matches!(report.result, ReportResult::Ok | ReportResult::Error);
        if is_summed && report.in_traffic == Some(true) {
            return;
        }
        let labels = [
            result(counted_result(report)),
            status_class(report.http_status),
        ];
        self.requests.with_label_values(&labels).inc();
    }

    /// Counts the sums of requests and bytes that a holder has sent.
    pub fn count_traffic(&self, counts: RequestCounts) {
        let RequestCounts {
            ok, errors, bytes, ..
        } = counts;
        for (outcome, count) in [(ReportResult::Ok, ok), (ReportResult::Error, errors)] {
            let count = u64::try_from(count).unwrap_or(0);
            let labels = [result(outcome), status_class(None)];
            self.requests.with_label_values(&labels).inc_by(count);
        }
        self.bytes.inc_by(u64::try_from(bytes).unwrap_or(0));
    }

    /// Counts a ban whose cooldown applies only to the namespace that reported it.
    pub fn count_throttled_report(&self) {
        self.throttled_reports.inc();
    }

    pub fn observe_wait(&self, waited: SignedDuration) {
        self.wait_seconds.observe(waited.as_secs_f64());
    }

    pub fn count_denial(&self, reason: &str) {
        self.denials.with_label_values(&[reason]).inc();
    }
}

fn result(result: ReportResult) -> &'static str {
    match result {
        ReportResult::Ok => "OK",
        ReportResult::RateLimited => "RateLimited",
        ReportResult::Banned => "Banned",
        ReportResult::Error => "Error",
    }
}

fn status_class(status: Option<u16>) -> &'static str {
    match status.map(|status| status / 100) {
        Some(1) => "1xx",
        Some(2) => "2xx",
        Some(3) => "3xx",
        Some(4) => "4xx",
        Some(5) => "5xx",
        Some(_) | None => "none",
    }
}

pub fn register_gauges(
    registry: &Registry,
    allocator: Allocator,
    store: Arc<dyn Store>,
) -> Result<(), prometheus::Error> {
    registry.register(Box::new(Gauges {
        allocator,
        store,
        active: IntGauge::new(
            "lease_apiserver_leases_active",
            "Leases that have a proxy, including creates that are not stored yet.",
        )?,
        waiting: IntGauge::new(
            "lease_apiserver_leases_waiting",
            "Leases that wait for a proxy.",
        )?,
        cooldowns: IntGauge::new("lease_apiserver_cooldowns", "Cooldowns, each of one exit for one site or for all.")?,
        proxies: IntGauge::new("lease_apiserver_proxies", "Proxies that exist.")?,
        bytes: IntGauge::new("lease_apiserver_store_bytes", "Size of the store in bytes.")?,
        capacity: IntGauge::new(
            "lease_apiserver_store_capacity_bytes",
            "Size that the store can reach: with the free space of its volume, or the default quota of etcd.",
        )?,
        full: IntGauge::new(
            "lease_apiserver_store_full",
            "1 while the store is full and refuses creates and renewals.",
        )?,
    }))
}

impl Gauges {
    fn all(&self) -> [&IntGauge; 7] {
        [
            &self.active,
            &self.waiting,
            &self.proxies,
            &self.cooldowns,
            &self.bytes,
            &self.capacity,
            &self.full,
        ]
    }
}

impl Collector for Gauges {
    fn desc(&self) -> Vec<&Desc> {
        self.all().into_iter().flat_map(Collector::desc).collect()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let totals = self.allocator.totals();
        let count = |number: usize| i64::try_from(number).unwrap_or(i64::MAX);
        self.active.set(count(totals.active_leases));
        self.waiting.set(count(totals.waiting_leases));
        self.proxies.set(count(totals.proxies));
        self.cooldowns.set(count(totals.cooldowns));
        self.bytes
            .set(i64::try_from(self.store.size_bytes()).unwrap_or(i64::MAX));
        self.capacity
            .set(i64::try_from(self.store.capacity_bytes()).unwrap_or(i64::MAX));
        self.full.set(i64::from(self.store.is_full()));
        self.all()
            .into_iter()
            .flat_map(Collector::collect)
            .collect()
    }
}
