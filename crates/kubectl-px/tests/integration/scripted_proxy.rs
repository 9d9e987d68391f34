//! A proxy for HTTP, HTTPS and SOCKS5 that also plays the site, and a forwarder that leases it. The
//! path of a request chooses the response, as [`choose_response`] shows.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use nix::sys::signal::Signal;
use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::process::Child;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::pki_types::PrivateKeyDer;

use crate::fake_lease_api::{Behaviour, FakeLeaseApi, Finished, finish, send};

/// `Proxy-Authorization` of the client for the session `account-7`, with the password `hunter2`.
pub(crate) const ACCOUNT: &str = "Proxy-Authorization: Basic YWNjb3VudC03Omh1bnRlcjI=\r\n";
/// `Proxy-Authorization` of the forwarder towards the proxy, for `user` and `p@ss`.
pub(crate) const LEASED: &str = "Proxy-Authorization: Basic dXNlcjpwQHNz\r\n";

pub(crate) trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

/// The heads, bodies and SOCKS5 requests that the proxy has received.
type Seen = Arc<Mutex<Vec<String>>>;

/// Reads up to the empty line, or to the end.
pub(crate) async fn read_head(stream: &mut impl Stream) -> String {
    let mut head = Vec::new();
    let read = async {
        while !head.ends_with(b"\r\n\r\n")
            && let Ok(byte) = stream.read_u8().await
        {
            head.push(byte);
        }
    };
    let read = tokio::time::timeout(Duration::from_mins(1), read).await;
    read.expect("a head");
    String::from_utf8(head).unwrap()
}

pub(crate) async fn read_bytes(stream: &mut impl Stream, count: usize) -> Vec<u8> {
    let mut bytes = vec![0; count];
    stream.read_exact(&mut bytes).await.unwrap();
    bytes
}

/// Reads a text of SOCKS5, which has its length in its first byte.
async fn read_field(stream: &mut impl Stream) -> String {
    let length = stream.read_u8().await.unwrap();
    String::from_utf8(read_bytes(stream, length.into()).await).unwrap()
}

/// Sends back what it gets, and `bye` after its end.
async fn echo(stream: impl Stream) {
    let (mut reader, mut writer) = tokio::io::split(stream);
    if tokio::io::copy(&mut reader, &mut writer).await.is_ok() {
        drop(writer.write_all(b"bye").await);
        drop(writer.shutdown().await);
    }
}

/// Serves one SOCKS5 connection. Behind port 80 is a web server, and all other ports echo.
async fn serve_socks5(mut stream: impl Stream, seen: Seen) {
    // The client offers two methods, and we choose the one with a password.
    assert_eq!(read_bytes(&mut stream, 4).await, [5, 2, 0, 2]);
    stream.write_all(&[5, 2]).await.unwrap();
    assert_eq!(read_bytes(&mut stream, 11).await, b"\x01\x04user\x04p@ss");
    stream.write_all(&[1, 0]).await.unwrap();
    // The client asks to connect to a host name, and we report success.
    assert_eq!(read_bytes(&mut stream, 4).await, [5, 1, 0, 3]);
    let host = read_field(&mut stream).await;
    let port = stream.read_u16().await.unwrap();
    seen.lock().push(format!("SOCKS5 {host}:{port}"));
    stream
        .write_all(&[5, 0, 0, 1, 0, 0, 0, 0, 0, 0])
        .await
        .unwrap();
    if port == 80 {
        serve_http(stream, seen, Role::Site).await;
    } else {
        echo(stream).await;
    }
}

/// What an HTTP connection of the scripted proxy stands for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    /// An HTTP proxy, which demands the leased login.
    Proxy,
    /// The site behind a SOCKS5 tunnel.
    Site,
}

