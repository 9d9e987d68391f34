//! Tests the log of bindings. A *binding* is one grant of a proxy to a lease. When it ends, the
//! server writes exactly one line that says who has used which exit, and why that has ended. A
//! request returns its status code and its body.

use std::sync::Arc;
use std::time::Duration;

use aggregated_api::store::testing::FaultyStore;
use lease_apiserver::allocator::disposition::LeaseDisposition;
use parking_lot::Mutex;
use runtime_kit::{Clock, SteppedClock};
use serde_json::{Value, json};

use super::{Caller, Server};
use crate::lease;

const ALICE: Caller = Caller::named("system:serviceaccount:crawlers:alice");

/// The lines that a server has written to its log of bindings.
pub struct Log {
    raw_lines: Arc<Mutex<Vec<String>>>,
}

impl Log {
    /// Redirects the server's log into a new `Log`.
    pub fn of(server: &Server) -> Self {
        let lines = Arc::new(Mutex::new(Vec::new()));
        let written = Arc::clone(&lines);
        let output = move |line: &str| written.lock().push(line.to_owned());
        let is_redirected = server.context.past_bindings.log().redirect(output);
        assert!(is_redirected);
        Self { raw_lines: lines }
    }

    pub fn lines(&self) -> Vec<Value> {
        let lines = self.raw_lines.lock();
        let parse = |line: &String| serde_json::from_str(line).unwrap();
        lines.iter().map(parse).collect()
    }

    /// Waits until the log has a line for each entry of `expected`, and compares them. The entries
    /// are sorted, and each has the name of a lease and the cause of its end.
    pub async fn expect(&self, server: &Server, expected: &[&str]) {
        let enough = async || Some(self.lines()).filter(|lines| lines.len() >= expected.len());
        let lines = server.until(&expected.join(", "), enough).await;
        let text = |line: &Value, field| line[field].as_str().unwrap().to_owned();
        let describe = |line| format!("{} {}", text(line, "lease"), text(line, "cause"));
        let mut found: Vec<_> = lines.iter().map(describe).collect();
        found.sort();
        assert_eq!(found, expected);
    }
}

async fn create(server: &Server, caller: &Caller, object: &Value) -> Value {
    let (code, created) = server.create(caller, object).await;
    assert_eq!(code, 201, "{created}");
    created
}

async fn wait_for_phase(server: &Server, name: &str, phase: &str) {
    let has = async || (server.get(name).await?["status"]["phase"] == phase).then_some(());
    server.until(phase, has).await;
}

#[tokio::test]
async fn a_line_says_who_used_which_exit_when_and_for_what() {
    let server = Server::start().await;
    let log = Log::of(&server);
    server.proxy_with_exit("a", 5, "203.0.113.7");
    server.pod("crawler-0", "uid-pod");
    let crawler = ALICE.in_pod("crawler-0", "uid-pod");
    // The name of this session tries to forge a second line.
    let session = "x\",\"holder\":\"bob\"}\n{\"message\":\"binding ended\"}\r\u{1b}[2K";
    let spec = json!({"target": "https://www.shop.example/?key=secret", "session": session});
    let start = server.clock.now();
    let created = create(&server, &crawler, &lease("shop", &spec)).await;
    for _ in 0..2 {
        let traffic = json!({"spec": {"ok": 10, "errors": 2, "bytes": 500}});
        assert_eq!(server.renew_with(&crawler, "shop", &traffic).await.0, 201);
    }
    for (name, result) in [
        ("shop", "OK"),
        ("shop", "RateLimited"),
        ("shop?dryRun=All", "Banned"),
    ] {
        let (code, _) = server
            .report(&crawler, name, &json!({"result": result}))
            .await;
        assert_eq!(code, 201);
    }
    server.clock.advance(Duration::from_secs(90));
    server.delete(&Caller::named("manager"), "shop").await;

    // The counts are those of the two renewals and the two real reports. The dry run adds nothing.
    let end = start + Duration::from_secs(90);
    let expected = json!({
        "timestamp": end, "level": "INFO", "message": "binding ended", "target": "lease_apiserver::binding_log",
        "namespace": "crawlers", "lease": "shop", "lease_uid": created["metadata"]["uid"],
        "holder": ALICE.name, "pod": "crawler-0", "pod_uid": "uid-pod", "session": session, "site": "shop.example",
        "exit_ip": "203.0.113.7", "proxy_namespace": "crawlers", "proxy": "a", "proxy_uid": "uid-a", "proxy_host": "a",
        "pool": null, "vendor_session": null, "token": created["status"]["lastToken"],
        "start": start, "end": end, "cause": "Deleted", "ended_by": "manager",
        "ok": 21, "rate_limited": 1, "banned": 0, "refusals": 1, "errors": 4, "bytes": 1000, "counts_incomplete": false,
    });
    assert_eq!(log.lines(), [expected]);
    assert!(!log.raw_lines.lock()[0].contains(char::is_control));
}

