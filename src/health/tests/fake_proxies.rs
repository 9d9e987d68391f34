//! Small proxy servers for tests. Most of them misbehave in one way.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;

use runtime_kit::tls::ReloadingCertificate;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::mpsc;
use tokio_rustls::TlsAcceptor;

use crate::echo::self_signed;

/// Serves each connection with `serve`. The channel receives one message for each connection.
pub(super) async fn proxy<F>(
    serve: impl Fn(TcpStream) -> F + Send + 'static,
) -> (SocketAddr, mpsc::UnboundedReceiver<()>)
where
    F: Future<Output = std::io::Result<()>> + Send + 'static,
{
    proxy_at(Ipv4Addr::LOCALHOST.into(), serve).await
}

async fn proxy_at<F>(
    listen: IpAddr,
    serve: impl Fn(TcpStream) -> F + Send + 'static,
) -> (SocketAddr, mpsc::UnboundedReceiver<()>)
where
    F: Future<Output = std::io::Result<()>> + Send + 'static,
{
    let listener = TcpListener::bind((listen, 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    let (sender, connections) = mpsc::unbounded_channel();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let _is_unused = sender.send(());
            tokio::spawn(serve(stream));
        }
    });
    (address, connections)
}

/// Accepts connections and sends nothing.
pub(super) async fn hanging() -> (SocketAddr, mpsc::UnboundedReceiver<()>) {
    proxy(async |stream: TcpStream| {
        std::future::pending::<()>().await;
        drop(stream);
        Ok(())
    })
    .await
}

/// Answers each request with these bytes and closes the connection.
pub(super) async fn responding(response: &'static str) -> SocketAddr {
    let (address, _) = proxy(move |mut stream| async move {
        read_head(&mut stream).await?;
        stream.write_all(response.as_bytes()).await?;
        stream.shutdown().await
    })
    .await;
    address
}

/// Uses the certificate in this directory, or creates one.
async fn acceptor(files: &Path) -> TlsAcceptor {
    let names = ["localhost".into(), "127.0.0.1".into()];
    let created = self_signed::create_files(files, &names).unwrap();
    let certificate = ReloadingCertificate::load(created.serving).await.unwrap();
    let tls = runtime_kit::tls::server_builder()
        .with_no_client_auth()
        .with_cert_resolver(certificate);
    TlsAcceptor::from(Arc::new(tls))
}

/// A working HTTP proxy that connects to targets from the address `exit`.
pub(super) async fn forwarding(exit: Option<Ipv4Addr>, listen: IpAddr) -> SocketAddr {
    let (address, _) = proxy_at(listen, move |stream| forward(stream, exit)).await;
    address
}

/// A working proxy for endpoints with the scheme https. Connects to targets from [`EXIT_IP`].
pub(super) async fn forwarding_with_tls(files: &Path) -> SocketAddr {
    let acceptor = acceptor(files).await;
    let (address, _) = proxy(move |stream| {
        let acceptor = acceptor.clone();
        async move { forward(acceptor.accept(stream).await?, Some(EXIT_IP)).await }
    })
    .await;
    address
}

/// A working HTTP proxy that connects to targets from [`EXIT_IP`]. The channel receives the head of each
/// request.
pub(super) async fn recording() -> (SocketAddr, mpsc::UnboundedReceiver<String>) {
    let (sender, heads) = mpsc::unbounded_channel();
    let (address, _) = proxy(move |mut stream| {
        let sender = sender.clone();
        async move {
            let head = String::from_utf8(read_head(&mut stream).await?).unwrap();
            let _is_unused = sender.send(head.clone());
            tunnel(stream, &head, Some(EXIT_IP)).await
        }
    })
    .await;
    (address, heads)
}

/// Serves one CONNECT request.
async fn forward(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    exit: Option<Ipv4Addr>,
) -> std::io::Result<()> {
    let head = String::from_utf8(read_head(&mut stream).await?).unwrap();
    tunnel(stream, &head, exit).await
}

async fn tunnel(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    head: &str,
    exit: Option<Ipv4Addr>,
) -> std::io::Result<()> {
    let target: SocketAddr = head.split(' ').nth(1).unwrap().parse().unwrap();
    let socket = if target.is_ipv4() {
        TcpSocket::new_v4()?
    } else {
        TcpSocket::new_v6()?
    };
    if let Some(exit) = exit {
        socket.bind(SocketAddr::from((exit, 0)))?;
    }
    let mut upstream = socket.connect(target).await?;
    stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await?;
    tokio::io::copy_bidirectional(&mut stream, &mut upstream)
        .await
        .map(drop)
}

/// Has the private key of the echo server's certificate and answers in its place. In `body`, `NONCE` is
/// replaced by the nonce of the request.
pub(super) async fn impersonating_echo(files: &Path, body: String) -> SocketAddr {
    let acceptor = acceptor(files).await;
    let (address, _) = proxy(move |mut stream| {
        let acceptor = acceptor.clone();
        let body = body.clone();
        async move {
            read_head(&mut stream).await?;
            stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await?;
            let mut tls = acceptor.accept(stream).await?;
            let request = String::from_utf8(read_head(&mut tls).await?).unwrap();
            let from_nonce = request.split("nonce=").nth(1).unwrap();
            let nonce = from_nonce.split(' ').next().unwrap();
            let body = body.replace("NONCE", nonce);
            let length = body.len();
            let answer = format!("HTTP/1.1 200 OK\r\nContent-Length: {length}\r\n\r\n{body}");
            tls.write_all(answer.as_bytes()).await?;
            tls.shutdown().await
        }
    })
    .await;
    address
}

