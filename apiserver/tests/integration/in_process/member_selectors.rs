//! Tests leases that name both a pool and a selector: their denials, sessions, fallback pools, and
//! the demand that they cause. The members of each pool are called after their label `geo`.

use std::time::Duration;

use crawl_api::pool::ProxyPool;
use lease_apiserver::allocator::new_members::NewMembers;
use lease_apiserver::allocator::pool_info::{PoolInfo, PoolKey};
use serde_json::{Value, json};

use super::Server;
use super::sites::{CRAWLER, SITE};
use crate::lease;

const BASE: &str = "/apis/leases.crawl.example.com/v1alpha1/namespaces/crawlers";

/// Adds a pool whose template has `geo=eu`. A member such as `de-1` has `geo=de` and one slot.
fn add_pool(server: &Server, name: &str, members: &[&str], fallback_pools: &[&str]) {
    let template = json!({"metadata": {"labels": {"geo": "eu"}}, "spec": {"mode": "External"}});
    let spec = json!({"template": template, "fallbackPools": fallback_pools});
    let pool = json!({"metadata": {"name": name, "namespace": "crawlers"}, "spec": spec});
    let pool: ProxyPool = serde_json::from_value(pool).unwrap();
    let key = PoolKey::of(&pool).unwrap();
    let allocator = &server.context.allocator;
    allocator.observe_pool(&key, Some(PoolInfo::of(&pool)));
    allocator.set_new_members(&key, Some(NewMembers::of(&pool)));
    server.context.cluster.insert_pool(key.clone(), pool);
    for member in members {
        let mut proxy = Server::proxy_info(member, 1);
        proxy.pool = Some(key.clone());
        let (geo, _) = member.split_once('-').unwrap();
        proxy.labels.insert("geo".into(), geo.into());
        allocator.observe_proxy(proxy);
    }
}

/// Creates a lease in the pool `dc`, and returns it or the refusal.
async fn create(server: &Server, name: &str, geo: &str, mut spec: Value) -> Value {
    spec["poolRef"] = json!({"name": "dc"});
    spec["selector"] = json!({"geo": geo});
    spec["target"] = json!(SITE);
    spec["ttlSeconds"] = json!(3600);
    server.create(&CRAWLER, &lease(name, &spec)).await.1
}

async fn proxy_of(server: &Server, name: &str) -> Value {
    let bound = async || {
        let status = server.get(name).await?["status"].take();
        (status["phase"] == "Bound").then(|| status["proxy"]["name"].clone())
    };
    server.until("a proxy", bound).await
}

async fn ban(server: &Server, name: &str) {
    let report = json!({"result": "Banned", "then": "Replace"});
    server.report_status(name, &report).await;
}

fn causes(refusal: &Value) -> Vec<&str> {
    let causes = refusal["details"]["causes"]
        .as_array()
        .into_iter()
        .flatten();
    causes.map(|it| it["reason"].as_str().unwrap()).collect()
}

#[tokio::test]
async fn a_denial_blames_the_selector_only_if_no_member_will_match() {
    let server = Server::start().await;
    for members in [&[][..], &["de-1", "us-1"]] {
        add_pool(&server, "dc", members, &[]);
        let refusal = create(&server, "a", "asia", json!({})).await;
        assert_eq!(causes(&refusal), ["SelectorMismatch"]);
        let message = refusal["message"].as_str().unwrap();
        let expected = "no proxy of pool crawlers/dc matches the selector geo=asia";
        assert!(message.contains(expected), "{message}");
        // New members would match, so the client should wait as for an empty pool.
        let refusal = create(&server, "a", "eu", json!({})).await;
        assert_eq!(refusal["reason"], "NoProxyAvailable");
        assert_eq!(causes(&refusal), [""; 0]);
    }
    create(&server, "a", "de", json!({})).await;
    let refusal = create(&server, "b", "de", json!({})).await;
    assert_eq!(causes(&refusal), ["AtCapacity"]);
    let message = refusal["message"].as_str().unwrap();
    let expected = "of 1 proxy of pool crawlers/dc that match the selector";
    assert!(message.contains(expected), "{message}");
}

