//! Tests fallback pools. A pool that a site keeps refusing is *closed* for that site and one
//! namespace, whose leases then move to the next pool. After ten minutes the closed pool is *on
//! trial*: a success opens it, and a refusal closes it again. The rule is in
//! `allocator/limits/closed_pools.rs`.
//!
//! Refusals alone close no pool. The last of them must be a *proof* that the pool is at fault: a ban, or a page that
//! has then come through the fallback pool.
//!
//! Here, leases ask for the pool `cheap`, and fall back to `dear`. A *crawl* is a group of leases
//! that one crawler uses for one site. A *tunnel* is a connection whose responses the client cannot
//! see, and a *plain* client has only tunnels and reports only bans.

use std::time::Duration;

use crawl_api::pool::ProxyPool;
use crawl_api::proxy::ExitMode;
use lease_apiserver::allocator::pool_info::{PoolInfo, PoolKey};
use lease_apiserver::allocator::proxy_info::ProxyInfo;
use serde_json::{Value, json};

use super::sites::{CRAWLER, SITE};
use super::{Caller, LEASES, Server};
use crate::lease;

/// The time after which a closed pool goes on trial.
const TIME_UNTIL_TRIAL: Duration = Duration::from_mins(10);
/// The number of refusals in a row that closes a pool.
const REFUSALS_TO_CLOSE: usize = 16;

/// Adds or changes a pool in the namespace `owner`, with `exits` further proxies.
pub(super) fn add_pool(server: &Server, name: &str, exits: usize, spec: Value) {
    add_pool_with(server, name, exits, spec, |_| {});
}

/// Like [`add_pool`], but `change` is applied to each new proxy.
fn add_pool_with(
    server: &Server,
    name: &str,
    exits: usize,
    mut spec: Value,
    change: fn(&mut ProxyInfo),
) {
    spec["template"] = json!({"spec": {"mode": "External"}});
    let pool = json!({"metadata": {"name": name, "namespace": "owner"}, "spec": spec});
    let pool: ProxyPool = serde_json::from_value(pool).unwrap();
    let key = PoolKey::of(&pool).unwrap();
    let allocator = &server.context.allocator;
    allocator.observe_pool(&key, Some(PoolInfo::of(&pool)));
    server.context.cluster.insert_pool(key.clone(), pool);
    for exit in 0..exits {
        let mut proxy = Server::proxy_info(&format!("{name}-{exit}"), 50);
        proxy.namespace = "owner".into();
        proxy.pool = Some(key.clone());
        change(&mut proxy);
        allocator.observe_proxy(proxy);
    }
}

/// Adds the pool `cheap` and its fallback pools, of which only `dear` can serve the site.
pub(super) fn with_pools(server: Server, cheap_exits: usize) -> Server {
    // The one proxy of `dear` is a gateway, so it has an exit for every lease.
    add_pool_with(&server, "dear", 1, json!({}), |proxy| {
        proxy.exit_mode = ExitMode::Session;
        proxy.exit_ip = None;
    });
    add_pool_with(&server, "unfit", 1, json!({}), |proxy| {
        proxy.denied_targets = vec![SITE.to_owned()];
    });
    let spec = json!({"fallbackPools": ["missing", "unfit", "dear"], "allowedNamespaces": {"names": ["crawlers"]}});
    add_pool(&server, "cheap", cheap_exits, spec);
    server
}

/// The manifest of a lease from the pool `cheap`. Its target is [`SITE`], unless `spec` has another.
fn of_cheap(name: &str, mut spec: Value) -> Value {
    spec["poolRef"] = json!({"namespace": "owner", "name": "cheap"});
    spec["ttlSeconds"] = json!(3600);
    if spec["target"].is_null() {
        spec["target"] = json!(SITE);
    }
    lease(name, &spec)
}

/// Creates a lease that is a crawl of its own.
async fn start_crawl(server: &Server, name: &str) {
    let spec = json!({"keepsPace": true, "waitSeconds": 3600, "crawl": {"id": name}});
    let (code, made) = server.create(&CRAWLER, &of_cheap(name, spec)).await;
    assert_eq!(code, 201, "{made}");
}

