//! Tests that the server still understands three things that release 0.6.0 first stored: the ban of
//! a tenant, the name of a proxy in a cooldown, and a *flat* selector, which is written without
//! `matchLabels`. A *tenant* is a namespace that leases from the pool of another namespace. A
//! [`Fixture`] is a copy of a store that the release wrote.

use lease_apiserver::allocator::testing;
use serde_json::json;

use super::{Fixture, Server, stores_since};

/// The stores of that release in `tests/stores`.
const FLEET: &str = "/apis/leases.crawl.example.com/v1alpha1/namespaces/fleet";

#[tokio::test]
async fn a_tenants_ban_of_an_earlier_release_counts_while_the_pool_trusts_that_tenant() {
    for name in stores_since("353ed95c") {
        let fixture = Fixture::unpack(name);
        let cooldown = fixture
            .served("ProxyCooldown")
            .into_iter()
            .find(|cooldown| cooldown["spec"]["target"] == "trusted.example")
            .unwrap();
        let server = fixture.start().await;
        let pool = server.pool_with_spec("fleet", "trusting", json!({"replaceBanned": {}}));
        let mut proxy = testing::proxy("banned", 5);
        proxy.uid = cooldown["status"]["tenantBan"]["proxyUID"]
            .as_str()
            .unwrap()
            .into();
        proxy.exit_ip = cooldown["spec"]["exitIP"].as_str().map(Into::into);
        proxy.pool = Some(pool.clone());
        let allocator = &server.context.allocator;
        allocator.observe_proxy(proxy);

        // The pool's demand ignores the ban at first, and lists it once the pool trusts the tenant.
        let path = format!("{FLEET}/leasedemands/trusting");
        let demand = server.read(&path).await.unwrap();
        assert_eq!(demand["status"]["ignoredBans"], 1, "{name}: {demand}");
        allocator.set_trusted_namespaces(&pool, &["crawlers".to_owned()]);
        let demand = server.read(&path).await.unwrap();
        let ban = &demand["status"]["bans"][0];
        assert_eq!(ban["site"], "trusted.example", "{name}: {demand}");
        assert_eq!(ban["refusedAtOnce"], true, "{name}: {demand}");

        let named = server.read(&format!("{FLEET}/proxycooldowns/named")).await;
        assert_eq!(named.unwrap()["status"]["proxyName"], "p8", "{name}");
    }
}

#[tokio::test]
async fn a_lease_that_waited_with_a_flat_selector_gets_only_a_proxy_with_its_labels() {
    for name in stores_since("353ed95c") {
        let fixture = Fixture::unpack(name);
        let server = fixture.start().await;
        // The stored lease `flat` waits for a proxy with this label, although others have free
        // slots.
        let mut proxy = Server::proxy_info("far", 5);
        proxy.labels.insert("geo".to_owned(), "far".to_owned());
        server.context.allocator.observe_proxy(proxy);
        let granted = async || {
            let lease = server.get("flat").await?;
            lease["status"]["proxy"]["name"].as_str().map(str::to_owned)
        };
        assert_eq!(server.until("the grant", granted).await, "far", "{name}");
    }
}
