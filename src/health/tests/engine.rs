//! Tests when the engine probes, and which changes of a verdict (whether a proxy is healthy, and why) it publishes.
//!
//! The engine's clock moves only when a test advances it. `sleepers` counts the tasks that wait on it: one for each proxy that
//! waits for its next probe, or for the timeout of a running one. Probes come every 30 seconds, and time out after 5.
//! A new proxy is probed within one second, and one failed probe makes it unhealthy, unless a test sets another threshold.

use std::time::Duration;

use crawl_api::proxy::HealthCheck;
use mock_cloud::faults::Behaviour;
use runtime_kit::Clock;

use super::{
    Args, Harness, args, credentials, fake_proxies, http_endpoint, proxy, proxy_with_url, until,
};
use crate::health::{ExitLocation, HealthVerdict, MonitoredProxy};

#[tokio::test]
async fn a_proxy_is_undecided_before_its_first_probe() {
    let harness = Harness::new().await;
    let (address, _connections) = fake_proxies::hanging().await;
    harness.engine.upsert(proxy("new", http_endpoint(address)));
    let verdict = harness.engine.verdict("new").unwrap();
    assert_eq!(verdict.healthy, None);
    assert_eq!(verdict.reason, "ProbePending");
    assert_eq!(harness.engine.verdict("another"), None);
}

/// All 201 proxies are probed in the same second. The clock then stands still, so no probe times out, and only the
/// good proxy can get a verdict.
#[tokio::test]
async fn proxies_that_hang_do_not_delay_others() {
    let mut harness = Harness::new().await;
    let (address, _connections) = fake_proxies::hanging().await;
    for index in 0..200 {
        harness
            .engine
            .upsert(proxy(&format!("hanging-{index}"), http_endpoint(address)));
    }
    // This lets `add` wait for the probe loops of these proxies too.
    harness.proxy_count = 200;
    let good = harness
        .create_instance("good", None, Behaviour::Normal)
        .await;
    harness.add(proxy("good", good)).await;
    harness.clock.advance(Duration::from_secs(1));
    assert_eq!(harness.next_change().await, "good", "the others still hang");
    let message = harness.engine.verdict("good").unwrap().message;
    assert!(
        message.starts_with("a probe of https://127.0.0.1:"),
        "the echo target was probed: {message}"
    );
    let default_url = HealthCheck::default().probe_url;
    assert!(!message.contains(&default_url), "{message}");
}

/// The credentials change while a probe hangs. Its timeout would make the proxy unhealthy, but does not count. Only
/// the timeout of the next probe changes the verdict.
#[tokio::test]
async fn after_a_change_the_result_of_a_running_probe_is_dropped() {
    let mut harness = Harness::new().await;
    let (address, mut connections) = fake_proxies::hanging().await;
    let first = proxy("one", http_endpoint(address));
    harness.add(first.clone()).await;
    harness.clock.advance(Duration::from_secs(1));
    connections.recv().await.expect("probed");
    let mut changed = first;
    changed.credentials = Some(credentials("new"));
    harness.engine.upsert(changed);
    tokio::task::yield_now().await;
    assert!(connections.try_recv().is_err(), "two probes at once");
    until(async || harness.clock.sleepers() == 1).await;
    // The first probe times out.
    harness.clock.advance(Duration::from_secs(5));
    harness.start_next_probe().await;
    connections.recv().await.expect("probed again");
    assert!(
        harness.changes.try_recv().is_err(),
        "the first probe had the old credentials"
    );
    until(async || harness.clock.sleepers() == 1).await;
    // The second probe times out.
    harness.clock.advance(Duration::from_secs(5));
    harness.next_change().await;
}

