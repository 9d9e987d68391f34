//! Tests the reason that the Healthy condition gets for each kind of working and failing proxy.
//!
//! Unless a proxy has a URL of its own, its probes request the echo server, which answers with the signed exit IP.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use crawl_api::endpoint::{Endpoint, Scheme};
use crawl_api::proxy::Expectations;
use mock_cloud::faults::Behaviour;
use tokio::net::{TcpSocket, TcpStream};

use super::{
    Harness, PROXY_CERTIFICATES, auth, credentials, expecting, fake_proxies, http_endpoint, proxy,
    proxy_with_url, until,
};

#[tokio::test]
async fn a_working_proxy_is_healthy_and_has_an_exit_ip() {
    let mut harness = Harness::new().await;
    let endpoint = harness
        .create_instance("good", Some(auth("s3cret")), Behaviour::Normal)
        .await;
    let mut good = proxy("good", endpoint.clone());
    good.credentials = Some(credentials("s3cret"));
    let verdict = harness.first_verdict(good).await;
    assert_eq!(verdict.healthy, Some(true));
    assert_eq!(verdict.reason, "ProbeSucceeded");
    assert_eq!(verdict.exit_ip, Some(endpoint.host));
    assert!(verdict.latency.is_some());
}

#[tokio::test]
async fn a_proxy_with_its_own_probe_urls_has_no_exit_ip() {
    let mut harness = Harness::new().await;
    let endpoint = harness
        .create_instance("good", None, Behaviour::Normal)
        .await;
    let url = format!("https://{}/generate_204", harness.echo);
    let verdict = harness
        .first_verdict(proxy_with_url("good", endpoint, &url))
        .await;
    assert_eq!(verdict.healthy, Some(true));
    assert_eq!(verdict.exit_ip, None);
}

#[tokio::test]
async fn an_expected_exit_ip_adds_the_echo_target_to_the_probe_urls() {
    let mut harness = Harness::new().await;
    let endpoint = harness
        .create_instance("good", None, Behaviour::Normal)
        .await;
    let url = format!("https://{}/generate_204", harness.echo);
    let mut expected = proxy_with_url("good", endpoint.clone(), &url);
    expected.health_check.expect = Some(expecting(&endpoint.host));
    harness.first_verdict(expected).await;
    // The second probe requests the echo target, which reports the exit IP.
    harness.probe_again().await;
    harness.next_change().await;
    assert_eq!(
        harness.engine.verdict("good").unwrap().exit_ip,
        Some(endpoint.host)
    );
}

