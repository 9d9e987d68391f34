//! The tests that every provider must pass, and the traits of the fixtures that run them. They call the cloud only through the
//! trait `Provider`.
//!
//! An *operation* is the work that a cloud does after it has accepted a create, and which may still fail. A *script* tells a
//! fake cloud which faults and delays it has.
//!
//! provider_contract.rs calls each test with a new fixture. Clouds differ, so a test takes what it expects from the
//! constants of [`Fixture`].

use std::error::Error as _;
use std::sync::Arc;
use std::time::Duration;

use crawl_api::names;
use crawl_api::proxy::Placement;
use prometheus::Registry;
use providers::{
    GoneCause, Instance, InstanceRequest, InstanceState, Provider, Providers, ProvidersFile,
    RequestMetrics, Tags,
};
use runtime_kit::{Classify, ErrorClass, SystemClock};
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::support::fake_cloud::FakeCloud;
use crate::support::wait_for;

/// A fault that a cloud has once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum InjectedFault {
    /// A create succeeds, but its reply is lost.
    LostReply,
    /// A create hangs and is not carried out.
    CreateHangs,
    /// A create is accepted, but its operation has a quota error.
    QuotaInOperation,
    /// A create is accepted, but its operation says that the zone has no capacity.
    StockoutInOperation,
    /// A create is refused with a quota error.
    QuotaAtOnce,
    /// A read is refused.
    Read(RefusedCall),
}

/// Why a cloud refuses a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RefusedCall {
    Invalid,
    Unauthenticated,
    Forbidden,
    Quota,
    RateLimited,
    Unavailable,
}

/// A cloud, and the provider under test.
pub(crate) trait Fixture: Sized {
    /// The configured zones.
    const ZONES: [&'static str; 2];
    /// True if the cloud has spot instances.
    const HAS_SPOT: bool = true;
    /// True if the cloud deletes a spot instance that it takes back, and does not just stop it.
    const RECLAIMS_SPOT: bool = false;
    /// True if the cloud refuses a second instance with the same name.
    const UNIQUE_NAMES: bool = true;
    /// True if the cloud recognises a repeated create, by the name or by a token, even while its
    /// reads do not show the instance.
    const IDEMPOTENT_CREATE: bool = true;
    /// True if an instance shows that it is being deleted.
    const SHOWS_STOPPING: bool = true;
    /// True if the error about a used-up quota names a zone.
    const QUOTA_NAMES_ZONE: bool = true;
    /// The class of the error of an operation that fails for lack of quota or capacity.
    const FAILED_OPERATION_CLASS: ErrorClass = ErrorClass::Quota;
    /// The ways in which the cloud refuses a read. The last one makes the account pause.
    const REFUSED_READS: &'static [RefusedCall] = &[
        RefusedCall::Invalid,
        RefusedCall::Unauthenticated,
        RefusedCall::Forbidden,
        RefusedCall::Quota,
        RefusedCall::Unavailable,
        RefusedCall::RateLimited,
    ];

    async fn start() -> Self;
    fn provider(&self) -> &dyn Provider;
    async fn inject(&self, fault: InjectedFault);
    /// Stops an instance as the cloud does with spot instances, or as a user does.
    async fn stop(&self, instance: &Instance);
    /// Counts all instances, including deleted ones.
    async fn count_created(&self) -> usize;
    /// Counts all creates that the cloud has received, including failed ones.
    async fn count_received_creates(&self) -> usize;
    /// Checks the cloud at the end of a test.
    async fn finish(self);

    async fn create(&self, name: &str) -> Instance {
        let created = self.provider().create(&request(name)).await;
        created.unwrap().instance
    }
}

/// A fixture with a fake cloud, which runs scripts.
pub(crate) trait FakeFixture: Fixture {
    /// Starts the fake cloud with these flags.
    async fn with_flags(flags: &[&str]) -> Self;
    fn fake(&self) -> &FakeCloud;
    /// Builds another provider for the same account.
    async fn build_provider(&self) -> Arc<dyn Provider>;
}

/// Returns a script with which the next read fails.
pub(crate) fn refuse_read(status: u16, reason: &str) -> Value {
    let fault = json!({
        "type": "refuse", "status": status, "reason": reason, "message": "no",
        "retryAfter": (status == 429).then_some("2"),
    });
    json!({"faults": [{"op": "get", "times": 1, "fault": fault}]})
}