#[tokio::test]
async fn a_lease_without_a_pool_is_told_where_to_find_one() {
    let server = Server::start().await;
    for spec in [json!({}), json!({"selector": {"geo": "de"}})] {
        let (_, refusal) = server.create(&CRAWLER, &lease("a", &spec)).await;
        let message = refusal["message"].as_str().unwrap();
        let expected = "kubectl px pool list -n crawlers";
        assert!(message.contains(expected), "{message}");
    }
}

#[tokio::test]
async fn only_a_selector_that_new_members_match_makes_the_pool_grow() {
    // `de` was given to one member by hand, and that member is in use.
    for members in [&[][..], &["de-1", "us-1"]] {
        for (geo, helped) in [("asia", 0), ("de", 0), ("eu", 1)] {
            let server = Server::start().await;
            add_pool(&server, "dc", members, &[]);
            if !members.is_empty() {
                create(&server, "holds", "de", json!({})).await;
            }
            create(&server, "waits", geo, json!({"waitSeconds": 600})).await;
            create(&server, "denied", geo, json!({})).await;
            let demand = server.read(&format!("{BASE}/leasedemands/dc")).await;
            let demand = &demand.unwrap()["status"];
            let scaling = &demand["forScaling"];
            assert_eq!([&demand["waiting"], &demand["denied"]], [1, 1], "{geo}");
            assert_eq!([&scaling["waiting"], &scaling["denied"]], [helped; 2]);
            assert_eq!(demand["fitNoProxy"].as_i64().unwrap_or(0), 2 - 2 * helped);
        }
    }
}

#[tokio::test]
async fn a_session_gets_its_exit_only_within_the_selector() {
    let server = Server::start().await;
    add_pool(&server, "dc", &["us-1", "de-1", "us-2"], &[]);
    let mut proxies = Vec::new();
    for geo in ["us", "de", "us"] {
        let session = json!({"session": "ann", "sessionWaits": true});
        create(&server, "a", geo, session).await;
        proxies.push(proxy_of(&server, "a").await);
        server.delete(&CRAWLER, "a").await;
    }
    assert_eq!(proxies[1], "de-1");
    assert_eq!(proxies[2], proxies[0]);
    let required = json!({"session": "ann", "sessionPolicy": "Required"});
    let refusal = create(&server, "a", "de", required).await;
    assert_eq!(causes(&refusal), ["OtherExit", "SelectorMismatch"]);
}

#[tokio::test]
async fn a_lease_falls_back_within_its_selector_when_all_that_match_are_banned() {
    let add_pools = |server: &Server| {
        add_pool(server, "other", &["us-9"], &[]);
        add_pool(server, "empty", &[], &[]);
        add_pool(server, "dear", &["us-8", "de-8", "de-9"], &[]);
        let members = ["us-1", "us-2", "us-3", "de-1", "de-2"];
        add_pool(server, "dc", &members, &["other", "empty", "dear"]);
    };
    let is_one_of = |proxy: Value, names: [&str; 2]| assert!(names.iter().any(|it| proxy == *it));
    let server = Server::start().await;
    add_pools(&server);
    let made = create(&server, "a", "de", json!({})).await;
    assert_eq!(made["status"]["fallbackPools"], json!(["dear"]));
    ban(&server, "a").await;
    is_one_of(proxy_of(&server, "a").await, ["de-1", "de-2"]);
    create(&server, "waits", "de", json!({"waitSeconds": 600})).await;
    ban(&server, "a").await;
    for name in ["a", "waits"] {
        is_one_of(proxy_of(&server, name).await, ["de-8", "de-9"]);
    }
    // The pool stays open for the members that the site still accepts.
    let session = json!({"session": "ann"});
    let made = create(&server, "b", "us", session.clone()).await;
    assert_eq!(made["status"]["pool"], "dc");
    // The session's exit is of no use to this lease, so it does not hold the lease in `dc`.
    let refusal = create(&server, "c", "de", session).await;
    let message = refusal["message"].as_str().unwrap();
    assert!(message.contains("of pool crawlers/dear"), "{message}");

    // After a restart, a lease that waits in the fallback pool still does, with its selector.
    create(&server, "late", "de", json!({"waitSeconds": 600})).await;
    let freed = proxy_of(&server, "a").await;
    let server = server.restarted(Duration::from_secs(1)).await;
    add_pools(&server);
    // A real server does this once its watches have listed the pools and their members.
    server.context.allocator.finish_restore();
    server.delete(&CRAWLER, "a").await;
    assert_eq!(proxy_of(&server, "late").await, freed);
}
