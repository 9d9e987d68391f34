//! Tests failures that the probe's target or the vendor causes, not the proxy. The verdict calls such a failure *correlated*,
//! which means that replacing the proxy would not help.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use mock_cloud::faults::Behaviour;
use tokio::io::AsyncWriteExt;

use super::{
    Args, CAPACITY, Harness, MonitoredProxy, auth, credentials, expecting, fake_proxies,
    http_endpoint, proxy, proxy_with_url, until,
};
use crate::health::HealthVerdict;

fn correlated_reason(verdict: &HealthVerdict) -> Option<&str> {
    let failure = verdict.correlated_failure.as_ref();
    failure.map(|failure| failure.reason.as_str())
}

/// An address that refuses connections. It stays bound, because the server of another test could get a free port.
fn closed_port() -> SocketAddr {
    let socket = Box::leak(Box::new(tokio::net::TcpSocket::new_v4().unwrap()));
    socket.bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
    socket.local_addr().unwrap()
}

#[tokio::test]
async fn a_failure_that_also_happens_without_the_proxy_is_correlated() {
    let mut harness = Harness::new().await;
    let endpoint = harness
        .create_instance("good", None, Behaviour::Normal)
        .await;
    let url = format!("http://{}/", closed_port());
    let verdict = harness
        .first_verdict(proxy_with_url("one", endpoint, &url))
        .await;
    assert_eq!(verdict.healthy, Some(false), "it cannot be leased");
    assert_eq!(correlated_reason(&verdict), Some("DirectProbeFailed"));
}

#[tokio::test]
async fn a_failure_that_happens_only_through_the_proxy_is_not_correlated() {
    let mut harness = Harness::new().await;
    let url = harness.http_target().await;
    let endpoint = http_endpoint(fake_proxies::responding("HTTP/1.1 403 Forbidden\r\n\r\n").await);
    let verdict = harness
        .first_verdict(proxy_with_url("one", endpoint, &url))
        .await;
    assert_eq!(verdict.healthy, Some(false));
    assert_eq!(verdict.reason, "UnexpectedStatus");
    assert_eq!(correlated_reason(&verdict), None);
}

/// The response arrived through the proxy, so the proxy works.
#[tokio::test]
async fn a_status_that_the_target_also_sends_without_the_proxy_is_ignored() {
    let mut harness = Harness::new().await;
    let endpoint = harness
        .create_instance("good", None, Behaviour::Normal)
        .await;
    let failing = fake_proxies::responding("HTTP/1.1 503 Service Unavailable\r\n\r\n").await;
    let url = format!("http://{failing}/");
    let verdict = harness
        .first_verdict(proxy_with_url("one", endpoint, &url))
        .await;
    assert_eq!(verdict.healthy, None, "{}", verdict.message);
    assert!(verdict.message.contains("503"), "{}", verdict.message);
}

#[tokio::test]
async fn one_of_two_targets_may_fail() {
    let mut harness = Harness::new().await;
    let endpoint = harness
        .create_instance("good", None, Behaviour::Normal)
        .await;
    let mut two = proxy("one", endpoint);
    let good = harness.http_target().await;
    two.health_check.probes = vec![good, format!("http://{}/", closed_port())];
    let verdict = harness.first_verdict(two).await;
    assert_eq!(verdict.healthy, Some(true));
    for _ in 0..6 {
        harness.probe_again().await;
    }
    assert_eq!(harness.engine.verdict("one").unwrap().healthy, Some(true));
}

#[tokio::test]
async fn a_proxy_is_unhealthy_when_both_targets_fail() {
    let mut harness = Harness::new().await;
    let endpoint = harness
        .create_instance("good", None, Behaviour::Normal)
        .await;
    let mut two = proxy("one", endpoint);
    two.health_check.probes = vec![
        format!("http://{}/", closed_port()),
        format!("http://{}/", closed_port()),
    ];
    harness.add(two).await;
    harness.clock.advance(Duration::from_secs(1));
    harness.next_change().await;
    assert_eq!(
        harness.engine.verdict("one").unwrap().healthy,
        None,
        "the other target decides"
    );
    harness.probe_again().await;
    harness.next_change().await;
    let verdict = harness.engine.verdict("one").unwrap();
    assert_eq!(verdict.healthy, Some(false));
    assert_eq!(correlated_reason(&verdict), Some("DirectProbeFailed"));
}

#[tokio::test]
async fn rejected_credentials_are_not_correlated_and_are_retried_after_five_minutes() {
    let mut harness = Harness::new().await;
    let endpoint = harness
        .create_instance("locked", Some(auth("s3cret")), Behaviour::Normal)
        .await;
    let url = format!("http://{}/", closed_port());
    let mut locked = proxy_with_url("one", endpoint, &url);
    locked.credentials = Some(credentials("wrong"));
    let verdict = harness.first_verdict(locked.clone()).await;
    assert_eq!(verdict.reason, "ProxyAuthFailed");
    assert_eq!(correlated_reason(&verdict), None);
    let probes = harness.ended_probes();
    until(async || harness.clock.sleepers() == 1).await;
    harness.clock.advance(Duration::from_secs(299));
    until(async || harness.clock.sleepers() == 1).await;
    assert!(
        harness.ended_probes() <= probes,
        "no probe for five minutes"
    );
    locked.credentials = Some(credentials("s3cret"));
    harness.engine.upsert(locked);
    harness.wait_until_idle().await;
    harness.clock.advance(Duration::from_secs(30));
    until(async || harness.ended_probes() > probes).await;
}

