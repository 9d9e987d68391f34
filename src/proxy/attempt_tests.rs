//! Tests that a Proxy never gets two instances at a cloud whose instance names are not unique.
//!
//! The fake cloud creates an instance for every request, shows it late, and keeps showing it after
//! it has ended. The operator defends itself by storing each create as a numbered *attempt* in the
//! Proxy's status. The tests run its real *passes*, which are reconciliations of one Proxy.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use async_trait::async_trait;
use crawl_api::proxy::Proxy;
use crawl_api::{conditions as c, names};
use kube::runtime::{reflector, watcher};
use kube::{Client, ResourceExt};
use parking_lot::Mutex;
use providers::{
    Created, Error, GoneCause, Instance, InstanceRequest, InstanceState, Limits, Listing, Provider,
    Rate, RateLimiter, Tags,
};
use runtime_kit::{Clock, ErrorClass, SteppedClock};

use crate::proxy::steady_tests::{Server, new_proxy, serve, start_on, wrap};
use crate::proxy::{Context, reconcile};

/// The time after which the cloud's reads are sure to show a new instance.
const DELAY: Duration = Duration::from_mins(1);

/// What happens to one create.
#[derive(Clone, Copy)]
enum Fault {
    /// The instance is created, and the response is lost.
    LostResponse,
    /// The instance is created, and the operator cannot store its id.
    NotStored,
    /// No instance is created.
    Fails(ErrorClass),
}

struct Cloud {
    clock: SteppedClock,
    server: Arc<Server>,
    instances: Mutex<Vec<Instance>>,
    /// The attempt numbers of all creates that have arrived.
    attempts: Mutex<Vec<u32>>,
    /// What happens to the next creates, in their order.
    faults: Mutex<VecDeque<Fault>>,
    /// An instance that lists show as running, although it has ended.
    stale: Mutex<Option<Instance>>,
    limiter: Mutex<Option<RateLimiter>>,
    /// When deletes have arrived.
    deletes: Mutex<Vec<Duration>>,
    /// The state that a deleted instance shows.
    after_delete: Mutex<InstanceState>,
}

impl Cloud {
    /// The instances that reads show. A new one appears a second before [`DELAY`] has passed.
    fn visible(&self) -> Vec<Instance> {
        let lag = DELAY.saturating_sub(Duration::from_secs(1));
        let mut instances = self.instances.lock().clone();
        instances.retain(|instance| instance.created + lag <= self.clock.now());
        instances
    }

    fn end_all(&self, cause: GoneCause) {
        // This second makes the operator's cached list of instances expire before the next step.
        self.clock.advance(Duration::from_secs(1));
        for instance in &mut *self.instances.lock() {
            instance.state = InstanceState::Gone(cause);
        }
    }
}

#[async_trait]
impl Provider for Cloud {
    async fn create(&self, request: &InstanceRequest) -> Result<Created, Error> {
        let stored = self.server.read(&request.tags[names::TAG_NAME]);
        let stored = super::last(&stored).unwrap();
        assert_eq!(stored.number, request.attempt());
        assert!(stored.pending);
        self.attempts.lock().push(request.attempt());
        let fault = self.faults.lock().pop_front();
        if let Some(Fault::Fails(class)) = fault {
            return Err(Error::new(class, "no"));
        }
        let mut instances = self.instances.lock();
        let instance = Instance {
            id: format!("cloud://a/{}", instances.len()),
            name: request.name.clone(),
            tags: request.tags.clone(),
            created: self.clock.now(),
            state: InstanceState::Running,
            ip: Some("127.1.2.3".into()),
            port: None,
            zone: "a".into(),
        };
        instances.push(instance.clone());
        match fault {
            Some(Fault::LostResponse) => return Err(Error::new(ErrorClass::Transient, "reset")),
            Some(Fault::NotStored) => self.server.conflicts.store(1, Ordering::Relaxed),
            Some(Fault::Fails(_)) | None => {},
        }
        Ok(Created {
            instance,
            operation: None,
        })
    }

