//! Tests the resources that the server computes for each request, and the metrics for autoscalers.
//!
//! A `LeaseDemand` counts the leases that a pool has, has denied, or keeps waiting. Its `forScaling` counts only
//! those that more proxies would help, and `largestTargetWanted` is the number of exits that the most wanted site
//! needs. A `LeaseReview` says which proxies a lease could get, and `ProxyMetrics` add up what holders have reported
//! about one proxy. A request returns its status code and its body.

mod activity;
mod blocks;
mod failures;
mod gauges;
mod unneeded;

use std::time::Duration;

use crawl_api::proxy::ExitMode;
use lease_apiserver::allocator::pool_info::{PoolInfo, PoolKey};
use serde_json::{Value, json};

use super::{Caller, Server};
use crate::lease;

const CRAWLER: Caller = Caller::named("system:serviceaccount:crawlers:crawler");
const BASE: &str = "/apis/leases.crawl.example.com/v1alpha1";

impl Server {
    /// The status of the `LeaseDemand` of the pool `eu`.
    async fn demand(&self) -> Value {
        let path = format!("{BASE}/namespaces/crawlers/leasedemands/eu");
        self.read(&path).await.unwrap()["status"].clone()
    }

    async fn review(&self, spec: &Value) -> (u16, Value) {
        let path = format!("{BASE}/namespaces/crawlers/leasereviews");
        let body = json!({"spec": spec});
        self.call(&CRAWLER, "POST", &path, "application/json", Some(&body))
            .await
    }
}

/// The manifest of a lease from the pool `eu`.
fn wanted(name: &str, target: &str) -> Value {
    lease(name, &json!({"poolRef": {"name": "eu"}, "target": target}))
}

/// The manifest of a lease from the pool `eu`, whose name the server generates.
fn generated(spec: &Value) -> Value {
    let mut spec = spec.clone();
    spec["poolRef"] = json!({"name": "eu"});
    let mut lease = lease("", &spec);
    lease["metadata"] = json!({"generateName": "crawler-"});
    lease
}

#[tokio::test]
async fn the_demand_of_a_pool_counts_each_lease_that_somebody_wants_once() {
    let server = Server::start().await;
    server.pool("eu");
    let unused = server.demand().await;
    assert_eq!(unused["leasable"], 0);
    server.pool_member("a", 2);
    for name in ["one", "two"] {
        let target = format!("{name}.example");
        assert_eq!(server.create(&CRAWLER, &wanted(name, &target)).await.0, 201);
    }
    let mut waiting = wanted("patient", "shop.example");
    waiting["spec"]["waitSeconds"] = json!(600);
    assert_eq!(server.create(&CRAWLER, &waiting).await.0, 201);

    let in_other_pod = CRAWLER.in_pod("p", "uid-p");
    server.pod("p", "uid-p");
    let with_random_id = |mut lease: Value| {
        lease["metadata"]["annotations"] = json!({"crawl.example.com/random-id": "true"});
        lease
    };
    // The same creates are denied three times. They stand for five wanted leases: three with a name
    // or a requestID, and one without for each of the two callers.
    for round in 0..3 {
        let id = format!("random-{round}");
        let with_request_id = generated(&json!({"target": "shop.example", "requestID": id}));
        for (caller, denied) in [
            // Each name and each requestID counts once.
            (&CRAWLER, wanted("x", "shop.example")),
            (&CRAWLER, wanted("y", "shop.example")),
            (&CRAWLER, generated(&json!({"requestID": "r"}))),
            // Creates with neither count once for each holder and site.
            (&CRAWLER, generated(&json!({"target": "shop.example"}))),
            (&CRAWLER, generated(&json!({"target": "www.shop.example"}))),
            // A name or requestID that is marked as random counts as if it were missing.
            (&CRAWLER, with_random_id(wanted(&id, "shop.example"))),
            (&CRAWLER, with_random_id(with_request_id)),
            (&in_other_pod, generated(&json!({"target": "shop.example"}))),
        ] {
            let (code, refused) = server.create(caller, &denied).await;
            assert_eq!(
                (code, &refused["reason"]),
                (409, &json!("NoProxyAvailable"))
            );
        }
    }
    // The shop is the most wanted site, with five leases: the waiting one, and all denied ones except `r`, which has
    // no target.
    let demand = server.demand().await;
    let expected = json!({
        "asOf": demand["asOf"], "active": 2, "waiting": 1, "denied": 5, "deniedInCooldown": 0,
        "denialReasons": {"AtCapacity": 5},
        "largestTargetWanted": 5, "largestTargetWantedWithCooldown": 5, "maxLeasesPerTarget": 1,
        "leasable": 1, "capacity": 2,
        "forScaling": {
            "waiting": 1, "denied": 5, "deniedInCooldown": 0, "largestTargetWanted": 5, "largestTargetWantedWithCooldown": 5,
        },
    });
    assert_eq!(demand, expected);

    // A lease that gets a proxy is no longer denied.
    server.pool_member("b", 1);
    server
        .until("the waiting lease to be bound", async || {
            let patient = server.get("patient").await?;
            (patient["status"]["phase"] == "Bound").then_some(())
        })
        .await;
    server.pool_member("c", 1);
    assert_eq!(
        server
            .create(&CRAWLER, &wanted("x", "shop.example"))
            .await
            .0,
        201
    );
    let demand = server.demand().await;
    assert_eq!(demand["active"], 4);
    assert_eq!(demand["denied"], 4);

    // Denials that are not repeated are forgotten.
    server.clock.advance(Duration::from_mins(6));
    assert_eq!(server.demand().await["denied"], 0);
}

