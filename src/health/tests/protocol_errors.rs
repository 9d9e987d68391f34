//! Tests the reason that the Healthy condition gets if a proxy violates HTTP, TLS or SOCKS5, or sends without end.

use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use crawl_api::endpoint::{Endpoint, Scheme};
use crawl_api::proxy::Expectations;

use super::{
    CAPACITY, Harness, MonitoredProxy, args, expecting, fake_proxies, http_endpoint, proxy,
    proxy_with_url, until,
};

/// An HTTP proxy gets a plain GET for `PAGE`, and a CONNECT for `HTTPS_PAGE`.
const PAGE: &str = "http://target.test/page";
const HTTPS_PAGE: &str = "https://target.test/";

/// Asserts that each proxy becomes unhealthy. A case has a description, the proxy, and the expected reason.
async fn assert_reasons(cases: Vec<(&str, MonitoredProxy, &str)>) {
    let mut harness = Harness::new().await;
    for (what, proxy, reason) in cases {
        let uid = proxy.uid.clone();
        let verdict = harness.first_verdict(proxy).await;
        assert_eq!(verdict.healthy, Some(false), "{what}: {}", verdict.message);
        assert_eq!(verdict.reason, reason, "{what}: {}", verdict.message);
        harness.remove(&uid).await;
    }
}

#[tokio::test]
async fn invalid_http_is_unexpected_content() {
    let mut cases = Vec::new();
    for (what, response) in [
        ("HTTP/0.9", "<html>welcome</html>"),
        ("another protocol", "ICY 200 OK\r\n\r\n"),
        ("HTTP/2", "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"),
        ("no status", "HTTP/1.1 OK\r\n\r\n"),
        ("a status of two digits", "HTTP/1.1 20 OK\r\n\r\n"),
        ("a NUL", "HTTP/1.1 200 OK\r\nserver: a\0b\r\n\r\n"),
        (
            "a negative length",
            "HTTP/1.1 200 OK\r\ncontent-length: -1\r\n\r\nx",
        ),
        (
            "a length of 2^64",
            "HTTP/1.1 200 OK\r\ncontent-length: 18446744073709551616\r\n\r\nx",
        ),
        (
            "two lengths",
            "HTTP/1.1 200 OK\r\ncontent-length: 1\r\ncontent-length: 2\r\n\r\nxx",
        ),
        (
            "a chunk of no size",
            "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\nzz\r\n",
        ),
        (
            "a chunk of 2^64 bytes",
            "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n10000000000000000\r\n",
        ),
    ] {
        let endpoint = http_endpoint(fake_proxies::responding(response).await);
        cases.push((
            what,
            proxy_with_url("one", endpoint, PAGE),
            "UnexpectedContent",
        ));
    }
    assert_reasons(cases).await;
}

#[tokio::test]
async fn endless_headers_are_unexpected_content() {
    let ok = "HTTP/1.1 200 OK\r\n";
    let mut cases = Vec::new();
    // The proxy sends `first` once, and then repeats `again` without end.
    for (what, first, again) in [
        ("a header name", ok, "x"),
        ("a header value", "HTTP/1.1 200 OK\r\nserver: ", "x"),
        ("headers", ok, "a: b\r\n"),
        ("interim responses", "", "HTTP/1.1 100 Continue\r\n\r\n"),
        (
            "early hints",
            "",
            "HTTP/1.1 103 Early Hints\r\nlink: x\r\n\r\n",
        ),
        (
            "an extension of a chunk",
            "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n1;",
            "x",
        ),
        (
            "trailers",
            "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n0\r\n",
            "a: b\r\n",
        ),
    ] {
        let endpoint = http_endpoint(fake_proxies::flooding(first, again).await);
        let tunnel = proxy_with_url("tunnel", endpoint.clone(), HTTPS_PAGE);
        cases.push((
            what,
            proxy_with_url("page", endpoint, PAGE),
            "UnexpectedContent",
        ));
        // After a CONNECT, chunks are not part of the response (RFC 9110, section 9.3.6), but bytes
        // in the tunnel.
        cases.push((what, tunnel, "UnexpectedContent"));
    }
    assert_reasons(cases).await;
}

