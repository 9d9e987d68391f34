//! Tests when the successful traffic that clients report keeps a proxy healthy although its probes fail.
//!
//! Probes come every 30 seconds, and one failure makes a proxy unhealthy, unless a test sets another threshold. A report counts
//! for 45 seconds. The engine reads the reports only when a failure would make a healthy proxy unhealthy, and they can prevent that.
//!
//! This file also has [`FakeReports`], which the other tests of the engine use too.

use std::collections::HashMap;
use std::time::Duration;

use async_trait::async_trait;
use crawl_api::proxy::Proxy;
use jiff::Timestamp;
use kube::runtime::reflector::ObjectRef;
use mock_cloud::faults::Behaviour;
use parking_lot::Mutex;
use runtime_kit::Clock;

use super::{Harness, ZONE, auth, credentials, expecting, proxy, proxy_with_url, until};
use crate::health::{BindingsByProxy, ClientReports, HealthVerdict, MonitoredProxy};

/// Stands in for the lease API, from which the engine reads what clients have reported.
#[derive(Default)]
pub(super) struct FakeReports {
    last_success: Mutex<Option<Timestamp>>,
    /// The last success of single proxies, which counts instead of `last_success`.
    pub(super) by_uid: Mutex<HashMap<String, Timestamp>>,
    pub(super) errors: Mutex<HashMap<String, i64>>,
    reads: Mutex<usize>,
    /// `None` while the lease API is down.
    pub(super) bindings: Mutex<Option<BindingsByProxy>>,
}

#[async_trait]
impl ClientReports for FakeReports {
    async fn last_success(&self, proxy: &ObjectRef<Proxy>, uid: &str) -> Option<Timestamp> {
        assert_eq!(proxy.name, uid, "in these tests, name and UID are equal");
        *self.reads.lock() += 1;
        let own = self.by_uid.lock().get(uid).copied();
        own.or_else(|| *self.last_success.lock())
    }

    async fn errors(&self, _: &str) -> HashMap<String, i64> {
        self.errors.lock().clone()
    }

    async fn bindings(&self, _: &str) -> Result<BindingsByProxy, String> {
        self.bindings.lock().clone().ok_or_else(|| "down".into())
    }
}

impl Harness {
    /// Lets a client report successful traffic at the present time.
    fn report_success(&self) {
        *self.reports.last_success.lock() = Some(self.clock.now());
    }

    /// How often the engine has read the reports.
    fn report_reads(&self) -> usize {
        *self.reports.reads.lock()
    }

    async fn set_behaviour(&self, name: &str, behaviour: Behaviour) {
        let client = self.cloud.client();
        client.set_behaviour(ZONE, name, &behaviour).await.unwrap();
    }

    fn verdict(&self) -> HealthVerdict {
        self.engine.verdict("one").unwrap()
    }

    /// Lets one interval pass, and waits until its probe has ended and the next is scheduled. The test must have
    /// broken the proxy before.
    async fn fail_next_probe(&mut self) {
        self.probe_again().await;
        let Self { clock, .. } = self;
        until(async || clock.sleepers() == 1).await;
    }

    /// Adds a proxy named `one`, waits until it is healthy, and then stops its machine. `change` edits its settings first.
    async fn add_stopped_proxy(&mut self, change: impl FnOnce(MonitoredProxy) -> MonitoredProxy) {
        let endpoint = self.create_instance("one", None, Behaviour::Normal).await;
        let verdict = self.first_verdict(change(proxy("one", endpoint))).await;
        assert_eq!(verdict.healthy, Some(true));
        self.set_behaviour("one", Behaviour::Dead).await;
    }
}

/// From the third failure on, each probe reads the reports once, and they keep the proxy healthy. The verdict says
/// so until a probe succeeds again.
#[tokio::test]
async fn recent_reports_keep_a_proxy_healthy_whose_probes_fail() {
    let mut harness = Harness::new().await;
    harness
        .add_stopped_proxy(|mut proxy| {
            proxy.health_check.failure_threshold = 3;
            proxy
        })
        .await;
    for _ in 0..2 {
        harness.report_success();
        harness.fail_next_probe().await;
    }
    assert_eq!(
        harness.report_reads(),
        0,
        "two of three failures need no reports"
    );
    harness.report_success();
    harness.fail_next_probe().await;
    harness.next_change().await;
    let kept = harness.verdict();
    assert_eq!(kept.healthy, Some(true));
    assert_eq!(kept.reason, "TrafficReported");
    for part in [
        "clients report successful traffic",
        "nothing listens on the proxy's port",
    ] {
        assert!(kept.message.contains(part), "{}", kept.message);
    }
    for reads in 2..5 {
        harness.report_success();
        harness.fail_next_probe().await;
        assert_eq!(harness.report_reads(), reads);
    }
    assert!(
        harness.changes.try_recv().is_err(),
        "the verdict changes once"
    );
    assert_eq!(harness.verdict(), kept);

    harness.set_behaviour("one", Behaviour::Normal).await;
    harness.probe_again().await;
    harness.next_change().await;
    let verdict = harness.verdict();
    assert_eq!(verdict.healthy, Some(true));
    assert_eq!(verdict.reason, "ProbeSucceeded");
}

