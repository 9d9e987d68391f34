//! Tests the debug log, from which a reader must be able to explain each decision of the allocator.
//!
//! The proxies of a test pool are called `fleet/0`, `fleet/1` and so on, and the leases `lease-1`, `lease-2` and so
//! on. `private_pool(&[1, 2])` is a pool of two proxies, with one slot and with two. `take` grants and stores a lease,
//! and `wait` adds one to the queue.

use std::sync::{Arc, LazyLock, Mutex};
use std::time::Duration;

use crawl_api::logins::LoginKind;
use crawl_api::pace::PaceReport;
use crawl_api::pool::LeasePolicy;
use crawl_api::proxy::{NotAccepting, SecretVersion};
use crawl_api::proxy_credentials::Credentials;
use crawl_api::proxy_secret::ProxySecret;
use futures::FutureExt;
use tracing::Dispatch;
use tracing::level_filters::LevelFilter;

use super::fair_shares::{private_pool, shared_pool, take_all, wait};
use super::rotation::{Offer, crawl, rotate, take};
use super::simulation::{Simulation, for_session, for_target};
use crate::allocator::closed_pools::Observation;
use crate::allocator::constraints::LeaseConstraints;
use crate::allocator::pool_info::PoolInfo;
use crate::allocator::proxy_auth::ProxyAuth;
use crate::allocator::proxy_info::ProxyInfo;
use crate::allocator::sites::{Refusal, SiteKey};
use crate::allocator::testing::{pool, proxy};

const SHOP: Option<&str> = Some("shop.example");
/// The value of `RUST_LOG` that the manual names.
const FILTER: &str = "lease_apiserver::allocator=debug";

/// A subscriber that logs nothing, and exists only so that there are two. With a single one, `tracing` caches whether
/// a line is wanted from the first thread that reaches it. That may be the thread of another test, which has no
/// subscriber.
static SECOND_SUBSCRIBER: LazyLock<Dispatch> = LazyLock::new(|| {
    let silent = tracing_subscriber::fmt().with_max_level(LevelFilter::OFF);
    Dispatch::new(silent.finish())
});

/// The lines that `run` logs.
fn capture<R>(run: impl FnOnce() -> R) -> Vec<String> {
    LazyLock::force(&SECOND_SUBSCRIBER);
    let file = tempfile::NamedTempFile::new().unwrap();
    let subscriber = tracing_subscriber::fmt()
        .with_env_filter(FILTER)
        .with_writer(Mutex::new(file.reopen().unwrap()))
        .with_ansi(false)
        .without_time()
        .with_level(false)
        .with_target(false)
        .finish();
    tracing::subscriber::with_default(subscriber, run);
    let log = std::fs::read_to_string(file).unwrap();
    let lines: Vec<_> = log.lines().map(str::to_owned).collect();
    assert!(
        lines.iter().all(|line| line.contains(" lease=")),
        "each line names its lease: {log}"
    );
    lines
}

/// Asserts that one line has all these parts.
#[track_caller]
fn assert_line(lines: &[String], parts: &[&str]) {
    let has_all = |line: &String| parts.iter().all(|part| line.contains(part));
    assert!(
        lines.iter().any(has_all),
        "no line has {parts:?}: {lines:#?}"
    );
}

fn with_exit(name: &str, exit_ip: &str) -> ProxyInfo {
    ProxyInfo {
        exit_ip: Some(exit_ip.into()),
        ..proxy(name, 2)
    }
}

fn unhealthy(info: ProxyInfo) -> ProxyInfo {
    ProxyInfo {
        accepting: Err(NotAccepting::Unhealthy),
        ..info
    }
}

#[test]
fn a_grant_names_its_strategy_and_what_has_decided_against_each_other_proxy() {
    let mut simulation = private_pool(&[1, 2, 2]);
    take(&mut simulation, &for_target(None));
    take(&mut simulation, &for_target(None));
    let slow = ProxyInfo {
        latency_bucket: 512,
        ..proxy("slow", 2)
    };
    simulation.allocator.observe_proxy(slow);
    simulation
        .allocator
        .observe_proxy(unhealthy(proxy("sick", 2)));

    let lines = capture(|| take(&mut simulation, &for_target(SHOP)));
    assert_line(
        &lines,
        &[
            "lease=crawlers/lease-3",
            "shop.example",
            "5 of pool fleet/eu",
        ],
    );
    assert_line(
        &lines,
        &["passed over", "fleet/0 (1 of 1 slots used)", "AtCapacity"],
    );
    assert_line(
        &lines,
        &["passed over", "fleet/1 (1 of 2 slots used)", "strategy"],
    );
    assert_line(
        &lines,
        &["passed over", "fleet/slow (latency up to 512 ms)"],
    );
    assert_line(&lines, &["passed over", "fleet/sick", "Unhealthy"]);
    assert_line(
        &lines,
        &[
            "gets a proxy",
            "proxy=fleet/2",
            "LeastLoaded",
            "0 of 2 slots used, latency up to 64 ms",
        ],
    );

    let packs = PoolInfo {
        lease_policy: LeasePolicy::Pack,
        ..PoolInfo::DEFAULT
    };
    simulation.allocator.observe_pool(&pool(), Some(packs));
    let lines = capture(|| take(&mut simulation, &for_target(SHOP)));
    assert_line(
        &lines,
        &["fleet/2 (1 of 1 leases for the site)", "AtTargetCapacity"],
    );
    assert_line(&lines, &["proxy=fleet/1", "Pack", "1 of 2 slots used"]);
}

