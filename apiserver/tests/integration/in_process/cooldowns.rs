//! Tests how reports of bans start cooldowns, and what users can do with `ProxyCooldown` objects.
//!
//! The names of the tests and the field `restUntil` call a cooldown a *rest*. Its *level* counts the bans in a
//! row, each of which makes it longer. A *binding* is one grant of a proxy to a lease. A request returns its
//! status code and its body.

use std::time::Duration;

use futures::future::join_all;
use runtime_kit::Clock;
use serde_json::{Value, json};

use super::{Caller, Server};
use crate::lease;

const CRAWLER: Caller = Caller::named("system:serviceaccount:crawlers:crawler");
const OWNER: Caller = Caller::named("owner");
const EXIT: &str = "203.0.113.7";

/// Starts a server with one proxy, whose exit is [`EXIT`]. Returns it with the lease `x`, which has that proxy
/// for a site.
async fn server_with_lease() -> (Server, Value) {
    let server = Server::start().await;
    server.proxy_with_exit("a", 9, EXIT);
    let spec = json!({"target": "shop.example.com"});
    let (code, made) = server.create(&CRAWLER, &lease("x", &spec)).await;
    assert_eq!(code, 201, "{made}");
    (server, made)
}

/// Tries to lease a proxy for `target`. Returns the reasons of the denial and the seconds after which to try
/// again, or `None` if the lease was granted.
async fn denial_for(server: &Server, target: &str) -> Option<(Vec<String>, u64)> {
    let spec = json!({"target": target});
    let (code, answer) = server.create(&CRAWLER, &lease("probe", &spec)).await;
    if code == 201 {
        assert_eq!(server.delete(&CRAWLER, "probe").await.0, 200);
        return None;
    }
    assert_eq!((code, &answer["reason"]), (409, &json!("NoProxyAvailable")));
    let details = &answer["details"];
    let reasons = details["causes"]
        .as_array()
        .unwrap()
        .iter()
        .map(|cause| cause["reason"].as_str().unwrap().to_owned());
    let retry = details["retryAfterSeconds"].as_u64().unwrap();
    Some((reasons.collect(), retry))
}

#[tokio::test]
async fn sixteen_reports_of_a_ban_count_once_and_rest_the_exit_for_the_site() {
    let (server, made) = server_with_lease().await;
    let binding = json!({
        "proxyUID": made["status"]["proxy"]["uid"], "token": made["status"]["lastToken"],
    });
    let ban = json!({"result": "Banned", "httpStatus": 403, "binding": binding});
    let reports = (0..16).map(|_| server.report(&CRAWLER, "x", &ban));
    let answers = join_all(reports).await;
    for (code, answer) in &answers {
        assert_eq!(*code, 201, "{answer}");
        assert_eq!(answer["status"]["phase"], "Bound");
        assert!(answer["status"]["restUntil"].is_string(), "{answer}");
    }
    let counted = answers
        .iter()
        .filter(|(_, answer)| answer["status"]["counted"] == true);
    assert_eq!(counted.count(), 1);
    let cooldowns = server.cooldowns().await;
    let [cooldown] = &*cooldowns else {
        panic!("{cooldowns:?}")
    };
    assert_eq!(cooldown["spec"]["exitIP"], EXIT);
    assert_eq!(cooldown["spec"]["target"], "example.com");
    assert_eq!(cooldown["status"]["reason"], "Banned");
    assert_eq!(cooldown["status"]["level"], 1);

    assert_eq!(server.delete(&CRAWLER, "x").await.0, 200);
    let (reasons, retry) = denial_for(&server, "www.example.com").await.unwrap();
    assert_eq!(reasons, ["InCooldown"]);
    // The cooldown after a first ban lasts 10 to 20 minutes.
    assert!((600..=1200).contains(&retry), "{retry}");
    assert_eq!(denial_for(&server, "other.example").await, None);

    // The cooldown outlasts a restart, and applies to a new proxy with the same exit. About a minute of it has
    // passed.
    let server = server.restarted(Duration::from_mins(1)).await;
    server.proxy_with_exit("b", 9, EXIT);
    let (_, seconds_left) = denial_for(&server, "example.com").await.unwrap();
    assert!(
        (retry - 62..=retry - 59).contains(&seconds_left),
        "{seconds_left} of {retry}"
    );
    server.clock.advance(Duration::from_secs(seconds_left));
    assert_eq!(denial_for(&server, "example.com").await, None);
    let deleted = async || server.cooldowns().await.is_empty().then_some(());
    server.until("the cooldown to be deleted", deleted).await;
}

