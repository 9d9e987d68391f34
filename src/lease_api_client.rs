//! The operator's client of the lease API. The controllers ask it how many leases a proxy has, and
//! which members of a pool are banned. The health engine asks it when crawlers last reported a
//! success through a proxy, how many errors they have reported, and which bindings the proxy has.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use crawl_api::ban_replacement::MemberBan;
use crawl_api::lease_demand::LeaseDemand;
use crawl_api::logins::Bindings;
use crawl_api::names;
use crawl_api::proxy::Proxy;
use crawl_api::proxy_endpoint::{ProxyEndpoint, ProxyEndpointStatus};
use crawl_api::proxy_metrics::ProxyMetrics;
use jiff::Timestamp;
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::APIService;
use kube::api::ListParams;
use kube::runtime::reflector::ObjectRef;
use kube::{Api, Client, ResourceExt};
use parking_lot::Mutex;
use runtime_kit::{Classify, ErrorClass};
use tokio::time::timeout;

/// The time limit of each read, so that a lease API that hangs does not block deletions.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// What the lease API reports about one proxy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum LeaseView {
    /// The cluster has no APIService for leases.
    NotInstalled,
    /// The lease API did not answer. The text is the error.
    Unavailable(String),
    /// The proxy has no ProxyEndpoint.
    NoEndpoint,
    Endpoint {
        /// The resourceVersion of the Proxy that the lease API has seen.
        observed: String,
        /// Whether new leases are granted.
        accepting: bool,
        /// The number of active leases.
        active: i32,
    },
}

impl LeaseView {
    /// Whether the lease API has seen this resourceVersion of the Proxy. Since Kubernetes 1.35, resourceVersions are ordered
    /// numbers. If one is not a number, it never counts as seen.
    pub(crate) fn has_seen(&self, version: &str) -> bool {
        let Self::Endpoint { observed, .. } = self else {
            return false;
        };
        let number = |version: &str| version.parse::<u64>().ok();
        let (Some(observed), Some(version)) = (number(observed), number(version)) else {
            return false;
        };
        observed >= version
    }

    /// Whether the proxy has no leases and gets no new ones, in this resourceVersion or a later one.
    pub(crate) fn is_idle_since(&self, version: &str) -> bool {
        let is_idle = matches!(
            self,
            Self::Endpoint {
                accepting: false,
                active: 0,
                ..
            }
        );
        is_idle && self.has_seen(version)
    }
}

impl From<ProxyEndpointStatus> for LeaseView {
    fn from(status: ProxyEndpointStatus) -> Self {
        Self::Endpoint {
            observed: status.observed_proxy_resource_version,
            accepting: status.accepting,
            active: status.active,
        }
    }
}

/// What the lease API reports about the bans of a pool's members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum BanView {
    Known {
        bans: Vec<MemberBan>,
        /// The seconds of the first cooldown after a ban, if the lease API names them.
        first_cooldown: Option<u32>,
        /// How many bans come from untrusted namespaces.
        ignored: u32,
    },
    /// The lease API has not seen `replaceBanned` yet, or is not installed.
    NotListed,
    /// The lease API did not answer. The text is the error.
    Unavailable(String),
}

/// A client of the lease API. It also works in a cluster that has none.
#[derive(Clone)]
pub struct LeaseApi {
    client: Client,
    /// The namespaces in which the last list of `ProxyMetrics` failed. They are remembered so that
    /// the log warns only of the first failure in a row.
    unreadable: Arc<Mutex<HashSet<String>>>,
}

impl LeaseApi {
    pub fn new(client: Client) -> Self {
        Self {
            client,
            unreadable: Arc::default(),
        }
    }

    /// Reads the leases of one proxy.
    pub(crate) async fn read(&self, proxy: &Proxy) -> LeaseView {
        let read = timeout(READ_TIMEOUT, self.read_endpoint(proxy)).await;
        match read {
            Ok(Ok(view)) => view,
            Ok(Err(error)) => LeaseView::Unavailable(runtime_kit::chain(&error).to_string()),
            Err(_) => LeaseView::Unavailable(timed_out()),
        }
    }

    /// Reads the leases of the proxies with this label, by the UID of the proxy. A proxy that the lease API has not seen
    /// is missing. Returns `None` if the cluster has no lease API.
    ///
    /// # Errors
    /// The lease API did not answer. The text says why.
    pub(crate) async fn read_all(
        &self,
        namespace: &str,
        label: &str,
    ) -> Result<Option<BTreeMap<String, LeaseView>>, String> {
        match timeout(READ_TIMEOUT, self.list_endpoints(namespace, label)).await {
            Ok(counts) => counts.map_err(|error| runtime_kit::chain(&error).to_string()),
            Err(_) => Err(timed_out()),
        }
    }

    /// Reads the bans that may replace members of a pool.
    pub(crate) async fn read_bans(&self, namespace: &str, pool: &str) -> BanView {
        let demands: Api<LeaseDemand> = Api::namespaced(self.client.clone(), namespace);
        match timeout(READ_TIMEOUT, demands.get(pool)).await {
            Ok(Ok(demand)) => {
                let status = demand.status.unwrap_or_default();
                let known = |bans| BanView::Known {
                    bans,
                    first_cooldown: status.first_cooldown_seconds,
                    ignored: status.ignored_bans.unwrap_or_default(),
                };
                status.bans.map_or(BanView::NotListed, known)
            },
            Ok(Err(error)) if error.class() == ErrorClass::NotFound => BanView::NotListed,
            Ok(Err(error)) => BanView::Unavailable(runtime_kit::chain(&error).to_string()),
            Err(_) => BanView::Unavailable(timed_out()),
        }
    }

