//! `kubectl px top`: shows the running [`crawls`], and the requests that lease holders have
//! reported. This file has the table of the last hour, and [`daily`] has the sums of whole days.
//! The cost of the [`machines`] and of the probes follows either table.

mod crawls;
pub(crate) mod daily;
pub(crate) mod machines;
mod output;

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;

use crawl_api::lease::PoolRef;
use crawl_api::names::LABEL_POOL;
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::Proxy;
use crawl_api::proxy_metrics::{ProxyMetrics, RequestTotals, SiteMetrics};
use crawl_api::target;
use kube::api::ListParams;
use kube::{Api, ResourceExt};
use runtime_kit::decode::RawObject;

use self::output::{Cell, Column, Format, Sheet};
use crate::error::Error;
use crate::listing::Listing;
use crate::numbers::decimal_bytes;
use crate::pool_flags::PoolFlags;
use crate::probe_cost::{ProbeCost, has_price};
use crate::selection::members_of;
use crate::session::{KubeFlags, Session};
use crate::terminal::{exit_code, print, print_to_stderr, print_warning};

/// The name of the row for requests without a site of their own: the server lists only the busiest
/// sites of a proxy, and some reports name no site.
pub(crate) const OTHER_SITES: &str = "(others)";

/// The columns that follow the proxy or the site in each row. Some numbers appear twice, because a
/// table has the same order as the daily sums, whereas CSV keeps that of earlier releases.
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

#[derive(Debug, clap::Args)]
#[command(mut_arg("pool", |pool| pool.help("Only the members of a pool, as NAME or NAMESPACE/NAME")))]
pub(crate) struct Top {
    /// What has a row of its own, separated by commas. Default: the running crawls and then each exit, or site,pool for daily sums.
    #[arg(long, value_enum, value_name = "KEY", value_delimiter = ',')]
    by: Vec<Key>,
    /// Show daily sums with their cost: for a number of days in UTC, from 1d (today) to 35d, or from a date such as 2026-05-01.
    #[arg(long, value_name = "DAYS")]
    since: Option<String>,

    /// Show the daily sums or the crawls of all namespaces.
    #[arg(short = 'A', long)]
    all_namespaces: bool,

    /// Output format.
    #[arg(
        short,
        long,
        value_enum,
        value_name = "FORMAT",
        default_value = "table"
    )]
    output: Format,

    #[command(flatten)]
    pool: PoolFlags,

    /// Only the requests to this site, as a host name or URL.
    #[arg(long = "site", alias = "target", value_name = "HOST", value_parser = target::registrable)]
    domain: Option<String>,

    #[command(flatten)]
    kube: KubeFlags,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Key {
    /// Each proxy.
    Exit,
    /// Each site.
    Site,
    /// Each site of each proxy.
    Both,
    /// Each pool, in daily sums.
    Pool,
    /// Each leasing namespace, in daily sums.
    Namespace,
    /// Each day, in daily sums.
    Day,
    /// The crawl of each site as it is going now, with its state and a remedy.
    Crawl,
}

impl Top {
    pub(crate) async fn run(self) -> ExitCode {
        exit_code(self.show().await.map_err(Error::explain_outage))
    }

    async fn show(&self) -> Result<(), Error> {
        let pool = self.pool.resolve()?;
        if self.by.contains(&Key::Crawl) {
            return Box::pin(self.show_crawls(pool.as_ref())).await;
        }
        let has_daily_key = self
            .by
            .iter()
            .any(|key| matches!(key, Key::Pool | Key::Namespace | Key::Day));
        let (sheet, session) = if has_daily_key || self.since.is_some() || self.all_namespaces {
            Box::pin(self.daily(pool.as_ref())).await?
        } else {
            Box::pin(self.last_hour(pool.as_ref())).await?
        };
        print(&sheet.render(self.output))?;
        // A table for one site has nothing to do with machines and probes, and crawlers may not read pools.
        let shows_pool_costs = self.output == Format::Table && self.domain.is_none();
        if shows_pool_costs
            && let Err(error) = Box::pin(self.print_pool_costs(&session, pool.as_ref())).await
            && !error.is_forbidden()
        {
            print_warning(&format!(
                "the cost of machines or probes is unknown: {error}"
            ));
        }
        Ok(())
    }

