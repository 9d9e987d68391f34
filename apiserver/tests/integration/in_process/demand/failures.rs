//! Tests reports of a *failure*: requests keep failing, and the proxy or the host is at fault and
//! not the exit. A failure starts no cooldown, and a failing host makes no pool grow. The last test
//! is about `probeTarget`, with which a client finds out who is at fault.
//!
//! A *crawl* is a group of leases that one crawler uses for one site. A `LeaseReview` says what a
//! new lease could expect. A host *has worked* once a lease has reported a page from it.
//!
//! The sibling modules also use the helpers at the top, which set up the pool `eu` and a crawl.

use std::time::Duration;

use lease_apiserver::allocator::pool_info::PoolKey;
use lease_apiserver::allocator::proxy_info::ProxyInfo;
use serde_json::{Value, json};

use super::super::sites::{CRAWLER, SITE, paced};
use super::{BASE, Server};
use crate::lease;

const HOST: &str = "www.shop.example";

/// The report of a failure. `owner` is who is at fault, `Proxy` or `Host`, and `answer` is the
/// response that the client got.
fn failure(owner: &str, answer: &str) -> Value {
    let failure = json!({"owner": owner, "host": HOST, "answer": answer});
    json!({"result": "OK", "inTraffic": true, "failure": failure})
}

/// The manifest of a lease of the crawl `first`, which may wait for a proxy of the pool `eu`.
pub(super) fn of_crawl(name: &str, target: &str) -> Value {
    let spec = json!({"poolRef": {"name": "eu"}, "target": target, "keepsPace": true,
        "ttlSeconds": 3600, "waitSeconds": 3600, "crawl": {"id": "first"}});
    lease(name, &spec)
}

/// Starts a server whose pool `eu` has this number of exits.
pub(super) async fn pool_of(exits: usize) -> Server {
    let server = Server::start().await;
    server.pool("eu");
    server.exits(exits);
    server
}

/// Creates a lease, and returns its status.
pub(super) async fn create(server: &Server, lease: &Value) -> Value {
    let (code, made) = server.create(&CRAWLER, lease).await;
    assert_eq!(code, 201, "{made}");
    made["status"].clone()
}

/// Starts a server with a pool of two exits. The leases `a` and `b` of a crawl have them, and `c`
/// waits.
pub(super) async fn crawled_pool() -> Server {
    let server = pool_of(2).await;
    for name in ["a", "b", "c"] {
        create(&server, &of_crawl(name, SITE)).await;
    }
    server
}

/// The number of leases for the site that an autoscaler would size the pool for.
pub(super) async fn leases_for_scaling(server: &Server) -> Value {
    server.demand().await["forScaling"]["largestTargetWanted"].clone()
}

/// Reports that the proxy of a lease fails, and returns the lease's status once it has a proxy
/// again.
async fn replace_after_failure(server: &Server, name: &str) -> Value {
    let mut report = failure("Proxy", "502 Bad Gateway");
    report["then"] = json!("Replace");
    server.report_status(name, &report).await;
    let bound = async || {
        let status = server.get(name).await?["status"].clone();
        (status["phase"] == "Bound").then_some(status)
    };
    server.until("a proxy", bound).await
}

/// The status of a review of the pool.
pub(super) async fn review(server: &Server, namespace: &str, target: &str) -> Value {
    let path = format!("{BASE}/namespaces/{namespace}/leasereviews");
    let pool = json!({"namespace": "crawlers", "name": "eu"});
    let body = json!({"spec": {"poolRef": pool, "target": target}});
    let review = server.call(&CRAWLER, "POST", &path, "application/json", Some(&body));
    let (code, review) = review.await;
    assert_eq!(code, 201, "{review}");
    review["status"].clone()
}

#[tokio::test]
async fn further_leases_of_a_crawl_count_for_scaling_only_while_its_host_works() {
    let server = crawled_pool().await;
    let demand = server.demand().await;
    assert_eq!(demand["active"], 2);
    // Until its host is known to work, a crawl needs only one lease, so the second one is extra.
    assert_eq!(demand["extra"], 1);
    assert_eq!(demand["forScaling"]["waiting"], 0);
    // After each report, either one lease or all three count for scaling. All count once the host
    // has worked, until the host itself fails.
    for (report, counted) in [
        (failure("Proxy", "402 Payment Required"), 1),
        (json!({"result": "OK"}), 3),
        (failure("Proxy", "402 Payment Required"), 3),
        (failure("Host", "403 Forbidden"), 1),
        (paced("OK", &Value::Null, 1), 3),
    ] {
        server.report_status("a", &report).await;
        assert_eq!(leases_for_scaling(&server).await, counted, "{report}");
    }
}

#[tokio::test]
async fn a_host_that_refuses_every_exit_makes_no_pool_grow() {
    let server = crawled_pool().await;
    server.report_status("a", &json!({"result": "OK"})).await;
    let refusal = paced("RateLimited", &Value::Null, 0);
    // All three leases still count after the first refusal, and only one after the second.
    for counted in [3, 1] {
        server.clock.advance(Duration::from_secs(10));
        server.report_status("a", &refusal).await;
        assert_eq!(leases_for_scaling(&server).await, counted);
    }
}

