//! Tests how leases exchange their exits, and what happens to a dead crawler's share of a ceiling.
//!
//! A *crawl* is a group of leases that one crawler uses for one site. Such a lease can *offer* its
//! exit in a report. The outcome is `Exchanged` for another exit, `Kept`, or `GaveWay` to a lease
//! that waits. A *binding* is one grant of a proxy to a lease, and a *late* report is about a
//! binding that has ended. A ceiling is divided among the leases for its site, and each has a
//! *share*.

use std::time::Duration;

use crawl_api::proxy::ExitMode;
use serde_json::{Value, json};

use super::Server;
use super::sites::{CRAWLER, SITE, paced, rate};
use crate::lease;

/// The spec of a lease of the crawl `id`.
fn of_crawl(id: &str) -> Value {
    json!({"target": SITE, "keepsPace": true, "waitSeconds": 60, "crawl": {"id": id}})
}

/// The offer of an exit whose last request has started `idle_milliseconds` ago.
fn offer(idle_milliseconds: u32) -> Value {
    json!({"result": "OK", "rotation": {"idleMilliseconds": idle_milliseconds}})
}

#[tokio::test]
async fn an_exchange_is_stored_at_once_and_a_late_ban_still_hits_the_old_exit() {
    let server = Server::start().await;
    server.exits(2);
    let (_, made) = server.create(&CRAWLER, &lease("a", &of_crawl("a"))).await;
    let old = &made["status"];
    let rotation = &server.report_status("a", &offer(0)).await["rotation"];
    assert_eq!(rotation["outcome"], "Exchanged");
    assert_ne!(rotation["lease"]["proxy"], old["proxy"]);
    assert_eq!(server.get("a").await.unwrap()["status"], rotation["lease"]);

    let binding = json!({"proxyUID": old["proxy"]["uid"], "token": old["lastToken"]});
    let ban = json!({"result": "Banned", "binding": binding});
    // The ban puts the old exit into a cooldown, so the next offer finds no other exit.
    assert_eq!(server.report_status("a", &ban).await["counted"], true);
    assert_eq!(
        server.report_status("a", &offer(0)).await["rotation"]["outcome"],
        "Kept"
    );
}

#[tokio::test]
async fn a_late_refusal_pauses_the_exit_that_the_lease_has_left() {
    assert_eq!(pause_after_late_refusal(7).await, 7000);
    // A pause lasts at most two minutes.
    assert_eq!(pause_after_late_refusal(3600).await, 120_000);
}

/// Reports a refusal with `Retry-After` for an exit that the lease has left. Returns the pause, in
/// milliseconds, that the next lease of that exit gets.
async fn pause_after_late_refusal(retry_after_seconds: u32) -> Value {
    let server = Server::start().await;
    server.exits(2);
    let (_, made) = server.create(&CRAWLER, &lease("a", &of_crawl("a"))).await;
    let old = &made["status"];
    server.report_status("a", &offer(0)).await;
    let binding = json!({"proxyUID": old["proxy"]["uid"], "token": old["lastToken"]});
    let refusal = json!({"result": "RateLimited", "retryAfterSeconds": retry_after_seconds, "binding": binding, "pace": {}});
    assert_eq!(
        server.report_status("a", &refusal).await["restUntil"],
        Value::Null
    );
    let (_, next) = server.create(&CRAWLER, &lease("b", &of_crawl("b"))).await;
    next["status"]["pace"]["pauseMilliseconds"].clone()
}

#[tokio::test]
async fn an_exit_with_an_unknown_address_is_fixed_and_pauses_unless_it_is_a_gateway() {
    // `fixedExit` tells the client that a proxy is no gateway, although its exit IP is unknown.
    // `pauses` says whether the exit must wait for the seven seconds of a `Retry-After`.
    for (mode, address, fixed_exit, pauses) in [
        (ExitMode::Static, None, Some(true), true),
        (ExitMode::Static, Some("192.0.2.1"), None, true),
        (ExitMode::Rotating, None, None, false),
    ] {
        let server = Server::start().await;
        let mut proxy = Server::proxy_info("only", 1);
        proxy.exit_mode = mode;
        proxy.exit_ip = address.map(Into::into);
        server.context.allocator.observe_proxy(proxy);
        let (_, made) = server.create(&CRAWLER, &lease("a", &of_crawl("a"))).await;
        assert_eq!(made["status"]["fixedExit"].as_bool(), fixed_exit, "{made}");
        let refusal = json!({"result": "RateLimited", "retryAfterSeconds": 7, "pace": {}});
        let pace = &server.report_status("a", &refusal).await["pace"];
        assert_eq!(pace["pauseMilliseconds"] == 7000, pauses, "{made}");
    }
}

