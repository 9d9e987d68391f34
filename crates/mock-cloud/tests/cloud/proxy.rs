//! Tests the proxies that run on the mock cloud's instances: plain HTTP, CONNECT and SOCKS5, their
//! exit IPs and logins, and injected faults.

use std::{collections::HashSet, net::SocketAddr, time::Duration};

use crate::common::{
    DEADLINE, ZONE, connect, echo_target, exchange, read_head, request, running, start, target,
    tunnel, with_auth, without_delays,
};
use mock_cloud::{Config, faults::Behaviour, model::CreateInstance};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::timeout,
};

/// A request for a proxy, with further header lines. Its `Host` differs from the URL, which is the
/// one that counts.
fn get(target: SocketAddr, headers: &str) -> String {
    format!(
        "GET http://{target}/path?q=1 HTTP/1.1\r\nHost: other\r\n{headers}Connection: close\r\n\r\n"
    )
}

#[tokio::test]
async fn a_forwarded_request_has_the_instances_exit_ip() {
    let cloud = start(without_delays()).await;
    let (instance, proxy) = running(&cloud.client(), &request("one")).await;
    let target = target().await;
    let answer = exchange(
        proxy,
        &get(target, "X-Mine: 1\r\nProxy-Connection: keep-alive\r\n"),
    )
    .await;
    let (_, body) = answer.split_once("\r\n\r\n").unwrap();
    let (exit, head) = body.split_once('\n').unwrap();
    assert_eq!(exit, instance.ip.unwrap().to_string());
    assert!(head.starts_with("GET /path?q=1 HTTP/1.1\r\n"), "{head}");
    let head = head.to_ascii_lowercase();
    assert!(
        head.contains(&format!("host: {target}\r\n")),
        "the URL's host counts: {head}"
    );
    assert!(head.contains("x-mine: 1"), "{head}");
    assert!(!head.contains("proxy-connection"), "{head}");
    cloud.stop().await;
}

#[tokio::test]
async fn a_listed_host_is_reached_at_its_address() {
    let config = Config {
        connect_to: vec![("shop.localhost".to_owned(), target().await)],
        ..without_delays()
    };
    let cloud = start(config).await;
    let (instance, proxy) = running(&cloud.client(), &request("one")).await;
    let get = "GET http://Shop.localhost/ HTTP/1.1\r\nConnection: close\r\n\r\n";
    let answer = exchange(proxy, get).await.to_ascii_lowercase();
    let exit = instance.ip.unwrap();
    assert!(answer.contains(&format!("\n{exit}\n")), "{answer}");
    assert!(answer.contains("host: shop.localhost\r\n"), "{answer}");
    cloud.stop().await;
}

#[tokio::test]
async fn a_tunnel_has_the_instances_exit_ip_and_forwards_half_closes() {
    let cloud = start(without_delays()).await;
    let (instance, proxy) = running(&cloud.client(), &request("one")).await;
    let mut stream = tunnel(proxy, target().await).await;
    stream.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    assert!(
        answer.contains(&instance.ip.unwrap().to_string()),
        "{answer}"
    );

    let mut stream = tunnel(proxy, echo_target().await).await;
    stream.write_all(b"hello").await.unwrap();
    stream.shutdown().await.unwrap();
    let mut answer = String::new();
    timeout(DEADLINE, stream.read_to_string(&mut answer))
        .await
        .unwrap()
        .unwrap();
    assert_eq!(answer, "hello and good bye");
    cloud.stop().await;
}

/// Sends `bytes` and checks the answer.
async fn exchange_bytes(stream: &mut TcpStream, bytes: &[u8], expected: &[u8]) {
    stream.write_all(bytes).await.unwrap();
    let mut answer = vec![0; expected.len()];
    timeout(DEADLINE, stream.read_exact(&mut answer))
        .await
        .unwrap()
        .unwrap();
    assert_eq!(answer, expected);
}

