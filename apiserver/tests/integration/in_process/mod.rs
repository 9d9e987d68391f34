//! Tests of the lease API without a network and without a cluster, and their shared [`Server`].
//!
//! That server has the real API, controllers and allocator, which decides who gets which proxy. Its clock moves
//! only when a test advances it, and the tests tell it about proxies, pools and pods in place of its watches.
//!
//! The test modules add helpers of their own to [`Server`]. The widely used ones, such as `exits` and `report_status`,
//! are in `sites.rs`.

#![allow(unreachable_pub, reason = "helpers of tests")]

mod access;
mod apply;
mod batches;
mod binding_log;
mod cooldowns;
mod demand;
mod exit_order;
mod fallback;
mod field_names;
mod foreign_bans;
mod full_store;
mod large_requests;
mod lease_api;
mod lease_credentials;
mod logins;
mod member_selectors;
mod memory_share;
mod namespaces;
mod owner_bans;
mod quotas;
mod report_decisions;
mod restored_cluster;
mod rotation;
mod sessions;
mod shared_pools;
mod sites;
mod store_outage;
mod stored_data;
mod targets;
mod unread_secrets;
mod usage;
mod waiting;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use aggregated_api::admission::StaticNamespaces;
use aggregated_api::auth::testing::{ListAuthorizer, Pattern};
use aggregated_api::auth::{AuthError, Authenticator, Origin, User};
use aggregated_api::http::ApiService;
use aggregated_api::registry::StoreCache;
use aggregated_api::store::redb::{Options, RedbStore};
use aggregated_api::store::{Event, Store};
use async_trait::async_trait;
use bytes::Bytes;
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::{ExitMode, ExitSession, NotAccepting, SecretVersion};
use futures::StreamExt;
use http::{Request, request};
use http_body_util::{BodyExt, Full};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::core::Status;
use lease_apiserver::allocator::ban_history::BanTimes;
use lease_apiserver::allocator::disposition::LeaseDisposition;
use lease_apiserver::allocator::pool_info::{PoolInfo, PoolKey};
use lease_apiserver::allocator::proxy_auth::ProxyAuth;
use lease_apiserver::allocator::proxy_info::ProxyInfo;
use lease_apiserver::allocator::quotas::LeaseLimits;
use lease_apiserver::allocator::testing;
use lease_apiserver::cluster::cache::{Pod, WatchState};
use lease_apiserver::cluster::lookup::{ClusterLookup, LookupError, NamespaceInfo};
use lease_apiserver::controllers::ControllerContext;
use lease_apiserver::lease_api::{LeaseApi, LeaseApiConfig};
use parking_lot::Mutex;
use prometheus::Registry;
use prometheus::proto::{Metric, MetricFamily};
use runtime_kit::admin::Health;
use runtime_kit::clock::Clock;
use runtime_kit::{SteppedClock, Supervisor};
use serde_json::{Value, json};
use tower::ServiceExt;

use self::access::Permissions;
use self::namespaces::ClusterNamespaces;

/// The longest real time for which a test waits for a condition.
const DEADLINE: Duration = Duration::from_mins(2);
const LEASES: &str = "/apis/leases.crawl.example.com/v1alpha1/namespaces/crawlers/proxyleases";
const COOLDOWNS: &str =
    "/apis/leases.crawl.example.com/v1alpha1/namespaces/crawlers/proxycooldowns";
const ENDPOINTS: &str =
    "/apis/leases.crawl.example.com/v1alpha1/namespaces/crawlers/proxyendpoints";

/// The user who sends a request.
#[derive(Clone, Copy)]
pub struct Caller {
    name: &'static str,
    group: Option<&'static str>,
    /// The name and the uid of the pod to which the user's token is bound.
    pod: Option<(&'static str, &'static str)>,
}

impl Caller {
    pub const fn named(name: &'static str) -> Self {
        Self {
            name,
            group: None,
            pod: None,
        }
    }

    pub const fn in_group(self, group: &'static str) -> Self {
        Self {
            group: Some(group),
            ..self
        }
    }