/// Waits until a lease has a proxy, and returns the pool of that proxy.
async fn pool_of(server: &Server, name: &str) -> String {
    let bound = async || {
        Some(
            server.get(name).await?["status"]["pool"]
                .as_str()?
                .to_owned(),
        )
    };
    server.until("a proxy", bound).await
}

/// The pool from which a new lease would get its proxy. It is null if the lease would get none.
async fn next_pool(server: &Server, caller: &Caller, spec: Value) -> Value {
    let (_, made) = server
        .create_at(caller, &of_cheap("next", spec), "?dryRun=All")
        .await;
    made["status"]["pool"].clone()
}

/// Reports `pages` times that a page which `cheap` did not get has come through the fallback pool.
/// Each report counts as one refusal with a proof. Returns the lease's pool afterwards.
async fn fall_back(server: &Server, name: &str, pages: usize) -> String {
    for _ in 0..pages {
        assert_eq!(pool_of(server, name).await, "cheap");
        server
            .report_status(
                name,
                &json!({"result": "OK", "fallbackWorked": true, "then": "Replace"}),
            )
            .await;
    }
    pool_of(server, name).await
}

/// Starts a server on which the pool `cheap` is closed, so that the lease `a` has moved to `dear`.
pub(super) async fn with_closed_pool() -> Server {
    let server = with_pools(Server::start().await, 4);
    start_crawl(&server, "a").await;
    assert_eq!(fall_back(&server, "a", REFUSALS_TO_CLOSE).await, "dear");
    server
}

/// The report of a refusal with this HTTP status, from a lease that is willing to move to another
/// exit.
fn refusal(status: u16) -> Value {
    json!({"result": "RateLimited", "httpStatus": status, "pace": {"mayMove": true, "evidence": {"unexplained": status != 429}}})
}

/// Renews a lease with nine successful requests, and returns its pool.
async fn renew(server: &Server, name: &str) -> String {
    let counts = json!({"spec": {"ok": 9}});
    let (code, answer) = server.renew_with(&CRAWLER, name, &counts).await;
    assert!((200..300).contains(&code), "{answer}");
    pool_of(server, name).await
}

#[tokio::test]
async fn a_pool_is_closed_only_for_one_site_one_namespace_and_those_who_may_lease_the_next() {
    let server = with_closed_pool().await;
    assert_eq!(
        server.get("a").await.unwrap()["status"]["fallbackPools"],
        json!(["dear"])
    );
    // `cheap` is closed for all hosts of the site, but not for another site.
    assert_eq!(
        next_pool(&server, &CRAWLER, json!({"target": "www.shop.example"})).await,
        "dear"
    );
    assert_eq!(
        next_pool(&server, &CRAWLER, json!({"target": "open.example"})).await,
        "cheap"
    );
    // The user `guest` lacks the verb `lease`, which `dear` requires, so it stays with `cheap`.
    assert_eq!(
        next_pool(&server, &Caller::named("guest"), json!({})).await,
        "cheap"
    );
    // The site has refused only the namespace `crawlers`.
    let path = LEASES.replace("crawlers", "others");
    let mut body = of_cheap("b", json!({}));
    body["metadata"]["namespace"] = json!("others");
    let (_, made) = server
        .call(&CRAWLER, "POST", &path, "application/json", Some(&body))
        .await;
    assert_eq!(made["status"]["pool"], "cheap", "{made}");
}

/// The `ProxySite` is where a closure is stored. So the test waits for it before the restart, and deleting it opens
/// the pool.
#[tokio::test]
async fn a_closed_pool_outlasts_a_restart_and_opens_when_its_site_is_deleted() {
    let server = with_closed_pool().await;
    server
        .site_with("crawlers", |status| {
            status["closedPools"][0]["cause"] == "Refused" && status["leases"] == 1
        })
        .await;
    let server = with_pools(server.restarted(Duration::from_mins(1)).await, 4);
    assert_eq!(renew(&server, "a").await, "dear");
    server.delete_site("crawlers").await;
    assert_eq!(renew(&server, "a").await, "cheap");
}

