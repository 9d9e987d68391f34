//! Runs the operator's real parts in the simulation, and kills and restarts them.
//!
//! The `Controller` of kube-runtime starts *passes*, which are reconciliations of one object, in
//! the order of a hash map. No seed can repeat that. So this module has its own queue, with the
//! triggers of [`crate::controllers`]. [`super::process`] says which changes have arrived, and
//! when the operator is killed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use clap::Parser;
use controller_kit::events::Events;
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::Proxy;
use jiff::SignedDuration;
use kube::ResourceExt;
use kube::runtime::controller::Action;
use kube::runtime::reflector::ObjectRef;
use kube::runtime::reflector::store::Writer;
use kube::runtime::watcher::Event;
use prometheus::Registry;
use providers::{Limits, Middleware, Providers, RateLimiter, RequestMetrics};
use runtime_kit::Clock;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::cloud::WatchedProvider;
use super::history::{FIRST_CLOUD, SECOND_CLOUD};
use super::kubernetes::{Kind, NAMESPACE, Object, Write};
use super::world::{POOL, SharedWorld, World};
use super::{api_server, promises};
use crate::abandoned_instances::AbandonedInstances;
use crate::args::Args;
use crate::gc::Collector;
use crate::health::{Engine, VerdictChanges};
use crate::lease_api_client::LeaseApi;
use crate::secret_watch::RefersToSecrets;
use crate::{app, pool, proxy};

const CLUSTER_ID: &str = "cluster";

/// Runs the operator for ever, and starts it again after each kill.
pub(super) async fn keep_running(world: &SharedWorld) {
    loop {
        let down_for = Operator::start(world).run_until_killed().await;
        world.lock().add_to_story("The operator is killed.");
        tokio::time::sleep(down_for).await;
        let mut world = world.lock();
        world.add_to_story("The operator starts again.");
        let now = world.now();
        world.process.record_restart(now);
    }
}

/// The kind and the name of an object. Only pools and proxies get a pass when their key is due.
type Key = (Kind, String);

/// One process. Dropping it ends all its tasks at once.
struct Operator {
    world: SharedWorld,
    clock: Arc<dyn Clock>,
    /// The cache of pools.
    pools: Writer<ProxyPool>,
    /// The cache of proxies.
    proxies: Writer<Proxy>,
    pool_context: Arc<pool::Context>,
    proxy_context: Arc<proxy::Context>,
    /// The proxies whose probe results have changed.
    verdicts: VerdictChanges,
    /// When the next pass over each object is due.
    queue: BTreeMap<Key, Duration>,
    /// The objects whose pass is running. An object has one pass at a time, so its next one stays
    /// in `queue` until it has left this set.
    running: BTreeSet<Key>,
    passes: JoinSet<(Key, Action)>,
    /// The orphan collector and the health engine.
    services: JoinSet<()>,
}