    async fn show_crawls(&self, pool: Option<&PoolRef>) -> Result<(), Error> {
        if self.by.len() > 1 || self.since.is_some() {
            let text =
                "--by crawl shows the present: use it without other keys and without --since";
            return Err(Error::Usage(text.to_owned()));
        }
        let session = self.kube.session().await?;
        let crawls = Box::pin(self.crawls(&session, pool)).await?;
        if crawls.is_empty() {
            session.require_namespace().await?;
            if let Some(pool) = pool {
                session.require_pool(pool).await?;
            }
            print_to_stderr("No matching crawl was found. -A shows those of all namespaces.");
        }
        print(&crawls::render(&crawls, self.output, self.all_namespaces))
    }

    /// Prints what the machines and the probes of pools cost, because the rows have only the
    /// traffic that crawlers report.
    async fn print_pool_costs(
        &self,
        session: &Session,
        wanted: Option<&PoolRef>,
    ) -> Result<(), Error> {
        let namespace = wanted.and_then(|pool| pool.namespace.as_ref());
        let session = session.in_namespace(namespace.unwrap_or(&session.namespace));
        let all = ListParams::default();
        let api: Api<RawObject<ProxyPool>> = if self.all_namespaces && wanted.is_none() {
            Api::all(session.client.clone())
        } else {
            session.api()
        };
        let pools = session.request("list", async || api.list(&all).await);
        let mut pools = Listing::of(pools.await?).readable;
        pools.retain(|pool| wanted.is_none_or(|wanted| wanted.name == pool.name_any()));
        for line in machines::describe(&pools) {
            print_to_stderr(&line);
        }
        for pool in pools.iter().filter(|pool| has_price(pool)) {
            let owner = session.in_namespace(&pool.namespace().unwrap_or_default());
            let members = owner.list::<Proxy>(&members_of(&pool.name_any())).await?;
            ProbeCost::new(pool, &members.readable, 0).print();
        }
        Ok(())
    }

