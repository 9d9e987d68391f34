//! The daily sums of pages, bytes and cost, for `kubectl px top --since` and the dashboard.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use crawl_api::lease::PoolRef;
use crawl_api::usage::{
    KEPT_DAYS, PoolUsage, ProxyUsage, UsageRow, UsageTotals, day_of, first_day,
};
use jiff::Timestamp;
use jiff::civil::Date;
use kube::Api;
use kube::api::ListParams;
use runtime_kit::{Clock, SystemClock};

use super::output::{Cell, Column, Sheet};
use super::{Key, OTHER_SITES, Top};
use crate::error::Error;
use crate::numbers::decimal_bytes;
use crate::session::Session;
use crate::terminal::print_to_stderr;
use crate::usage_rows::rows_since;

/// The columns that follow those which name a row.
const NUMBERS: [Column; 7] = [
    Column::new("PAGES", "pages"),
    Column::new("REFUSALS", "refusals"),
    Column::new("ERRORS", "errors"),
    Column::new("BYTES", "bytes"),
    Column::new("COST", "cost"),
    Column::new("COST/1000", "costPer1000Pages"),
    // A saved file has no notes below it, and must not look like the whole cost of a pool.
    Column::data_only("costCovers"),
];

/// What the sums can be grouped by, as in `--by site,pool`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Group {
    Site,
    Pool,
    Namespace,
    Day,
}

impl Group {
    fn of(key: Key) -> Result<Self, Error> {
        match key {
            Key::Site => Ok(Self::Site),
            Key::Pool => Ok(Self::Pool),
            Key::Namespace => Ok(Self::Namespace),
            Key::Day => Ok(Self::Day),
            Key::Exit | Key::Both | Key::Crawl => Err(Error::Usage(
                "the daily sums have no exits: use --by exit or --by both without --since, -A and other keys".to_owned(),
            )),
        }
    }

    fn column(self) -> Column {
        match self {
            Self::Site => Column::new("SITE", "site"),
            Self::Pool => Column::new("POOL", "pool"),
            Self::Namespace => Column::new("NAMESPACE", "namespace"),
            Self::Day => Column::new("DAY", "day"),
        }
    }

    fn name(self, day: Date, row: &UsageRow) -> String {
        match self {
            Self::Site => row.site.as_deref().unwrap_or(OTHER_SITES).to_owned(),
            Self::Pool => format!(
                "{}/{}",
                row.pool_namespace,
                row.pool.as_deref().unwrap_or("(none)")
            ),
            Self::Namespace => row.namespace.clone(),
            Self::Day => day.to_string(),
        }
    }
}

/// Reads the value of `--since`, and returns the first day.
fn parse_since(text: &str, now: Timestamp) -> Result<Date, Error> {
    let day = match text.strip_suffix('d') {
        Some(days) => days.parse().ok().map(|days| first_day(days, now)),
        None => Date::strptime("%F", text).ok(),
    };
    let oldest = first_day(KEPT_DAYS, now);
    let today = day_of(now);
    day.filter(|day| (oldest..=today).contains(day)).ok_or_else(|| {
        Error::Usage(format!(
            "--since {text:?} must be whole days from 1d (today) to {KEPT_DAYS}d, or a date from {oldest} to {today}"
        ))
    })
}

impl Top {
    /// Reads and adds up the days that the flags select. It also returns the session that it has
    /// used.
    pub(super) async fn daily(&self, pool: Option<&PoolRef>) -> Result<(Sheet, Session), Error> {
        let since = parse_since(
            self.since.as_deref().unwrap_or("1d"),
            SystemClock::new().now(),
        )?;
        let keys = if self.by.is_empty() {
            &[Key::Site, Key::Pool][..]
        } else {
            &self.by
        };
        let groups: Vec<_> = keys
            .iter()
            .copied()
            .map(Group::of)
            .collect::<Result<_, _>>()?;
        let session = self.kube.session().await?;
        let owner = pool
            .and_then(|pool| pool.namespace.as_deref())
            .unwrap_or(&session.namespace);
        let (leased, owned) = Box::pin(self.read_days(&session, owner)).await?;
        let mut rows = rows_since(&leased, &owned, since);
        rows.retain(|(_, row)| {
            let is_from_pool = |pool: &PoolRef| {
                row.pool_namespace == owner && row.pool.as_ref() == Some(&pool.name)
            };
            pool.is_none_or(is_from_pool) && (self.domain.is_none() || row.site == self.domain)
        });
        if rows.is_empty() {
            session.require_namespace().await?;
            if let Some(pool) = pool {
                session.require_pool(pool).await?;
            }
            print_to_stderr(&format!(
                "No matching requests were reported since {since} (UTC)."
            ));
        } else if self.since.is_none() {
            print_to_stderr("These are the sums of today (UTC). --since 7d shows a week.");
        }
        Ok((sheet(&rows, &groups), session))
    }