#[test]
fn the_log_says_that_a_session_has_kept_its_exit_or_why_it_has_not() {
    let mut simulation = Simulation::new();
    let own = with_exit("a", "203.0.113.1");
    simulation.allocator.observe_proxy(own.clone());
    simulation
        .allocator
        .observe_proxy(with_exit("b", "203.0.113.2"));
    let session = for_session(SHOP, "account");

    let lines = capture(|| take(&mut simulation, &session));
    assert_line(&lines, &["account, which has no exit yet"]);
    let lines = capture(|| take(&mut simulation, &session));
    assert_line(&lines, &["has the exit 203.0.113.1 (proxy fleet/a)"]);
    assert_line(&lines, &["proxy=fleet/a", "it has the exit of the session"]);

    simulation.allocator.observe_proxy(unhealthy(own));
    let lines = capture(|| take(&mut simulation, &session));
    assert_line(&lines, &["passed over", "fleet/a", "Unhealthy"]);
    assert_line(&lines, &["gets a proxy", "proxy=fleet/b"]);
    let lines = capture(|| take(&mut simulation, &session));
    assert_line(&lines, &["proxy=fleet/b", "substitute"]);
}

#[test]
fn the_log_says_why_a_lease_is_refused_and_follows_one_that_waits() {
    let mut simulation = private_pool(&[1]);
    let first = take(&mut simulation, &for_target(SHOP));
    let lines = capture(|| simulation.start_grant(&for_target(SHOP)));
    assert_line(&lines, &["lease-2", "no proxy is free", "no waitSeconds"]);
    assert_line(&lines, &["lease-2", "is refused", "1 AtCapacity"]);

    let lines = capture(|| {
        wait(&mut simulation, &for_target(SHOP));
        let impatient = wait(&mut simulation, &for_target(SHOP));
        simulation.allocator.dequeue(&impatient);
        simulation.start_release(&first);
        simulation.settle();
        simulation.start_bindings()
    });
    assert_line(
        &lines,
        &[
            "lease-3",
            "joins the queue",
            "with_free_slot=0",
            "max_seconds=300",
        ],
    );
    assert_line(&lines, &["lease-4", "other_waiting_leases=1"]);
    assert_line(&lines, &["lease-4", "leaves the queue"]);
    assert_line(&lines, &["lease-3", "is reserved", "proxy=fleet/0"]);
    assert_line(&lines, &["lease-3", "gets its reserved proxy"]);
}

#[test]
fn a_lease_that_waits_beside_a_free_slot_is_explained_once() {
    let mut simulation = private_pool(&[3]);
    take(&mut simulation, &for_target(SHOP));
    let other = take(&mut simulation, &for_target(None));
    let lines = capture(|| wait(&mut simulation, &for_target(SHOP)));
    assert_line(&lines, &["lease-3", "passed over", "AtTargetCapacity"]);
    let lines = capture(|| {
        simulation.start_release(&other);
        simulation.settle();
    });
    assert!(lines.is_empty(), "{lines:#?}");
}

#[test]
fn a_quota_is_named_and_a_dry_run_is_not_logged() {
    let mut simulation = private_pool(&[1]);
    let lease = simulation.new_lease();
    let constraints = for_target(None);
    let allocator = &simulation.allocator;
    let lines = capture(|| allocator.preview(&constraints, &lease).now_or_never());
    assert!(lines.is_empty(), "{lines:#?}");
    allocator.observe_quota(("crawlers".into(), "none".into()), Some(0));
    let lines = capture(|| allocator.grant(&constraints, &lease).now_or_never());
    assert_line(&lines, &["is refused", "exceeded quota: none"]);
}