#[tokio::test]
async fn without_recent_reports_the_proxy_becomes_unhealthy() {
    let mut harness = Harness::new().await;
    harness.add_stopped_proxy(|proxy| proxy).await;
    harness.report_success();
    harness.fail_next_probe().await;
    harness.next_change().await;
    assert_eq!(harness.verdict().reason, "TrafficReported");
    // At the next probe, the report is 60 seconds old.
    harness.fail_next_probe().await;
    harness.next_change().await;
    let verdict = harness.verdict();
    assert_eq!(verdict.healthy, Some(false));
    assert_eq!(verdict.reason, "ConnectionRefused");
}

#[tokio::test]
async fn reports_do_not_make_an_unhealthy_proxy_healthy() {
    let mut harness = Harness::new().await;
    harness.add_stopped_proxy(|proxy| proxy).await;
    harness.fail_next_probe().await;
    harness.next_change().await;
    assert_eq!(harness.verdict().healthy, Some(false));
    assert_eq!(harness.report_reads(), 1);
    harness.report_success();
    harness.fail_next_probe().await;
    assert_eq!(
        harness.report_reads(),
        1,
        "an unhealthy proxy needs no reports"
    );
    assert_eq!(harness.verdict().healthy, Some(false));
}

/// Otherwise the holder of one lease could keep a dead proxy in the fleet forever.
#[tokio::test]
async fn reports_outweigh_failed_probes_for_a_limited_time() {
    let mut harness = Harness::new().await;
    harness
        .add_stopped_proxy(|mut proxy| {
            proxy.report_override_limit = Duration::from_secs(75);
            proxy
        })
        .await;
    // One probe every 30 seconds; the limit counts from the first.
    for _ in 0..3 {
        harness.report_success();
        harness.fail_next_probe().await;
        assert_eq!(harness.verdict().reason, "TrafficReported");
    }
    harness.report_success();
    harness.fail_next_probe().await;
    let verdict = harness.verdict();
    assert_eq!(verdict.healthy, Some(false));
    assert_eq!(verdict.reason, "ConnectionRefused");
}

/// The two URLs take turns, and both fail. So the cause is not a single URL, and the engine does not even read the
/// reports.
#[tokio::test]
async fn reports_do_not_outweigh_failures_of_two_urls() {
    let mut harness = Harness::new().await;
    let targets = [harness.http_target().await, harness.http_target().await];
    harness
        .add_stopped_proxy(|mut proxy| {
            proxy.health_check.probes = targets.into();
            proxy.health_check.failure_threshold = 2;
            proxy
        })
        .await;
    for _ in 0..2 {
        harness.report_success();
        harness.fail_next_probe().await;
    }
    harness.next_change().await;
    assert_eq!(harness.verdict().healthy, Some(false));
    assert_eq!(harness.report_reads(), 0);
}

#[tokio::test]
async fn reports_do_not_outweigh_failures_that_clients_may_not_notice() {
    for (behaviour, reason) in [
        (Behaviour::CaptivePortal, "UnexpectedContent"),
        (Behaviour::Normal, "WrongExitIP"),
        (Behaviour::Normal, "ProxyAuthFailed"),
    ] {
        let mut harness = Harness::new().await;
        let locked = Some(auth("s3cret"));
        let endpoint = harness
            .create_instance("one", locked, Behaviour::Normal)
            .await;
        let mut good = proxy("one", endpoint);
        good.credentials = Some(credentials("s3cret"));
        let verdict = harness.first_verdict(good.clone()).await;
        assert_eq!(verdict.healthy, Some(true));
        harness.set_behaviour("one", behaviour).await;
        match reason {
            "WrongExitIP" => good.health_check.expect = Some(expecting("192.0.2.99")),
            "ProxyAuthFailed" => good.credentials = Some(credentials("wrong")),
            _ => {},
        }
        harness.report_success();
        harness.engine.upsert(good);
        harness.wait_until_idle().await;
        harness.clock.advance(Duration::from_secs(30));
        harness.next_change().await;
        let verdict = harness.verdict();
        assert_eq!(verdict.healthy, Some(false), "{reason}");
        assert_eq!(verdict.reason, reason);
        // The engine has not even asked for the reports.
        assert_eq!(harness.report_reads(), 0, "{reason}");
    }
}

/// A healthy proxy begins to get 403 from the probed URL. Clients still have traffic through it, so it stays
/// healthy.
#[tokio::test]
async fn reports_outweigh_a_target_that_blocks_the_exit_ip() {
    let mut harness = Harness::new().await;
    let url = harness.http_target().await;
    let endpoint = harness
        .create_instance("one", None, Behaviour::Normal)
        .await;
    harness
        .first_verdict(proxy_with_url("one", endpoint, &url))
        .await;
    let banned = super::fake_proxies::responding("HTTP/1.1 403 Forbidden\r\n\r\n").await;
    // A changed endpoint would drop the verdict, so the proxy is added anew with its healthy verdict, as after a restart.
    let healthy = harness.verdict();
    harness.remove("one").await;
    let mut failing = proxy_with_url("one", super::http_endpoint(banned), &url);
    failing.initial_verdict = Some(healthy);
    harness.add(failing).await;
    harness.report_success();
    harness.fail_next_probe().await;
    harness.next_change().await;
    let verdict = harness.verdict();
    assert_eq!(verdict.healthy, Some(true));
    assert_eq!(verdict.reason, "TrafficReported");
    assert!(verdict.message.contains("403"), "{}", verdict.message);
}