impl Operator {
    /// Builds the parts with their default settings, and lists the objects.
    fn start(world: &SharedWorld) -> Self {
        let args = Args::parse_from(["proxy-operator"]).operator;
        let clock = Arc::clone(&world.lock().clock);
        let registry = Registry::new();
        let client = api_server::client(world);
        let pools = Writer::default();
        let proxies = Writer::default();
        let providers = providers(world, &clock, &registry);
        let leases = LeaseApi::new(client.clone());
        let events = Events::new(client.clone(), "operator".into(), Arc::clone(&clock));
        let abandoned = AbandonedInstances::new(client.clone(), NAMESPACE);
        let reports = Arc::new(leases.clone());
        let (health, verdicts) =
            Engine::new(Arc::clone(&clock), &registry, args.health.clone(), reports).unwrap();
        let probed = Arc::clone(world);
        health.imitate_probes(Box::new(move |proxy| probed.lock().cloud.probe(proxy)));
        let collector = Collector::new(
            client.clone(),
            abandoned.clone(),
            providers.clone(),
            Vec::new(),
            CLUSTER_ID.into(),
            Arc::clone(&clock),
            args.gc.clone(),
            &registry,
        );
        let proxy_context = proxy::Context::new(
            client.clone(),
            abandoned,
            proxies.as_reader(),
            pools.as_reader(),
            providers,
            health.clone(),
            leases.clone(),
            events.clone(),
            Arc::clone(&clock),
            app::settings(&args, CLUSTER_ID.into(), NAMESPACE),
        );
        let proxy_context = Arc::new(proxy_context);
        let pool_context = pool::Context::new(
            client,
            proxies.as_reader(),
            leases,
            events,
            Arc::clone(&clock),
        )
        .with_proxy_controller(Arc::clone(&proxy_context))
        .with_interruptions(pools.as_reader(), CancellationToken::new());
        let mut services = JoinSet::new();
        services.spawn(Arc::new(collector.unwrap()).run(CancellationToken::new()));
        services.spawn(async { health.run(CancellationToken::new()).await.unwrap() });
        let mut operator = Self {
            world: Arc::clone(world),
            clock,
            pools,
            proxies,
            pool_context: Arc::new(pool_context),
            proxy_context,
            verdicts,
            queue: BTreeMap::new(),
            running: BTreeSet::new(),
            passes: JoinSet::new(),
            services,
        };
        operator.list_objects(&mut world.lock());
        operator
    }

    /// Fills the caches, as the first list of each watch does. The list already has the changes
    /// that were still on their way to an earlier process, so these are dropped.
    fn list_objects(&mut self, world: &mut World) {
        world.process.clear_watches();
        for object in world.kubernetes.all() {
            let exists = true;
            self.receive_change(object, exists);
        }
    }

    /// Delivers changes and runs passes until the process is killed. Returns how long it stays
    /// down.
    async fn run_until_killed(mut self) -> Duration {
        let wake = Arc::clone(&self.world.lock().process.wake);
        loop {
            if let Some(down_for) = self.world.lock().process.down_for() {
                return down_for;
            }
            let now = self.clock.elapsed();
            while let Some(write) = self.take_arrived(now) {
                self.receive_change(write.object(), write.after.is_some());
            }
            self.start_due_passes(now);
            let pause = self.until_next_work(now);
            // The branches have a fixed order, so that a seed repeats its run exactly.
            tokio::select! {
                biased;
                Some(done) = self.passes.join_next() => {
                    let (key, action) = done.unwrap();
                    self.running.remove(&key);
                    if let Some(delay) = delay_of(&action) {
                        self.enqueue(key, delay);
                    }
                },
                Some(proxy) = self.verdicts.recv() => self.enqueue((Kind::Proxy, proxy.name), Duration::ZERO),
                Some(ended) = self.services.join_next() => panic!("a part of the operator has ended: {ended:?}"),
                () = wake.notified() => {},
                () = self.clock.sleep(pause) => {},
            }
        }
    }

    /// The time until the next pass is due or the next change arrives. Without either, it is an hour.
    fn until_next_work(&self, now: Duration) -> Duration {
        let due_times = self
            .queue
            .iter()
            .filter(|(key, _)| !self.running.contains(key))
            .map(|(_, due)| *due);
        let arrival = self.world.lock().process.next_arrival();
        match due_times.chain(arrival).min() {
            Some(next) => next.saturating_sub(now),
            None => Duration::from_hours(1),
        }
    }

    fn take_arrived(&self, now: Duration) -> Option<Write> {
        self.world.lock().process.take_arrived(now)
    }

    /// Schedules a pass over an object, unless an earlier one is scheduled already.
    fn enqueue(&mut self, key: Key, delay: Duration) {
        let due = self.clock.elapsed() + delay;
        let queued = self.queue.entry(key).or_insert(due);
        *queued = due.min(*queued);
    }

