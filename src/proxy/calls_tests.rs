//! Tests how many calls of the cloud and how many writes a new member of a pool costs. The tests
//! run real *passes*, which are reconciliations of one Proxy, far more often than the controller
//! would.
//!
//! A Proxy can look for its instance in two ways. The *shared list* has all instances of the
//! cluster, and one call serves all Proxies. A *search* is a call for one Proxy alone, and is
//! needed only if a create may have made an instance that the list lacks.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use crawl_api::conditions::{self as c, ConditionUpdate};
use crawl_api::endpoint::Endpoint;
use crawl_api::names;
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::{Phase, Proxy, ProxySpec};
use kube::runtime::reflector::store::Writer;
use kube::runtime::watcher::Event;
use kube::{Client, Resource, ResourceExt};
use parking_lot::Mutex;
use prometheus::Registry;
use providers::{
    Created, Error, Instance, InstanceRequest, InstanceState, Limits, Listing, Middleware,
    Provider, Rate, RateLimiter, RequestMetrics, Tags,
};
use runtime_kit::{Clock, ErrorClass, SteppedClock};

use super::creates_tests::pool;
use super::observed::{Observed, ReconcileMode};
use super::probes::update_probes;
use super::steady_tests::{Server, new_proxy, serve, start_on};
use super::{Context, reconcile};

/// The time between two rounds of passes.
const STEP: Duration = Duration::from_secs(20);
/// The time that an instance needs to start.
const BOOT: Duration = Duration::from_mins(4);
/// The time for which reads do not show a new instance.
const LAG: Duration = Duration::from_secs(4);

/// How many calls of each kind the cloud has received.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Calls {
    creates: usize,
    gets: usize,
    searches: usize,
    shared_lists: usize,
}

/// A fake cloud that makes another instance for each create, as Compute Engine does for a name in
/// another zone.
struct Cloud {
    clock: SteppedClock,
    has_unique_names: bool,
    instances: Mutex<Vec<Instance>>,
    calls: Mutex<Calls>,
    /// The error of the next create. After a transient one the instance exists.
    fault: Mutex<Option<ErrorClass>>,
}

impl Cloud {
    fn visible(&self) -> Vec<Instance> {
        let now = self.clock.now();
        let mut instances = self.instances.lock().clone();
        instances.retain(|instance| instance.created + LAG <= now);
        for instance in &mut instances {
            if instance.created + BOOT <= now {
                instance.state = InstanceState::Running;
                instance.ip = Some("127.1.2.3".into());
            }
        }
        instances
    }
}

#[async_trait]
impl Provider for Cloud {
    async fn create(&self, request: &InstanceRequest) -> Result<Created, Error> {
        self.calls.lock().creates += 1;
        let fault = self.fault.lock().take();
        if let Some(class) = fault.filter(|class| *class != ErrorClass::Transient) {
            return Err(Error::new(class, "refused"));
        }
        let mut instances = self.instances.lock();
        let instance = Instance {
            id: format!("cloud://a/{}", instances.len()),
            name: request.name.clone(),
            tags: request.tags.clone(),
            created: self.clock.now(),
            state: InstanceState::Provisioning,
            ip: None,
            port: None,
            zone: "a".into(),
        };
        instances.push(instance.clone());
        match fault {
            Some(class) => Err(Error::new(class, "connection reset")),
            None => Ok(Created {
                instance,
                operation: Some("operation".into()),
            }),
        }
    }

    async fn get(&self, id: &str) -> Result<Option<Instance>, Error> {
        self.calls.lock().gets += 1;
        Ok(self.visible().into_iter().find(|found| found.id == id))
    }

    async fn delete(&self, id: &str) -> Result<(), Error> {
        self.instances.lock().retain(|found| found.id != id);
        Ok(())
    }

    async fn list_all_zones(&self, tags: &Tags) -> Result<Listing, Error> {
        if tags.contains_key(names::TAG_PROXY_UID) {
            self.calls.lock().searches += 1;
        } else {
            self.calls.lock().shared_lists += 1;
        }
        let mut instances = self.visible();
        instances.retain(|found| tags.iter().all(|(key, value)| found.tags[key] == *value));
        Ok(Listing {
            instances,
            unreadable_zones: Vec::new(),
            calls: 1,
        })
    }

