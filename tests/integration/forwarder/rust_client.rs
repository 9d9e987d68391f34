//! Tests the crate lease-client as a Rust crawler uses it.
//!
//! `lease.proxy()` waits until the lease is bound and it is the next request's *turn*, so each call stands for one request.
//! `lease.replace()` reports a result and asks for another exit. The pool has three proxies unless a test changes it.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use kube::ResourceExt;
use lease_client::{
    Error, LeaseClient, LeaseReportSpec, LeaseState, Notice, ProxyLeaseSpec, ReportResult,
    RequestCounts,
};
use parking_lot::Mutex;
use runtime_kit::SystemClock;
use serde_json::json;
use tokio::time::timeout;

use super::setup::Fleet;
use crate::support::TIMEOUT;

/// Follows one lease in a pool of two: a ban moves it to the other exit, a drain shows in its state, and its deletion makes
/// it lost. No other lease of the client may be left behind.
#[tokio::test(flavor = "multi_thread")]
async fn a_held_lease_follows_bans_drains_and_its_end_and_nothing_is_left_behind() {
    let fleet = Fleet::start("rust-client", |pool| pool.replicas = Some(2)).await;
    let client = LeaseClient::new(fleet.env.client.clone(), fleet.env.namespace);
    let spec = ProxyLeaseSpec {
        target: Some("shop.example.com".to_owned()),
        wait_seconds: 600,
        ..ProxyLeaseSpec::default()
    };
    let lease = client.hold(spec.clone()).await.unwrap();
    let first = lease.proxy().await.unwrap();
    let report = lease.replace(&first, ReportResult::Banned).await.unwrap();
    assert!(report.counted);
    let second = timeout(TIMEOUT, lease.proxy()).await.unwrap().unwrap();
    assert_ne!(second.exit_ip, first.exit_ip);
    let password = &second.credentials.as_ref().unwrap().password;
    assert!(second.url().contains(password));
    assert!(!format!("{lease:?}").contains(password));
    // A second report about the old exit neither counts nor moves the lease again.
    let repeated_report = lease.replace(&first, ReportResult::Banned).await.unwrap();
    assert!(!repeated_report.counted);
    assert_eq!(lease.proxy().await.unwrap(), second);

    // No exit is left for the site, so a second lease waits. Dropping its future must delete that
    // lease.
    tokio::select! {
        held = client.hold(spec) => panic!("{held:?}"),
        () = fleet.wait_for_leases(2) => {},
    }
    fleet.wait_for_leases(1).await;

    let proxy = fleet.proxy_with(second.exit_ip.as_ref().unwrap()).await;
    fleet.px(&["drain", &proxy.name_any()]).await;
    let mut states = lease.watch();
    let draining = states.wait_for(|state| matches!(state, LeaseState::Draining(_)));
    drop(timeout(TIMEOUT, draining).await.unwrap().unwrap());
    fleet.kubectl(&["delete", "proxylease", lease.name()]);
    timeout(TIMEOUT, lease.lost()).await.unwrap();
    assert!(matches!(lease.proxy().await, Err(Error::Lost { .. })));

    // Closing the client releases a lease that is still held.
    let _other = client
        .hold(ProxyLeaseSpec {
            wait_seconds: 60,
            ..ProxyLeaseSpec::default()
        })
        .await
        .unwrap();
    client.close().await;
    assert!(fleet.leases().await.is_empty());
}

fn spec_for(target: &str) -> ProxyLeaseSpec {
    ProxyLeaseSpec {
        target: Some(target.to_owned()),
        wait_seconds: 60,
        ..ProxyLeaseSpec::default()
    }
}

