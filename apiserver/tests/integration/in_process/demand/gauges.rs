//! Tests the gauges of a pool's demand, and the queries that the example for KEDA makes of them.

use serde_json::json;

use super::{CRAWLER, Server, wanted};

const KEDA_EXAMPLE: &str = include_str!("../../../../../examples/scale-pool-keda.yaml");

/// Starts a server whose pool has one proxy with two slots.
async fn start() -> Server {
    let server = Server::start().await;
    server.pool("eu");
    server.pool_member("a", 2);
    server
}

/// Creates a lease, and returns the status code.
async fn create(server: &Server, name: &str, target: &str, wait_seconds: u32) -> u16 {
    let mut lease = wanted(name, target);
    lease["spec"]["waitSeconds"] = json!(wait_seconds);
    server.create(&CRAWLER, &lease).await.0
}

/// Lets three leases wait for the shop, and has a fourth denied.
async fn want_the_shop(server: &Server) {
    for name in ["x", "y", "z"] {
        assert_eq!(create(server, name, "shop.example", 600).await, 201);
    }
    assert_eq!(create(server, "denied", "shop.example", 0).await, 409);
}

/// The value of a series, which must exist.
fn gauge(server: &Server, name: &str, labels: &[(&str, &str)]) -> f64 {
    let series = server.metric(name, labels);
    let series = series.unwrap_or_else(|| panic!("{name} has no series with {labels:?}"));
    series.get_gauge().get_value()
}

/// Evaluates a query of the form `sum(name{a="x", b=~"y|z"})`.
fn evaluate(server: &Server, query: &str) -> f64 {
    let selector = query.trim().strip_prefix("sum(").unwrap();
    let (name, matchers) = selector.trim_end_matches("})").split_once('{').unwrap();
    let mut all_series = vec![Vec::new()];
    for matcher in matchers.split(", ") {
        let (label, values) = matcher.split_once('=').unwrap();
        let mut extended = Vec::new();
        for value in values.trim_matches(['~', '"']).split('|') {
            for labels in &all_series {
                extended.push([labels.as_slice(), &[(label, value)]].concat());
            }
        }
        all_series = extended;
    }
    all_series
        .iter()
        .map(|labels| gauge(server, name, labels))
        .sum()
}

/// The results of the example's queries: the wanted leases, and those of the most wanted site.
fn keda_results(server: &Server) -> Vec<f64> {
    KEDA_EXAMPLE
        .lines()
        .filter(|line| line.contains('{'))
        .map(|query| evaluate(server, query))
        .collect()
}

/// The active, waiting and denied leases of a gauge, and those that a cooldown has denied.
fn by_state(server: &Server, name: &str) -> Vec<f64> {
    let name = format!("lease_apiserver_pool_{name}");
    ["active", "waiting", "denied", "denied_in_cooldown"]
        .iter()
        .map(|state| gauge(server, &name, &[("state", state)]))
        .collect()
}

fn assert_gauges(server: &Server, expected: &[(&str, f64)]) {
    for &(name, value) in expected {
        let found = gauge(server, &format!("lease_apiserver_pool_{name}"), &[]);
        assert_eq!((name, found), (name, value));
    }
}

#[tokio::test]
async fn a_pool_without_proxies_and_leases_has_the_series_that_keda_reads() {
    let server = Server::start().await;
    server.pool("eu");
    assert_eq!(keda_results(&server), [0.0, 0.0]);
}

#[tokio::test]
async fn leases_that_a_full_pool_cannot_serve_count_for_scaling() {
    let server = start().await;
    assert_eq!(create(&server, "first", "first.example", 0).await, 201);
    assert_eq!(create(&server, "second", "second.example", 0).await, 201);
    want_the_shop(&server).await;

    assert_eq!(keda_results(&server), [6.0, 4.0]);
    assert_eq!(by_state(&server, "leases"), [2.0, 3.0, 1.0, 0.0]);
    assert_eq!(by_state(&server, "scaling_leases"), [2.0, 3.0, 1.0, 0.0]);
    let expected = [
        ("largest_target_leases", 4.0),
        ("spare_leases", 0.0),
        ("capacity", 2.0),
        ("leasable_proxies", 1.0),
        ("banned_proxies", 0.0),
    ];
    assert_gauges(&server, &expected);
}

#[tokio::test]
async fn leases_that_wait_for_a_ban_to_end_do_not_count_for_scaling() {
    let server = start().await;
    assert_eq!(create(&server, "first", "shop.example", 0).await, 201);
    let ban = json!({"result": "Banned", "then": "Release"});
    assert_eq!(server.report(&CRAWLER, "first", &ban).await.0, 201);
    want_the_shop(&server).await;

    assert_eq!(keda_results(&server), [0.0, 0.0]);
    assert_eq!(by_state(&server, "leases"), [0.0, 3.0, 0.0, 1.0]);
    assert_eq!(by_state(&server, "scaling_leases"), [0.0, 0.0, 0.0, 4.0]);
    let expected = [
        ("largest_target_leases", 3.0),
        ("leasable_proxies", 1.0),
        ("banned_proxies", 1.0),
    ];
    assert_gauges(&server, &expected);
}
