//! Tests two things that a pool's owner can set: `replaceBanned` and `ipv6PrefixLength`.
//!
//! With `replaceBanned`, the pool's `LeaseDemand` lists the banned members, so that the operator can replace
//! them. It lists only bans that the owner's namespace or a trusted one has reported. A *tenant* is another
//! namespace that may use the pool. With `ipv6PrefixLength`, all addresses of one IPv6 network count as one
//! exit.
//!
//! A listed ban has its own end, apart from the exit's cooldown, which any user of the pool can prolong. It is
//! `refusedAtOnce` if the address has never been seen to work for the site.

use std::time::Duration;

use crawl_api::pool::ProxyPool;
use lease_apiserver::allocator::pool_info::PoolInfo;
use lease_apiserver::allocator::testing;
use serde_json::{Value, json};

use super::{Caller, Server};

const CRAWLER: Caller = Caller::named("crawler");
const OWNER: &str = "fleet";
const TENANT: &str = "crawlers";
const STRANGER: &str = "strangers";
const SHOP: &str = "shop.example";
const ADDRESS: &str = "203.0.113.7";
const SECONDS_PER_DAY: u32 = 86_400;

fn path(namespace: &str, resource_path: &str) -> String {
    format!("/apis/leases.crawl.example.com/v1alpha1/namespaces/{namespace}/{resource_path}")
}

/// A server with the pool `fleet/eu`, which the namespaces [`TENANT`] and [`STRANGER`] may use too.
struct Pool {
    server: Server,
}

impl Pool {
    /// Adds the pool to a server, with a member for each address. The members are named by their position.
    fn on(server: Server, spec: Value, addresses: &[&str]) -> Self {
        let pool = Self { server };
        pool.set_spec(spec);
        for (number, address) in addresses.iter().enumerate() {
            pool.add_member(&number.to_string(), address);
        }
        pool
    }

    /// A pool with `replaceBanned` and one member.
    async fn replacing() -> Self {
        Self::on(
            Server::start().await,
            json!({"replaceBanned": {}}),
            &[ADDRESS],
        )
    }

    fn set_spec(&self, mut spec: Value) {
        spec["template"] = json!({"spec": {"provider": "local"}});
        spec["allowedNamespaces"] = json!({"names": [TENANT, STRANGER]});
        let mut pool = ProxyPool::new("eu", serde_json::from_value(spec).unwrap());
        pool.metadata.namespace = Some(OWNER.into());
        let context = &self.server.context;
        let info = Some(PoolInfo::of(&pool));
        let trusted = pool
            .spec
            .replace_banned
            .clone()
            .unwrap_or_default()
            .trusted_namespaces;
        context
            .allocator
            .set_trusted_namespaces(&testing::pool(), &trusted);
        context.allocator.observe_pool(&testing::pool(), info);
        context.cluster.insert_pool(testing::pool(), pool);
    }

    fn add_member(&self, name: &str, address: &str) {
        let mut proxy = testing::proxy(name, 9);
        proxy.exit_ip = Some(address.into());
        self.server.context.allocator.observe_proxy(proxy);
    }

    /// Sends a request, and returns the body of its response as a success or an error.
    async fn send(&self, method: &str, path: &str, body: Option<&Value>) -> Result<Value, Value> {
        let sent = self
            .server
            .call(&CRAWLER, method, path, "application/json", body);
        let (code, body) = sent.await;
        if code < 300 { Ok(body) } else { Err(body) }
    }

    async fn post(
        &self,
        namespace: &str,
        resource_path: &str,
        body: Value,
    ) -> Result<Value, Value> {
        self.send("POST", &path(namespace, resource_path), Some(&body))
            .await
    }

    async fn delete(&self, namespace: &str, resource_path: &str) {
        let path = path(namespace, resource_path);
        self.send("DELETE", &path, None).await.unwrap();
    }

    /// Creates a lease, and returns its exit IP. Returns `None` if the lease is denied.
    async fn lease(&self, namespace: &str, name: &str, mut spec: Value) -> Option<String> {
        spec["poolRef"] = json!({"namespace": OWNER, "name": "eu"});
        spec["ttlSeconds"] = json!(3600);
        let lease = json!({"metadata": {"name": name}, "spec": spec});
        match self.post(namespace, "proxyleases", lease).await {
            Ok(made) => Some(made["status"]["exitIP"].as_str().unwrap().to_owned()),
            Err(status) => {
                assert_eq!(status["code"], 409, "{status}");
                None
            },
        }
    }

