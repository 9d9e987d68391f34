//! Handshakes with a scripted proxy. The tests of the health engine add TLS and real proxy servers.

use std::sync::Arc;

use crawl_api::endpoint::Scheme;
use http::StatusCode;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex, join, sink};
use tokio::net::TcpListener;
use tokio_rustls::rustls::{ClientConfig, RootCertStore, crypto};

use super::*;

pub(crate) fn seeded() -> ProptestConfig {
    ProptestConfig {
        rng_seed: RngSeed::Fixed(1),
        ..ProptestConfig::default()
    }
}

fn tls() -> TlsConnector {
    let provider = Arc::new(crypto::aws_lc_rs::default_provider());
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(RootCertStore::empty())
        .with_no_client_auth();
    Arc::new(config).into()
}

fn endpoint(scheme: Scheme, port: u16) -> Endpoint {
    let host = "127.0.0.1".into();
    Endpoint { scheme, host, port }
}

/// The example of RFC 7617.
fn aladdin() -> Credentials {
    Credentials {
        username: "Aladdin".into(),
        password: "open sesame".into(),
    }
}

/// Opens a tunnel through an in-memory proxy that sends `response` in pieces of `piece` bytes. Returns the bytes that follow the
/// handshake, or the error of the handshake.
#[expect(clippy::unwrap_in_result, reason = "only the handshake may fail")]
fn read_tunnel(scheme: Scheme, response: &[u8], piece: usize) -> Result<Vec<u8>, Error> {
    let (ours, mut theirs) = duplex(piece);
    let response = response.to_vec();
    let runtime = tokio::runtime::Builder::new_current_thread().build();
    runtime.unwrap().block_on(async {
        tokio::spawn(async move { theirs.write_all(&response).await });
        let stream = join(ours, sink());
        let mut tunnel = Connection::start(stream, &endpoint(scheme, 1), &tls()).await?;
        let target = Target::new("example.com", 443).unwrap();
        tunnel.open_tunnel(&target, Some(&aladdin())).await?;
        let mut bytes = Vec::new();
        tunnel.read_to_end(&mut bytes).await.unwrap();
        Ok(bytes)
    })
}

#[tokio::test]
async fn a_half_closed_tunnel_still_receives() {
    let http_request = b"CONNECT [2001:db8::1]:443 HTTP/1.1\r\nHost: [2001:db8::1]:443\r\n\
        User-Agent: proxy-operator\r\nProxy-Authorization: Basic QWxhZGRpbjpvcGVuIHNlc2FtZQ==\r\n\r\nping";
    // The greeting, the login, the CONNECT to example.com:443, and the payload.
    let socks_request =
        b"\x05\x02\0\x02\x01\x07Aladdin\x0bopen sesame\x05\x01\0\x03\x0bexample.com\x01\xbbping";
    for (scheme, host, request, response) in [
        (
            Scheme::Http,
            "2001:db8::1",
            &http_request[..],
            &b"HTTP/1.1 200 OK\r\n\r\n"[..],
        ),
        (
            Scheme::Socks5,
            "Example.com",
            socks_request,
            b"\x05\x02\x01\0\x05\0\0\x01\0\0\0\0\0\0",
        ),
    ] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let proxy = endpoint(scheme, listener.local_addr().unwrap().port());
        let server = tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            stream.write_all(response).await.unwrap();
            let mut received = Vec::new();
            stream.read_to_end(&mut received).await.unwrap();
            stream.write_all(b"pong").await.unwrap();
            received
        });
        let dialer = Dialer::new(tls());
        let target = Target::new(host, 443).unwrap();
        let mut tunnel = dialer
            .tunnel(&proxy, Some(&aladdin()), &target)
            .await
            .unwrap();
        tunnel.write_all(b"ping").await.unwrap();
        tunnel.shutdown().await.unwrap();
        let mut answer = String::new();
        tunnel.read_to_string(&mut answer).await.unwrap();
        assert_eq!(answer, "pong");
        assert_eq!(server.await.unwrap(), request);
    }
}

#[test]
fn errors_tell_what_is_to_blame() {
    // These interim responses add up to more than `MAX_HEAD_BYTES`.
    let endless = "HTTP/1.1 100 Continue\r\n\r\n".repeat(3000) + "HTTP/1.1 200 OK\r\n\r\n";
    for (scheme, response, fault) in [
        (Scheme::Http, &b""[..], Fault::Proxy),
        (Scheme::Http, b"SSH-2.0-OpenSSH_9.2", Fault::Proxy),
        (Scheme::Http, endless.as_bytes(), Fault::Proxy),
        (
            Scheme::Https,
            b"HTTP/1.1 400 Bad Request\r\n\r\n",
            Fault::Proxy,
        ),
        (
            Scheme::Http,
            b"HTTP/1.0 407 open sesame\r\n\r\n",
            Fault::Credentials,
        ),
        (
            Scheme::Http,
            b"HTTP/1.1 403 open sesame\r\n\r\n",
            Fault::Target,
        ),
        // A wrong version, no acceptable method, a refused password, and an unreachable host.
        (Scheme::Socks5, b"\x04\0", Fault::Proxy),
        (Scheme::Socks5, b"\x05\xff", Fault::Credentials),
        (Scheme::Socks5, b"\x05\x02\x01\x01", Fault::Credentials),
        (Scheme::Socks5, b"\x05\0\x05\x04\0\x01", Fault::Target),
    ] {
        let error = read_tunnel(scheme, response, 4096).unwrap_err();
        assert_eq!(error.fault(), fault, "{error}");
        assert!(!format!("{error} {error:?}").contains("sesame"));
    }
    let refused = read_tunnel(Scheme::Http, b"HTTP/1.1 502\r\n\r\n", 1);
    assert!(matches!(
        refused,
        Err(Error::TargetRefused(TunnelRefusal::Http(
            StatusCode::BAD_GATEWAY
        )))
    ));
}

