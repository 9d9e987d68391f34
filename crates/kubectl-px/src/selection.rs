//! The flags that select proxies: by name, label, pool or zone.

use crawl_api::names;
use crawl_api::proxy::Proxy;
use kube::ResourceExt;
use kube::api::ListParams;

use crate::error::Error;
use crate::session::Session;

#[derive(Debug, Clone, Default, clap::Args)]
pub(crate) struct Selection {
    /// Names of proxies.
    #[arg(value_name = "PROXY", conflicts_with_all = ["selector", "pool", "zone", "all"])]
    names: Vec<String>,

    /// Select proxies by label, for example geo=eu,tier!=free.
    #[arg(short = 'l', long, value_name = "SELECTOR")]
    selector: Option<String>,

    /// Select the members of a pool.
    #[arg(long, value_name = "POOL")]
    pool: Option<String>,

    /// Select proxies whose instance is in this zone.
    #[arg(long, value_name = "ZONE")]
    zone: Option<String>,

    /// Select all proxies in the namespace.
    #[arg(long)]
    all: bool,
}

impl Selection {
    /// Whether the flags describe a group, which can get further proxies later.
    pub(crate) fn is_group(&self) -> bool {
        self.names.is_empty()
    }

    pub(crate) async fn read(&self, session: &Session) -> Result<Vec<Proxy>, Error> {
        if !self.names.is_empty() {
            let mut found = Vec::new();
            for name in &self.names {
                found.push(session.get(name).await?);
            }
            return Ok(found);
        }
        if self.selector.is_none() && self.pool.is_none() && self.zone.is_none() && !self.all {
            return Err(Error::Usage(
                "select proxies by name, or with -l, --pool, --zone or --all".to_owned(),
            ));
        }
        let pool = self.pool.as_ref();
        let pool = pool.map(|pool| format!("{}={pool}", names::LABEL_POOL));
        let labels: Vec<_> = self.selector.iter().cloned().chain(pool).collect();
        let params = ListParams::default().labels(&labels.join(","));
        let mut found = session.list(&params).await?.skip_unreadable();
        if let Some(zone) = &self.zone {
            found.retain(|proxy| zone_of(proxy) == Some(zone));
        }
        Ok(found)
    }
}

/// The zone of the instance, or the requested one before there is an instance.
fn zone_of(proxy: &Proxy) -> Option<&str> {
    let status = proxy.status.as_ref();
    let placement = proxy.spec.placement.as_ref();
    status
        .and_then(|status| status.zone.as_deref())
        .or_else(|| placement.and_then(|placement| placement.zone.as_deref()))
}

/// The name that kubectl prints.
pub(crate) fn qualified_name(proxy: &Proxy) -> String {
    format!("proxy.{}/{}", names::GROUP, proxy.name_any())
}