/// A SOCKS5 request (RFC 1928, section 4) to connect to an IPv4 address.
fn socks5_request(target: SocketAddr) -> Vec<u8> {
    let std::net::IpAddr::V4(ip) = target.ip() else {
        unreachable!("targets are on 127.0.0.1");
    };
    [
        &[5, 1, 0, 1],
        ip.octets().as_slice(),
        &target.port().to_be_bytes(),
    ]
    .concat()
}

/// A greeting that offers only the method without a login, and the answer that accepts it.
const SOCKS5_OFFERS_NO_LOGIN: &[u8] = &[5, 1, 0];
const SOCKS5_NEEDS_NO_LOGIN: &[u8] = &[5, 0];
/// The answer to a request that has succeeded.
const SOCKS5_CONNECTED: &[u8] = &[5, 0, 0, 1, 0, 0, 0, 0, 0, 0];

#[tokio::test]
async fn the_same_port_serves_socks5_with_the_same_exit_ip() {
    let cloud = start(without_delays()).await;
    let (instance, proxy) = running(&cloud.client(), &request("one")).await;
    let target = target().await;
    // This request has the address type 3, which is a name of the given length.
    let by_name = {
        let mut request = vec![5, 1, 0, 3, 9];
        request.extend_from_slice(b"localhost");
        request.extend_from_slice(&target.port().to_be_bytes());
        request
    };
    for request in [socks5_request(target), by_name] {
        let mut stream = connect(proxy).await;
        exchange_bytes(&mut stream, SOCKS5_OFFERS_NO_LOGIN, SOCKS5_NEEDS_NO_LOGIN).await;
        exchange_bytes(&mut stream, &request, SOCKS5_CONNECTED).await;
        stream.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.unwrap();
        let ip = instance.ip.unwrap().to_string();
        assert!(answer.contains(&ip), "{answer}");
    }
    cloud.stop().await;
}

#[tokio::test]
async fn socks5_requires_credentials_and_returns_error_codes() {
    let cloud = start(without_delays()).await;
    let client = cloud.client();
    let (_, proxy) = running(&client, &with_auth("one")).await;
    let target = target().await;
    // RFC 1928, section 3: without the method "password", the client is refused.
    exchange_bytes(
        &mut connect(proxy).await,
        SOCKS5_OFFERS_NO_LOGIN,
        &[5, 0xff],
    )
    .await;
    // The status of a login is 0 if the proxy accepts it.
    for (password, status) in [("wrong", 1), ("s3cret", 0)] {
        let mut stream = connect(proxy).await;
        // The client offers two methods, and the proxy chooses 2, a password.
        exchange_bytes(&mut stream, &[5, 2, 0, 2], &[5, 2]).await;
        // A login is the version 1, and then the user name and the password, each after its length.
        let mut given = vec![1, 7];
        given.extend_from_slice(b"crawler");
        given.push(u8::try_from(password.len()).unwrap());
        given.extend_from_slice(password.as_bytes());
        exchange_bytes(&mut stream, &given, &[1, status]).await;
        if status == 0 {
            exchange_bytes(&mut stream, &socks5_request(target), SOCKS5_CONNECTED).await;
        }
    }
    let (_, open) = running(&client, &request("two")).await;
    // This port is bound but does not listen, so it refuses connections.
    let reservation = tokio::net::TcpSocket::new_v4().unwrap();
    reservation.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let closed = reservation.local_addr().unwrap();
    // Byte 1 of a request is its command, and byte 3 its address type.
    let mut bind_command = socks5_request(target);
    bind_command[1] = 2;
    let mut unknown_address_type = socks5_request(target);
    unknown_address_type[3] = 9;
    // The codes mean "host unreachable", "command not supported" and "address type not supported".
    for (request, code) in [
        (socks5_request(closed), 4),
        (bind_command, 7),
        (unknown_address_type, 8),
    ] {
        let mut stream = connect(open).await;
        exchange_bytes(&mut stream, SOCKS5_OFFERS_NO_LOGIN, SOCKS5_NEEDS_NO_LOGIN).await;
        exchange_bytes(&mut stream, &request, &[5, code]).await;
    }
    cloud.stop().await;
}