#[tokio::test]
async fn each_kind_of_failure_has_its_reason() {
    let mut harness = Harness::new().await;
    let page = "http://target.test/generate_204";
    let https = "https://target.test/";
    let files = tempfile::tempdir().unwrap();

    // These are instances of the mock cloud.
    let portal = harness
        .create_instance("portal", None, Behaviour::CaptivePortal)
        .await;
    let locked = harness
        .create_instance("locked", Some(auth("s3cret")), Behaviour::Normal)
        .await;
    let dead = harness.create_instance("dead", None, Behaviour::Dead).await;
    let elsewhere = harness
        .create_instance("elsewhere", None, Behaviour::WrongExit { ip: None })
        .await;
    let good = harness
        .create_instance("good", None, Behaviour::Normal)
        .await;

    // These proxies do not deliver the target's response.
    let intercepting = http_endpoint(fake_proxies::intercepting(files.path()).await);
    let closing = http_endpoint(fake_proxies::responding("").await);
    let no_http = http_endpoint(fake_proxies::responding("SSH-2.0-OpenSSH_9.2\r\n\r\n").await);
    let forbidding =
        http_endpoint(fake_proxies::responding("HTTP/1.1 403 Forbidden\r\n\r\n").await);
    let redirecting = http_endpoint(
        fake_proxies::responding("HTTP/1.1 302 Found\r\nLocation: /login\r\n\r\n").await,
    );

    let page_in_tunnel =
        http_endpoint(fake_proxies::sending_into_tunnel("<html>please log in</html>").await);
    let closed_tunnel = http_endpoint(fake_proxies::sending_into_tunnel("").await);
    let endless = http_endpoint(fake_proxies::flooding("HTTP/1.1 200 OK\r\n\r\n", "x").await);
    let injecting =
        fake_proxies::responding("HTTP/1.1 200 OK\r\nContent-Length: 13\r\n\r\nhello<script>");
    let injecting = http_endpoint(injecting.await);

    // These proxies hide or misstate their exit.
    let own_exit = fake_proxies::forwarding(None, Ipv4Addr::LOCALHOST.into()).await;
    let signature = "00".repeat(32);
    let forging = fake_proxies::impersonating_echo(
        harness.files.path(),
        format!(
            r#"{{"nonce":"NONCE","ip":"192.0.2.7","time":"2026-01-01T00:00:00Z","signature":"{signature}"}}"#
        ),
    );
    let forging = http_endpoint(forging.await);
    let replaying =
        fake_proxies::impersonating_echo(harness.files.path(), harness.sign_echo_response()).await;

    // These proxies have the wrong certificate, or none.
    let https_endpoint = |address| Endpoint {
        scheme: Scheme::Https,
        ..http_endpoint(address)
    };
    let untrusted_tls = https_endpoint(fake_proxies::forwarding_with_tls(files.path()).await);
    // An authority for targets is not trusted for proxies, and vice versa.
    let target_authority =
        https_endpoint(fake_proxies::forwarding_with_tls(harness.files.path()).await);
    let proxies = harness.files.path().join(PROXY_CERTIFICATES);
    let proxy_authority = http_endpoint(fake_proxies::intercepting(&proxies).await);
    let (without_tls, _) = fake_proxies::stalling(b"HTTP/1.1 400 Bad Request\r\n\r\n").await;
    let without_tls = https_endpoint(without_tls);

    // In SOCKS5 (RFC 1928), the method 0xff means "no acceptable method", and the reply 2 "not allowed".
    let socks = |address: SocketAddr| Endpoint {
        scheme: Scheme::Socks5,
        ..http_endpoint(address)
    };
    let socks_methods = socks(fake_proxies::socks5_responding(&[5, 0xff], &[]).await);
    let socks_refusing = socks(fake_proxies::socks5_responding(&[5, 0], &[5, 2, 0, 1]).await);
    let not_socks = socks(fake_proxies::socks5_responding(b"HTTP/1.1 400 Bad", &[]).await);

    // These health checks or logins do not fit their proxies.
    let mut hashed = proxy_with_url(
        "injecting-hash",
        injecting.clone(),
        "http://target.test/a.js",
    );
    hashed.health_check.expect = Some(Expectations {
        // What `printf hello | sha256sum` says.
        body_sha256: Some(
            "2cf24dba5fb0a30e26e83b2ac5b9e29e1b161e5c1fa7425e73043362938b9824".into(),
        ),
        ..Expectations::default()
    });
    let mut matched = proxy_with_url("injecting-regex", injecting, "http://target.test/a.js");
    matched.health_check.expect = Some(Expectations {
        body_regex: Some("^hello$".into()),
        ..Expectations::default()
    });

    let mut wrong_password = proxy("wrong-password", locked.clone());
    wrong_password.credentials = Some(credentials("n0t-it"));
    let mut wrong_exit = proxy("wrong-exit", elsewhere.clone());
    wrong_exit.health_check.expect = Some(expecting(&elsewhere.host));
    let mut broken = proxy("broken-check", good.clone());
    broken.health_check.expect = Some(expecting("somewhere"));

    for (proxy, reason) in vec![
        (proxy("portal-echo", portal.clone()), "UnexpectedContent"),
        (
            proxy_with_url("portal-page", portal, page),
            "UnexpectedContent",
        ),
        (proxy("no-password", locked.clone()), "ProxyAuthFailed"),
        (
            proxy_with_url("no-password-page", locked, page),
            "ProxyAuthFailed",
        ),
        (wrong_password, "ProxyAuthFailed"),
        (proxy("dead", dead), "ConnectionRefused"),
        (wrong_exit, "WrongExitIP"),
        (broken, "InvalidHealthCheck"),
        (
            proxy("intercepting", intercepting.clone()),
            "TLSIntercepted",
        ),
        (
            proxy_with_url("intercepting-page", intercepting, https),
            "TLSIntercepted",
        ),
        (proxy("closing", closing.clone()), "ConnectAborted"),
        (
            proxy_with_url("closing-page", closing, page),
            "ConnectAborted",
        ),
        (
            proxy_with_url("no-http", no_http, page),
            "UnexpectedContent",
        ),
        (proxy("forbidding", forbidding), "TargetUnreachable"),
        (
            proxy_with_url("redirecting", redirecting, page),
            "UnexpectedStatus",
        ),
        (proxy("page-in-tunnel", page_in_tunnel), "UnexpectedContent"),
        (proxy("closed-tunnel", closed_tunnel), "ConnectAborted"),
        (
            proxy_with_url("endless", endless, page),
            "UnexpectedContent",
        ),
        (hashed, "UnexpectedContent"),
        (matched, "UnexpectedContent"),
        (proxy("own-exit", http_endpoint(own_exit)), "ExitIPIsOwn"),
        (proxy("forging", forging), "UnexpectedContent"),
        (
            proxy("replaying", http_endpoint(replaying)),
            "UnexpectedContent",
        ),
        (proxy("untrusted-tls", untrusted_tls), "ProxyTLSFailed"),
        (
            proxy("target-authority", target_authority),
            "ProxyTLSFailed",
        ),
        (proxy("proxy-authority", proxy_authority), "TLSIntercepted"),
        (proxy("no-tls", without_tls), "ProxyTLSFailed"),
        (proxy("socks-methods", socks_methods), "ProxyAuthFailed"),
        (proxy("socks-refusing", socks_refusing), "TargetUnreachable"),
        (proxy("not-socks", not_socks), "UnexpectedContent"),
        (
            proxy_with_url("unknown-name", good, "https://no-such-name.invalid/"),
            "TargetUnreachable",
        ),
    ] {
        let uid = proxy.uid.clone();
        let verdict = harness.first_verdict(proxy).await;
        assert_eq!(verdict.healthy, Some(false), "{uid}");
        assert_eq!(verdict.reason, reason, "{uid}: {}", verdict.message);
        for password in ["s3cret", "n0t-it"] {
            assert!(!verdict.message.contains(password));
        }
        harness.remove(&uid).await;
    }
}