#[tokio::test]
async fn failures_of_most_proxies_with_one_secret_are_correlated() {
    let mut harness = Harness::new().await;
    let endpoint = harness
        .create_instance("locked", Some(auth("s3cret")), Behaviour::Normal)
        .await;
    let proxy_with_secret = |uid: &str, password: &str, secret: &str| {
        let mut proxy = proxy(uid, endpoint.clone());
        proxy.credentials = Some(credentials(password));
        proxy.credentials_secret = Some(secret.into());
        proxy
    };
    let good = harness
        .first_verdict(proxy_with_secret("good", "s3cret", "vendor"))
        .await;
    assert_eq!(good.healthy, Some(true));
    for (uid, secret, correlated) in [
        ("a", "vendor", None),
        // Now two of the three proxies with this Secret fail.
        ("b", "vendor", Some("VendorFailing")),
        ("c", "vendor", Some("VendorFailing")),
        ("other", "another", None),
    ] {
        let verdict = harness
            .first_verdict(proxy_with_secret(uid, "wrong", secret))
            .await;
        assert_eq!(verdict.reason, "ProxyAuthFailed", "{uid}");
        assert_eq!(correlated_reason(&verdict), correlated, "{uid}");
    }
    assert_eq!(
        correlated_reason(&harness.engine.verdict("good").unwrap()),
        None
    );
    // A machine of ours would never be replaced if its failure were blamed on a vendor.
    let mut machine = proxy_with_secret("machine", "wrong", "vendor");
    machine.managed = true;
    let verdict = harness.first_verdict(machine).await;
    assert_eq!(verdict.reason, "ProxyAuthFailed");
    assert_eq!(correlated_reason(&verdict), None);
}

/// The reason of the correlated failure of a managed proxy whose probe URL the operator may not
/// request itself.
async fn reason_with_private_url(proxy_address: SocketAddr) -> Option<String> {
    let mut harness = Harness::with(CAPACITY, Args::default()).await;
    let url = format!("http://{}/", closed_port());
    let managed = MonitoredProxy {
        managed: true,
        ..proxy_with_url("one", http_endpoint(proxy_address), &url)
    };
    let verdict = harness.first_verdict(managed).await;
    assert_eq!(verdict.healthy, Some(false));
    correlated_reason(&verdict).map(str::to_owned)
}

#[tokio::test]
async fn a_private_url_counts_only_against_a_machine_that_does_not_answer() {
    let answering = fake_proxies::responding("HTTP/1.1 503 Service Unavailable\r\n\r\n").await;
    let reason = reason_with_private_url(answering).await;
    assert_eq!(reason.as_deref(), Some("CheckUnconfirmed"));
    assert_eq!(reason_with_private_url(closed_port()).await, None);
}

/// A target that drops all packets makes a working proxy seem to hang.
#[tokio::test]
async fn a_machine_that_waits_for_its_target_still_answers_by_itself() {
    let waiting = fake_proxies::proxy(|mut client| async move {
        let head = fake_proxies::read_head(&mut client).await?;
        if !head.starts_with(b"OPTIONS * ") {
            std::future::pending::<()>().await;
        }
        client.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await
    });
    let mut harness = Harness::with(CAPACITY, Args::default()).await;
    let url = format!("http://{}/", closed_port());
    let managed = MonitoredProxy {
        managed: true,
        ..proxy_with_url("one", http_endpoint(waiting.await.0), &url)
    };
    let timeout = managed.health_check.timeout();
    harness.add(managed).await;
    harness.start_next_probe().await;
    harness.wait_until_idle().await;
    harness.clock.advance(timeout);
    harness.next_change().await;
    let verdict = harness.engine.verdict("one").unwrap();
    assert_eq!(verdict.reason, "ProbeTimedOut");
    assert_eq!(correlated_reason(&verdict), Some("CheckUnconfirmed"));
}

#[tokio::test]
async fn no_direct_probe_can_confirm_an_expected_exit() {
    let mut harness = Harness::new().await;
    let endpoint = harness
        .create_instance("good", None, Behaviour::Normal)
        .await;
    let mut managed = proxy("one", endpoint);
    managed.managed = true;
    managed.health_check.expect = Some(expecting("192.0.2.1"));
    let verdict = harness.first_verdict(managed).await;
    assert_eq!(verdict.reason, "WrongExitIP");
    assert_eq!(correlated_reason(&verdict), Some("CheckUnconfirmed"));
}
