//! Tests that new latencies of a large fleet are published a few at a time, because each one writes the status of a Proxy.

use crawl_api::conditions::REASON_PROBE_SUCCEEDED;
use jiff::Timestamp;

use super::*;
use crate::health::ExitLocation;
use crate::health::metrics::Metrics;
use crate::health::monitored_proxies::{FinishedProbe, MonitoredProxies};
use crate::health::probe_outcome::{ProbeOutcome, ProbeSuccess};
use crate::health::thresholds::ProbeTime;

const PROXIES: u32 = 1_000;
const INTERVAL: Duration = Duration::from_secs(30);

fn succeeded(latency: Duration, monotonic: Duration) -> FinishedProbe {
    let success = ProbeSuccess {
        exit_ip: None,
        location: ExitLocation::default(),
        reason: REASON_PROBE_SUCCEEDED,
        message: String::new(),
    };
    let wall = Timestamp::UNIX_EPOCH + monotonic;
    FinishedProbe {
        bytes: 0,
        url: None,
        outcome: ProbeOutcome::Succeeded { success, latency },
        correlated_failure: None,
        ended: ProbeTime { wall, monotonic },
    }
}

#[test]
fn when_a_whole_fleet_slows_down_its_latencies_are_written_in_turn() {
    let per_proxy_series = false;
    let metrics =
        Metrics::register(&Registry::new(), SystemClock::shared(), per_proxy_series).unwrap();
    let (changes, _changed) = tokio::sync::mpsc::channel(100_000);
    let fleet = MonitoredProxies::new(changes, metrics);
    let endpoint = http_endpoint(SocketAddr::from((Ipv4Addr::LOCALHOST, 3128)));
    for number in 0..PROXIES {
        let proxy = proxy(&number.to_string(), endpoint.clone());
        fleet.upsert(proxy, None, Timestamp::UNIX_EPOCH);
    }
    let fast = Duration::from_millis(100);
    // Probes all proxies once, and returns how many of them still show the first latency.
    let probe_all = |round: u32, latency| {
        let revision = 0;
        let mut unchanged = 0_usize;
        for number in 0..PROXIES {
            let uid = number.to_string();
            let now = INTERVAL * round + INTERVAL * number / PROXIES;
            fleet.record(&uid, revision, succeeded(latency, now));
            fleet.publish(&uid, now);
            if fleet.published_verdict(&uid).unwrap().latency == Some(fast) {
                unchanged += 1;
            }
        }
        unchanged
    };
    assert_eq!(probe_all(0, fast), 1_000);
    let mut unchanged = Vec::new();
    for round in 1..60 {
        unchanged.push(probe_all(round, fast * 10));
    }
    // A latency stays for at least a minute, so updates begin in round 2. `unchanged[3]` is round 4, which ends 90 seconds
    // later. By then, a burst of 100 and about two in each second have been written, which leaves about 720 unchanged.
    assert!((600..800).contains(&unchanged[3]), "{unchanged:?}");
    assert_eq!(unchanged.last(), Some(&0), "{unchanged:?}");
}
