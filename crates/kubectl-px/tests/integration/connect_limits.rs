//! Tests which requests, connections and flags `kubectl px connect` refuses. The forwarder has one
//! port that demands a user name and one that does not, and `ACCOUNT` is a valid login header. The
//! password `hunter2` must never appear in a response.

use nix::sys::signal::Signal;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

use crate::fake_lease_api::{Behaviour, FakeLeaseApi};
use crate::scripted_proxy::{ACCOUNT, Forwarder, ask, assert_status, connect, ping, read_bytes};

#[tokio::test]
async fn bad_requests_get_their_reason_and_take_no_lease() {
    let forwarder = Forwarder::start("http", &[]).await;
    let login = |encoded: &str| {
        connect(
            "a.example:443",
            &format!("Proxy-Authorization: {encoded}\r\n"),
        )
    };
    let get = |url: &str| format!("GET {url} HTTP/1.1\r\n{ACCOUNT}\r\n");
    for (request, status) in [
        (connect("a.example:443", ""), "407 UserNameRequired"),
        (
            "GET http://a.example/ HTTP/1.1\r\n\r\n".to_owned(),
            "407 UserNameRequired",
        ),
        // account=a:hunter2
        (
            login("Basic YWNjb3VudD1hOmh1bnRlcjI="),
            "400 InvalidUserName",
        ),
        // site=a:1,session=b:x
        (
            login("Basic c2l0ZT1hOjEsc2Vzc2lvbj1iOng="),
            "400 InvalidUserName",
        ),
        (login("Bearer hunter2"), "400 InvalidUserName"),
        (connect("a.example", ACCOUNT), "400 InvalidRequest"),
        (
            connect("u:hunter2@a.example:443", ACCOUNT),
            "400 InvalidRequest",
        ),
        (get("http://u:hunter2@a.example/"), "400 InvalidRequest"),
        (get("https://a.example/"), "400 InvalidRequest"),
        (get("http://px.invalid/report"), "400 InvalidRequest"),
        (get("/"), "400 NotAProxyRequest"),
        // The start of a TLS handshake.
        ("\x16\x03\x01".to_owned(), "400 InvalidRequest"),
        (login(&"x".repeat(70_000)), "431 HeadersTooLarge"),
        (
            connect("a.example:443", &"A: b\r\n".repeat(101)),
            "431 HeadersTooLarge",
        ),
    ] {
        let (head, _) = ask(forwarder.with_auth, &request).await;
        assert_status(&head, status);
        assert!(
            head.contains("\r\nProxy-Status: kubectl-px; error="),
            "{head}"
        );
        assert!(!head.contains("hunter2"), "{head}");
        assert_eq!(
            head.contains("\r\nProxy-Authenticate: Basic "),
            status.starts_with("407")
        );
    }
    // A SOCKS5 client offers only the method without a login. 0xff refuses it, and 0 accepts it.
    for (address, answer) in [
        (forwarder.with_auth, [5, 0xff]),
        (forwarder.without_auth, [5, 0]),
    ] {
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(&[5, 1, 0]).await.unwrap();
        assert_eq!(read_bytes(&mut stream, 2).await, answer);
    }
    assert!(forwarder.fake.api.lock().creates.is_empty());
    let stderr = forwarder.stop(Signal::SIGTERM).await.stderr;
    assert_eq!(stderr.matches("InvalidUserName").count(), 1, "{stderr}");
}

#[tokio::test]
async fn a_handshake_that_is_too_slow_ends() {
    let forwarder = Forwarder::start("http", &["--handshake-timeout=1s"]).await;
    let (head, _) = ask(forwarder.with_auth, "CONNECT a.example:443 HTTP/1.1\r\n").await;
    assert_status(&head, "408 HandshakeTimeout");
}

#[tokio::test]
async fn further_connections_and_sessions_are_refused_and_open_tunnels_go_on() {
    for (flag, status) in [
        ("--max-connections=1", "503 TooManyConnections"),
        ("--max-sessions=1", "503 TooManySessions"),
    ] {
        let forwarder = Forwarder::start("http", &[flag, "--session=other"]).await;
        let (_, open) = ask(forwarder.with_auth, &connect("a.example:443", ACCOUNT)).await;
        let (head, _) = ask(forwarder.without_auth, &connect("a.example:443", "")).await;
        assert_status(&head, status);
        assert!(head.contains("\r\nRetry-After: "), "{head}");
        let address = forwarder.with_auth.to_string();
        let checked = forwarder
            .fake
            .px(&["connect", "--check", "--listen", &address])
            .await;
        assert_eq!(checked.code, Some(0), "{}", checked.stderr);
        assert_eq!(ping(open).await, "pingbye");
    }
}

#[tokio::test]
async fn wrong_flags_are_refused_at_the_start() {
    let fake = FakeLeaseApi::start(Behaviour::default()).await;
    for (flags, problem) in [
        (
            &["--listen=0.0.0.0:0"][..],
            "--listen: 0.0.0.0:0 is not a loopback address",
        ),
        (
            &["--listen=127.0.0.1:0", "--listen-without-auth=[::]:0"],
            "is not a loopback address",
        ),
        (&["--listen=3128"], "write an address and a port"),
        (&["--pool=a b"], "must be NAME or NAMESPACE/NAME"),
        (&["--site=a b"], "--site or PX_SITE must be a host"),
        (&["--session-policy=always"], "preferred, required"),
        (&["--metrics-listen=9128"], "write an address and a port"),
        (&["--max-connections=0"], "a number from 1"),
        (&["--proxy-ca-file=/dev/null"], "no certificate"),
    ] {
        let done = fake.px(&[&["connect"], flags].concat()).await;
        assert_eq!((done.code, &*done.stdout), (Some(1), ""));
        assert!(done.stderr.contains(problem), "{}", done.stderr);
    }
}

#[tokio::test]
async fn the_check_fails_for_another_server_and_for_a_closed_port() {
    let fake = FakeLeaseApi::start(Behaviour::default()).await;
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let other = listener.local_addr().unwrap();
    tokio::spawn(async move { axum::serve(listener, axum::Router::new()).await });
    let closed = tokio::net::TcpSocket::new_v4().unwrap();
    closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    for (address, problem) in [
        (other, "another program"),
        (closed.local_addr().unwrap(), "refused"),
    ] {
        let done = fake
            .px(&["connect", "--check", "--listen", &address.to_string()])
            .await;
        assert_eq!(done.code, Some(1));
        assert!(done.stderr.contains(problem), "{}", done.stderr);
    }
}