    async fn lease_shop(&self, namespace: &str, name: &str) -> Option<String> {
        self.lease(namespace, name, json!({"target": SHOP})).await
    }

    async fn report(&self, namespace: &str, name: &str, spec: Value) {
        let resource_path = format!("proxyleases/{name}/report");
        let body = json!({"spec": spec});
        self.post(namespace, &resource_path, body).await.unwrap();
    }

    /// Lets a crawler in this namespace lease an exit for the shop, report a ban, and delete its lease.
    async fn ban(&self, namespace: &str) {
        self.lease_shop(namespace, "ban").await.unwrap();
        self.report(namespace, "ban", json!({"result": "Banned"}))
            .await;
        self.delete(namespace, "proxyleases/ban").await;
    }

    /// The bans that the pool's demand lists.
    async fn bans(&self) -> Vec<Value> {
        let demand = self
            .server
            .read(&path(OWNER, "leasedemands/eu"))
            .await
            .unwrap();
        demand["status"]["bans"].as_array().unwrap().clone()
    }

    /// The number of bans that the demand does not list, because their namespaces are not trusted.
    async fn ignored(&self) -> u64 {
        let demand = self
            .server
            .read(&path(OWNER, "leasedemands/eu"))
            .await
            .unwrap();
        demand["status"]["ignoredBans"].as_u64().unwrap()
    }

    /// Asserts how many bans the demand lists, and how many it ignores.
    async fn assert_listed_and_ignored(&self, listed: usize, ignored: u64) {
        assert_eq!(self.bans().await.len(), listed);
        assert_eq!(self.ignored().await, ignored);
    }

    async fn only_ban(&self) -> Value {
        let [ban] = self.bans().await.try_into().unwrap();
        ban
    }

    /// Asserts that exactly one ban is listed, and that it lasts as long as the first ban of an exit does: 10
    /// to 20 minutes.
    async fn assert_one_short_ban(&self) {
        let seconds_left = self.only_ban().await["secondsLeft"].as_u64().unwrap();
        assert!((590..=1201).contains(&seconds_left), "{seconds_left}");
    }

    async fn cooldowns(&self) -> Vec<Value> {
        let list = self
            .server
            .read(&path(OWNER, "proxycooldowns"))
            .await
            .unwrap();
        list["items"].as_array().unwrap().clone()
    }

    /// Lets three hours pass, and waits until the cooldowns are deleted.
    async fn wait_for_end_of_cooldowns(&self) {
        self.server.clock.advance(Duration::from_hours(3));
        let ended = async || self.cooldowns().await.is_empty().then_some(());
        self.server.until("the end of the cooldowns", ended).await;
    }

    /// Leases exits for the shop until none is left, and deletes those leases. Returns the exit
    /// IPs, sorted.
    async fn usable_exits(&self) -> Vec<String> {
        let mut addresses = Vec::new();
        while let Some(address) = self
            .lease_shop(OWNER, &format!("l{}", addresses.len()))
            .await
        {
            addresses.push(address);
        }
        for number in 0..addresses.len() {
            self.delete(OWNER, &format!("proxyleases/l{number}")).await;
        }
        addresses.sort();
        addresses
    }
}

#[tokio::test]
async fn a_ban_of_the_owner_outlasts_a_restart_and_passes_to_the_next_proxy_with_the_address() {
    let pool = Pool::replacing().await;
    pool.ban(OWNER).await;
    let spec = json!({"replaceBanned": {}});
    let pool = Pool::on(
        pool.server.restarted(Duration::ZERO).await,
        spec,
        &[ADDRESS],
    );
    pool.assert_one_short_ban().await;
    pool.add_member("new", ADDRESS);
    let [old, new] = pool.bans().await.try_into().unwrap();
    assert_eq!(old["site"], SHOP);
    assert_eq!(old["refusedAtOnce"], true);
    // A member inherits a ban that was reported for another proxy with the same address.
    assert_eq!(old["inherited"], Value::Null);
    assert_eq!(new["inherited"], true);
}