#[tokio::test]
async fn a_cooldown_without_an_exit_ip_names_a_proxy_of_its_namespace() {
    let server = Server::start().await;
    for (name, namespace) in [("a", "crawlers"), ("b", "others")] {
        let mut proxy = Server::proxy_info(name, 9);
        proxy.namespace = namespace.into();
        proxy.exit_ip = None;
        server.context.allocator.observe_proxy(proxy);
    }
    let shop = lease("x", &json!({"target": "shop.example.com"}));
    assert_eq!(server.create(&CRAWLER, &shop).await.0, 201);
    let ban = json!({"result": "Banned"});
    assert_eq!(server.report(&CRAWLER, "x", &ban).await.0, 201);
    assert_eq!(server.cooldowns().await[0]["status"]["proxyName"], "a");

    // The proxy `b` is in another namespace, so a cooldown must not reveal its name.
    for (uid, name) in [("uid-a", Some("a")), ("uid-b", None)] {
        let spec = json!({"proxyUID": uid, "until": "2100-01-01T00:00:00Z"});
        let (code, made) = server.create_cooldown(&OWNER, &spec).await;
        assert_eq!((code, made["status"]["proxyName"].as_str()), (201, name));
    }
}

#[tokio::test]
async fn a_cooldown_ends_when_its_object_is_deleted() {
    let (server, _) = server_with_lease().await;
    let limited = json!({"result": "RateLimited", "retryAfterSeconds": 7200, "then": "Release"});
    let (code, answer) = server.report(&CRAWLER, "x", &limited).await;
    assert_eq!((code, &answer["status"]["phase"]), (201, &json!("Revoked")));
    assert_eq!(server.active(), 0);
    assert_eq!(server.get("x").await.unwrap()["status"]["phase"], "Revoked");
    let (_, retry) = denial_for(&server, "example.com").await.unwrap();
    assert_eq!(retry, 7200);
    let cooldowns = server.cooldowns().await;
    let name = cooldowns[0]["metadata"]["name"].as_str().unwrap();
    assert_eq!(server.delete_cooldown(&OWNER, name).await.0, 200);
    assert_eq!(denial_for(&server, "example.com").await, None);
}

#[tokio::test]
async fn a_user_can_rest_an_exit_until_a_certain_time() {
    let (server, _) = server_with_lease().await;
    let until = server.clock.now() + Duration::from_hours(2);
    let until = until.strftime("%Y-%m-%dT%H:%M:%SZ").to_string();
    let spec = json!({"exitIP": EXIT, "target": "https://news.example.org/x", "until": until});
    let (code, made) = server.create_cooldown(&OWNER, &spec).await;
    assert_eq!(code, 201, "{made}");
    assert_eq!(made["spec"]["target"], "example.org");
    assert_eq!(made["status"]["reason"], "Requested");
    assert_eq!(server.create_cooldown(&OWNER, &spec).await.0, 409);
    let (reasons, retry) = denial_for(&server, "example.org").await.unwrap();
    assert_eq!((reasons, retry), (vec!["InCooldown".to_owned()], 7200));
    assert_eq!(denial_for(&server, "other.example").await, None);

    for (change, field) in [
        (json!({"exitIP": "eu-1"}), "spec.exitIP"),
        (json!({"exitIP": null}), "spec.exitIP"),
        (json!({"proxyUID": "u"}), "spec.proxyUID"),
        (json!({"target": "a b"}), "spec.target"),
        (json!({"until": "1970-01-01T00:00:00Z"}), "spec.until"),
    ] {
        let mut spec = spec.clone();
        let fields = change.as_object().unwrap().clone();
        spec.as_object_mut().unwrap().extend(fields);
        let (code, refused) = server.create_cooldown(&OWNER, &spec).await;
        assert_eq!(code, 422, "{refused}");
        assert_eq!(refused["details"]["causes"][0]["field"], field);
    }
}

