//! Tests the operator's probes: with each scheme of a proxy, with the country of its exit, and when
//! they fail.

use std::path::Path;

use crawl_api::endpoint::Scheme;
use crawl_api::lease::ProxyLease;
use crawl_api::proxy::{Auth, Expectations, Phase, Proxy, ProxySpec};
use crawl_api::proxy_endpoint::ProxyEndpoint;
use crawl_api::{conditions, names};
use kube::api::PostParams;
use kube::{Api, ResourceExt};
use mock_cloud::faults::{Behaviour, Fault};
use serde_json::{Value, json};

use crate::support::maxmind::in_country;
use crate::support::{
    Environment, Operator, cluster_with_lease_apiserver, create, provider_id, proxy, ready,
    wait_for, wait_until,
};

/// Returns the Proxy when it is Ready with this scheme.
fn ready_as(scheme: Scheme) -> impl Fn(Option<&Proxy>) -> Option<Proxy> {
    move |proxy| ready(proxy).filter(|proxy| proxy.endpoint().unwrap().scheme == scheme)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_managed_proxy_uses_its_scheme_and_keeps_its_instance_if_that_changes() {
    let env = Environment::new("scheme").await;
    env.allow_secrets();
    let _operator = env.operator();
    let proxies = env.proxies();
    let mut spec = ProxySpec::managed("local");
    spec.scheme = Some(Scheme::Socks5);
    spec.auth = Some(Auth {
        generate: true,
        ..Auth::default()
    });
    create(&proxies, &proxy("p", spec)).await;
    let first = wait_until(&proxies, "p", "socks5", ready_as(Scheme::Socks5)).await;
    // The echo target saw the proxy's address.
    assert_eq!(
        first.exit_ip(),
        Some(first.endpoint().unwrap().host.as_str())
    );

    env.patch("p", json!({"spec": {"scheme": null}})).await;
    let second = wait_until(&proxies, "p", "http", ready_as(Scheme::Http)).await;
    assert_eq!(provider_id(&second), provider_id(&first));
    assert_eq!(env.instances_of(&first).await.len(), 1);
}

/// Replaces a file by a rename, as mounted volumes and geoipupdate do.
fn replace(file: &Path, content: &[u8]) {
    let next = file.with_extension("next");
    std::fs::write(&next, content).unwrap();
    std::fs::rename(&next, file).unwrap();
}

/// Creates a lease with this label selector. Returns the name of its proxy, or the error message if
/// it is refused.
async fn lease(env: &Environment, name: &str, expression: Value) -> Result<String, String> {
    let leases: Api<ProxyLease> = Api::namespaced(env.client.clone(), env.namespace);
    let spec = json!({"selector": {"matchExpressions": [expression]}});
    let spec = serde_json::from_value(spec).unwrap();
    let lease = leases
        .create(&PostParams::default(), &ProxyLease::new(name, spec))
        .await
        .map_err(|error| error.to_string())?;
    Ok(lease.status.unwrap().proxy.unwrap().name)
}

/// The country of an exit is in the status. Leases can select by it, and health checks can require
/// it.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn health_checks_and_leases_use_the_country_of_the_exit() {
    let env = Environment::on(cluster_with_lease_apiserver().await, "geo").await;
    let file = env.cluster.dir().join("country.mmdb");
    // Instances of mock-cloud have addresses in 127.0.0.0/8.
    let instances = ([127, 0, 0, 0], 8);
    std::fs::write(&file, in_country(instances, "FR")).unwrap();
    let geoip = file.to_str().unwrap();
    let _operator = env.operator_with(&["--no-leader-elect", "--geoip-db", geoip]);
    let proxies = env.proxies();
    let mut spec = ProxySpec::managed("local");
    spec.health_check.expect = Some(Expectations {
        country: Some("DE".into()),
        ..Expectations::default()
    });
    create(&proxies, &proxy("german", spec)).await;
    create(&proxies, &proxy("any", ProxySpec::managed("local"))).await;

    let mismatch = |found: Option<&Proxy>| {
        let condition = found?.condition(conditions::HEALTHY)?;
        (condition.reason == conditions::REASON_GEO_MISMATCH).then(|| condition.message.clone())
    };
    let message = wait_until(&proxies, "german", "the mismatch", mismatch).await;
    assert!(message.contains("in FR, not in DE"), "{message}");
    let in_france = wait_until(&proxies, "any", "the country", located("FR")).await;
    assert_eq!(in_france.phase(), Phase::Ready);

    let country = |operator: &str| json!({"key": names::LABEL_EXIT_COUNTRY, "operator": operator, "values": ["DE"]});
    let granted = async |name: &str, expression: Value| {
        // lease-apiserver may not have seen the proxies yet.
        wait_for("a lease", async || {
            lease(&env, name, expression.clone()).await.ok()
        })
        .await
    };
    assert_eq!(granted("not-in-germany", country("NotIn")).await, "any");
    let refused = lease(&env, "in-germany", country("In")).await.unwrap_err();
    assert!(refused.contains("no proxy"), "{refused}");

    // Replace the file while the operator runs.
    replace(&file, &in_country(instances, "DE"));
    wait_until(&proxies, "any", "the other country", located("DE")).await;
    env.wait_until_ready("german").await;
    granted("in-germany", country("In")).await;

    // An exit with an unknown country does not match `NotIn`.
    replace(&file, &in_country(([192, 0, 2, 0], 24), "DE"));
    wait_until(&proxies, "any", "the country to be unknown", |found| {
        ready(found).filter(|proxy| proxy.status.as_ref().unwrap().country.is_none())
    })
    .await;
    wait_until(&proxies, "german", "the mismatch", mismatch).await;
    let endpoints: Api<ProxyEndpoint> = Api::namespaced(env.client.clone(), env.namespace);
    wait_until(&endpoints, "any", "the label to be removed", |endpoint| {
        let labels = endpoint?.labels();
        (!labels.contains_key(names::LABEL_EXIT_COUNTRY)).then_some(())
    })
    .await;
    let refused = lease(&env, "elsewhere", country("NotIn")).await;
    assert!(refused.is_err(), "{refused:?}");
}

