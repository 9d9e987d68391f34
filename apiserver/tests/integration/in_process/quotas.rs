//! Tests the limits on the number of leases: a `ResourceQuota`, the server's limits for a namespace
//! and a pod, and a namespace's fair share of a pool. A request returns its status code and its
//! body.

use std::sync::Arc;

use aggregated_api::store::redb::{Options, RedbStore};
use futures::future::join_all;
use lease_apiserver::allocator::pool_info::PoolInfo;
use lease_apiserver::allocator::quotas::LeaseLimits;
use lease_apiserver::allocator::testing;
use runtime_kit::SteppedClock;
use serde_json::{Value, json};

use super::{Caller, Server};
use crate::lease;

const CRAWLER: Caller = Caller::named("system:serviceaccount:crawlers:crawler");
/// The name under which a quota counts leases.
const COUNT: &str = "count/proxyleases.leases.crawl.example.com";

/// Tells the server of a `ResourceQuota` in the namespace `crawlers`.
fn quota(server: &Server, name: &str, limit: Option<usize>) {
    let key = ("crawlers".into(), name.into());
    server.context.allocator.observe_quota(key, limit);
}

#[tokio::test]
async fn a_create_above_a_quota_is_forbidden_in_the_words_of_kubernetes() {
    let server = Server::start().await;
    server.proxy("a", 64);
    quota(&server, "leases", Some(2));
    let creates = (0..16).map(|number| {
        let server = server.clone();
        async move {
            let lease = lease(&format!("l{number}"), &json!({}));
            server.create(&CRAWLER, &lease).await
        }
    });
    let (created, refused): (Vec<_>, Vec<_>) = join_all(creates)
        .await
        .into_iter()
        .partition(|(code, _)| *code == 201);
    assert_eq!(created.len(), 2);
    for (code, status) in &refused {
        let name = status["details"]["name"].as_str().unwrap();
        let expected = format!(
            "proxyleases.leases.crawl.example.com {name:?} is forbidden: exceeded quota: leases, \
             requested: {COUNT}=1, used: {COUNT}=2, limited: {COUNT}=2"
        );
        assert_eq!((*code, &status["reason"]), (403, &json!("Forbidden")));
        assert_eq!(status["message"], expected);
        assert_eq!(status["details"]["causes"][0]["reason"], "QuotaExceeded");
    }
    let count_denials = || {
        let labels = [("reason", "QuotaExceeded")];
        server.counted("lease_apiserver_denials_total", &labels)
    };
    // Fourteen of the sixteen creates were denied.
    let denials = count_denials();
    assert!((denials - 14.0).abs() < f64::EPSILON, "{denials}");

    // A repeated create is the same lease.
    let (_, first_lease) = &created[0];
    let first = first_lease["metadata"]["name"].as_str().unwrap();
    let again = server.create(&CRAWLER, &lease(first, &json!({}))).await;
    assert_eq!(again.0, 201, "{again:?}");

    // The quota also refuses a lease that is willing to wait. A dry run is refused like a create,
    // but does not count as a denial.
    let patient = lease("patient", &json!({"waitSeconds": 60}));
    assert_eq!(server.create(&CRAWLER, &patient).await.0, 403);
    let dry_run = server.create_at(&CRAWLER, &patient, "?dryRun=All").await;
    assert_eq!(dry_run.0, 403);
    let with_dry_run = count_denials();
    assert!((with_dry_run - 15.0).abs() < f64::EPSILON, "{with_dry_run}");
    // With room for one more lease, any number of dry runs succeed, because they use none of it.
    quota(&server, "leases", Some(3));
    for _ in 0..3 {
        let dry_run = server.create_at(&CRAWLER, &patient, "?dryRun=All").await;
        assert_eq!(dry_run.0, 201, "{dry_run:?}");
    }
    quota(&server, "leases", Some(2));
    assert_eq!(server.delete(&CRAWLER, first).await.0, 200);
    assert_eq!(server.create(&CRAWLER, &patient).await.0, 201);
}

#[tokio::test]
#[ignore = "group: slow"]
async fn deleted_leases_that_finalizers_keep_are_limited() {
    let server = Server::start().await;
    server.proxy("a", 1);
    let limit = LeaseLimits::default().per_namespace;
    let mut kept = lease("", &json!({}));
    kept["metadata"]["finalizers"] = json!(["example.com/audit"]);
    for number in 0..limit {
        let name = format!("l{number}");
        kept["metadata"]["name"] = json!(name);
        assert_eq!(server.create(&CRAWLER, &kept).await.0, 201);
        assert_eq!(server.delete(&CRAWLER, &name).await.0, 200);
    }
    let leases = &server.context.collections.leases;
    server
        .until("the cache to have all deletions", async || {
            (leases.counts("crawlers").terminating == limit).then_some(())
        })
        .await;
    let (code, refused) = server.create(&CRAWLER, &lease("x", &json!({}))).await;
    assert_eq!(code, 403, "{refused}");
    let message = refused["message"].as_str().unwrap();
    assert!(
        message.contains("finalizers keep 1000 deleted leases"),
        "{message}"
    );
    let without = json!({"metadata": {"finalizers": null}});
    assert_eq!(server.patch(&CRAWLER, "l0", &without).await.0, 200);
    server
        .until("the cache to have the removal", async || {
            (leases.counts("crawlers").terminating < limit).then_some(())
        })
        .await;
    let (code, created) = server.create(&CRAWLER, &lease("x", &json!({}))).await;
    assert_eq!(code, 201, "{created}");
}