#[tokio::test]
async fn another_namespace_can_neither_report_nor_prolong_nor_hide_a_ban() {
    let pool = Pool::replacing().await;
    // The tenant's bans are not listed. Each doubles the next cooldown, but must not lengthen the owner's first ban.
    for _ in 0..3 {
        pool.ban(TENANT).await;
        assert!(pool.bans().await.is_empty());
        pool.wait_for_end_of_cooldowns().await;
    }
    pool.lease(TENANT, "other", json!({})).await.unwrap();
    pool.ban(OWNER).await;
    pool.assert_one_short_ban().await;
    let prolonged =
        json!({"result": "Banned", "target": SHOP, "retryAfterSeconds": SECONDS_PER_DAY});
    pool.report(TENANT, "other", prolonged).await;
    assert_eq!(
        pool.cooldowns().await[0]["status"]["reporterNamespace"],
        TENANT
    );
    pool.assert_one_short_ban().await;
    // The owner's ban has ended, although the tenant's report keeps the cooldown going.
    pool.server.clock.advance(Duration::from_mins(21));
    assert!(pool.bans().await.is_empty());
    assert_eq!(pool.cooldowns().await.len(), 1);
}

/// The tenant's report starts a cooldown of a day, so the owner's report adds nothing to that. The owner's ban is
/// still recorded in the cooldown, with its own short time.
#[tokio::test]
async fn a_ban_of_the_owner_counts_although_a_tenant_has_reported_it_first() {
    let pool = Pool::replacing().await;
    pool.lease_shop(OWNER, "own").await.unwrap();
    pool.lease(TENANT, "other", json!({})).await.unwrap();
    let long = json!({"result": "Banned", "target": SHOP, "retryAfterSeconds": SECONDS_PER_DAY});
    pool.report(TENANT, "other", long).await;
    pool.report(OWNER, "own", json!({"result": "Banned"})).await;
    pool.assert_one_short_ban().await;
    assert!(pool.cooldowns().await[0]["status"]["ownerBan"].is_object());
}

#[tokio::test]
async fn bans_of_the_owner_in_a_row_double_the_time() {
    let pool = Pool::replacing().await;
    for _ in 0..2 {
        pool.ban(OWNER).await;
        pool.wait_for_end_of_cooldowns().await;
    }
    pool.ban(OWNER).await;
    // The third ban lasts at least four times the ten minutes of the first.
    assert!(pool.only_ban().await["secondsLeft"].as_u64().unwrap() >= 2400);
}

/// A report of `Banned` with status 429, or with 503 and `Retry-After`, counts as a rate limit too. Only the 403 is
/// listed, and the rate limit of a day after it does not lengthen it.
#[tokio::test]
async fn a_rate_limit_is_no_ban_and_prolongs_none() {
    let pool = Pool::replacing().await;
    pool.lease_shop(OWNER, "own").await.unwrap();
    for limit in [
        json!({"result": "RateLimited", "retryAfterSeconds": 3600}),
        json!({"result": "Banned", "httpStatus": 429}),
        json!({"result": "Banned", "httpStatus": 503, "retryAfterSeconds": 7200}),
    ] {
        pool.report(OWNER, "own", limit).await;
        assert!(pool.bans().await.is_empty());
    }
    pool.report(OWNER, "own", json!({"result": "Banned", "httpStatus": 403}))
        .await;
    let limit = json!({"result": "RateLimited", "retryAfterSeconds": SECONDS_PER_DAY});
    pool.report(OWNER, "own", limit).await;
    pool.assert_one_short_ban().await;
}

#[tokio::test]
async fn sessions_and_leases_for_other_sites_keep_a_member() {
    let pool = Pool::replacing().await;
    let session = json!({"target": SHOP, "session": "account-7"});
    pool.lease(OWNER, "own", session).await.unwrap();
    pool.report(OWNER, "own", json!({"result": "Banned"})).await;
    // `keptFor` says why the operator must not replace the banned member yet.
    assert_eq!(pool.only_ban().await["keptFor"], "Session");
    // Once the session has left the member, only a lease that may use it for another site keeps it.
    let leaves = json!({"result": "Banned", "then": "Replace"});
    pool.report(OWNER, "own", leaves).await;
    assert_eq!(pool.only_ban().await["keptFor"], Value::Null);
    for spec in [json!({"target": "news.example"}), json!({})] {
        pool.lease(TENANT, "other", spec).await.unwrap();
        assert_eq!(pool.only_ban().await["keptFor"], "OtherSite");
        pool.delete(TENANT, "proxyleases/other").await;
        assert_eq!(pool.only_ban().await["keptFor"], Value::Null);
    }
}