#[tokio::test]
async fn tunnels_count_for_scaling_but_do_not_show_that_the_host_has_worked() {
    let server = crawled_pool().await;
    // A forwarder cannot see the responses inside a tunnel, so it does not know whether they were
    // pages.
    // Clients of 0.8.0 send the tunnels beside `spec`.
    let tunnels = json!({"spec": {"ok": 2}, "tunnels": 2});
    assert_eq!(server.renew_with(&CRAWLER, "a", &tunnels).await.0, 201);
    assert_eq!(leases_for_scaling(&server).await, 3);
    assert_eq!(server.renew(&CRAWLER, "a").await.0, 201);
    let lease = server.get("a").await.unwrap();
    assert_eq!(lease["status"]["hostHasWorked"], Value::Null);
}

/// The renewal stores in the lease that its host has worked. So the new server counts all three leases for scaling,
/// and not only one.
#[tokio::test]
async fn a_restart_does_not_lower_the_demand_of_a_crawl_that_works() {
    let server = crawled_pool().await;
    server.report_status("a", &json!({"result": "OK"})).await;
    assert_eq!(server.renew(&CRAWLER, "a").await.0, 201);
    let server = server.restarted(Duration::from_secs(5)).await;
    server.pool("eu");
    server.exits(2);
    assert_eq!(leases_for_scaling(&server).await, 3);
}

/// The lease `a` gets a page from its host. New leases for that host are told so, although `a` has then failed and
/// was deleted. A lease for another host of the site is not, and neither is one that comes ten minutes later.
#[tokio::test]
async fn the_next_crawl_learns_for_ten_minutes_that_the_host_has_worked() {
    let server = pool_of(4).await;
    let has_worked =
        async |name, host| create(&server, &of_crawl(name, host)).await["hostHasWorked"].clone();
    assert_eq!(has_worked("a", HOST).await, Value::Null);
    server.report_status("a", &json!({"result": "OK"})).await;
    server.report_status("a", &failure("Host", "403")).await;
    assert_eq!(server.delete(&CRAWLER, "a").await.0, 200);
    assert_eq!(has_worked("b", HOST).await, true);
    assert_eq!(has_worked("c", "dead.shop.example").await, Value::Null);
    server.clock.advance(Duration::from_mins(10));
    assert_eq!(has_worked("d", HOST).await, Value::Null);
}

#[tokio::test]
async fn the_proxy_site_shows_a_failing_host_until_a_page_comes() {
    let server = crawled_pool().await;
    let answer = format!("403\r\n\u{1b}[2J{}", "x".repeat(5000));
    server.report_status("a", &failure("Host", &answer)).await;
    let is_failing = |status: &Value| status["failingHosts"][0]["host"] == HOST;
    let site = server.site_with("crawlers", is_failing).await;
    // The answer is escaped, and cut to 200 characters.
    let shown = site["status"]["failingHosts"][0]["answer"].as_str();
    assert_eq!(
        shown,
        Some(&*format!(r"403\r\n\u{{1b}}[2J{}", "x".repeat(184)))
    );
    assert_eq!(site["status"]["refusals"], 0);

    server.report_status("b", &json!({"result": "OK"})).await;
    let path = format!("{BASE}/namespaces/crawlers/proxysites/{SITE}");
    let is_gone = async || {
        server.clock.advance(Duration::from_millis(100));
        server.read(&path).await.is_none().then_some(())
    };
    server.until("the end of the ProxySite", is_gone).await;
}

#[tokio::test]
async fn a_review_quotes_the_failure_of_a_proxy_only_for_its_namespace_and_its_site() {
    let server = crawled_pool().await;
    server.report_status("a", &failure("Proxy", "402")).await;
    let answer_in = async |namespace: &str, target: &str| {
        review(&server, namespace, target).await["proxyFailure"]["answer"].clone()
    };
    assert_eq!(answer_in("crawlers", SITE).await, "402");
    assert_eq!(answer_in("crawlers", "other.example").await, Value::Null);
    assert_eq!(answer_in("others", SITE).await, Value::Null);
    // A page through another proxy of the pool ends the failure.
    server.report_status("b", &json!({"result": "OK"})).await;
    assert_eq!(answer_in("crawlers", SITE).await, Value::Null);
}

/// The host `www` fails. A review for the bare domain shows that too, but one for the sibling `api` or from another
/// namespace does not. Once the bare domain has served a page itself, only a review for `www` shows the failure.
#[tokio::test]
async fn a_review_has_the_failure_of_its_host_and_not_that_of_a_sibling() {
    let server = pool_of(2).await;
    create(&server, &of_crawl("a", HOST)).await;
    create(&server, &of_crawl("b", SITE)).await;
    server.report_status("a", &failure("Host", "503")).await;
    let failing = async |namespace, target| {
        review(&server, namespace, target).await["hostFailure"]["host"].clone()
    };
    assert_eq!(failing("crawlers", SITE).await, HOST);
    assert_eq!(failing("crawlers", "api.shop.example").await, Value::Null);
    assert_eq!(failing("others", HOST).await, Value::Null);
    server.report_status("b", &json!({"result": "OK"})).await;
    assert_eq!(failing("crawlers", SITE).await, Value::Null);
    assert_eq!(failing("crawlers", HOST).await, HOST);
}

