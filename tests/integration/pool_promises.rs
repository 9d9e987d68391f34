//! Tests those promises of docs/contributing/pool-promises.md that depend on how Kubernetes really behaves, which `src/simulation` only imitates.

use crawl_api::pool::ProxyPool;
use crawl_api::proxy::{BootState, Proxy};
use crawl_api::proxy_credentials::copy_name;
use crawl_api::{conditions as c, names};
use k8s_openapi::api::core::v1::Secret;
use kube::api::{DeleteParams, ListParams, PostParams};
use kube::{Api, ResourceExt};
use mock_cloud::faults::{Behaviour, Fault, FaultRule, Op};
use mock_cloud::model::Labels;
use runtime_kit::{Clock, SystemClock};
use serde_json::json;

use crate::support::{
    Environment, cluster_with_custom_lease_api, create, deleted, kubectl, patch, pool_spec, proxy,
    wait_for, wait_until,
};

/// Creates the pool `eu` with one member that has a password, and returns that member when it is ready.
async fn create_ready_pool(env: &Environment) -> Proxy {
    env.allow_secrets();
    let mut spec = pool_spec(1);
    spec.template.spec.auth.get_or_insert_default().generate = true;
    create(&env.pools(), &ProxyPool::new("eu", spec)).await;
    wait_until(&env.pools(), "eu", "a ready pool", |pool| {
        (pool?.status.as_ref()?.ready_replicas == 1).then_some(())
    })
    .await;
    let mut members = env.proxies().list(&ListParams::default()).await.unwrap();
    members.items.remove(0)
}

/// Waits until Kubernetes' garbage collector has seen all existing Secrets. A foreground deletion skips those it has not seen.
///
/// We create a Secret whose owner does not exist, and wait until the collector deletes it. Its watch delivers Secrets in order,
/// so by then it has seen all earlier ones.
async fn wait_for_garbage_collector(secrets: &Api<Secret>) {
    let owner = json!({"apiVersion": "v1", "kind": "ConfigMap", "name": "absent", "uid": "absent"});
    let orphan = json!({"metadata": {"name": "orphan", "ownerReferences": [owner]}});
    create(secrets, &serde_json::from_value(orphan).unwrap()).await;
    wait_until(secrets, "orphan", "the garbage collector", deleted).await;
}

#[tokio::test]
#[ignore = "group: slow"]
async fn in_a_foreground_deletion_the_pool_and_the_password_last_as_long_as_the_machine() {
    let cluster = cluster_with_custom_lease_api().await;
    let env = Environment::on(cluster, "foreground-deletion").await;
    let _operator = env.operator();
    // No ProxyEndpoint confirms that the member is idle, so its drain lasts until the timeout.
    let member = create_ready_pool(&env).await;
    let secrets: Api<Secret> = Api::namespaced(env.client.clone(), env.namespace);
    let name = copy_name(&member.name_any());
    let before = secrets.get(&name).await.unwrap();
    wait_for_garbage_collector(&secrets).await;

    env.pools()
        .delete("eu", &DeleteParams::foreground())
        .await
        .unwrap();
    // The garbage collector deletes the member's Secret at once, so the operator has to write it
    // again.
    let after = wait_until(&secrets, &name, "a new copy of the password", |copy| {
        copy.filter(|secret| secret.uid() != before.uid()).cloned()
    })
    .await;
    assert_eq!(after.data, before.data);
    assert!(env.pools().get_opt("eu").await.unwrap().is_some());

    env.patch(
        &member.name_any(),
        json!({"spec": {"drainTimeoutSeconds": 1}}),
    )
    .await;
    wait_until(&env.pools(), "eu", "the end of the pool", deleted).await;
    assert!(env.instances_of(&member).await[0].deleted_at.is_some());
    wait_until(&secrets, &name, "the end of the copy", deleted).await;
}