    async fn operation_error(&self, _: &str) -> Result<Option<Error>, Error> {
        Ok(None)
    }

    async fn check(&self) -> Result<(), Error> {
        Ok(())
    }

    fn has_unique_names(&self) -> bool {
        self.has_unique_names
    }

    fn consistency_delay(&self) -> Duration {
        LAG + Duration::from_secs(1)
    }
}

/// A fake cloud, a fake API server, and one pool whose members have these `names`.
struct Test {
    cloud: Arc<Cloud>,
    server: Arc<Server>,
    client: Client,
    limits: Limits,
    pool: ProxyPool,
    cache: Writer<Proxy>,
    names: Vec<String>,
}

impl Test {
    async fn new(has_unique_names: bool, limits: Limits, pool: ProxyPool) -> Self {
        let server = Arc::new(Server::default());
        Self {
            cloud: Arc::new(Cloud {
                clock: SteppedClock::default(),
                has_unique_names,
                instances: Mutex::default(),
                calls: Mutex::default(),
                fault: Mutex::default(),
            }),
            client: serve(Arc::clone(&server)).await,
            server,
            limits,
            pool,
            cache: Writer::default(),
            names: Vec::new(),
        }
    }

    /// Starts a leader that knows nothing of those before it.
    fn start(&self) -> Arc<Context> {
        let clock: Arc<dyn Clock> = Arc::new(self.cloud.clock.clone());
        let provider = Middleware::new(
            "local".into(),
            Arc::<Cloud>::clone(&self.cloud),
            RequestMetrics::register(&Registry::new()).unwrap(),
            Arc::clone(&clock),
            RateLimiter::new("account", self.limits, clock),
        );
        let mut pools = Writer::default();
        pools.apply_watcher_event(&Event::Apply(self.pool.clone()));
        start_on(
            &self.client,
            &self.cloud.clock,
            Arc::new(provider),
            self.cache.as_reader(),
            pools.as_reader(),
        )
    }

    fn add_members(&mut self, count: usize, spec: &ProxySpec) {
        for _ in 0..count {
            let mut proxy = new_proxy(&format!("eu-{}", self.names.len()));
            proxy.spec = spec.clone();
            let owner = self.pool.controller_owner_ref(&());
            proxy.metadata.owner_references = owner.map(|owner| vec![owner]);
            self.server.put(&proxy);
            self.names.push(proxy.name_any());
            self.cache.apply_watcher_event(&Event::Apply(proxy));
        }
    }

    /// Runs a pass over each member that has no address, and returns their number.
    async fn pass(&self, ctx: &Arc<Context>) -> usize {
        let members = self.names.iter().map(|name| self.server.read(name));
        let starting: Vec<_> = members.filter(|proxy| proxy.endpoint().is_none()).collect();
        for proxy in &starting {
            let _repeated_later = reconcile(Arc::clone(proxy), Arc::clone(ctx)).await;
        }
        starting.len()
    }

    /// Runs passes and advances the time by `step` until all members have their addresses. Returns
    /// the number of steps.
    async fn finish(&self, ctx: &Arc<Context>, step: Duration) -> usize {
        for steps in 1..500 {
            let starting = self.pass(ctx).await;
            if starting == 0 {
                return steps;
            }
            // In a cluster, the writes of that pass would start another one at once.
            self.pass(ctx).await;
            self.cloud.clock.advance(step);
        }
        panic!("{:#?}", self.server.read(self.names.last().unwrap()).status);
    }

    /// Checks that the members have made no calls but their creates.
    fn assert_only_creates(&self, creates: usize, steps: usize) {
        let calls = self.cloud.calls.lock().clone();
        assert_eq!(calls.creates, creates);
        assert_eq!(calls.gets, 0);
        assert_eq!(calls.searches, 0);
        assert!(calls.shared_lists <= steps, "{calls:?}");
    }
}

/// Values for `has_unique_names`, which says whether the cloud refuses a second instance of a name.
const UNIQUE_NAMES: bool = true;
const REPEATABLE_NAMES: bool = false;

fn without_credentials() -> ProxySpec {
    ProxySpec::managed("local")
}