#[tokio::test]
async fn a_crawl_is_back_within_twenty_minutes_after_a_closed_hour_and_trials_start_no_cooldown() {
    for refused in [refusal(403), json!({"result": "Banned", "then": "Replace"})] {
        let server = with_closed_pool().await;
        // The site refuses `cheap` during the first hour, and then accepts it again. In that hour,
        // there is one trial every ten minutes.
        let mut trials = 0;
        for minute in (2..=100).step_by(2) {
            server.clock.advance(Duration::from_mins(2));
            let pool = renew(&server, "a").await;
            assert!(minute < 80 || pool == "cheap", "{minute}");
            if pool == "cheap" && minute <= 60 {
                trials += 1;
                assert_eq!(
                    server.report_status("a", &refused).await["restUntil"],
                    Value::Null
                );
                assert_eq!(pool_of(&server, "a").await, "dear");
            }
        }
        assert_eq!(trials, 6);
        // The pool is open and no longer on trial, so one refusal does not close it.
        assert_eq!(fall_back(&server, "a", 1).await, "cheap");
    }
}

/// The only exit of `cheap` is refused 40 times, but never with a proof, so the pool stays open. A new lease finds
/// that exit taken, and gets no proxy instead of one of `dear`.
#[tokio::test]
async fn rate_limits_outages_and_a_full_pool_close_nothing() {
    for status in [429, 403, 503] {
        let server = with_pools(Server::start().await, 1);
        start_crawl(&server, "a").await;
        for _ in 0..40 {
            server.report_status("a", &refusal(status)).await;
            server.clock.advance(Duration::from_secs(16));
        }
        assert_eq!(pool_of(&server, "a").await, "cheap");
        assert_eq!(next_pool(&server, &CRAWLER, json!({})).await, Value::Null);
    }
}

#[tokio::test]
async fn a_pool_stays_open_while_it_works_for_another_crawler() {
    let server = with_pools(Server::start().await, 4);
    start_crawl(&server, "a").await;
    start_crawl(&server, "b").await;
    fall_back(&server, "a", 1).await;
    renew(&server, "b").await;
    // `b` has just had successes in `cheap`, so even 20 refusals of `a` do not close it. Two
    // minutes later, one more does.
    assert_eq!(fall_back(&server, "a", 20).await, "cheap");
    server.clock.advance(Duration::from_mins(2));
    assert_eq!(fall_back(&server, "a", 1).await, "dear");
    server.report_status("b", &refusal(403)).await;
    assert_eq!(pool_of(&server, "b").await, "dear");
}

#[tokio::test]
async fn the_ban_of_the_last_exit_moves_waiting_leases_but_a_rate_limit_does_not() {
    // Each row has the result that the second of two exits reports, and the pool that a new lease
    // then gets.
    for (last, next) in [("Banned", json!("dear")), ("RateLimited", Value::Null)] {
        let server = with_pools(Server::start().await, 2);
        for name in ["a", "b", "waits"] {
            start_crawl(&server, name).await;
        }
        server
            .report_status("a", &json!({"result": "Banned", "then": "Replace"}))
            .await;
        server
            .report_status("b", &json!({"result": last, "then": "Release"}))
            .await;
        assert_eq!(next_pool(&server, &CRAWLER, json!({})).await, next);
        if !next.is_null() {
            for name in ["a", "waits"] {
                assert_eq!(pool_of(&server, name).await, "dear");
            }
        }
    }
}