#[tokio::test]
async fn a_proxy_that_hangs_fails_after_the_timeout() {
    let mut harness = Harness::new().await;
    let (address, mut connections) = fake_proxies::hanging().await;
    harness.add(proxy("hanging", http_endpoint(address))).await;
    harness.clock.advance(Duration::from_secs(1));
    connections.recv().await.expect("a connection");
    until(async || harness.clock.sleepers() == 1).await;
    harness.clock.advance(Duration::from_secs(5));
    harness.next_change().await;
    assert_eq!(
        harness.engine.verdict("hanging").unwrap().reason,
        "ProbeTimedOut"
    );
}

#[tokio::test]
async fn a_port_that_does_not_accept_fails_as_a_connect_timeout() {
    let mut harness = Harness::new().await;
    let socket = TcpSocket::new_v4().unwrap();
    socket
        .bind(SocketAddr::from((Ipv4Addr::LOCALHOST, 0)))
        .unwrap();
    let full = socket.listen(1).unwrap();
    let address = full.local_addr().unwrap();
    // When the kernel's queue is full, a connection gets no answer.
    let mut queue = Vec::new();
    while let Ok(stream) =
        tokio::time::timeout(Duration::from_millis(500), TcpStream::connect(address)).await
    {
        queue.push(stream.unwrap());
    }
    harness.add(proxy("full", http_endpoint(address))).await;
    let Harness {
        clock,
        changes,
        engine,
        ..
    } = &mut harness;
    until(async || {
        clock.advance(Duration::from_secs(1));
        changes.try_recv().is_ok()
    })
    .await;
    assert_eq!(engine.verdict("full").unwrap().reason, "ConnectTimeout");
}

