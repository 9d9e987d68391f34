//! Tests the share of memory that each namespace has, and the limit on labels.

use std::sync::Arc;
use std::time::Duration;

use aggregated_api::registry::TxnExtras;
use lease_apiserver::allocator::quotas::LeaseLimits;
use runtime_kit::{Clock, SteppedClock};
use serde_json::{Value, json};

use super::sites::{CRAWLER, paced};
use super::{LEASES, Server};
use crate::lease;

const BASE: &str = "/apis/leases.crawl.example.com/v1alpha1/namespaces";
const JSON: &str = "application/json";
const MERGE_PATCH: &str = "application/merge-patch+json";

fn labels(count: usize) -> Value {
    (0..count).map(|n| (format!("l{n}"), "a")).collect()
}

/// Annotations that nearly fill the 16 KiB of an object's metadata.
fn large_annotations() -> Value {
    json!({"a": "x".repeat(15_000)})
}

impl Server {
    async fn post_in(&self, namespace: &str, resource: &str, body: &Value) -> (u16, Value) {
        let path = format!("{BASE}/{namespace}/{resource}");
        self.call(&CRAWLER, "POST", &path, JSON, Some(body)).await
    }

    async fn create_large_site(&self, number: usize) -> (u16, Value) {
        let name = format!("large-{number}.example");
        let metadata = json!({"name": name, "annotations": large_annotations()});
        let site = json!({"metadata": metadata, "spec": {"maxRequestsPerSecond": 1}});
        self.post_in("crawlers", "proxysites", &site).await
    }

    /// Creates a lease that must be granted.
    async fn grant(&self, lease: &Value) {
        let (code, answer) = self.create(&CRAWLER, lease).await;
        assert_eq!(code, 201, "{answer}");
    }

    /// Leaves a session behind, and with `learns` also a site that has refused it.
    async fn visit_site(&self, session: &str, learns: bool) {
        let target = format!("www.{session}.example");
        let spec = json!({"target": target, "session": session, "keepsPace": true});
        self.grant(&lease(session, &spec)).await;
        if learns {
            let refusal = paced("RateLimited", &Value::Null, 10);
            self.report_status(session, &refusal).await;
        }
        assert_eq!(self.delete(&CRAWLER, session).await.0, 200);
    }

    async fn stored_sessions(&self) -> Vec<String> {
        let store = &self.context.store;
        let stored = store.list("/internal/sessions/crawlers/", None, None, None);
        let records = stored.await.unwrap().records;
        let names = records.iter().map(|record| {
            let record: Value = serde_json::from_slice(&record.value).unwrap();
            record["session"]["name"].as_str().unwrap().to_owned()
        });
        names.collect()
    }

    fn has_site(&self, name: &str) -> bool {
        let sites = &self.context.collections.sites;
        sites.get("crawlers", name).is_some()
    }

    /// Lets the controller write until the namespace has this number of `ProxySite` objects.
    async fn wait_for_site_objects(&self, number: usize) {
        let has_all = async || {
            self.clock.advance(Duration::from_millis(100));
            let sites = self.context.collections.sites.counts("crawlers");
            (sites.all == number).then_some(())
        };
        self.until("the objects of the sites", has_all).await;
    }
}