/// Returns a script with which the next create hangs.
pub(crate) fn hang_create() -> Value {
    json!({"faults": [{"op": "create", "times": 1, "fault": {"type": "hang"}}]})
}

/// Builds the provider `under-test` as the operator does.
pub(crate) async fn build(text: &str) -> Result<Arc<dyn Provider>, String> {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("providers.yaml");
    std::fs::write(&path, text).unwrap();
    let config = ProvidersFile::read(&path).unwrap();
    let requests = RequestMetrics::register(&Registry::new()).unwrap();
    let clock = SystemClock::shared();
    let providers = Providers::build(&config, &requests, &clock)
        .await
        .map_err(|error| runtime_kit::chain(&error).to_string())?;
    let provider = Arc::clone(providers.get("under-test").unwrap());
    Ok(provider)
}

pub(crate) fn tags(cluster: &str, uid: &str) -> Tags {
    Tags::from([
        (names::TAG_CLUSTER.into(), cluster.into()),
        (names::TAG_PROXY_UID.into(), uid.into()),
    ])
}

/// The tag of all instances of the test's cluster.
pub(crate) fn cluster_tag() -> Tags {
    Tags::from([(names::TAG_CLUSTER.into(), "cluster-1".into())])
}

/// The request for the Proxy with the UID `uid-NAME` in the cluster `cluster-1`. Equal names give equal requests.
pub(crate) fn request(name: &str) -> InstanceRequest {
    InstanceRequest {
        name: name.into(),
        placement: Placement::default(),
        cloud_init: Some("#cloud-config\npackages: [squid]\n".into()),
        port: 3128,
        auth: None,
        allowed_cidrs: Vec::new(),
        built_in_template: None,
        tags: tags("cluster-1", &format!("uid-{name}")),
    }
}

/// The request for the same Proxy after earlier creates have ended. Where names can repeat, a tag tells the attempts apart.
pub(crate) fn later_attempt<F: Fixture>(name: &str, attempt: u32) -> InstanceRequest {
    let mut request = request(name);
    if !F::UNIQUE_NAMES {
        let number = attempt.to_string();
        request.tags.insert(names::TAG_ATTEMPT.into(), number);
    }
    request
}

pub(crate) fn request_in(name: &str, zone: &str) -> InstanceRequest {
    let mut request = request(name);
    request.placement.zone = Some(zone.into());
    request
}

pub(crate) async fn wait_until_running(provider: &dyn Provider, id: &str) -> Instance {
    wait_for("the instance to run", async || {
        let instance = provider.get(id).await.unwrap()?;
        (instance.state == InstanceState::Running).then_some(instance)
    })
    .await
}

pub(crate) async fn wait_until_deleted(provider: &dyn Provider, id: &str) {
    wait_for("the instance to be deleted", async || {
        is_gone(provider, id).await.then_some(())
    })
    .await;
}

async fn is_gone(provider: &dyn Provider, id: &str) -> bool {
    let found = provider.get(id).await.unwrap();
    found.is_none_or(|found| matches!(found.state, InstanceState::Gone(_)))
}

/// Sends a create, and cancels it when the cloud has received it.
pub(crate) async fn cancel_create<F: Fixture>(fixture: &F, request: &InstanceRequest) {
    let before = fixture.count_received_creates().await;
    let received = wait_for("the create to reach the cloud", async || {
        (fixture.count_received_creates().await > before).then_some(())
    });
    tokio::select! {
        () = received => {},
        // On a busy machine, the create may succeed first.
        _answer = fixture.provider().create(request) => {},
    }
}

/// Returns a script with which reads do not show new instances.
pub(crate) fn hide_new_instances() -> Value {
    json!({"settings": {"readsLagMilliseconds": 3_600_000}})
}

pub(crate) async fn a_new_instance_has_all_requested_properties<F: Fixture>(fixture: &F) {
    let provider = fixture.provider();
    let [_, zone] = F::ZONES;
    assert_eq!(provider.has_unique_names(), F::UNIQUE_NAMES);
    let mut request = later_attempt::<F>("a", 7);
    request.placement.zone = Some(zone.into());
    let created = provider.create(&request).await.unwrap();
    assert_eq!(created.instance.name, "a");
    assert_eq!(created.instance.zone, zone);
    assert!(
        created.instance.id.contains(zone),
        "{}",
        created.instance.id
    );
    assert_eq!(created.instance.state, InstanceState::Provisioning);
    assert_eq!(created.instance.ip, None);
    assert_eq!(created.instance.proxy_uid(), Some("uid-a"));
    let running = wait_until_running(provider, &created.instance.id).await;
    assert!(running.ip.is_some());
    assert_eq!(running.zone, zone);
    for (tag, value) in &request.tags {
        assert_eq!(running.tags.get(tag), Some(value));
    }
    let difference = running.created.duration_since(created.instance.created);
    assert!(
        difference.unsigned_abs() < Duration::from_mins(1),
        "{difference}"
    );
}

