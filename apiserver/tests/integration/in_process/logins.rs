//! Tests proxies with `auth.perLease`, on which each lease has a login of its own.
//!
//! A *binding* is one grant of a proxy to a lease, and its *token* is a number that rises with each grant. The
//! login is computed from the token and the proxy's key. The proxy's `ProxyEndpoint` lists the tokens that are
//! live, so that its machine can refuse the logins of all others.

use std::sync::Arc;
use std::time::Duration;

use aggregated_api::store::redb::{Options, RedbStore};
use crawl_api::logins::{Bindings, LoginKind, SigningKey};
use crawl_api::proxy::SecretVersion;
use k8s_openapi::ByteString;
use lease_apiserver::allocator::proxy_auth::ProxyAuth;
use lease_apiserver::allocator::proxy_info::ProxyInfo;
use runtime_kit::clock::{Clock, SteppedClock};
use serde_json::{Value, json};

use super::access::{SECONDS_TO_REVOKE, SECONDS_TO_SUSPEND};
use super::sites::{CRAWLER, SITE};
use super::{Caller, ENDPOINTS, Server};
use crate::lease;

pub(super) const KEY: &str = "0123456789abcdef0123456789abcdef";

impl Server {
    /// Adds a proxy whose logins are signed with `key`, and waits until the server has read that key.
    pub(super) async fn proxy_with_key(&self, name: &str, key: &str) {
        self.observe_with_key(Self::proxy_info(name, 5), key).await;
    }

    /// Does the same for a proxy that the test has described.
    pub(super) async fn observe_with_key(&self, mut proxy: ProxyInfo, key: &str) {
        let secret = json!({
            "metadata": {"name": "key", "annotations": {"crawl.example.com/allowed-hosts": "*"}},
            "data": {"leaseKey": ByteString(key.into())},
        });
        *self.lookup.secret.lock() = Some(serde_json::from_value(secret).unwrap());
        proxy.auth = Some(ProxyAuth {
            secret: SecretVersion {
                name: "key".to_owned(),
                resource_version: "1".to_owned(),
            },
            kind: LoginKind::PerLease,
            is_managed: false,
            is_drifted: false,
            session: None,
            credentials: None,
        });
        self.context.observe_proxy(proxy);
        self.credentials_read().await;
    }

    /// Lets time pass until the ProxyEndpoint has these live tokens. It lists the objects, as the operator does.
    pub(super) async fn bindings_with(&self, proxy: &str, live: &[i64]) -> Bindings {
        let read = async || {
            self.clock.advance(Duration::from_millis(200));
            let selected = format!("{ENDPOINTS}?fieldSelector=metadata.name%3D{proxy}");
            let shown = self.read(&selected).await?["items"][0]["status"]["bindings"].clone();
            let bindings: Bindings = serde_json::from_value(shown).ok()?;
            (bindings.live_tokens == live).then_some(bindings)
        };
        self.until("the bindings", read).await
    }

    /// Creates a lease with this ttl, and returns its token.
    pub(super) async fn lease_token(&self, holder: &Caller, name: &str, ttl_seconds: u32) -> i64 {
        let wanted = lease(name, &json!({"ttlSeconds": ttl_seconds}));
        let (code, created) = self.create(holder, &wanted).await;
        assert_eq!(code, 201, "{created}");
        token(&created["status"])
    }
}

pub(super) fn token(status: &Value) -> i64 {
    status["lastToken"].as_i64().unwrap()
}

fn proxy_name(status: &Value) -> &str {
    status["proxy"]["name"].as_str().unwrap()
}

/// Computes the URL with the login that a lease with this status must have.
pub(super) fn url_of(status: &Value) -> String {
    let uid = status["proxy"]["uid"].as_str().unwrap();
    let key = SigningKey::new(KEY).unwrap();
    let login = key.binding_login(uid, token(status));
    let host = proxy_name(status);
    format!("http://{}:{}@{host}:3128", login.username, login.password)
}