/// Accepts a CONNECT request, waits for the TLS handshake, and sends this text into the tunnel.
pub(super) async fn sending_into_tunnel(instead: &'static str) -> SocketAddr {
    let (address, _) = proxy(move |mut stream| async move {
        read_head(&mut stream).await?;
        stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await?;
        stream.read_u8().await?;
        stream.write_all(instead.as_bytes()).await?;
        stream.shutdown().await
    })
    .await;
    address
}

/// Answers each request with `first`, and then repeats `again` without end.
pub(super) async fn flooding(first: &'static str, again: &'static str) -> SocketAddr {
    let (address, _) = proxy(move |mut stream| async move {
        read_head(&mut stream).await?;
        stream.write_all(first.as_bytes()).await?;
        let again = again.repeat(4096 / again.len() + 1);
        loop {
            stream.write_all(again.as_bytes()).await?;
        }
    })
    .await;
    address
}

/// Sends these bytes on each connection and then nothing more.
pub(super) async fn stalling(bytes: &'static [u8]) -> (SocketAddr, mpsc::UnboundedReceiver<()>) {
    proxy(move |mut stream| async move {
        stream.write_all(bytes).await?;
        std::future::pending::<()>().await;
        drop(stream);
        Ok(())
    })
    .await
}

/// Accepts a CONNECT request and sends this text into the tunnel in the same packet.
pub(super) async fn sending_with_connect_response(instead: &'static str) -> SocketAddr {
    let (address, _) = proxy(move |mut stream| async move {
        read_head(&mut stream).await?;
        let answer = format!("HTTP/1.1 200 OK\r\n\r\n{instead}");
        stream.write_all(answer.as_bytes()).await?;
        // Closing a connection with unread bytes resets it, and the client may lose the response.
        tokio::io::copy(&mut stream, &mut tokio::io::sink())
            .await
            .map(drop)
    })
    .await;
    address
}

/// Answers the greeting and the request of SOCKS5 with these bytes.
pub(super) async fn socks5_responding(
    greeting: &'static [u8],
    request: &'static [u8],
) -> SocketAddr {
    let (address, _) = proxy(move |mut stream| async move {
        stream.read_exact(&mut [0; 3]).await?;
        stream.write_all(greeting).await?;
        stream.read_exact(&mut [0; 10]).await?;
        stream.write_all(request).await?;
        stream.shutdown().await
    })
    .await;
    address
}

/// Accepts each CONNECT request and terminates TLS itself, with a certificate of its own.
pub(super) async fn intercepting(files: &Path) -> SocketAddr {
    let acceptor = acceptor(files).await;
    let (address, _) = proxy(move |mut stream| {
        let acceptor = acceptor.clone();
        async move {
            read_head(&mut stream).await?;
            stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await?;
            let mut tls = acceptor.accept(stream).await?;
            tls.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await
        }
    })
    .await;
    address
}

/// The exit IP of some of these proxies. It differs from the operator's own address.
pub(super) const EXIT_IP: Ipv4Addr = Ipv4Addr::new(127, 77, 0, 1);

/// A working SOCKS5 proxy (RFC 1928 and 1929). Connects to targets from [`EXIT_IP`].
pub(super) async fn socks5(password: &'static str) -> SocketAddr {
    const LOGIN_ACCEPTED: [u8; 2] = [1, 0];
    const LOGIN_REFUSED: [u8; 2] = [1, 1];
    const CONNECTED: [u8; 10] = [5, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    let (address, _) = proxy(move |mut stream| async move {
        let mut greeting = [0; 4];
        stream.read_exact(&mut greeting).await?;
        // The client offers two methods, none (0) and a password (2), and the proxy chooses the password.
        assert_eq!(greeting, [5, 2, 0, 2]);
        stream.write_all(&[5, 2]).await?;
        let login_version = stream.read_u8().await?;
        assert_eq!(login_version, 1);
        let username = read_field(&mut stream).await?;
        let received = read_field(&mut stream).await?;
        assert_eq!(username, b"crawler");
        if received != password.as_bytes() {
            return stream.write_all(&LOGIN_REFUSED).await;
        }
        stream.write_all(&LOGIN_ACCEPTED).await?;
        let mut request = [0; 10];
        stream.read_exact(&mut request).await?;
        // This is a CONNECT to an IPv4 address and a port.
        let [5, 1, 0, 1, a, b, c, d, high, low] = request else {
            panic!("{request:?}")
        };
        let target = SocketAddr::from(([a, b, c, d], u16::from_be_bytes([high, low])));
        let socket = TcpSocket::new_v4()?;
        socket.bind(SocketAddr::from((EXIT_IP, 0)))?;
        let mut upstream = socket.connect(target).await?;
        stream.write_all(&CONNECTED).await?;
        tokio::io::copy_bidirectional(&mut stream, &mut upstream)
            .await
            .map(drop)
    })
    .await;
    address
}

/// Reads a length of one byte, and then that number of bytes.
async fn read_field(stream: &mut TcpStream) -> std::io::Result<Vec<u8>> {
    let length = stream.read_u8().await?;
    let mut bytes = vec![0; usize::from(length)];
    stream.read_exact(&mut bytes).await?;
    Ok(bytes)
}

pub(super) async fn read_head(stream: &mut (impl AsyncRead + Unpin)) -> std::io::Result<Vec<u8>> {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await?);
    }
    Ok(head)
}
