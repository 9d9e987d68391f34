//! `kubectl px top`: its flags, and which of three tables they choose.
//!
//! - `--by crawl` shows how the running [`crawls`] are going.
//! - `--since`, `-A`, or a key that only days have shows the [`daily`] sums.
//! - Otherwise it shows the requests of the [`last_hour`].
//!
//! The cost of the [`machines`] and of the probes follows the last two.

mod crawls;
pub(crate) mod daily;
mod last_hour;
pub(crate) mod machines;
pub(crate) mod output;

use std::process::ExitCode;

use crawl_api::lease::PoolRef;
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::Proxy;
use crawl_api::target;
use kube::ResourceExt;
use kube::api::ListParams;

pub(crate) use self::last_hour::success_percent;
use self::output::Format;
use crate::error::Error;
use crate::listing::Listing;
use crate::pool_flags::PoolFlags;
use crate::probe_cost::{ProbeCost, has_price};
use crate::selection::members_of;
use crate::session::{KubeFlags, Session};
use crate::terminal::{exit_code, print, print_to_stderr, print_warning};

/// The name of the row for requests without a site of their own: the server lists only the busiest
/// sites of a proxy, and some reports name no site.
pub(crate) const OTHER_SITES: &str = "(others)";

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
    #[arg(long = "site", value_name = "HOST", value_parser = target::registrable)]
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
        let shows_pool_costs = self.domain.is_none();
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
        let namespace = (!self.all_namespaces).then_some(session.namespace.as_str());
        print(&crawls::render(&crawls, self.output, namespace))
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
        let is_everywhere = self.all_namespaces && wanted.is_none();
        let only = (!is_everywhere).then_some(session.namespace.as_str());
        let pools = session.list_raw::<ProxyPool>(only, &all);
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
}

#[cfg(test)]
mod tests {
    use crawl_api::proxy_metrics::ProxyMetrics;
    use serde_json::json;

    use super::last_hour::{keep_only_site, sheet};
    use super::*;

    /// The metrics of a proxy. Each of `sites` has a name, a number of successes and one of bans.
    fn metrics(name: &str, sites: &[(Option<&str>, i64, i64)]) -> ProxyMetrics {
        let requests = |ok: i64, banned: i64| json!({"ok": ok, "rateLimited": 0, "banned": banned, "refusals": banned, "errors": 0, "bytes": ok << 20});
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
