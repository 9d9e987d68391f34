//! Tests the mock cloud's proxies that check a login for each lease, as `docs/reference/logins.md`
//! describes them.
//!
//! A *binding* is one assignment of a proxy to a lease, and has a rising number, its *token*. Its
//! login is signed with the machine's key. The operator has logins of its own for its probes, and
//! sends the machine signed *lists* that say which bindings are still live.

use std::{fmt::Write, net::SocketAddr, sync::Arc, time::Duration};

use aws_lc_rs::hmac;
use base64::{Engine as _, engine::general_purpose::STANDARD};
use mock_cloud::{
    Config, Running,
    faults::Behaviour,
    model::{CreateInstance, ErrorCode, LeaseKey},
};
use runtime_kit::SteppedClock;
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::timeout,
};

use crate::common::{
    DEADLINE, ZONE, connect, echo_target, exchange, read_head, request, running, start, target,
    wait_for, with_auth, without_delays,
};

const KEY: &str = "0123456789abcdef0123456789abcdef";
/// The uid of the `Proxy` object that the machine belongs to.
const UID: &str = "uid-1";
const SHOP: &str = "www.shop.localhost";

struct Login {
    username: String,
    password: String,
}

impl Login {
    /// Builds a login from a signature, whose first 12 digits end the user name, and whose next 32
    /// are the password. `first` begins the user name, and is a token or the word `probe`.
    fn new(first: &str, uid: &str, signature: &str) -> Self {
        Self {
            username: format!("{first}.{uid}.{}", &signature[..12]),
            password: signature[12..44].to_owned(),
        }
    }

    fn binding(uid: &str, token: u64) -> Self {
        let token = token.to_string();
        Self::new(&token, uid, &sign(&["binding", uid, &token]))
    }

    fn probe(host: &str) -> Self {
        Self::new("probe", UID, &sign(&["probe", UID, host]))
    }

    fn header(&self) -> String {
        let encoded = STANDARD.encode(format!("{}:{}", self.username, self.password));
        format!("Proxy-Authorization: Basic {encoded}\r\n")
    }
}

fn sign(parts: &[&str]) -> String {
    let key = hmac::Key::new(hmac::HMAC_SHA256, KEY.as_bytes());
    let mut digits = String::new();
    for byte in hmac::sign(&key, parts.join("\n").as_bytes()).as_ref() {
        write!(digits, "{byte:02x}").unwrap();
    }
    digits
}

fn with_key(key: &str) -> CreateInstance {
    CreateInstance {
        lease_key: Some(LeaseKey(key.to_owned())),
        ..request("one")
    }
}

/// A cloud without delays, whose proxies reach a test server under the name [`SHOP`].
async fn config() -> Config {
    Config {
        connect_to: vec![(SHOP.to_owned(), target().await)],
        ..without_delays()
    }
}

/// Starts a cloud with one machine, and returns the address of its proxy. The white space around
/// its key must not matter.
async fn machine(config: Config) -> (Running, SocketAddr) {
    let cloud = start(config).await;
    let (_, proxy) = running(&cloud.client(), &with_key(&format!(" {KEY}\n"))).await;
    (cloud, proxy)
}

/// A list in which the bindings up to `last_token` have ended, except those in `live`. A newer list
/// has a higher `serial`.
fn list(serial: u64, last_token: u64, live: &[u64]) -> Value {
    json!({"proxyUID": UID, "serial": serial, "bindings": {"lastToken": last_token, "liveTokens": live}})
}

/// The status code in the first line of an HTTP response.
fn status(answer: &str) -> u16 {
    answer[9..12].parse().unwrap()
}

async fn put(proxy: SocketAddr, login: &Login, body: &str) -> String {
    let request = format!(
        "PUT http://logins.invalid/list HTTP/1.1\r\n{}Content-Length: {}\r\nConnection: close\r\n\r\n{body}",
        login.header(),
        body.len()
    );
    exchange(proxy, &request).await
}

fn signed(rest: &str) -> String {
    format!("{}\n{rest}", sign(&["list", rest]))
}

/// Sends a list, and returns the serial that the machine has afterwards.
async fn send_list(proxy: SocketAddr, list: &Value) -> u64 {
    let login = Login::probe("logins.invalid");
    let answer = put(proxy, &login, &signed(&list.to_string())).await;
    assert_eq!(status(&answer), 200, "{answer}");
    let (_, body) = answer.split_once("\r\n\r\n").unwrap();
    let (serial, signature) = body.split_once(' ').unwrap();
    assert_eq!(signature, sign(&["serial", serial]));
    serial.parse().unwrap()
}

async fn open_tunnel(proxy: SocketAddr, login: &Login, host: &str) -> (u16, TcpStream) {
    let mut stream = connect(proxy).await;
    let head = format!("CONNECT {host}:443 HTTP/1.1\r\n{}\r\n", login.header());
    stream.write_all(head.as_bytes()).await.unwrap();
    (status(&read_head(&mut stream).await), stream)
}