#[tokio::test]
async fn only_another_endpoint_drops_the_verdict() {
    let mut harness = Harness::new().await;
    let endpoint = harness
        .create_instance("good", None, Behaviour::Normal)
        .await;
    let good = proxy("one", endpoint);
    let verdict = harness.first_verdict(good.clone()).await;
    // An initial verdict counts only for a proxy that the engine does not know yet.
    let mut with_other_verdict = good.clone();
    with_other_verdict.initial_verdict = Some(HealthVerdict {
        healthy: Some(false),
        ..verdict.clone()
    });
    harness.engine.upsert(with_other_verdict);
    assert_eq!(harness.engine.verdict("one"), Some(verdict.clone()));

    let mut other_check = good.clone();
    other_check.health_check.interval_seconds = 60;
    harness.engine.upsert(other_check);
    assert_eq!(
        harness.engine.verdict("one"),
        Some(verdict),
        "the verdict stays"
    );

    let mut moved = good;
    moved.endpoint.port += 1;
    harness.engine.upsert(moved);
    assert_eq!(harness.engine.verdict("one").unwrap().healthy, None);
    harness.start_next_probe().await;
    harness.next_change().await;
    assert_eq!(
        harness.engine.verdict("one").unwrap().reason,
        "ConnectionRefused"
    );
}

fn healthy_verdict() -> HealthVerdict {
    HealthVerdict {
        healthy: Some(true),
        reason: "ProbeSucceeded".into(),
        message: String::new(),
        exit_ip: Some("192.0.2.1".into()),
        location: ExitLocation::default(),
        flapping: false,
        is_open: false,
        outdated_logins: None,
        correlated_failure: None,
        latency: Some(Duration::from_millis(12)),
        probe_bytes: None,
        since: jiff::Timestamp::UNIX_EPOCH,
        last_probe: None,
    }
}

/// How many probes start in each second of an interval.
async fn count_starts_per_second(harness: &Harness) -> Vec<u64> {
    let mut starts = Vec::new();
    for _ in 0..30 {
        let before = harness.started_probes();
        harness.clock.advance(Duration::from_secs(1));
        harness.wait_until_idle().await;
        // A probe that is still running would be late for its next start.
        until(async || harness.ended_probes() == harness.started_probes()).await;
        starts.push(harness.started_probes() - before);
    }
    starts
}

#[tokio::test]
async fn after_a_change_of_a_shared_secret_probes_are_spread_over_the_interval() {
    const PROXIES: usize = 100;
    let harness = Harness::with_capacity(2 * PROXIES).await;
    let dead = harness.create_instance("dead", None, Behaviour::Dead).await;
    let upsert_all_with = |password: &str| {
        for index in 0..PROXIES {
            harness.engine.upsert(MonitoredProxy {
                credentials: Some(credentials(password)),
                initial_verdict: Some(healthy_verdict()),
                ..proxy(&format!("p{index}"), dead.clone())
            });
        }
    };
    upsert_all_with("old");
    until(async || harness.clock.sleepers() == PROXIES).await;
    upsert_all_with("new");
    harness.wait_until_idle().await;
    assert_eq!(harness.started_probes(), 0, "no probe starts immediately");
    // In each of two intervals, every proxy is probed once. That is about three probes in a second.
    for expected_total in [100, 200] {
        let starts = count_starts_per_second(&harness).await;
        // The last probes that are due may not have started.
        until(async || harness.started_probes() >= expected_total).await;
        assert_eq!(
            harness.started_probes(),
            expected_total,
            "one probe of each: {starts:?}"
        );
        assert!(starts.iter().all(|count| *count < 20), "{starts:?}");
    }
}

/// All first probes start in the same second. From then on, each proxy has its own offset within the 30 seconds, so
/// about three start in a second, and never twenty.
#[tokio::test]
async fn probes_of_proxies_that_were_created_together_are_spread_over_the_interval() {
    const PROXIES: usize = 100;
    let harness = Harness::with_capacity(2 * PROXIES).await;
    let dead = harness.create_instance("dead", None, Behaviour::Dead).await;
    for index in 0..PROXIES {
        let proxy = proxy(&format!("p{index}"), dead.clone());
        harness.engine.upsert(proxy);
    }
    until(async || harness.clock.sleepers() == PROXIES).await;
    harness.clock.advance(Duration::from_secs(1));
    until(async || harness.started_probes() >= 100).await;
    let mut starts = count_starts_per_second(&harness).await;
    starts.extend(count_starts_per_second(&harness).await);
    assert!(starts.iter().all(|count| *count < 20), "{starts:?}");
}