    /// The same user, with a token that is bound to this pod.
    pub const fn in_pod(self, name: &'static str, uid: &'static str) -> Self {
        Self {
            pod: Some((name, uid)),
            ..self
        }
    }
}

/// Reads the user from the headers of the request.
struct HeaderAuthenticator;

#[async_trait]
impl Authenticator for HeaderAuthenticator {
    async fn authenticate(
        &self,
        req: &request::Parts,
    ) -> Result<Option<(User, Origin)>, AuthError> {
        let header = |name| req.headers.get(name).and_then(|value| value.to_str().ok());
        let mut extra = BTreeMap::new();
        for (header_name, key) in [("x-pod", "pod-name"), ("x-pod-uid", "pod-uid")] {
            if let Some(value) = header(header_name) {
                let key = format!("authentication.kubernetes.io/{key}");
                extra.insert(key, vec![value.to_owned()]);
            }
        }
        let user = header("x-user").map(|name| User {
            name: name.to_owned(),
            uid: "uid-of-user".to_owned(),
            groups: header("x-group").map(str::to_owned).into_iter().collect(),
            extra,
        });
        Ok(user.map(|user| (user, Origin::Direct)))
    }
}

/// Answers the server's questions about the cluster. Only one Secret and one owner, with the uid `uid-eu`, exist
/// there.
#[derive(Default)]
struct FakeLookup {
    /// The Secret that every name stands for. While it is `None`, the server is forbidden to read Secrets.
    secret: Mutex<Option<Secret>>,
    /// Whether a read of a Secret has begun that never ends.
    is_stalled: Mutex<bool>,
    /// The labels of every namespace.
    labels: Mutex<BTreeMap<String, String>>,
    namespaces: Mutex<ClusterNamespaces>,
}

#[async_trait]
impl ClusterLookup for FakeLookup {
    async fn running_pod(&self, _: &str, _: &str) -> Result<Option<String>, LookupError> {
        Ok(None)
    }

    async fn owner_exists(&self, _: &str, owner: &OwnerReference) -> Result<bool, LookupError> {
        Ok(owner.uid == "uid-eu")
    }

    async fn pool(&self, _: &PoolKey) -> Result<Option<ProxyPool>, LookupError> {
        Ok(None)
    }

    async fn namespace(&self, name: &str) -> Result<Option<NamespaceInfo>, LookupError> {
        self.namespaces.lock().read(name)
    }

    async fn namespace_labels(&self, _: &str) -> Result<BTreeMap<String, String>, LookupError> {
        Ok(self.labels.lock().clone())
    }

    async fn secret(&self, _: &str, name: &str) -> Result<Option<Secret>, LookupError> {
        if name == unread_secrets::SILENT {
            *self.is_stalled.lock() = true;
            std::future::pending::<()>().await;
        }
        let secret = self
            .secret
            .lock()
            .clone()
            .filter(|_| name != unread_secrets::FORBIDDEN);
        secret.map(Some).ok_or_else(|| {
            let status = Status::failure("forbidden", "Forbidden").with_code(403);
            LookupError {
                object: name.to_owned(),
                source: Box::new(kube::Error::Api(Box::new(status))),
            }
        })
    }
}

/// A lease API server that runs inside the test.
#[derive(Clone)]
pub struct Server {
    /// Answers requests, without a socket.
    service: ApiService,
    /// Gives tests direct access to the allocator, the store and the cluster cache.
    context: ControllerContext,
    pub clock: SteppedClock,
    lookup: Arc<FakeLookup>,
    /// Decides whether holders may keep their existing leases. Requests have another authorizer, whose rules are
    /// fixed.
    permissions: Arc<Permissions>,
    registry: Registry,
    /// Keeps the controllers running.
    _tasks: Arc<Supervisor>,
}

