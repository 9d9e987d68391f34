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
        let all = ListParams::default();
        let usage: Vec<ProxyUsage> = self
            .list(session, &all.clone().fields(&today_selector(now)))
            .await?;
        let activity = usage
            .iter()
            .filter_map(|usage| usage.status.as_ref()?.activity.as_ref());
        // The ProxySites in the namespaces of the pools apply too. With -A, one list has them all.
        let owners = activity
            .flatten()
            .map(|crawl| &crawl.pool_namespace)
            .filter(|_| !self.all_namespaces);
        let mut sites = Vec::<ProxySite>::new();
        for namespace in owners.chain([&session.namespace]).collect::<BTreeSet<_>>() {
            match self.list(&session.in_namespace(namespace), &all).await {
                // A crawler need not be allowed to read the ceilings of its pool's owner.
                Err(error) if error.is_forbidden() && *namespace != session.namespace => {},
                found => sites.extend(found?),
            }
        }
        let mut crawls = summarize(&usage, &[], &sites, now).sites;
        crawls.retain(|crawl| {
            let uses_pool = |pool: &PoolRef| {
                let owner = pool.namespace.as_ref().unwrap_or(&session.namespace);
                (crawl.pool_namespace.as_ref(), crawl.pool.as_ref())
                    == (Some(owner), Some(&pool.name))
            };
            let is_in_namespace = self.all_namespaces || crawl.namespace == session.namespace;
            let is_for_site = self
                .domain
                .as_ref()
                .is_none_or(|domain| *domain == crawl.site);
            is_in_namespace && pool.is_none_or(uses_pool) && is_for_site
        });
        Ok(crawls)
    }

    /// Lists a resource in the session's namespace, or in all with `-A`. The list is empty if the
    /// server is older than the resource.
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
        match session
            .request_for(&plural, "list", async || api.list(params).await)
            .await
        {
            Err(error) if error.is_resource_missing() => Ok(Vec::new()),
            list => Ok(Listing::of(list?).skip_unreadable()),
        }
    }
}

/// Renders the table of running crawls, worst first, that plain `top` prints above its table of proxies.
pub(super) fn render_running(mut crawls: Vec<SiteSummary>) -> String {
    crawls.retain(|crawl| crawl.level != Severity::Idle);
    let more = crawls.split_off(MAX_SHOWN.min(crawls.len())).len();
    let mut text = render(&crawls, Format::Table, false);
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
    let rows = crawls.iter().map(|crawl| {
        let cell = |text: Option<String>, value| Cell {
            text: text.unwrap_or_default(),
            value,
        };
        vec![
            Cell::plain(crawl.namespace.clone()),
            Cell::plain(crawl.site.clone()),
            Cell::plain(format!("{:?}", crawl.state)),
            cell(
                crawl.pages_per_second.map(|pages| short(pages).to_string()),
                json!(crawl.pages_per_second),
            ),
            cell(crawl.describe_refusals(), json!(crawl.refused_percent)),
            cell(crawl.limit.clone(), json!(crawl.limit)),
            cell(
                crawl
                    .exits
                    .map(|exits| format!("{}/{}", exits.working, exits.total)),
                json!(crawl.exits.map(|exits| exits.working)),
            ),
            cell(
                crawl.cost_today.map(decimal_number),
                json!(crawl.cost_today),
            ),
            Cell::plain(crawl.verdict.clone()),
            cell(
                crawl.describe_error_pages(),
                json!(crawl.error_pages_percent),
            ),
        ]
    });
    let mut text = Sheet {
        columns,
        rows: rows.collect(),
    }
    .render(format);
    // States are ordered from the worst to the best.
    let advised = crawls
        .iter()
        .filter(|crawl| crawl.state < State::Healthy && format == Format::Table);
    for (number, crawl) in advised.take(MAX_SHOWN).enumerate() {
        if number == 0 {
            text.push('\n');
        }
        text.push_str(&crawl.verdict);
        text.push('\n');
    }
    text
}