/// If the owner has closed the site on purpose, with a `ProxySite` or a cooldown of its own, the banned member is
/// kept. That holds whether or not the reporting lease has a target.
#[tokio::test]
async fn a_block_or_a_cooldown_of_the_owner_keeps_a_member() {
    let block = json!({"metadata": {"name": SHOP}, "spec": {"blocked": true}});
    let until = "2999-01-01T00:00:00Z";
    let cooldown = json!({"spec": {"exitIP": ADDRESS, "target": SHOP, "until": until}});
    for (resource, object) in [("proxysites", block), ("proxycooldowns", cooldown)] {
        for spec in [json!({"target": SHOP}), json!({})] {
            let pool = Pool::replacing().await;
            pool.lease(OWNER, "own", spec).await.unwrap();
            pool.report(OWNER, "own", json!({"result": "Banned"})).await;
            assert_eq!(pool.only_ban().await["keptFor"], Value::Null);
            pool.post(OWNER, resource, object.clone()).await.unwrap();
            let kept = async || (pool.only_ban().await["keptFor"] == "SiteBlocked").then_some(());
            pool.server.until("the block", kept).await;
        }
    }
}

#[tokio::test]
async fn only_a_success_of_the_owner_or_a_longer_use_shows_that_an_address_has_worked() {
    // Each row has the namespace that reports a success, the minutes until the ban, and the
    // expected `refusedAtOnce`. That is true for a ban within five minutes of the first lease,
    // unless a trusted success came first.
    for (namespace, minutes, at_once) in [(TENANT, 0, true), (OWNER, 0, false), (TENANT, 6, false)]
    {
        let pool = Pool::replacing().await;
        // The member is idle at first.
        pool.server.clock.advance(Duration::from_hours(5));
        pool.lease_shop(OWNER, "own").await.unwrap();
        pool.lease(namespace, "other", json!({})).await.unwrap();
        pool.report(namespace, "other", json!({"result": "OK", "target": SHOP}))
            .await;
        pool.server.clock.advance(Duration::from_mins(minutes));
        pool.report(OWNER, "own", json!({"result": "Banned"})).await;
        assert_eq!(pool.only_ban().await["refusedAtOnce"] == true, at_once);
    }
}

fn trusting_tenant() -> Value {
    json!({"replaceBanned": {"trustedNamespaces": [TENANT]}})
}

#[tokio::test]
async fn the_ban_of_a_tenant_counts_while_the_pool_trusts_it_and_is_otherwise_only_a_number() {
    let pool = Pool::replacing().await;
    assert_eq!(pool.ignored().await, 0);
    pool.ban(TENANT).await;
    pool.assert_listed_and_ignored(0, 1).await;
    let demand = pool
        .server
        .read(&path(OWNER, "leasedemands/eu"))
        .await
        .unwrap()
        .to_string();
    assert!(
        !demand.contains(SHOP) && !demand.contains(TENANT),
        "{demand}"
    );
    // The ban of a tenant is not stored as one of the owner.
    assert!(pool.cooldowns().await[0]["status"]["ownerBan"].is_null());

    pool.set_spec(trusting_tenant());
    pool.assert_one_short_ban().await;
    assert_eq!(pool.ignored().await, 0);
    pool.set_spec(json!({"replaceBanned": {"trustedNamespaces": [STRANGER]}}));
    pool.assert_listed_and_ignored(0, 1).await;
    pool.wait_for_end_of_cooldowns().await;
    assert_eq!(pool.ignored().await, 0);
}

#[tokio::test]
async fn a_trusted_ban_outlasts_a_restart_and_passes_to_the_next_proxy_with_the_address() {
    let pool = Pool::on(Server::start().await, trusting_tenant(), &[ADDRESS]);
    pool.ban(TENANT).await;
    let restarted = pool.server.restarted(Duration::ZERO).await;
    let pool = Pool::on(restarted, trusting_tenant(), &[ADDRESS]);
    pool.assert_one_short_ban().await;
    pool.add_member("new", ADDRESS);
    let [old, new] = pool.bans().await.try_into().unwrap();
    assert_eq!(old["site"], SHOP);
    assert_eq!(old["refusedAtOnce"], true);
    assert_eq!(new["inherited"], true);
}

