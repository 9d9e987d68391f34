//! Tests server-side apply of leases and cooldowns, and changes of a cooldown's end. The allocator,
//! which decides in memory who gets which proxy, has to follow each such change. A request returns
//! its status code and its body.

use std::sync::Arc;
use std::time::Duration;

use aggregated_api::store::testing::FaultyStore;
use futures::future::join_all;
use lease_apiserver::allocator::cooldowns::CooldownKey;
use runtime_kit::{Clock, SteppedClock};
use serde_json::{Value, json};

use super::{COOLDOWNS, Caller, LEASES, Server};
use crate::lease;

const CRAWLER: Caller = Caller::named("system:serviceaccount:crawlers:crawler");
const EXIT: &str = "203.0.113.7";
const MINUTE: Duration = Duration::from_mins(1);

impl Server {
    async fn apply(&self, caller: &Caller, manifest: &Value) -> (u16, Value) {
        let is_lease = manifest["kind"] == "ProxyLease";
        let collection = if is_lease { LEASES } else { COOLDOWNS };
        let name = manifest["metadata"]["name"].as_str().unwrap();
        let path = format!("{collection}/{name}?fieldManager=git");
        let media = "application/apply-patch+yaml";
        self.call(caller, "PATCH", &path, media, Some(manifest))
            .await
    }

    async fn patch_cooldown(&self, name: &str, patch: &Value) -> (u16, Value) {
        let path = format!("{COOLDOWNS}/{name}");
        let media = "application/merge-patch+json";
        self.call(&CRAWLER, "PATCH", &path, media, Some(patch))
            .await
    }

    /// The time that is `minutes` from now, as a manifest writes it.
    fn in_minutes(&self, minutes: u32) -> String {
        (self.clock.now() + MINUTE * minutes).to_string()
    }

    /// The manifest of the cooldown `shop`, which ends `minutes` from now.
    fn cooldown_for(&self, minutes: u32) -> Value {
        json!({
            "apiVersion": "leases.crawl.example.com/v1alpha1", "kind": "ProxyCooldown", "metadata": {"name": "shop"},
            "spec": {"exitIP": EXIT, "target": "www.shop.example", "until": self.in_minutes(minutes)},
        })
    }

    /// The minutes for which the cooldown still keeps leases away, as a dry run shows them. It is 0
    /// if a lease would be granted.
    async fn minutes_left(&self) -> u64 {
        let probe = lease("probe", &json!({"target": "shop.example"}));
        let (code, response) = self.create_at(&CRAWLER, &probe, "?dryRun=All").await;
        let seconds = response["details"]["retryAfterSeconds"].as_u64();
        let expected_code = if seconds.is_some() { 409 } else { 201 };
        assert_eq!(code, expected_code, "{response}");
        seconds.unwrap_or(0).div_ceil(60)
    }

    async fn wait_for_minutes_left(&self, minutes: u64) {
        let is_reached = async || (self.minutes_left().await == minutes).then_some(());
        self.until("the allocator to follow", is_reached).await;
    }
}

async fn with_proxy() -> Server {
    let server = Server::start().await;
    server.proxy_with_exit("a", 1, EXIT);
    server
}

/// The allocator's key for the cooldown `shop`.
fn shop() -> CooldownKey {
    let namespace = "crawlers".into();
    let name = "shop".into();
    CooldownKey { namespace, name }
}

/// Returns the status code of an error response, and the first field that it names.
fn code_and_field((code, status): &(u16, Value)) -> (u16, &str) {
    let field = status["details"]["causes"][0]["field"].as_str();
    (*code, field.unwrap_or_default())
}

#[tokio::test]
async fn an_applied_lease_is_granted_denied_or_waits_like_a_created_one() {
    let server = with_proxy().await;
    let manifest = lease("x", &json!({}));
    // Of eight concurrent applies, one creates the lease, and the others find it.
    let responses = join_all((0..8).map(|_| server.apply(&CRAWLER, &manifest))).await;
    let mut codes: Vec<_> = responses.iter().map(|(code, _)| *code).collect();
    codes.sort_unstable();
    assert_eq!(codes, [200, 200, 200, 200, 200, 200, 200, 201]);
    assert_eq!(server.active(), 1);
    assert_eq!(
        server.apply(&Caller::named("stranger"), &manifest).await.0,
        403
    );

    let (_, denied) = server.apply(&CRAWLER, &lease("y", &json!({}))).await;
    assert_eq!(denied["reason"], "NoProxyAvailable");
    let (code, waiting) = server
        .apply(&CRAWLER, &lease("y", &json!({"waitSeconds": 60})))
        .await;
    assert_eq!(
        (code, &waiting["status"]["phase"]),
        (201, &json!("Pending"))
    );
    server.delete(&CRAWLER, "x").await;
    let is_bound = async || (server.get("y").await?["status"]["phase"] == "Bound").then_some(());
    server.until("the waiting lease", is_bound).await;

    // The ttl of the existing lease `y` cannot change, and that of the new lease `z` is too short.
    for (name, ttl) in [("y", 60), ("z", 1)] {
        let manifest = lease(name, &json!({"ttlSeconds": ttl, "waitSeconds": 60}));
        assert_eq!(
            code_and_field(&server.apply(&CRAWLER, &manifest).await),
            (422, "spec.ttlSeconds")
        );
    }
}

