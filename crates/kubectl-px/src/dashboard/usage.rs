//! Reads the daily sums that the server keeps, for the view Usage and for the summaries of sites.

use std::rc::Rc;

use crawl_api::usage::{KEPT_DAYS, PoolUsage, ProxyUsage, first_day};
use runtime_kit::Clock;
use serde::Serialize;
use serde_json::{Value, json};

use super::source::{Access, Part, Reader, Source};
use crate::summary::today_selector;
use crate::top::daily::{Group, sheet};
use crate::usage_rows::rows_since;

/// The most rows of the table. It keeps the most expensive ones.
const MAX_ROWS: usize = 1000;

/// The sources of the daily sums. A `ProxyUsage` counts what a namespace has leased, and a
/// `PoolUsage` what was leased from the pools that it owns.
pub(super) struct Usage {
    leased: Source<ProxyUsage>,
    owned: Source<PoolUsage>,
}

/// What the readable namespaces have leased, and what others have leased from their pools.
pub(super) struct Days {
    pub(super) leased: Rc<Part<ProxyUsage>>,
    /// It is `None` if `leased` covers all namespaces, and so has every row already.
    pub(super) owned: Option<Rc<Part<PoolUsage>>>,
}

impl Days {
    pub(super) fn owned(&self) -> &[PoolUsage] {
        self.owned.as_ref().map_or(&[], |part| &part.objects)
    }

    /// Whether the sums have all traffic through the pools of this namespace, whoever has sent it.
    pub(super) fn covers_pools_of(&self, namespace: &str) -> bool {
        let owned = self.owned.as_ref();
        owned.is_none_or(|part| part.access.covers(namespace))
    }

    /// Says whose traffic the sums have.
    pub(super) fn coverage(&self) -> Coverage {
        let leased = &self.leased.access;
        let owned = self.owned.as_ref().map(|part| &part.access);
        let Some(owned) = owned.filter(|owned| !owned.covers_all()) else {
            return Coverage {
                is_known: true,
                ..Coverage::default()
            };
        };
        let (label, gap) = match (only_namespace(leased), only_namespace(owned)) {
            (Some(namespace), Some(_)) => (format!("namespace {namespace} and its pools"), None),
            (Some(namespace), None) => {
                let cause = match owned {
                    Access::Unavailable { message } => {
                        format!("poolusages cannot be read: {message}")
                    },
                    Access::Forbidden { .. } | Access::Read { .. } => {
                        "you may not list poolusages. The role crawl-fleet-owner allows that"
                            .to_owned()
                    },
                };
                let gap = format!(
                    "The figures lack what other namespaces crawl through the proxies of namespace {namespace}, because {cause}."
                );
                (format!("only namespace {namespace}"), Some(gap))
            },
            (None, Some(namespace)) => (format!("only the pools of namespace {namespace}"), None),
            (None, None) => return Coverage::default(),
        };
        Coverage {
            is_known: true,
            label: Some(label),
            gap,
        }
    }
}

/// Whose traffic is in the figures of the page.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Coverage {
    /// Whether any usage was read. If not, a zero means nothing.
    is_known: bool,
    /// The words beside each figure, unless it has all namespaces.
    label: Option<String>,
    /// The sentence that says why the figures of a pool may be too low.
    gap: Option<String>,
}

fn only_namespace(access: &Access) -> Option<&str> {
    match access {
        Access::Read { only, .. } => only.as_deref(),
        Access::Forbidden { .. } | Access::Unavailable { .. } => None,
    }
}

impl Usage {
    pub(super) fn of_today() -> Self {
        Self {
            leased: Source::all().with_fields(today_selector),
            owned: Source::all().with_fields(today_selector),
        }
    }

    pub(super) fn of_all_days() -> Self {
        Self {
            leased: Source::all().read_seldom(),
            owned: Source::all().read_seldom(),
        }
    }

    pub(super) async fn get(&self, reader: &Reader) -> Days {
        let leased = self.leased.get(reader).await;
        let owned = if leased.access.covers_all() {
            None
        } else {
            Some(self.owned.get(reader).await)
        };
        Days { leased, owned }
    }

    /// Answers `api/usage`: the sums of each day that the server keeps, for the charts, and the
    /// sums of the last `days` days by site, pool and namespace, for the table.
    pub(super) async fn read(&self, reader: &Reader, days: u8) -> Value {
        let all_days = self.get(reader).await;
        let since = |days| first_day(days, reader.clock.now());
        let sums = |days, groups: &[Group]| -> Vec<_> {
            let rows = rows_since(&all_days.leased.objects, all_days.owned(), since(days));
            sheet(&rows, groups).objects().take(MAX_ROWS).collect()
        };
        json!({
            "access": all_days.leased.access,
            "coverage": all_days.coverage(),
            "dates": (1..=KEPT_DAYS).rev().map(since).collect::<Vec<_>>(),
            "days": sums(KEPT_DAYS, &[Group::Day]),
            "rows": sums(days, &[Group::Site, Group::Pool, Group::Namespace]),
            "maxRows": MAX_ROWS,
        })
    }
}