/// The untrusted namespace reports three bans before the tenant's, and one of a day after it. The tenant's ban is
/// listed with the short time of a first ban all the same.
#[tokio::test]
async fn a_stranger_can_neither_prolong_nor_overwrite_a_trusted_ban() {
    let pool = Pool::on(Server::start().await, trusting_tenant(), &[ADDRESS]);
    for _ in 0..3 {
        pool.ban(STRANGER).await;
        assert!(pool.bans().await.is_empty());
        pool.wait_for_end_of_cooldowns().await;
    }
    pool.lease(STRANGER, "other", json!({})).await.unwrap();
    pool.ban(TENANT).await;
    pool.assert_one_short_ban().await;
    let long = json!({"result": "Banned", "target": SHOP, "retryAfterSeconds": SECONDS_PER_DAY});
    pool.report(STRANGER, "other", long).await;
    pool.assert_one_short_ban().await;
    assert_eq!(pool.ignored().await, 0);
}

/// Both report a ban of the same exit, which is listed once. It stays listed without the trust, because the owner
/// has reported it too.
#[tokio::test]
async fn the_owner_and_a_trusted_tenant_report_one_ban_that_stays_when_the_trust_ends() {
    let pool = Pool::on(Server::start().await, trusting_tenant(), &[ADDRESS]);
    pool.lease(OWNER, "own", json!({})).await.unwrap();
    pool.ban(TENANT).await;
    let ban = json!({"result": "Banned", "target": SHOP});
    pool.report(OWNER, "own", ban).await;
    pool.assert_one_short_ban().await;
    pool.set_spec(json!({"replaceBanned": {}}));
    pool.assert_one_short_ban().await;
    assert_eq!(pool.ignored().await, 0);
}

#[tokio::test]
async fn a_trusted_tenant_replaces_nothing_with_a_rate_limit_and_its_success_counts() {
    let pool = Pool::on(Server::start().await, trusting_tenant(), &[ADDRESS]);
    pool.lease_shop(TENANT, "a").await.unwrap();
    for spec in [
        json!({"result": "OK"}),
        json!({"result": "RateLimited", "retryAfterSeconds": 3600}),
        json!({"result": "Banned", "httpStatus": 429}),
    ] {
        pool.report(TENANT, "a", spec).await;
        pool.assert_listed_and_ignored(0, 0).await;
    }
    let ban = json!({"result": "Banned", "httpStatus": 403});
    pool.report(TENANT, "a", ban).await;
    // The tenant's first report was a success, so the address has worked.
    assert_eq!(pool.only_ban().await["refusedAtOnce"], Value::Null);
}

#[tokio::test]
async fn trust_does_not_lift_the_limit_of_a_tenant_and_shows_none_of_its_private_bans() {
    let addresses: Vec<_> = (1..=10)
        .map(|number| format!("203.0.113.{number}"))
        .collect();
    let addresses: Vec<_> = addresses.iter().map(String::as_str).collect();
    let pool = Pool::on(Server::start().await, trusting_tenant(), &addresses);
    for _ in 0..4 {
        pool.ban(TENANT).await;
    }
    // In a pool of ten exits, only two of a tenant's bans an hour apply to others. The rest stay
    // private.
    assert_eq!(pool.cooldowns().await.len(), 2);
    pool.assert_listed_and_ignored(2, 0).await;
    pool.set_spec(json!({"replaceBanned": {}}));
    pool.assert_listed_and_ignored(0, 2).await;
}

const SAME_NETWORK: [&str; 2] = ["2001:db8::1", "2001:db8::2"];
const OTHER_NETWORK: &str = "2001:db8:0:1::1";

fn by_network() -> Value {
    json!({"ipv6PrefixLength": 64})
}

#[tokio::test]
async fn the_limit_of_leases_for_a_site_follows_the_prefix_length() {
    let addresses = [SAME_NETWORK[0], SAME_NETWORK[1], OTHER_NETWORK, ADDRESS];
    let pool = Pool::on(Server::start().await, json!({}), &addresses);
    // Each exit serves one lease for the site. With /64, the first two addresses are one exit.
    for (spec, exits) in [(by_network(), 3), (json!({"ipv6PrefixLength": 128}), 4)] {
        pool.set_spec(spec);
        assert_eq!(pool.usable_exits().await.len(), exits);
    }
}