#[tokio::test]
async fn each_lease_has_its_own_login_which_a_renewal_keeps_and_a_delete_ends() {
    let server = Server::start().await;
    server.proxy_with_key("a", KEY).await;
    let (_, first) = server.create(&CRAWLER, &lease("first", &json!({}))).await;
    let (_, second) = server.create(&CRAWLER, &lease("second", &json!({}))).await;
    let first = &first["status"];
    let second = &second["status"];
    assert_eq!(first["proxyURL"], url_of(first));
    assert_ne!(first["proxyURL"], second["proxyURL"]);
    server
        .bindings_with("a", &[token(first), token(second)])
        .await;

    assert_eq!(server.renew(&CRAWLER, "first").await.0, 201);
    let (_, credentials) = server.credentials(&CRAWLER, "first").await;
    assert_eq!(credentials["status"]["proxyURL"], first["proxyURL"]);
    assert!(!format!("{first} {credentials}").contains(KEY));

    server.delete(&CRAWLER, "second").await;
    let bindings = server.bindings_with("a", &[token(first)]).await;
    assert_eq!(bindings.last_token, token(second));
}

#[tokio::test]
async fn an_exchange_ends_the_binding_on_the_old_proxy() {
    let server = Server::start().await;
    server.proxy_with_key("a", KEY).await;
    server.proxy_with_key("b", KEY).await;
    let spec = json!({"target": SITE, "keepsPace": true, "crawl": {"id": "c"}});
    let (_, created) = server.create(&CRAWLER, &lease("shop", &spec)).await;
    let old = &created["status"];
    // The holder offers its exit in exchange for another.
    let offer = json!({"result": "OK", "rotation": {"idleMilliseconds": 0}});
    let report = server.report_status("shop", &offer).await;
    assert_eq!(report["rotation"]["outcome"], "Exchanged");
    let new = &report["rotation"]["lease"];
    assert_eq!(new["proxyURL"], url_of(new));

    server.bindings_with(proxy_name(new), &[token(new)]).await;
    let old_bindings = server.bindings_with(proxy_name(old), &[]).await;
    assert!(!old_bindings.admits(token(old)));
}

#[tokio::test]
async fn a_revocation_reaches_the_proxies_that_the_lease_has_left() {
    let server = Server::start().await;
    for name in ["a", "b", "c"] {
        server.proxy_with_key(name, KEY).await;
    }
    let spec = json!({"target": SITE, "keepsPace": true, "crawl": {"id": "c"}});
    // An earlier lease of the same name is released by its holder, and keeps its tunnels.
    server.create(&CRAWLER, &lease("shop", &spec)).await;
    assert_eq!(server.delete(&CRAWLER, "shop").await.0, 200);
    let (_, created) = server.create(&CRAWLER, &lease("shop", &spec)).await;
    let mut statuses = vec![created["status"].clone()];
    let offer = json!({"result": "OK", "rotation": {"idleMilliseconds": 0}});
    for _ in 0..2 {
        server.pass_seconds(30).await;
        let report = server.report_status("shop", &offer).await;
        assert_eq!(report["rotation"]["outcome"], "Exchanged");
        statuses.push(report["rotation"]["lease"].clone());
    }
    server.pass_seconds(30).await;
    let manager = Caller::named("manager");
    assert_eq!(server.delete(&manager, "shop").await.0, 200);

    for proxy in ["a", "b", "c"] {
        let on_proxy = statuses.iter().filter(|it| proxy_name(it) == proxy);
        let wanted: Vec<_> = on_proxy.map(token).collect();
        let is_revoked = async || {
            let mut revoked = server.bindings_with(proxy, &[]).await.revoked_tokens;
            revoked.sort_unstable();
            (revoked == wanted).then_some(())
        };
        server.until("the revocations", is_revoked).await;
    }
}

