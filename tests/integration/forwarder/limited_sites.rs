//! Tests that a blocked site, and a site's ceiling, also apply to the forwarder's clients whose user name does not name that site.
//!
//! The user name `account-7` is a sticky session. A ProxySite object sets the block or the ceiling.
//!
//! A session, or a client that names another site, sends its requests through a lease that is not for the limited site. The
//! server cannot apply the limit to that lease, so the forwarder has to. It cannot throttle the requests inside a tunnel,
//! and the ProxySite's status counts the leases with such tunnels in `unpacedLeases`.

use k8s_openapi::api::rbac::v1::Role;
use kube::Api;
use serde_json::json;

use super::setup::{ANONYMOUS, Fleet, site};
use crate::support::{create, kubectl, wait_for};

/// The reason with which the forwarder refuses a tunnel to a blocked site.
const BLOCKED: &str = "NoProxyAvailable SiteBlocked";

/// Creates the namespace `tenant` with a crawler that may lease from the fleet's pool. Forwarders that are started later have
/// the identity of that crawler.
async fn lease_as_tenant(fleet: &mut Fleet, tenant: &str) {
    let cluster = fleet.env.cluster;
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
}

/// The pool's owner blocks a site that a crawler of another namespace visits, through a lease that does not name it. The
/// forwarder closes the tunnels to that site and refuses new ones, leaves other sites alone, and serves the site again when
/// the block ends.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn a_block_of_the_owner_binds_the_sessions_and_pages_of_a_tenant() {
    let mut fleet = Fleet::start("forwarder-limits-owner", |_| {}).await;
    lease_as_tenant(&mut fleet, "forwarder-limits-tenant").await;
    let flags = ["--pool=forwarder-limits-owner/eu"];
    let forwarder = fleet.forwarder(&flags).await;
    let other = site(9).await;
    // The second client is like a browser whose page at `other`, which is `127.0.9.9`, also loads from the shop.
    for (number, user) in [(1, "session=a"), (2, "site=127.0.9.9")] {
        let shop = site(number).await;
        let mut to_other = forwarder.open(user, other).await;
        let mut to_shop = forwarder.open(user, shop).await;
        let name = shop.ip().to_string();
        fleet.limit_site(&name, json!({"blocked": true})).await;
        to_shop.wait_until_closed().await;
        forwarder.assert_refuses(user, shop, BLOCKED).await;
        assert!(to_other.works().await);
        // A forwarder that starts after the block refuses too.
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

/// A session visits a site with a ceiling and one without. Its proxy has no slot for a second lease, so both sites have to
/// share the session's lease and exit, also after a rotation.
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

/// The only slot is taken by the lease for `first`. A site without a limit may *borrow* that lease, which means that its
/// tunnels go through it. The shop may not, because that lease would not keep its ceiling, so it is refused until the slot
/// is free.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn in_a_full_pool_only_a_site_without_a_limit_borrows_a_lease() {
    let fleet = Fleet::start("forwarder-limits-full", |pool| {
        pool.replicas = Some(1);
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

/// A site gets a ceiling while a tunnel to it is open. The lease lasts 20 minutes, so no renewal is due during the test. If
/// the ProxySite counts the lease as unpaced, the forwarder has learned of the ceiling without one.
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
