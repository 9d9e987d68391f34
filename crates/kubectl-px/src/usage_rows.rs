//! Joins the rows of `ProxyUsage` and `PoolUsage`, for `top`, the summaries and the dashboard.

use std::collections::BTreeSet;

use crawl_api::usage::{PoolUsage, ProxyUsage, UsageRow};
use jiff::civil::Date;

/// Returns the rows of both kinds from the day `since` on, each with its day. `leased` says what a
/// namespace has leased, and `owned` what was leased from its pools. A row that is in both counts
/// once.
pub(crate) fn rows_since<'a>(
    leased: &'a [ProxyUsage],
    owned: &'a [PoolUsage],
    since: Date,
) -> Vec<(Date, &'a UsageRow)> {
    let leasing_namespaces: BTreeSet<_> = leased
        .iter()
        .filter_map(|usage| usage.metadata.namespace.as_ref())
        .collect();
    let day_in_period = |text: &str| text.parse::<Date>().ok().filter(|day| *day >= since);
    let mut rows = Vec::new();
    for usage in leased {
        if let (Some(day), Some(status)) = (day_in_period(&usage.spec.day), &usage.status) {
            rows.extend(status.rows.iter().map(|row| (day, row)));
        }
    }
    for usage in owned {
        if let (Some(day), Some(status)) = (day_in_period(&usage.spec.day), &usage.status) {
            let of_other_namespaces = status
                .rows
                .iter()
                .filter(|row| !leasing_namespaces.contains(&row.namespace));
            rows.extend(of_other_namespaces.map(|row| (day, row)));
        }
    }
    rows
}