/// Three leases are in `dear` when the trial of `cheap` begins. The crawl `a` gives up its proxy at its next offer.
/// The lease `silent` reports no traffic, so it could not show whether `cheap` works, and stays. The session `me`
/// keeps its exit until it asks for another.
#[tokio::test]
async fn a_crawl_returns_at_a_rotation_but_a_session_and_a_silent_holder_stay() {
    let server = with_closed_pool().await;
    server
        .create(&CRAWLER, &of_cheap("me", json!({"session": "me"})))
        .await;
    server
        .create(&CRAWLER, &of_cheap("silent", json!({})))
        .await;
    server.clock.advance(TIME_UNTIL_TRIAL);
    let offer = json!({"result": "OK", "rotation": {}});
    assert_eq!(
        server.report_status("a", &offer).await["rotation"]["outcome"],
        "GaveWay"
    );
    server.renew(&CRAWLER, "silent").await;
    assert_eq!(pool_of(&server, "silent").await, "dear");
    assert_eq!(renew(&server, "me").await, "dear");
    assert_eq!(
        next_pool(&server, &CRAWLER, json!({"session": "me"})).await,
        "dear"
    );
    server
        .report_status("me", &json!({"result": "OK", "then": "Replace"}))
        .await;
    assert_eq!(pool_of(&server, "me").await, "cheap");
}

#[tokio::test]
async fn a_lease_leaves_a_pool_that_is_no_fallback_pool_any_more() {
    let server = with_closed_pool().await;
    // The new spec of `cheap` has no `fallbackPools`.
    add_pool(&server, "cheap", 0, json!({}));
    assert_eq!(renew(&server, "a").await, "cheap");
}

#[tokio::test]
async fn bans_close_a_large_pool_only_if_no_pages_come_between_them() {
    // Each ban comes with this number of successful requests. One is too few to keep the pool open,
    // and five are enough.
    for (pages, pool) in [(1, "dear"), (5, "cheap")] {
        let server = with_pools(Server::start().await, 100);
        start_crawl(&server, "a").await;
        let ban = json!({"result": "Banned", "then": "Replace", "sender": {"totals": {"ok": pages, "refusals": 1}}});
        for _ in 0..REFUSALS_TO_CLOSE {
            assert_eq!(pool_of(&server, "a").await, "cheap");
            server.report_status("a", &ban).await;
        }
        assert_eq!(pool_of(&server, "a").await, pool);
    }
}

/// Renews a lease with the counts of a forwarder that has carried only tunnels, and returns its pool.
async fn renew_with_tunnels(server: &Server, name: &str) -> String {
    let counts = json!({"spec": {"ok": 9, "tunnels": 9}});
    let (code, answer) = server.renew_with(&CRAWLER, name, &counts).await;
    assert!((200..300).contains(&code), "{answer}");
    pool_of(server, name).await
}

/// The ban of a client that reports nothing else, with the number of tunnels before it.
fn plain_ban(tunnels: u32) -> Value {
    let totals = json!({"ok": tunnels, "tunnels": tunnels, "refusals": 1});
    json!({"result": "Banned", "then": "Replace", "onlyBans": true, "sender": {"totals": totals}})
}

/// Reports successful tunnels in three kinds of report, and in a renewal.
async fn send_tunnels(server: &Server, name: &str) {
    let totals = json!({"ok": 9, "tunnels": 9});
    for report in [
        json!({"result": "OK", "inTraffic": true, "sender": {"totals": totals}}),
        json!({"result": "OK", "pace": {"successes": 1, "unconfirmed": true}}),
        json!({"result": "Error", "sender": {"totals": totals}}),
    ] {
        server.report_status(name, &report).await;
    }
    renew_with_tunnels(server, name).await;
}