/// Bodies are never decompressed, so a small response cannot use much memory.
#[tokio::test]
async fn an_endless_body_is_read_to_the_limit() {
    let mut cases = Vec::new();
    for (what, first) in [
        ("plain", "HTTP/1.1 200 OK\r\n\r\n"),
        (
            "compressed",
            "HTTP/1.1 200 OK\r\ncontent-encoding: gzip\r\n\r\n\x1f\x08",
        ),
        (
            "chunks of a byte",
            "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n",
        ),
    ] {
        let endpoint = fake_proxies::flooding(first, "1\r\nx\r\n").await;
        let mut proxy = proxy_with_url("one", http_endpoint(endpoint), PAGE);
        proxy.health_check.expect = Some(Expectations {
            body_regex: Some("price".into()),
            ..Expectations::default()
        });
        cases.push((what, proxy, "UnexpectedContent"));
    }
    assert_reasons(cases).await;
}

#[tokio::test]
async fn each_failure_of_a_connect_request_has_its_reason() {
    let respond = |response| async move { http_endpoint(fake_proxies::responding(response).await) };
    let switches = respond("HTTP/1.1 101 Switching Protocols\r\nupgrade: x\r\n\r\n").await;
    let redirects = respond("HTTP/1.1 302 Found\r\nlocation: https://target.test/\r\n\r\n").await;
    let unavailable = respond("HTTP/1.1 503 Service Unavailable\r\n\r\n").await;
    let page = http_endpoint(
        fake_proxies::sending_with_connect_response("<html>please log in</html>").await,
    );
    // These bytes are a TLS record with the fatal alert "handshake failure".
    let alert = http_endpoint(
        fake_proxies::sending_with_connect_response("\u{15}\u{3}\u{3}\0\u{2}\u{2}\u{28}").await,
    );
    let cut = http_endpoint(fake_proxies::responding("HTTP/1.1 200 OK\r\n\r\n").await);
    let cases = vec![
        (
            "101",
            proxy_with_url("one", switches, HTTPS_PAGE),
            "TargetUnreachable",
        ),
        // Redirects are not followed, so they cannot form a loop.
        (
            "302",
            proxy_with_url("one", redirects.clone(), HTTPS_PAGE),
            "TargetUnreachable",
        ),
        (
            "302 to a page",
            proxy_with_url("one", redirects, PAGE),
            "UnexpectedStatus",
        ),
        (
            "503",
            proxy_with_url("one", unavailable, HTTPS_PAGE),
            "TargetUnreachable",
        ),
        (
            "a page at once",
            proxy_with_url("one", page, HTTPS_PAGE),
            "UnexpectedContent",
        ),
        (
            "a TLS alert",
            proxy_with_url("one", alert, HTTPS_PAGE),
            "TLSFailed",
        ),
        (
            "the end",
            proxy_with_url("one", cut, HTTPS_PAGE),
            "ConnectAborted",
        ),
    ];
    assert_reasons(cases).await;
}

#[tokio::test]
async fn a_trusted_certificate_of_another_host_is_an_interception() {
    let mut harness = Harness::new().await;
    let endpoint = fake_proxies::intercepting(harness.files.path()).await;
    let verdict = harness
        .first_verdict(proxy_with_url("one", http_endpoint(endpoint), HTTPS_PAGE))
        .await;
    assert_eq!(verdict.reason, "TLSIntercepted", "{}", verdict.message);
}