pub(crate) async fn a_repeated_create_returns_the_same_instance<F: Fixture>(fixture: &F) {
    let provider = fixture.provider();
    let first = provider.create(&request("a")).await.unwrap().instance;
    let second = provider.create(&request("a")).await.unwrap().instance;
    assert_eq!(first.id, second.id);
    wait_until_running(provider, &first.id).await;
    let third = provider.create(&request("a")).await.unwrap().instance;
    assert_eq!(first.id, third.id);
    assert_eq!(fixture.count_created().await, 1);
}

pub(crate) async fn a_repeat_after_a_lost_reply_creates_no_second_instance<F: Fixture>(
    fixture: &F,
) {
    let provider = fixture.provider();
    fixture.inject(InjectedFault::LostReply).await;
    let lost = provider.create(&request("a")).await.unwrap_err();
    assert_eq!(lost.class(), ErrorClass::Transient);
    let created = provider.create(&request("a")).await.unwrap().instance;
    wait_until_running(provider, &created.id).await;
    let found = provider.list(&request("a").tags).await.unwrap();
    let ids: Vec<_> = found.iter().map(|instance| &instance.id).collect();
    assert_eq!(ids, [&created.id]);
    assert_eq!(fixture.count_created().await, 1);
}

pub(crate) async fn a_repeat_after_a_timeout_creates_no_second_instance<F: Fixture>(fixture: &F) {
    let provider = fixture.provider();
    fixture.inject(InjectedFault::CreateHangs).await;
    let request = request("a");
    cancel_create(fixture, &request).await;
    let created = provider.create(&request).await.unwrap().instance;
    wait_until_running(provider, &created.id).await;
    assert_eq!(fixture.count_created().await, 1);
}

/// Another Proxy, and a Proxy of another cluster, ask for a name that is in use. A cloud with unique names refuses both,
/// and any other cloud gives each an instance of its own.
pub(crate) async fn a_foreign_instance_with_the_same_name_is_never_adopted<F: Fixture>(
    fixture: &F,
) {
    let provider = fixture.provider();
    let first = provider.create(&request("a")).await.unwrap().instance;
    wait_until_running(provider, &first.id).await;
    for (cluster, uid) in [("cluster-1", "uid-b"), ("cluster-2", "uid-a")] {
        let mut other = request("a");
        other.tags = tags(cluster, uid);
        let created = provider.create(&other).await;
        if !F::UNIQUE_NAMES {
            assert_ne!(created.unwrap().instance.id, first.id);
            continue;
        }
        let error = created.unwrap_err();
        assert_eq!(error.class(), ErrorClass::Conflict);
        assert_eq!(error.reason(), "NameTaken");
        assert!(
            error.to_string().contains("not created for this Proxy"),
            "{error}"
        );
        assert!(error.source().is_some());
    }
    let instances = if F::UNIQUE_NAMES { 1 } else { 3 };
    assert_eq!(fixture.count_created().await, instances);
}

pub(crate) async fn deleting_an_instance_twice_succeeds<F: Fixture>(fixture: &F) {
    let provider = fixture.provider();
    let id = provider.create(&request("a")).await.unwrap().instance.id;
    wait_until_running(provider, &id).await;
    provider.delete(&id).await.unwrap();
    match provider.get(&id).await.unwrap().map(|found| found.state) {
        None | Some(InstanceState::Stopping | InstanceState::Gone(GoneCause::Other)) => {},
        Some(state) => assert!(!F::SHOWS_STOPPING, "{state:?}"),
    }
    wait_until_deleted(provider, &id).await;
    provider.delete(&id).await.unwrap();
    assert_eq!(provider.list(&request("a").tags).await.unwrap(), []);
}

