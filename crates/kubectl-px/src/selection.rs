//! The flags that select proxies: by name, label, pool or zone.

use std::collections::BTreeSet;

use crawl_api::lease::PoolRef;
use crawl_api::names;
use crawl_api::proxy::Proxy;
use kube::ResourceExt;
use kube::api::ListParams;

use crate::error::Error;
use crate::existing::enumerate;
use crate::pool_flags::PoolFlags;
use crate::session::{KubeFlags, Session};
use crate::terminal::print_to_stderr;

#[derive(Debug, Clone, Default, clap::Args)]
#[command(mut_arg("pool", |pool| pool.help("Select the members of a pool, as NAME or NAMESPACE/NAME")))]
pub(crate) struct Selection {
    /// Names of proxies.
    #[arg(value_name = "PROXY", conflicts_with_all = ["selector", "pool", "zone", "all"])]
    names: Vec<String>,

    /// Select proxies by label, for example geo=eu,tier!=free.
    #[arg(short = 'l', long, value_name = "SELECTOR")]
    selector: Option<String>,

    #[command(flatten)]
    pool: PoolFlags,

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

    /// Returns the selected proxies, and a session in their namespace. A name that does not exist is an error.
    pub(crate) async fn read(&self, kube: &KubeFlags) -> Result<(Session, Vec<Proxy>), Error> {
        let pool = self.pool.resolve()?;
        let session = kube.session_for_pool(pool.as_ref()).await?;
        let mut found = Vec::new();
        for name in &self.names {
            found.push(session.get(name).await?);
        }
        if self.is_group() {
            found = Box::pin(self.read_group(&session, pool.as_ref())).await?;
        }
        Ok((session, found))
    }

    async fn read_group(
        &self,
        session: &Session,
        pool: Option<&PoolRef>,
    ) -> Result<Vec<Proxy>, Error> {
        if self.selector.is_none() && pool.is_none() && self.zone.is_none() && !self.all {
            return Err(Error::Usage(
                "select proxies by name, or with -l, --pool, --zone or --all".to_owned(),
            ));
        }
        let member = pool.map(|pool| format!("{}={}", names::LABEL_POOL, pool.name));
        let labels: Vec<_> = self.selector.iter().cloned().chain(member).collect();
        let params = ListParams::default().labels(&labels.join(","));
        let mut found = session.list(&params).await?.skip_unreadable();
        if let Some(zone) = &self.zone {
            found.retain(|proxy| zone_of(proxy) == Some(zone));
        }
        if found.is_empty() {
            session.require_namespace().await?;
            if let Some(pool) = pool {
                session.require_pool(pool).await?;
            }
            if let Some(zone) = &self.zone {
                require_zone(session, zone).await?;
            }
            let namespace = &session.namespace;
            print_to_stderr(&format!("No proxies found in {namespace} namespace."));
        }
        Ok(found)
    }
}

/// Only the clouds know all zones, so a zone counts as mistyped if no proxy of the namespace is in it.
async fn require_zone(session: &Session, zone: &str) -> Result<(), Error> {
    let proxies = session
        .list::<Proxy>(&ListParams::default())
        .await?
        .readable;
    let zones: BTreeSet<_> = proxies.iter().filter_map(zone_of).collect();
    if zones.contains(zone) {
        return Ok(());
    }
    let zones: Vec<_> = zones.into_iter().map(str::to_owned).collect();
    let others = if zones.is_empty() {
        "No proxy there has a zone.".to_owned()
    } else {
        format!("Its proxies are in these zones: {}.", enumerate(&zones))
    };
    Err(Error::Usage(format!(
        "namespace {} has no proxy in zone {zone:?}. {others}",
        session.namespace
    )))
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