#[tokio::test]
async fn sixteen_reports_replace_the_proxy_of_a_lease_once() {
    let (server, made) = server_with_lease().await;
    for (name, exit) in [("b", "203.0.113.8"), ("c", "203.0.113.9")] {
        server.proxy_with_exit(name, 9, exit);
    }
    let binding = json!({
        "proxyUID": made["status"]["proxy"]["uid"], "token": made["status"]["lastToken"],
    });
    let ban = json!({"result": "Banned", "then": "Replace", "binding": binding});
    let reports = (0..16).map(|_| server.report(&CRAWLER, "x", &ban));
    for (code, answer) in join_all(reports).await {
        assert_eq!(code, 201, "{answer}");
    }
    let replaced = async || {
        let lease = server.get("x").await?;
        (lease["status"]["phase"] == "Bound").then_some(lease)
    };
    let lease = server.until("another proxy", replaced).await;
    assert_eq!(lease["metadata"]["uid"], made["metadata"]["uid"]);
    assert_ne!(lease["status"]["exitIP"], EXIT);
    assert_eq!(server.cooldowns().await.len(), 1);
    // The other reports tried to release it too, and the allocator reads the lease again after that.
    let one_slot = async || (server.active() == 1).then_some(());
    server.until("one active lease", one_slot).await;

    // A replacement without a ban moves the lease to the third exit, and starts no cooldown.
    let rotate = json!({"result": "OK", "then": "Replace"});
    let (code, answer) = server.report(&CRAWLER, "x", &rotate).await;
    assert_eq!((code, &answer["status"]["phase"]), (201, &json!("Pending")));
    let next = server.until("the third proxy", replaced).await;
    assert_ne!(next["status"]["exitIP"], lease["status"]["exitIP"]);
    assert_ne!(next["status"]["exitIP"], EXIT);
    assert_eq!(server.cooldowns().await.len(), 1);
}

#[tokio::test]
async fn reports_about_a_deleted_lease_count_for_ten_minutes() {
    let (server, made) = server_with_lease().await;
    assert_eq!(server.delete(&CRAWLER, "x").await.0, 200);
    server.clock.advance(Duration::from_mins(9));
    let spec = json!({"target": "shop.example.com"});
    // A new lease has the same name. The ban names the old binding, so it counts, but does not
    // release the new lease.
    let (_, next) = server.create(&CRAWLER, &lease("x", &spec)).await;
    let binding = json!({
        "proxyUID": made["status"]["proxy"]["uid"], "token": made["status"]["lastToken"],
    });
    let ban = json!({"result": "Banned", "binding": binding, "then": "Release"});
    let (code, answer) = server.report(&CRAWLER, "x", &ban).await;
    assert_eq!(code, 201, "{answer}");
    assert_eq!(answer["status"]["counted"], true, "{answer}");
    assert_eq!(answer["status"]["phase"], "Bound", "the new lease stays");

    assert_eq!(next["status"]["phase"], "Bound");
    assert_eq!(server.delete(&CRAWLER, "x").await.0, 200);
    // While no lease has the name, only the former holder may report, and only for ten minutes.
    let stranger = Caller::named("stranger");
    let limited = json!({"result": "RateLimited", "target": "other.example"});
    assert_eq!(server.report(&stranger, "x", &limited).await.0, 403);
    let (code, answer) = server.report(&CRAWLER, "x", &limited).await;
    assert_eq!(code, 201, "{answer}");
    assert_eq!(answer["status"]["counted"], true, "{answer}");
    assert_eq!(answer["status"]["phase"], Value::Null);
    server.clock.advance(Duration::from_mins(11));
    let (_, late) = server.report(&CRAWLER, "x", &limited).await;
    assert_ne!(late["status"]["counted"], true, "{late}");
}

