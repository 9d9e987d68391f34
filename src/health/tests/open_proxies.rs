//! Tests how the engine notices an *open* proxy, which serves clients that send no password.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use tokio::io::AsyncWriteExt;

use super::*;

/// The switches of a fake proxy, which say how it treats requests without a password, and the number of such requests.
#[derive(Default)]
struct Switches {
    needs_password: AtomicBool,
    /// Whether requests without a password get 502.
    has_fault: AtomicBool,
    anonymous_requests: AtomicUsize,
}

/// Starts an HTTP proxy that obeys `switches`, and answers in place of the target.
async fn proxy_obeying(switches: &Arc<Switches>) -> MonitoredProxy {
    let switches = Arc::clone(switches);
    let (address, _) = fake_proxies::proxy(move |mut stream| {
        let switches = Arc::clone(&switches);
        async move {
            let head = String::from_utf8(fake_proxies::read_head(&mut stream).await?).unwrap();
            let is_anonymous = !head.contains("proxy-authorization");
            let is_refused = is_anonymous && switches.needs_password.load(Ordering::SeqCst);
            if is_anonymous {
                switches.anonymous_requests.fetch_add(1, Ordering::SeqCst);
            }
            let has_fault = is_anonymous && switches.has_fault.load(Ordering::SeqCst);
            let status = if has_fault {
                502
            } else if is_refused {
                407
            } else {
                204
            };
            let response = format!("HTTP/1.1 {status} X\r\nContent-Length: 0\r\n\r\n");
            stream.write_all(response.as_bytes()).await
        }
    })
    .await;
    MonitoredProxy {
        credentials: Some(credentials("secret")),
        must_need_password: true,
        ..proxy_with_url("p", http_endpoint(address), "http://127.0.0.1:1/")
    }
}

fn is_open(harness: &Harness) -> bool {
    harness.engine.verdict("p").unwrap().is_open
}

/// An open proxy is tested again after each probe. A 502 does not show that it needs a password now, but a 407
/// does.
#[tokio::test]
async fn a_proxy_that_ignores_its_password_is_healthy_and_open_until_it_is_mended() {
    let mut harness = Harness::new().await;
    let switches = Arc::new(Switches::default());
    let verdict = harness.first_verdict(proxy_obeying(&switches).await).await;
    assert_eq!(verdict.healthy, Some(true));
    until(async || is_open(&harness)).await;

    switches.has_fault.store(true, Ordering::SeqCst);
    harness.probe_again().await;
    until(async || switches.anonymous_requests.load(Ordering::SeqCst) == 2).await;
    harness.wait_until_idle().await;
    assert!(is_open(&harness), "a fault is no refusal");

    switches.has_fault.store(false, Ordering::SeqCst);
    switches.needs_password.store(true, Ordering::SeqCst);
    harness.probe_again().await;
    until(async || !is_open(&harness)).await;
    assert_eq!(harness.engine.verdict("p").unwrap().healthy, Some(true));
}

#[tokio::test]
async fn a_proxy_that_needs_its_password_is_tested_once_an_hour() {
    let mut harness = Harness::new().await;
    let switches = Arc::new(Switches::default());
    switches.needs_password.store(true, Ordering::SeqCst);
    harness.first_verdict(proxy_obeying(&switches).await).await;
    until(async || switches.anonymous_requests.load(Ordering::SeqCst) == 1).await;
    for _ in 0..3 {
        harness.probe_again().await;
    }
    harness.wait_until_idle().await;
    assert_eq!(switches.anonymous_requests.load(Ordering::SeqCst), 1);
    assert!(!is_open(&harness));

    switches.needs_password.store(false, Ordering::SeqCst);
    harness.clock.advance(Duration::from_hours(1));
    until(async || is_open(&harness)).await;
}

/// `must_need_password` is false for a proxy that admits only some networks. In both cases the probe itself is the
/// one request without a password, so no further test is sent.
#[tokio::test]
async fn a_proxy_without_a_password_is_open_unless_it_admits_only_some_networks() {
    for must_need_password in [true, false] {
        let mut harness = Harness::new().await;
        let switches = Arc::new(Switches::default());
        let proxy = MonitoredProxy {
            credentials: None,
            must_need_password,
            ..proxy_obeying(&switches).await
        };
        let verdict = harness.first_verdict(proxy).await;
        assert_eq!(verdict.is_open, must_need_password);
        assert_eq!(switches.anonymous_requests.load(Ordering::SeqCst), 1);
    }
}