#[tokio::test]
async fn a_line_has_no_password() {
    let server = Server::start().await;
    let log = Log::of(&server);
    server.secret("a", "hunter2");
    server.protected_proxy("a", 1).await;
    let created = create(&server, &ALICE, &lease("x", &json!({}))).await;
    assert!(created.to_string().contains("hunter2"), "{created}");
    server.delete(&ALICE, "x").await;
    log.expect(&server, &["x Deleted"]).await;
    assert!(!log.raw_lines.lock()[0].contains("hunter2"));
}

#[tokio::test]
async fn every_way_to_end_is_logged_once_with_its_cause() {
    let server = Server::start().await;
    let log = Log::of(&server);
    // Each proxy is filled before the next one appears.
    for name in ["drained", "gone", "preempted"] {
        server.proxy(name, 1);
        create(&server, &ALICE, &lease(name, &json!({"ttlSeconds": 3600}))).await;
    }
    server.proxy("other", 9);
    server.pod("crawler-0", "uid-pod");
    let in_pod = ALICE.in_pod("crawler-0", "uid-pod");
    create(&server, &in_pod, &lease("pod", &json!({}))).await;
    let mut kept = lease("kept", &json!({}));
    kept["metadata"]["finalizers"] = json!(["example.com/keep"]);
    create(&server, &ALICE, &kept).await;
    for name in ["expired", "released"] {
        create(&server, &ALICE, &lease(name, &json!({}))).await;
    }
    let without_proxy = json!({"selector": {"matchLabels": {"no": "proxy"}}, "waitSeconds": 60});
    for name in ["waits", "gives-up"] {
        create(&server, &ALICE, &lease(name, &without_proxy)).await;
    }

    // None of these requests ends a binding.
    let release = json!({"result": "OK", "then": "Release"});
    assert_eq!(server.delete(&ALICE, "expired?dryRun=All").await.0, 200);
    let (code, _) = server.report(&ALICE, "expired?dryRun=All", &release).await;
    assert_eq!(code, 201);
    assert_eq!(server.delete(&Caller::named("bob"), "expired").await.0, 403);
    assert_eq!(server.delete(&ALICE, "gives-up").await.0, 200);
    log.expect(&server, &[]).await;

    // From here on, each bound lease ends in a different way.
    server.context.delete_leases_of_pod("uid-pod").await;
    for _ in 0..2 {
        server.report(&ALICE, "released", &release).await;
        server.delete(&ALICE, "kept").await;
    }
    let allocator = &server.context.allocator;
    allocator.observe_proxy_deletion("uid-gone", "ProxyGone");
    let mut preempted = Server::proxy_info("preempted", 1);
    preempted.resource_version = 2;
    preempted.disposition = LeaseDisposition::Revoke {
        reason: "Preempted",
    };
    allocator.observe_proxy(preempted);
    // The drain has a deadline of 15 minutes. 2 is the proxy's new resource version.
    server.drain("drained", 2);
    let knows_deadline = async || {
        let uid = server.get("drained").await?["metadata"]["uid"].take();
        allocator.lease(uid.as_str()?)?.drain_deadline
    };
    server.until("the drain", knows_deadline).await;
    server.clock.advance(Duration::from_mins(16));
    for name in ["waits", "expired"] {
        wait_for_phase(&server, name, "Expired").await;
    }
    let expected = [
        "drained DrainTimedOut",
        "expired NotRenewed",
        "gone ProxyGone",
        "kept Deleted",
        "pod PodEnded",
        "preempted Preempted",
        "released Released",
    ];
    log.expect(&server, &expected).await;

    // The objects of ended leases disappear in four ways, none of which adds a line.
    let no_finalizers = json!({"metadata": {"finalizers": null}});
    server.patch(&ALICE, "kept", &no_finalizers).await;
    server.delete(&ALICE, "drained").await;
    create(&server, &ALICE, &lease("expired", &without_proxy)).await;
    let are_deleted = async || {
        server.clock.advance(Duration::from_secs(10));
        server.list().await.is_empty().then_some(())
    };
    server.until("no lease", are_deleted).await;
    log.expect(&server, &expected).await;
}