#[tokio::test]
async fn a_restart_keeps_the_logins_and_a_lost_store_ends_them() {
    let server = Server::start().await;
    server.proxy_with_key("a", KEY).await;
    let (_, created) = server.create(&CRAWLER, &lease("shop", &json!({}))).await;
    let old = &created["status"];

    let restarted = server.restarted(Duration::from_secs(1)).await;
    restarted.proxy_with_key("a", KEY).await;
    restarted.bindings_with("a", &[token(old)]).await;
    let (_, credentials) = restarted.credentials(&CRAWLER, "shop").await;
    assert_eq!(credentials["status"]["proxyURL"], old["proxyURL"]);

    // A server with an empty store admits no old login, and its new tokens are higher than the old
    // ones.
    let store = Arc::new(RedbStore::in_memory(Options::default()).unwrap());
    let empty = Server::start_on(store, SteppedClock::new(restarted.clock.now())).await;
    empty.proxy_with_key("a", KEY).await;
    assert!(!empty.bindings_with("a", &[]).await.admits(token(old)));
    let (_, created) = empty.create(&CRAWLER, &lease("shop", &json!({}))).await;
    assert!(token(&created["status"]) > token(old));
}

#[tokio::test]
async fn a_lease_that_somebody_else_ends_is_revoked_also_after_a_restart() {
    let server = Server::start().await;
    server.proxy_with_key("a", KEY).await;
    let manager = Caller::named("manager");
    let release = json!({"result": "OK", "then": "Release"});
    server.lease_token(&CRAWLER, "expired", 10).await;
    server.lease_token(&CRAWLER, "deleted", 300).await;
    server.lease_token(&CRAWLER, "released", 300).await;
    let taken = server.lease_token(&CRAWLER, "taken", 300).await;
    let reported = server.lease_token(&CRAWLER, "reported", 300).await;
    assert_eq!(server.delete(&CRAWLER, "deleted").await.0, 200);
    assert_eq!(server.report(&CRAWLER, "released", &release).await.0, 201);
    server.pass_seconds(15).await;
    server.bindings_with("a", &[taken, reported]).await;
    assert_eq!(server.delete(&manager, "taken").await.0, 200);
    assert_eq!(server.report(&manager, "reported", &release).await.0, 201);

    // The clock stands still until the restart, so the ProxyEndpoint does not show these two ends yet.
    let restarted = server.restarted(Duration::from_hours(24)).await;
    restarted.proxy_with_key("a", KEY).await;
    let bindings = restarted.bindings_with("a", &[]).await;
    assert_eq!(bindings.revoked_tokens, [taken, reported]);

    let allocator = &restarted.context.allocator;
    allocator.observe_proxy_deletion(&Server::proxy_info("a", 5).uid, "ProxyGone");
    let is_gone = async || {
        let records = restarted.count_keys("/internal/revocations/").await;
        (records == 0).then_some(())
    };
    restarted.until("the end of the record", is_gone).await;
}

#[tokio::test]
async fn a_holder_without_access_is_revoked_however_its_lease_ends() {
    let server = Server::start().await;
    server.proxy_with_key("a", KEY).await;
    let deleted = server.lease_token(&CRAWLER, "deleted", 300).await;
    let short = server.lease_token(&CRAWLER, "short", 25).await;
    let long = server.lease_token(&CRAWLER, "long", 300).await;
    server.deny("create");
    server.pass_seconds(SECONDS_TO_SUSPEND).await;
    assert_eq!(server.delete(&CRAWLER, "deleted").await.0, 200);

    // The ttl of this lease ends before its 30 seconds of suspension.
    server.pass_seconds(5).await;
    server.bindings_with("a", &[long]).await;
    server.assert_revoked("short", "create").await;

    server.pass_seconds(SECONDS_TO_REVOKE).await;
    let bindings = server.bindings_with("a", &[]).await;
    assert_eq!(bindings.revoked_tokens, [deleted, short, long]);
}

#[tokio::test]
async fn a_proxy_with_a_short_key_is_not_leased() {
    let server = Server::start().await;
    server.proxy_with_key("a", "secret").await;
    let (code, refusal) = server.create(&CRAWLER, &lease("shop", &json!({}))).await;
    assert_eq!(code, 409);
    assert!(refusal.to_string().contains("openssl rand"), "{refusal}");
}
