//! Tests the first moments after a restart, in which the server has not read the Secrets of its
//! proxies yet.

use std::time::Duration;

use crawl_api::logins::LoginKind;
use crawl_api::proxy::SecretVersion;
use lease_apiserver::allocator::proxy_auth::ProxyAuth;
use lease_apiserver::allocator::proxy_info::ProxyInfo;
use lease_apiserver::cluster::cache::WatchState;
use serde_json::{Value, json};

use super::Server;
use super::logins::{KEY, token, url_of};
use super::sites::{CRAWLER, SITE};
use crate::lease;

/// The name of a Secret whose read never ends.
pub(super) const SILENT: &str = "silent";
/// The name of a Secret that the server may not read.
pub(super) const FORBIDDEN: &str = "forbidden";

/// Describes a proxy with a login for each lease, whose Secret has the same name.
fn proxy(name: &str, max_leases: usize) -> ProxyInfo {
    let mut proxy = Server::proxy_info(name, max_leases);
    proxy.auth = Some(ProxyAuth {
        secret: SecretVersion {
            name: name.to_owned(),
            resource_version: "1".to_owned(),
        },
        kind: LoginKind::PerLease,
        is_managed: false,
        is_drifted: false,
        session: None,
        credentials: None,
    });
    proxy
}

/// Lets a proxy rank behind the others.
fn slow(mut proxy: ProxyInfo) -> ProxyInfo {
    proxy.latency_bucket *= 8;
    proxy
}

/// Restarts a server, whose first list has these proxies. The reads in the background never get
/// to them, because they wait for the Secret of another proxy, which has no slots.
async fn restart(server: &Server, proxies: Vec<ProxyInfo>) -> Server {
    let server = server.restarted(Duration::from_secs(1)).await;
    server
        .observe_with_key(Server::proxy_info("empty", 0), KEY)
        .await;
    server.context.observe_proxy(proxy(SILENT, 0));
    let is_asked = async || server.lookup.is_stalled.lock().then_some(());
    server.until("the read that never ends", is_asked).await;
    server.forget_watches();
    for proxy in proxies {
        server.context.observe_proxy(proxy);
    }
    server.context.cluster.set_proxies_watch(WatchState::Synced);
    server
}

/// Creates a lease that must get a proxy with its login, and returns its status.
async fn granted(server: &Server, name: &str, spec: &Value) -> Value {
    let (code, mut created) = server.create(&CRAWLER, &lease(name, spec)).await;
    assert_eq!(code, 201, "{created}");
    assert_eq!(created["status"]["proxyURL"], url_of(&created["status"]));
    created["status"].take()
}

/// Creates a lease that must be refused, among other causes for this reason.
async fn assert_refused(server: &Server, spec: &Value, reason: &str) {
    let (_, answer) = server.create(&CRAWLER, &lease("refused", spec)).await;
    let causes = answer["details"]["causes"].as_array().unwrap();
    assert!(causes.iter().any(|it| it["reason"] == reason), "{answer}");
}

#[tokio::test]
async fn a_new_lease_gets_the_best_proxy_with_its_login() {
    let open = slow(Server::proxy_info("open", 5));
    let server = restart(&Server::start().await, vec![open, proxy("best", 5)]).await;
    let status = granted(&server, "shop", &json!({})).await;
    assert_eq!(status["proxy"]["name"], "best");
}

#[tokio::test]
async fn holders_get_the_logins_of_their_leases_again() {
    let server = Server::start().await;
    let mut urls = Vec::new();
    for name in ["a", "b"] {
        server
            .observe_with_key(Server::proxy_info(name, 1), KEY)
            .await;
        urls.push(granted(&server, name, &json!({})).await["proxyURL"].take());
    }
    let server = restart(&server, vec![proxy("a", 1), proxy("b", 1)]).await;
    let (_, credentials) = server.credentials(&CRAWLER, "a").await;
    assert_eq!(credentials["status"]["proxyURL"], urls[0]);
    let repeated = granted(&server, "b", &json!({})).await;
    assert_eq!(repeated["proxyURL"], urls[1]);
}

#[tokio::test]
async fn the_secrets_of_the_next_best_proxies_are_read_with_that_of_the_best() {
    let proxies = vec![proxy("best", 5), slow(proxy("next", 5))];
    let server = restart(&Server::start().await, proxies).await;
    granted(&server, "shop", &json!({})).await;
    let result = async || {
        server
            .context
            .allocator
            .proxy("uid-next")?
            .auth?
            .credentials
    };
    assert!(server.until("the next Secret", result).await.is_ok());
}