/// `hostHasWorked` is null while the namespace has no crawl, false while its crawl has had no page, and then true.
/// The lease `silent` belongs to no crawl, so it does not count.
#[tokio::test]
async fn a_review_says_whether_a_crawl_that_has_a_proxy_has_got_a_page() {
    let server = pool_of(2).await;
    let has_worked =
        async |namespace| review(&server, namespace, HOST).await["hostHasWorked"].clone();
    create(&server, &lease("silent", &json!({"target": HOST}))).await;
    assert_eq!(has_worked("crawlers").await, Value::Null);
    create(&server, &of_crawl("a", SITE)).await;
    assert_eq!(has_worked("crawlers").await, false);
    server.report_status("a", &json!({"result": "OK"})).await;
    assert_eq!(has_worked("crawlers").await, true);
    assert_eq!(has_worked("others").await, Value::Null);
}

#[tokio::test]
async fn after_a_failure_a_lease_gets_another_exit_or_the_same_one_at_once() {
    let specs = [
        json!({}),
        json!({"target": SITE}),
        json!({"target": SITE, "session": "anna"}),
        json!({"target": SITE, "crawl": {"id": "first"}}),
    ];
    for spec in specs {
        for exits in [1, 2] {
            let server = pool_of(exits).await;
            let mut before = create(&server, &lease("a", &spec)).await;
            for _ in 0..3 {
                let after = replace_after_failure(&server, "a").await;
                // The lease gets the same proxy again only if there is no other.
                assert_eq!(after["proxy"] == before["proxy"], exits == 1, "{spec}");
                before = after;
            }
            assert!(server.cooldowns().await.is_empty());
        }
    }
}

/// The report of a failure has the result `OK`. With or without `inTraffic`, that must not count as a page in the
/// lease, the proxy's metrics or the server's.
#[tokio::test]
async fn a_failure_is_no_success_of_the_proxy_or_the_host() {
    let server = pool_of(1).await;
    create(&server, &of_crawl("a", SITE)).await;
    let mut report = failure("Proxy", "402");
    report["inTraffic"] = json!(false);
    report["then"] = json!("Keep");
    server.report_status("a", &report).await;
    let status = replace_after_failure(&server, "a").await;
    assert_eq!(status["hostHasWorked"], Value::Null);
    let path = format!("{BASE}/namespaces/crawlers/proxymetrics");
    assert_eq!(server.read(&path).await.unwrap()["items"], json!([]));
    let requests = server.counted(
        "lease_apiserver_reported_requests_total",
        &[("result", "OK")],
    );
    assert!(requests < 1.0, "{requests}");
}

#[tokio::test]
async fn a_wrong_failure_is_refused_with_its_field() {
    let server = crawled_pool().await;
    // Each row has a field of the report, a wrong value for it, and words that the error must
    // contain.
    for (pointer, value, words) in [
        ("/result", "Banned", "needs the result OK"),
        ("/failure/host", "no host", "spec.failure.host"),
        ("/failure/host", "http://me:secret@a.example", "credentials"),
        ("/failure/owner", "Page", "owner"),
    ] {
        let mut report = failure("Host", "403");
        *report.pointer_mut(pointer).unwrap() = json!(value);
        let (code, error) = server.report(&CRAWLER, "a", &report).await;
        let text = error.to_string();
        assert!(code >= 400, "{text}");
        assert!(text.contains(words), "{text}");
        assert!(!text.contains("secret"), "{text}");
    }
}

#[tokio::test]
async fn a_lease_has_the_probe_target_of_its_present_proxy_if_the_target_lists_permit_it() {
    let probed = "echo.probe.example:8443";
    // Each row has the proxy's allowed target, its denied target, and the `probeTarget` that the
    // lease shows.
    for (allowed, denied, shown) in [
        (None, None, json!(probed)),
        (Some("example"), None, json!(probed)),
        (Some(SITE), None, Value::Null),
        (None, Some("probe.example"), Value::Null),
    ] {
        let server = pool_of(0).await;
        server.context.allocator.observe_proxy(ProxyInfo {
            pool: Some(PoolKey {
                namespace: "crawlers".into(),
                name: "eu".into(),
            }),
            probe_target: Some(probed.into()),
            allowed_targets: allowed.into_iter().map(Into::into).collect(),
            denied_targets: denied.into_iter().map(Into::into).collect(),
            ..Server::proxy_info("only", 9)
        });
        let granted = create(&server, &of_crawl("a", SITE)).await;
        assert_eq!(granted["probeTarget"], shown);
        let replaced = replace_after_failure(&server, "a").await;
        assert_eq!(replaced["probeTarget"], shown);
    }
}
