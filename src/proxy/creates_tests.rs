//! Tests that the new members of a pool get their instances at a cloud that does not create them
//! all at the first attempt, and that `limits.createsPerHour` counts each instance once. The tests
//! run real *passes*, which are reconciliations of one Proxy.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use async_trait::async_trait;
use crawl_api::conditions as c;
use crawl_api::pool::{PoolLimits, ProxyPool, ProxyPoolSpec, ProxyTemplate, TemplateMetadata};
use crawl_api::proxy::{Proxy, ProxySpec};
use kube::Resource;
use kube::runtime::{reflector, watcher};
use parking_lot::Mutex;
use prometheus::Registry;
use providers::{
    Created, Error as ProviderError, Instance, InstanceRequest, InstanceState, Limits, Listing,
    Middleware, Provider, Rate, RateLimiter, RequestMetrics, Tags,
};
use runtime_kit::{Clock, ErrorClass, SteppedClock};

use super::reconcile;
use super::steady_tests::{Server, new_proxy, serve, start_on, wrap};
use crate::brakes::allowance::Allowance;

/// A fake cloud that creates every instance, but may lose its responses.
struct Cloud {
    clock: SteppedClock,
    instances: Mutex<BTreeMap<String, Instance>>,
    /// How many of the next responses to creates are lost.
    responses_to_lose: Mutex<usize>,
    lists: Lists,
}

/// What the cloud answers when it is asked for its instances.
#[derive(Clone, Copy, PartialEq)]
enum Lists {
    Complete,
    Empty,
}

#[async_trait]
impl Provider for Cloud {
    async fn create(&self, request: &InstanceRequest) -> Result<Created, ProviderError> {
        let id = format!("cloud://a/{}", request.name);
        let new = || Instance {
            id: id.clone(),
            name: request.name.clone(),
            tags: request.tags.clone(),
            created: self.clock.now(),
            state: InstanceState::Running,
            ip: Some("127.1.2.3".into()),
            port: None,
            zone: "a".into(),
        };
        let mut instances = self.instances.lock();
        let instance = instances.entry(id.clone()).or_insert_with(new).clone();
        let mut to_lose = self.responses_to_lose.lock();
        if *to_lose > 0 {
            *to_lose -= 1;
            return Err(ProviderError::new(
                ErrorClass::Transient,
                "connection reset",
            ));
        }
        Ok(Created {
            instance,
            operation: None,
        })
    }

    async fn get(&self, id: &str) -> Result<Option<Instance>, ProviderError> {
        Ok(self.instances.lock().get(id).cloned())
    }

    async fn delete(&self, id: &str) -> Result<(), ProviderError> {
        panic!("{id}")
    }

    async fn list_all_zones(&self, tags: &Tags) -> Result<Listing, ProviderError> {
        let fits = |instance: &&Instance| {
            let has_tags = tags
                .iter()
                .all(|(key, value)| instance.tags.get(key) == Some(value));
            self.lists == Lists::Complete && has_tags
        };
        Ok(Listing {
            instances: self
                .instances
                .lock()
                .values()
                .filter(fits)
                .cloned()
                .collect(),
            unreadable_zones: Vec::new(),
            calls: 1,
        })
    }

    async fn operation_error(&self, _: &str) -> Result<Option<ProviderError>, ProviderError> {
        Ok(None)
    }

    async fn check(&self) -> Result<(), ProviderError> {
        Ok(())
    }
}

pub(super) fn pool(creates_per_hour: Option<u32>) -> ProxyPool {
    let template = ProxyTemplate {
        metadata: TemplateMetadata::default(),
        spec: ProxySpec::managed("local"),
    };
    let mut pool = ProxyPool::new("eu", ProxyPoolSpec::of(template));
    pool.spec.limits = Some(PoolLimits {
        creates_per_hour,
        ..PoolLimits::default()
    });
    pool.metadata.namespace = Some("fleet".into());
    pool.metadata.uid = Some("uid-of-pool".into());
    pool
}

