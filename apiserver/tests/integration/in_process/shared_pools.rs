//! Tests what the two sides of a shared pool see. The namespace `owner` has the pools, and
//! `crawlers` is a team that leases from them.

use std::time::Duration;

use serde_json::{Value, json};

use super::fallback::{add_pool, with_closed_pool, with_pools};
use super::sites::{CRAWLER, SITE, paced};
use super::{Caller, Server};
use crate::lease;

const BASE: &str = "/apis/leases.crawl.example.com/v1alpha1/namespaces";
/// The day on which the clock of a test server starts.
const TODAY: &str = "1970-01-02";
/// It lacks the verb `lease`.
const GUEST: Caller = Caller::named("guest");

async fn status_of(server: &Server, path: &str) -> Value {
    server.read(&format!("{BASE}/{path}")).await.unwrap()["status"].clone()
}

/// Some fields of each entry of a list.
fn fields(list: &Value, names: &[&str]) -> Value {
    let entries = list.as_array().unwrap().iter();
    let row = |entry: &Value| names.iter().map(|name| entry[name].clone()).collect();
    entries.map(row).collect::<Vec<Value>>().into()
}

/// Creates a lease of `crawlers` for the site, and returns its first pace.
async fn lease_from(server: &Server, name: &str, namespace: &str, pool: &str) -> Value {
    let spec = json!({"poolRef": {"namespace": namespace, "name": pool}, "target": SITE,
        "keepsPace": true, "ttlSeconds": 3600, "waitSeconds": 3600});
    let (code, made) = server.create(&CRAWLER, &lease(name, &spec)).await;
    assert_eq!(code, 201, "{made}");
    made["status"]["pace"].clone()
}

#[tokio::test]
async fn the_owner_sees_what_a_team_does_in_its_pools_and_nothing_else() {
    let server = Server::start().await;
    add_pool(&server, "eu", 1, json!({}));
    server.pool("eu");
    server.exits(1);
    // The only exit of the shared pool goes to `shared`, so `waits` gets none.
    for (name, namespace) in [("shared", "owner"), ("waits", "owner"), ("own", "crawlers")] {
        lease_from(&server, name, namespace, "eu").await;
    }
    server.clock.advance(Duration::from_secs(10));
    for (name, pages) in [("shared", 10), ("own", 70)] {
        let counts = json!({"spec": {"ok": pages}});
        assert_eq!(server.renew_with(&CRAWLER, name, &counts).await.0, 201);
    }
    let failure = json!({"owner": "Host", "host": SITE, "answer": "a private answer"});
    let report = json!({"result": "OK", "inTraffic": true, "failure": failure});
    server.report_status("shared", &report).await;

    let shown = ["namespace", "poolNamespace", "leases", "pagesPerSecond"];
    let of_team = status_of(&server, &format!("crawlers/proxyusages/{TODAY}")).await;
    assert_eq!(
        fields(&of_team["activity"], &shown),
        json!([
            ["crawlers", "crawlers", 1, 7.0],
            ["crawlers", "owner", 1, 1.0]
        ])
    );
    let of_owner = status_of(&server, &format!("owner/poolusages/{TODAY}")).await;
    assert_eq!(
        fields(&of_owner["activity"], &shown),
        json!([["crawlers", "owner", 1, 1.0]])
    );
    assert!(of_team.to_string().contains("a private answer"));
    assert!(!of_owner.to_string().contains("a private answer"));
    assert_eq!(of_owner["activity"][0]["hostFailure"]["host"], SITE);

    let now = status_of(&server, "owner/poolusages/now").await;
    let holder = json!({"username": "crawler"});
    assert_eq!(
        fields(
            &now["leases"],
            &["namespace", "name", "phase", "proxy", "holder"]
        ),
        json!([
            ["crawlers", "shared", "Bound", "eu-0", holder],
            ["crawlers", "waits", "Pending", null, holder]
        ])
    );
    // Nobody else leases from the team's own pool, and a ProxyUsage shows no other namespace.
    let of_own_pool = status_of(&server, "crawlers/poolusages/now").await;
    assert_eq!(of_own_pool["leases"], json!([]));
    assert_eq!(
        server.read(&format!("{BASE}/owner/proxyusages/now")).await,
        None
    );
}

#[tokio::test]
async fn a_pool_that_a_crawl_has_left_for_its_fallback_is_not_listed() {
    let server = with_closed_pool().await;
    let usage = status_of(&server, &format!("owner/poolusages/{TODAY}")).await;
    assert_eq!(fields(&usage["activity"], &["pool"]), json!([["dear"]]));
}

/// Starts a server whose owner has set these ceilings, and creates a lease for each exit.
async fn crawl_under(ceilings: &Value, exits: usize) -> (Server, Vec<(String, Value)>) {
    let server = Server::start().await;
    add_pool(&server, "eu", exits, json!({}));
    assert_eq!(server.create_site("owner", SITE, ceilings).await.0, 201);
    let mut leases = Vec::new();
    for name in (0..exits).map(|number| format!("lease-{number}")) {
        let pace = lease_from(&server, &name, "owner", "eu").await;
        leases.push((name, pace));
    }
    (server, leases)
}