    async fn list_endpoints(
        &self,
        namespace: &str,
        label: &str,
    ) -> Result<Option<BTreeMap<String, LeaseView>>, kube::Error> {
        let is_installed = self.is_installed().await?;
        if !is_installed {
            return Ok(None);
        }
        let endpoints: Api<ProxyEndpoint> = Api::namespaced(self.client.clone(), namespace);
        let list = endpoints.list(&ListParams::default().labels(label)).await?;
        let view =
            |endpoint: ProxyEndpoint| Some((endpoint.spec.proxy_uid, endpoint.status?.into()));
        Ok(Some(list.into_iter().filter_map(view).collect()))
    }

    async fn is_installed(&self) -> Result<bool, kube::Error> {
        let services: Api<APIService> = Api::all(self.client.clone());
        let service = services.get_metadata_opt(names::LEASES_API_SERVICE).await?;
        Ok(service.is_some())
    }

    async fn read_endpoint(&self, proxy: &Proxy) -> Result<LeaseView, kube::Error> {
        let is_installed = self.is_installed().await?;
        if !is_installed {
            return Ok(LeaseView::NotInstalled);
        }
        let uid = proxy.uid().unwrap_or_default();
        let status = self.read_status(&ObjectRef::from_obj(proxy), &uid).await?;
        Ok(status.map_or(LeaseView::NoEndpoint, LeaseView::from))
    }

    /// Reads the status of the ProxyEndpoint, if it belongs to the proxy with this UID.
    async fn read_status(
        &self,
        proxy: &ObjectRef<Proxy>,
        uid: &str,
    ) -> Result<Option<ProxyEndpointStatus>, kube::Error> {
        let namespace = proxy.namespace.as_deref().unwrap_or_default();
        let endpoints: Api<ProxyEndpoint> = Api::namespaced(self.client.clone(), namespace);
        match endpoints.get(&proxy.name).await {
            Ok(endpoint) if endpoint.spec.proxy_uid == uid => Ok(endpoint.status),
            Ok(_) => Ok(None),
            Err(error) if error.class() == ErrorClass::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }
}

/// The bindings of each proxy, by the proxy's UID. A binding is one lease's use of one proxy, and has a login of its own.
pub type BindingsByProxy = HashMap<String, Bindings>;

/// Where the health engine reads client reports, and which logins are live.
#[async_trait]
pub trait ClientReports: Send + Sync {
    /// When a client last reported successful traffic through the proxy with this UID. `None` if there
    /// is no report or it cannot be read. Returns within seconds.
    async fn last_success(&self, proxy: &ObjectRef<Proxy>, uid: &str) -> Option<Timestamp>;

    /// How many requests have recently got no response through each proxy of a namespace, by its UID. It is empty if that
    /// cannot be read. Returns within seconds.
    async fn errors(&self, _namespace: &str) -> HashMap<String, i64> {
        HashMap::new()
    }

    /// The bindings of those proxies of a namespace that have a login for each lease. An error says why they cannot be read.
    /// Returns within seconds.
    async fn bindings(&self, _namespace: &str) -> Result<BindingsByProxy, String> {
        Err("there is no lease API".into())
    }
}

#[async_trait]
impl ClientReports for LeaseApi {
    async fn last_success(&self, proxy: &ObjectRef<Proxy>, uid: &str) -> Option<Timestamp> {
        let status = match timeout(READ_TIMEOUT, self.read_status(proxy, uid)).await {
            Ok(Ok(status)) => status?,
            Ok(Err(error)) => {
                let error = runtime_kit::chain(&error).to_string();
                tracing::debug!(%proxy, error, "cannot read client reports from the lease API");
                return None;
            },
            Err(_) => {
                tracing::debug!(%proxy, "the lease API did not answer in time");
                return None;
            },
        };
        status.last_success_report_time.map(|time| time.0)
    }

    async fn bindings(&self, namespace: &str) -> Result<BindingsByProxy, String> {
        let endpoints: Api<ProxyEndpoint> = Api::namespaced(self.client.clone(), namespace);
        let with_bindings = ListParams::default().fields("status.bindings.lastToken!=");
        let list = timeout(READ_TIMEOUT, endpoints.list(&with_bindings))
            .await
            .map_err(|_| timed_out())?
            .map_err(|error| runtime_kit::chain(&error).to_string())?;
        let bindings = |it: ProxyEndpoint| Some((it.spec.proxy_uid, it.status?.bindings?));
        Ok(list.into_iter().filter_map(bindings).collect())
    }

    async fn errors(&self, namespace: &str) -> HashMap<String, i64> {
        let metrics: Api<ProxyMetrics> = Api::namespaced(self.client.clone(), namespace);
        let errors = |it: ProxyMetrics| Some((it.spec.proxy_uid, it.status?.total.errors));
        let error = match timeout(READ_TIMEOUT, metrics.list(&ListParams::default())).await {
            Ok(Ok(list)) => {
                self.unreadable.lock().remove(namespace);
                return list.into_iter().filter_map(errors).collect();
            },
            // Without a lease API, nobody reports anything.
            Ok(Err(error)) if error.class() == ErrorClass::NotFound => return HashMap::new(),
            Ok(Err(error)) => runtime_kit::chain(&error).to_string(),
            Err(_) => timed_out(),
        };
        let is_first_failure = self.unreadable.lock().insert(namespace.to_owned());
        if is_first_failure {
            tracing::warn!(
                namespace,
                error,
                "cannot list proxymetrics, so a proxy that fails is noticed only after its healthyIntervalSeconds. If the \
                 list is forbidden, allow it in the operator's role"
            );
        }
        HashMap::new()
    }
}

fn timed_out() -> String {
    format!("no response within {} s", READ_TIMEOUT.as_secs())
}
