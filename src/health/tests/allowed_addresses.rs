//! Which addresses the operator connects to while `--allow-proxy-cidrs` is not set.

use std::net::Ipv4Addr;

use super::{
    Args, CAPACITY, Harness, MonitoredProxy, fake_proxies, http_endpoint, proxy, proxy_with_url,
};

/// Otherwise a user could read from the cluster network: the condition Healthy shows whether a
/// response has the expected body.
#[tokio::test]
async fn a_private_address_from_a_user_is_not_probed() {
    let mut harness = Harness::with(CAPACITY, Args::default()).await;
    let (address, mut connections) = fake_proxies::hanging().await;
    for host in ["127.0.0.1", "localhost", "0.0.0.0", "::ffff:127.0.0.1"] {
        let mut endpoint = http_endpoint(address);
        endpoint.host = host.into();
        let verdict = harness.first_verdict(proxy(host, endpoint)).await;
        assert_eq!(verdict.healthy, Some(false), "{host}: {}", verdict.message);
        assert_eq!(
            verdict.reason, "AddressNotAllowed",
            "{host}: {}",
            verdict.message
        );
        assert!(verdict.message.contains("--allow-proxy-cidrs"));
        harness.remove(host).await;
    }
    assert!(connections.try_recv().is_err(), "nobody connected");
}

#[tokio::test]
async fn a_probe_url_with_a_private_address_is_not_requested_directly() {
    let mut harness = Harness::with(CAPACITY, Args::default()).await;
    let (private, mut connections) = fake_proxies::hanging().await;
    let refusing = http_endpoint(fake_proxies::responding("HTTP/1.1 403 Forbidden\r\n\r\n").await);
    let proxy = MonitoredProxy {
        managed: true,
        ..proxy_with_url("one", refusing, &format!("http://{private}/"))
    };
    let verdict = harness.first_verdict(proxy).await;
    assert_eq!(verdict.reason, "UnexpectedStatus");
    let correlated = verdict.correlated_failure.unwrap();
    assert_eq!(correlated.reason, "CheckUnconfirmed");
    assert!(connections.try_recv().is_err(), "nobody connected");
}

#[tokio::test]
async fn addresses_from_a_provider_and_of_the_echo_server_are_always_allowed() {
    let mut harness = Harness::with(CAPACITY, Args::default()).await;
    let managed = MonitoredProxy {
        managed: true,
        ..proxy(
            "one",
            http_endpoint(fake_proxies::forwarding(None, Ipv4Addr::LOCALHOST.into()).await),
        )
    };
    // Only a direct request to the echo server shows that this is the operator's own address.
    assert_eq!(harness.first_verdict(managed).await.reason, "ExitIPIsOwn");
}