fn with_generated_credentials() -> ProxySpec {
    let mut spec = without_credentials();
    spec.auth.get_or_insert_default().generate = true;
    spec
}

/// The limit allows a burst of 10 calls, and spreads its other 30 over 300 seconds, so the last of 20
/// members waits 100 seconds. While members wait or boot, the shared list answers all their reads.
#[tokio::test]
async fn a_member_that_waits_for_a_rate_limit_and_boots_slowly_costs_only_its_create() {
    let burst = 10;
    let rate = Rate::new(40, Duration::from_mins(5), burst);
    for (has_unique_names, calls, creates) in
        [(UNIQUE_NAMES, None, rate), (REPEATABLE_NAMES, rate, None)]
    {
        let mut test = Test::new(has_unique_names, Limits { calls, creates }, pool(None)).await;
        test.add_members(20, &without_credentials());
        let steps = test.finish(&test.start(), STEP).await;
        test.assert_only_creates(20, steps);
        let instances = test.cloud.instances.lock();
        let waited = instances[19].created.duration_since(instances[0].created);
        assert!(waited.as_secs() >= 100, "{waited}");
        // Each member gets its finalizer, the reason for waiting, the id and the address. Where names
        // repeat, it also gets `status.createAttempt`.
        let writes_per_member = if has_unique_names { 4 } else { 5 };
        let counts = test.server.counts();
        assert!(counts.writes <= 20 * writes_per_member, "{counts:?}");
    }
}

#[tokio::test]
async fn a_member_that_waits_for_an_allowance_or_for_quota_costs_only_its_creates() {
    for has_unique_names in [true, false] {
        let creates_per_hour = Some(2);
        let mut test = Test::new(has_unique_names, Limits::default(), pool(creates_per_hour)).await;
        *test.cloud.fault.lock() = Some(ErrorClass::Quota);
        test.add_members(3, &with_generated_credentials());
        let steps = test.finish(&test.start(), Duration::from_mins(2)).await;
        // The third member waits an hour for `createsPerHour`. One of the four creates was refused.
        assert!(steps > 30, "{steps}");
        test.assert_only_creates(4, steps);
    }
}

#[tokio::test]
async fn a_member_that_does_not_wait_is_written_three_times_and_has_no_events() {
    // Generated credentials cost two more writes, for their Secret and for its copy.
    for (spec, secret_writes) in [
        (without_credentials(), 0),
        (with_generated_credentials(), 2),
    ] {
        let mut test = Test::new(UNIQUE_NAMES, Limits::default(), pool(None)).await;
        test.add_members(1, &spec);
        let steps = test.finish(&test.start(), STEP).await;
        test.assert_only_creates(1, steps);
        // The three writes are the finalizer, the id of the instance, and its address.
        assert_eq!(test.server.counts().writes, 3 + secret_writes);
        assert_eq!(test.server.counts().events, 0);
    }
}

/// Gives the member `eu-0` a good probe. No probes run here, so the health engine reads the result
/// from a status, as it does after a restart.
fn pretend_probe_succeeded(test: &Test, ctx: &Context, endpoint: Endpoint) {
    // The passes have made the member known to the engine, which reads only the status of a new one.
    assert!(ctx.health.verdict("uid-eu-0").is_some());
    ctx.health.remove("uid-eu-0");

    let mut probed = Proxy::clone(&test.server.read("eu-0"));
    let mut status = probed.status.take().unwrap_or_default();
    status.endpoint = Some(endpoint);
    let good = ConditionUpdate::new(c::HEALTHY, true, c::REASON_PROBE_SUCCEEDED, "");
    let now = test.cloud.clock.now();
    c::set(&mut status.conditions, good, Some(1), now);
    let observed = Observed::empty(ReconcileMode::External);
    update_probes(ctx, &probed, &observed, &status);
}