#[tokio::test]
async fn a_report_is_about_the_binding_that_it_names() {
    let (server, _) = server_with_lease().await;
    // The lease has never had this token.
    let other = json!({"proxyUID": "uid-a", "token": 77});
    let ban = json!({"result": "Banned", "binding": other, "then": "Release"});
    let (code, answer) = server.report(&CRAWLER, "x", &ban).await;
    assert_eq!(code, 201, "{answer}");
    let status = &answer["status"];
    assert_eq!(status["counted"], false);
    assert_eq!(status["phase"], "Bound");
    assert!(server.cooldowns().await.is_empty());

    for (spec, field) in [
        (json!({"result": "Banned", "then": "Rotate"}), "spec.then"),
        (json!({"result": "Banned", "target": "a b"}), "spec.target"),
        (
            json!({"result": "Banned", "retryAfterSeconds": 86_401}),
            "spec.retryAfterSeconds",
        ),
    ] {
        let (code, refused) = server.report(&CRAWLER, "x", &spec).await;
        assert_eq!(code, 422, "{refused}");
        assert_eq!(refused["details"]["causes"][0]["field"], field);
    }
}

#[tokio::test]
async fn a_repeated_report_with_a_longer_retry_after_extends_the_rest_once() {
    let (server, _) = server_with_lease().await;
    let longer = json!({"result": "RateLimited", "retryAfterSeconds": 3600});
    let first = json!({"result": "Banned"});
    for (report, counted) in [(&first, true), (&longer, true), (&longer, false)] {
        server.clock.advance(Duration::from_secs(1));
        let (_, answer) = server.report(&CRAWLER, "x", report).await;
        assert_eq!(answer["status"]["counted"], counted, "{answer}");
    }
    let status = &server.cooldowns().await[0]["status"];
    assert_eq!(status["reason"], "Banned");
    assert_eq!(status["level"], 1);
    assert_eq!(server.delete(&CRAWLER, "x").await.0, 200);
    let (_, retry) = denial_for(&server, "example.com").await.unwrap();
    // The hour began with the second report, one second ago.
    assert_eq!(retry, 3599);
}

#[tokio::test]
async fn a_success_after_the_rest_keeps_the_next_rest_short() {
    // Each row has the result that is reported between two rate limits, and the level of the second
    // cooldown.
    for (between, level) in [("OK", 1), ("Error", 2)] {
        let (server, _) = server_with_lease().await;
        let report = async |result| {
            let (code, answer) = server
                .report(&CRAWLER, "x", &json!({"result": result}))
                .await;
            assert_eq!(code, 201, "{answer}");
        };
        report("RateLimited").await;
        server.clock.advance(Duration::from_mins(3));
        let deleted = async || server.cooldowns().await.is_empty().then_some(());
        server.until("the end of the rest", deleted).await;
        report(between).await;
        report("RateLimited").await;
        assert_eq!(server.cooldowns().await[0]["status"]["level"], level);
    }
}

#[tokio::test]
async fn the_level_of_a_ban_is_remembered_for_a_day_across_a_restart() {
    for (downtime_hours, level) in [(23, 2), (25, 1)] {
        let (server, _) = server_with_lease().await;
        let limited = json!({"result": "RateLimited"});
        assert_eq!(server.report(&CRAWLER, "x", &limited).await.0, 201);
        server.clock.advance(Duration::from_mins(3));
        let deleted = async || server.cooldowns().await.is_empty().then_some(());
        server.until("the end of the cooldown", deleted).await;
        let server = server.restarted(Duration::from_hours(downtime_hours)).await;
        server.proxy_with_exit("a", 9, EXIT);
        assert_eq!(server.report(&CRAWLER, "x", &limited).await.0, 201);
        assert_eq!(server.cooldowns().await[0]["status"]["level"], level);
    }
}