/// Returns the Proxy when its exit is in this country.
fn located(country: &str) -> impl Fn(Option<&Proxy>) -> Option<Proxy> {
    move |proxy| {
        let proxy = proxy?;
        let is_there = proxy.status.as_ref()?.country.as_deref() == Some(country);
        is_there.then(|| proxy.clone())
    }
}

/// Sets the behaviour of the proxy on the next instance.
async fn set_next_behaviour(env: &Environment, behaviour: Behaviour) {
    let client = &env.cloud.client;
    let added = client.add_create_faults(1, Fault::Misbehave { behaviour });
    added.await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_proxy_that_never_worked_has_the_reason_in_status_and_event() {
    let env = Environment::new("never").await;
    set_next_behaviour(&env, Behaviour::Dead).await;
    let _operator = env.operator();
    let proxies = env.proxies();
    let mut spec = ProxySpec::managed("local");
    spec.provisioning_timeout_seconds = 10;
    spec.unhealthy_timeout_seconds = 3600;
    create(&proxies, &proxy("p", spec)).await;
    let never = conditions::REASON_PROBE_NEVER_SUCCEEDED;
    let cause = "nothing listens on the proxy's port";
    wait_until(&proxies, "p", "the reason", |found| {
        let condition = found?.condition(conditions::HEALTHY)?;
        let is_expected = condition.status == "False" && condition.reason == never;
        (is_expected && condition.message.contains(cause)).then_some(())
    })
    .await;
    env.wait_for_event(never, cause).await;
}

/// Another instance would refuse the credentials, too.
#[tokio::test(flavor = "multi_thread")]
async fn an_instance_that_refuses_its_credentials_is_unhealthy_and_not_replaced() {
    let env = Environment::new("refusing").await;
    set_next_behaviour(&env, Behaviour::RejectAuth).await;
    let operator = env.operator();
    let proxies = env.proxies();
    let mut spec = ProxySpec::managed("local");
    spec.health_check.failure_threshold = 1;
    spec.unhealthy_timeout_seconds = 1;
    create(&proxies, &proxy("p", spec)).await;
    let refused = |found: Option<&Proxy>| {
        let found = found?;
        let condition = found.condition(conditions::HEALTHY)?;
        (condition.reason == conditions::REASON_PROXY_AUTH_FAILED).then(|| found.clone())
    };
    let found = wait_until(&proxies, "p", "the refusal", refused).await;
    // The operator reconciles it every half second, and could replace it after one second.
    operator
        .wait_for_increase(Operator::INSTANCE_READS, 6.0)
        .await;
    assert_eq!(env.instances_of(&found).await.len(), 1);
}