    async fn get(&self, id: &str) -> Result<Option<Instance>, Error> {
        Ok(self.visible().into_iter().find(|found| found.id == id))
    }

    async fn delete(&self, id: &str) -> Result<(), Error> {
        self.deletes.lock().push(self.clock.elapsed());
        let is_visible = self.get(id).await?.is_some();
        for instance in &mut *self.instances.lock() {
            if is_visible && instance.id == id {
                instance.state = *self.after_delete.lock();
            }
        }
        Ok(())
    }

    async fn list_all_zones(&self, tags: &Tags) -> Result<Listing, Error> {
        let mut instances = self.visible();
        instances.extend(self.stale.lock().take());
        instances.retain(|found| tags.iter().all(|(key, value)| found.tags[key] == *value));
        Ok(Listing {
            instances,
            ..Listing::default()
        })
    }

    async fn operation_error(&self, _: &str) -> Result<Option<Error>, Error> {
        Ok(None)
    }

    async fn check(&self) -> Result<(), Error> {
        Ok(())
    }

    fn has_unique_names(&self) -> bool {
        false
    }

    fn consistency_delay(&self) -> Duration {
        DELAY
    }
}

/// An operator with a fake cloud, a fake API server, and Proxies with these `names`.
struct Test {
    cloud: Arc<Cloud>,
    client: Client,
    ctx: Arc<Context>,
    cache: reflector::store::Writer<Proxy>,
    names: &'static [&'static str],
}

impl Test {
    async fn new(names: &'static [&'static str], faults: &[Fault]) -> Self {
        let server = Arc::new(Server::default());
        for name in names {
            server.put(&new_proxy(name));
        }
        let client = serve(Arc::clone(&server)).await;
        let cloud = Arc::new(Cloud {
            clock: SteppedClock::default(),
            server,
            instances: Mutex::default(),
            attempts: Mutex::default(),
            faults: Mutex::new(faults.iter().copied().collect()),
            stale: Mutex::default(),
            limiter: Mutex::default(),
            deletes: Mutex::default(),
            after_delete: Mutex::new(InstanceState::Gone(GoneCause::Other)),
        });
        let cache = reflector::store::Writer::default();
        Self {
            ctx: start(&client, &cloud, &cache),
            cloud,
            client,
            cache,
            names,
        }
    }

    fn restart(&mut self) {
        self.ctx = start(&self.client, &self.cloud, &self.cache);
    }

    /// The first Proxy, as the API server has it.
    fn proxy(&self) -> Arc<Proxy> {
        self.cloud.server.read(self.names[0])
    }

    /// The attempt number of each create that the cloud has received, in their order.
    fn attempts(&self) -> Vec<u32> {
        self.cloud.attempts.lock().clone()
    }

    /// Lets five seconds pass, and runs a pass over each Proxy.
    async fn step(&mut self) {
        self.cloud.clock.advance(Duration::from_secs(5));
        for name in self.names {
            let proxy = self.cloud.server.read(name);
            let event = watcher::Event::Apply(Proxy::clone(&proxy));
            self.cache.apply_watcher_event(&event);
            let _repeated_in_the_next_step = reconcile(proxy, Arc::clone(&self.ctx)).await;
        }
    }

    async fn run_until(&mut self, is_reached: impl Fn(&Self) -> bool) {
        for _ in 0..200 {
            self.step().await;
            if is_reached(self) {
                return;
            }
        }
        panic!("{:#?}", self.proxy().status);
    }

    /// Whether every Proxy has an address.
    fn all_run(&self) -> bool {
        let runs = |name: &&str| self.cloud.server.read(name).endpoint().is_some();
        self.names.iter().all(runs)
    }
}

