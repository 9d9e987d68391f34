//! The flags with which `cordon`, `drain`, `replace`, `cool` and similar commands select proxies:
//! by name, label, pool, zone, provider or machine type.

use std::collections::BTreeSet;

use crawl_api::lease::PoolRef;
use crawl_api::names;
use crawl_api::proxy::Proxy;
use crawl_api::text::single_line;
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
    #[arg(value_name = "PROXY", conflicts_with_all = ["selector", "pool", "zone", "provider", "machine_type", "all"])]
    names: Vec<String>,

    /// Select proxies by label, for example geo=eu,tier!=free.
    #[arg(short = 'l', long, value_name = "SELECTOR")]
    selector: Option<String>,

    #[command(flatten)]
    pool: PoolFlags,

    /// Select proxies whose instance is in this zone.
    #[arg(long, value_name = "ZONE")]
    pub(crate) zone: Option<String>,

    /// Select proxies at this provider, by its name in the operator's providers file.
    #[arg(long, value_name = "PROVIDER")]
    pub(crate) provider: Option<String>,

    /// Select proxies whose instance has this machine type.
    #[arg(long, value_name = "TYPE")]
    machine_type: Option<String>,

    /// Select all proxies in the namespace.
    #[arg(long)]
    all: bool,
}

impl Selection {
    /// Whether the flags describe a group, which can get further proxies later.
    pub(crate) fn is_group(&self) -> bool {
        self.names.is_empty()
    }

    /// Whether the selection uses no names, labels or machine type, but at most a pool, a zone and
    /// a provider.
    pub(crate) fn is_by_place(&self) -> bool {
        self.is_group() && self.selector.is_none() && self.machine_type.is_none()
    }

    /// Returns the selected proxies, and a session in their namespace. A name that does not exist is an error.
    pub(crate) async fn read(&self, kube: &KubeFlags) -> Result<(Session, Vec<Proxy>), Error> {
        let pool = self.pool.resolve()?;
        let session = kube.session_for_pool(pool.as_ref()).await?;
        let mut found = Vec::new();
        for name in &self.names {
            match session.get(name).await {
                Err(error) if error.is_object_missing() => {
                    return Err(error.with_hint(Box::pin(address_hint(&session, name)).await));
                },
                proxy => found.push(proxy?),
            }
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
        let has_filter = [
            &self.selector,
            &self.zone,
            &self.provider,
            &self.machine_type,
        ]
        .into_iter()
        .any(Option::is_some);
        if !has_filter && pool.is_none() && !self.all {
            return Err(Error::Usage(
                "select proxies by name, or with -l, --pool, --zone, --provider, --machine-type or --all"
                    .to_owned(),
            ));
        }
        let member = pool.map(|pool| format!("{}={}", names::LABEL_POOL, pool.name));
        let labels: Vec<_> = self.selector.iter().cloned().chain(member).collect();
        let params = ListParams::default().labels(&labels.join(","));
        let mut found = session.list::<Proxy>(&params).await?.skip_unreadable();
        if let Some(zone) = &self.zone {
            found.retain(|proxy| proxy.zone() == Some(zone));
        }
        if self.provider.is_some() {
            found.retain(|proxy| proxy.spec.provider == self.provider);
        }
        if let Some(machine_type) = &self.machine_type {
            found.retain(|proxy| proxy.machine_type() == Some(machine_type));
        }
        // Nothing matches, so fail if the reason is a mistyped name.
        if found.is_empty() {
            session.require_namespace().await?;
            if let Some(pool) = pool {
                session.require_pool(pool).await?;
            }
            if let Some(zone) = &self.zone {
                require_place(session, "in", "zone", zone, Proxy::zone).await?;
            }
            if let Some(provider) = &self.provider {
                require_place(session, "at", "provider", provider, provider_of).await?;
            }
            if let Some(name) = &self.machine_type {
                require_place(session, "of", "machine type", name, Proxy::machine_type).await?;
            }
            let namespace = &session.namespace;
            print_to_stderr(&format!("No proxies found in {namespace} namespace."));
        }
        Ok(found)
    }
}

/// Names the proxies at `HOST` or `HOST:PORT`, for a user who has written an address in the place of a name.
pub(crate) async fn address_hint(session: &Session, address: &str) -> Option<String> {
    let proxies = session.list::<Proxy>(&ListParams::default()).await.ok()?;
    let names: Vec<_> = proxies
        .readable
        .iter()
        .filter(|proxy| {
            proxy.endpoint().is_some_and(|endpoint| {
                endpoint.host == address
                    || format!("{}:{}", endpoint.host, endpoint.port) == address
            })
        })
        .map(ResourceExt::name_any)
        .collect();
    (!names.is_empty()).then(|| {
        format!(
            "Use the name of a proxy with this address: {}",
            enumerate(&names)
        )
    })
}

/// Fails if no proxy of the namespace has the `wanted` zone, provider or machine type. The plugin
/// has no list of the valid values, so this is how it notices a typo. `preposition` and `kind` are
/// the words for the message.
async fn require_place(
    session: &Session,
    preposition: &str,
    kind: &str,
    wanted: &str,
    place_of: fn(&Proxy) -> Option<&str>,
) -> Result<(), Error> {
    let proxies = session
        .list::<Proxy>(&ListParams::default())
        .await?
        .readable;
    let places: BTreeSet<_> = proxies.iter().filter_map(place_of).collect();
    if places.contains(wanted) {
        return Ok(());
    }
    let places: Vec<_> = places.into_iter().map(single_line).collect();
    let others = if places.is_empty() {
        format!("No proxy there has a {kind}.")
    } else {
        let places = enumerate(&places);
        format!("Its proxies are {preposition} these {kind}s: {places}.")
    };
    Err(Error::Usage(format!(
        "namespace {} has no proxy {preposition} {kind} {wanted:?}. {others}",
        session.namespace
    )))
}

fn provider_of(proxy: &Proxy) -> Option<&str> {
    proxy.spec.provider.as_deref()
}

/// Selects the members of a pool.
pub(crate) fn members_of(pool: &str) -> ListParams {
    ListParams::default().labels(&format!("{}={pool}", names::LABEL_POOL))
}

/// The name that kubectl prints.
pub(crate) fn qualified_name(proxy: &Proxy) -> String {
    format!("proxy.{}/{}", names::GROUP, proxy.name_any())
}
