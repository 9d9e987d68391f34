//! Tests of pools: rolling updates and changes in place. [`FakeLeaseApi`] takes the place of
//! lease-apiserver.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crawl_api::pool::ProxyPool;
use crawl_api::proxy::Proxy;
use crawl_api::proxy_endpoint::{ProxyEndpoint, ProxyEndpointSpec, ProxyEndpointStatus};
use crawl_api::{conditions as c, names};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::api::{ListParams, Patch, PatchParams, PostParams};
use kube::{Api, ResourceExt};
use mock_cloud::faults::{Behaviour, FailWith, Fault};
use mock_cloud::model::Labels;
use mock_cloud::records::CreatedInstance;
use serde_json::{Value, json};

use crate::support::{
    Environment, cluster_with_custom_lease_api, create, deleted, patch, pool_spec, provider_id,
    ready, wait_until, zone_and_id,
};

/// Writes the ProxyEndpoints of a namespace. The test sets the number of leases.
struct FakeLeaseApi {
    active: Arc<Mutex<BTreeMap<String, i32>>>,
    task: tokio::task::JoinHandle<()>,
}

impl FakeLeaseApi {
    #[expect(clippy::print_stdout, reason = "shown when the test fails")]
    fn start(env: &Environment) -> Self {
        let endpoints: Api<ProxyEndpoint> = Api::namespaced(env.client.clone(), env.namespace);
        let active = Arc::<Mutex<BTreeMap<String, i32>>>::default();
        let proxies = env.proxies();
        let leases = Arc::clone(&active);
        let task = tokio::spawn(async move {
            loop {
                let active = leases.lock().unwrap().clone();
                if let Err(error) = write_endpoints(&proxies, &endpoints, &active).await {
                    println!("the fake lease API tries again: {error}");
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        });
        Self { active, task }
    }

    fn set_active_leases(&self, name: &str, count: i32) {
        self.active.lock().unwrap().insert(name.into(), count);
    }
}

impl Drop for FakeLeaseApi {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Creates and updates the ProxyEndpoints. The API server may answer 429 shortly after the CRD was
/// installed.
async fn write_endpoints(
    proxies: &Api<Proxy>,
    endpoints: &Api<ProxyEndpoint>,
    active: &BTreeMap<String, i32>,
) -> Result<(), kube::Error> {
    for proxy in proxies.list(&ListParams::default()).await? {
        let name = proxy.name_any();
        if endpoints.get_opt(&name).await?.is_none() {
            let proxy_uid = proxy.uid().unwrap();
            let mut view = ProxyEndpoint::new(&name, ProxyEndpointSpec { proxy_uid });
            view.metadata.labels = Some(proxy.labels().clone());
            endpoints.create(&PostParams::default(), &view).await?;
        }
        let status = ProxyEndpointStatus {
            accepting: proxy.accepts_leases().is_ok(),
            active: active.get(&name).copied().unwrap_or_default(),
            observed_proxy_resource_version: proxy.resource_version().unwrap(),
            ..ProxyEndpointStatus::default()
        };
        let patch = Patch::Merge(json!({"status": status}));
        let params = PatchParams::default();
        endpoints.patch_status(&name, &params, &patch).await?;
    }
    Ok(())
}

async fn env(namespace: &'static str) -> Environment {
    Environment::on(cluster_with_custom_lease_api().await, namespace).await
}

/// The pool `eu`, which may have one member more than `replicas` during an update.
fn pool(replicas: i32) -> ProxyPool {
    let mut spec = pool_spec(replicas);
    spec.strategy.max_surge = IntOrString::Int(1);
    ProxyPool::new("eu", spec)
}

async fn change_template(env: &Environment, spec: Value) {
    let change = json!({"spec": {"template": {"spec": spec}}});
    patch(&env.pools(), "eu", change).await;
}

/// Returns the pool when it has exactly `count` members, all updated and available.
fn has_members(count: i32) -> impl Fn(Option<&ProxyPool>) -> Option<ProxyPool> {
    move |pool| {
        let pool = pool?;
        let status = pool.status.as_ref()?;
        let counts = [
            status.replicas,
            status.updated_replicas,
            status.available_replicas,
        ];
        let seen = status.observed_generation == pool.metadata.generation;
        (seen && counts == [count; 3]).then(|| pool.clone())
    }
}

/// Returns the message of Progressing when it has this reason.
fn progressing(reason: &'static str) -> impl Fn(Option<&ProxyPool>) -> Option<String> {
    move |pool| {
        let status = pool?.status.as_ref()?;
        let condition = c::find(&status.conditions, c::PROGRESSING)?;
        (condition.reason == reason).then(|| condition.message.clone())
    }
}

/// Returns all members that are not being deleted.
async fn members(env: &Environment) -> Vec<Proxy> {
    let all = env.proxies().list(&ListParams::default()).await.unwrap();
    let stays = |proxy: &Proxy| proxy.metadata.deletion_timestamp.is_none();
    all.into_iter().filter(stays).collect()
}

async fn names_of(env: &Environment) -> BTreeSet<String> {
    members(env)
        .await
        .iter()
        .map(ResourceExt::name_any)
        .collect()
}

/// Returns the highest number of instances that existed at the same time.
async fn max_instances(env: &Environment) -> usize {
    let instances = env
        .cloud
        .client
        .created_instances(&Labels::new())
        .await
        .unwrap();
    // The number can only rise when an instance is created.
    let count_at = |time| {
        let exists = |instance: &&CreatedInstance| {
            let deleted_at = instance.deleted_at;
            instance.created_at <= time && deleted_at.is_none_or(|deleted| deleted > time)
        };
        instances.iter().filter(exists).count()
    };
    let counts = instances
        .iter()
        .map(|instance| count_at(instance.created_at));
    counts.max().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rolling_update_replaces_members_one_by_one_and_leased_ones_last() {
    let env = env("roll").await;
    let lease_api = FakeLeaseApi::start(&env);
    let _operator = env.operator();
    let mut pool = pool(3);
    // On a busy machine, slow probes must not make members unhealthy.
    pool.spec.template.spec.health_check.failure_threshold = 100;
    create(&env.pools(), &pool).await;
    wait_until(&env.pools(), "eu", "three members", has_members(3)).await;
    let old = names_of(&env).await;
    let leased = old.first().unwrap().clone();
    lease_api.set_active_leases(&leased, 1);

    change_template(&env, json!({"port": 3300})).await;
    let proxies = env.proxies();
    for name in old.iter().filter(|name| **name != leased) {
        wait_until(&proxies, name, "an idle member to be deleted", deleted).await;
    }
    let drained = wait_until(
        &proxies,
        &leased,
        "the leased member to be drained",
        |proxy| {
            let proxy = proxy?;
            let waits = proxy.condition(c::DRAINED)?.status == "False";
            waits.then(|| proxy.clone())
        },
    );
    let drained = drained.await;
    assert_eq!(
        drained.spec.port, 3128,
        "it keeps its spec until it is deleted"
    );
    let (zone, id) = zone_and_id(&drained);
    let instance = env.cloud.client.get(&zone, &id).await;
    instance.expect("the instance exists as long as the lease");
    let members_now = members(&env).await;
    let ready_now = members_now
        .iter()
        .filter(|member| ready(Some(member)).is_some());
    assert_eq!(ready_now.count(), 3);

    lease_api.set_active_leases(&leased, 0);
    wait_until(
        &proxies,
        &leased,
        "it to be deleted without its lease",
        deleted,
    )
    .await;
    wait_until(&env.pools(), "eu", "three new members", has_members(3)).await;
    let new = members(&env).await;
    assert!(new.iter().all(|member| member.spec.port == 3300), "{new:?}");
    assert!(old.is_disjoint(&names_of(&env).await));
    let end = progressing("RolloutComplete");
    wait_until(&env.pools(), "eu", "the end", end).await;
    assert_eq!(max_instances(&env).await, 4, "a surge of one");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn a_rolling_update_halts_if_the_new_member_fails() {
    let env = env("halt").await;
    let _lease_api = FakeLeaseApi::start(&env);
    let _operator = env.operator();
    create(&env.pools(), &pool(3)).await;
    wait_until(&env.pools(), "eu", "three members", has_members(3)).await;
    let old = names_of(&env).await;

    let behaviour = Behaviour::Dead;
    let client = &env.cloud.client;
    let faults = client.add_create_faults(100, Fault::Misbehave { behaviour });
    faults.await.unwrap();
    change_template(&env, json!({"port": 3300, "provisioningTimeoutSeconds": 5})).await;
    let message = wait_until(&env.pools(), "eu", "the halt", progressing("RolloutHalted")).await;
    assert!(message.contains("1 of 4 members"), "{message}");
    assert!(message.contains("ConnectionRefused"), "{message}");
    let all = members(&env).await;
    assert_eq!(all.len(), 4);
    let kept = all.iter().filter(|member| old.contains(&member.name_any()));
    assert!(kept.clone().all(|member| ready(Some(member)).is_some()));
    assert_eq!(kept.count(), 3);

    env.cloud.client.clear_faults().await.unwrap();
    change_template(&env, json!({"port": 3400})).await;
    wait_until(&env.pools(), "eu", "three new members", has_members(3)).await;
    let new = members(&env).await;
    assert!(new.iter().all(|member| member.spec.port == 3400), "{new:?}");
    assert_eq!(max_instances(&env).await, 4);
}

#[tokio::test(flavor = "multi_thread")]
async fn without_quota_for_a_surge_members_are_deleted_first() {
    let env = env("surgequota").await;
    let _lease_api = FakeLeaseApi::start(&env);
    let _operator = env.operator();
    create(&env.pools(), &pool(2)).await;
    wait_until(&env.pools(), "eu", "two members", has_members(2)).await;

    let refused = env.cloud.client.fail_next_creates(1, FailWith::Quota);
    refused.await.unwrap();
    change_template(&env, json!({"port": 3300})).await;
    let message = wait_until(
        &env.pools(),
        "eu",
        "the fallback",
        progressing("DeletingFirst"),
    )
    .await;
    assert!(message.contains("no room for one more"), "{message}");
    wait_until(&env.pools(), "eu", "two new members", has_members(2)).await;
    let new = members(&env).await;
    assert!(new.iter().all(|member| member.spec.port == 3300), "{new:?}");
    assert_eq!(max_instances(&env).await, 2, "never one more than replicas");
}

#[tokio::test(flavor = "multi_thread")]
async fn other_changes_of_the_template_are_made_in_place() {
    let env = env("inplace").await;
    let _lease_api = FakeLeaseApi::start(&env);
    let _operator = env.operator();
    create(&env.pools(), &pool(2)).await;
    wait_until(&env.pools(), "eu", "two members", has_members(2)).await;
    let before = members(&env).await;
    let first = before[0].name_any();
    let by_hand = json!({
        "metadata": {"labels": {"mine": "yes"}},
        "spec": {"cordoned": true},
    });
    let proxies = env.proxies();
    patch(&proxies, &first, by_hand).await;
    // An older release did not write these annotations.
    let without_template = json!({"metadata": {"annotations": {
        names::ANNOTATION_TEMPLATE_HASH: null,
        names::ANNOTATION_APPLIED_TEMPLATE: null,
    }}});
    let second = before[1].name_any();
    patch(&proxies, &second, without_template).await;
    wait_until(&proxies, &second, "it to be adopted", |proxy| {
        let annotations = proxy?.annotations();
        annotations.get(names::ANNOTATION_TEMPLATE_HASH).map(drop)
    })
    .await;

    let change = json!({"spec": {"template": {
        "metadata": {"labels": {"geo": "eu"}},
        "spec": {"maxLeases": 9},
    }}});
    patch(&env.pools(), "eu", change).await;
    for old in &before {
        let name = old.name_any();
        let new = wait_until(&proxies, &name, "the change", |proxy| {
            let proxy = proxy?;
            let changed = proxy.spec.max_leases == 9 && proxy.labels().contains_key("geo");
            changed.then(|| proxy.clone())
        });
        let new = new.await;
        assert_eq!(new.uid(), old.uid());
        assert_eq!(provider_id(&new), provider_id(old));
        let by_hand = new.name_any() == first;
        assert_eq!(new.spec.cordoned, by_hand, "what was set by hand stays");
        assert_eq!(new.labels().contains_key("mine"), by_hand);
        let writes = new.metadata.generation.unwrap() - old.metadata.generation.unwrap();
        assert_eq!(writes, 1 + i64::from(by_hand), "one write for the change");
    }
    let instances = env
        .cloud
        .client
        .created_instances(&Labels::new())
        .await
        .unwrap();
    assert_eq!(instances.len(), 2, "no instance was replaced");
}

/// The API server refuses a new member, here because of an invalid label. A resource quota or a
/// webhook could do the same.
#[tokio::test(flavor = "multi_thread")]
async fn a_refused_create_is_retried_with_backoff_and_reported_once() {
    let env = env("refused").await;
    let operator = env.operator();
    let mut pool = pool(2);
    pool.spec.template.spec.health_check.failure_threshold = 100;
    create(&env.pools(), &pool).await;
    wait_until(&env.pools(), "eu", "two members", has_members(2)).await;
    let label = json!({"metadata": {"labels": {"mine": "no label value"}}});
    let change = json!({"spec": {"replicas": 3, "template": label}});
    patch(&env.pools(), "eu", change).await;
    let pools = env.pools();
    let refused = wait_until(&pools, "eu", "the refusal", |pool| {
        let pool = pool?;
        let ready = c::find(&pool.status.as_ref()?.conditions, c::READY)?;
        (ready.reason == c::REASON_MEMBER_WRITE_FAILED).then(|| pool.clone())
    });
    let refused = refused.await;

    let failed = "controller_runtime_reconcile_total{controller=\"pool\",result=\"error\"}";
    operator.wait_for_increase(failed, 3.0).await;
    let later = pools.get("eu").await.unwrap();
    assert_eq!(
        later.resource_version(),
        refused.resource_version(),
        "a status write after each attempt would start the next one at once: {later:#?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_refuses_a_change_does_not_delay_others() {
    let env = env("refusing").await;
    let _operator = env.operator();
    create(&env.pools(), &pool(4)).await;
    wait_until(&env.pools(), "eu", "four members", has_members(4)).await;
    // The new interval would be shorter than this member's timeout, which is invalid.
    let odd = names_of(&env).await.first().unwrap().clone();
    let proxies = env.proxies();
    let by_hand = json!({"spec": {"healthCheck": {"intervalSeconds": 9, "timeoutSeconds": 9}}});
    patch(&proxies, &odd, by_hand).await;
    let in_place = json!({"maxLeases": 9, "healthCheck": {"intervalSeconds": 5}});
    change_template(&env, in_place).await;
    for name in names_of(&env).await.iter().filter(|name| **name != odd) {
        wait_until(&proxies, name, "the change", |proxy| {
            (proxy?.spec.max_leases == 9).then_some(())
        })
        .await;
    }
    let pools = env.pools();
    let message = wait_until(&pools, "eu", "the refusal", |pool| {
        let ready = c::find(&pool?.status.as_ref()?.conditions, c::READY)?;
        (ready.reason == c::REASON_MEMBER_WRITE_FAILED).then(|| ready.message.clone())
    });
    let message = message.await;
    assert!(message.contains(&odd), "{message}");
    assert!(message.contains("timeoutSeconds"), "{message}");
}