#[tokio::test]
async fn after_a_restart_the_verdict_stays_until_the_failure_threshold() {
    let mut harness = Harness::new().await;
    let dead = harness.create_instance("dead", None, Behaviour::Dead).await;
    let mut restarted = proxy("one", dead);
    let initial = healthy_verdict();
    restarted.initial_verdict = Some(initial.clone());
    restarted.health_check.failure_threshold = 2;
    harness.add(restarted).await;
    assert_eq!(harness.engine.verdict("one"), Some(initial));
    harness.probe_again().await;
    assert!(
        harness.changes.try_recv().is_err(),
        "one failure decides nothing"
    );
    harness.probe_again().await;
    harness.next_change().await;
    let verdict = harness.engine.verdict("one").unwrap();
    assert_eq!(verdict.healthy, Some(false));
    assert_eq!(verdict.reason, "ConnectionRefused");
    assert_eq!(
        verdict.exit_ip.as_deref(),
        Some("192.0.2.1"),
        "the exit IP stays"
    );
}

/// Three proxies become unhealthy at once, and the channel has room for one change. The others are tried again as
/// the clock advances, so each arrives once.
#[tokio::test]
async fn a_change_that_finds_the_channel_full_is_published_later() {
    let mut harness = Harness::with_capacity(1).await;
    let dead = harness.create_instance("dead", None, Behaviour::Dead).await;
    let names = ["a", "b", "c"];
    for name in names {
        harness.add(proxy(name, dead.clone())).await;
    }
    harness.clock.advance(Duration::from_secs(1));
    let mut changed = Vec::new();
    for _ in names {
        let Harness {
            clock,
            changes,
            engine,
            ..
        } = &mut harness;
        until(async || {
            clock.advance(Duration::from_millis(100));
            let Ok(proxy) = changes.try_recv() else {
                return false;
            };
            assert_eq!(engine.verdict(&proxy.name).unwrap().healthy, Some(false));
            changed.push(proxy.name);
            true
        })
        .await;
    }
    changed.sort();
    assert_eq!(changed, names);
}

#[tokio::test]
async fn a_removed_proxy_is_no_longer_probed_and_has_no_metrics() {
    let mut harness = Harness::new().await;
    let good = harness
        .create_instance("good", None, Behaviour::Normal)
        .await;
    harness.first_verdict(proxy("one", good)).await;
    let series = |harness: &Harness| {
        let families = harness.registry.gather();
        let labelled = families
            .iter()
            .flat_map(prometheus::proto::MetricFamily::get_metric);
        labelled
            .filter(|metric| !metric.get_label().is_empty())
            .count()
    };
    // Three are its own, and four are those of the Proxies without a pool.
    assert_eq!(series(&harness), 7);
    harness.engine.remove("one");
    assert_eq!(harness.engine.verdict("one"), None);
    assert_eq!(series(&harness), 0);
    until(async || harness.clock.sleepers() == 0).await;
}

#[tokio::test]
async fn an_unchanged_verdict_is_published_once() {
    let mut harness = Harness::new().await;
    let good = harness
        .create_instance("good", None, Behaviour::Normal)
        .await;
    harness.first_verdict(proxy("one", good)).await;
    for _ in 0..10 {
        harness.probe_again().await;
    }
    assert!(harness.changes.try_recv().is_err());
}

/// The proxy fails and works in turn, so each of 30 probes changes its verdict.
#[tokio::test]
async fn a_flapping_verdict_is_published_once_a_minute() {
    let mut harness = Harness::new().await;
    let client = harness.cloud.client();
    let endpoint = harness
        .create_instance("flapping", None, Behaviour::Normal)
        .await;
    let mut flapping = proxy("one", endpoint);
    flapping.health_check.interval_seconds = 10;
    harness.first_verdict(flapping).await;
    let mut published = 0;
    for round in 0..30 {
        let behaviour = if round % 2 == 0 {
            Behaviour::CaptivePortal
        } else {
            Behaviour::Normal
        };
        let set = client.set_behaviour(super::ZONE, "flapping", &behaviour);
        set.await.unwrap();
        let before = harness.ended_probes();
        harness.start_next_probe().await;
        until(async || harness.ended_probes() > before).await;
        tokio::time::sleep(Duration::from_millis(5)).await;
        while harness.changes.try_recv().is_ok() {
            published += 1;
        }
    }
    assert!(harness.engine.verdict("one").unwrap().flapping);
    // Six changes are published before the proxy counts as flapping, and then one in each minute.
    let minutes = usize::try_from(harness.clock.elapsed().as_secs() / 60).unwrap();
    assert!(published <= 6 + minutes, "{published} in {minutes} minutes");
    assert!(published > 6, "{published}");
}