/// Opens a tunnel with SOCKS5. Returns `None` if the proxy refuses the login or the host.
async fn open_socks5(proxy: SocketAddr, login: &Login, host: &str) -> Option<TcpStream> {
    let text = |text: &str| [&[u8::try_from(text.len()).unwrap()], text.as_bytes()].concat();
    // The three messages of RFC 1928 and 1929 offer a password, send it, and ask for port 443 of
    // the host.
    let greeting = vec![5, 1, 2];
    let password = [vec![1], text(&login.username), text(&login.password)].concat();
    let request = [vec![5, 1, 0, 3], text(host), vec![1, 187]].concat();
    let mut stream = connect(proxy).await;
    // Each row has a message, the length of its answer, and the second byte that the answer has on
    // success.
    for (message, length, success) in [(greeting, 2, 2), (password, 2, 0), (request, 10, 0)] {
        stream.write_all(&message).await.unwrap();
        let mut answer = vec![0; length];
        stream.read_exact(&mut answer).await.unwrap();
        if answer[1] != success {
            return None;
        }
    }
    Some(stream)
}

/// Returns the status of a page, and checks that CONNECT and SOCKS5 agree with it.
async fn status_for(proxy: SocketAddr, login: &Login, host: &str) -> u16 {
    let header = login.header();
    let get = format!("GET http://{host}/ HTTP/1.1\r\n{header}Connection: close\r\n\r\n");
    let page = status(&exchange(proxy, &get).await);
    let (tunnel_status, _) = open_tunnel(proxy, login, host).await;
    assert_eq!(tunnel_status, page);
    assert_eq!(open_socks5(proxy, login, host).await.is_some(), page == 200);
    page
}

async fn status_for_token(proxy: SocketAddr, token: u64) -> u16 {
    status_for(proxy, &Login::binding(UID, token), SHOP).await
}

#[tokio::test]
async fn only_a_signed_login_works_and_that_of_a_probe_only_for_its_host() {
    let (cloud, proxy) = machine(config().await).await;
    assert_eq!(status_for_token(proxy, 1).await, 200);
    let get = format!("GET http://{SHOP}/ HTTP/1.1\r\nConnection: close\r\n\r\n");
    assert_eq!(status(&exchange(proxy, &get).await), 407);
    let mixed = Login {
        password: Login::binding(UID, 2).password,
        ..Login::binding(UID, 1)
    };
    assert_eq!(status_for(proxy, &mixed, SHOP).await, 407);
    let probe = Login::probe(SHOP);
    assert_eq!(status_for(proxy, &probe, &SHOP.to_uppercase()).await, 200);
    assert_eq!(status_for(proxy, &probe, "shop.localhost").await, 407);
    cloud.stop().await;
}

#[tokio::test]
async fn the_newest_list_decides_which_bindings_have_ended() {
    let (cloud, proxy) = machine(config().await).await;
    // Of the bindings 1 to 3, only 2 is live. The next two lists are ignored, because their serials
    // are not higher.
    assert_eq!(send_list(proxy, &list(10, 3, &[2])).await, 10);
    assert_eq!(send_list(proxy, &list(10, 3, &[3])).await, 10);
    assert_eq!(send_list(proxy, &list(9, 3, &[3])).await, 10);
    // A newer list that says nothing about bindings keeps them. Binding 4 is newer than all lists,
    // so it is live.
    let without_bindings = json!({"proxyUID": UID, "serial": 11, "unknown": true});
    assert_eq!(send_list(proxy, &without_bindings).await, 11);
    for (token, expected) in [(1, 407), (2, 200), (3, 407), (4, 200)] {
        assert_eq!(status_for_token(proxy, token).await, expected, "{token}");
    }

    // When the machine passes to another Proxy object, all logins of the first one end.
    send_list(proxy, &json!({"proxyUID": "uid-2", "serial": 12})).await;
    assert_eq!(status_for_token(proxy, 4).await, 407);
    assert_eq!(
        status_for(proxy, &Login::binding("uid-2", 1), SHOP).await,
        200
    );
    cloud.stop().await;
}

#[tokio::test]
async fn target_lists_apply_to_bindings_but_not_to_probes() {
    let (cloud, proxy) = machine(config().await).await;
    for (serial, field, entry, expected) in [
        (1, "deniedTargets", "shop.localhost", 403),
        (2, "deniedTargets", "hop.localhost", 200),
        (3, "allowedTargets", "shop.localhost", 200),
        (4, "allowedTargets", "news.localhost", 403),
        (5, "deniedTargets", SHOP, 403),
    ] {
        let mut list = list(serial, 2, &[2]);
        list[field] = json!([entry]);
        send_list(proxy, &list).await;
        assert_eq!(status_for_token(proxy, 2).await, expected, "{list}");
        assert_eq!(status_for_token(proxy, 1).await, 407);
        assert_eq!(status_for(proxy, &Login::probe(SHOP), SHOP).await, 200);
    }
    let other_spelling = "WWW.Shop.localhost.";
    assert_eq!(
        status_for(proxy, &Login::binding(UID, 2), other_spelling).await,
        403
    );
    cloud.stop().await;
}

