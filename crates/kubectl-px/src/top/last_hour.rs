//! The default table of `kubectl px top`: the requests that lease holders have reported in the last
//! hour, added up for each exit, each site, or both. It comes from the `ProxyMetrics` of the proxies.

use std::collections::{BTreeMap, BTreeSet};

use crawl_api::lease::PoolRef;
use crawl_api::names::LABEL_POOL;
use crawl_api::proxy_metrics::{ProxyMetrics, RequestTotals, SiteMetrics};
use kube::ResourceExt;
use kube::api::ListParams;

use super::output::{Cell, Column, Format, Sheet};
use super::{Key, OTHER_SITES, Top, crawls};
use crate::error::Error;
use crate::numbers::decimal_bytes;
use crate::session::Session;
use crate::terminal::{print, print_to_stderr, print_warning};

/// The columns that follow the proxy or the site in each row. Some numbers appear twice, because a
/// table has the same order as the daily sums, whereas scripts rely on the positions in CSV.
/// [`cells`] fills them in this order.
const RESULTS: [Column; 11] = [
    Column::new("PAGES", "ok"),
    Column::table_only("REFUSALS"),
    Column::data_only("rateLimited"),
    Column::data_only("banned"),
    Column::new("ERRORS", "errors"),
    Column::table_only("BYTES"),
    Column::new("SUCCESS", "successPercent"),
    Column::data_only("bytes"),
    Column::data_only("refusals"),
    Column::data_only("block"),
    Column::table_only("REFUSED-WITH"),
];
const DAILY_HINT: &str =
    "--since 7d shows earlier days, and what your namespace has used in shared pools.";

impl Top {
    /// Returns the sums of the last hour, and the session in the pool's namespace that has read
    /// them. Without `--by`, it first prints the table of running crawls.
    pub(super) async fn last_hour(
        &self,
        pool: Option<&PoolRef>,
    ) -> Result<(Sheet, Session), Error> {
        let session = self.kube.session_for_pool(pool).await?;
        if self.by.is_empty() && self.output == Format::Table {
            Box::pin(self.print_running_crawls(pool)).await?;
        }
        let metrics = self.read_metrics(&session, pool).await.map_err(|error| {
            let hint = error.is_forbidden().then(|| DAILY_HINT.to_owned());
            error.with_hint(hint)
        })?;
        if metrics.is_empty() {
            session.require_namespace().await?;
            if let Some(pool) = pool {
                session.require_pool(pool).await?;
            }
            let namespace = &session.namespace;
            let to_site = self
                .domain
                .as_ref()
                .map(|domain| format!(" to {domain}"))
                .unwrap_or_default();
            print_to_stderr(&format!(
                "No requests{to_site} were reported in the last hour for proxies in {namespace} namespace. {DAILY_HINT}"
            ));
        } else if self.output == Format::Table {
            print_to_stderr(&format!(
                "These are the sums of the last hour for the proxies in namespace {}, or since lease-apiserver's start. \
                 --since 1d shows those of today with their cost, also in pools of other namespaces.",
                session.namespace
            ));
        }
        Ok((sheet(&self.by, &metrics), session))
    }

    /// Prints the table of running crawls. They include those of the user's namespace, even if the
    /// pool is in another one.
    async fn print_running_crawls(&self, pool: Option<&PoolRef>) -> Result<(), Error> {
        let session = self.kube.session().await?;
        match Box::pin(self.crawls(&session, pool)).await {
            Ok(crawls) => print(&crawls::render_running(crawls, &session.namespace)),
            // A role may allow only the table of proxies.
            Err(error) if error.is_forbidden() => Ok(()),
            Err(error) if error.is_outage() || error.is_resource_missing() => Err(error),
            Err(error) => {
                print_warning(&format!("the state of the crawls is unknown: {error}"));
                Ok(())
            },
        }
    }

    /// Reads the metrics that `--pool` and `--site` select.
    async fn read_metrics(
        &self,
        session: &Session,
        pool: Option<&PoolRef>,
    ) -> Result<Vec<ProxyMetrics>, Error> {
        let mut params = ListParams::default();
        if let Some(pool) = pool {
            params = params.labels(&format!("{LABEL_POOL}={}", pool.name));
        }
        let mut all = session.list(&params).await?.skip_unreadable();
        if let Some(domain) = &self.domain {
            all.retain_mut(|metrics| keep_only_site(metrics, domain));
        }
        Ok(all)
    }
}

/// Removes the requests to other sites. Returns whether any are left.
pub(super) fn keep_only_site(metrics: &mut ProxyMetrics, domain: &str) -> bool {
    let status = metrics.status.get_or_insert_default();
    status
        .sites
        .retain(|site| site.target.as_deref() == Some(domain));
    let site = status.sites.first();
    status.total = site.map(|site| site.requests).unwrap_or_default();
    site.is_some()
}