#[tokio::test]
async fn tunnels_neither_outweigh_reported_refusals_nor_open_a_pool_and_they_follow_its_closure() {
    let server = with_pools(Server::start().await, 4);
    start_crawl(&server, "a").await;
    start_crawl(&server, "curl").await;
    start_crawl(&server, "rotates").await;
    let sender = json!({"totals": {"ok": 9, "tunnels": 9}});
    let offer = json!({"result": "OK", "rotation": {"onlyIfNeeded": true}, "sender": sender});
    let rotate =
        async || server.report_status("rotates", &offer).await["rotation"]["outcome"].clone();
    for _ in 0..REFUSALS_TO_CLOSE {
        // The refusals of `a` close the pool, although the two other leases keep reporting tunnels.
        assert_eq!(rotate().await, "Kept");
        send_tunnels(&server, "curl").await;
        fall_back(&server, "a", 1).await;
    }
    assert_eq!(pool_of(&server, "a").await, "dear");
    // Now that `cheap` is closed, the leases with tunnels leave it too.
    assert_eq!(rotate().await, "GaveWay");
    send_tunnels(&server, "curl").await;
    assert_eq!(next_pool(&server, &CRAWLER, json!({})).await, "dear");
    assert_eq!(pool_of(&server, "curl").await, "dear");

    server.clock.advance(TIME_UNTIL_TRIAL);
    // Tunnels do not open a pool that is on trial, so a single refusal closes it again.
    assert_eq!(renew_with_tunnels(&server, "curl").await, "cheap");
    send_tunnels(&server, "curl").await;
    assert_eq!(renew(&server, "a").await, "cheap");
    assert_eq!(fall_back(&server, "a", 1).await, "dear");
}

#[tokio::test]
async fn a_seen_success_among_tunnels_opens_a_pool() {
    let server = with_closed_pool().await;
    server.clock.advance(TIME_UNTIL_TRIAL);
    assert_eq!(renew(&server, "a").await, "cheap");
    // One of the nine successes was no tunnel. It opens the pool, so one refusal does not close it
    // again.
    let counts = json!({"spec": {"ok": 9, "tunnels": 8}});
    server.renew_with(&CRAWLER, "a", &counts).await;
    assert_eq!(fall_back(&server, "a", 1).await, "cheap");
}

#[tokio::test]
#[ignore = "group: slow"]
async fn tunnels_outweigh_only_the_scattered_bans_of_a_plain_client() {
    let reported_ban = json!({"result": "Banned", "then": "Replace"});
    // Each row has the ban that is repeated, whether a renewal with tunnels comes before each one,
    // and the lease's pool in the end. Five tunnels before a plain ban, or a renewal with tunnels, break the row of
    // refusals. They do not break a row of bans from a client that sees its responses.
    for (ban, renews, pool) in [
        (plain_ban(1), false, "dear"),
        (plain_ban(5), false, "cheap"),
        (plain_ban(1), true, "cheap"),
        (reported_ban, true, "dear"),
    ] {
        let server = with_pools(Server::start().await, 100);
        start_crawl(&server, "a").await;
        for _ in 0..REFUSALS_TO_CLOSE {
            assert_eq!(pool_of(&server, "a").await, "cheap");
            if renews {
                renew_with_tunnels(&server, "a").await;
            }
            server.report_status("a", &ban).await;
        }
        assert_eq!(pool_of(&server, "a").await, pool, "{ban} {renews}");
    }
}

/// A plain client cannot report a success, so for it a pool on trial counts as open once tunnels have gone through
/// it. In the first trial, the ban is the first report about `cheap`, because the renewal before it still counts for
/// `dear`. So the ban closes the pool again.
#[tokio::test]
async fn a_plain_ban_ends_a_trial_unless_tunnels_without_a_ban_have_come_before() {
    let server = with_closed_pool().await;
    server.clock.advance(TIME_UNTIL_TRIAL);
    assert_eq!(renew_with_tunnels(&server, "a").await, "cheap");
    server.report_status("a", &plain_ban(5)).await;
    assert_eq!(pool_of(&server, "a").await, "dear");

    server.clock.advance(TIME_UNTIL_TRIAL);
    assert_eq!(renew_with_tunnels(&server, "a").await, "cheap");
    renew_with_tunnels(&server, "a").await;
    // This time, tunnels have come first. So the ban only starts a cooldown (`restUntil`), and the
    // pool stays open.
    let status = server.report_status("a", &plain_ban(1)).await;
    assert!(status["restUntil"].is_string(), "{status}");
    assert_eq!(pool_of(&server, "a").await, "cheap");
}