    /// Reads the days of two kinds: what the session's namespace has leased, and what all
    /// namespaces have leased from the pools in the namespace `owner`. The permission for one of
    /// the two is enough.
    async fn read_days(
        &self,
        session: &Session,
        owner: &str,
    ) -> Result<(Vec<ProxyUsage>, Vec<PoolUsage>), Error> {
        let params = ListParams::default();
        let api = if self.all_namespaces {
            Api::all(session.client.clone())
        } else {
            session.api::<ProxyUsage>()
        };
        let leased = session
            .request_for("proxyusages", "list", async || api.list(&params).await)
            .await;
        let namespace = &session.namespace;
        // With -A, the first list has every row. With -n for another namespace than the owner's,
        // the user wants only the leases of that namespace.
        if self.all_namespaces || (self.kube.has_namespace() && namespace != owner) {
            return Ok((leased?.items, Vec::new()));
        }
        let owned = session.in_namespace(owner).list::<PoolUsage>(&params).await;
        match (leased, owned) {
            (Err(error), Ok(owned)) if error.is_forbidden() => {
                Ok((Vec::new(), owned.skip_unreadable()))
            },
            (Ok(leased), Err(error)) if error.is_forbidden() => {
                print_to_stderr(&format!(
                    "Only the leases of namespace {namespace} are shown, because you may not list poolusages in {owner}."
                ));
                Ok((leased.items, Vec::new()))
            },
            (leased, owned) => Ok((leased?.items, owned?.skip_unreadable())),
        }
    }
}

/// Adds up the rows by the `groups`. The most expensive sums come first, within each day if days
/// have rows of their own.
pub(crate) fn sheet(rows: &[(Date, &UsageRow)], groups: &[Group]) -> Sheet {
    let mut totals = BTreeMap::<_, UsageTotals>::new();
    for (day, row) in rows {
        let names: Vec<_> = groups.iter().map(|group| group.name(*day, row)).collect();
        let day = groups.contains(&Group::Day).then_some(*day);
        totals.entry((day, names)).or_default().add(row.total);
    }
    let mut totals: Vec<_> = totals.into_iter().collect();
    totals.sort_by_key(|((day, _), total)| (*day, Reverse(total.rank())));
    let rows = totals.into_iter().map(|((_, names), total)| {
        let mut cells: Vec<_> = names.into_iter().map(Cell::plain).collect();
        cells.extend([total.pages, total.refusals, total.errors].map(Cell::plain));
        cells.push(Cell {
            text: decimal_bytes(total.bytes),
            value: total.bytes.into(),
        });
        cells.extend([Some(total.cost), total.cost_per_1000_pages()].map(Cell::money));
        cells.push(Cell::plain("traffic only"));
        cells
    });
    Sheet {
        columns: groups
            .iter()
            .map(|group| group.column())
            .chain(NUMBERS)
            .collect(),
        rows: rows.collect(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::output::Format;
    use super::*;

    #[test]
    fn since_takes_whole_days_that_are_kept() {
        let now = "2026-03-02T00:00:01Z".parse().unwrap();
        for (text, day) in [
            ("1d", "2026-03-02"),
            ("7d", "2026-02-24"),
            ("35d", "2026-01-27"),
            ("2026-02-01", "2026-02-01"),
        ] {
            assert_eq!(parse_since(text, now).unwrap().to_string(), day);
        }
        for text in [
            "",
            "0d",
            "36d",
            "-1d",
            "7",
            "12h",
            "2026-03-03",
            "2026-01-26",
            "2026-03-01T12:00",
        ] {
            let error = parse_since(text, now).unwrap_err().to_string();
            assert!(
                error.contains("--since") && error.contains("35d"),
                "{error}"
            );
        }
    }

    #[test]
    fn the_days_of_the_period_are_added_up_or_shown_in_their_order() {
        let days = [("2026-03-01", "7"), ("2026-03-02", "1"), ("2026-03-03", "2")].map(|(day, cost)| {
            let total = json!({"pages": 500, "refusals": 1, "errors": 0, "bytes": 10, "cost": cost});
            let status = json!({"total": total, "rows": [{"namespace": "a", "poolNamespace": "b", "total": total}]});
            serde_json::from_value(json!({"metadata": {}, "spec": {"day": day}, "status": status})).unwrap()
        });
        // The first day is before the period. The other two have 500 pages each, and cost 1 and 2.
        let rows = rows_since(&days, &[], "2026-03-02".parse().unwrap());
        let csv = |groups: &[Group]| {
            let text = sheet(&rows, groups).render(Format::Csv);
            let (_header, lines) = text.split_once('\n').unwrap();
            lines.to_owned()
        };
        assert_eq!(
            csv(&[Group::Site, Group::Pool]),
            "(others),b/(none),1000,2,0,20,3.0,3.0,traffic only\n"
        );
        assert_eq!(
            csv(&[Group::Day]),
            "2026-03-02,500,1,0,10,1.0,2.0,traffic only\n2026-03-03,500,1,0,10,2.0,4.0,traffic only\n"
        );
    }
}
