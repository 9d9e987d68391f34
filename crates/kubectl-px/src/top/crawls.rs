//! The table of crawls in `kubectl px top`, which has a row for each site that a namespace crawls.

use std::collections::BTreeSet;
use std::fmt::Debug;

use crawl_api::lease::PoolRef;
use crawl_api::site::ProxySite;
use crawl_api::usage::ProxyUsage;
use k8s_openapi::NamespaceResourceScope;
use kube::api::ListParams;
use kube::{Api, Resource};
use runtime_kit::decode::RawObject;
use runtime_kit::plural::count;
use runtime_kit::{Clock, SystemClock};
use serde::de::DeserializeOwned;
use serde_json::json;

use super::Top;
use super::output::{Cell, Column, Format, Sheet};
use crate::error::Error;
use crate::listing::Listing;
use crate::numbers::{decimal_number, short};
use crate::session::Session;
use crate::summary::{Severity, SiteSummary, State, summarize, today_selector};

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
        let today = ListParams::default().fields(&today_selector(now));
        let usage: Vec<ProxyUsage> = self.list(session, &today).await?;
        let sites = Box::pin(self.read_sites(session, &usage)).await?;
        let mut crawls = summarize(&usage, &[], &sites, now).sites;
        if !self.all_namespaces {
            crawls.retain(|crawl| crawl.namespace == session.namespace);
        }
        if let Some(pool) = pool {
            let owner = pool.namespace.as_ref().unwrap_or(&session.namespace);
            crawls.retain(|crawl| {
                crawl.pool_namespace.as_ref() == Some(owner)
                    && crawl.pool.as_ref() == Some(&pool.name)
            });
        }
        if let Some(domain) = &self.domain {
            crawls.retain(|crawl| crawl.site == *domain);
        }
        Ok(crawls)
    }

    /// Reads the `ProxySite`s of the session's namespace, and of the namespaces whose pools the
    /// crawls in `usage` lease from, because those apply too.
    async fn read_sites(
        &self,
        session: &Session,
        usage: &[ProxyUsage],
    ) -> Result<Vec<ProxySite>, Error> {
        let mut namespaces = BTreeSet::from([&session.namespace]);
        // With -A, one list has them all.
        if !self.all_namespaces {
            let crawls = usage
                .iter()
                .filter_map(|day| day.status.as_ref()?.activity.as_ref())
                .flatten();
            namespaces.extend(crawls.map(|crawl| &crawl.pool_namespace));
        }
        let all = ListParams::default();
        let mut sites = Vec::new();
        for namespace in namespaces {
            match self
                .list::<ProxySite>(&session.in_namespace(namespace), &all)
                .await
            {
                // A crawler need not be allowed to read the ceilings of its pool's owner.
                Err(error) if error.is_forbidden() && *namespace != session.namespace => {},
                found => sites.extend(found?),
            }
        }
        Ok(sites)
    }

    /// Lists a resource in the session's namespace, or in all with `-A`.
    async fn list<K>(&self, session: &Session, params: &ListParams) -> Result<Vec<K>, Error>
    where
        K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>
            + Clone
            + Debug
            + DeserializeOwned,
    {
        let api: Api<RawObject<K>> = if self.all_namespaces {
            Api::all(session.client.clone())
        } else {
            session.api()
        };
        let plural = K::plural(&());
        let list = session.request_for(&plural, "list", async || api.list(params).await);
        Ok(Listing::of(list.await?).skip_unreadable())
    }
}

/// Renders the table of running crawls, worst first, that plain `top` prints above its table of proxies.
pub(super) fn render_running(mut crawls: Vec<SiteSummary>) -> String {
    crawls.retain(|crawl| crawl.level != Severity::Idle);
    let more = crawls.split_off(MAX_SHOWN.min(crawls.len())).len();
    let with_namespace = false;
    let mut text = render(&crawls, Format::Table, with_namespace);
    if more > 0 {
        text.extend([format!("--by crawl shows {}.\n", count(more, "more site"))]);
    }
    if !text.is_empty() {
        text.push('\n');
    }
    text
}

/// Renders the crawls. Below a table follow the verdicts of those that are not simply healthy or
/// idle.
pub(super) fn render(crawls: &[SiteSummary], format: Format, with_namespace: bool) -> String {
    if format == Format::Json {
        return format!("{:#}\n", json!(crawls));
    }
    let has_4xx = crawls
        .iter()
        .any(|crawl| crawl.error_pages_percent.is_some());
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
    ];
    let rows = crawls.iter().map(cells).collect();
    let mut text = Sheet { columns, rows }.render(format);
    if format == Format::Table {
        text.push_str(&render_verdicts(crawls));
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
    ]
}

/// An empty line and the verdicts of the crawls that are worse than healthy, or nothing if there
/// are no such crawls.
fn render_verdicts(crawls: &[SiteSummary]) -> String {
    // States are ordered from the worst to the best.
    let verdicts: Vec<_> = crawls
        .iter()
        .filter(|crawl| crawl.state < State::Healthy)
        .take(MAX_SHOWN)
        .map(|crawl| crawl.verdict.as_str())
        .collect();
    if verdicts.is_empty() {
        return String::new();
    }
    format!("\n{}\n", verdicts.join("\n"))
}