fn start(
    client: &Client,
    cloud: &Arc<Cloud>,
    cache: &reflector::store::Writer<Proxy>,
) -> Arc<Context> {
    let limiter = cloud.limiter.lock().clone();
    let (pools, _) = reflector::store();
    let provider = wrap(Arc::<Cloud>::clone(cloud), &cloud.clock, limiter);
    start_on(client, &cloud.clock, provider, cache.as_reader(), pools)
}

/// The cloud creates the instance, but the operator does not learn or store its ID. The stored
/// attempt makes it wait until the instance appears, even after a restart, so it sends one create.
#[tokio::test]
async fn a_create_whose_result_is_unknown_makes_no_second_instance() {
    for fault in [Fault::LostResponse, Fault::NotStored] {
        for restarts in [false, true] {
            let mut test = Test::new(&["p"], &[fault]).await;
            test.run_until(|test| !test.attempts().is_empty()).await;
            if restarts {
                test.restart();
            }
            test.run_until(Test::all_run).await;
            assert_eq!(test.attempts(), [1]);
            assert!(!super::is_pending(&test.proxy()));
        }
    }
}

/// The first create makes no instance, so it is repeated after the delay, as the same attempt. The
/// response to the repeat is lost. The operator waits anew and finds the instance, so no third follows.
#[tokio::test]
async fn a_create_that_never_arrived_is_repeated_with_its_number_and_waited_for_again() {
    let faults = [Fault::Fails(ErrorClass::Transient), Fault::LostResponse];
    let mut test = Test::new(&["p"], &faults).await;
    test.run_until(Test::all_run).await;
    assert_eq!(test.attempts(), [1, 1]);
}

/// A refusal proves that there is no instance to wait for.
#[tokio::test]
async fn after_a_refusal_the_next_attempt_follows_without_the_delay() {
    let mut test = Test::new(&["p"], &[Fault::Fails(ErrorClass::AlreadyExists)]).await;
    test.run_until(|test| test.attempts() == [1]).await;
    let refused_at = test.cloud.clock.elapsed();
    test.run_until(|test| test.attempts() == [1, 2]).await;
    assert!(test.cloud.clock.elapsed() < refused_at + DELAY);
}

#[tokio::test]
async fn a_create_that_waits_for_the_rate_limit_stores_no_attempt() {
    // The rate limit below allows a burst of ten creates, so the eleventh Proxy, `p`, has to wait.
    let names = &["a", "b", "c", "d", "e", "f", "g", "h", "i", "j", "p"];
    let mut test = Test::new(names, &[]).await;
    let limits = Limits {
        calls: None,
        creates: Rate::new(70, Duration::from_hours(1), 10),
    };
    let limiter = RateLimiter::new("account", limits, Arc::new(test.cloud.clock.clone()));
    *test.cloud.limiter.lock() = Some(limiter);
    test.restart();
    for _ in 0..5 {
        test.step().await;
    }
    assert_eq!(test.attempts(), [1; 10]);
    assert_eq!(super::last(&test.cloud.server.read("p")), None);
    test.run_until(Test::all_run).await;
    assert_eq!(test.attempts(), [1; 11]);
}

/// The first instance ends, and the response to the create of the second is lost. A list then shows
/// the first one again. It has the number 1, so attempt 2 stays pending, and no third create is sent.
#[tokio::test]
async fn an_old_instance_in_a_stale_list_does_not_end_a_pending_attempt() {
    let mut test = Test::new(&["p"], &[]).await;
    test.run_until(Test::all_run).await;
    let old = test.cloud.visible().pop();
    test.cloud.end_all(GoneCause::Other);
    test.cloud.faults.lock().push_back(Fault::LostResponse);
    test.run_until(|test| test.attempts() == [1, 2]).await;
    *test.cloud.stale.lock() = old;
    test.run_until(Test::all_run).await;
    assert_eq!(test.attempts(), [1, 2]);
}