/// What was reported for one row.
#[derive(Default)]
struct Reported {
    total: RequestTotals,
    /// The names of the block pages.
    blocks: BTreeSet<String>,
    /// The names of the block pages, or else the status codes of the refusals.
    answers: BTreeSet<String>,
}

impl Reported {
    fn add_answer(&mut self, site: &SiteMetrics) {
        let status = site.refusal_status.map(|status| status.to_string());
        self.blocks.extend(site.block.clone());
        self.answers.extend(site.block.clone().or(status));
    }
}

/// What each row of the last hour's table stands for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Grouping {
    Exit,
    Site,
    ExitAndSite,
}

impl Grouping {
    /// Reads the keys of `--by`. Without any, each exit has a row.
    fn of(by: &[Key]) -> Self {
        let has_exit_and_site = by.contains(&Key::Exit) && by.contains(&Key::Site);
        if has_exit_and_site || by.contains(&Key::Both) {
            Self::ExitAndSite
        } else if by.contains(&Key::Site) {
            Self::Site
        } else {
            Self::Exit
        }
    }
}

/// Builds the table of the last hour. The busiest rows come first.
pub(super) fn sheet(by: &[Key], metrics: &[ProxyMetrics]) -> Sheet {
    let grouping = Grouping::of(by);
    let mut columns = Vec::new();
    if grouping != Grouping::Site {
        let mut statuses = metrics.iter().filter_map(|proxy| proxy.status.as_ref());
        let has_address = statuses.any(|status| status.exit_ip.is_some());
        columns.push(Column::new("PROXY", "proxy"));
        columns.push(Column::new("EXIT-IP", "exitIP").in_table_if(has_address));
    }
    if grouping != Grouping::Exit {
        columns.push(Column::new("SITE", "site"));
    }
    columns.extend(RESULTS);

    let mut rows: Vec<_> = add_up(metrics, grouping).into_iter().collect();
    rows.sort_by_key(|(_, row)| -row.total.requests());
    Sheet {
        columns,
        rows: rows.into_iter().map(|(key, row)| cells(key, row)).collect(),
    }
}

/// Adds up the requests of each row. The key of a row has the texts of its first columns.
fn add_up(metrics: &[ProxyMetrics], grouping: Grouping) -> BTreeMap<Vec<String>, Reported> {
    let mut totals: BTreeMap<Vec<String>, Reported> = BTreeMap::new();
    for proxy in metrics {
        let status = proxy.status.clone().unwrap_or_default();
        let exit_key = vec![proxy.name_any(), status.exit_ip.unwrap_or_default()];
        if grouping == Grouping::Exit {
            let row = totals.entry(exit_key).or_default();
            row.total.add(status.total);
            for site in &status.sites {
                row.add_answer(site);
            }
            continue;
        }
        for site in &status.sites {
            let mut key = if grouping == Grouping::ExitAndSite {
                exit_key.clone()
            } else {
                Vec::new()
            };
            key.push(site.target.as_deref().unwrap_or(OTHER_SITES).to_owned());
            let row = totals.entry(key).or_default();
            row.total.add(site.requests);
            row.add_answer(site);
        }
    }
    totals
}

/// The percentage of requests that succeeded, or `None` if there were none.
pub(crate) fn success_percent(total: RequestTotals) -> Option<i64> {
    total.ok.saturating_mul(100).checked_div(total.requests())
}

/// The cells of one row: those of its `key`, and then one for each of [`RESULTS`].
fn cells(key: Vec<String>, reported: Reported) -> Vec<Cell> {
    let Reported {
        total,
        blocks,
        answers,
    } = reported;
    let success = success_percent(total);
    let success_cell = Cell {
        text: success
            .map(|percent| format!("{percent}%"))
            .unwrap_or_default(),
        value: success.into(),
    };
    let list = |names: BTreeSet<String>| Vec::from_iter(names).join(",");
    let results: [Cell; RESULTS.len()] = [
        Cell::plain(total.ok),
        Cell::plain(total.refusals),
        Cell::plain(total.rate_limited),
        Cell::plain(total.banned),
        Cell::plain(total.errors),
        Cell::plain(decimal_bytes(total.bytes.unsigned_abs())),
        success_cell,
        Cell::plain(total.bytes),
        Cell::plain(total.refusals),
        Cell::plain(list(blocks)),
        Cell::plain(list(answers)),
    ];
    key.into_iter().map(Cell::plain).chain(results).collect()
}