/// Returns the status and the headers for a request, or `None` to close the connection without a
/// response. `is_repeated` says that the same request has arrived before.
fn choose_response(
    head: &str,
    target: &str,
    role: Role,
    is_repeated: bool,
) -> Option<&'static str> {
    // This is how tinyproxy refuses the password `tiny`.
    if head.contains("Basic dXNlcjp0aW55\r\n") {
        return Some("401 No\r\nContent-Length: 0");
    }
    if role == Role::Proxy && !head.contains(LEASED) {
        return Some("407 No\r\nContent-Length: 0");
    }
    let last_segment = target.rsplit_once('/').map(|(_, segment)| segment);
    let response = match last_segment {
        Some("drop") => return None,
        // This is squid's page for a site that it cannot reach. The second attempt succeeds.
        Some("flaky") if !is_repeated => {
            "503 No\r\nX-Squid-Error: ERR_CONNECT_FAIL 111\r\nContent-Length: 0"
        },
        Some("busy") => "503 Busy\r\nContent-Length: 0",
        Some("login") => "401 No\r\nContent-Length: 0",
        Some("challenge") => "407 No\r\nContent-Length: 0",
        Some("full") => "413 No\r\nContent-Length: 0",
        Some("hints") => "103 Early Hints\r\nLink: </a.css>\r\n\r\nHTTP/1.1 204 No Content",
        Some("sloppy") => {
            "204 No Content\r\nX-Powered-By : php\r\nX-Long: a\r\n b\r\nCache Control: no\r\nSet-Cookie: a=\x01"
        },
        _ => ordinary_response(head, target),
    };
    Some(response)
}

/// The response to a request whose path asks for nothing special.
fn ordinary_response(head: &str, target: &str) -> &'static str {
    let is_connect = head.starts_with("CONNECT");
    let is_upgrade =
        head.contains("Upgrade: websocket\r\n") && head.contains("Connection: Upgrade\r\n");
    if is_connect && target.ends_with(":80") {
        // Like squid, this proxy refuses tunnels to port 80.
        "403 No\r\nContent-Length: 0"
    } else if is_connect {
        "200 OK"
    } else if is_upgrade {
        "101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket"
    } else {
        "204 No Content\r\nProxy-Status: forged\r\nPx-Exit: forged\r\nx-SITE: 1"
    }
}

/// Serves the HTTP requests of one connection, until one of them makes it a tunnel that echoes.
async fn serve_http(mut stream: impl Stream, seen: Seen, role: Role) {
    loop {
        let head = read_head(&mut stream).await;
        if head.is_empty() {
            return;
        }
        if head.starts_with("OPTIONS * ") {
            return drop(stream.write_all(b"HTTP/1.1 400 No\r\n\r\n").await);
        }
        let is_repeated = seen.lock().contains(&head);
        seen.lock().push(head.clone());
        let target = head.split(' ').nth(1).unwrap();
        let Some(response) = choose_response(&head, target, role, is_repeated) else {
            return;
        };
        if head.contains("Transfer-Encoding: chunked\r\n") {
            let body = read_head(&mut stream).await;
            seen.lock().push(body);
        }
        let text = format!("HTTP/1.1 {response}\r\n\r\n");
        stream.write_all(text.as_bytes()).await.unwrap();
        stream.flush().await.unwrap();
        if response.starts_with("200") || response.starts_with("101") {
            return echo(stream).await;
        }
    }
}

/// Makes a self-signed certificate for the HTTPS proxy, and writes it to `ca_file` for the
/// forwarder to trust.
fn acceptor(ca_file: &str) -> TlsAcceptor {
    runtime_kit::tls::install_default_provider();
    let pair = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    std::fs::write(ca_file, pair.cert.pem()).unwrap();
    let key = PrivateKeyDer::Pkcs8(pair.signing_key.serialize_der().into());
    let config = runtime_kit::tls::server_builder().with_no_client_auth();
    Arc::new(
        config
            .with_single_cert(vec![pair.cert.der().clone()], key)
            .unwrap(),
    )
    .into()
}

/// Starts the proxy with this scheme. Returns a fake API whose leases get that proxy, and the
/// record of what the proxy receives.
pub(crate) async fn start_proxy(scheme: &'static str) -> (FakeLeaseApi, Seen) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let fake = FakeLeaseApi::start(Behaviour {
        proxy_url: Some(format!(
            "{scheme}://user:p%40ss@{}",
            listener.local_addr().unwrap()
        )),
        ..Behaviour::default()
    })
    .await;
    let tls = acceptor(&fake.path("ca.pem"));
    let seen = Seen::default();
    let recorded = Arc::clone(&seen);
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let tls = tls.clone();
            let seen = Arc::clone(&recorded);
            tokio::spawn(async move {
                match scheme {
                    "socks5" => serve_socks5(stream, seen).await,
                    "https" => {
                        serve_http(tls.accept(stream).await.unwrap(), seen, Role::Proxy).await;
                    },
                    _ => serve_http(stream, seen, Role::Proxy).await,
                }
            });
        }
    });
    (fake, seen)
}