/// One Proxy gets three instances of the same name, one after the other. Their IDs must differ, so that a late call about
/// an old instance cannot reach the present one.
pub(crate) async fn a_replacement_has_another_id<F: Fixture>(fixture: &F) {
    let provider = fixture.provider();
    let mut ids = Vec::new();
    for attempt in 1..=3 {
        let request = later_attempt::<F>("a", attempt);
        let id = provider.create(&request).await.unwrap().instance.id;
        wait_until_running(provider, &id).await;
        assert!(!ids.contains(&id), "{id}");
        for old in &ids {
            assert!(is_gone(provider, old).await);
            provider.delete(old).await.unwrap();
        }
        // Deleting the old ID must not delete the new instance with the same name.
        wait_until_running(provider, &id).await;
        provider.delete(&id).await.unwrap();
        wait_until_deleted(provider, &id).await;
        ids.push(id);
    }
    assert_eq!(fixture.count_created().await, 3);
}

/// Lists the instances with these tags, each as `NAME in ZONE`, sorted.
async fn list_with_zones(provider: &dyn Provider, tags: &Tags) -> Vec<String> {
    let instances = provider.list(tags).await.unwrap();
    let mut found: Vec<_> = instances
        .iter()
        .map(|instance| format!("{} in {}", instance.name, instance.zone))
        .collect();
    found.sort();
    found
}

pub(crate) async fn a_list_has_all_zones_and_matches_all_tags<F: Fixture>(fixture: &F) {
    let provider = fixture.provider();
    let [first, second] = F::ZONES;
    for (name, zone) in [("a", first), ("b", second), ("c", first)] {
        provider.create(&request_in(name, zone)).await.unwrap();
    }
    let mut foreign = request_in("d", first);
    foreign.tags = tags("cluster-2", "uid-a");
    provider.create(&foreign).await.unwrap();
    let all = [
        format!("a in {first}"),
        format!("b in {second}"),
        format!("c in {first}"),
    ];
    assert_eq!(list_with_zones(provider, &cluster_tag()).await, all);
    assert_eq!(
        list_with_zones(provider, &request("a").tags).await,
        [format!("a in {first}")]
    );
    let of_unknown_cluster = list_with_zones(provider, &tags("cluster-3", "uid-a")).await;
    assert!(of_unknown_cluster.is_empty(), "{of_unknown_cluster:?}");
    let listing = provider.list_all_zones(&cluster_tag()).await.unwrap();
    assert!(
        listing.unreadable_zones.is_empty(),
        "{:?}",
        listing.unreadable_zones
    );
}

pub(crate) async fn a_quota_error_in_the_operation_is_reported_and_the_next_create_succeeds<
    F: Fixture,
>(
    fixture: &F,
) {
    let provider = fixture.provider();
    check_failed_operation(fixture, InjectedFault::QuotaInOperation).await;
    let request = later_attempt::<F>("a", 2);
    let created = provider.create(&request).await.unwrap().instance;
    wait_until_running(provider, &created.id).await;
    assert_eq!(fixture.count_created().await, 1);
}

pub(crate) async fn a_capacity_error_in_the_operation_is_reported<F: Fixture>(fixture: &F) {
    check_failed_operation(fixture, InjectedFault::StockoutInOperation).await;
}

/// Lets the operation of a create fail with `fault`. Checks its error, and that no instance remains.
async fn check_failed_operation<F: Fixture>(fixture: &F, fault: InjectedFault) {
    let provider = fixture.provider();
    let [zone, _] = F::ZONES;
    fixture.inject(fault).await;
    let created = provider.create(&request_in("a", zone)).await.unwrap();
    let operation = created.operation.unwrap();
    let error = wait_for("the operation to fail", async || {
        provider.operation_error(&operation).await.unwrap()
    })
    .await;
    assert_eq!(error.class(), F::FAILED_OPERATION_CLASS);
    // Only a cloud that tells why an operation has failed can name a zone or a remedy.
    let tells_cause = F::FAILED_OPERATION_CLASS == ErrorClass::Quota;
    let is_stockout = fault == InjectedFault::StockoutInOperation;
    let text = error.to_string();
    let has_remedy = text.contains("is out of stock in");
    assert_eq!(error.reason() == "OutOfStock", tells_cause && is_stockout);
    if !tells_cause {
        assert_eq!(error.exhausted_zone(), None);
        assert!(!has_remedy, "{text}");
    } else if is_stockout {
        assert_eq!(error.exhausted_zone(), Some(zone));
        assert!(has_remedy, "{text}");
    } else {
        assert_eq!(error.exhausted_zone(), F::QUOTA_NAMES_ZONE.then_some(zone));
        assert!(!has_remedy, "{text}");
    }
    wait_until_deleted(provider, &created.instance.id).await;
}