    /// Writes an object that a watch has delivered into the cache, and queues the passes that it causes.
    fn receive_change(&mut self, object: &Object, exists: bool) {
        let uid = object.meta().uid.as_deref().unwrap();
        let mut keys = vec![object.key()];
        match object {
            Object::Pool(pool) => {
                self.pools.apply_watcher_event(&event(&**pool, exists));
                if !exists {
                    self.pool_context.forget(uid);
                }
                let members = self.proxy_context.members_to_wake(pool).into_iter();
                keys.extend(members.map(|it| (Kind::Proxy, it.name)));
            },
            Object::Proxy(proxy) => {
                self.proxies.apply_watcher_event(&event(&**proxy, exists));
                if !exists {
                    self.proxy_context.forget(uid);
                }
                keys.extend(pool::pool_of(proxy).map(|it| (Kind::Pool, it.name)));
            },
            Object::Secret(secret) => {
                let uses_it = |proxy: &Proxy| proxy.secrets().contains(&secret.name_any());
                let users = self.proxies.as_reader().state_filter(uses_it);
                keys.extend(users.iter().map(|it| (Kind::Proxy, it.name_any())));
            },
            Object::ConfigMap(_) => {},
        }
        for key in keys {
            self.enqueue(key, Duration::ZERO);
        }
    }

    fn start_due_passes(&mut self, now: Duration) {
        let due = self
            .queue
            .extract_if(.., |key, due| *due <= now && !self.running.contains(key));
        let keys: Vec<Key> = due.map(|(key, _)| key).collect();
        for key in keys {
            let (kind, _) = key;
            match kind {
                Kind::Pool => self.start_pool_pass(key),
                Kind::Proxy => self.start_proxy_pass(key),
                Kind::Secret | Kind::ConfigMap => {},
            }
        }
    }

    fn start_pool_pass(&mut self, key: Key) {
        let Some(pool) = self
            .pools
            .as_reader()
            .get(&ObjectRef::new(POOL).within(NAMESPACE))
        else {
            return;
        };
        let ctx = Arc::clone(&self.pool_context);
        let world = Arc::clone(&self.world);
        let proxies = self.proxies.as_reader();
        self.running.insert(key.clone());
        self.passes.spawn(async move {
            promises::record_view(&mut world.lock(), Arc::clone(&pool), proxies.state());
            let result = pool::reconcile(Arc::clone(&pool), Arc::clone(&ctx)).await;
            (
                key,
                result.unwrap_or_else(|error| pool::error_policy(pool, &error, ctx)),
            )
        });
    }

    fn start_proxy_pass(&mut self, key: Key) {
        let (_, name) = &key;
        let Some(proxy) = self
            .proxies
            .as_reader()
            .get(&ObjectRef::new(name).within(NAMESPACE))
        else {
            return;
        };
        let ctx = Arc::clone(&self.proxy_context);
        self.running.insert(key.clone());
        self.passes.spawn(async move {
            let result = proxy::reconcile(Arc::clone(&proxy), Arc::clone(&ctx)).await;
            (
                key,
                result.unwrap_or_else(|error| proxy::error_policy(proxy, &error, ctx)),
            )
        });
    }
}

/// The providers of the two simulated clouds, behind the real rate limiter and metrics.
fn providers(world: &SharedWorld, clock: &Arc<dyn Clock>, registry: &Registry) -> Providers {
    let metrics = RequestMetrics::register(registry).unwrap();
    Providers::from_iter([FIRST_CLOUD, SECOND_CLOUD].map(|name| {
        let provider = Middleware::new(
            name.into(),
            Arc::new(WatchedProvider::new(name, world)),
            metrics.clone(),
            Arc::clone(clock),
            RateLimiter::new(name, Limits::default(), Arc::clone(clock)),
        );
        (name.to_owned(), Arc::new(provider))
    }))
}

fn event<K: Clone>(object: &K, exists: bool) -> Event<K> {
    if exists {
        Event::Apply(object.clone())
    } else {
        Event::Delete(object.clone())
    }
}

/// The delay after which a pass wants the next one. kube-runtime shows that only in the action's
/// debug format.
fn delay_of(action: &Action) -> Option<Duration> {
    let text = format!("{action:?}");
    let (_, rest) = text.split_once("Some(")?;
    let delay: SignedDuration = rest.split(')').next().unwrap().parse().unwrap();
    Some(delay.unsigned_abs())
}
