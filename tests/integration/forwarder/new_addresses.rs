//! Tests pools that replace their banned members to get new addresses, and pools that count an IPv6 /64 as one exit.
//!
//! The pool's condition `BanReplacement` says whether it replaces members, and why not. Setting `fleet.operator` to `None`
//! stops the operator.

use std::net::SocketAddr;

use crawl_api::ban_replacement::ReplaceBanned;
use crawl_api::conditions as c;
use crawl_api::lease::ProxyLease;
use crawl_api::proxy_endpoint::ProxyEndpoint;
use kube::api::{Patch, PatchParams, PostParams};
use kube::{Api, ResourceExt};
use mock_cloud::faults::Fault;
use serde_json::json;

use super::setup::{ANONYMOUS, Fleet, Forwarder, site};
use crate::support::{ban_member, create, deleted, namespace, patch, wait_for, wait_until};

/// Starts a fleet whose pool replaces banned members, and may create enough machines for that.
async fn start_replacing(namespace: &'static str, replicas: i32) -> Fleet {
    Fleet::start(namespace, |pool| {
        pool.replicas = Some(replicas);
        pool.replace_banned = Some(ReplaceBanned::default());
        pool.limits.get_or_insert_default().creates_per_hour = Some(100);
    })
    .await
}

impl Fleet {
    /// The reason and the message of the condition BanReplacement.
    async fn ban_replacement(&self) -> (String, String) {
        let pool = self.env.pools().get("eu").await.unwrap();
        let condition = pool.condition(c::BAN_REPLACEMENT).cloned();
        condition.map_or_else(Default::default, |found| (found.reason, found.message))
    }

    /// Waits until the condition BanReplacement has this reason, and returns its message.
    async fn wait_for_reason(&self, reason: &str) -> String {
        wait_for(reason, async || {
            let (found, message) = self.ban_replacement().await;
            (found == reason).then_some(message)
        })
        .await
    }

    async fn wait_until_gone(&self, member: &str) {
        wait_until(&self.env.proxies(), member, "its deletion", deleted).await;
    }

    /// Opens a tunnel and reports a ban. Returns the name of the member.
    async fn ban_through(&self, forwarder: &Forwarder, user: &str, shop: SocketAddr) -> String {
        let tunnel = wait_for("an exit", async || {
            forwarder.try_open(user, shop).await.ok()
        })
        .await;
        let member = self.proxy_with(&tunnel.exit).await.name_any();
        let report = format!("/report?port={}", tunnel.local_port());
        forwarder.post(user, &report).await.unwrap();
        member
    }

    /// Waits until the member is gone or replacing has stopped, and returns whether it is gone.
    async fn wait_for_replacement_or_stop(&self, member: &str) -> bool {
        wait_for("the replacement or the stop", async || {
            let pool = self.env.pools().get("eu").await.unwrap();
            if pool.condition(c::BAN_REPLACEMENT)?.status == "False" {
                return Some(false);
            }
            let proxy = self.env.proxies().get_opt(member).await.unwrap();
            proxy.is_none().then_some(true)
        })
        .await
    }
}