pub(crate) async fn a_quota_error_of_a_create_names_the_zone<F: Fixture>(fixture: &F) {
    let provider = fixture.provider();
    let [_, zone] = F::ZONES;
    fixture.inject(InjectedFault::QuotaAtOnce).await;
    let error = provider.create(&request_in("a", zone)).await.unwrap_err();
    assert_eq!(error.class(), ErrorClass::Quota);
    assert_eq!(error.reason(), "QuotaExceeded");
    assert_eq!(error.exhausted_zone(), F::QUOTA_NAMES_ZONE.then_some(zone));
    provider.create(&request_in("a", zone)).await.unwrap();
    assert_eq!(fixture.count_created().await, 1);
}

pub(crate) async fn successful_and_unknown_operations_have_no_error<F: Fixture>(fixture: &F) {
    let provider = fixture.provider();
    let created = provider.create(&request("a")).await.unwrap();
    let operation = created.operation.unwrap();
    assert!(
        provider
            .operation_error(&operation)
            .await
            .unwrap()
            .is_none()
    );
    wait_until_running(provider, &created.instance.id).await;
    assert!(
        provider
            .operation_error(&operation)
            .await
            .unwrap()
            .is_none()
    );
    let unknown = format!("{operation}0");
    assert!(provider.operation_error(&unknown).await.unwrap().is_none());
}

pub(crate) async fn every_error_has_its_class_and_source<F: Fixture>(fixture: &F) {
    let provider = fixture.provider();
    let id = provider.create(&request("a")).await.unwrap().instance.id;
    wait_until_running(provider, &id).await;
    for &refusal in F::REFUSED_READS {
        let (class, reason) = match refusal {
            RefusedCall::Invalid => (ErrorClass::Invalid, "InvalidSpec"),
            RefusedCall::Unauthenticated => (ErrorClass::Unauthenticated, "CredentialsRejected"),
            RefusedCall::Forbidden => (ErrorClass::Forbidden, "Forbidden"),
            RefusedCall::Quota => (ErrorClass::Quota, "QuotaExceeded"),
            RefusedCall::Unavailable => (ErrorClass::Transient, "ProviderError"),
            RefusedCall::RateLimited => (ErrorClass::RateLimited, "RateLimited"),
        };
        fixture.inject(InjectedFault::Read(refusal)).await;
        let error = provider.get(&id).await.unwrap_err();
        assert_eq!(error.class(), class, "{refusal:?}");
        assert_eq!(error.reason(), reason, "{refusal:?}");
        assert!(error.source().is_some(), "{refusal:?}: {error}");
    }
}

/// After a read was refused for the rate limit, the whole account pauses. The provider must refuse the next call itself,
/// unless the pause is already over.
pub(crate) async fn retry_after_is_respected<F: Fixture>(fixture: &F) {
    let provider = fixture.provider();
    fixture
        .inject(InjectedFault::Read(RefusedCall::RateLimited))
        .await;
    let id = provider.create(&request("a")).await.unwrap().instance.id;
    let retry_after = provider.get(&id).await.unwrap_err().retry_after().unwrap();
    let started = Instant::now();
    assert!(retry_after > Duration::ZERO);
    match provider.create(&request("b")).await {
        Err(error) => {
            assert_eq!(error.class(), ErrorClass::RateLimited);
            assert!(error.retry_after().unwrap() <= retry_after);
            assert_eq!(fixture.count_created().await, 1);
        },
        Ok(_) => assert!(
            started.elapsed() >= retry_after,
            "the cloud was called too early"
        ),
    }
}

pub(crate) async fn a_stopped_instance_is_reported_until_it_is_deleted<F: Fixture>(fixture: &F) {
    let provider = fixture.provider();
    let mut request = request("a");
    request.placement.spot = F::HAS_SPOT;
    let id = provider.create(&request).await.unwrap().instance.id;
    let running = wait_until_running(provider, &id).await;
    fixture.stop(&running).await;
    let wanted = if F::RECLAIMS_SPOT {
        InstanceState::Gone(GoneCause::Reclaimed)
    } else {
        InstanceState::Stopped
    };
    wait_for("the instance to be stopped", async || {
        let state = provider.get(&id).await.unwrap()?.state;
        if F::RECLAIMS_SPOT {
            // The operator would take that for a deletion by somebody else.
            assert_ne!(state, InstanceState::Stopping);
        }
        (state == wanted).then_some(())
    })
    .await;
    provider.delete(&id).await.unwrap();
    wait_until_deleted(provider, &id).await;
}