#[tokio::test]
async fn denials_because_of_cooldowns_are_counted_apart() {
    let server = Server::start().await;
    server.pool("eu");
    server.pool_member("a", 5);
    let cooldown =
        json!({"proxyUID": "uid-a", "target": "shop.example", "until": "2100-01-01T00:00:00Z"});
    assert_eq!(server.create_cooldown(&CRAWLER, &cooldown).await.0, 201);
    let (code, _) = server.create(&CRAWLER, &wanted("x", "shop.example")).await;
    assert_eq!(code, 409);
    let demand = server.demand().await;
    // The only proxy has free slots, so the cooldown alone is the cause of the denial.
    assert_eq!(demand["denied"], 0);
    assert_eq!(demand["deniedInCooldown"], 1);
    assert_eq!(demand["largestTargetWanted"], 0);
    assert_eq!(demand["largestTargetWantedWithCooldown"], 1);
}

#[tokio::test]
async fn demands_are_unavailable_until_the_proxies_are_listed() {
    let server = Server::start().await;
    server.forget_watches();
    let path = format!("{BASE}/leasedemands");
    let reader = Caller::named("reader");
    let (code, refused) = server.call(&reader, "GET", &path, "", None).await;
    assert_eq!(code, 503);
    let message = refused["message"].as_str().unwrap();
    assert!(message.contains("has not listed the proxies"), "{message}");
}

#[tokio::test]
async fn a_review_has_the_verdict_for_each_proxy_and_the_checks_of_a_create() {
    let server = Server::start().await;
    server.pool("eu");
    server.pool_member("busy", 1);
    let (_, made) = server.create(&CRAWLER, &wanted("x", "other.example")).await;
    server.pool_member("free", 1);
    server.pool_member("resting", 1);
    let cooldown = json!({"proxyUID": "uid-resting", "target": "shop.example", "until": "2100-01-01T00:00:00Z"});
    assert_eq!(server.create_cooldown(&CRAWLER, &cooldown).await.0, 201);

    let spec = json!({"poolRef": {"name": "eu"}, "target": "https://www.shop.example/"});
    let (code, answer) = server.review(&spec).await;
    assert_eq!(code, 201, "{answer}");
    let status = &answer["status"];
    assert_eq!(status["free"], 1);
    let verdict = |name: &str| {
        let proxies = status["proxies"].as_array().unwrap();
        proxies
            .iter()
            .find(|proxy| proxy["proxy"]["name"] == name)
            .unwrap()
            .clone()
    };
    assert_eq!(verdict("resting")["reason"], "InCooldown");
    assert_eq!(verdict("resting")["until"], "2100-01-01T00:00:00Z");
    assert_eq!(verdict("busy")["reason"], "AtCapacity");
    assert_eq!(verdict("busy")["until"], made["status"]["expiresAt"]);
    assert_eq!(server.list().await.len(), 1, "a review leases nothing");

    for (spec, code) in [
        (json!({"poolRef": {"name": "nowhere"}}), 422),
        (json!({"poolRef": {"name": "eu"}, "selector": {}}), 201),
        (json!({"target": "no host"}), 422),
        (
            json!({"poolRef": {"name": "eu", "namespace": "other"}}),
            422,
        ),
    ] {
        assert_eq!(server.review(&spec).await.0, code, "{spec}");
    }
}