#[tokio::test]
async fn a_bad_list_is_refused_and_changes_nothing() {
    let (cloud, proxy) = machine(config().await).await;
    let probe = Login::probe("logins.invalid");
    let good = signed(&list(1, 1, &[]).to_string());
    for (login, body, expected) in [
        // The rows have a wrong signature, missing fields, a body that is too large, the login of a
        // probe for another host, and the login of a lease.
        (&probe, format!("{good} "), 403),
        (&probe, signed("{}"), 400),
        (&probe, " ".repeat(256 * 1024 + 1), 413),
        (&Login::probe(SHOP), good.clone(), 407),
        (&Login::binding(UID, 1), good.clone(), 403),
    ] {
        assert_eq!(status(&put(proxy, login, &body).await), expected);
    }
    assert_eq!(status_for_token(proxy, 1).await, 200);
    cloud.stop().await;
}

#[tokio::test]
async fn the_list_survives_a_change_of_behaviour_and_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    let config = Config {
        directory: Some(directory.path().to_owned()),
        ..config().await
    };
    let (cloud, proxy) = machine(config.clone()).await;
    send_list(proxy, &list(10, 2, &[2])).await;
    for behaviour in [Behaviour::Dead, Behaviour::Normal] {
        let client = cloud.client();
        client.set_behaviour(ZONE, "one", &behaviour).await.unwrap();
    }
    assert_eq!(status_for_token(proxy, 1).await, 407);
    send_list(proxy, &list(11, 3, &[3])).await;
    cloud.stop().await;

    let cloud = start(config).await;
    cloud.client().get(ZONE, "one").await.unwrap();
    assert_eq!(status_for_token(proxy, 2).await, 407);
    assert_eq!(status_for_token(proxy, 3).await, 200);
    assert_eq!(send_list(proxy, &list(1, 0, &[])).await, 11);
    cloud.stop().await;
}

#[tokio::test]
async fn a_tunnel_is_closed_15_minutes_after_its_binding_has_ended() {
    let clock = Arc::new(SteppedClock::new(jiff::Timestamp::UNIX_EPOCH));
    let config = Config {
        connect_to: vec![(SHOP.to_owned(), echo_target().await)],
        ..without_delays()
    };
    let any = SocketAddr::from(([127, 0, 0, 1], 0));
    let cloud = mock_cloud::start(config, any, clock.clone()).await.unwrap();
    let (_, proxy) = running(&cloud.client(), &with_key(KEY)).await;
    let ended = Login::binding(UID, 1);
    let (_, finishing) = open_tunnel(proxy, &ended, SHOP).await;
    let (_, staying) = open_tunnel(proxy, &ended, SHOP).await;
    let staying_socks5 = open_socks5(proxy, &ended, SHOP).await.unwrap();
    let (_, live) = open_tunnel(proxy, &Login::binding(UID, 2), SHOP).await;
    let read_rest = async |mut stream: TcpStream| {
        let mut rest = String::new();
        let read = timeout(DEADLINE, stream.read_to_string(&mut rest));
        read.await.unwrap().unwrap();
        rest
    };
    let finish = async |mut stream: TcpStream| {
        stream.shutdown().await.unwrap();
        assert_eq!(read_rest(stream).await, " and good bye");
    };

    send_list(proxy, &list(1, 2, &[2])).await;
    // The three tunnels of the ended binding each begin to wait.
    wait_for(async || (clock.sleepers() == 3).then_some(())).await;
    clock.advance(Duration::from_secs(15 * 60 - 1));
    finish(finishing).await;
    clock.advance(Duration::from_secs(1));
    assert_eq!(read_rest(staying).await, "");
    assert_eq!(read_rest(staying_socks5).await, "");
    finish(live).await;
    cloud.stop().await;
}

#[tokio::test]
async fn a_short_key_and_a_key_beside_a_password_are_refused() {
    let cloud = start(without_delays()).await;
    let both = CreateInstance {
        auth: with_auth("one").auth,
        ..with_key(KEY)
    };
    for request in [both, with_key(&format!("{}\n", &KEY[1..]))] {
        let error = cloud.client().create(ZONE, &request).await.unwrap_err();
        assert_eq!(error.code(), Some(ErrorCode::Invalid));
        let shown = format!("{error:?} {request:?}");
        assert!(shown.contains("leaseKey"), "{shown}");
        assert!(!shown.contains(&KEY[1..]), "{shown}");
    }
    cloud.stop().await;
}