impl Server {
    /// Starts a server on an empty store. All users have all rights, except that only `manager` has the verb
    /// `manage`, and that `guest` lacks the verb `lease`.
    pub async fn start() -> Self {
        let store = Arc::new(RedbStore::in_memory(Options::default()).unwrap());
        Self::start_on(store, SteppedClock::default()).await
    }

    /// Starts another server on the same store, when `later` has passed. The first one must not be used any more.
    ///
    /// This is like a kill: the first one saves nothing. The new one knows no proxies, pools or pods until the test adds
    /// them again.
    pub async fn restarted(&self, later: Duration) -> Self {
        let clock = SteppedClock::new(self.clock.now() + later);
        Self::start_on(Arc::clone(&self.context.store), clock).await
    }

    pub async fn start_on(store: Arc<dyn Store>, clock: SteppedClock) -> Self {
        Self::start_with_limits(store, clock, LeaseLimits::default()).await
    }

    async fn start_with_limits(
        store: Arc<dyn Store>,
        clock: SteppedClock,
        limits: LeaseLimits,
    ) -> Self {
        let shared: Arc<dyn Clock> = Arc::new(clock.clone());
        let request_authorizer = ListAuthorizer::allow_all()
            .allow(Pattern::user("manager"))
            .deny(Pattern::user("guest").verb("lease"), "a guest")
            .deny(Pattern::default().verb("manage"), "not a manager");
        let registry = Registry::new();
        let lookup = Arc::new(FakeLookup::default());
        let cluster_lookup: Arc<dyn ClusterLookup> = Arc::<FakeLookup>::clone(&lookup);
        let permissions = Arc::new(Permissions::default());
        let api = LeaseApi::new(LeaseApiConfig {
            store: Arc::clone(&store),
            cache: StoreCache::start(store).await.unwrap(),
            clock: Arc::clone(&shared),
            lookup: cluster_lookup,
            authorizer: Arc::<Permissions>::clone(&permissions),
            metrics: registry.clone(),
            health: Health::new(),
            max_ttl: Duration::from_hours(24),
            limits,
            ban_times: BanTimes::default(),
            namespaces: Vec::new(),
        })
        .unwrap();
        let context = api.context.clone();
        let service = api
            .serve(ApiService::builder(
                Arc::new(HeaderAuthenticator),
                Arc::new(request_authorizer),
                Arc::new(StaticNamespaces::all()),
                shared,
            ))
            .build(&registry)
            .unwrap();
        context.restore().await.unwrap();
        // No watch runs, so the server is told that it has listed everything. Until then it would grant no lease.
        context.cluster.set_proxies_watch(WatchState::Synced);
        context.cluster.set_pools_watch(WatchState::Synced);
        context.cluster.set_quotas_watch(WatchState::Synced);
        let tasks = Supervisor::new();
        context.spawn(&tasks.spawner());
        // Let the background tasks start now, and not at a random point in the test.
        tokio::task::yield_now().await;
        Self {
            service,
            context,
            clock,
            lookup,
            permissions,
            registry,
            _tasks: Arc::new(tasks),
        }
    }
}

/// Proxies and pods, as the watches would deliver them.
impl Server {
    /// Describes a healthy proxy in the namespace `crawlers` that belongs to no pool.
    fn proxy_info(name: &str, max_leases: usize) -> ProxyInfo {
        let mut proxy = testing::proxy(name, max_leases);
        proxy.namespace = "crawlers".into();
        proxy.pool = None;
        proxy
    }

    /// Adds a pool in the namespace `crawlers`.
    pub fn pool(&self, name: &str) {
        let pool = json!({
            "apiVersion": "crawl.example.com/v1alpha1", "kind": "ProxyPool",
            "metadata": {"name": name, "namespace": "crawlers", "uid": format!("uid-{name}")},
            "spec": {"replicas": 1, "template": {"spec": {"mode": "External"}}},
        });
        let pool: ProxyPool = serde_json::from_value(pool).unwrap();
        let key = PoolKey::of(&pool).unwrap();
        self.context
            .allocator
            .observe_pool(&key, Some(PoolInfo::of(&pool)));
        self.context.cluster.insert_pool(key, pool);
    }

