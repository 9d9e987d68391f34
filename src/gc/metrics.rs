//! The metrics of the garbage collector, which deletes *orphans*: instances that no Proxy owns.

use prometheus::{IntCounterVec, IntGaugeVec, Opts, Registry};
use providers::Providers;

use super::RunResult;
use super::plan::ProviderInstance;

pub(super) struct Metrics {
    orphans: IntGaugeVec,
    deleted: IntCounterVec,
    collections: IntCounterVec,
}

impl Metrics {
    /// Registers the metrics. All series begin with 0, so that Prometheus sees the first increase.
    pub(super) fn register(
        registry: &Registry,
        providers: &Providers,
    ) -> Result<Self, prometheus::Error> {
        let orphans = Opts::new(
            "proxy_operator_gc_orphans",
            "Instances that no Proxy owns, as of the last search.",
        );
        let deleted = Opts::new(
            "proxy_operator_gc_deleted_total",
            "Instances deleted because no Proxy owns them.",
        );
        let collections = Opts::new(
            "proxy_operator_gc_sweeps_total",
            "Searches for instances that no Proxy owns, by result: done, partial (a provider or zone \
             could not be listed, or an instance not deleted), failed (the Proxies could not be \
             listed), refused (too many instances would be deleted).",
        );
        let metrics = Self {
            orphans: IntGaugeVec::new(orphans, &["provider"])?,
            deleted: IntCounterVec::new(deleted, &["provider"])?,
            collections: IntCounterVec::new(collections, &["result"])?,
        };
        registry.register(Box::new(metrics.orphans.clone()))?;
        registry.register(Box::new(metrics.deleted.clone()))?;
        registry.register(Box::new(metrics.collections.clone()))?;
        metrics.set_orphans(providers, &[]);
        for provider in providers.names() {
            metrics.deleted.with_label_values(&[provider]).inc_by(0);
        }
        for result in ["done", "partial", "failed", "refused"] {
            metrics.collections.with_label_values(&[result]).inc_by(0);
        }
        Ok(metrics)
    }

    pub(super) fn set_orphans(&self, providers: &Providers, orphans: &[ProviderInstance]) {
        for provider in providers.names() {
            let count = orphans
                .iter()
                .filter(|orphan| orphan.provider == provider)
                .count();
            let count = i64::try_from(count).unwrap_or(i64::MAX);
            self.orphans.with_label_values(&[provider]).set(count);
        }
    }

    pub(super) fn count_deletion(&self, provider: &str) {
        self.deleted.with_label_values(&[provider]).inc();
    }

    pub(super) fn count_collection(&self, outcome: RunResult) {
        let result = match outcome {
            RunResult::Done => "done",
            RunResult::Partial => "partial",
            RunResult::Failed => "failed",
            RunResult::Refused => "refused",
        };
        self.collections.with_label_values(&[result]).inc();
    }
}
