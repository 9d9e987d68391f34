//! Takes the place of Kubernetes for the simulated lease server. It has one namespace, in which one
//! pod sends all requests. The functions here tell the server what its watches would.

use std::collections::BTreeMap;
use std::sync::Arc;

use aggregated_api::auth::{AuthError, Authenticator, Origin, User};
use anyhow::Context;
use async_trait::async_trait;
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::Proxy;
use crawl_api::proxy_credentials::Credentials;
use crawl_api::proxy_secret::ProxySecret;
use http::request;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use lease_apiserver::allocator::pool_info::{PoolInfo, PoolKey};
use lease_apiserver::allocator::proxy_info::ProxyInfo;
use lease_apiserver::cluster::cache::{Pod, WatchState};
use lease_apiserver::cluster::lookup::{ClusterLookup, LookupError, NamespaceInfo};
use lease_apiserver::controllers::ControllerContext;

const NAMESPACE: &str = "crawlers";
/// The name of the pod and of its ServiceAccount, and also the pod's uid.
const CRAWLER: &str = "crawler";

/// Tells the server that its watches have listed everything.
pub(crate) fn finish_listing(context: &ControllerContext) {
    let pod = Pod {
        namespace: NAMESPACE.to_owned(),
        name: CRAWLER.to_owned(),
    };
    context.cluster.insert_pod(CRAWLER.into(), pod);
    context.cluster.set_pods_watch(WatchState::Synced);
    context.cluster.set_proxies_watch(WatchState::Synced);
    context.cluster.set_pools_watch(WatchState::Synced);
    context.cluster.set_quotas_watch(WatchState::Synced);
}

pub(crate) fn observe_pool(context: &ControllerContext, pool: ProxyPool) -> anyhow::Result<()> {
    let key = PoolKey::of(&pool).context("a pool needs a name and a namespace")?;
    context
        .allocator
        .observe_pool(&key, Some(PoolInfo::of(&pool)));
    context.cluster.insert_pool(key, pool);
    context.usage.enforce_budgets();
    Ok(())
}

/// Tells the server of a new or changed proxy. All proxies have the same login.
pub(crate) fn observe_proxy(context: &ControllerContext, proxy: &Proxy) -> anyhow::Result<()> {
    let info = ProxyInfo::of(proxy, None, context.clock.now())
        .context("a proxy needs a name, a namespace, a uid and a resourceVersion")?;
    let login = Arc::new(ProxySecret::Password(Credentials {
        username: "me".to_owned(),
        password: "simulated".to_owned(),
    }));
    context.observe_proxy(info.with_credentials(Ok(login)));
    Ok(())
}

/// Says that every request comes from the one pod, and answers the server's questions about other
/// objects.
pub(crate) struct Cluster;

#[async_trait]
impl Authenticator for Cluster {
    async fn authenticate(&self, _: &request::Parts) -> Result<Option<(User, Origin)>, AuthError> {
        let extra = ["pod-name", "pod-uid"].map(|key| {
            let key = format!("authentication.kubernetes.io/{key}");
            (key, vec![CRAWLER.to_owned()])
        });
        let user = User {
            name: format!("system:serviceaccount:{NAMESPACE}:{CRAWLER}"),
            extra: extra.into(),
            ..User::default()
        };
        Ok(Some((user, Origin::Direct)))
    }
}

#[async_trait]
impl ClusterLookup for Cluster {
    async fn running_pod(&self, _: &str, _: &str) -> Result<Option<String>, LookupError> {
        Ok(Some(CRAWLER.to_owned()))
    }

    async fn owner_exists(&self, _: &str, _: &OwnerReference) -> Result<bool, LookupError> {
        Ok(true)
    }

    async fn pool(&self, _: &PoolKey) -> Result<Option<ProxyPool>, LookupError> {
        Ok(None)
    }

    async fn namespace(&self, _: &str) -> Result<Option<NamespaceInfo>, LookupError> {
        Ok(None)
    }

    async fn namespace_labels(&self, _: &str) -> Result<BTreeMap<String, String>, LookupError> {
        Ok(BTreeMap::new())
    }

    async fn secret(&self, _: &str, _: &str) -> Result<Option<Secret>, LookupError> {
        Ok(None)
    }
}