#[tokio::test]
#[ignore = "group: slow"]
async fn a_proxy_that_was_written_with_put_still_takes_its_machine_with_it() {
    let env = Environment::new("put-proxy").await;
    let _operator = env.operator();
    let spec = pool_spec(1).template.spec;
    let before = env.create_ready_proxy("alone", spec.clone()).await;
    loop {
        let mut manifest = proxy("alone", spec.clone());
        manifest.metadata.resource_version =
            env.proxies().get("alone").await.unwrap().resource_version();
        let params = PostParams::default();
        let result = env.proxies().replace("alone", &params, &manifest).await;
        let is_conflict = matches!(&result, Err(kube::Error::Api(status)) if status.is_conflict());
        if !is_conflict {
            // The PUT has removed the operator's finalizer.
            assert!(result.unwrap().finalizers().is_empty());
            break;
        }
    }
    wait_until(
        &env.proxies(),
        "alone",
        "the operator's metadata",
        |proxy| {
            let proxy = proxy?;
            (proxy.finalizers() == before.finalizers()
                && proxy.annotations() == before.annotations())
            .then_some(())
        },
    )
    .await;

    env.proxies()
        .delete("alone", &DeleteParams::default())
        .await
        .unwrap();
    wait_until(&env.proxies(), "alone", "its deletion", deleted).await;
    let machines = env.instances_of(&before).await;
    assert_eq!(machines.len(), 1);
    assert!(machines[0].deleted_at.is_some());
}

#[tokio::test]
#[ignore = "group: slow"]
async fn a_mistyped_request_replaces_nothing_and_a_lone_token_replaces_all() {
    let env = Environment::new("mistyped-request").await;
    let _operator = env.operator();
    let member = create_ready_pool(&env).await;
    // The first request has `proxy` in place of `proxies`, and the second misspells its zone.
    for (request, reason) in [
        (
            json!({"token": "1", "proxy": member.name_any()}),
            c::REASON_UNKNOWN_FIELD,
        ),
        (
            json!({"token": "2", "zone": "locl-a"}),
            c::REASON_NO_MEMBER_SELECTED,
        ),
    ] {
        patch(
            &env.pools(),
            "eu",
            json!({"spec": {"replaceRequests": [request]}}),
        )
        .await;
        let status = wait_until(&env.pools(), "eu", reason, |pool| {
            let pool = pool?;
            pool.condition(c::REQUESTS_VALID)
                .filter(|condition| condition.reason == reason)?;
            pool.status.clone()
        })
        .await;
        assert_eq!(status.replicas, 1);
        assert_eq!(status.updated_replicas, 1);
    }

    patch(
        &env.pools(),
        "eu",
        json!({"spec": {"replaceRequests": [{"token": "3"}]}}),
    )
    .await;
    wait_until(&env.pools(), "eu", "the finished request", |pool| {
        let progress = pool?.status.as_ref()?.replace_requests.first()?;
        (progress.selected == 1 && progress.remaining == 0).then_some(())
    })
    .await;
    assert!(
        env.proxies()
            .get_opt(&member.name_any())
            .await
            .unwrap()
            .is_none()
    );
}

