//! Tests `status.activity` of today's `ProxyUsage`, which shows for each site what its crawlers are
//! doing now: their speed, the refusals, and why leases wait. A *crawl* is a group of leases that
//! one crawler uses for one site.

use std::time::Duration;

use crawl_api::proxy::NotAccepting;
use lease_apiserver::allocator::pool_info::PoolKey;
use serde_json::{Value, json};

use super::super::sites::{CRAWLER, SITE, paced};
use super::failures::{crawled_pool, create, of_crawl, pool_of, review};
use super::{BASE, Server, wanted};

/// Selects the usage of the day on which the clock of a test server starts.
const TODAY: &str = "fieldSelector=metadata.name%3D1970-01-02";

async fn list_items(server: &Server, path: &str) -> Value {
    server.read(&format!("{BASE}/{path}")).await.unwrap()["items"].clone()
}

/// Today's activity at the first site.
async fn activity(server: &Server) -> Value {
    list_items(server, &format!("proxyusages?{TODAY}")).await[0]["status"]["activity"][0].clone()
}

#[tokio::test]
async fn a_steady_crawl_has_a_steady_speed_however_seldom_it_is_counted() {
    // The leases `a` and `b` each get four pages and one refusal a second, and report them every
    // `interval` seconds.
    for interval in [1_u64, 5, 20, 100] {
        let server = crawled_pool().await;
        for second in 1..=(2 * interval).max(70) {
            server.clock.advance(Duration::from_secs(1));
            for (name, delay) in [("a", 0), ("b", interval / 2)] {
                if second % interval == delay {
                    let seconds = interval.min(second);
                    let counts = json!({"spec": {"ok": 4 * seconds, "refusals": seconds}});
                    assert_eq!(server.renew_with(&CRAWLER, name, &counts).await.0, 201);
                }
            }
            // The first count of b comes early, so only its second one shows its interval.
            let are_intervals_known = second >= interval + interval / 2;
            if are_intervals_known && second % 7 == 0 {
                let found = activity(&server).await;
                let rates = json!([found["pagesPerSecond"], found["refusalsPerSecond"]]);
                assert_eq!(rates, json!([8.0, 2.0]), "every {interval} s, at {second}");
            }
        }
        server.clock.advance(Duration::from_secs(interval + 60));
        assert_eq!(activity(&server).await["pagesPerSecond"], 0.0);
    }
}

#[tokio::test]
async fn what_a_crawl_catches_up_on_after_a_restart_does_not_raise_its_speed() {
    let server = crawled_pool()
        .await
        .restarted(Duration::from_secs(30))
        .await;
    // At four pages a second, the first renewal carries the pages of 31 seconds, and the next those
    // of one.
    for pages in [4 * 31, 4] {
        server.clock.advance(Duration::from_secs(1));
        let counts = json!({"spec": {"ok": pages}});
        assert_eq!(server.renew_with(&CRAWLER, "a", &counts).await.0, 201);
    }
    let speed = activity(&server).await["pagesPerSecond"].as_f64().unwrap();
    assert!(speed > 0.0 && speed <= 4.0, "{speed}");
}

#[tokio::test]
async fn a_dead_host_is_not_the_failure_of_a_crawl_that_goes_on_at_another() {
    let server = pool_of(2).await;
    for name in ["dead", "www"] {
        create(&server, &of_crawl(name, &format!("{name}.{SITE}"))).await;
    }
    let failure = json!({"owner": "Host", "host": format!("dead.{SITE}"), "answer": "status 502"});
    let report = json!({"result": "OK", "inTraffic": true, "failure": failure});
    server.report_status("dead", &report).await;
    // The other host keeps working. The failure is still shown after 20 seconds, but not after 40.
    for has_failure in [true, false] {
        server.clock.advance(Duration::from_secs(20));
        server.report_status("www", &json!({"result": "OK"})).await;
        assert_eq!(
            activity(&server).await["hostFailure"].is_object(),
            has_failure
        );
    }
}

#[tokio::test]
async fn a_site_without_a_page_or_a_proxy_is_shown_only_to_its_own_namespace() {
    let server = pool_of(0).await;
    let mut proxy = Server::proxy_info("used-up", 5);
    proxy.accepting = Err(NotAccepting::Unhealthy);
    proxy.pool = Some(PoolKey {
        namespace: "crawlers".into(),
        name: "eu".into(),
    });
    server.context.allocator.observe_proxy(proxy);
    assert_eq!(
        server
            .create(&CRAWLER, &wanted("denied", "a.example"))
            .await
            .0,
        409
    );
    create(&server, &of_crawl("waiting", "b.example")).await;
    let found = list_items(&server, &format!("namespaces/crawlers/proxyusages?{TODAY}")).await;
    let sites = found[0]["status"]["activity"].as_array().unwrap().iter();
    let fields = ["site", "pool", "waitReason", "proxies", "workingProxies"];
    let sites: Vec<_> = sites.map(|site| fields.map(|name| &site[name])).collect();
    let expected = ["a.example", "b.example"].map(|site| json!([site, "eu", "Unhealthy", 1, 0]));
    assert_eq!(json!(sites), json!(expected));
    // Another namespace and a list of all days show nothing.
    let others = format!("namespaces/others/proxyusages?{TODAY}");
    let of_pools = format!("namespaces/others/poolusages?{TODAY}");
    for path in [&others, &of_pools, "proxyusages"] {
        assert_eq!(list_items(&server, path).await, json!([]), "{path}");
    }
}

#[tokio::test]
async fn a_refusal_has_its_status_and_a_replacement_is_no_ban() {
    let server = pool_of(3).await;
    for name in ["a", "b", "c"] {
        create(&server, &of_crawl(name, SITE)).await;
    }
    // The lease `a` gets a 403.
    let mut refusal = paced("RateLimited", &Value::Null, 0);
    refusal["httpStatus"] = json!(403);
    refusal["pace"]["evidence"] = json!({"unexplained": true});
    server.report_status("a", &refusal).await;
    let metrics = list_items(&server, "proxymetrics").await;
    let site = &metrics[0]["status"]["sites"][0];
    assert_eq!(site["requests"]["rateLimited"], 1);
    assert_eq!(site["requests"]["refusals"], 1);
    assert_eq!(site["refusalStatus"], 403);

    // `b` reports a ban, and `c` only asks for another exit after a page. So only `a` and `b` count as banned.
    server.report_status("c", &json!({"result": "OK"})).await;
    server
        .report_status("b", &json!({"result": "Banned", "then": "Release"}))
        .await;
    server
        .report_status("c", &json!({"result": "OK", "then": "Replace"}))
        .await;
    let found = activity(&server).await;
    assert_eq!(found["bannedProxies"], 2);
    assert_eq!(found["refusedWith"], json!(["403"]));
    // A review shows the exits of `b` and `c` in cooldown, but marks one as only just replaced.
    let reviewed = review(&server, "crawlers", SITE).await;
    let in_cooldown = reviewed["proxies"]
        .as_array()
        .unwrap()
        .iter()
        .filter(|proxy| proxy["reason"] == "InCooldown");
    let mut replaced: Vec<_> = in_cooldown
        .map(|proxy| proxy["justReplaced"] == true)
        .collect();
    replaced.sort_unstable();
    assert_eq!(replaced, [false, true]);

    server.clock.advance(Duration::from_secs(61));
    assert_eq!(activity(&server).await["refusedWith"], Value::Null);
}