#[tokio::test]
async fn a_hundred_tunnels_run_at_the_same_time() {
    let cloud = start(without_delays()).await;
    let (_, proxy) = running(&cloud.client(), &request("one")).await;
    let target = echo_target().await;
    let mut open = Vec::new();
    for _ in 0..100 {
        open.push(tunnel(proxy, target).await);
    }
    let mut tasks = tokio::task::JoinSet::new();
    for (index, mut stream) in open.into_iter().enumerate() {
        tasks.spawn(async move {
            let text = format!("tunnel {index}");
            stream.write_all(text.as_bytes()).await.unwrap();
            stream.shutdown().await.unwrap();
            let mut answer = String::new();
            stream.read_to_string(&mut answer).await.unwrap();
            assert_eq!(answer, format!("{text} and good bye"));
        });
    }
    timeout(DEADLINE, tasks.join_all()).await.unwrap();
    cloud.stop().await;
}

#[tokio::test]
async fn every_instance_has_its_own_address() {
    let cloud = start(without_delays()).await;
    let client = cloud.client();
    let mut addresses = HashSet::new();
    for index in 0..20 {
        let (instance, _) = running(&client, &request(&format!("p-{index}"))).await;
        assert!(addresses.insert(instance.ip), "{instance:?}");
    }
    cloud.stop().await;
}

#[tokio::test]
async fn a_proxy_with_credentials_requires_them_for_requests_and_tunnels() {
    let cloud = start(without_delays()).await;
    let (_, proxy) = running(&cloud.client(), &with_auth("one")).await;
    let target = target().await;
    // The first login is "crawler:wrong" in Base64, and the good one below is "crawler:s3cret".
    for headers in ["", "Proxy-Authorization: Basic Y3Jhd2xlcjp3cm9uZw==\r\n"] {
        let answer = exchange(proxy, &get(target, headers)).await;
        assert!(answer.starts_with("HTTP/1.1 407 "), "{answer}");
        assert!(
            answer
                .to_ascii_lowercase()
                .contains("proxy-authenticate: basic realm=")
        );
        let mut stream = connect(proxy).await;
        let head = format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n{headers}\r\n");
        stream.write_all(head.as_bytes()).await.unwrap();
        assert!(read_head(&mut stream).await.starts_with("HTTP/1.1 407 "));
    }
    let good = "Proxy-Authorization: basic Y3Jhd2xlcjpzM2NyZXQ=\r\n";
    let answer = exchange(proxy, &get(target, good)).await;
    assert!(answer.starts_with("HTTP/1.1 200 "), "{answer}");
    assert!(
        !answer.contains("Y3Jhd2xlcjpzM2NyZXQ="),
        "the target must not see it: {answer}"
    );
    cloud.stop().await;
}

#[tokio::test]
async fn an_unreachable_target_gives_502_and_a_request_without_target_400() {
    let cloud = start(without_delays()).await;
    let (_, proxy) = running(&cloud.client(), &request("one")).await;
    let nobody = SocketAddr::from(([127, 0, 0, 1], 1));
    let answer = exchange(proxy, &get(nobody, "")).await;
    assert!(answer.starts_with("HTTP/1.1 502 "), "{answer}");
    let answer = exchange(
        proxy,
        "GET / HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n",
    )
    .await;
    assert!(answer.starts_with("HTTP/1.1 400 "), "{answer}");
    cloud.stop().await;
}

#[tokio::test]
async fn endless_headers_close_the_connection() {
    let cloud = start(without_delays()).await;
    let (_, proxy) = running(&cloud.client(), &request("one")).await;
    let mut stream = connect(proxy).await;
    stream
        .write_all(b"GET http://x/ HTTP/1.1\r\nX-Huge: ")
        .await
        .unwrap();
    let sent = timeout(DEADLINE, async {
        let mut sent = 0;
        while stream.write_all(&[b'x'; 1024]).await.is_ok() {
            sent += 1024;
        }
        sent
    })
    .await
    .expect("the proxy stops reading");
    // The rest is in the buffers of the sockets.
    assert!(sent < 16 * 1024 * 1024, "{sent}");
    cloud.stop().await;
}

