//! Tests how the operator and the lease API agree that a drain is over. The test takes the place of lease-apiserver.
//!
//! The operator notes in `status.drainVersion` which version of the Proxy began the drain. It deletes the instance once the proxy's
//! ProxyEndpoint says that the lease API has seen that version, accepts no new leases, and has no active ones.

use crawl_api::conditions;
use crawl_api::proxy::{Phase, Proxy, ProxySpec};
use crawl_api::proxy_endpoint::{ProxyEndpoint, ProxyEndpointSpec, ProxyEndpointStatus};
use kube::api::{DeleteParams, Patch, PatchParams};
use kube::{Api, ResourceExt};
use serde_json::json;

use crate::support::{
    Environment, Operator, cluster_with_custom_lease_api, create, deleted, reason, replaced,
    wait_until,
};

/// Creates the ProxyEndpoint as lease-apiserver does.
async fn create_endpoint(endpoints: &Api<ProxyEndpoint>, proxy: &Proxy) {
    let proxy_uid = proxy.uid().unwrap();
    let spec = ProxyEndpointSpec { proxy_uid };
    create(endpoints, &ProxyEndpoint::new(&proxy.name_any(), spec)).await;
}

/// What the lease API says about the leases of a proxy.
#[derive(Clone, Copy, Debug)]
struct Leases {
    accepting: bool,
    active: i32,
}

// An open proxy accepts new leases, and one that is in use has an active lease.
const OPEN_AND_IN_USE: Leases = Leases {
    accepting: true,
    active: 1,
};
const OPEN_AND_UNUSED: Leases = Leases {
    accepting: true,
    active: 0,
};
const CLOSED_AND_IN_USE: Leases = Leases {
    accepting: false,
    active: 1,
};
const CLOSED_AND_UNUSED: Leases = Leases {
    accepting: false,
    active: 0,
};

/// Writes the status as lease-apiserver does. `observed` is the `resourceVersion` of the Proxy that it
/// has seen.
async fn write_endpoint(
    endpoints: &Api<ProxyEndpoint>,
    proxy: &Proxy,
    observed: &str,
    leases: Leases,
) {
    let Leases { accepting, active } = leases;
    let status = ProxyEndpointStatus {
        accepting,
        active,
        observed_proxy_resource_version: observed.into(),
        ..ProxyEndpointStatus::default()
    };
    let patch = Patch::Merge(json!({"status": status}));
    let params = PatchParams::default();
    endpoints
        .patch_status(&proxy.name_any(), &params, &patch)
        .await
        .unwrap();
}

fn read_drain_version(proxy: &Proxy) -> String {
    let status = proxy.status.as_ref().unwrap();
    status.drain_version.clone().unwrap()
}

/// Returns the Proxy when the operator waits for the end of its leases.
fn draining(proxy: Option<&Proxy>) -> Option<Proxy> {
    let proxy = proxy?;
    let waits = proxy.condition(conditions::DRAINED)?.status == "False";
    (waits && proxy.status.as_ref()?.drain_version.is_some()).then(|| proxy.clone())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_instance_is_deleted_when_the_lease_api_confirms_the_drain() {
    let env = Environment::on(cluster_with_custom_lease_api().await, "drain").await;
    let endpoints: Api<ProxyEndpoint> = Api::namespaced(env.client.clone(), env.namespace);
    let operator = env.operator();
    let proxies = env.proxies();
    let found = env
        .create_ready_proxy("p", ProxySpec::managed("local"))
        .await;
    create_endpoint(&endpoints, &found).await;
    let before = found.resource_version().unwrap();
    write_endpoint(&endpoints, &found, &before, OPEN_AND_IN_USE).await;

    proxies.delete("p", &DeleteParams::default()).await.unwrap();
    let draining_proxy = wait_until(&proxies, "p", "the drain", draining).await;
    assert_eq!(draining_proxy.phase(), Phase::Draining);
    let drain_version = read_drain_version(&draining_proxy);
    assert!(drain_version.parse::<u64>().unwrap() > before.parse().unwrap());
    assert!(
        draining_proxy.endpoint().is_some(),
        "leases keep working while it drains"
    );

    // None of these answers allows the deletion. The operator reads each at least twice.
    for (observed, leases) in [
        (&before, CLOSED_AND_UNUSED),
        (&drain_version, OPEN_AND_UNUSED),
        (&drain_version, CLOSED_AND_IN_USE),
        (&before, OPEN_AND_UNUSED),
    ] {
        write_endpoint(&endpoints, &found, observed, leases).await;
        operator
            .wait_for_increase(Operator::INSTANCE_READS, 3.0)
            .await;
        assert!(proxies.get_opt("p").await.unwrap().is_some());
        let calls = env.cloud.client.calls().await.unwrap();
        assert_eq!(calls.len(), 1, "{observed} {leases:?}: {calls:?}");
    }
    write_endpoint(&endpoints, &found, &drain_version, CLOSED_AND_UNUSED).await;
    wait_until(&proxies, "p", "the object to be deleted", deleted).await;

    // A replacement waits, too. Afterwards the proxy can be leased again.
    let found = env
        .create_ready_proxy("r", ProxySpec::managed("local"))
        .await;
    create_endpoint(&endpoints, &found).await;
    let before = found.resource_version().unwrap();
    write_endpoint(&endpoints, &found, &before, OPEN_AND_IN_USE).await;
    env.patch("r", json!({"spec": {"port": 3131}})).await;
    let draining_proxy = wait_until(&proxies, "r", "the drain", draining).await;
    assert_eq!(draining_proxy.phase(), Phase::Replacing);
    assert_eq!(
        reason(&draining_proxy, conditions::PROVISIONED),
        "Replacing"
    );
    assert!(draining_proxy.accepts_leases().is_err());
    let drain_version = read_drain_version(&draining_proxy);
    write_endpoint(&endpoints, &found, &drain_version, CLOSED_AND_UNUSED).await;
    let second = wait_until(&proxies, "r", "another instance", replaced(&found)).await;
    assert!(second.condition(conditions::DRAINED).is_none());
    assert!(second.status.as_ref().unwrap().drain_version.is_none());
    assert_eq!(second.accepts_leases(), Ok(()));

    // If the lease API never confirms a drain, it ends at the deadline.
    let drain = json!({"spec": {"drain": true, "drainTimeoutSeconds": 1}});
    env.patch("r", drain).await;
    let reason = wait_until(&proxies, "r", "the deadline", |proxy| {
        let drained = proxy?.condition(conditions::DRAINED)?;
        (drained.status == "True").then(|| drained.reason.clone())
    });
    assert_eq!(reason.await, "DrainTimedOut");
    proxies.delete("r", &DeleteParams::default()).await.unwrap();
    wait_until(&proxies, "r", "the object to be deleted", deleted).await;
}