async fn crawl_of_team(server: &Server) -> Value {
    status_of(server, &format!("crawlers/proxyusages/{TODAY}")).await["activity"][0].clone()
}

#[tokio::test]
async fn a_team_sees_the_ceiling_that_only_the_owner_may_read() {
    let (server, leases) = crawl_under(&json!({"maxRequestsPerSecond": 1}), 1).await;
    for (name, pace) in &leases {
        server.clock.advance(Duration::from_secs(1));
        server.report_status(name, &paced("OK", pace, 1)).await;
    }
    let crawl = crawl_of_team(&server).await;
    assert_eq!(crawl["limits"], json!({"ceiling": 1.0}));
    assert_eq!(crawl["limitedBy"], "Ceiling");
}

#[tokio::test]
async fn one_throttled_lease_of_ten_does_not_make_a_crawl_limited() {
    let (server, leases) = crawl_under(&json!({"maxRequestsPerSecondPerExit": 1}), 10).await;
    assert_eq!(crawl_of_team(&server).await["limitedBy"], Value::Null);
    for (throttled, expected) in [(1, Value::Null), (5, json!("CeilingPerExit"))] {
        server.clock.advance(Duration::from_secs(1));
        for (number, (name, pace)) in leases.iter().enumerate() {
            let mut report = paced("OK", pace, 1);
            report["pace"]["heldBack"] = json!(number < throttled);
            server.report_status(name, &report).await;
        }
        assert_eq!(crawl_of_team(&server).await["limitedBy"], expected);
    }
}

async fn leasable(server: &Server, caller: &Caller, path: &str) -> (u16, Value) {
    let path = format!("{BASE}/{path}");
    server
        .call(caller, "GET", &path, "application/json", None)
        .await
}

#[tokio::test]
async fn a_user_is_shown_exactly_the_pools_that_grant_its_leases() {
    let server = with_pools(Server::start().await, 2);
    for caller in [&CRAWLER, &GUEST] {
        let (_, listed) = leasable(&server, caller, "crawlers/leasablepools").await;
        for pool in ["cheap", "dear", "unfit", "missing"] {
            let spec = json!({"poolRef": {"namespace": "owner", "name": pool}});
            let dry_run = lease("next", &spec);
            let (code, _) = server.create_at(caller, &dry_run, "?dryRun=All").await;
            let mut items = listed["items"].as_array().unwrap().iter();
            assert_eq!(items.any(|it| it["spec"] == spec), code == 201, "{pool}");
            let path = format!("crawlers/leasablepools/owner.{pool}");
            let expected = if code == 201 { 200 } else { 404 };
            assert_eq!(leasable(&server, caller, &path).await.0, expected, "{pool}");
        }
    }
    let (_, elsewhere) = leasable(&server, &GUEST, "others/leasablepools").await;
    assert_eq!(elsewhere["items"], json!([]));
}

#[tokio::test]
async fn free_slots_are_counted_by_label_and_nothing_else_is_shown() {
    let server = Server::start().await;
    server.pool("eu");
    for (name, geo, is_healthy) in [("a", "de", true), ("b", "fr", true), ("c", "us", false)] {
        let mut proxy = Server::proxy_info(name, 3);
        proxy.pool = server.context.cluster.pool_keys().pop();
        proxy.labels.insert("geo".into(), geo.into());
        if !is_healthy {
            proxy.accepting = Err(crawl_api::proxy::NotAccepting::Unhealthy);
        }
        server.context.allocator.observe_proxy(proxy);
    }
    let spec = json!({"poolRef": {"name": "eu"}, "selector": {"geo": "de"}, "target": SITE});
    assert_eq!(server.create(&CRAWLER, &lease("a", &spec)).await.0, 201);
    let label = |value, free| json!({"key": "geo", "value": value, "freeSlots": free});
    assert_eq!(
        status_of(&server, "crawlers/leasablepools/crawlers.eu").await,
        json!({"freeSlots": 5, "labels": [label("de", 2), label("fr", 3), label("us", 0)]})
    );
    // The crawl has only the proxy that its selector matches.
    let crawl = json!([crawl_of_team(&server).await]);
    assert_eq!(
        fields(&crawl, &["selector", "proxies", "workingProxies"]),
        json!([["geo=de", 1, 1]])
    );
}

#[tokio::test]
async fn a_review_says_when_it_rests_on_a_permission_of_the_user() {
    let server = with_pools(Server::start().await, 1);
    for (pool, needs_verb) in [("cheap", Value::Null), ("dear", json!(true))] {
        let body = json!({"spec": {"poolRef": {"namespace": "owner", "name": pool}}});
        let path = format!("{BASE}/crawlers/leasereviews");
        let review = server.call(&CRAWLER, "POST", &path, "application/json", Some(&body));
        assert_eq!(review.await.1["status"]["needsVerb"], needs_verb, "{pool}");
    }
}