#[tokio::test]
async fn applies_keep_what_the_server_has_added_to_a_lease() {
    let server = with_proxy().await;
    server.pod("p", "uid-p");
    let caller = CRAWLER.in_pod("p", "uid-p");
    let mut manifest = lease("x", &json!({"target": "www.shop.example", "session": null}));
    let owner = json!({"apiVersion": "crawl.example.com/v1alpha1", "kind": "ProxyPool", "name": "eu", "uid": "uid-eu"});
    manifest["metadata"]["ownerReferences"] = json!([owner]);
    assert_eq!(server.apply(&caller, &manifest).await.0, 201);
    server.clock.advance(MINUTE);
    assert_eq!(server.renew(&caller, "x").await.0, 201);
    let renewed = server.get("x").await.unwrap();
    let managers: Vec<_> = renewed["metadata"]["managedFields"]
        .as_array()
        .unwrap()
        .iter()
        .map(|entry| json!([entry["manager"], entry["subresource"]]))
        .collect();
    assert_eq!(
        json!(managers),
        json!([["git", null], ["apiserver", null], ["unknown", "renew"]])
    );
    assert_eq!(server.apply(&caller, &manifest).await, (200, renewed));

    manifest["metadata"]
        .as_object_mut()
        .unwrap()
        .remove("ownerReferences");
    let (_, applied) = server.apply(&caller, &manifest).await;
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": "uid-p"});
    assert_eq!(applied["metadata"]["ownerReferences"], json!([pod]));
}

#[tokio::test]
async fn a_lease_has_managed_fields_from_its_first_apply_on_and_they_have_their_own_limit() {
    let server = with_proxy().await;
    let mut manifest = lease("x", &json!({"target": "shop.example"}));
    // Each manager lists all these annotations in `managedFields`. Two such lists fit, but a third
    // does not.
    let annotations = (0..1200).map(|n| (format!("l{n}"), json!("")));
    manifest["metadata"]["annotations"] = Value::Object(annotations.collect());
    assert_eq!(server.create(&CRAWLER, &manifest).await.0, 201);
    assert_eq!(server.renew(&CRAWLER, "x").await.0, 201);
    assert_eq!(
        server.get("x").await.unwrap()["metadata"].get("managedFields"),
        None
    );

    let (code, applied) = server.apply(&CRAWLER, &manifest).await;
    assert_eq!(code, 200, "{applied}");
    assert_eq!(
        applied["metadata"]["managedFields"][1]["manager"],
        "before-first-apply"
    );
    let path = format!("{LEASES}/x?fieldManager=third");
    let media = "application/apply-patch+yaml";
    let refused = server
        .call(&CRAWLER, "PATCH", &path, media, Some(&manifest))
        .await;
    assert_eq!(code_and_field(&refused), (422, "metadata.managedFields"));
}

#[tokio::test]
async fn the_allocator_follows_the_end_of_a_cooldown_also_after_a_restart() {
    let server = with_proxy().await;
    // The first apply creates the cooldown, and the others move its end.
    for (minutes, code) in [(10, 201), (30, 200), (20, 200)] {
        assert_eq!(
            server
                .apply(&CRAWLER, &server.cooldown_for(minutes))
                .await
                .0,
            code
        );
        assert_eq!(server.minutes_left().await, u64::from(minutes));
    }
    for (spec, field) in [
        (json!({"until": server.in_minutes(0)}), "spec.until"),
        (json!({"target": "other.example"}), "spec.target"),
        (json!({"exitIP": "203.0.113.8"}), "spec.exitIP"),
    ] {
        let refused = server.patch_cooldown("shop", &json!({"spec": spec})).await;
        assert_eq!(code_and_field(&refused), (422, field));
    }
    let later = json!({"spec": {"until": server.in_minutes(40)}});
    assert_eq!(
        server.patch_cooldown("shop?dryRun=All", &later).await.0,
        200
    );
    assert_eq!(server.minutes_left().await, 20);

    let server = server.restarted(MINUTE * 15).await;
    server.proxy_with_exit("a", 1, EXIT);
    assert_eq!(server.minutes_left().await, 5);
}

