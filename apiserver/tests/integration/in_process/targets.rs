//! Tests how the server reads the target of a lease as people type it, and how it applies a proxy's
//! lists `allowedTargets` and `deniedTargets`. A request returns its status code and its body.

use crawl_api::proxy::{Proxy, ProxySpec};
use http::Request;
use http_body_util::Full;
use lease_apiserver::allocator::proxy_info::ProxyInfo;
use runtime_kit::Clock;
use serde_json::{Value, json};
use tower::ServiceExt;

use super::{Bytes, Caller, LEASES, Server};
use crate::lease;

const CRAWLER: Caller = Caller::named("crawler");

impl Server {
    /// Adds a proxy with these lists. They pass through a `Proxy` object, so that the server
    /// normalises them as usual.
    fn proxy_with_lists(&self, name: &str, allowed: &[&str], denied: &[&str]) {
        let mut proxy = Proxy::new(name, ProxySpec::managed("p"));
        let metadata =
            json!({"name": name, "namespace": "crawlers", "uid": "u", "resourceVersion": "1"});
        proxy.metadata = serde_json::from_value(metadata).unwrap();
        proxy.spec.allowed_targets = allowed.iter().map(ToString::to_string).collect();
        proxy.spec.denied_targets = denied.iter().map(ToString::to_string).collect();
        let read = ProxyInfo::of(&proxy, None, self.clock.now()).unwrap();
        self.context.allocator.observe_proxy(ProxyInfo {
            allowed_targets: read.allowed_targets,
            denied_targets: read.denied_targets,
            ..Self::proxy_info(name, 9)
        });
    }

    /// Whether a lease for this target is granted. Only the lists may be the reason if it is not.
    async fn grants(&self, target: &str) -> bool {
        let (code, response) = self
            .create(&CRAWLER, &lease("x", &json!({"target": target})))
            .await;
        if code == 201 {
            assert_eq!(self.delete(&CRAWLER, "x").await.0, 200);
        } else {
            assert_eq!(
                response["details"]["causes"][0]["reason"], "TargetNotAllowed",
                "{response}"
            );
        }
        code == 201
    }

    /// Creates a lease and deletes it again. Returns the warnings of the create as one text.
    pub(super) async fn warnings_of_create(&self, spec: &Value) -> String {
        let request = Request::post(LEASES)
            .header("x-user", CRAWLER.name)
            .header("content-type", "application/json")
            .body(Full::new(Bytes::from(lease("x", spec).to_string())));
        let response = self
            .service
            .clone()
            .oneshot(request.unwrap())
            .await
            .unwrap();
        assert_eq!(response.status(), 201);
        assert_eq!(self.delete(&CRAWLER, "x").await.0, 200);
        response
            .headers()
            .get_all("warning")
            .iter()
            .map(|warning| warning.to_str().unwrap())
            .collect()
    }
}

#[tokio::test]
async fn an_entry_of_a_target_list_matches_its_host_and_subdomains() {
    let entries = [
        "shop.example.com",
        "*.wild.example",
        ".dot.example",
        "https://URL.example./",
        "bücher.example",
        "[2001:DB8:0::7]",
    ];
    let allowing = Server::start().await;
    let denying = Server::start().await;
    allowing.proxy_with_lists("a", &entries, &[]);
    denying.proxy_with_lists("a", &[], &entries);
    for (target, matches) in [
        ("shop.example.com", true),
        ("https://EU.shop.example.com.:8443/cart", true),
        ("www.example.com", false),
        ("example.com", false),
        ("workshop.example.com", false),
        ("a.wild.example", true),
        ("dot.example", true),
        ("url.example", true),
        ("xn--bcher-kva.example", true),
        ("2001:db8::7", true),
        ("2001:db8::8", false),
    ] {
        assert_eq!(allowing.grants(target).await, matches, "{target}");
        assert_eq!(denying.grants(target).await, !matches, "{target}");
    }
}

#[tokio::test]
async fn a_lease_that_waits_through_a_restart_keeps_its_host() {
    let server = Server::start().await;
    let spec = json!({"target": "shop.example.com", "waitSeconds": 600});
    assert_eq!(server.create(&CRAWLER, &lease("x", &spec)).await.0, 201);
    let server = server.restarted(std::time::Duration::ZERO).await;
    server.proxy_with_lists("denies", &[], &["shop.example.com"]);
    server.proxy_with_lists("allows", &["shop.example.com"], &[]);
    let proxy = async || server.get("x").await?["status"].get("proxy").cloned();
    assert_eq!(server.until("a proxy", proxy).await["name"], "allows");
}