#[tokio::test]
async fn an_object_has_at_most_64_labels_unless_it_was_stored_with_more() {
    let server = Server::start().await;
    server.proxy("p", 10);
    let until = (server.clock.now() + Duration::from_hours(1)).to_string();
    let cooldown = json!({"exitIP": "203.0.113.9", "until": until});
    for (resource, spec) in [
        ("proxyleases", json!({})),
        ("proxysites", json!({"blocked": true})),
        ("proxycooldowns", cooldown),
    ] {
        let metadata = json!({"name": "a.example", "labels": labels(65)});
        let mut object = json!({"metadata": metadata, "spec": spec});
        let (code, status) = server.post_in("crawlers", resource, &object).await;
        assert_eq!(code, 422, "{status}");
        assert_eq!(status["details"]["causes"][0]["field"], "metadata.labels");
        // These also exceed the size of the metadata.
        object["metadata"]["labels"] = labels(2000);
        let (_, status) = server.post_in("crawlers", resource, &object).await;
        assert_eq!(status["details"]["causes"][0]["field"], "metadata.labels");
        object["metadata"]["labels"] = labels(64);
        assert_eq!(server.post_in("crawlers", resource, &object).await.0, 201);
        let path = format!("{BASE}/crawlers/{resource}/a.example");
        let more = json!({"metadata": {"labels": {"another": "a"}}});
        let patched = server.call(&CRAWLER, "PATCH", &path, MERGE_PATCH, Some(&more));
        assert_eq!(patched.await.0, 422, "{resource}");
    }

    // Earlier releases have allowed more.
    let leases = &server.context.collections.leases;
    let stored = leases.get_latest("crawlers", "a.example").await;
    let mut stored = stored.unwrap().unwrap();
    stored.metadata.labels = serde_json::from_value(labels(1000)).unwrap();
    leases.replace(stored, TxnExtras::default()).await.unwrap();
    let server = server.restarted(Duration::ZERO).await;
    server.proxy("p", 10);
    assert_eq!(server.renew(&CRAWLER, "a.example").await.0, 201);
    for (labels, code) in [(json!({"l0": "b"}), 200), (json!({"another": "a"}), 422)] {
        let patch = json!({"metadata": {"labels": labels}});
        assert_eq!(server.patch(&CRAWLER, "a.example", &patch).await.0, code);
    }
}

#[tokio::test]
#[ignore = "group: slow"]
async fn a_full_namespace_loses_what_is_only_remembered_and_is_then_refused_only_growth() {
    let server = Server::start().await;
    server.exits(3);
    // The namespace has 300 learned sites and their sessions. The first site is used again at last.
    for number in (0..300).chain([0]) {
        server.visit_site(&format!("s{number}"), true).await;
        server.clock.advance(Duration::from_millis(10));
    }
    server.wait_for_site_objects(300).await;
    let spec = json!({"target": "shop.example", "session": "in-use", "keepsPace": true});
    let mut running = lease("running", &spec);
    running["metadata"]["finalizers"] = json!(["example.com/audit"]);
    server.grant(&running).await;
    let release = json!({"result": "OK", "then": "Release"});
    for number in 0..100 {
        let name = format!("ended-{number}");
        let mut ended = lease(&name, &json!({}));
        ended["metadata"]["annotations"] = large_annotations();
        server.grant(&ended).await;
        server.report_status(&name, &release).await;
    }

    let leases = &server.context.collections.leases;
    let mut has_lost_only_leases = false;
    let mut has_kept_recent_site = false;
    let mut number = 0;
    let refusal = loop {
        let (code, answer) = server.create_large_site(number).await;
        if code != 201 {
            assert_eq!(code, 403, "{answer}");
            break answer;
        }
        number += 1;
        assert!(number < 2000, "56 MiB hold fewer, since each counts twice");
        let ended = leases.counts("crawlers").all - 1;
        if server.has_site("s1.example") {
            has_lost_only_leases |= ended < 100;
        } else {
            assert_eq!(ended, 0);
            has_kept_recent_site |= server.has_site("s0.example");
        }
    };
    assert!(has_lost_only_leases && has_kept_recent_site);
    assert!(!server.has_site("s0.example"));
    let has_only_used_session =
        async || (server.stored_sessions().await == ["in-use"]).then_some(());
    server
        .until("the sessions to be deleted", has_only_used_session)
        .await;
    let message = refusal["message"].as_str().unwrap();
    assert!(message.contains("56 MiB: delete some"), "{message}");

    let next = lease("next", &json!({}));
    for query in ["", "?dryRun=All"] {
        let (code, status) = server.create_at(&CRAWLER, &next, query).await;
        assert_eq!(code, 403, "{status}");
        assert_eq!(status["details"]["causes"][0]["reason"], "QuotaExceeded");
    }
    check_that_only_growth_is_refused(&server, &running).await;
    let site = json!({"metadata": {"name": "a.example"}, "spec": {"blocked": true}});
    assert_eq!(server.post_in("others", "proxysites", &site).await.0, 201);

    // A higher quota brings a larger share.
    let limits = LeaseLimits {
        per_namespace: 1100,
        ..LeaseLimits::default()
    };
    let store = Arc::clone(&server.context.store);
    let server = Server::start_with_limits(store, SteppedClock::default(), limits).await;
    assert_eq!(server.create_large_site(number).await.0, 201);
}