#[tokio::test]
async fn the_allocator_has_the_stored_end_after_failed_and_concurrent_writes() {
    let store = FaultyStore::in_memory().unwrap();
    let server = Server::start_on(Arc::<FaultyStore>::clone(&store), SteppedClock::default()).await;
    server.proxy_with_exit("a", 1, EXIT);
    server.apply(&CRAWLER, &server.cooldown_for(30)).await;
    // Any of these concurrent applies may be the last. The allocator must end up with the stored
    // one.
    let manifests: Vec<_> = (11..30)
        .rev()
        .map(|minutes| server.cooldown_for(minutes))
        .collect();
    join_all(
        manifests
            .iter()
            .map(|manifest| server.apply(&CRAWLER, manifest)),
    )
    .await;
    let until = server.cooldowns().await[0]["spec"]["until"].clone();
    let minutes = (11..30).find(|minutes| until == server.in_minutes(*minutes));
    server.wait_for_minutes_left(minutes.unwrap().into()).await;

    // This write is stored, although its client gets an error.
    store.set_loses_responses(true);
    assert_eq!(server.apply(&CRAWLER, &server.cooldown_for(5)).await.0, 500);
    store.set_loses_responses(false);
    let end = server.clock.elapsed() + MINUTE * 5;
    let has_followed = async || {
        // The controller waits before it tries again.
        server.clock.advance(Duration::from_millis(10));
        (server.context.allocator.cooldown(&shop())?.ends_at == end).then_some(())
    };
    server.until("the allocator to follow", has_followed).await;
}

#[tokio::test]
async fn an_applied_cooldown_ends_but_its_object_stays() {
    let server = with_proxy().await;
    let manifest = server.cooldown_for(10);
    let (_, applied) = server.apply(&CRAWLER, &manifest).await;
    // This second cooldown is not applied, so it is deleted at its end. That shows that the
    // controller has seen both end.
    let other = server.cooldown_for(11);
    assert_eq!(
        server.create_cooldown(&CRAWLER, &other["spec"]).await.0,
        201
    );
    server.clock.advance(MINUTE * 12);
    let is_deleted = async || (server.cooldowns().await.len() < 2).then_some(());
    server.until("the end of both", is_deleted).await;
    assert_eq!(server.minutes_left().await, 0);
    assert_eq!(server.apply(&CRAWLER, &manifest).await, (200, applied));

    // A new end in the future starts the cooldown again.
    assert_eq!(server.apply(&CRAWLER, &server.cooldown_for(5)).await.0, 200);
    assert_eq!(server.minutes_left().await, 5);
    server.clock.advance(MINUTE * 6);
    server.wait_for_minutes_left(0).await;
    // Without managed fields, the cooldown no longer counts as applied, and is deleted.
    let reset = json!({"metadata": {"managedFields": [{}]}});
    assert_eq!(server.patch_cooldown("shop", &reset).await.0, 200);
    let is_deleted = async || server.cooldowns().await.is_empty().then_some(());
    server.until("the deletion", is_deleted).await;
    assert_eq!(
        code_and_field(&server.apply(&CRAWLER, &manifest).await),
        (422, "spec.until")
    );
}

#[tokio::test]
async fn a_deleted_cooldown_stays_ended_while_a_finalizer_keeps_it() {
    let server = with_proxy().await;
    let mut manifest = server.cooldown_for(10);
    manifest["metadata"]["finalizers"] = json!(["example.com/keep"]);
    server.apply(&CRAWLER, &manifest).await;
    server.delete_cooldown(&CRAWLER, "shop").await;
    let later = json!({"spec": {"until": server.in_minutes(40)}});
    assert_eq!(server.patch_cooldown("shop", &later).await.0, 200);
    assert_eq!(server.minutes_left().await, 0);
    let server = server.restarted(MINUTE).await;
    assert_eq!(server.context.allocator.cooldown(&shop()), None);
    server
        .patch_cooldown("shop", &json!({"metadata": {"finalizers": null}}))
        .await;
    assert!(server.cooldowns().await.is_empty());
}

#[tokio::test]
async fn a_ban_counts_again_after_its_cooldown_was_shortened() {
    let server = with_proxy().await;
    let spec = json!({"target": "shop.example", "ttlSeconds": 3600});
    server.create(&CRAWLER, &lease("x", &spec)).await;
    let ban = json!({"result": "Banned"});
    server.report(&CRAWLER, "x", &ban).await;
    let name = server.cooldowns().await[0]["metadata"]["name"].clone();
    let sooner =
        json!({"spec": {"until": server.in_minutes(1)}, "status": {"reason": "Requested"}});
    let (_, patched) = server.patch_cooldown(name.as_str().unwrap(), &sooner).await;
    assert_eq!(patched["status"]["reason"], "Banned");
    server.clock.advance(MINUTE * 2);
    let is_deleted = async || server.cooldowns().await.is_empty().then_some(());
    server.until("the end of the cooldown", is_deleted).await;
    assert_eq!(
        server.report(&CRAWLER, "x", &ban).await.1["status"]["counted"],
        true
    );
    // The level is the number of bans in a row.
    assert_eq!(server.cooldowns().await[0]["status"]["level"], 2);
}