/// The size and the limit of a pool, and how its cloud behaves.
struct Scenario {
    members: usize,
    creates_per_hour: Option<u32>,
    /// The rate limits of the cloud account.
    limits: Limits,
    responses_to_lose: usize,
    lists: Lists,
}

/// Creates the members and returns how many have a running instance after two minutes.
async fn running_after_two_minutes(scenario: Scenario) -> usize {
    let Scenario {
        members,
        creates_per_hour,
        limits,
        responses_to_lose,
        lists,
    } = scenario;
    let pool = pool(creates_per_hour);
    let clock = SteppedClock::default();
    let server = Arc::new(Server::default());
    let client = serve(Arc::clone(&server)).await;
    let cloud = Cloud {
        clock: clock.clone(),
        instances: Mutex::default(),
        responses_to_lose: Mutex::new(responses_to_lose),
        lists,
    };
    let shared: Arc<dyn Clock> = Arc::new(clock.clone());
    let provider = Middleware::new(
        "local".into(),
        Arc::new(cloud),
        RequestMetrics::register(&Registry::new()).unwrap(),
        Arc::clone(&shared),
        RateLimiter::new("account", limits, shared),
    );
    let (proxies, mut writer) = reflector::store();
    let (pools, mut pool_writer) = reflector::store();
    pool_writer.apply_watcher_event(&watcher::Event::Apply(pool.clone()));
    let ctx = start_on(&client, &clock, Arc::new(provider), proxies, pools);
    let names: Vec<_> = (0..members).map(|index| format!("eu-{index}")).collect();
    for name in &names {
        let mut proxy = new_proxy(name);
        proxy.metadata.owner_references = pool.controller_owner_ref(&()).map(|owner| vec![owner]);
        server.put(&proxy);
        writer.apply_watcher_event(&watcher::Event::Apply(proxy));
    }
    let runs = |proxy: &Proxy| {
        let provisioned = proxy.condition(c::PROVISIONED);
        provisioned.is_some_and(|condition| condition.status == "True")
    };
    for _ in 0..120 {
        clock.advance(Duration::from_secs(1));
        for name in &names {
            let proxy = server.read(name);
            if !runs(&proxy) {
                reconcile(proxy, Arc::clone(&ctx)).await.unwrap();
                let proxy = Proxy::clone(&server.read(name));
                writer.apply_watcher_event(&watcher::Event::Apply(proxy));
            }
        }
    }
    names.iter().filter(|name| runs(&server.read(name))).count()
}

/// The rate limit allows a burst of ten, so ten members are refused again and again. If these
/// refusals counted, they would use up the 60 creates of the hour before all members run.
#[tokio::test]
async fn creates_that_the_rate_limit_refused_do_not_count_for_creates_per_hour() {
    let limits = Limits {
        calls: None,
        creates: Rate::new(30, Duration::from_mins(1), u32::MAX),
    };
    let running = running_after_two_minutes(Scenario {
        members: 20,
        creates_per_hour: Some(60),
        limits,
        responses_to_lose: 0,
        lists: Lists::Complete,
    })
    .await;
    assert_eq!(running, 20);
}

/// More than three failed creates would slow the pool down to one create in five minutes. The
/// seven instances whose responses were lost are found in the list, so they do not count as failures.
#[tokio::test]
async fn a_create_whose_response_was_lost_does_not_count_as_failed() {
    let running = running_after_two_minutes(Scenario {
        members: 29,
        creates_per_hour: None,
        limits: Limits::default(),
        responses_to_lose: 7,
        lists: Lists::Complete,
    })
    .await;
    assert_eq!(running, 29);
}

/// The lists are empty, so three members repeat their creates. The limit has room for exactly five,
/// so all members run only if a repeat does not count again.
#[tokio::test]
async fn a_create_that_is_repeated_after_a_lost_response_counts_once() {
    let running = running_after_two_minutes(Scenario {
        members: 5,
        creates_per_hour: Some(5),
        limits: Limits::default(),
        responses_to_lose: 3,
        lists: Lists::Empty,
    })
    .await;
    assert_eq!(running, 5);
}