#[tokio::test]
async fn a_served_session_ends_its_denials_for_the_site_whatever_their_names() {
    let server = Server::start().await;
    server.pool("eu");
    let attempt = async |name: &str, session: &str, target: &str| {
        let mut lease = wanted(name, target);
        lease["spec"]["session"] = json!(session);
        server.create(&CRAWLER, &lease).await.0
    };
    for (name, session, target) in [
        ("first", "ann", "shop.example"),
        ("second", "ann", "www.shop.example"),
        ("other-site", "ann", "news.example"),
        ("other-session", "bob", "shop.example"),
    ] {
        assert_eq!(attempt(name, session, target).await, 409);
    }
    assert_eq!(server.demand().await["denied"], 4);
    server.pool_member("a", 1);
    assert_eq!(attempt("third", "ann", "shop.example").await, 201);
    // Ann's two denials for the shop have ended. Those for the other site and for Bob remain.
    assert_eq!(server.demand().await["denied"], 2);
}

#[tokio::test]
async fn a_pool_that_grows_for_cooldowns_tells_clients_to_try_again_soon() {
    let server = Server::start().await;
    server.pool("eu");
    let key = PoolKey {
        namespace: "crawlers".into(),
        name: "eu".into(),
    };
    let mut proxy = Server::proxy_info("a", 5);
    proxy.pool = Some(key.clone());
    proxy.exit_ip = Some("203.0.113.7".into());
    server.context.allocator.observe_proxy(proxy);
    let of_session = |name: &str, policy: &str| {
        let mut lease = wanted(name, "shop.example");
        lease["spec"]["session"] = json!("ann");
        lease["spec"]["sessionPolicy"] = json!(policy);
        lease
    };
    let banned = of_session("banned", "Preferred");
    assert_eq!(server.create(&CRAWLER, &banned).await.0, 201);
    let report = json!({"result": "Banned"});
    assert_eq!(server.report(&CRAWLER, "banned", &report).await.0, 201);
    let retry_after = async |policy| {
        let (_, refused) = server.create(&CRAWLER, &of_session("next", policy)).await;
        refused["details"]["retryAfterSeconds"].as_u64().unwrap()
    };
    let cooldown = retry_after("Preferred").await;
    assert!(cooldown > 60, "{cooldown}");
    // If the pool adds proxies for cooldowns, the client should try again after five seconds.
    let grows = PoolInfo {
        grows_for_cooldowns: true,
        ..PoolInfo::DEFAULT
    };
    server.context.allocator.observe_pool(&key, Some(grows));
    assert_eq!(retry_after("Preferred").await, 5);
    // No new proxy has the exit that this lease requires.
    assert_eq!(retry_after("Required").await, cooldown);
}

