//! Tests that the operator writes nothing while nothing changes, neither to the cloud nor to the
//! API server, and that it reads little. The tests run real *passes*, which are reconciliations of
//! one Proxy, against fakes that count requests. Other tests of the controller use these fakes too.
//!
//! The *shared list* is a cached list of all instances, which saves a call for each Proxy.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use controller_kit::events::Events;
use crawl_api::conditions::{self as c, ConditionUpdate};
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::{Phase, Proxy, ProxySpec};
use http::{Method, Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use jiff::Timestamp;
use kube::runtime::controller::Action as Next;
use kube::runtime::reflector::Store;
use kube::runtime::{reflector, watcher};
use kube::{Client, ResourceExt};
use parking_lot::Mutex;
use prometheus::Registry;
use providers::{Created, Instance, InstanceRequest, InstanceState, Listing, Provider, Tags};
use runtime_kit::{Clock, SteppedClock};
use serde_json::{Value, json};

use super::{Context, PollIntervals, Settings, reconcile};
use crate::abandoned_instances::AbandonedInstances;
use crate::health::{self, Engine};
use crate::lease_api_client::LeaseApi;

/// A fake API server. Counts writes and events.
#[derive(Default)]
pub(super) struct Server {
    proxies: Mutex<BTreeMap<String, Value>>,
    /// By a slash and the name.
    pub(super) secrets: Mutex<BTreeMap<String, Value>>,
    pub(super) secret_reads: AtomicUsize,
    pub(super) forbids_secrets: AtomicBool,
    version: AtomicUsize,
    writes: AtomicUsize,
    events: AtomicUsize,
    /// How many of the next status writes are refused with a conflict.
    pub(super) conflicts: AtomicUsize,
}

impl Server {
    /// Handles a request for an Event, a Secret or a Proxy. Returns the status code and the body.
    fn answer(&self, method: &Method, path: &str, body: &[u8]) -> (u16, Value) {
        let sent: Value = serde_json::from_slice(body).unwrap_or_default();
        if path.contains("/events") {
            self.events.fetch_add(1, Ordering::Relaxed);
            return (201, sent);
        }
        if let Some((_, subpath)) = path.split_once("/secrets") {
            return self.answer_for_secret(method, subpath, sent);
        }
        self.answer_for_proxy(method, path, &sent)
    }

    /// Stores the Secret of a POST. Any other request gets the Secret at `subpath`, which is a slash and its name.
    fn answer_for_secret(&self, method: &Method, subpath: &str, sent: Value) -> (u16, Value) {
        let mut secrets = self.secrets.lock();
        if *method == Method::POST {
            self.writes.fetch_add(1, Ordering::Relaxed);
            let name = sent["metadata"]["name"].as_str().unwrap();
            secrets.insert(format!("/{name}"), sent.clone());
            return (201, sent);
        }
        self.secret_reads.fetch_add(1, Ordering::Relaxed);
        if self.forbids_secrets.load(Ordering::Relaxed) {
            return error_response(403, "Forbidden");
        }
        match secrets.get(subpath) {
            Some(secret) => (200, secret.clone()),
            None => error_response(404, "NotFound"),
        }
    }

    /// Replaces the status of a Proxy, or patches its metadata.
    fn answer_for_proxy(&self, method: &Method, path: &str, sent: &Value) -> (u16, Value) {
        let rest = path.split("/proxies/").nth(1).unwrap_or_default();
        let name = rest.split('/').next().unwrap_or_default();
        let mut proxies = self.proxies.lock();
        let Some(proxy) = proxies.get_mut(name) else {
            return error_response(404, "NotFound");
        };
        let is_status = *method == Method::PUT && path.ends_with("/status");
        if is_status && self.conflicts.load(Ordering::Relaxed) > 0 {
            self.conflicts.fetch_sub(1, Ordering::Relaxed);
            return error_response(409, "Conflict");
        }
        if is_status {
            proxy["status"] = sent["status"].clone();
        } else if *method == Method::PATCH {
            for (key, value) in sent["metadata"].as_object().unwrap() {
                proxy["metadata"][key] = value.clone();
            }
        } else {
            panic!("{method} {path}");
        }
        self.writes.fetch_add(1, Ordering::Relaxed);
        let version = self.version.fetch_add(1, Ordering::Relaxed) + 1;
        proxy["metadata"]["resourceVersion"] = json!(version.to_string());
        (200, proxy.clone())
    }

    /// Adds or replaces a Proxy.
    pub(super) fn put(&self, proxy: &Proxy) {
        let value = serde_json::to_value(proxy).unwrap();
        self.proxies.lock().insert(proxy.name_any(), value);
    }

    pub(super) fn read(&self, name: &str) -> Arc<Proxy> {
        Arc::new(serde_json::from_value(self.proxies.lock()[name].clone()).unwrap())
    }

    pub(super) fn counts(&self) -> Counts {
        Counts {
            writes: self.writes.load(Ordering::Relaxed),
            events: self.events.load(Ordering::Relaxed),
        }
    }
}

/// The status code and the body with which an API server refuses a request.
fn error_response(code: u16, reason: &str) -> (u16, Value) {
    (
        code,
        json!({"kind": "Status", "code": code, "reason": reason}),
    )
}

/// What a [`Server`] has received so far.
#[derive(Debug, PartialEq)]
pub(super) struct Counts {
    /// The writes of Proxies and Secrets.
    pub writes: usize,
    pub events: usize,
}

/// Serves the fake API server on loopback, and returns a client for it.
pub(super) async fn serve(server: Arc<Server>) -> Client {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(async move {
        loop {
            let (stream, _) = listener.accept().await.unwrap();
            let server = Arc::clone(&server);
            let service = service_fn(move |request: Request<Incoming>| {
                let server = Arc::clone(&server);
                async move {
                    let (parts, body) = request.into_parts();
                    let body = body.collect().await.unwrap().to_bytes();
                    let (code, value) = server.answer(&parts.method, parts.uri.path(), &body);
                    let body = Full::new(Bytes::from(value.to_string()));
                    let answer = Response::builder().status(code).body(body).unwrap();
                    Ok::<_, Infallible>(answer)
                }
            });
            let http = hyper_util::server::conn::auto::Builder::new(TokioExecutor::new());
            tokio::spawn(async move {
                let _closed = http.serve_connection(TokioIo::new(stream), service).await;
            });
        }
    });
    Client::try_from(kube::Config::new(url.parse().unwrap())).unwrap()
}

/// A cloud with room for one instance.
pub(super) struct Cloud {
    pub(super) clock: SteppedClock,
    pub(super) instance: Mutex<Option<Instance>>,
    /// The number of creates and deletes.
    mutations: AtomicUsize,
    reads: AtomicUsize,
}

#[async_trait]
impl Provider for Cloud {
    async fn create(&self, request: &InstanceRequest) -> Result<Created, providers::Error> {
        self.mutations.fetch_add(1, Ordering::Relaxed);
        let instance = Instance {
            id: "cloud://a/1".into(),
            name: request.name.clone(),
            tags: request.tags.clone(),
            created: self.clock.now(),
            state: InstanceState::Running,
            ip: Some("127.1.2.3".into()),
            port: None,
            zone: "a".into(),
        };
        *self.instance.lock() = Some(instance.clone());
        Ok(Created {
            instance,
            operation: None,
        })
    }

    async fn get(&self, _: &str) -> Result<Option<Instance>, providers::Error> {
        self.reads.fetch_add(1, Ordering::Relaxed);
        Ok(self.instance.lock().clone())
    }

    async fn delete(&self, _: &str) -> Result<(), providers::Error> {
        self.mutations.fetch_add(1, Ordering::Relaxed);
        *self.instance.lock() = None;
        Ok(())
    }

    async fn list_all_zones(&self, _: &Tags) -> Result<Listing, providers::Error> {
        Ok(Listing {
            instances: self.instance.lock().iter().cloned().collect(),
            unreadable_zones: Vec::new(),
            calls: 1,
        })
    }

    async fn operation_error(&self, _: &str) -> Result<Option<providers::Error>, providers::Error> {
        Ok(None)
    }

    async fn check(&self) -> Result<(), providers::Error> {
        Ok(())
    }
}

/// The time between two passes over a Proxy whose instance runs.
pub(super) const POLL_INTERVAL: Duration = Duration::from_mins(1);

/// The context of an operator that has just started.
fn start(client: &Client, cloud: &Arc<Cloud>, server: &Server) -> Arc<Context> {
    let provider = wrap(Arc::<Cloud>::clone(cloud), &cloud.clock, None);
    let proxies = store(&[server.read("p")]);
    start_on(client, &cloud.clock, provider, proxies, store(&[]))
}

/// Wraps a provider as the operator does. Without a limiter, its account has no limits.
pub(super) fn wrap(
    provider: Arc<dyn Provider>,
    clock: &SteppedClock,
    limiter: Option<providers::RateLimiter>,
) -> Arc<providers::Middleware> {
    let clock: Arc<dyn Clock> = Arc::new(clock.clone());
    let limiter = limiter.unwrap_or_else(|| {
        providers::RateLimiter::new("account", providers::Limits::default(), Arc::clone(&clock))
    });
    let requests = providers::RequestMetrics::register(&Registry::new()).unwrap();
    Arc::new(providers::Middleware::new(
        "local".into(),
        provider,
        requests,
        clock,
        limiter,
    ))
}

fn store<K>(objects: &[Arc<K>]) -> Store<K>
where
    K: kube::Resource<DynamicType = ()> + Clone + 'static,
{
    let (reader, mut writer) = reflector::store();
    for object in objects {
        writer.apply_watcher_event(&watcher::Event::Apply((**object).clone()));
    }
    reader
}

/// The context of an operator that has just started with this provider and these caches.
pub(super) fn start_on(
    client: &Client,
    clock: &SteppedClock,
    provider: Arc<providers::Middleware>,
    proxies: Store<Proxy>,
    pools: Store<ProxyPool>,
) -> Arc<Context> {
    let clock: Arc<dyn Clock> = Arc::new(clock.clone());
    let providers = [("local".to_owned(), provider)].into_iter().collect();
    let health = health::Args::default();
    let leases = LeaseApi::new(client.clone());
    let reports = Arc::new(leases.clone());
    let (engine, _) = Engine::new(Arc::clone(&clock), &Registry::new(), health, reports).unwrap();
    let poll = Duration::from_secs(5);
    Arc::new(Context::new(
        client.clone(),
        AbandonedInstances::new(client.clone(), "proxy-operator"),
        proxies,
        pools,
        providers,
        engine,
        leases,
        Events::new(client.clone(), "test".into(), Arc::clone(&clock)),
        clock,
        Settings {
            cluster_id: "cluster".into(),
            namespace: "proxy-operator".into(),
            name_prefix: "proxy-".into(),
            dry_run: false,
            polls: PollIntervals {
                provisioning: poll,
                deletion: poll,
                drift: POLL_INTERVAL,
                quota: poll,
            },
        },
    ))
}

/// A Proxy that was just created.
pub(super) fn new_proxy(name: &str) -> Proxy {
    let mut proxy = Proxy::new(name, ProxySpec::managed("local"));
    proxy.metadata.namespace = Some("fleet".into());
    proxy.metadata.uid = Some(format!("uid-{name}"));
    proxy.metadata.generation = Some(1);
    proxy.metadata.resource_version = Some("0".into());
    proxy
}

/// A ready Proxy at a fake API server and cloud, and the context of a new leader.
async fn settled() -> (Client, Arc<Server>, Arc<Cloud>, Arc<Context>) {
    let server = Arc::new(Server::default());
    server.put(&new_proxy("p"));
    settled_on(server).await
}

/// Like [`settled`], for a server that already has the new Proxy `p`.
pub(super) async fn settled_on(
    server: Arc<Server>,
) -> (Client, Arc<Server>, Arc<Cloud>, Arc<Context>) {
    let client = serve(Arc::clone(&server)).await;
    let cloud = Arc::new(Cloud {
        clock: SteppedClock::new(Timestamp::from_second(1_000_000).unwrap()),
        instance: Mutex::default(),
        mutations: AtomicUsize::new(0),
        reads: AtomicUsize::new(0),
    });

    let first_leader = start(&client, &cloud, &server);
    while server.read("p").endpoint().is_none() {
        cloud.clock.advance(POLL_INTERVAL);
        reconcile(server.read("p"), Arc::clone(&first_leader))
            .await
            .unwrap();
    }
    // Probes have succeeded, and another replica takes over.
    let mut healthy = Proxy::clone(&server.read("p"));
    let good = ConditionUpdate::new(c::HEALTHY, true, c::REASON_PROBE_SUCCEEDED, "");
    let status = healthy.status.get_or_insert_default();
    c::set(&mut status.conditions, good, Some(1), cloud.clock.now());
    server.put(&healthy);
    let second_leader = start(&client, &cloud, &server);
    for _ in 0..3 {
        reconcile(server.read("p"), Arc::clone(&second_leader))
            .await
            .unwrap();
    }
    assert_eq!(server.read("p").phase(), Phase::Ready);
    (client, server, cloud, second_leader)
}

#[tokio::test]
async fn an_hour_without_changes_causes_no_writes() {
    let (_client, server, cloud, ctx) = settled().await;
    let before = server.counts();
    let mutations = cloud.mutations.load(Ordering::Relaxed);
    let reads = cloud.reads.load(Ordering::Relaxed);
    for _ in 0..60 {
        cloud.clock.advance(POLL_INTERVAL);
        let next = reconcile(server.read("p"), Arc::clone(&ctx)).await.unwrap();
        assert_eq!(next, Next::requeue(POLL_INTERVAL));
    }
    assert_eq!(server.counts(), before);
    assert_eq!(cloud.mutations.load(Ordering::Relaxed), mutations);
    assert_eq!(
        cloud.reads.load(Ordering::Relaxed),
        reads + 60,
        "each pass has read the instance"
    );
    assert_eq!(mutations, 1, "the create of the instance");
    // The counters work: a changed spec causes a write and an event.
    let mut changed = Proxy::clone(&server.read("p"));
    changed.spec.port = 3200;
    changed.metadata.generation = Some(2);
    server.put(&changed);
    reconcile(server.read("p"), ctx).await.unwrap();
    assert!(server.counts().writes > before.writes);
    assert!(server.counts().events > before.events);
}

/// Further failed probes change nothing, so no event starts a pass at the timeout.
#[tokio::test]
async fn a_pass_is_due_when_the_unhealthy_timeout_ends() {
    let (client, server, cloud, _) = settled().await;
    let mut proxy = Proxy::clone(&server.read("p"));
    proxy.spec.unhealthy_timeout_seconds = 20;
    let bad = ConditionUpdate::new(c::HEALTHY, false, c::REASON_CONNECTION_REFUSED, "");
    let status = proxy.status.get_or_insert_default();
    c::set(&mut status.conditions, bad, Some(1), cloud.clock.now());
    server.put(&proxy);
    // The timeout starts again with the operator.
    cloud.clock.advance(Duration::from_secs(3));
    let ctx = start(&client, &cloud, &server);
    // Each row has the seconds that are left of the timeout, and the seconds that then pass.
    for (left, step) in [(20, 5), (15, 15)] {
        let next = reconcile(server.read("p"), Arc::clone(&ctx)).await.unwrap();
        assert_eq!(next, Next::requeue(Duration::from_secs(left)));
        cloud.clock.advance(Duration::from_secs(step));
    }
    reconcile(server.read("p"), ctx).await.unwrap();
    assert_eq!(server.read("p").phase(), Phase::Replacing);
}

/// A cloud with many instances. Counts requests.
struct Region {
    instances: BTreeMap<String, Instance>,
    requests: AtomicUsize,
}

/// The number of instances on one page of a list.
const PAGE: usize = 500;

impl Region {
    fn count_requests(&self, requests: usize) {
        self.requests.fetch_add(requests, Ordering::Relaxed);
    }
}

#[async_trait]
impl Provider for Region {
    async fn create(&self, request: &InstanceRequest) -> Result<Created, providers::Error> {
        panic!("{request:?}")
    }

    async fn get(&self, id: &str) -> Result<Option<Instance>, providers::Error> {
        self.count_requests(1);
        Ok(self.instances.get(id).cloned())
    }

    async fn delete(&self, id: &str) -> Result<(), providers::Error> {
        panic!("{id}")
    }

    async fn list_all_zones(&self, tags: &Tags) -> Result<Listing, providers::Error> {
        let pages = self.instances.len().div_ceil(PAGE);
        self.count_requests(pages);
        let fits = |instance: &&Instance| {
            tags.iter()
                .all(|tag| instance.tags.iter().any(|t| t == tag))
        };
        Ok(Listing {
            instances: self.instances.values().filter(fits).cloned().collect(),
            unreadable_zones: Vec::new(),
            calls: pages.try_into().unwrap(),
        })
    }

    async fn operation_error(&self, _: &str) -> Result<Option<providers::Error>, providers::Error> {
        Ok(None)
    }

    async fn check(&self) -> Result<(), providers::Error> {
        Ok(())
    }
}

/// Single reads of a thousand proxies would need 60,000 calls an hour, and the account allows
/// 3,600.
#[tokio::test]
#[ignore = "group: slow"]
async fn a_thousand_proxies_cost_one_list_a_minute() {
    const PROXIES: usize = 1_000;
    let (client, server, cloud, _) = settled().await;
    let one = server.read("p");
    let instance = cloud.instance.lock().clone().unwrap();
    let mut objects = Vec::new();
    let mut instances = BTreeMap::new();
    for index in 0..PROXIES {
        let uid = format!("uid-{index}");
        let id = format!("cloud://a/{index}");
        let mut proxy = Proxy::clone(&one);
        proxy.metadata.name = Some(format!("p-{index}"));
        proxy.metadata.uid = Some(uid.clone());
        let status = proxy.status.get_or_insert_default();
        status.provider_id = Some(id.clone());
        let runs = ConditionUpdate::new(
            c::PROVISIONED,
            true,
            c::REASON_CREATED,
            format!("instance {id} runs"),
        );
        c::set(&mut status.conditions, runs, Some(1), cloud.clock.now());
        objects.push(Arc::new(proxy));
        let mut instance = Instance {
            id: id.clone(),
            ..instance.clone()
        };
        instance
            .tags
            .insert(crawl_api::names::TAG_PROXY_UID.into(), uid);
        instances.insert(id, instance);
    }
    let clock: Arc<dyn Clock> = Arc::new(cloud.clock.clone());
    let limits = providers::Limits {
        calls: providers::Rate::new(3_600, Duration::from_hours(1), u32::MAX),
        creates: None,
    };
    let limiter = providers::RateLimiter::new("region", limits, clock);
    let region = Arc::new(Region {
        instances,
        requests: AtomicUsize::new(0),
    });
    let provider = wrap(Arc::<Region>::clone(&region), &cloud.clock, Some(limiter));
    let ctx = start_on(&client, &cloud.clock, provider, store(&objects), store(&[]));

    let before = server.counts();
    let polls = 10;
    for _ in 0..polls {
        cloud.clock.advance(POLL_INTERVAL);
        for proxy in &objects {
            let next = reconcile(Arc::clone(proxy), Arc::clone(&ctx))
                .await
                .unwrap();
            assert_eq!(next, Next::requeue(POLL_INTERVAL));
        }
    }
    assert_eq!(server.counts(), before, "nothing was written");
    let made = region.requests.load(Ordering::Relaxed);
    println!("{PROXIES} proxies, {polls} passes, one a minute: {made} requests to the provider");
    // The first instance is read alone, the second one causes a list.
    let allowed = polls * (PROXIES.div_ceil(PAGE) + 1);
    assert!((polls..=allowed).contains(&made), "{made}");
}

/// Reading one instance has low priority, and would be refused. The shared list may use the reserved
/// calls, so the Proxy learns from it that its instance runs, and keeps or gets its address.
#[tokio::test]
async fn the_shared_list_serves_all_instances_while_only_reserved_calls_are_left() {
    for is_starting in [false, true] {
        let (client, server, cloud, _) = settled().await;
        let mut proxy = Proxy::clone(&server.read("p"));
        if is_starting {
            proxy.status.get_or_insert_default().endpoint = None;
        }
        let clock: Arc<dyn Clock> = Arc::new(cloud.clock.clone());
        let limits = providers::Limits {
            calls: providers::Rate::new(5_000, Duration::from_hours(1), 140),
            creates: None,
        };
        let limiter = providers::RateLimiter::new("team", limits, clock);
        // This uses up all calls except the reserve, which calls of low priority cannot take.
        while limiter.take(providers::Priority::Low, None).is_ok() {}
        let provider = wrap(Arc::<Cloud>::clone(&cloud), &cloud.clock, Some(limiter));
        let proxy = Arc::new(proxy);
        let proxies = store(std::slice::from_ref(&proxy));
        let ctx = start_on(&client, &cloud.clock, provider, proxies, store(&[]));
        let before = cloud.reads.load(Ordering::Relaxed);
        let _next = reconcile(proxy, ctx).await;
        let reads = cloud.reads.load(Ordering::Relaxed) - before;
        assert_eq!(reads, 0);
        let stored = server.read("p");
        assert!(stored.endpoint().is_some(), "{:?}", stored.status);
        let provisioned = stored.condition(c::PROVISIONED);
        assert_eq!(provisioned.unwrap().status, "True");
    }
}