/// The site bans every new member at once, so replacing only costs money, and the pool stops. That stop survives a restart
/// of the operator, and ends with `kubectl px resume`.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn banned_members_are_replaced_until_the_site_refuses_new_addresses_and_after_resume() {
    let mut fleet = start_replacing("replace-banned", 1).await;
    let forwarder = fleet.forwarder(&[]).await;
    let shop = site(1).await;
    // Ban each new member, until the pool concludes that the site refuses all new addresses and
    // stops replacing.
    let mut banned = Vec::new();
    for _ in 0..6 {
        let member = fleet.ban_through(&forwarder, ANONYMOUS, shop).await;
        let is_gone = fleet.wait_for_replacement_or_stop(&member).await;
        banned.push(member);
        if !is_gone {
            break;
        }
    }
    let message = fleet.wait_for_reason(c::REASON_NEW_ADDRESSES_REFUSED).await;
    assert!(
        message.contains("kubectl px resume replace-banned/eu"),
        "{message}"
    );
    // The pool must not give up before it has tried three new addresses.
    assert!(banned.len() >= 4, "{banned:?}");

    // The spec changes while no operator runs. Its observedGeneration then shows when the new operator has reconciled the pool.
    fleet.operator = None;
    fleet.kubectl(&[
        "patch",
        "proxypool",
        "eu",
        "--type=merge",
        "-p",
        r#"{"spec":{"maxLeasesPerTarget":2}}"#,
    ]);
    fleet.operator = Some(fleet.env.operator());
    let pool = wait_until(&fleet.env.pools(), "eu", "a pass", |pool| {
        let observed = pool?.status.as_ref()?.observed_generation;
        (observed == pool?.metadata.generation).then_some(pool?.clone())
    })
    .await;
    assert_eq!(pool.condition(c::BAN_REPLACEMENT).unwrap().message, message);
    assert!(
        pool.status
            .unwrap()
            .ban_replacement
            .unwrap()
            .members
            .is_empty()
    );

    // The member that was banned last has been kept, and is replaced now.
    fleet.px(&["resume", "replace-banned/eu"]).await;
    fleet.wait_until_gone(banned.last().unwrap()).await;
    fleet.wait_for_reason(c::REASON_NO_BANNED_MEMBERS).await;
}

/// A sticky session reports a ban of its exit. That it has used the member must not delay the replacement, which the
/// operator counts once.
#[tokio::test(flavor = "multi_thread")]
async fn a_session_that_reports_a_ban_does_not_keep_its_member() {
    let fleet = start_replacing("replace-session", 2).await;
    let forwarder = fleet.forwarder(&[]).await;
    let shop = site(1).await;
    let member = fleet.ban_through(&forwarder, "account-7", shop).await;
    fleet.wait_until_gone(&member).await;
    let metric = r#"proxy_operator_replacements_total{cause="Banned",namespace="replace-session",pool="eu"}"#;
    let count = fleet.operator.as_ref().unwrap().metric(metric).await;
    assert!((count - 1.0).abs() < 0.1, "{count}");
}

/// Whoever reports a ban can make the pool's owner buy a machine, so the ban of another namespace is ignored until that is
/// in `trustedNamespaces`. The condition counts the ignored ban, but names neither the namespace, the site nor the member.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn the_ban_of_another_namespace_replaces_a_member_once_the_owner_trusts_it() {
    const TEAM: &str = "replace-trusted-team";
    let fleet = start_replacing("replace-trusted", 1).await;
    let client = &fleet.env.client;
    let pools = fleet.env.pools();
    namespace(client, TEAM).await;
    let member = ban_member(client, TEAM, "replace-trusted/eu", "shop.example").await;
    let (reason, message) = wait_for("the ignored ban", async || {
        let (reason, message) = fleet.ban_replacement().await;
        message.contains("1 ban from").then_some((reason, message))
    })
    .await;
    assert_eq!(reason, c::REASON_NO_BANNED_MEMBERS);
    for hidden in [TEAM, "shop.example", &member] {
        assert!(!message.contains(hidden), "{message}");
    }

    let trusting = |name| json!({"spec": {"replaceBanned": {"trustedNamespaces": [name]}}});
    for invalid in ["*", "Team", "team/crawler"] {
        let params = PatchParams::default();
        let change = Patch::Merge(trusting(invalid));
        let refused = pools
            .patch("eu", &params, &change)
            .await
            .unwrap_err()
            .to_string();
        assert!(refused.contains("takes only names of"), "{refused}");
    }
    patch(&pools, "eu", trusting(TEAM)).await;
    fleet.wait_until_gone(&member).await;
}

