//! Limits how many queries of one MetricProfile the AutoScalers of one namespace may send in a minute.

use std::collections::HashMap;
use std::time::Duration;

use crawl_api::autoscale::metric_profile::MetricProfile;
use kube::ResourceExt;
use parking_lot::Mutex;

use super::response::QueryError;

/// Counts the queries of the current minute, to enforce `maxQueriesPerMinute`. The key is the profile's UID and the namespace.
#[derive(Default)]
pub(super) struct QueryBudgets(Mutex<HashMap<(String, String), Budget>>);

struct Budget {
    minute: u64,
    queries: u32,
}

impl QueryBudgets {
    /// Counts queries, or refuses them if the profile allows no more in this minute. `elapsed` is the time on the monotonic clock.
    pub(super) fn take(
        &self,
        profile: &MetricProfile,
        namespace: String,
        count: u32,
        elapsed: Duration,
    ) -> Result<(), QueryError> {
        let Some(maximum) = profile.spec.max_queries_per_minute else {
            return Ok(());
        };
        let minute = elapsed.as_secs() / 60;
        let mut budgets = self.0.lock();
        let budget = budgets
            .entry((profile.uid().unwrap_or_default(), namespace))
            .or_insert(Budget { minute, queries: 0 });
        if budget.minute != minute {
            *budget = Budget { minute, queries: 0 };
        }
        if budget.queries + count > maximum {
            let name = profile.name_any();
            return Err(QueryError::unavailable(format!(
                "the MetricProfile {name} allows a namespace {maximum} queries per minute: raise maxQueriesPerMinute, or \
                 poll less often"
            )));
        }
        budget.queries += count;
        Ok(())
    }
}