/// A running `kubectl px connect`, with its fake lease API and the addresses of its ports.
pub(crate) struct Forwarder {
    pub(crate) fake: FakeLeaseApi,
    pub(crate) seen: Seen,
    child: Child,
    pub(crate) with_auth: SocketAddr,
    pub(crate) without_auth: SocketAddr,
    pub(crate) metrics: Option<SocketAddr>,
}

impl Forwarder {
    pub(crate) async fn start(scheme: &'static str, flags: &[&str]) -> Self {
        Self::start_with(scheme, flags, &[("PX_POOL", "eu")]).await
    }

    pub(crate) async fn start_with(
        scheme: &'static str,
        flags: &[&str],
        variables: &[(&str, &str)],
    ) -> Self {
        let (fake, seen) = start_proxy(scheme).await;
        let ca_file = fake.path("ca.pem");
        let args = [
            "connect",
            "--listen=127.0.0.1:0",
            "--proxy-ca-file",
            &ca_file,
        ];
        let mut command = fake.command(env!("CARGO_BIN_EXE_kubectl-px"), &[&args, flags].concat());
        let mut child = command.envs(variables.iter().copied()).spawn().unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        // The forwarder prints "Listening on ADDRESS" for each port, in this order.
        let mut read_address = async || {
            let line = lines.next_line().await.unwrap().expect("an address");
            line.split(' ')
                .nth(2)
                .unwrap()
                .parse::<SocketAddr>()
                .unwrap()
        };
        let with_auth = read_address().await;
        let without_auth = read_address().await;
        let has_metrics = flags
            .iter()
            .any(|flag| flag.starts_with("--metrics-listen"));
        let metrics = if has_metrics {
            Some(read_address().await)
        } else {
            None
        };
        Self {
            fake,
            seen,
            child,
            with_auth,
            without_auth,
            metrics,
        }
    }

    /// Stops the forwarder with a signal, and checks that it exits with 0, leaves no lease and has
    /// printed no password.
    pub(crate) async fn stop(self, signal: Signal) -> Finished {
        send(&self.child, signal);
        let done = finish(self.child).await;
        assert_eq!(done.code, Some(0), "{}", done.stderr);
        assert_eq!(self.fake.api.lock().leases.len(), 0);
        for password in ["hunter2", "p@ss", "p%40ss", "dXNlcjpwQHNz"] {
            assert!(!done.stderr.contains(password), "{}", done.stderr);
        }
        done
    }
}

/// Sends bytes on a new connection, and returns the head of the response.
pub(crate) async fn ask(address: SocketAddr, request: &str) -> (String, TcpStream) {
    let mut stream = TcpStream::connect(address).await.unwrap();
    (ask_again(&mut stream, request).await, stream)
}

/// Sends bytes on a new connection, returns the head of the response, and closes the connection.
pub(crate) async fn ask_once(address: SocketAddr, request: &str) -> String {
    let (head, _stream) = ask(address, request).await;
    head
}

/// Sends a further request on a connection, and returns the head of the response.
pub(crate) async fn ask_again(stream: &mut TcpStream, request: &str) -> String {
    stream.write_all(request.as_bytes()).await.unwrap();
    read_head(stream).await
}

/// The text of a CONNECT request.
pub(crate) fn connect(authority: &str, headers: &str) -> String {
    format!("CONNECT {authority} HTTP/1.1\r\n{headers}\r\n")
}

#[track_caller]
pub(crate) fn assert_status(head: &str, status: &str) {
    assert!(head.starts_with(&format!("HTTP/1.1 {status}")), "{head}");
}

/// Sends `ping`, closes this side, and returns all that comes back.
pub(crate) async fn ping(mut stream: TcpStream) -> String {
    stream.write_all(b"ping").await.unwrap();
    stream.shutdown().await.unwrap();
    let mut text = String::new();
    stream.read_to_string(&mut text).await.unwrap();
    text
}