pub(crate) async fn a_check_reports_whether_the_account_works<F: Fixture>(fixture: &F) {
    fixture.provider().check().await.unwrap();
    assert_eq!(fixture.count_created().await, 0);
}

pub(crate) async fn an_id_of_another_cloud_is_refused<F: Fixture>(fixture: &F) {
    let provider = fixture.provider();
    for id in ["", "17", "azure:///eu-1/17"] {
        assert_eq!(
            provider.get(id).await.unwrap_err().class(),
            ErrorClass::Invalid,
            "{id:?}"
        );
        assert_eq!(
            provider.delete(id).await.unwrap_err().class(),
            ErrorClass::Invalid,
            "{id:?}"
        );
    }
}

pub(crate) async fn two_instances_with_the_same_address_are_different<F: FakeFixture>(fixture: &F) {
    let provider = fixture.provider();
    fixture.fake().run_script("reused-address").await;
    let first = provider.create(&request("a")).await.unwrap().instance;
    let first = wait_until_running(provider, &first.id).await;
    provider.delete(&first.id).await.unwrap();
    wait_until_deleted(provider, &first.id).await;
    let second = provider.create(&request("b")).await.unwrap().instance;
    let second = wait_until_running(provider, &second.id).await;
    assert_eq!(second.ip, first.ip);
    assert_ne!(second.id, first.id);
    assert_eq!(second.proxy_uid(), Some("uid-b"));
    assert!(is_gone(provider, &first.id).await);
}

/// A load balancer may answer 404, too.
pub(crate) async fn a_404_page_does_not_mean_that_an_instance_is_deleted<F: FakeFixture>(
    fixture: &F,
) {
    let id = fixture.create("a").await.id;
    let page = json!({"faults": [{"fault": {"type": "page", "status": 404}}]});
    fixture.fake().apply(page).await;
    let read = fixture.provider().get(&id).await.unwrap_err();
    assert_eq!(read.class(), ErrorClass::Transient);
    let deleted = fixture.provider().delete(&id).await.unwrap_err();
    assert_eq!(deleted.class(), ErrorClass::Transient);
}

/// The cloud is slow, and the caller gives up on a create and repeats it. The cloud receives both, and must make one
/// instance.
pub(crate) async fn a_request_that_arrives_late_creates_no_second_instance<F: FakeFixture>(
    fixture: &F,
) {
    fixture.fake().run_script("slow").await;
    let request = request("a");
    cancel_create(fixture, &request).await;
    let created = fixture.provider().create(&request).await.unwrap();
    wait_for("both requests to arrive", async || {
        (fixture.count_received_creates().await == 2).then_some(())
    })
    .await;
    let found = fixture.provider().list(&request.tags).await.unwrap();
    assert_eq!(found.len(), 1);
    assert_eq!(found[0].id, created.instance.id);
    assert_eq!(fixture.count_created().await, 1);
}

pub(crate) async fn concurrent_creates_create_one_instance<F: FakeFixture>(fixture: &F) {
    let (first, second) = tokio::join!(fixture.create("a"), fixture.create("a"));
    assert_eq!(first.id, second.id);
    assert_eq!(fixture.count_created().await, 1);
}

/// Either the cloud recognises the repeated create, or the operator has to wait for the provider's
/// `consistency_delay` first.
pub(crate) async fn the_instance_of_a_lost_reply_is_found_although_reads_lag<F: FakeFixture>(
    fixture: &F,
) {
    let provider = fixture.provider();
    let request = later_attempt::<F>("a", 1);
    fixture.inject(InjectedFault::LostReply).await;
    let lost = provider.create(&request).await.unwrap_err();
    assert_eq!(lost.class(), ErrorClass::Transient);
    fixture.fake().apply(hide_new_instances()).await;
    let restarted = fixture.build_provider().await;
    assert_eq!(restarted.list(&request.tags).await.unwrap(), []);
    if !F::UNIQUE_NAMES {
        assert!(!restarted.consistency_delay().is_zero());
    }
    if F::IDEMPOTENT_CREATE {
        // The repeated create may fail while the instance is hidden, but it must not create another.
        let repeated = restarted.create(&request).await;
        if let Err(error) = repeated {
            assert_eq!(error.class(), ErrorClass::Transient);
        }
    }
    // Without settings, reads no longer lag.
    fixture.fake().apply(json!({"settings": {}})).await;
    let found = restarted.list(&request.tags).await.unwrap();
    let attempts: Vec<_> = found.iter().map(Instance::attempt).collect();
    assert_eq!(attempts, [request.attempt()]);
    assert_eq!(fixture.count_created().await, 1);
}