#[test]
fn a_refusal_quotes_the_status_line_and_the_error_headers() {
    for (head, answer) in [
        ("407 TRAFFIC_EXHAUSTED", "407 TRAFFIC_EXHAUSTED"),
        ("407", "407 Proxy Authentication Required"),
        ("466", "466"),
        (
            "402 Payment Required\r\nReferrer-Policy: origin\r\nX-Webshare-Reason: bandwidthlimit",
            "402 Payment Required (x-webshare-reason: bandwidthlimit)",
        ),
        (
            "502 Bad Gateway\r\nx-brd-err-code: client_10100\r\nProxy-Status: brd; error=\"x\"",
            "502 Bad Gateway (x-brd-err-code: client_10100, proxy-status: brd; error=\"x\")",
        ),
        (
            "503 No\r\nX-Squid-Error: a\tb%1b[2J\u{9b}\u{202e}",
            "503 No (x-squid-error: a\\tb\\u{1b}[2J\\u{9b}\\u{202e})",
        ),
    ] {
        let response = format!("HTTP/1.1 {head}\r\n\r\n");
        let error = read_tunnel(Scheme::Http, response.as_bytes(), 7).unwrap_err();
        assert_eq!(error.to_string(), format!("the proxy answers {answer}"));
        assert_eq!(error.status().unwrap().as_str(), &head[..3]);
    }
}

#[test]
fn a_quotation_has_no_form_of_the_password() {
    let quote = |password: &str, reason: &str| {
        let credentials = Credentials {
            password: password.into(),
            ..aladdin()
        };
        let headers = http::HeaderMap::new();
        quote_answer(
            StatusCode::FORBIDDEN,
            reason.as_bytes(),
            &headers,
            Some(&credentials),
        )
    };
    // `echo` is the password as a proxy might repeat it: plain, URL-encoded, in Base64 with or without the user name, or escaped.
    for (password, echo) in [
        ("open sesame", "open sesame"),
        ("open sesame", "open+sesame"),
        ("open sesame", "%6fpen%20sesa%6De"),
        ("open sesame", "QWxhZGRpbjpvcGVuIHNlc2FtZQ"),
        ("open sesame", "b3BlbiBzZXNhbWU"),
        ("50%41ü", "50%41ü"),
        ("50%41ü", "50%2541%C3%BC"),
        ("a\"b\\c", "a\\\"b\\\\c"),
    ] {
        assert_eq!(quote(password, &format!("bad {echo}!")), "403 bad ***!");
    }
    assert_eq!(quote("", "no password"), "403 no password");
    // Shortening the text to 160 characters must not leave the start of the password, `o`, behind.
    for length in 140..170 {
        let text = quote(
            "open sesame",
            &("ü".repeat(length) + &"open sesame".repeat(9)),
        );
        assert!(text.chars().count() <= 160, "{text}");
        assert!(!text.contains('o'), "{text}");
    }
}

#[test]
fn hosts_that_could_change_a_request_are_refused() {
    let long = "a".repeat(256);
    for host in [
        "",
        "a b",
        "a\r\nX: y",
        "a\0",
        "a/b",
        "u:p@a",
        "a:80",
        "a%0d",
        "a#",
        "a?",
        "a\\b",
        "[a]",
        "[::1",
        "[1.2.3.4]",
        "fe80::1%eth0",
        "bücher.example",
        &long,
    ] {
        assert_eq!(Target::new(host, 80), Err(InvalidHost), "{host:?}");
    }
}

proptest! {
    #![proptest_config(seeded())]

    #[test]
    fn bytes_after_the_handshake_are_kept(
        (scheme, head) in prop::sample::select(vec![
            (Scheme::Http, &b"HTTP/1.0 200 Connection established\n\n"[..]),
            (Scheme::Http, b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 204 \r\nContent-Length: 5\r\n\r\n"),
            (Scheme::Socks5, b"\x05\0\x05\0\0\x03\x02ab\0\0"),
        ]),
        payload in prop::collection::vec(any::<u8>(), 0..1000),
        piece in prop_oneof![1..8_usize, 8..2000_usize],
    ) {
        let read = read_tunnel(scheme, &[head, &payload].concat(), piece);
        prop_assert_eq!(read.unwrap(), payload);
    }

    #[test]
    fn an_accepted_host_is_the_same_for_another_parser(host in "[a-cA-C0-2.:@/%,_ \\[\\]\r\n]{0,6}") {
        if let Ok(target) = Target::new(&host, 8080) {
            let parsed: http::uri::Authority = target.to_string().parse().unwrap();
            prop_assert_eq!(parsed.port_u16(), Some(8080));
            prop_assert_eq!(Target::new(parsed.host(), 8080), Ok(target));
        }
    }
}
