//! The table of crawls in `kubectl px top`, which has a row for each namespace, site and pool.

use std::collections::BTreeSet;

use crawl_api::lease::PoolRef;
use runtime_kit::plural::count;
use runtime_kit::{Clock, SystemClock};
use serde_json::json;

use super::Top;
use super::output::{Cell, Column, Format, Sheet};
use crate::error::Error;
use crate::numbers::{decimal_number, short};
use crate::session::Session;
use crate::summary::{Objects, Severity, SiteSummary, State, summarize};
use crate::terminal::print_to_stderr;

/// The most crawls that plain `top` shows above its table of proxies, and the most verdicts below a table of crawls.
const MAX_SHOWN: usize = 10;

impl Top {
    /// The summaries that `--pool` and `--site` select. The worst comes first.
    pub(super) async fn crawls(
        &self,
        session: &Session,
        pool: Option<&PoolRef>,
    ) -> Result<Vec<SiteSummary>, Error> {
        let now = SystemClock::new().now();
        let namespace = session.namespace.as_str();
        let owner = pool
            .and_then(|pool| pool.namespace.as_deref())
            .unwrap_or(namespace);
        let [leasing, owning] = [namespace, owner].map(|it| (!self.all_namespaces).then_some(it));
        let domain = self.domain.as_deref();
        let objects = Box::pin(Objects::read(session, leasing, owning, domain, now)).await?;
        let mut crawls = summarize(&objects.leased, &objects.owned, &objects.sites, now).sites;
        let is_in_own_pool = |crawl: &SiteSummary| crawl.pool_namespace.as_deref() == Some(owner);
        if !self.all_namespaces {
            crawls.retain(|crawl| crawl.namespace == namespace || is_in_own_pool(crawl));
            // A team that leases only from pools of other namespaces has no tenants to miss.
            let is_team = !crawls.is_empty() && !crawls.iter().any(is_in_own_pool);
            if objects.lacks_tenants && !is_team {
                print_to_stderr(&format!(
                    "Only the crawls of namespace {namespace} are shown, because you may not list poolusages in {owner}."
                ));
            }
        }
        if let Some(pool) = pool {
            crawls.retain(|crawl| is_in_own_pool(crawl) && crawl.pool.as_ref() == Some(&pool.name));
        }
        if let Some(domain) = &self.domain {
            crawls.retain(|crawl| crawl.site == *domain);
        }
        Ok(crawls)
    }
}

/// Renders the table of running crawls, worst first, that plain `top` prints above its table of proxies.
pub(super) fn render_running(mut crawls: Vec<SiteSummary>, namespace: &str) -> String {
    crawls.retain(|crawl| crawl.level != Severity::Idle);
    let more = crawls.split_off(MAX_SHOWN.min(crawls.len())).len();
    let mut text = render(&crawls, Format::Table, Some(namespace));
    if more > 0 {
        text.extend([format!("--by crawl shows {}.\n", count(more, "more crawl"))]);
    }
    if !text.is_empty() {
        text.push('\n');
    }
    text
}

/// Renders the crawls. Below a table follow the verdicts of those that are not simply healthy or
/// idle. A table names namespaces unless all crawls are in `namespace`, and pools if they are several.
pub(super) fn render(crawls: &[SiteSummary], format: Format, namespace: Option<&str>) -> String {
    if format == Format::Json {
        return format!("{:#}\n", json!(crawls));
    }
    let has_4xx = crawls
        .iter()
        .any(|crawl| crawl.error_pages_percent.is_some());
    let with_namespace = crawls.iter().any(|it| Some(&*it.namespace) != namespace);
    let pools: BTreeSet<_> = crawls.iter().filter_map(pool_name).collect();
    let columns = vec![
        Column::new("NAMESPACE", "namespace").in_table_if(with_namespace),
        Column::new("SITE", "site"),
        Column::new("STATE", "state"),
        Column::new("PAGES/S", "pagesPerSecond"),
        Column::new("REFUSED", "refusedPercent"),
        Column::new("LIMIT", "limit"),
        Column::new("WORKING", "workingExits"),
        Column::new("COST-TODAY", "costToday"),
        Column::data_only("verdict"),
        Column::new("4XX", "errorPagesPercent").in_table_if(has_4xx),
        Column::new("POOL", "pool").in_table_if(pools.len() > 1),
        Column::new("SELECTOR", "selector")
            .in_table_if(crawls.iter().any(|it| it.selector.is_some())),
    ];
    let rows = crawls.iter().map(cells).collect();
    let mut text = Sheet { columns, rows }.render(format);
    if format == Format::Table {
        text.push_str(&render_verdicts(crawls, with_namespace));
    }
    text
}

/// The cells of one row, in the order of the columns in [`render`].
fn cells(crawl: &SiteSummary) -> Vec<Cell> {
    let cell = |text: Option<String>, value| Cell {
        text: text.unwrap_or_default(),
        value,
    };
    let speed = crawl.pages_per_second.map(|pages| short(pages).to_string());
    let working = crawl
        .exits
        .map(|exits| format!("{}/{}", exits.working, exits.total));
    let cost = crawl.cost_today.map(decimal_number);
    vec![
        Cell::plain(crawl.namespace.clone()),
        Cell::plain(crawl.site.clone()),
        Cell::plain(format!("{:?}", crawl.state)),
        cell(speed, json!(crawl.pages_per_second)),
        cell(crawl.describe_refusals(), json!(crawl.refused_percent)),
        cell(crawl.limit.clone(), json!(crawl.limit)),
        cell(working, json!(crawl.exits.map(|exits| exits.working))),
        cell(cost, json!(crawl.cost_today)),
        Cell::plain(crawl.verdict.clone()),
        cell(
            crawl.describe_error_pages(),
            json!(crawl.error_pages_percent),
        ),
        cell(pool_name(crawl), json!(pool_name(crawl))),
        cell(crawl.selector.clone(), json!(crawl.selector)),
    ]
}

fn pool_name(crawl: &SiteSummary) -> Option<String> {
    Some(format!(
        "{}/{}",
        crawl.pool_namespace.as_ref()?,
        crawl.pool.as_ref()?
    ))
}

/// An empty line and the verdicts of the crawls that are worse than healthy, or nothing if there
/// are no such crawls.
fn render_verdicts(crawls: &[SiteSummary], with_namespace: bool) -> String {
    // States are ordered from the worst to the best.
    let verdicts: Vec<_> = crawls
        .iter()
        .filter(|crawl| crawl.state < State::Healthy)
        .take(MAX_SHOWN)
        .map(|crawl| {
            let namespace = with_namespace.then(|| format!("{}: ", crawl.namespace));
            namespace.unwrap_or_default() + &crawl.verdict
        })
        .collect();
    if verdicts.is_empty() {
        return String::new();
    }
    format!("\n{}\n", verdicts.join("\n"))
}