#[tokio::test]
async fn a_cooldown_keeps_its_meaning_when_the_prefix_length_changes() {
    // A cooldown for one address does not grow to its network when the pool changes to /64.
    let pool = Pool::on(Server::start().await, json!({}), &SAME_NETWORK[..1]);
    pool.ban(OWNER).await;
    let pool = Pool::on(
        pool.server.restarted(Duration::ZERO).await,
        by_network(),
        &SAME_NETWORK,
    );
    assert_eq!(pool.usable_exits().await, [SAME_NETWORK[1]]);
    pool.wait_for_end_of_cooldowns().await;

    pool.ban(OWNER).await;
    // A cooldown for a network still covers all of it after the pool has changed back.
    let [cooldown] = pool.cooldowns().await.try_into().unwrap();
    assert_eq!(cooldown["spec"]["exitIP"], "2001:db8::");
    assert_eq!(cooldown["spec"]["prefixLength"], 64);
    assert!(pool.usable_exits().await.is_empty());
    let pool = Pool::on(
        pool.server.restarted(Duration::ZERO).await,
        json!({}),
        &SAME_NETWORK,
    );
    pool.add_member("other", OTHER_NETWORK);
    assert_eq!(pool.usable_exits().await, [OTHER_NETWORK]);
    pool.wait_for_end_of_cooldowns().await;
    assert_eq!(pool.usable_exits().await.len(), 3);
}

/// The session `a` gets one of two addresses in one network. The session `b` prefers an exit without a session, so
/// it gets the other network and not the second address.
#[tokio::test]
async fn a_session_keeps_its_address_and_others_avoid_its_network() {
    let spec = json!({"ipv6PrefixLength": 64, "maxLeasesPerTarget": 9});
    let pool = Pool::on(Server::start().await, spec, &SAME_NETWORK);
    let visit = async |session: &str| {
        let spec = json!({"target": SHOP, "session": session});
        let address = pool.lease(OWNER, "own", spec).await.unwrap();
        pool.delete(OWNER, "proxyleases/own").await;
        address
    };
    let first = visit("a").await;
    pool.add_member("other", OTHER_NETWORK);
    assert_eq!(visit("b").await, OTHER_NETWORK);
    for _ in 0..3 {
        assert_eq!(visit("a").await, first);
    }
}

#[tokio::test]
async fn a_rate_limit_pauses_the_whole_network() {
    let pool = Pool::on(Server::start().await, json!({}), &SAME_NETWORK);
    let paced = json!({"target": SHOP, "keepsPace": true});
    let first = pool.lease(OWNER, "a", paced.clone()).await.unwrap();
    assert_ne!(pool.lease(OWNER, "b", paced).await.unwrap(), first);
    let pace = json!({"successes": 10, "milliseconds": 1000});
    // Reports a rate limit of 30 seconds for `a`, and returns whether `b` has to pause too.
    let pauses_other = async || {
        let limited = json!({"result": "RateLimited", "retryAfterSeconds": 30, "pace": pace});
        pool.report(OWNER, "a", limited).await;
        let renewal = pool.post(OWNER, "proxyleases/b/renew", json!({})).await;
        let pause = &renewal.unwrap()["status"]["pace"]["pauseMilliseconds"];
        pause.as_u64().unwrap_or(0) > 20_000
    };
    assert!(!pauses_other().await);
    pool.set_spec(by_network());
    assert!(pauses_other().await);
}

#[tokio::test]
async fn a_prefix_length_needs_an_ipv6_address_and_is_64() {
    let pool = Pool::on(Server::start().await, json!({}), &[]);
    for (address, length) in [(ADDRESS, 64), (OTHER_NETWORK, 48)] {
        let spec =
            json!({"exitIP": address, "prefixLength": length, "until": "2999-01-01T00:00:00Z"});
        let refused = pool
            .post(OWNER, "proxycooldowns", json!({"spec": spec}))
            .await;
        let message = refused.unwrap_err()["message"].to_string();
        assert!(message.contains("spec.prefixLength"), "{message}");
    }
}
