//! `kubectl px top`: the requests that lease holders have reported, by exit and site.

use std::collections::BTreeMap;
use std::process::ExitCode;

use crawl_api::lease::PoolRef;
use crawl_api::names::LABEL_POOL;
use crawl_api::proxy_metrics::{ProxyMetrics, RequestTotals};
use crawl_api::target;
use kube::ResourceExt;
use kube::api::ListParams;

use crate::error::Error;
use crate::pool_flags::PoolFlags;
use crate::session::{KubeFlags, Session};
use crate::table::render_table;
use crate::terminal::{exit_code, print, print_to_stderr};

/// Stands for the sites beyond the busiest of a proxy, and for requests whose site was not reported.
pub(crate) const OTHER_SITES: &str = "(others)";

#[derive(Debug, clap::Args)]
#[command(mut_arg("pool", |pool| pool.help("Only the members of a pool, as NAME or NAMESPACE/NAME")))]
pub(crate) struct Top {
    /// What has a row of its own.
    #[arg(long, value_enum, value_name = "KEY", default_value = "exit")]
    by: Key,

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
}

impl Top {
    pub(crate) async fn run(self) -> ExitCode {
        exit_code(self.show().await)
    }

    async fn show(&self) -> Result<(), Error> {
        let pool = self.pool.resolve()?;
        let session = self.kube.session_for_pool(pool.as_ref()).await?;
        let metrics = self.read(&session, pool.as_ref()).await?;
        if metrics.is_empty() {
            session.require_namespace().await?;
            if let Some(pool) = &pool {
                session.require_pool(pool).await?;
            }
            let namespace = &session.namespace;
            let to_site = self.domain.as_ref().map(|domain| format!(" to {domain}"));
            let to_site = to_site.unwrap_or_default();
            print_to_stderr(&format!(
                "No requests{to_site} were reported in the last hour for proxies in {namespace} namespace."
            ));
            return Ok(());
        }
        print(&render(self.by, &metrics))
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

/// The busiest rows come first.
fn render(by: Key, metrics: &[ProxyMetrics]) -> String {
    let names: &[&str] = match by {
        Key::Exit => &["PROXY", "EXIT-IP"],
        Key::Site => &["SITE"],
        Key::Both => &["PROXY", "EXIT-IP", "SITE"],
    };
    let mut totals: BTreeMap<Vec<String>, RequestTotals> = BTreeMap::new();
    for metrics in metrics {
        let status = metrics.status.clone().unwrap_or_default();
        let exit = vec![metrics.name_any(), status.exit_ip.unwrap_or_default()];
        if by == Key::Exit {
            totals.entry(exit).or_default().add(status.total);
            continue;
        }
        for site in status.sites {
            let site_name = site.target.unwrap_or_else(|| OTHER_SITES.to_owned());
            let key = match by {
                Key::Exit | Key::Both => [exit.clone(), vec![site_name]].concat(),
                Key::Site => vec![site_name],
            };
            totals.entry(key).or_default().add(site.requests);
        }
    }
    let mut rows: Vec<_> = totals.into_iter().collect();
    rows.sort_by_key(|(_, total)| -total.requests());
    let rows: Vec<_> = rows
        .into_iter()
        .map(|(key, total)| [key, cells(total)].concat())
        .collect();
    let numbers = ["OK", "RATE-LIMITED", "BANNED", "ERRORS", "SUCCESS", "BYTES"];
    render_table(&[names, &numbers].concat(), &rows)
}

/// `None` without requests.
pub(crate) fn success_percent(total: RequestTotals) -> Option<i64> {
    total.ok.saturating_mul(100).checked_div(total.requests())
}

fn cells(total: RequestTotals) -> Vec<String> {
    let success = success_percent(total).map(|percent| format!("{percent}%"));
    let success = success.unwrap_or_default();
    let counts = [total.ok, total.rate_limited, total.banned, total.errors];
    let counts = counts.iter().map(ToString::to_string);
    counts.chain([success, quantity(total.bytes)]).collect()
}

/// In the units of `kubectl top`.
fn quantity(bytes: i64) -> String {
    let units = [("Gi", 30), ("Mi", 20), ("Ki", 10)];
    let unit = units.iter().find(|(_, bits)| bytes >> bits > 0);
    unit.map_or_else(
        || bytes.to_string(),
        |(unit, bits)| format!("{}{unit}", bytes >> bits),
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn metrics(name: &str, sites: &[(Option<&str>, i64, i64)]) -> ProxyMetrics {
        let requests = |ok: i64, banned: i64| json!({"ok": ok, "rateLimited": 0, "banned": banned, "errors": 0, "bytes": ok << 20});
        let (ok, banned) = sites
            .iter()
            .fold((0, 0), |sum, site| (sum.0 + site.1, sum.1 + site.2));
        let sites: Vec<_> = sites
            .iter()
            .map(|(target, ok, banned)| json!({"target": target, "requests": requests(*ok, *banned)}))
            .collect();
        let status =
            json!({"exitIP": "203.0.113.7", "total": requests(ok, banned), "sites": sites});
        let metrics = json!({"apiVersion": "leases.crawl.example.com/v1alpha1", "kind": "ProxyMetrics",
            "metadata": {"name": name}, "spec": {"proxyUID": "u"}, "status": status});
        serde_json::from_value(metrics).expect("metrics")
    }

    #[test]
    fn requests_are_summed_up_by_exit_by_site_or_by_both() {
        let all = [
            metrics("a", &[(Some("x.example"), 1, 1)]),
            metrics("b", &[(Some("x.example"), 5, 0), (None, 2, 0)]),
        ];
        let lines = |by| -> Vec<String> {
            let text = render(by, &all);
            let lines = text
                .lines()
                .map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "));
            lines.collect()
        };
        assert_eq!(
            lines(Key::Exit),
            [
                "PROXY EXIT-IP OK RATE-LIMITED BANNED ERRORS SUCCESS BYTES",
                "b 203.0.113.7 7 0 0 0 100% 7Mi",
                "a 203.0.113.7 1 0 1 0 50% 1Mi",
            ]
        );
        assert_eq!(
            lines(Key::Site)[1..],
            ["x.example 6 0 1 0 85% 6Mi", "(others) 2 0 0 0 100% 2Mi"]
        );
        assert_eq!(lines(Key::Both).len(), 4);
        assert_eq!(
            lines(Key::Both)[1],
            "b 203.0.113.7 x.example 5 0 0 0 100% 5Mi"
        );
    }

    #[test]
    fn one_site_can_be_selected() {
        let mut both = metrics("a", &[(Some("x.example"), 5, 1), (None, 2, 0)]);
        assert!(keep_only_site(&mut both, "x.example"));
        let status = both.status.clone().expect("a status");
        assert_eq!((status.total.requests(), status.sites.len()), (6, 1));
        assert!(!keep_only_site(&mut both, "y.example"));
    }

    #[test]
    fn bytes_have_the_largest_unit_that_gives_a_whole_number() {
        assert_eq!(
            [0, 1023, 1024, 5 << 20, 3 << 40].map(quantity),
            ["0", "1023", "1Ki", "5Mi", "3072Gi"]
        );
    }
}