#[tokio::test]
async fn socks5_endpoints_are_probed_with_their_credentials() {
    let mut harness = Harness::new().await;
    let mut endpoint = http_endpoint(fake_proxies::socks5("s3cret").await);
    endpoint.scheme = Scheme::Socks5;
    let mut good = proxy("good", endpoint.clone());
    good.credentials = Some(credentials("s3cret"));
    let verdict = harness.first_verdict(good).await;
    assert_eq!(verdict.healthy, Some(true));
    assert_eq!(verdict.exit_ip, Some(fake_proxies::EXIT_IP.to_string()));
    let mut bad = proxy("bad", endpoint);
    bad.credentials = Some(credentials("wrong"));
    assert_eq!(harness.first_verdict(bad).await.reason, "ProxyAuthFailed");
}

#[tokio::test]
async fn an_https_proxy_with_a_trusted_certificate_is_healthy() {
    let mut harness = Harness::new().await;
    let mut endpoint = http_endpoint(
        fake_proxies::forwarding_with_tls(&harness.files.path().join(PROXY_CERTIFICATES)).await,
    );
    endpoint.scheme = Scheme::Https;
    let verdict = harness.first_verdict(proxy("tls", endpoint)).await;
    assert_eq!(verdict.healthy, Some(true), "{}", verdict.message);
    assert_eq!(verdict.exit_ip, Some(fake_proxies::EXIT_IP.to_string()));
}

#[tokio::test]
#[ignore = "group: main; needs: ipv6"]
async fn an_endpoint_may_be_an_ipv6_address() {
    let mut harness = Harness::new().await;
    let endpoint =
        fake_proxies::forwarding(Some(fake_proxies::EXIT_IP), Ipv6Addr::LOCALHOST.into()).await;
    let verdict = harness
        .first_verdict(proxy("v6", http_endpoint(endpoint)))
        .await;
    assert_eq!(verdict.healthy, Some(true), "{}", verdict.message);
}

#[tokio::test]
async fn the_operators_own_address_is_accepted_as_the_expected_exit_ip() {
    let mut harness = Harness::new().await;
    let endpoint = http_endpoint(fake_proxies::forwarding(None, Ipv4Addr::LOCALHOST.into()).await);
    let mut expected = proxy("expected", endpoint);
    expected.health_check.expect = Some(expecting("127.0.0.1"));
    assert_eq!(harness.first_verdict(expected).await.healthy, Some(true));
}

#[tokio::test]
async fn an_open_port_is_not_enough() {
    let mut harness = Harness::new().await;
    let endpoint = http_endpoint(fake_proxies::responding("").await);
    let verdict = harness.first_verdict(proxy("accepts", endpoint)).await;
    assert_eq!(verdict.healthy, Some(false));
    assert_eq!(verdict.reason, "ConnectAborted");
}

#[tokio::test]
async fn credentials_are_sent_with_connect_and_with_get() {
    let mut harness = Harness::new().await;
    let endpoint = harness
        .create_instance("locked", Some(auth("p@ss:w/rd%")), Behaviour::Normal)
        .await;
    let page = harness.http_target().await;
    for (uid, url) in [("tunnel", None), ("plain", Some(page))] {
        let mut proxy = proxy(uid, endpoint.clone());
        proxy.credentials = Some(credentials("p@ss:w/rd%"));
        proxy.health_check.probes = url.into_iter().collect();
        let verdict = harness.first_verdict(proxy).await;
        assert_eq!(verdict.healthy, Some(true), "{uid}: {}", verdict.message);
    }
}
