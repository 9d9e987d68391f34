//! Tests of very large pools: the sizes that are refused or reported, and how much work the
//! operator does for them. The work is counted in requests, and in the members that each *pass*
//! (one reconciliation of the pool) looks at.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Bytes;
use axum::response::IntoResponse;
use controller_kit::events::Events;
use crawl_api::conditions as c;
use crawl_api::endpoint::Scheme;
use crawl_api::pool::ProxyPool;
use http::{Method, StatusCode, Uri};
use k8s_openapi::api::core::v1::Secret;
use kube::runtime::reflector;
use kube::runtime::watcher::Event;
use kube::{Api, Client};
use parking_lot::Mutex;
use runtime_kit::SteppedClock;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::expectations::Expectations;
use super::limits::SUPPORTED_MEMBERS;
use super::list::downloads::parse_download;
use super::list::member_secrets::{MemberSecrets, RESYNC};
use super::list::secrets::{ListData, Unreadable};
use super::plan::{Action, batch_size, plan};
use super::tests::{at, member, pool, state_at};
use super::{Context, act, status};
use crate::health::File;
use crate::lease_api_client::LeaseApi;

/// Each pass looks at all members, and adds a tenth to them. The sizes form a geometric series,
/// whose sum is at most eleven times the final size.
#[test]
fn a_growing_pool_looks_at_each_member_about_ten_times() {
    for size in [1_000, 10_000, 100_000] {
        let mut members = 0;
        let mut looked_at = 0;
        while members < size {
            looked_at += members;
            members += batch_size(members);
        }
        assert!(looked_at <= 11 * size, "{looked_at} for {size}");
    }
    let members: Vec<_> = (0..700).map(|n| member(&format!("m{n}"), 0)).collect();
    let state = state_at(&pool(10_000), &members, &Expectations::default(), at(0), 0);
    // One pass creates a tenth as many members as the pool has.
    assert_eq!(plan(&state), Action::Create(70, None));
}

#[test]
fn a_pool_above_the_limit_says_so_and_still_grows() {
    let condition = |replicas| {
        let pool = pool(replicas);
        let state = state_at(&pool, &[], &Expectations::default(), at(0), 0);
        assert_eq!(plan(&state), Action::Create(50, None));
        let status = status::compute_status(&pool, &state, None, at(0));
        c::find(&status.conditions, c::SIZE_SUPPORTED).cloned()
    };
    assert_eq!(condition(10_000), None);
    let above = condition(10_001).unwrap();
    assert_eq!(above.status, "False");
    assert_eq!(above.reason, "PoolTooLarge");
    assert!(above.message.starts_with("spec.replicas asks for 10001"));
}

/// Parses a text as the download of a list of proxies.
fn download(text: String) -> Result<ListData, Unreadable> {
    let file = File {
        content: text.into_bytes(),
        may_be_cut_off: false,
    };
    parse_download(&file, Scheme::Http)
}

/// A JSON list whose entries have about 300 bytes.
fn json_list(proxies: usize) -> String {
    let entry = |port| {
        json!({
            "ip": "203.0.113.7", "port": port, "username": "customer", "password": "secret",
            "note": "x".repeat(220),
        })
    };
    json!({"results": (1..=proxies).map(entry).collect::<Vec<_>>()}).to_string()
}

#[test]
fn a_list_may_have_10_000_proxies_and_no_more() {
    let read = |proxies| {
        download(json_list(proxies))
            .unwrap()
            .within_limit(SUPPORTED_MEMBERS, &[])
    };
    assert_eq!(read(10_000).unwrap().endpoints.len(), 10_000);
    let refusal = read(10_001).unwrap_err();
    assert_eq!(refusal.reason, "ListTooLong");
    assert!(
        refusal
            .message
            .contains("has 10001 proxies, and the limit is 10000")
    );
    let lines = download("x\n".repeat(1_000_000)).unwrap_err();
    assert_eq!(lines.reason, "ListTooLong");
}

/// The pool has three members, and its list has four lines. With a limit of 2, the pool is too
/// large already, so the list is accepted. With a limit of 3, this list would take it over the
/// limit, so it is refused.
#[test]
fn a_pool_that_is_above_the_limit_already_keeps_following_its_list() {
    let members = ["a", "b", "c"].map(|name| Arc::new(member(name, 0)));
    let list = download(json_list(4)).unwrap();
    assert!(list.clone().within_limit(2, &members).is_ok());
    assert!(list.within_limit(3, &members).is_err());
}

/// An API server that has Secrets, and accepts Proxies up to a quota.
#[derive(Default)]
struct Server {
    secrets: BTreeMap<String, Value>,
    /// How many more Proxies it accepts.
    quota: usize,
    is_down: bool,
    /// The last part of the path of each request, without those for events.
    requests: Vec<String>,
}

impl Server {
    fn respond(&mut self, method: &Method, uri: &Uri, body: &[u8]) -> Result<Value, StatusCode> {
        let name = uri.path().rsplit('/').next().unwrap_or_default();
        if name != "events" {
            self.requests.push(name.to_owned());
        }
        if self.is_down {
            return Err(StatusCode::SERVICE_UNAVAILABLE);
        }
        if name == "proxies" {
            self.quota = self.quota.checked_sub(1).ok_or(StatusCode::FORBIDDEN)?;
        }
        if method == Method::POST {
            return serde_json::from_slice(body).or(Err(StatusCode::BAD_REQUEST));
        }
        if name != "secrets" {
            return self.secrets.get(name).cloned().ok_or(StatusCode::NOT_FOUND);
        }
        let number = |key: &str| {
            let mut query = url::form_urlencoded::parse(uri.query()?.as_bytes());
            query.find(|(name, _)| name == key)?.1.parse::<usize>().ok()
        };
        let start = number("continue").unwrap_or(0);
        let limit = number("limit").ok_or(StatusCode::BAD_REQUEST)?;
        let items: Vec<_> = self.secrets.values().skip(start).take(limit).collect();
        let next = (start + limit < self.secrets.len()).then(|| (start + limit).to_string());
        Ok(json!({"metadata": {"continue": next}, "items": items}))
    }