#[tokio::test]
async fn a_lease_that_replaces_its_proxy_has_a_line_for_each() {
    let server = Server::start().await;
    let log = Log::of(&server);
    server.proxy_with_exit("a", 1, "203.0.113.1");
    let spec = json!({"target": "shop.example"});
    let first = create(&server, &ALICE, &lease("x", &spec)).await;
    server.proxy_with_exit("b", 1, "203.0.113.2");
    let binding = json!({"proxyUID": "uid-a", "token": first["status"]["lastToken"]});
    let ban = json!({"result": "Banned", "then": "Replace", "binding": binding});
    server.report(&ALICE, "x", &ban).await;
    wait_for_phase(&server, "x", "Bound").await;
    // This report comes late, and is not about the second proxy.
    server.report(&ALICE, "x", &ban).await;
    server.delete(&ALICE, "x").await;
    let lines = log.lines();
    let summary = |line: &Value| json!([line["exit_ip"], line["cause"], line["banned"]]);
    assert_eq!(
        lines.iter().map(summary).collect::<Vec<_>>(),
        [
            json!(["203.0.113.1", "Replaced", 1]),
            json!(["203.0.113.2", "Deleted", 0])
        ]
    );
}

#[tokio::test]
async fn the_store_decides_whether_a_failed_write_has_ended_a_binding() {
    let store = FaultyStore::in_memory().unwrap();
    let shared = Arc::<FaultyStore>::clone(&store);
    let server = Server::start_on(shared, SteppedClock::default()).await;
    let log = Log::of(&server);
    for name in ["refused", "lost", "raced"] {
        server.proxy(name, 1);
        create(&server, &ALICE, &lease(name, &json!({"ttlSeconds": 3600}))).await;
    }
    // Two deletes of one lease wait for the store together, and only one of them succeeds.
    let stall = store.stall().await;
    let end_stall = async {
        for _ in 0..100 {
            tokio::task::yield_now().await;
        }
        drop(stall);
    };
    let delete = || server.delete(&ALICE, "raced");
    let ((first, _), (second, _), ()) = tokio::join!(delete(), delete(), end_stall);
    assert_eq!((first.min(second), first.max(second)), (200, 404));

    // Both of these deletes fail for their client. The store never gets the first, but carries out
    // the second.
    store.set_down(true);
    assert_eq!(server.delete(&ALICE, "refused").await.0, 500);
    store.set_down(false);
    store.set_loses_responses(true);
    assert_eq!(server.delete(&ALICE, "lost").await.0, 500);
    store.set_loses_responses(false);
    let is_confirmed = async || {
        // The controller waits after a failure.
        server.clock.advance(Duration::from_millis(100));
        (log.lines().len() > 1).then_some(())
    };
    server.until("the second line", is_confirmed).await;
    log.expect(&server, &["lost Deleted", "raced Deleted"])
        .await;
    assert!(server.get("refused").await.is_some());
}

#[tokio::test]
async fn a_binding_that_outlives_a_restart_says_that_counts_are_missing() {
    let server = Server::start().await;
    server.proxy("a", 5);
    let created = create(&server, &ALICE, &lease("x", &json!({}))).await;
    let server = server.restarted(Duration::from_mins(1)).await;
    let log = Log::of(&server);
    server.proxy("a", 5);
    server.delete(&ALICE, "x").await;
    log.expect(&server, &["x Deleted"]).await;
    let line = &log.lines()[0];
    assert_eq!(line["start"], created["status"]["acquiredAt"]);
    assert_eq!(line["counts_incomplete"], true);
}