/// Only after an error of the class `Transient` does the operator look for an instance that the
/// create may have made.
pub(crate) async fn a_create_that_may_have_succeeded_is_transient<F: FakeFixture>(fixture: &F) {
    for fault in [
        json!({"type": "drop"}),
        json!({"type": "page", "status": 200}),
        json!({"type": "page", "status": 504}),
        json!({"type": "refuse", "status": 500, "reason": "unheardOf", "message": "no"}),
    ] {
        let script = json!({"faults": [{"op": "create", "times": 1, "fault": fault}]});
        fixture.fake().apply(script).await;
        let error = fixture.provider().create(&request("a")).await.unwrap_err();
        assert_eq!(error.class(), ErrorClass::Transient, "{fault}");
    }
}

pub(crate) async fn a_list_is_read_to_its_last_page<F: FakeFixture>(fixture: &F) {
    fixture.fake().run_script("pages").await;
    for name in ["a", "b", "c", "d", "e"] {
        fixture.create(name).await;
    }
    let mut foreign = request("f");
    foreign.tags = tags("cluster-2", "uid-f");
    fixture.provider().create(&foreign).await.unwrap();
    let found = fixture.provider().list(&cluster_tag()).await.unwrap();
    let names: Vec<_> = found
        .iter()
        .map(|instance| instance.name.as_str())
        .collect();
    assert_eq!(names, ["a", "b", "c", "d", "e"]);
}

pub(crate) async fn an_instance_survives_a_restart_of_the_operator<F: FakeFixture>(fixture: &F) {
    let id = fixture.create("a").await.id;
    let restarted = fixture.build_provider().await;
    let found = restarted.list(&request("a").tags).await.unwrap();
    assert_eq!(found[0].id, id);
    let repeated = restarted.create(&request("a")).await.unwrap().instance;
    assert_eq!(repeated.id, id);
    assert_eq!(fixture.count_created().await, 1);
}

/// With `--proxy-port`, the fake runs a proxy for each instance. The given fixture lacks that flag, so the test starts its
/// own.
pub(crate) async fn an_instance_can_be_a_real_proxy<F: FakeFixture>(_: &F) {
    let fixture = F::with_flags(&["--proxy-port", "3128"]).await;
    let id = fixture.create("a").await.id;
    let running = wait_until_running(fixture.provider(), &id).await;
    let ip = running.ip.unwrap();
    let connect = async || tokio::net::TcpStream::connect((ip.as_str(), 3128)).await;
    wait_for("the proxy to listen", async || connect().await.ok()).await;
    fixture.provider().delete(&id).await.unwrap();
    wait_for("the proxy to stop", async || {
        connect().await.is_err().then_some(())
    })
    .await;
    fixture.finish().await;
}

/// Checks two delays that a fake can imitate, here of an hour each: a running instance does not listen yet, and a deleted
/// one is still visible. The given fixture runs no proxies, so the test starts its own.
pub(crate) async fn an_instance_runs_before_it_listens_and_stays_after_its_delete<
    F: FakeFixture,
>(
    _: &F,
) {
    let fixture = F::with_flags(&["--proxy-port", "3128"]).await;
    let settings = json!({"listenMilliseconds": [3_600_000], "stopMilliseconds": 3_600_000});
    fixture.fake().apply(json!({"settings": settings})).await;
    let id = fixture.create("a").await.id;
    let ip = wait_until_running(fixture.provider(), &id)
        .await
        .ip
        .unwrap();
    wait_for("a refused connection", async || {
        tokio::net::TcpStream::connect((ip.as_str(), 3128))
            .await
            .err()
    })
    .await;
    fixture.provider().delete(&id).await.unwrap();
    let state = fixture.provider().get(&id).await.unwrap().unwrap().state;
    if F::SHOWS_STOPPING {
        assert_ne!(state, InstanceState::Running);
    } else {
        assert_eq!(state, InstanceState::Running);
    }
    fixture.finish().await;
}