#[tokio::test]
async fn a_proxy_that_is_deleted_before_its_instance_shows_leaves_nothing() {
    for faults in [&[][..], &[Fault::LostResponse]] {
        let mut test = Test::new(&["p"], faults).await;
        test.run_until(|test| !test.attempts().is_empty()).await;
        let mut proxy = Proxy::clone(&test.proxy());
        proxy.metadata.deletion_timestamp = Some(c::api_time(test.cloud.clock.now()));
        test.cloud.server.put(&proxy);
        test.run_until(|test| test.proxy().finalizers().is_empty())
            .await;
        let instances = test.cloud.instances.lock();
        let states: Vec<_> = instances.iter().map(|instance| instance.state).collect();
        assert_eq!(states, [InstanceState::Gone(GoneCause::Other)]);
        assert!(
            test.cloud.deletes.lock().len() <= 2,
            "one before it shows, and one after"
        );
    }
}

/// The cloud takes back all four instances. Unlike deletions by somebody else, that does not stop
/// creates, so each Proxy sends its second attempt in the next pass.
#[tokio::test]
async fn reclaimed_instances_are_replaced_at_once_and_are_no_mass_deletion() {
    let mut test = Test::new(&["a", "b", "c", "d"], &[]).await;
    test.run_until(Test::all_run).await;
    test.cloud.end_all(GoneCause::Reclaimed);
    test.step().await;
    let proxy = test.proxy();
    let provisioned = proxy.condition(c::PROVISIONED).unwrap();
    assert_eq!(provisioned.reason, c::REASON_PREEMPTED);
    test.step().await;
    assert_eq!(test.attempts(), [1, 1, 1, 1, 2, 2, 2, 2]);
}

/// All four instances vanish. The first step notices that, and the second withholds the new creates.
#[tokio::test]
async fn instances_that_somebody_deleted_are_a_mass_deletion() {
    let mut test = Test::new(&["a", "b", "c", "d"], &[]).await;
    test.run_until(Test::all_run).await;
    test.cloud.end_all(GoneCause::Other);
    test.step().await;
    test.step().await;
    let proxy = test.proxy();
    let withheld = proxy.condition(c::WITHHELD).unwrap();
    assert_eq!(withheld.reason, c::REASON_MASS_EXTERNAL_DELETION);
    assert!(withheld.message.contains("another account"));
}

/// Changes the port of a running Proxy, and returns when the cloud has accepted the delete of its instance.
async fn replacing(after_delete: InstanceState) -> Test {
    let mut test = Test::new(&["p"], &[]).await;
    test.run_until(Test::all_run).await;
    *test.cloud.after_delete.lock() = after_delete;
    let mut proxy = Proxy::clone(&test.proxy());
    proxy.spec.port = 3200;
    proxy.spec.drain_timeout_seconds = 0;
    test.cloud.server.put(&proxy);
    test.run_until(|test| !test.cloud.deletes.lock().is_empty())
        .await;
    test
}

#[tokio::test]
async fn an_accepted_delete_is_repeated_only_after_a_minute() {
    let mut test = replacing(InstanceState::Running).await;
    test.run_until(|test| test.cloud.deletes.lock().len() == 2)
        .await;
    let deletes = test.cloud.deletes.lock();
    assert_eq!(deletes[1], deletes[0] + Duration::from_mins(1));
}

/// The cloud has accepted the delete, but shows the instance as stopped or running. The operator
/// remembers its delete, so the replacement goes on although the spec matches the instance again.
#[tokio::test]
async fn an_instance_that_is_being_deleted_is_neither_preempted_nor_used_again() {
    for shown in [InstanceState::Stopped, InstanceState::Running] {
        let mut test = replacing(shown).await;
        let mut reverted = Proxy::clone(&test.proxy());
        // The spec gets its original port back while the instance is being deleted.
        reverted.spec.port = 3128;
        test.cloud.server.put(&reverted);
        test.step().await;
        let proxy = test.proxy();
        assert_eq!(
            proxy.condition(c::PROVISIONED).unwrap().reason,
            c::REASON_REPLACING
        );
        assert_eq!(proxy.endpoint(), None);
    }
}
