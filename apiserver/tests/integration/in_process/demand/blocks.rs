//! Tests reports that name a block page, such as `aws-waf`. The server shows that name in the
//! metrics of the proxy and in a `LeaseReview`, which says what a new lease could expect. It bans
//! an exit only if the blocked page has then loaded through another exit.
//!
//! `crawled_pool` starts a server with two exits, which the leases `a` and `b` have. A third lease waits.

use std::time::Duration;

use serde_json::{Value, json};

use super::super::sites::{CRAWLER, SITE, paced};
use super::failures::{crawled_pool, create, leases_for_scaling, of_crawl, pool_of, review};
use super::{BASE, Server};

/// The report of a challenge with status 429. `other_exit_worked` says whether the same page then
/// came through another exit.
fn challenge(other_exit_worked: bool) -> Value {
    let mut report = paced("RateLimited", &Value::Null, 0);
    report["httpStatus"] = json!(429);
    report["block"] = json!("vercel");
    report["pace"]["evidence"] = json!({"otherExitWorked": other_exit_worked});
    report
}

/// The report that every exit gets the same block page, so that the host is at fault.
fn every_exit_is_blocked() -> Value {
    let failure = json!({"owner": "Host", "host": SITE, "answer": "202", "block": "aws-waf"});
    json!({"result": "OK", "inTraffic": true, "failure": failure})
}

/// What the first proxy with reports shows for the site.
async fn site_metrics(server: &Server) -> Value {
    let path = format!("{BASE}/namespaces/crawlers/proxymetrics");
    server.read(&path).await.unwrap()["items"][0]["status"]["sites"][0].clone()
}

#[tokio::test]
async fn a_name_outlasts_its_lease_and_is_neither_a_request_nor_a_success() {
    let server = pool_of(2).await;
    let status = create(&server, &of_crawl("a", "www.shop.example")).await;
    assert_eq!(server.delete(&CRAWLER, "a").await.0, 200);
    let binding = json!({"proxyUID": status["proxy"]["uid"], "token": status["lastToken"]});
    let report = json!({"result": "OK", "block": "aws-waf", "binding": binding});
    server.report_status("a", &report).await;

    let metrics = site_metrics(&server).await;
    assert_eq!(metrics["block"], "aws-waf");
    assert_eq!(metrics["requests"]["ok"], 0);
    let status = review(&server, "crawlers", SITE).await;
    assert_eq!(status["blocks"], json!({"aws-waf": 1}));
    assert_eq!(status["hostHasWorked"], Value::Null);
    // Neither another namespace nor another host sees the name, and it is forgotten after ten
    // minutes.
    for (namespace, host) in [("others", SITE), ("crawlers", "api.shop.example")] {
        assert_eq!(
            review(&server, namespace, host).await["blocks"],
            Value::Null
        );
    }
    server.clock.advance(Duration::from_mins(10));
    assert_eq!(
        review(&server, "crawlers", SITE).await["blocks"],
        Value::Null
    );
}

#[tokio::test]
async fn a_challenge_with_status_429_is_a_refusal_but_no_rate_limit() {
    let server = crawled_pool().await;
    let unpaced = json!({"result": "RateLimited", "httpStatus": 429, "block": "vercel"});
    for report in [challenge(false), unpaced] {
        server.report_status("a", &report).await;
    }
    let requests = &site_metrics(&server).await["requests"];
    assert_eq!(requests["rateLimited"], 0);
    assert_eq!(requests["refusals"], 2);
    let labels = [("result", "RateLimited")];
    assert!(server.counted("lease_apiserver_reported_requests_total", &labels) < 1.0);
    assert!(server.cooldowns().await.is_empty());
}

#[tokio::test]
async fn only_an_exit_whose_page_came_through_another_one_is_banned() {
    let server = crawled_pool().await;
    for _ in 0..3 {
        server.report_status("a", &challenge(true)).await;
        server.report_status("b", &challenge(false)).await;
        server.clock.advance(Duration::from_mins(1));
    }
    let cooldowns = server.cooldowns().await;
    assert_eq!(cooldowns.len(), 1, "{cooldowns:?}");
    assert_eq!(cooldowns[0]["status"]["reason"], "Banned");
}

#[tokio::test]
async fn a_host_that_blocks_every_exit_causes_no_cooldown_and_no_demand() {
    let server = crawled_pool().await;
    server.report_status("a", &json!({"result": "OK"})).await;
    server.report_status("a", &every_exit_is_blocked()).await;
    for _ in 0..5 {
        // Only one of the three leases counts for an autoscaler while the host fails.
        assert_eq!(leases_for_scaling(&server).await, 1);
        for name in ["a", "b"] {
            server.report_status(name, &challenge(false)).await;
        }
        server.clock.advance(Duration::from_mins(1));
    }
    assert!(server.cooldowns().await.is_empty());
    let is_named = |status: &Value| status["failingHosts"][0]["block"] == "aws-waf";
    server.site_with("crawlers", is_named).await;
}

#[tokio::test]
async fn the_last_counts_of_a_crawl_do_not_hide_that_every_exit_is_blocked() {
    let server = crawled_pool().await;
    server.report_status("a", &every_exit_is_blocked()).await;
    let counts =
        json!({"result": "OK", "inTraffic": true, "sender": {"totals": {"ok": 60, "refusals": 9}}});
    // Successes that are reported right after the failure do not end it. A minute later they do.
    for shown in [json!("aws-waf"), Value::Null] {
        server.report_status("b", &counts).await;
        let status = review(&server, "crawlers", SITE).await;
        assert_eq!(status["hostFailure"]["block"], shown);
        server.clock.advance(Duration::from_mins(1));
    }
}

#[tokio::test]
async fn a_wrong_block_is_refused_with_its_field() {
    let server = crawled_pool().await;
    let mut of_proxy = every_exit_is_blocked();
    of_proxy["failure"]["owner"] = json!("Proxy");
    let mut cases = vec![
        (json!({"result": "Error", "block": "vercel"}), "spec.block"),
        (of_proxy, "spec.failure.block"),
    ];
    for name in ["", "AWS", "-a", "a,b", "a\n", "<b>", &"a".repeat(41)] {
        let mut report = every_exit_is_blocked();
        report["failure"]["block"] = json!(name);
        cases.push((report, "spec.failure.block"));
        cases.push((json!({"result": "Banned", "block": name}), "spec.block"));
    }
    for (report, field) in cases {
        let (code, error) = server.report(&CRAWLER, "a", &report).await;
        assert_eq!(code, 422, "{report}");
        assert_eq!(error["details"]["causes"][0]["field"], field);
    }
}