#[tokio::test]
async fn proxy_metrics_sum_up_what_holders_report_by_site() {
    let server = Server::start().await;
    server.proxy_with_exit("a", 5, "203.0.113.7");
    let path = format!("{BASE}/namespaces/crawlers/proxymetrics");
    assert_eq!(server.read(&path).await.unwrap()["items"], json!([]));
    let shop = lease("shop", &json!({"target": "shop.example.com"}));
    assert_eq!(server.create(&CRAWLER, &shop).await.0, 201);
    let counts = json!({"spec": {"ok": 40, "errors": 1, "bytes": 1000}});
    assert_eq!(server.renew_with(&CRAWLER, "shop", &counts).await.0, 201);
    for report in [
        json!({"result": "Banned"}),
        json!({"result": "RateLimited", "target": "www.other.example"}),
    ] {
        assert_eq!(server.report(&CRAWLER, "shop", &report).await.0, 201);
    }
    let metrics = server.read(&format!("{path}/a")).await.unwrap();
    let status = &metrics["status"];
    assert_eq!(status["exitIP"], "203.0.113.7");
    let requests = |ok: i64, rate_limited: i64, banned: i64, errors: i64, bytes: i64| json!({"ok": ok, "rateLimited": rate_limited, "banned": banned, "errors": errors, "bytes": bytes, "refusals": rate_limited + banned});
    assert_eq!(status["total"], requests(40, 1, 1, 1, 1000));
    assert_eq!(
        status["sites"],
        json!([
            {"target": "example.com", "requests": requests(40, 0, 1, 1, 1000)},
            {"target": "other.example", "requests": requests(0, 1, 0, 0, 0)},
        ])
    );
}

/// The members of the pool in [`demand_of_ten`].
#[derive(Clone, Copy)]
struct Members {
    proxies: usize,
    /// The slots of each proxy.
    slots: usize,
    /// How many of the proxies have a cooldown for the target of the leases.
    in_cooldown: usize,
}

/// Returns the demand after ten crawlers have created a lease with `spec`, and may wait.
async fn demand_of_ten(members: Members, mut spec: Value) -> Value {
    let server = Server::start().await;
    server.pool("eu");
    for number in 0..members.proxies {
        server.pool_member(&number.to_string(), members.slots);
    }
    for number in 0..members.in_cooldown {
        let mut cooldown =
            json!({"proxyUID": format!("uid-{number}"), "until": "2100-01-01T00:00:00Z"});
        if let Some(target) = spec.get("target") {
            cooldown["target"] = target.clone();
        }
        assert_eq!(server.create_cooldown(&CRAWLER, &cooldown).await.0, 201);
    }
    spec["waitSeconds"] = json!(60);
    for _ in 0..10 {
        assert_eq!(server.create(&CRAWLER, &generated(&spec)).await.0, 201);
    }
    server.demand().await
}

#[tokio::test]
async fn leases_that_wait_for_a_cooldown_count_for_scaling_like_those_denied_for_it() {
    let members = Members {
        proxies: 2,
        slots: 5,
        in_cooldown: 2,
    };
    let demand = demand_of_ten(members, json!({"target": "shop.example"})).await;
    assert_eq!(demand["largestTargetWanted"], 10);
    assert_eq!(demand["waiting"], 10);
    assert_eq!(demand["deniedInCooldown"], 0);
    let for_scaling = json!({
        "waiting": 0, "denied": 0, "deniedInCooldown": 10, "largestTargetWanted": 0, "largestTargetWantedWithCooldown": 10,
    });
    assert_eq!(demand["forScaling"], for_scaling);
    // The pool needs an exit for each of the ten leases, besides the two in cooldown.
    assert_eq!(demand["proxiesWantedWithCooldown"], 12);
}

#[tokio::test]
async fn proxies_in_cooldown_do_not_count_as_usable() {
    // Of ten proxies, four are in cooldown. Ten leases for one site need ten others.
    let members = Members {
        proxies: 10,
        slots: 5,
        in_cooldown: 4,
    };
    let demand = demand_of_ten(members, json!({"target": "shop.example"})).await;
    assert_eq!(demand["largestTargetWanted"], 10);
    assert_eq!(demand["proxiesWantedWithCooldown"], 14);
    let members = Members {
        proxies: 14,
        slots: 5,
        in_cooldown: 4,
    };
    let grown = demand_of_ten(members, json!({"target": "shop.example"})).await;
    assert_eq!(
        grown["proxiesWantedWithCooldown"], 14,
        "the pool does not shrink again"
    );
    // Leases without a site can share proxies: five with two slots each, besides the three in
    // cooldown.
    let members = Members {
        proxies: 5,
        slots: 2,
        in_cooldown: 3,
    };
    let without_target = demand_of_ten(members, json!({})).await;
    assert_eq!(without_target["proxiesWantedWithCooldown"], 8);
}