/// A banned member stays as long as a lease for another site uses it. Later the cloud hands out its banned address again,
/// and the pool replaces the member that gets it without a new report.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn a_needed_member_stays_and_one_that_gets_a_banned_address_is_replaced_too() {
    let fleet = start_replacing("replace-reissued", 1).await;
    let env = &fleet.env;
    let address = fleet.proxies().await[0].exit_ip().unwrap().to_owned();
    let leases: Api<ProxyLease> = Api::namespaced(env.client.clone(), env.namespace);
    let spec = json!({"target": "news.example", "ttlSeconds": 3600});
    create(
        &leases,
        &ProxyLease::new("news", serde_json::from_value(spec).unwrap()),
    )
    .await;
    let first = ban_member(&env.client, env.namespace, "eu", "shop.example").await;
    let message = fleet.wait_for_reason(c::REASON_BANNED_MEMBERS_KEPT).await;
    assert!(message.contains("another site"), "{message}");
    fleet.kubectl(&["delete", "proxylease", "news"]);
    fleet.wait_until_gone(&first).await;

    // The cloud gives the next instance the address of the first member, which is still banned.
    let ip = address.parse().unwrap();
    let reissues = env
        .cloud
        .client
        .add_create_faults(1, Fault::GiveAddress { ip });
    reissues.await.unwrap();
    let second = ban_member(&env.client, env.namespace, "eu", "shop.example").await;
    fleet.wait_until_gone(&second).await;
    wait_for("a member with a third address", async || {
        let [member] = fleet.proxies().await.try_into().ok()?;
        (member.exit_ip()? != address).then_some(())
    })
    .await;
    let pool = env.pools().get("eu").await.unwrap();
    let sites = pool.status.unwrap().ban_replacement.unwrap().sites;
    assert_eq!(sites[0].reissued.len(), 1, "{sites:?}");
}

/// The exits of both members are in the same /64, so they count as one exit. That takes only one lease for a site, a
/// cooldown of one member applies to both, and forgiving the other member ends it.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn the_addresses_of_one_network_share_their_limit_and_their_cooldowns() {
    let mut fleet = Fleet::start("ipv6-prefix", |pool| {
        pool.replicas = Some(2);
        pool.ipv6_prefix_length = Some(64);
    })
    .await;
    // The instances of mock-cloud have only IPv4 addresses, so the test says what the probes have seen.
    fleet.operator = None;
    let env = &fleet.env;
    let endpoints: Api<ProxyEndpoint> = Api::namespaced(env.client.clone(), env.namespace);
    let members: Vec<_> = fleet
        .proxies()
        .await
        .iter()
        .map(ResourceExt::name_any)
        .collect();
    for (member, address) in members.iter().zip(["2001:db8::1", "2001:db8::2"]) {
        let params = PatchParams::default();
        let patch = Patch::Merge(json!({"status": {"exitIP": address}}));
        env.proxies()
            .patch_status(member, &params, &patch)
            .await
            .unwrap();
        wait_until(&endpoints, member, "the new address", |endpoint| {
            (endpoint?.status.as_ref()?.exit_ip.as_deref()? == address).then_some(())
        })
        .await;
    }
    let leases: Api<ProxyLease> = Api::namespaced(env.client.clone(), env.namespace);
    let spec = json!({"target": "shop.example", "ttlSeconds": 3600});
    let lease = |name| ProxyLease::new(name, serde_json::from_value(spec.clone()).unwrap());
    create(&leases, &lease("first")).await;
    let denied = leases
        .create(&PostParams::default(), &lease("second"))
        .await;
    assert!(
        format!("{denied:?}").contains("AtTargetCapacity"),
        "{denied:?}"
    );

    // The lease of a session names no site, so the forwarder has to apply the cooldown itself.
    let forwarder = fleet.forwarder(&[]).await;
    let shop = site(1).await;
    forwarder.open("account-7", shop).await;
    let target = shop.ip().to_string();
    fleet
        .px(&["cool", &members[0], "--site", &target, "--for=1h"])
        .await;
    let refusal = wait_for("the cooldown", async || {
        forwarder.try_open("account-7", shop).await.err()
    })
    .await;
    assert!(refusal.contains("InCooldown"), "{refusal}");
    fleet.px(&["forgive", &members[1]]).await;
    assert_eq!(fleet.cooldowns(), "");
}