    /// Returns the sums of the last hour. Without `--by`, it first prints the table of running
    /// crawls.
    async fn last_hour(&self, pool: Option<&PoolRef>) -> Result<(Sheet, Session), Error> {
        let session = self.kube.session_for_pool(pool).await?;
        if self.by.is_empty() && self.output == Format::Table {
            Box::pin(self.print_running_crawls(pool)).await?;
        }
        let metrics = self.read(&session, pool).await.map_err(|error| {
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
            print_to_stderr(
                "These are the sums of the last hour, or since lease-apiserver's start. --since 1d shows those of today, with their cost.",
            );
        }
        Ok((sheet(&self.by, &metrics), session))
    }

    /// Prints the table of running crawls. They are those of the user's namespace, even if the pool
    /// is in another one.
    async fn print_running_crawls(&self, pool: Option<&PoolRef>) -> Result<(), Error> {
        let session = self.kube.session().await?;
        match Box::pin(self.crawls(&session, pool)).await {
            Ok(crawls) => print(&crawls::render_running(crawls)),
            // Older roles may allow only the table of proxies.
            Err(error) if error.is_forbidden() => Ok(()),
            Err(error) if error.is_outage() => Err(error),
            Err(error) => {
                print_warning(&format!("the state of the crawls is unknown: {error}"));
                Ok(())
            },
        }
    }

    async fn read(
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
fn keep_only_site(metrics: &mut ProxyMetrics, domain: &str) -> bool {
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
fn sheet(by: &[Key], metrics: &[ProxyMetrics]) -> Sheet {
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
        Cell::plain(total.refused()),
        Cell::plain(total.rate_limited),
        Cell::plain(total.banned),
        Cell::plain(total.errors),
        Cell::plain(decimal_bytes(total.bytes.unsigned_abs())),
        success_cell,
        Cell::plain(total.bytes),
        Cell::plain(total.refused()),
        Cell::plain(list(blocks)),
        Cell::plain(list(answers)),
    ];
    key.into_iter().map(Cell::plain).chain(results).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// The metrics of a proxy. Each of `sites` has a name, a number of successes and one of bans.
    fn metrics(name: &str, sites: &[(Option<&str>, i64, i64)]) -> ProxyMetrics {
        let requests = |ok: i64, banned: i64| json!({"ok": ok, "rateLimited": 0, "banned": banned, "errors": 0, "bytes": ok << 20});
        let ok: i64 = sites.iter().map(|(_, ok, _)| ok).sum();
        let banned: i64 = sites.iter().map(|(_, _, banned)| banned).sum();
        let sites: Vec<_> = sites
            .iter()
            .map(|(target, ok, banned)| json!({"target": target, "requests": requests(*ok, *banned), "refusalStatus": (*banned > 0).then_some(403)}))
            .collect();
        let status =
            json!({"exitIP": "203.0.113.7", "total": requests(ok, banned), "sites": sites});
        let metrics = json!({"apiVersion": "leases.crawl.example.com/v1alpha1", "kind": "ProxyMetrics",
            "metadata": {"name": name}, "spec": {"proxyUID": "u"}, "status": status});
        serde_json::from_value(metrics).expect("metrics")
    }

    #[test]
    fn requests_are_summed_up_by_exit_by_site_or_by_both() {
        // Proxy a has one success and one ban, and b has 7 successes. Each success has 1 MiB.
        let all = [
            metrics("a", &[(Some("x.example"), 1, 1)]),
            metrics("b", &[(Some("x.example"), 5, 0), (None, 2, 0)]),
        ];
        let lines = |by| -> Vec<String> {
            let text = sheet(&[by], &all).render(Format::Table);
            let lines = text
                .lines()
                .map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "));
            lines.collect()
        };
        assert_eq!(
            lines(Key::Exit),
            [
                "PROXY EXIT-IP PAGES REFUSALS ERRORS BYTES SUCCESS REFUSED-WITH",
                "b 203.0.113.7 7 0 0 7.34MB 100%",
                "a 203.0.113.7 1 1 0 1.04MB 50% 403",
            ]
        );
        assert_eq!(
            lines(Key::Site)[1..],
            [
                "x.example 6 1 0 6.29MB 85% 403",
                "(others) 2 0 0 2.09MB 100%"
            ]
        );
        assert_eq!(lines(Key::Both).len(), 4);
        assert_eq!(
            lines(Key::Both)[1],
            "b 203.0.113.7 x.example 5 0 0 5.24MB 100%"
        );
        assert_eq!(
            sheet(&[], &all[..1]).render(Format::Csv),
            "proxy,exitIP,ok,rateLimited,banned,errors,successPercent,bytes,refusals,block\n\
             a,203.0.113.7,1,0,1,0,50,1048576,1,\n"
        );
    }

    #[test]
    fn a_row_names_each_of_its_blocks_once() {
        let all = [("a", "imperva"), ("b", "aws-waf"), ("c", "aws-waf")].map(|(name, block)| {
            let mut metrics = metrics(name, &[(Some("x.example"), 0, 1)]);
            metrics.status.as_mut().unwrap().sites[0].block = Some(block.to_owned());
            metrics
        });
        let blocks = |by| -> Vec<_> {
            let sheet = sheet(&[by], &all);
            sheet.objects().map(|row| row["block"].clone()).collect()
        };
        assert_eq!(blocks(Key::Exit), ["imperva", "aws-waf", "aws-waf"]);
        assert_eq!(blocks(Key::Site), ["aws-waf,imperva"]);
    }

    #[test]
    fn one_site_can_be_selected() {
        let mut both = metrics("a", &[(Some("x.example"), 5, 1), (None, 2, 0)]);
        assert!(keep_only_site(&mut both, "x.example"));
        let status = both.status.clone().expect("a status");
        assert_eq!(status.total.requests(), 6);
        assert_eq!(status.sites.len(), 1);
        assert!(!keep_only_site(&mut both, "y.example"));
    }
}