#[tokio::test]
async fn each_socks5_error_has_its_reason() {
    let mut cases = Vec::new();
    // The bytes are the proxy's answers to the client's greeting and to its request, see RFC 1928.
    for (what, greeting, request, reason) in [
        (
            "SOCKS4",
            b"\x04\0".as_slice(),
            b"".as_slice(),
            "UnexpectedContent",
        ),
        (
            "an authentication method that was not offered",
            b"\x05\x01",
            b"",
            "ProxyAuthFailed",
        ),
        (
            "a password that was not offered",
            b"\x05\x02",
            b"",
            "ProxyAuthFailed",
        ),
        (
            "another version in the second response",
            b"\x05\0",
            b"\x04\0\0\x01",
            "UnexpectedContent",
        ),
        (
            "an unknown address type",
            b"\x05\0",
            b"\x05\0\0\x09",
            "UnexpectedContent",
        ),
        (
            "an incomplete response",
            b"\x05\0",
            b"\x05\0\0\x01\0",
            "ConnectAborted",
        ),
        (
            "an incomplete name",
            b"\x05\0",
            b"\x05\0\0\x03\xffabc",
            "ConnectAborted",
        ),
        (
            "an unknown error code",
            b"\x05\0",
            b"\x05\x63\0\x01",
            "TargetUnreachable",
        ),
        (
            "a page in the tunnel",
            b"\x05\0",
            b"\x05\0\0\x01\0\0\0\0\0\0<html>",
            "UnexpectedContent",
        ),
    ] {
        let endpoint = Endpoint {
            scheme: Scheme::Socks5,
            ..http_endpoint(fake_proxies::socks5_responding(greeting, request).await)
        };
        cases.push((what, proxy("one", endpoint), reason));
    }
    assert_reasons(cases).await;
}

#[tokio::test]
async fn a_proxy_that_stops_in_the_middle_of_a_response_times_out() {
    for (what, scheme, bytes, url) in [
        ("a status", Scheme::Http, b"HTTP/1.1 2".as_slice(), PAGE),
        (
            "a header",
            Scheme::Http,
            b"HTTP/1.1 200 OK\r\nserver:",
            PAGE,
        ),
        (
            "a body",
            Scheme::Http,
            b"HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nx",
            PAGE,
        ),
        (
            "a tunnel",
            Scheme::Http,
            b"HTTP/1.1 200 OK\r\n\r\n",
            HTTPS_PAGE,
        ),
        ("TLS", Scheme::Https, b"\x16\x03\x03", PAGE),
        ("a SOCKS5 greeting", Scheme::Socks5, b"\x05", PAGE),
        (
            "a SOCKS5 response",
            Scheme::Socks5,
            b"\x05\0\x05\0\0\x01",
            PAGE,
        ),
    ] {
        let mut harness = Harness::new().await;
        let (address, mut connections) = fake_proxies::stalling(bytes).await;
        let endpoint = Endpoint {
            scheme,
            ..http_endpoint(address)
        };
        harness.add(proxy_with_url("one", endpoint, url)).await;
        harness.clock.advance(Duration::from_secs(1));
        connections.recv().await.expect("a connection");
        until(async || harness.clock.sleepers() == 1).await;
        harness.clock.advance(Duration::from_secs(5));
        harness.next_change().await;
        let verdict = harness.engine.verdict("one").unwrap();
        assert_eq!(
            verdict.reason, "ProbeTimedOut",
            "{what}: {}",
            verdict.message
        );
    }
}

#[tokio::test]
#[ignore = "group: main; needs: ipv6"]
async fn an_exit_ip_may_be_an_ipv6_address() {
    let localhost = IpAddr::from(Ipv6Addr::LOCALHOST);
    let mut harness = Harness::with_echo_at(localhost, CAPACITY, args()).await;
    let endpoint = http_endpoint(fake_proxies::forwarding(None, localhost).await);
    let mut expected = proxy("expected", endpoint.clone());
    // Another notation of the address that the echo server reports.
    expected.health_check.expect = Some(expecting("0:0:0:0:0:0:0:1"));
    let verdict = harness.first_verdict(expected).await;
    assert_eq!(verdict.healthy, Some(true), "{}", verdict.message);
    assert_eq!(verdict.exit_ip.as_deref(), Some("::1"));
    let mut elsewhere = proxy("elsewhere", endpoint);
    elsewhere.health_check.expect = Some(expecting("2001:db8::1"));
    assert_eq!(harness.first_verdict(elsewhere).await.reason, "WrongExitIP");
}