#[tokio::test]
async fn deleting_an_instance_closes_its_port_and_tunnels() {
    let cloud = start(without_delays()).await;
    let client = cloud.client();
    let (_, proxy) = running(&client, &request("one")).await;
    let mut stream = tunnel(proxy, echo_target().await).await;
    client.delete(ZONE, "one").await.unwrap();
    let refused = TcpStream::connect(proxy).await.unwrap_err();
    assert_eq!(refused.kind(), std::io::ErrorKind::ConnectionRefused);
    let mut rest = Vec::new();
    let read = timeout(DEADLINE, stream.read_to_end(&mut rest))
        .await
        .unwrap();
    assert!(read.is_err() || rest.is_empty(), "{read:?} {rest:?}");
    cloud.stop().await;
}

/// Waits until connecting hangs. The first attempts still fit into the kernel's queue.
async fn wait_until_connecting_hangs(proxy: SocketAddr) {
    let mut connected = Vec::new();
    let hangs = async {
        while let Ok(stream) = timeout(Duration::from_millis(500), TcpStream::connect(proxy)).await
        {
            connected.push(stream.unwrap());
        }
    };
    timeout(DEADLINE, hangs).await.expect("connecting hangs");
}

#[tokio::test]
async fn injected_proxy_faults_last_until_they_are_reset() {
    let cloud = start(without_delays()).await;
    let client = cloud.client();
    let (instance, proxy) = running(&client, &request("one")).await;
    let target = target().await;
    let set = async |behaviour: Behaviour| {
        client.set_behaviour(ZONE, "one", &behaviour).await.unwrap();
    };

    set(Behaviour::CaptivePortal).await;
    let answer = exchange(proxy, &get(target, "")).await;
    assert!(
        answer.starts_with("HTTP/1.1 200 ") && answer.contains("guest network"),
        "{answer}"
    );

    let mut tunnelled = tunnel(proxy, target).await;
    tunnelled.write_all(b"hello").await.unwrap();
    tunnelled.shutdown().await.unwrap();
    let mut answer = String::new();
    tunnelled.read_to_string(&mut answer).await.unwrap();
    assert!(answer.contains("guest network"), "{answer}");

    set(Behaviour::WrongExit { ip: None }).await;
    let answer = exchange(proxy, &get(target, "")).await;
    assert!(answer.starts_with("HTTP/1.1 200 "), "{answer}");
    assert!(
        !answer.contains(&instance.ip.unwrap().to_string()),
        "{answer}"
    );

    set(Behaviour::RejectAuth).await;
    assert!(
        exchange(proxy, &get(target, ""))
            .await
            .starts_with("HTTP/1.1 407 ")
    );

    set(Behaviour::BlackHole).await;
    wait_until_connecting_hangs(proxy).await;

    set(Behaviour::Dead).await;
    TcpStream::connect(proxy).await.unwrap_err();

    set(Behaviour::Normal).await;
    let answer = exchange(proxy, &get(target, "")).await;
    assert!(
        answer.contains(&instance.ip.unwrap().to_string()),
        "{answer}"
    );
    cloud.stop().await;
}

#[tokio::test]
async fn instances_can_have_different_ports() {
    let cloud = start(without_delays()).await;
    let wanted = CreateInstance {
        port: 18_080,
        ..request("one")
    };
    let (instance, proxy) = running(&cloud.client(), &wanted).await;
    assert_eq!(instance.port, 18_080);
    assert_eq!(proxy.port(), 18_080);
    assert!(
        exchange(proxy, &get(target().await, ""))
            .await
            .starts_with("HTTP/1.1 200 ")
    );
    cloud.stop().await;
}