/// The status of a new member is held back until its first probe has a result. So the first passes
/// write nothing, and one write then has both the address and the health.
#[tokio::test]
async fn an_external_member_is_written_once_with_the_result_of_its_first_probe() {
    let mut test = Test::new(UNIQUE_NAMES, Limits::default(), pool(None)).await;
    let endpoint: Endpoint =
        serde_json::from_str(r#"{"host": "127.1.2.3", "port": 3128}"#).unwrap();
    test.add_members(1, &ProxySpec::external(endpoint.clone()));
    let ctx = test.start();
    test.pass(&ctx).await;
    test.pass(&ctx).await;
    assert_eq!(test.server.counts().writes, 0);
    assert_eq!(test.server.counts().events, 0);

    pretend_probe_succeeded(&test, &ctx, endpoint);
    for _ in 0..2 {
        let pass = reconcile(test.server.read("eu-0"), Arc::clone(&ctx));
        pass.await.unwrap();
    }
    assert_eq!(test.server.read("eu-0").phase(), Phase::Ready);
    assert_eq!(test.server.counts().writes, 1);
    assert_eq!(test.server.counts().events, 0);
}

/// A create makes an instance, but its ID is not stored. The shared list is then read before the
/// instance is visible, and lacks it. The Proxy must find the instance by a search and create no
/// second one, also after a restart and if it is being deleted.
#[tokio::test]
async fn after_a_create_whose_result_is_unknown_the_shared_list_is_not_believed() {
    for has_unique_names in [true, false] {
        for (restarts, is_deleted) in [(false, false), (true, false), (false, true), (true, true)] {
            let mut test = Test::new(has_unique_names, Limits::default(), pool(None)).await;
            test.add_members(1, &without_credentials());
            let mut ctx = test.start();
            // The first pass adds the finalizer, and the second one sends the create.
            test.pass(&ctx).await;
            // With unique names, the write of the id fails. Where names repeat, that failure would hit the
            // earlier write of `status.createAttempt`, so the create's response is lost instead.
            if has_unique_names {
                test.server
                    .conflicts
                    .store(1, std::sync::atomic::Ordering::Relaxed);
            } else {
                *test.cloud.fault.lock() = Some(ErrorClass::Transient);
            }
            test.pass(&ctx).await;
            assert_eq!(test.cloud.instances.lock().len(), 1);
            if restarts {
                ctx = test.start();
            }
            let cluster = Tags::from([(names::TAG_CLUSTER.into(), "cluster".into())]);
            let provider = ctx.providers.get("local").unwrap();
            let is_inherited = false;
            let is_lacking = provider
                .shared_list_lacks("uid-eu-0", is_inherited, &cluster, STEP)
                .await;
            assert!(is_lacking);
            test.cloud.clock.advance(LAG);
            if is_deleted {
                let mut proxy = Proxy::clone(&test.server.read("eu-0"));
                proxy.metadata.deletion_timestamp = Some(c::api_time(test.cloud.clock.now()));
                test.server.put(&proxy);
            }
            test.pass(&ctx).await;
            let status = test.server.read("eu-0").status.clone().unwrap();
            assert_eq!(status.provider_id.as_deref(), Some("cloud://a/0"));
            assert_eq!(test.cloud.calls.lock().creates, 1);
        }
    }
}

/// A restore of etcd causes this, because it keeps the UID and forgets the finalizer and the status.
#[tokio::test]
async fn a_proxy_that_looks_new_finds_its_instance_in_the_shared_list() {
    let mut test = Test::new(REPEATABLE_NAMES, Limits::default(), pool(None)).await;
    test.add_members(1, &without_credentials());
    let new = test.server.read("eu-0");
    test.finish(&test.start(), STEP).await;
    test.server.put(&new);
    test.finish(&test.start(), STEP).await;
    assert_eq!(test.cloud.calls.lock().creates, 1);
}

/// `createsPerHour` is 1, so four of five members wait. The first leader only adds their finalizers.
/// The second cannot know that, but ten passes must still cost each member only one search.
#[tokio::test]
async fn members_that_wait_across_a_change_of_leader_stop_searching() {
    let creates_per_hour = Some(1);
    let mut test = Test::new(UNIQUE_NAMES, Limits::default(), pool(creates_per_hour)).await;
    test.add_members(5, &without_credentials());
    test.pass(&test.start()).await;
    let ctx = test.start();
    for _ in 0..10 {
        test.pass(&ctx).await;
        test.cloud.clock.advance(STEP);
    }
    let calls = test.cloud.calls.lock();
    assert_eq!(calls.creates, 1);
    // Each member searches once, in case the earlier leader has sent a create for it.
    assert_eq!(calls.searches, 5);
}