#[tokio::test]
async fn an_exchange_has_the_login_of_the_next_exit() {
    let server = Server::start().await;
    server.proxy_with_key("a", KEY).await;
    let spec = json!({"target": SITE, "keepsPace": true, "crawl": {"id": "c"}});
    granted(&server, "shop", &spec).await;
    let server = restart(&server, vec![proxy("a", 1), proxy("b", 1)]).await;
    let offer = json!({"result": "OK", "rotation": {"idleMilliseconds": 0}});
    let report = server.report_status("shop", &offer).await;
    assert_eq!(report["rotation"]["outcome"], "Exchanged");
    let next = &report["rotation"]["lease"];
    assert_eq!(next["proxyURL"], url_of(next));
}

#[tokio::test]
async fn no_lease_gets_a_proxy_whose_secret_turns_out_to_be_unusable() {
    let proxies = || vec![proxy(FORBIDDEN, 5), slow(proxy("good", 5))];
    let server = restart(&Server::start().await, proxies()).await;
    let status = granted(&server, "shop", &json!({})).await;
    assert_eq!(status["proxy"]["name"], "good");

    let server = restart(&Server::start().await, proxies()).await;
    let shop = lease("shop", &json!({}));
    let (_, preview) = server.create_at(&CRAWLER, &shop, "?dryRun=All").await;
    assert_eq!(preview["status"]["proxy"]["name"], "good");

    let server = Server::start().await;
    let waiting = lease("waiting", &json!({"waitSeconds": 600}));
    assert_eq!(server.create(&CRAWLER, &waiting).await.0, 201);
    let server = restart(&server, proxies()).await;
    let bound_to = async || {
        let lease = server.get("waiting").await?;
        lease["status"]["proxy"]["name"].as_str().map(str::to_owned)
    };
    assert_eq!(server.until("a proxy", bound_to).await, "good");
}

#[tokio::test]
async fn a_create_ends_with_503_and_takes_no_slot_while_the_secret_does_not_come() {
    let mut silent = proxy(SILENT, 5);
    silent.uid = "uid-of-another-proxy".into();
    silent.name = "another".into();
    let server = restart(&Server::start().await, vec![silent]).await;
    let shop = lease("shop", &json!({}));
    let time_passes = server.until::<()>("the end of the create", async || {
        server.clock.advance(Duration::from_secs(1));
        None
    });
    tokio::select! {
        (code, answer) = server.create(&CRAWLER, &shop) => assert_eq!(code, 503, "{answer}"),
        () = time_passes => {},
    }
    assert_eq!(server.active(), 0);
}

#[tokio::test]
async fn limits_cooldowns_quotas_and_the_ends_of_logins_hold_from_the_first_moment() {
    let server = Server::start().await;
    server
        .observe_with_key(Server::proxy_info("a", 2), KEY)
        .await;
    let kept = granted(&server, "kept", &json!({})).await;
    let ended = granted(&server, "ended", &json!({"target": SITE})).await;
    let both = [token(&kept), token(&ended)];
    server.bindings_with("a", &both).await;
    let ban = json!({"result": "Banned", "then": "Release"});
    server.report_status("ended", &ban).await;

    let server = restart(&server, vec![proxy("a", 2)]).await;
    let bindings = server.bindings_with("a", &[token(&kept)]).await;
    assert!(!bindings.admits(token(&ended)));
    assert_refused(&server, &json!({"target": SITE}), "InCooldown").await;
    let other_site = json!({"target": "other.example"});
    let allocator = &server.context.allocator;
    let quota = || ("crawlers".into(), "leases".into());
    allocator.observe_quota(quota(), Some(1));
    assert_refused(&server, &other_site, "QuotaExceeded").await;
    allocator.observe_quota(quota(), None);

    // Several creates wait for the same Secret, and compete for the last slot.
    let creates = ["x", "y", "z"].map(async |name| {
        let (code, _) = server.create(&CRAWLER, &lease(name, &json!({}))).await;
        code
    });
    let mut codes = futures::future::join_all(creates).await;
    codes.sort_unstable();
    assert_eq!(codes, [201, 409, 409]);
}