async fn check_that_only_growth_is_refused(server: &Server, running: &Value) {
    // Updates may exceed the share by 1 MiB, which is less than 2,000 times 1,000 bytes.
    let patch_site = async |number: usize, patch: Value| {
        let path = format!("{BASE}/crawlers/proxysites/large-{number}.example");
        let patched = server.call(&CRAWLER, "PATCH", &path, MERGE_PATCH, Some(&patch));
        patched.await.0
    };
    let larger = json!({"metadata": {"annotations": {"b": "x".repeat(1000)}}});
    let mut number = 0;
    while patch_site(number, larger.clone()).await == 200 {
        number += 1;
    }
    assert_eq!(patch_site(number, larger).await, 403);
    let block = json!({"spec": {"blocked": true}});
    assert_eq!(patch_site(0, block).await, 200);

    assert_eq!(server.create(&CRAWLER, running).await.0, 201, "a repeat");
    assert_eq!(server.renew(&CRAWLER, "running").await.0, 201);
    let refusal = paced("RateLimited", &Value::Null, 10);
    let status = server.report_status("running", &refusal).await;
    assert!(status["pace"]["pauseMilliseconds"].as_u64() > Some(0));
    let ban = json!({"result": "Banned", "target": "other.example"});
    let status = server.report_status("running", &ban).await;
    assert!(status["restUntil"].is_string(), "{status}");
    assert!(server.delete(&CRAWLER, "running").await.0 < 300);
    let no_finalizers = json!({"metadata": {"finalizers": null}});
    let (code, answer) = server.patch(&CRAWLER, "running", &no_finalizers).await;
    assert_eq!(code, 200, "{answer}");
    assert!(server.read(&format!("{LEASES}/running")).await.is_none());
}

#[tokio::test]
#[ignore = "group: slow"]
async fn a_ban_starts_its_cooldown_while_the_share_has_room() {
    let server = Server::start().await;
    server.exits(3);
    let until = (server.clock.now() + Duration::from_hours(1)).to_string();
    for number in 0..1000 {
        let spec = json!({"exitIP": format!("2001:db8::{number}"), "until": until});
        let cooldown = json!({"metadata": {"name": format!("c{number}")}, "spec": spec});
        let (code, answer) = server
            .post_in("crawlers", "proxycooldowns", &cooldown)
            .await;
        assert_eq!(code, 201, "{answer}");
    }
    // With these, more than four fifths of the share are in use.
    for number in 0..1500 {
        assert_eq!(server.create_large_site(number).await.0, 201);
    }
    let cooldowns = &server.context.collections.cooldowns;
    let before = cooldowns.counts("crawlers");
    let spec = json!({"target": "shop.example"});
    server.grant(&lease("banned", &spec)).await;
    let ban = json!({"result": "Banned"});
    let status = server.report_status("banned", &ban).await;
    assert!(status["restUntil"].is_string(), "{status}");

    let is_cached = async || Some(cooldowns.counts("crawlers")).filter(|now| now.all > before.all);
    let bytes = server.until("the cooldown", is_cached).await.memory - before.memory;
    assert!(
        20_000 * 2 * bytes < 52 << 20,
        "a cooldown has {bytes} bytes"
    );
}

#[tokio::test]
#[ignore = "group: slow"]
async fn the_documented_numbers_of_leases_sites_and_sessions_fit_together() {
    let server = Server::start().await;
    for number in 0..10 {
        server.proxy_with_exit(&format!("p{number}"), 100, &format!("203.0.113.{number}"));
    }
    for number in 0..10_000 {
        let session = format!("customer-account-{number}");
        server.visit_site(&session, number < 5000).await;
    }
    server.wait_for_site_objects(5000).await;
    for number in 0..1000 {
        let target = format!("www.customer-account-{number}.example");
        let spec = json!({"target": target, "keepsPace": true});
        let mut lease = lease(&format!("crawler-{number}"), &spec);
        lease["metadata"]["labels"] = labels(8);
        server.grant(&lease).await;
    }
    let collections = &server.context.collections;
    assert_eq!(collections.sites.counts("crawlers").all, 5000);
    assert_eq!(server.stored_sessions().await.len(), 10_000);
}
