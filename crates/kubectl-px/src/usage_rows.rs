//! Joins the rows of `ProxyUsage` and `PoolUsage`, for `top`, the summaries and the dashboard.

use std::collections::BTreeSet;

use crawl_api::usage::{PoolUsage, ProxyUsage, UsageRow, UsageStatus};
use jiff::civil::Date;

/// Returns the rows of both kinds from the day `since` on, each with its day. `leased` says what a
/// namespace has leased, and `owned` what was leased from its pools. Usage that is in both counts
/// as `owned` has it, because that includes deleted namespaces of the same name.
pub(crate) fn rows_since<'a>(
    leased: &'a [ProxyUsage],
    owned: &'a [PoolUsage],
    since: Date,
) -> Vec<(Date, &'a UsageRow)> {
    let owned: Vec<_> = owned
        .iter()
        .flat_map(|usage| rows_of(&usage.spec.day, usage.status.as_ref(), since))
        .collect();
    let parties = |&(day, row): &(Date, &'a UsageRow)| (day, &row.namespace, &row.pool_namespace);
    let in_owned: BTreeSet<_> = owned.iter().map(parties).collect();
    leased
        .iter()
        .flat_map(|usage| rows_of(&usage.spec.day, usage.status.as_ref(), since))
        .filter(|row| !in_owned.contains(&parties(row)))
        .chain(owned)
        .collect()
}

/// The rows of one object, unless its day is before `since`.
fn rows_of<'a>(
    day: &str,
    status: Option<&'a UsageStatus>,
    since: Date,
) -> Vec<(Date, &'a UsageRow)> {
    let day = day.parse::<Date>().ok().filter(|day| *day >= since);
    let Some((day, status)) = day.zip(status) else {
        return Vec::new();
    };
    status.rows.iter().map(|row| (day, row)).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    /// A day on which the namespace `team` has got these pages through a pool of `fleet`.
    fn day(namespace: &str, day: &str, pages: u64) -> Value {
        let total = json!({"pages": pages, "refusals": 0, "errors": 0, "bytes": 0, "cost": "0"});
        let row = json!({"namespace": "team", "poolNamespace": "fleet", "total": total});
        json!({
            "metadata": {"namespace": namespace}, "spec": {"day": day},
            "status": {"total": total, "rows": [row]},
        })
    }

    #[test]
    fn the_usage_of_a_deleted_namespace_counts_beside_that_of_its_successor() {
        let leased = [from_value(day("team", "2026-03-02", 1)).unwrap()];
        let owned = [("2026-03-01", 100), ("2026-03-02", 10 + 1)]
            .map(|(date, pages)| from_value(day("fleet", date, pages)).unwrap());
        let rows = rows_since(&leased, &owned, Date::MIN);
        let pages = rows.iter().map(|(_, row)| row.total.pages);
        assert_eq!(pages.sum::<u64>(), 111);
    }
}