/// A lease that takes turns answers a rate limit with a pause on the same exit, and after enough of them it is throttled.
/// Only a `Retry-After` that is too long for a pause starts a cooldown, whose end is the `rest_until` of the answer.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn a_refusal_for_rate_pauses_the_exit_and_brings_a_pace_unless_it_asks_for_too_long() {
    let fleet = Fleet::start("rust-client-pace", |_| {}).await;
    let client = LeaseClient::new(fleet.env.client.clone(), fleet.env.namespace);
    let lease = client.hold(spec_for("shop.example.com")).await.unwrap();
    let first = lease.proxy().await.unwrap();
    let mut latest = Arc::clone(&first);
    // Whether the lease is throttled.
    let has_rate = || {
        let outlook = first.pacer().unwrap().outlook();
        outlook.is_some_and(|outlook| !outlook.interval.is_zero())
    };
    let crawl = async {
        while !has_rate() {
            // Play a site that refuses two parallel requests in every ten.
            for _ in 0..10 {
                latest = lease.proxy().await.unwrap();
            }
            let reports = [(); 2].map(|()| lease.replace(&latest, ReportResult::RateLimited));
            for status in join_all(reports).await {
                assert_eq!(status.unwrap().rest_until, None);
            }
        }
    };
    timeout(TIMEOUT, crawl).await.unwrap();
    let latest = lease.proxy().await.unwrap();
    assert_eq!(latest, first);
    assert_eq!(fleet.cooldowns(), "");

    let for_an_hour = LeaseReportSpec {
        result: ReportResult::RateLimited,
        retry_after_seconds: Some(3600),
        ..LeaseReportSpec::default()
    };
    let status = timeout(TIMEOUT, lease.report(&latest, for_an_hour)).await;
    assert!(status.unwrap().unwrap().rest_until.is_some());
    let second = timeout(TIMEOUT, lease.proxy()).await.unwrap().unwrap();
    assert_ne!(second.exit_ip, first.exit_ip);
    client.close().await;
}

/// A pause only slows down a program that waits for its turns. For any other, a rate limit starts a cooldown, and the lease
/// moves.
#[tokio::test(flavor = "multi_thread")]
async fn a_program_that_keeps_no_time_gets_a_cooldown_and_another_exit() {
    let fleet = Fleet::start("rust-client-no-pace", |_| {}).await;
    let notices = Arc::new(Mutex::new(Vec::new()));
    let seen = Arc::clone(&notices);
    let client = LeaseClient::new(fleet.env.client.clone(), fleet.env.namespace)
        .on_notice(move |notice| seen.lock().push(notice));
    // The first lease turns throttling off. The second counts requests for which it took no turns,
    // and only that causes a warning.
    let turned_off = ProxyLeaseSpec {
        keeps_pace: Some(false),
        ..spec_for("a.example")
    };
    for spec in [turned_off, spec_for("b.example")] {
        let lease = client.hold(spec).await.unwrap();
        let first = lease.proxy().await.unwrap();
        lease.count(RequestCounts {
            ok: 100,
            ..RequestCounts::default()
        });
        let status = lease.replace(&first, ReportResult::RateLimited).await;
        assert!(status.unwrap().rest_until.is_some());
        assert_ne!(lease.proxy().await.unwrap().exit_ip, first.exit_ip);
    }
    let is_warning = |notice: &&Notice| matches!(notice, Notice::SkipsTurns { .. });
    assert_eq!(notices.lock().iter().filter(is_warning).count(), 1);
    client.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn two_leases_share_a_ceiling_until_the_site_is_blocked() {
    let fleet = Fleet::start("rust-client-ceiling", |_| {}).await;
    let ceiling = json!({"maxRequestsPerSecond": 20});
    fleet.limit_site("example.com", ceiling).await;
    let client = LeaseClient::new(fleet.env.client.clone(), fleet.env.namespace);
    let clock = SystemClock::shared();
    let crawl = async || {
        let lease = client.hold(spec_for("shop.example.com")).await.unwrap();
        for _ in 0..20 {
            lease.proxy().await.unwrap();
        }
        lease
    };
    let leases = timeout(TIMEOUT, join_all([crawl(), crawl()]))
        .await
        .unwrap();
    // Forty requests at 20 per second take about two seconds. A slow machine only makes it take longer.
    assert!(clock.elapsed() >= Duration::from_millis(1900));

    let block = r#"--patch={"spec": {"blocked": true}}"#;
    fleet.kubectl(&["patch", "proxysite", "example.com", "--type=merge", block]);
    for lease in leases {
        let lost = timeout(TIMEOUT, lease.lost()).await.unwrap();
        assert!(lost.to_string().contains("SiteBlocked"), "{lost}");
    }
    client.close().await;
}