#[tokio::test]
async fn a_session_keeps_its_exit_through_a_long_outage() {
    let server = Server::start().await;
    server.exits(2);
    let spec = json!({"target": SITE, "keepsPace": true, "session": "me", "ttlSeconds": 3600});
    server.create(&CRAWLER, &lease("a", &spec)).await;
    let pace = json!({"mayMove": true, "evidence": {"unexplained": true}});
    let refusal = json!({"result": "RateLimited", "httpStatus": 502, "pace": pace});
    for _ in 0..20 {
        assert_eq!(server.report_status("a", &refusal).await["phase"], "Bound");
        server.clock.advance(Duration::from_mins(1));
    }
}

#[tokio::test]
async fn the_next_crawler_gets_the_exit_and_waits_for_the_rest_of_its_interval() {
    let server = Server::start().await;
    server.exits(1);
    server
        .create_site(
            "crawlers",
            SITE,
            &json!({"maxRequestsPerSecondPerExit": 0.125}),
        )
        .await;
    // `a` gets the only exit. `a-2` waits longer than `b`, but `b` comes next, because its crawl
    // has no exit.
    for (name, crawl) in [("a", "first"), ("a-2", "first"), ("b", "second")] {
        assert_eq!(
            server
                .create(&CRAWLER, &lease(name, &of_crawl(crawl)))
                .await
                .0,
            201
        );
    }
    server.clock.advance(Duration::from_secs(5));
    assert_eq!(
        server.report_status("a", &offer(3000)).await["rotation"]["outcome"],
        "GaveWay"
    );
    let bound = async || {
        server
            .get("b")
            .await
            .filter(|lease| lease["status"]["phase"] == "Bound")
    };
    let pace = &server.until("the exit", bound).await["status"]["pace"];
    // The ceiling allows a request every eight seconds, and the last one was three seconds ago.
    assert_eq!(pace["waitMilliseconds"], 5000);
    assert_eq!(pace["pauseMilliseconds"], 0);
}

#[tokio::test]
async fn what_cannot_rotate_is_refused_by_the_name_of_its_field() {
    let server = Server::start().await;
    server.exits(1);
    let field =
        |(code, error): (u16, Value)| (code, error["details"]["causes"][0]["field"].clone());
    for mut spec in [json!({}), json!({"target": SITE, "session": "me"})] {
        spec["crawl"] = json!({"id": "a"});
        assert_eq!(
            field(server.create(&CRAWLER, &lease("a", &spec)).await),
            (422, json!("spec.crawl"))
        );
    }
    server.paced_lease("a").await;
    assert_eq!(
        field(server.report(&CRAWLER, "a", &offer(0)).await),
        (422, json!("spec.rotation"))
    );
}

#[tokio::test]
async fn after_a_restart_a_dead_crawler_keeps_only_the_share_that_it_had() {
    let server = Server::start().await;
    server.exits(3);
    server
        .create_site("crawlers", SITE, &json!({"maxRequestsPerSecond": 2}))
        .await;
    let mut pace = server.paced_lease("dead").await;
    server.paced_lease("gone").await;
    // The crawler reports that it is idle, so it gives up nearly all of its share.
    for _ in 0..2 {
        let mut idle = paced("OK", &pace, 0);
        idle["pace"]["heldBack"] = false.into();
        pace = server.report_status("dead", &idle).await["pace"].clone();
    }
    assert!(rate(&pace) < 0.02, "{pace}");
    let server = server.restarted(Duration::from_secs(1)).await;
    server.exits(3);
    // A new lease gets all of the ceiling except the small share of `dead`.
    let next = server.paced_lease("next").await;
    assert!((1.98..=2.0 - rate(&pace)).contains(&rate(&next)), "{next}");
}

#[tokio::test]
async fn a_silent_holder_is_named_and_loses_its_share_only_if_the_site_asks_for_that() {
    // The lease `dead` has the whole ceiling, and is silent for a minute. Without
    // `shareTimeoutSeconds`, the next lease gets the rate 0, and `heldBy` names `dead`. With it,
    // the next lease gets the ceiling.
    for (timeout, expected_rate, held_by) in
        [(None, 0.0, json!("dead")), (Some(30), 2.0, Value::Null)]
    {
        let server = Server::start().await;
        server.exits(2);
        let spec = json!({"maxRequestsPerSecond": 2, "shareTimeoutSeconds": timeout});
        assert_eq!(server.create_site("crawlers", SITE, &spec).await.0, 201);
        server.paced_lease("dead").await;
        server.clock.advance(Duration::from_mins(1));
        let first = server.paced_lease("next").await;
        server
            .site_with("crawlers", |status| status["leases"] == 2)
            .await;
        let pace = &server.report_status("next", &paced("OK", &first, 0)).await["pace"];
        assert_eq!(pace["requestsPerSecond"], expected_rate);
        assert_eq!(pace["heldBy"], held_by);
    }
}