#[tokio::test]
async fn a_repeated_create_does_not_return_a_proxy_that_denies_its_host() {
    let server = Server::start().await;
    server.proxy_with_lists("a", &[], &["shop.example.com"]);
    // All three hosts belong to one site, so the second create repeats the first. The third would
    // too, but the proxy denies its host.
    for (host, code) in [("www", 201), ("news", 201), ("shop", 409)] {
        let spec = json!({"target": format!("{host}.example.com")});
        assert_eq!(
            server.create(&CRAWLER, &lease("x", &spec)).await.0,
            code,
            "{host}"
        );
    }
}

#[tokio::test]
async fn a_create_warns_of_the_limits_that_its_target_is_too_wide_for() {
    let server = Server::start().await;
    server.proxy_with_lists("a", &[], &["shop.example.com"]);
    for spec in [json!({}), json!({"target": "example.com"})] {
        let warnings = server.warnings_of_create(&spec).await;
        assert!(
            warnings.contains("must not be used for shop.example.com"),
            "{warnings}"
        );
        assert!(!warnings.contains("cooldown"), "{warnings}");
    }
    let cooldown =
        json!({"proxyUID": "uid-a", "target": "b.example", "until": "2100-01-01T00:00:00Z"});
    assert_eq!(server.create_cooldown(&CRAWLER, &cooldown).await.0, 201);
    assert!(
        server
            .warnings_of_create(&json!({}))
            .await
            .contains("cooldown")
    );
    assert_eq!(
        server
            .warnings_of_create(&json!({"target": "www.example.com"}))
            .await,
        ""
    );
}

#[tokio::test]
async fn targets_are_read_as_people_type_them() {
    let server = Server::start().await;
    server.proxy("a", 1);
    for (typed, site) in [
        ("shop.example.com/", "example.com"),
        ("www.example.com/products", "example.com"),
        ("*.example.com", "example.com"),
        ("2001:db8::7", "2001:db8::7"),
    ] {
        let (_, made) = server
            .create(&CRAWLER, &lease("x", &json!({"target": typed})))
            .await;
        assert_eq!(made["status"]["target"], site, "{made}");
        assert_eq!(server.delete(&CRAWLER, "x").await.0, 200);
    }
}

#[tokio::test]
async fn a_create_warns_of_entries_that_match_nothing() {
    let server = Server::start().await;
    server.proxy_with_lists("a", &[], &["a.example,b.example", "192.0.2.9"]);
    // The valid entry still applies, also if the address is written as IPv6.
    assert!(!server.grants("::ffff:192.0.2.9").await);
    let warnings = server
        .warnings_of_create(&json!({"target": "a.example"}))
        .await;
    assert!(
        warnings.contains("match nothing: a.example,b.example"),
        "{warnings}"
    );
}

#[tokio::test]
async fn a_report_about_one_site_too_many_gets_a_warning() {
    let server = Server::start().await;
    server.proxy_with_exit("a", 1, "203.0.113.7");
    assert_eq!(
        server.create(&CRAWLER, &lease("x", &json!({}))).await.0,
        201
    );
    // Reports can put an exit into cooldown for at most 100 sites, so the 101st gets a warning
    // instead.
    for site in 0..=100 {
        let body = json!({"spec": {"result": "Banned", "target": format!("site-{site}.example")}});
        let request = Request::post(format!("{LEASES}/x/report"))
            .header("x-user", CRAWLER.name)
            .header("content-type", "application/json")
            .body(Full::new(Bytes::from(body.to_string())));
        let response = server
            .service
            .clone()
            .oneshot(request.unwrap())
            .await
            .unwrap();
        assert!(response.status().is_success(), "site {site}");
        let is_warned = response
            .headers()
            .get_all("warning")
            .iter()
            .any(|text| text.to_str().unwrap().contains("for 100 sites"));
        assert_eq!(is_warned, site == 100, "site {site}");
    }
    assert_eq!(server.cooldowns().await.len(), 100);
}