/// A fake cloud that has made no instance for an accepted create, and reports the lack of quota in
/// the create's operation.
struct CloudWithoutQuota;

#[async_trait]
impl Provider for CloudWithoutQuota {
    async fn create(&self, request: &InstanceRequest) -> Result<Created, ProviderError> {
        panic!("{request:?}")
    }

    async fn get(&self, _: &str) -> Result<Option<Instance>, ProviderError> {
        Ok(None)
    }

    async fn delete(&self, id: &str) -> Result<(), ProviderError> {
        panic!("{id}")
    }

    async fn list_all_zones(&self, _: &Tags) -> Result<Listing, ProviderError> {
        Ok(Listing::default())
    }

    async fn operation_error(&self, _: &str) -> Result<Option<ProviderError>, ProviderError> {
        Ok(Some(ProviderError::new(ErrorClass::Quota, "no quota")))
    }

    async fn check(&self) -> Result<(), ProviderError> {
        Ok(())
    }
}

/// A create that the cloud accepts and refuses later is subtracted from the count for
/// `createsPerHour`. If the pass that notices this is repeated, it must not subtract a second create.
#[tokio::test]
async fn after_a_status_conflict_a_create_that_failed_later_is_subtracted_once() {
    let clock = SteppedClock::default();
    let server = Arc::new(Server::default());
    let client = serve(Arc::clone(&server)).await;
    let pool = pool(Some(2));
    let (proxies, mut writer) = reflector::store();
    let (pools, mut pool_writer) = reflector::store();
    pool_writer.apply_watcher_event(&watcher::Event::Apply(pool.clone()));
    let member = |name: &str| {
        let mut proxy = new_proxy(name);
        proxy.metadata.owner_references = pool.controller_owner_ref(&()).map(|owner| vec![owner]);
        proxy
    };
    // The cloud has accepted the create of this member, but its operation reports a lack of quota.
    let mut refused = member("refused");
    let status = refused.status.get_or_insert_default();
    status.provider_id = Some("cloud://a/1".into());
    status.operation = Some("operation".into());
    let finalizer = crawl_api::names::FINALIZER_INSTANCE;
    refused.metadata.finalizers = Some(vec![finalizer.into()]);
    let hash = crawl_api::names::ANNOTATION_SPEC_HASH;
    refused.metadata.annotations = Some([(hash.to_owned(), "v1:other".to_owned())].into());
    server.put(&refused);
    writer.apply_watcher_event(&watcher::Event::Apply(refused.clone()));
    let provider = wrap(Arc::new(CloudWithoutQuota), &clock, None);
    let ctx = start_on(&client, &clock, provider, proxies, pools);

    // Returns the reason for which a create is withheld, if it is.
    let reserve = |proxy: &Proxy| {
        let cloud_init_failed = false;
        let reserved =
            ctx.allowances
                .try_reserve(proxy, Allowance::Create, cloud_init_failed, &clock);
        reserved.err().map(|withheld| withheld.reason)
    };
    // Two creates use up the pool's limit.
    for _ in 0..2 {
        assert_eq!(reserve(&refused), None);
        ctx.allowances.record_created(&refused);
    }
    let other = member("other");
    let another = member("another");
    // The first pass cannot write the status, and subtracts nothing.
    server.conflicts.store(1, Ordering::Relaxed);
    let pass = reconcile(server.read("refused"), Arc::clone(&ctx)).await;
    assert!(pass.is_err());
    assert_eq!(reserve(&other), Some(c::REASON_CREATE_LIMIT));
    // The repeated pass makes room for exactly one create.
    clock.advance(Duration::from_mins(1));
    reconcile(server.read("refused"), Arc::clone(&ctx))
        .await
        .unwrap();
    assert_eq!(reserve(&other), None);
    assert_eq!(reserve(&another), Some(c::REASON_CREATE_LIMIT));
}