    /// Writes the Secret of a member of the pool `eu`.
    fn write(&mut self, name: &str, version: u64) -> Secret {
        let secret = json!({
            "metadata": {
                "name": name, "namespace": "fleet", "resourceVersion": version.to_string(),
                "labels": {"crawl.example.com/pool": "eu"},
            },
            "data": {"username": "bWU=", "password": "bWU="},
        });
        self.secrets.insert(name.to_owned(), secret.clone());
        serde_json::from_value(secret).unwrap()
    }
}

fn serve() -> (Client, Arc<Mutex<Server>>) {
    let server = Arc::new(Mutex::new(Server::default()));
    let state = Arc::clone(&server);
    let router =
        axum::Router::new().fallback(async move |method: Method, uri: Uri, body: Bytes| {
            let response = state.lock().respond(&method, &uri, &body);
            match response {
                Ok(object) => axum::Json(object).into_response(),
                Err(code) => {
                    let reason = code.canonical_reason().unwrap().replace(' ', "");
                    let status =
                        json!({"status": "Failure", "reason": reason, "code": code.as_u16()});
                    (code, axum::Json(status)).into_response()
                },
            }
        });
    (Client::new(router.into_service(), "fleet"), server)
}

/// The cache of Secrets is read once for each pass. `record_change` plays the watch, and
/// `record_write` plays a write of the pool itself. The number after the name of a Secret is its
/// resourceVersion.
#[tokio::test]
async fn a_pass_reads_only_the_secrets_that_others_have_changed() {
    let (client, server) = serve();
    let api = Api::<Secret>::default_namespaced(client);
    let pool = pool(0);
    let cache = MemberSecrets::default();
    let take_requests = || std::mem::take(&mut server.lock().requests);
    let read = async |now| cache.read(&api, &pool, now).await;
    for number in 0..600 {
        server.lock().write(&format!("s{number}"), 1);
    }
    assert_eq!(read(Duration::ZERO).await.unwrap().len(), 600);
    // The 600 Secrets are listed in three pages.
    assert_eq!(take_requests(), ["secrets"; 3]);

    // The watch may report a write of the pool before its response arrives.
    let own = server.lock().write("own", 2);
    cache.record_change(&own.metadata);
    cache.record_write(&pool, "own", Some(&own));
    assert!(cache.record_change(&own.metadata).is_empty());
    assert_eq!(read(Duration::ZERO).await.unwrap().len(), 601);
    assert!(take_requests().is_empty());

    let changed = server.lock().write("s1", 3);
    assert_eq!(cache.record_change(&changed.metadata)[0].name, "eu");
    assert_eq!(read(Duration::ZERO).await.unwrap()["s1"].version, Some(3));
    assert_eq!(take_requests(), ["s1"]);

    let deleted = server.lock().write("s2", 4);
    server.lock().secrets.remove("s2");
    cache.record_change(&deleted.metadata);
    assert!(!read(Duration::ZERO).await.unwrap().contains_key("s2"));
    assert_eq!(take_requests(), ["s2"]);

    // Neither a write without a response nor a failed read loses a change.
    server.lock().write("s3", 5);
    cache.record_write(&pool, "s3", None);
    server.lock().is_down = true;
    assert!(read(Duration::ZERO).await.is_err());
    server.lock().is_down = false;
    assert_eq!(read(Duration::ZERO).await.unwrap()["s3"].version, Some(5));

    // A change that the watch has missed is found when all Secrets are listed again.
    server.lock().write("unreported", 6);
    assert!(read(RESYNC).await.unwrap().contains_key("unreported"));
}

/// Lets a pool create 300 members, while the cache has `cached` as the pool's latest state and the
/// API server accepts `quota` Proxies. Returns the number of requests.
async fn count_creates(cached: ProxyPool, quota: usize) -> usize {
    let (client, server) = serve();
    server.lock().quota = quota;
    let clock = Arc::new(SteppedClock::new(at(0)));
    let events = Events::new(client.clone(), "a".into(), clock.clone());
    let (pools, mut writer) = reflector::store();
    writer.apply_watcher_event(&Event::Apply(cached));
    let leases = LeaseApi::new(client.clone());
    let (no_proxies, _) = reflector::store();
    let ctx = Context::new(client, no_proxies, leases, events, clock)
        .with_interruptions(pools, CancellationToken::new());
    let result = Box::pin(act::act(&ctx, &pool(300), Action::Create(300, None))).await;
    assert_eq!(result.is_ok(), quota >= 300);
    server.lock().requests.len()
}

#[tokio::test]
async fn a_large_batch_ends_at_a_refusal_and_at_a_change_of_the_pool() {
    assert_eq!(count_creates(pool(300), 300).await, 300);
    assert_eq!(count_creates(pool(300), 0).await, 1);
    // Up to eight creates run at once, so a few more may have begun when one is refused.
    let until_refusal = count_creates(pool(300), 100).await;
    assert!((101..=108).contains(&until_refusal));
    let mut corrected = pool(3);
    corrected.metadata.generation = Some(4);
    // A changed pool interrupts a pass only after its first 50 writes.
    let until_interruption = count_creates(corrected, 300).await;
    assert!((50..58).contains(&until_interruption));
}