/// Creates the pool `eu`, whose proxies work in none of its two zones, and waits until it has stopped.
async fn create_stopped_pool(env: &Environment) {
    let cloud = &env.cloud.client;
    let behaviour = Behaviour::Dead;
    let all_are_dead = FaultRule {
        op: Op::Create,
        zone: None,
        count: 1000,
        fault: Fault::Misbehave { behaviour },
    };
    cloud.add_fault(&all_are_dead).await.unwrap();
    let mut spec = pool_spec(2);
    spec.template.spec.provisioning_timeout_seconds = 5;
    let placements = json!([{"zone": "local-b"}, {"zone": "local-c"}]);
    spec.placements = serde_json::from_value(placements).unwrap();
    let pools = env.pools();
    create(&pools, &ProxyPool::new("eu", spec)).await;

    wait_until(&pools, "eu", "the pool to stop", |pool| {
        (pool?.condition(c::WITHHELD)?.reason == "BootsFailing").then_some(())
    })
    .await;
    let bought = cloud.created_instances(&Labels::new()).await.unwrap();
    let zones: Vec<_> = bought.iter().map(|it| it.zone.as_str()).collect();
    assert_eq!(zones, ["local-b", "local-b", "local-c"]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn a_stopped_pool_that_was_emptied_tries_one_machine_and_recovers_when_that_works() {
    let env = Environment::new("emptied-pool").await;
    let _operator = env.operator();
    create_stopped_pool(&env).await;
    let cloud = &env.cloud.client;
    let members = async || env.proxies().list(&ListParams::default()).await.unwrap();
    let empty_and_refill = async || {
        patch(&env.pools(), "eu", json!({"spec": {"replicas": 0}})).await;
        wait_for("no member", async || {
            members().await.items.is_empty().then_some(())
        })
        .await;
        patch(&env.pools(), "eu", json!({"spec": {"replicas": 2}})).await;
    };

    empty_and_refill().await;
    wait_for("a failed trial", async || {
        let state = members().await.items.first()?.boot()?.state;
        (state == BootState::Failed).then_some(())
    })
    .await;
    let bought = cloud.created_instances(&Labels::new()).await.unwrap();
    assert_eq!(bought.len(), 3 + 1);

    cloud.clear_faults().await.unwrap();
    empty_and_refill().await;
    wait_until(&env.pools(), "eu", "two ready members", |pool| {
        (pool?.status.as_ref()?.ready_replicas == 2).then_some(())
    })
    .await;
}

/// The pool and its members remember failed boots in their status, so the CRDs have to keep those fields.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn a_pool_whose_proxies_work_nowhere_stops_until_it_is_resumed() {
    let env = Environment::new("failed-boots").await;
    let _operator = env.operator();
    create_stopped_pool(&env).await;
    let cloud = &env.cloud.client;
    let pools = env.pools();

    cloud.clear_faults().await.unwrap();
    let now = SystemClock::new().now();
    let resume = json!({"metadata": {"annotations": {names::ANNOTATION_RESUME: now}}});
    patch(&pools, "eu", resume).await;
    wait_until(&pools, "eu", "two ready members", |pool| {
        let status = pool?.status.as_ref()?;
        (status.ready_replicas == 2 && status.failed_boots.is_none()).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn a_pool_keeps_its_size_when_its_manifest_loses_replicas() {
    let env = Environment::new("no-replicas").await;
    let _operator = env.operator();
    let pools = env.pools();
    for (name, command) in [
        ("client", &["apply"][..]),
        ("server", &["apply", "--server-side"]),
    ] {
        let apply = async |replicas: Option<i32>, expected: i32| {
            let mut pool = ProxyPool::new(name, pool_spec(0));
            pool.spec.replicas = replicas;
            let file = env.cluster.dir().join(format!("no-replicas-{name}.json"));
            std::fs::write(&file, json!(pool).to_string()).unwrap();
            let flags = ["-n", env.namespace, "-f", file.to_str().unwrap()];
            kubectl(env.cluster, &[command, &flags].concat());
            wait_until(&pools, name, "the size", |pool| {
                let status = pool?.status.as_ref()?;
                let is_seen = status.observed_generation == pool?.metadata.generation;
                (is_seen && status.ready_replicas == expected).then_some(())
            })
            .await;
            let scale = pools.get_scale(name).await.unwrap().spec.unwrap();
            assert_eq!(scale.replicas, Some(expected), "{name}");
        };
        apply(None, 1).await;
        // A server-side apply would fail here if the operator owned the field.
        apply(Some(2), 2).await;
        apply(None, 2).await;
        apply(Some(3), 3).await;
    }
    let bought = env.cloud.client.created_instances(&Labels::new()).await;
    assert_eq!(bought.unwrap().len(), 2 * 3);
}
