//! The successes and refusals that crawlers report over time, for all proxies and sites together.

use std::collections::HashMap;

use crawl_api::proxy_metrics::ProxyMetrics;
use jiff::Timestamp;

use super::rates::{Reading, Readings, Sample};

#[derive(Debug, Default)]
pub(super) struct Trend {
    /// The last successes and refusals of each proxy, by its UID. `None` before the first list.
    last: Option<HashMap<String, (i64, i64)>>,
    /// The sums since the first list.
    successes: i64,
    refusals: i64,
    readings: Readings,
}

impl Trend {
    pub(super) fn record(&mut self, metrics: &[ProxyMetrics], time: Timestamp) {
        let counts = metrics.iter().filter_map(|proxy| {
            let total = proxy.status.as_ref()?.total;
            Some((proxy.spec.proxy_uid.clone(), (total.ok, total.refused())))
        });
        let counts: HashMap<_, _> = counts.collect();
        if let Some(last) = &self.last {
            for (uid, (successes, refusals)) in &counts {
                let (old_successes, old_refusals) = last.get(uid).copied().unwrap_or_default();
                // The counts fall when the server forgets reports that are an hour old. That one interval is lost.
                let growth = |new: &i64, old| new.saturating_sub(old).max(0);
                self.successes = self
                    .successes
                    .saturating_add(growth(successes, old_successes));
                self.refusals = self.refusals.saturating_add(growth(refusals, old_refusals));
            }
        }
        self.last = Some(counts);
        self.readings.add(Reading {
            time,
            rate: 0.0,
            successes: self.successes,
            refusals: self.refusals,
        });
    }

    pub(super) fn samples(&self) -> Vec<Sample> {
        self.readings.samples()
    }
}
