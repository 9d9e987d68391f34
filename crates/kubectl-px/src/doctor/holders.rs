//! Says who holds a proxy, for `kubectl px doctor PROXY`.

use crawl_api::lease::ProxyLease;
use crawl_api::text::single_line;
use crawl_api::usage::PoolLease;
use kube::api::ListParams;
use serde::Serialize;

use crate::error::Error;
use crate::pool_leases;
use crate::session::Session;
use crate::table::render_table;

/// The most leases that the text lists.
const MAX_ROWS: usize = 20;

/// The leases on one proxy.
#[derive(Debug, Default, Serialize)]
pub(super) struct Holders {
    leases: Vec<PoolLease>,
    /// A sentence for each kind of leases that could not be read.
    unknown: Vec<String>,
}

impl Holders {
    /// Reads the leases of the proxy's own namespace and those of others, as far as the user may.
    pub(super) async fn read(session: &Session, proxy: &str) -> Self {
        let namespace = &session.namespace;
        let bound = ListParams::default().fields("status.phase=Bound");
        let (own, others) = futures::join!(
            session.list::<ProxyLease>(&bound),
            pool_leases::of_other_namespaces(session)
        );
        let own = own.map(|own| own.readable.into_iter().map(PoolLease::from).collect());
        let mut holders = Self::default();
        holders.add(own, "this namespace", "proxyleases", namespace);
        holders.add(others, "other namespaces", "poolusages", namespace);
        holders.leases.retain(|lease| {
            lease.pool_namespace == *namespace && lease.proxy.as_deref() == Some(proxy)
        });
        holders
    }

    fn add(
        &mut self,
        leases: Result<Vec<PoolLease>, Error>,
        whose: &str,
        resource: &str,
        namespace: &str,
    ) {
        match leases {
            Ok(leases) => self.leases.extend(leases),
            Err(error) if error.is_forbidden() => self.unknown.push(format!(
                "Holders in {whose} are not shown, because you may not list {resource} in {namespace}."
            )),
            Err(error) => self
                .unknown
                .push(format!("Holders in {whose} are not shown: {error}")),
        }
    }

    /// The section HOLDERS, which is empty if there is nothing to say.
    pub(super) fn render(&self) -> String {
        if self.leases.is_empty() && self.unknown.is_empty() {
            return String::new();
        }
        let mut text = "\nHOLDERS\n".to_owned();
        let rows: Vec<_> = self.leases.iter().take(MAX_ROWS).map(row).collect();
        if !rows.is_empty() {
            let header = ["NAMESPACE", "LEASE", "HOLDER", "SITE", "SINCE"];
            text.push_str(&render_table(&header, &rows));
        }
        let more = self.leases.len() - rows.len();
        let rest = (more > 0)
            .then(|| format!("and {more} more, which kubectl px lease list --proxy shows"));
        let lines = rest.iter().chain(&self.unknown);
        text.extend(lines.map(|line| single_line(line) + "\n"));
        text
    }
}

fn row(lease: &PoolLease) -> Vec<String> {
    let cells = [
        Some(lease.namespace.clone()),
        Some(lease.name.clone()),
        lease.holder.as_ref().map(|it| it.username.clone()),
        lease.site.clone(),
        lease.acquired_at.as_ref().map(|it| it.0.to_string()),
    ];
    cells
        .map(|cell| cell.unwrap_or_else(|| "<none>".to_owned()))
        .into()
}