    /// Adds a proxy to the pool `eu`.
    pub fn pool_member(&self, name: &str, max_leases: usize) {
        let mut proxy = Self::proxy_info(name, max_leases);
        proxy.pool = Some(PoolKey {
            namespace: "crawlers".into(),
            name: "eu".into(),
        });
        self.context.allocator.observe_proxy(proxy);
    }

    /// Makes the server believe that it has not listed the proxies yet, like a replica that is not the leader.
    pub fn forget_watches(&self) {
        self.context.cluster.set_proxies_watch(WatchState::Starting);
    }

    /// Adds a healthy proxy that belongs to no pool.
    pub fn proxy(&self, name: &str, max_leases: usize) {
        let proxy = Self::proxy_info(name, max_leases);
        self.context.allocator.observe_proxy(proxy);
    }

    /// Adds a proxy that needs the password in this version of the Secret `vendor`.
    pub async fn protected_proxy(&self, name: &str, resource_version: u64) {
        self.gateway(name, resource_version, None).await;
    }

    /// Adds a proxy that needs a password. With `session`, it is a gateway that chooses its exit by a text in the
    /// login.
    pub async fn gateway(&self, name: &str, resource_version: u64, session: Option<ExitSession>) {
        let mode = if session.is_some() {
            ExitMode::Session
        } else {
            ExitMode::Static
        };
        let mut proxy = Self::proxy_info(name, 5);
        proxy.exit_mode = mode;
        proxy.resource_version = resource_version;
        proxy.auth = Some(ProxyAuth {
            secret: SecretVersion {
                name: "vendor".to_owned(),
                resource_version: resource_version.to_string(),
            },
            is_managed: false,
            kind: crawl_api::logins::LoginKind::Shared,
            is_drifted: false,
            session,
            credentials: None,
        });
        self.context.observe_proxy(proxy);
        self.credentials_read().await;
    }

    /// Waits until the server has read the Secrets of its proxies.
    pub async fn credentials_read(&self) {
        let read = self.context.credential_reads.wait_until_read();
        tokio::time::timeout(DEADLINE, read).await.unwrap();
    }

    /// Writes the Secret `vendor`, and lets the server read it. Its user is `me`, and only proxies
    /// on `allowed_hosts` may use it.
    pub fn secret(&self, allowed_hosts: &str, password: &str) {
        let secret = json!({
            "metadata": {"annotations": {"crawl.example.com/allowed-hosts": allowed_hosts}},
            "data": {"username": ByteString(b"me".into()), "password": ByteString(password.into())},
        });
        *self.lookup.secret.lock() = Some(serde_json::from_value(secret).unwrap());
    }

    pub fn proxy_with_exit(&self, name: &str, max_leases: usize, exit_ip: &str) {
        let mut proxy = Self::proxy_info(name, max_leases);
        proxy.exit_ip = Some(exit_ip.into());
        self.context.allocator.observe_proxy(proxy);
    }

    /// Marks a proxy as draining, with a deadline in 15 minutes. The proxy gets 64 slots, and the new `resource_version`.
    pub fn drain(&self, name: &str, resource_version: u64) {
        let mut proxy = Self::proxy_info(name, 64);
        proxy.resource_version = resource_version;
        proxy.accepting = Err(NotAccepting::Draining);
        let deadline = self.clock.now() + Duration::from_mins(15);
        proxy.disposition = LeaseDisposition::Drain { deadline };
        self.context.allocator.observe_proxy(proxy);
    }

    /// Adds a running pod in the namespace `crawlers`.
    pub fn pod(&self, name: &str, uid: &str) {
        let pod = Pod {
            namespace: "crawlers".to_owned(),
            name: name.to_owned(),
        };
        self.context.cluster.insert_pod(uid.into(), pod);
    }
}