#[test]
fn the_log_follows_a_crawl_from_exit_to_exit() {
    let mut simulation = private_pool(&[1, 1]);
    let uid = take(&mut simulation, &crawl("crawlers", "a"));
    let lines = capture(|| rotate(&mut simulation, &uid, Offer::OnlyIfNeeded));
    assert_line(&lines, &["keeps its proxy", "proxy=fleet/0", "only if"]);
    let lines = capture(|| rotate(&mut simulation, &uid, Offer::Always));
    assert_line(
        &lines,
        &["moves to another proxy", "proxy=fleet/1", "rotation"],
    );

    take(&mut simulation, &crawl("crawlers", "a"));
    wait(&mut simulation, &crawl("crawlers", "b"));
    let lines = capture(|| rotate(&mut simulation, &uid, Offer::Always));
    assert_line(
        &lines,
        &["gives its proxy up", "waiting_lease=crawlers/lease-3"],
    );
}

#[test]
fn an_exit_that_pauses_and_a_closed_pool_are_named() {
    let mut simulation = private_pool(&[1, 1]);
    let refused = take(&mut simulation, &for_target(SHOP));
    let refusal = Refusal {
        retry_after: Some(Duration::from_secs(30)),
        ..Refusal::default()
    };
    simulation
        .allocator
        .report_pace(&refused, &PaceReport::default(), Some(refusal));
    simulation.start_release(&refused);
    simulation.settle();

    let cheap = pool().sibling("cheap");
    let site = SiteKey {
        namespace: "crawlers".into(),
        domain: "shop.example".into(),
    };
    // Sixteen refusals in a row close a pool for the site, so that leases use the next one.
    let refusals = vec![Observation::FallbackWorked; 16];
    simulation
        .allocator
        .observe_requests(&site, &cheap, refusals);
    let with_fallback = LeaseConstraints {
        pools: vec![cheap, pool()],
        ..for_target(SHOP)
    };
    let lines = capture(|| take(&mut simulation, &with_fallback));
    assert_line(&lines, &["pool=fleet/cheap", "closedPools"]);
    assert_line(
        &lines,
        &["passed over", "fleet/0", "has refused their exit"],
    );
}

#[test]
fn a_large_pool_gets_a_few_short_lines() {
    let mut simulation = private_pool(&[1; 1000]);
    let lines = capture(|| take(&mut simulation, &for_target(SHOP)));
    // The log looks at 32 candidates, and names only a few of them.
    assert_line(&lines, &["and 28 more", "32 of the 1000 candidates"]);
    assert_eq!(lines.len(), 3);
    assert!(lines.iter().all(|line| line.len() < 400), "{lines:#?}");
}

#[test]
fn no_line_has_a_login() {
    let login = Credentials {
        username: "secret-user".to_owned(),
        password: "secret-password".to_owned(),
    };
    let auth = ProxyAuth {
        secret: SecretVersion {
            name: "login".to_owned(),
            resource_version: "1".to_owned(),
        },
        kind: LoginKind::Shared,
        is_managed: false,
        is_drifted: false,
        session: None,
        credentials: Some(Ok(Arc::new(ProxySecret::Password(login)))),
    };
    let mut simulation = Simulation::new();
    let info = ProxyInfo {
        auth: Some(auth),
        ..proxy("a", 1)
    };
    let unreadable = ProxyInfo {
        auth: info.auth.clone(),
        ..proxy("b", 1)
    };
    simulation.allocator.observe_proxy(info);
    simulation
        .allocator
        .observe_proxy(unreadable.with_credentials(Err("secret-problem".into())));
    let lines = capture(|| take_all(&mut simulation, &for_target(None)));
    assert_line(&lines, &["gets a proxy"]);
    assert_line(&lines, &["is refused", "CredentialsUnavailable"]);
    assert!(!lines.concat().contains("secret-"), "{lines:#?}");
}

/// Grants 200 leases of four kinds. Returns their proxies, and how many proxies the allocator has examined for that.
fn run_busy_pool() -> (Vec<Arc<str>>, usize) {
    let mut simulation = shared_pool(&[2; 150]);
    let kinds = [
        for_target(SHOP),
        for_target(None),
        for_session(SHOP, "account"),
        crawl("crawlers", "a"),
    ];
    let mut proxies = Vec::new();
    for (number, constraints) in kinds.iter().cycle().take(200).enumerate() {
        let uid = take(&mut simulation, constraints);
        proxies.push(Arc::clone(&simulation.leases[&uid].proxy));
        if number % 3 == 0 {
            simulation.start_release(&uid);
            simulation.settle();
        }
    }
    let work = simulation.allocator.shared().read().proxies().examined();
    (proxies, work)
}

#[test]
fn the_log_changes_no_decision() {
    let without_log = run_busy_pool();
    let lines = capture(|| assert_eq!(run_busy_pool(), without_log));
    assert!(lines.len() > 200);
}