#[tokio::test]
async fn proxies_that_hang_leave_half_of_the_probe_slots_to_healthy_ones() {
    let args = Args {
        max_concurrent_probes: 8,
        ..args()
    };
    let channel_capacity = 64;
    let mut harness = Harness::with(channel_capacity, args).await;
    // With this timeout, the probes that hang keep their slots until the healthy proxy is due again.
    let with_long_timeout = |mut proxy: MonitoredProxy| {
        proxy.health_check.timeout_seconds = 300;
        proxy
    };
    let good = harness
        .create_instance("good", None, Behaviour::Normal)
        .await;
    harness
        .first_verdict(with_long_timeout(proxy("good", good)))
        .await;
    let (address, mut connections) = fake_proxies::hanging().await;
    for index in 0..20 {
        let hanging = proxy(&format!("hanging-{index}"), http_endpoint(address));
        harness.add(with_long_timeout(hanging)).await;
    }
    harness.clock.advance(Duration::from_secs(1));
    for _ in 0..4 {
        connections.recv().await.expect("probed");
    }
    // Four probes wait for their timeout, and the healthy proxy for its next probe. The other
    // sixteen proxies wait for a slot, and so do not sleep.
    until(async || harness.clock.sleepers() == 5).await;

    // Within one interval, only the probe of the healthy proxy can end.
    let before = harness.ended_probes();
    harness.clock.advance(Duration::from_secs(30));
    until(async || harness.ended_probes() > before).await;
    assert_eq!(harness.engine.verdict("good").unwrap().healthy, Some(true));
    assert!(
        connections.try_recv().is_err(),
        "half of the slots are in use"
    );

    // The four probes time out, and free their slots.
    harness.clock.advance(Duration::from_mins(5));
    for _ in 0..4 {
        connections.recv().await.expect("the next four");
    }
}

/// Four fifths of the proxies hang until their timeout. In 100 seconds, each proxy is still due at least three
/// times, and 99 % of the probes start at most 30 seconds late.
#[tokio::test]
#[ignore = "group: slow"]
async fn probes_of_a_thousand_proxies_start_in_time_while_most_hang() {
    const PROXIES: usize = 1000;
    let mut harness = Harness::with(PROXIES, args()).await;
    let url = harness.http_target().await;
    let good = http_endpoint(fake_proxies::responding("HTTP/1.1 204 No Content\r\n\r\n").await);
    let (address, mut connections) = fake_proxies::hanging().await;
    for index in 0..PROXIES {
        let endpoint = if index % 5 == 0 {
            good.clone()
        } else {
            http_endpoint(address)
        };
        harness
            .engine
            .upsert(proxy_with_url(&format!("p{index}"), endpoint, &url));
    }
    harness.proxy_count = PROXIES;
    until(async || harness.clock.sleepers() == PROXIES).await;
    for _ in 0..100 {
        harness.clock.advance(Duration::from_secs(1));
        harness.wait_until_idle().await;
        while harness.changes.try_recv().is_ok() {}
    }
    let mut hung = 0;
    while connections.try_recv().is_ok() {
        hung += 1;
    }
    let hanging_proxies = PROXIES * 4 / 5;
    assert!(
        hung > 2 * hanging_proxies,
        "each was probed several times: {hung}"
    );
    let (total, in_time) = harness.started_probes_within(30.0);
    assert!(total >= 3 * 1000, "{total}");
    assert!(in_time * 100 >= total * 99, "{in_time} of {total}");
}