#[tokio::test]
async fn the_leases_of_a_session_want_one_exit() {
    let mut spec = json!({"target": "shop.example", "session": "account"});
    for proxies in [0, 1] {
        let members = Members {
            proxies,
            slots: 10,
            in_cooldown: 0,
        };
        let demand = demand_of_ten(members, spec.clone()).await;
        assert_eq!(demand["largestTargetWanted"], 1);
    }
    spec["sessionPolicy"] = json!("Required");
    // The session's only proxy has four slots.
    let members = Members {
        proxies: 1,
        slots: 4,
        in_cooldown: 0,
    };
    let demand = demand_of_ten(members, spec).await;
    assert_eq!(demand["active"], 4);
    assert_eq!(demand["waiting"], 6);
    let for_scaling = &demand["forScaling"];
    assert_eq!(for_scaling["waiting"], 0, "more proxies would not help");
}

#[tokio::test]
async fn the_leases_of_a_gateway_want_no_exits_of_their_own() {
    for mode in [ExitMode::Rotating, ExitMode::Session] {
        let server = Server::start().await;
        server.pool("eu");
        let mut gateway = Server::proxy_info("gateway", 3);
        gateway.exit_mode = mode;
        gateway.pool = Some(PoolKey {
            namespace: "crawlers".into(),
            name: "eu".into(),
        });
        server.context.allocator.observe_proxy(gateway);
        // Three leases fill the gateway's slots, two wait, and the last is denied.
        for wait in [0, 0, 0, 60, 60, 0] {
            let spec = json!({"target": "shop.example", "waitSeconds": wait});
            server.create(&CRAWLER, &generated(&spec)).await;
        }
        let demand = server.demand().await;
        assert_eq!(demand["active"], 3);
        for counts in [&demand, &demand["forScaling"]] {
            assert_eq!(counts["waiting"], 2);
            assert_eq!(counts["denied"], 1);
            assert_eq!(counts["largestTargetWanted"], 0);
            assert_eq!(counts["largestTargetWantedWithCooldown"], 0);
        }
    }
}

#[tokio::test]
async fn a_review_shows_no_proxy_as_free_if_a_quota_refuses_the_create() {
    let server = Server::start().await;
    server.proxy("a", 1);
    server
        .context
        .allocator
        .observe_quota(("crawlers".into(), "leases".into()), Some(0));
    let (_, review) = server.review(&json!({})).await;
    assert_eq!(review["status"]["free"], 0);
    let reason = &review["status"]["reasons"][0];
    assert_eq!(reason["reason"], "QuotaExceeded");
    let (_, refused) = server.create(&CRAWLER, &lease("x", &json!({}))).await;
    assert!(
        refused["message"]
            .as_str()
            .unwrap()
            .ends_with(reason["message"].as_str().unwrap())
    );
}

#[tokio::test]
async fn leases_that_fit_no_proxy_of_the_pool_do_not_count_for_scaling() {
    let server = Server::start().await;
    server.pool("eu");
    server.pool_member("a", 5);
    // The proxy has no SOCKS5, so two leases wait, and the third is denied.
    for wait in [60, 60, 0] {
        let spec = json!({"target": "shop.example", "schemes": ["socks5"], "waitSeconds": wait});
        server.create(&CRAWLER, &generated(&spec)).await;
    }
    let demand = server.demand().await;
    for (field, leases) in [("waiting", 2), ("denied", 1), ("largestTargetWanted", 3)] {
        assert_eq!(demand[field], leases, "{field}");
        assert_eq!(demand["forScaling"][field], 0, "{field}");
    }
}