/// Requests in the namespace `crawlers`. Those with a caller return the status code and the body of the response.
impl Server {
    async fn call(
        &self,
        caller: &Caller,
        method: &str,
        path: &str,
        content_type: &str,
        body: Option<&Value>,
    ) -> (u16, Value) {
        let mut request = Request::builder()
            .method(method)
            .uri(path)
            .header("x-user", caller.name)
            .header("content-type", content_type)
            .header("accept", "application/json");
        if let Some(group) = caller.group {
            request = request.header("x-group", group);
        }
        if let Some((name, uid)) = caller.pod {
            request = request.header("x-pod", name).header("x-pod-uid", uid);
        }
        let bytes = body
            .map(|body| Bytes::from(body.to_string()))
            .unwrap_or_default();
        let request = request.body(Full::new(bytes)).unwrap();
        let response = self.service.clone().oneshot(request).await.unwrap();
        let code = response.status().as_u16();
        let bytes = response.into_body().collect().await.unwrap().to_bytes();
        (code, serde_json::from_slice(&bytes).unwrap_or_default())
    }

    pub async fn create(&self, caller: &Caller, lease: &Value) -> (u16, Value) {
        self.create_at(caller, lease, "").await
    }

    /// Creates a lease, with a `query` such as `?dryRun=All`.
    pub async fn create_at(&self, caller: &Caller, lease: &Value, query: &str) -> (u16, Value) {
        let path = format!("{LEASES}{query}");
        self.call(caller, "POST", &path, "application/json", Some(lease))
            .await
    }

    pub async fn renew(&self, caller: &Caller, name: &str) -> (u16, Value) {
        self.renew_with(caller, name, &json!({})).await
    }

    pub async fn renew_with(&self, caller: &Caller, name: &str, body: &Value) -> (u16, Value) {
        let path = format!("{LEASES}/{name}/renew");
        self.call(caller, "POST", &path, "application/json", Some(body))
            .await
    }

    /// Asks for the login of a lease. A query such as `?dryRun=All` may follow the `name`.
    pub async fn credentials(&self, caller: &Caller, name: &str) -> (u16, Value) {
        let (name, query) = name.split_once('?').unwrap_or((name, ""));
        let path = format!("{LEASES}/{name}/credentials?{query}");
        self.call(caller, "POST", &path, "application/json", None)
            .await
    }

    /// Sends a report about a lease. A query such as `?dryRun=All` may follow the `name`.
    ///
    /// A sender that has only `totals` becomes a new one of the lease's present binding, so that all its totals count.
    pub async fn report(&self, caller: &Caller, name: &str, spec: &Value) -> (u16, Value) {
        let (name, query) = name.split_once('?').unwrap_or((name, ""));
        let path = format!("{LEASES}/{name}/report?{query}");
        let mut spec = spec.clone();
        if spec["sender"]["totals"].is_object() && spec["sender"]["id"].is_null() {
            let status = &self.get(name).await.unwrap()["status"];
            spec["binding"] =
                json!({"proxyUID": status["proxy"]["uid"], "token": status["lastToken"]});
            spec["sender"]["id"] = json!(rand::random::<u64>().to_string());
            spec["sender"]["sequence"] = json!(1);
        }
        let body = json!({"spec": spec});
        self.call(caller, "POST", &path, "application/json", Some(&body))
            .await
    }

    pub async fn create_cooldown(&self, caller: &Caller, spec: &Value) -> (u16, Value) {
        let body = json!({"metadata": {}, "spec": spec});
        self.call(caller, "POST", COOLDOWNS, "application/json", Some(&body))
            .await
    }

    pub async fn delete_cooldown(&self, caller: &Caller, name: &str) -> (u16, Value) {
        let path = format!("{COOLDOWNS}/{name}");
        self.call(caller, "DELETE", &path, "application/json", None)
            .await
    }

    pub async fn cooldowns(&self) -> Vec<Value> {
        let list = self.read(COOLDOWNS).await.unwrap();
        list["items"].as_array().unwrap().clone()
    }

    pub async fn patch(&self, caller: &Caller, name: &str, patch: &Value) -> (u16, Value) {
        let path = format!("{LEASES}/{name}");
        self.call(
            caller,
            "PATCH",
            &path,
            "application/merge-patch+json",
            Some(patch),
        )
        .await
    }