#[tokio::test]
async fn a_pod_has_at_most_64_leases_also_if_it_takes_over_those_of_another() {
    let server = Server::start().await;
    server.proxy("a", 500);
    server.pod("one", "uid-1");
    server.pod("two", "uid-2");
    let one = CRAWLER.in_pod("one", "uid-1");
    let two = CRAWLER.in_pod("two", "uid-2");
    for number in 0..64 {
        let lease = lease(&format!("l{number}"), &json!({}));
        assert_eq!(server.create(&one, &lease).await.0, 201);
    }
    let more = lease("more", &json!({}));
    let (code, refused) = server.create(&one, &more).await;
    let text = refused["message"].as_str().unwrap();
    assert_eq!(code, 403, "{refused}");
    assert!(
        text.contains("exceeded quota: --max-leases-per-pod of lease-apiserver")
            && text.ends_with(&format!("used: {COUNT}=64, limited: {COUNT}=64")),
        "{text}"
    );
    assert_eq!(server.create(&two, &more).await.0, 201);
    // The second pod has one lease, so it can take over only 63 of the first pod's 64.
    let codes: Vec<_> = join_all((0..64).map(|number| {
        let server = server.clone();
        async move {
            let lease = lease(&format!("l{number}"), &json!({}));
            server.create(&two, &lease).await.0
        }
    }))
    .await;
    assert_eq!(codes.iter().filter(|code| **code == 201).count(), 63);
    assert_eq!(codes.iter().filter(|code| **code == 403).count(), 1);
}

#[tokio::test]
async fn a_refusal_because_of_the_share_says_so() {
    let server = Server::start().await;
    let mut pool = testing::pool();
    pool.namespace = "crawlers".into();
    let info = PoolInfo {
        is_shared: true,
        ..PoolInfo::DEFAULT
    };
    server.context.allocator.observe_pool(&pool, Some(info));
    let stored = json!({
        "apiVersion": "crawl.example.com/v1alpha1", "kind": "ProxyPool",
        "metadata": {"name": "eu", "namespace": "crawlers"},
        "spec": {"template": {"spec": {"provider": "local"}}},
    });
    let stored = serde_json::from_value(stored).unwrap();
    server.context.cluster.insert_pool(pool.clone(), stored);
    let mut proxy = Server::proxy_info("a", 3);
    proxy.pool = Some(pool);
    server.context.allocator.observe_proxy(proxy);

    // The pool is shared, so one namespace gets only two of its three slots.
    let spec = json!({"poolRef": {"name": "eu"}});
    for name in ["one", "two"] {
        assert_eq!(server.create(&CRAWLER, &lease(name, &spec)).await.0, 201);
    }
    let (code, refused) = server.create(&CRAWLER, &lease("three", &spec)).await;
    assert_eq!(
        (code, &refused["reason"]),
        (409, &json!("NoProxyAvailable"))
    );
    let causes: Vec<&Value> = refused["details"]["causes"]
        .as_array()
        .unwrap()
        .iter()
        .map(|cause| &cause["reason"])
        .collect();
    assert_eq!(causes, ["AboveFairShare"], "{refused}");
}

#[tokio::test]
async fn ended_leases_with_finalizers_count_at_once() {
    let store = Arc::new(RedbStore::in_memory(Options::default()).unwrap());
    let limits = LeaseLimits {
        per_namespace: 2,
        per_pod: 2,
    };
    let server = Server::start_with_limits(store, SteppedClock::default(), limits).await;
    server.proxy("a", 1);
    // Three leases end. The first has a finalizer from the start, and the second gets one
    // afterwards. These two use up the limit, so neither a new lease nor a third finalizer is
    // accepted.
    let finalizers = json!(["example.com/audit"]);
    for name in ["from-the-start", "later", "too-late"] {
        let mut lease = lease(name, &json!({}));
        if name == "from-the-start" {
            lease["metadata"]["finalizers"] = finalizers.clone();
        }
        assert_eq!(server.create(&CRAWLER, &lease).await.0, 201);
        let release = json!({"result": "OK", "then": "Release"});
        assert_eq!(server.report(&CRAWLER, name, &release).await.0, 201);
    }
    let add = json!({"metadata": {"finalizers": finalizers}});
    assert_eq!(server.patch(&CRAWLER, "later", &add).await.0, 200);
    // A dry run does not replace the ended lease.
    server
        .create_at(&CRAWLER, &lease("later", &json!({})), "?dryRun=All")
        .await;
    let next = lease("next", &json!({}));
    assert_eq!(server.create(&CRAWLER, &next).await.0, 403);
    assert_eq!(server.patch(&CRAWLER, "too-late", &add).await.0, 403);

    // They still count after a restart, until a finalizer is removed.
    let store = Arc::clone(&server.context.store);
    let server = Server::start_with_limits(store, SteppedClock::default(), limits).await;
    server.proxy("a", 1);
    assert_eq!(server.create(&CRAWLER, &next).await.0, 403);
    let remove = json!({"metadata": {"finalizers": null}});
    assert_eq!(server.patch(&CRAWLER, "later", &remove).await.0, 200);
    assert_eq!(server.create(&CRAWLER, &next).await.0, 201);
}
