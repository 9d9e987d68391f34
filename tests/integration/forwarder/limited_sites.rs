//! Tests that a blocked site, and a site's ceiling, also apply to the forwarder's clients whose user name does not name that site.
//!
//! The user name `account-7` is a sticky session. A ProxySite object sets the block or the ceiling.

use k8s_openapi::api::rbac::v1::Role;
use kube::Api;
use serde_json::json;

use super::setup::{ANONYMOUS, Fleet, site};
use crate::support::{create, kubectl, wait_for};

const BLOCKED: &str = "NoProxyAvailable SiteBlocked";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn a_block_of_the_owner_binds_the_sessions_and_pages_of_a_tenant() {
    let mut fleet = Fleet::start("forwarder-limits-owner", |_| {}).await;
    let cluster = fleet.env.cluster;
    let tenant = "forwarder-limits-tenant";
    let account = format!("--serviceaccount={tenant}:crawler");
    for command in [
        format!("create namespace {tenant}"),
        format!("-n {tenant} create serviceaccount crawler"),
        format!("-n {tenant} create rolebinding leases --clusterrole=crawl-leaser {account}"),
    ] {
        kubectl(cluster, &command.split(' ').collect::<Vec<_>>());
    }
    let rule = json!({"apiGroups": ["crawl.example.com"], "resources": ["proxypools"], "verbs": ["lease"]});
    let role: Role =
        serde_json::from_value(json!({"metadata": {"name": "tenant"}, "rules": [rule]})).unwrap();
    create(
        &Api::namespaced(fleet.env.client.clone(), fleet.env.namespace),
        &role,
    )
    .await;
    fleet.kubectl(&["create", "rolebinding", "tenant", "--role=tenant", &account]);
    fleet.kubeconfig = cluster
        .service_account_kubeconfig(tenant, "crawler")
        .await
        .unwrap();
    let flags = ["--pool=forwarder-limits-owner/eu"];
    let forwarder = fleet.forwarder(&flags).await;
    let other = site(9).await;
    for (number, user) in [(1, "session=a"), (2, "site=127.0.9.9")] {
        let shop = site(number).await;
        let mut to_other = forwarder.open(user, other).await;
        let mut to_shop = forwarder.open(user, shop).await;
        let name = shop.ip().to_string();
        fleet.limit_site(&name, json!({"blocked": true})).await;
        to_shop.wait_until_closed().await;
        forwarder.assert_refuses(user, shop, BLOCKED).await;
        assert!(to_other.works().await);
        fleet
            .forwarder(&flags)
            .await
            .assert_refuses(user, shop, BLOCKED)
            .await;

        fleet.kubectl(&["delete", "proxysite", &name]);
        let mut again = wait_for("the end of the block", async || {
            forwarder.try_open(user, shop).await.ok()
        })
        .await;
        assert!(again.works().await);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn under_a_ceiling_a_session_keeps_its_exit_with_one_slot_and_its_tunnels_show() {
    let fleet = Fleet::start("forwarder-limits-session", |pool| {
        pool.template.spec.max_leases = 1;
    })
    .await;
    let shop = site(1).await;
    let other = site(2).await;
    let user = "account-7";
    fleet
        .limit_site(&shop.ip().to_string(), json!({"maxRequestsPerSecond": 2}))
        .await;
    let forwarder = fleet.forwarder(&[]).await;
    let exit = forwarder.open(user, other).await.exit;
    wait_for("the tunnels in the status", async || {
        let to_shop = forwarder.open(user, shop).await;
        assert_eq!(to_shop.exit, exit);
        assert_eq!(forwarder.open(user, other).await.exit, exit);
        // The ProxySite's status must show the session's lease, which cannot throttle requests
        // inside its tunnels, and its traffic.
        let unpaced = fleet.site_status(shop, "unpacedLeases");
        let rate = fleet.site_status(shop, "requestsPerSecond");
        (unpaced == Some(1.0) && rate > Some(0.0)).then_some(())
    })
    .await;
    forwarder.post(user, "/rotate").await.unwrap();
    let next = forwarder.open(user, shop).await.exit;
    assert_ne!(next, exit);
    assert_eq!(forwarder.open(user, other).await.exit, next);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn in_a_full_pool_only_a_site_without_a_limit_borrows_a_lease() {
    let fleet = Fleet::start("forwarder-limits-full", |pool| {
        pool.replicas = 1;
        pool.template.spec.max_leases = 1;
    })
    .await;
    let first = site(1).await;
    let unlimited = site(2).await;
    let shop = site(3).await;
    fleet
        .limit_site(&shop.ip().to_string(), json!({"maxRequestsPerSecond": 2}))
        .await;
    let forwarder = fleet.forwarder(&["--wait=2s"]).await;
    let busy = forwarder.open(ANONYMOUS, first).await;
    forwarder.open(ANONYMOUS, unlimited).await;
    forwarder
        .assert_refuses(ANONYMOUS, shop, "NoProxyAvailable AtCapacity")
        .await;
    drop(busy);
    let _tunnel = wait_for("its own lease", async || {
        forwarder.try_open(ANONYMOUS, shop).await.ok()
    })
    .await;
    assert_eq!(
        fleet.leases().await[0].spec.target,
        Some(shop.ip().to_string())
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn a_new_ceiling_reaches_a_running_crawl_before_its_renewal() {
    let fleet = Fleet::start("forwarder-limits-new", |_| {}).await;
    let forwarder = fleet.forwarder(&["--ttl=20m"]).await;
    let shop = site(1).await;
    let _tunnel = forwarder.open(ANONYMOUS, shop).await;
    fleet
        .limit_site(&shop.ip().to_string(), json!({"maxRequestsPerSecond": 2}))
        .await;
    wait_for("its first report", async || {
        fleet
            .site_status(shop, "unpacedLeases")
            .filter(|leases| *leases > 0.0)
    })
    .await;
}