    pub async fn delete(&self, caller: &Caller, name: &str) -> (u16, Value) {
        self.call(
            caller,
            "DELETE",
            &format!("{LEASES}/{name}"),
            "application/json",
            None,
        )
        .await
    }

    /// Gets the object or the list at `path`. Returns `None` unless the status is 200.
    async fn read(&self, path: &str) -> Option<Value> {
        let reader = Caller::named("reader");
        let (code, body) = self
            .call(&reader, "GET", path, "application/json", None)
            .await;
        (code == 200).then_some(body)
    }

    /// Reads a lease.
    pub async fn get(&self, name: &str) -> Option<Value> {
        self.read(&format!("{LEASES}/{name}")).await
    }

    /// Reads the `ProxyEndpoint` of a proxy, in which the server shows what it knows of that proxy.
    pub async fn endpoint(&self, name: &str) -> Option<Value> {
        self.read(&format!("{ENDPOINTS}/{name}")).await
    }

    /// Lists the leases.
    pub async fn list(&self) -> Vec<Value> {
        let list = self.read(LEASES).await.unwrap();
        list["items"].as_array().unwrap().clone()
    }
}

/// Allocator, store and metrics.
impl Server {
    /// The number of leases that hold a slot.
    pub fn active(&self) -> usize {
        self.context.allocator.totals().active_leases
    }

    /// The revision at which each lease was created, with its key. It includes the leases that have been deleted
    /// since.
    pub async fn created(&self) -> Vec<(u64, String)> {
        let events = self.events("/registry/leases.crawl.example.com/proxyleases/");
        events
            .await
            .into_iter()
            .filter(|event| event.previous.is_none() && event.current.is_some())
            .map(|event| (event.revision, event.key.to_string()))
            .collect()
    }

    /// How often the `ProxyEndpoint` of a proxy was written.
    pub async fn endpoint_writes(&self, name: &str) -> usize {
        let key = format!("/registry/leases.crawl.example.com/proxyendpoints/crawlers/{name}");
        self.events(&key).await.len()
    }

    /// All changes of keys with this prefix.
    async fn events(&self, prefix: &str) -> Vec<Event> {
        let until = self.context.store.revision();
        let mut batches = self.context.store.watch(prefix, 0);
        let mut events = Vec::new();
        while let Some(batch) = batches.next().await {
            let batch = batch.unwrap();
            events.extend(batch.events.iter().cloned());
            if batch.revision >= until {
                break;
            }
        }
        events
    }

    /// Value of a counter with these labels; 0 if it does not exist.
    pub fn counted(&self, name: &str, labels: &[(&str, &str)]) -> f64 {
        let metric = self.metric(name, labels);
        metric.map_or(0.0, |metric| metric.get_counter().get_value())
    }

    /// The first series of the metric `name` that has all these labels.
    pub fn metric(&self, name: &str, labels: &[(&str, &str)]) -> Option<Metric> {
        let families = self.registry.gather();
        let family = families.iter().find(|family| family.name() == name);
        let metrics = family.map(MetricFamily::get_metric).unwrap_or_default();
        let has_labels = |metric: &&Metric| {
            labels.iter().all(|(label, value)| {
                metric
                    .get_label()
                    .iter()
                    .any(|pair| pair.name() == *label && pair.value() == *value)
            })
        };
        metrics.iter().find(has_labels).cloned()
    }

    /// Repeats `probe` until it returns something. The server's clock does not move meanwhile, unless `probe` advances it.
    pub async fn until<T>(&self, what: &str, mut probe: impl AsyncFnMut() -> Option<T>) -> T {
        let waiting = async {
            loop {
                if let Some(value) = probe().await {
                    return value;
                }
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        let waited = tokio::time::timeout(DEADLINE, waiting).await;
        waited.unwrap_or_else(|_| panic!("timeout while waiting for {what}"))
    }
}
