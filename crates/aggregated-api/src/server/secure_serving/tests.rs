//! Tests of the server's TLS port: client certificates, HTTP versions, limits and the shutdown.
//!
//! They use real sockets on loopback, with small handlers in place of the API. A test of a timeout shortens that timeout.

use std::{
    net::SocketAddr,
    path::Path,
    sync::atomic::{AtomicUsize, Ordering},
};

use axum::{Router, body::Body, extract::Request as AxumRequest, routing::get};
use http::{HeaderMap, StatusCode, Version};
use http_body_util::{BodyExt, Empty};
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use parking_lot::Mutex;
use runtime_kit::tls::{KeyPairFiles, ReloadingCertificate};
use rustls::{
    ClientConfig, RootCertStore, SignatureScheme, client::ResolvesClientCert, sign::CertifiedKey,
};
use rustls_pki_types::ServerName;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    sync::{Barrier, Notify},
    task::JoinHandle,
};
use tokio_rustls::{TlsConnector, client::TlsStream};

use super::*;
use crate::{
    auth::{
        DelegatedConfig, PeerCertificates, Trust,
        test_client::eventually,
        test_pki::{Authority, Issued, trusting},
    },
    server::{PeerAddress, ShutdownToken},
};

mod der;
mod websocket;

/// The time after which a test fails instead of waiting any longer.
const DEADLINE: Duration = Duration::from_secs(20);

/// A running port.
struct Server {
    address: SocketAddr,
    ca: Authority,
    certificate: Arc<ReloadingCertificate>,
    /// The authorities whose client certificates the server asks for.
    clients: Arc<DelegatedConfig>,
    /// The folder with the files of the serving certificate.
    folder: tempfile::TempDir,
    stop: CancellationToken,
    /// The task of the port. It returns the number of connections that the shutdown has cut off.
    done: JoinHandle<usize>,
}

/// The settings with which a test starts a [`Server`].
struct Setup {
    clients: Arc<DelegatedConfig>,
    limits: Limits,
    grace: Duration,
}

impl Default for Setup {
    fn default() -> Self {
        Self {
            // The server trusts neither a client CA nor a CA of the front proxy.
            clients: trusting(None, None),
            limits: Limits::default(),
            grace: DEADLINE,
        }
    }
}

impl Setup {
    async fn start(self, app: Router) -> Server {
        let ca = Authority::new("serving-ca");
        let folder = tempfile::tempdir().unwrap();
        write_pair(folder.path(), &ca.server("localhost"));
        let certificate = ReloadingCertificate::load(KeyPairFiles {
            certificate: folder.path().join("tls.crt"),
            key: folder.path().join("tls.key"),
        })
        .await
        .unwrap();
        let resolver = Arc::clone(&certificate);
        let tls = ServingTls::new(resolver, Arc::clone(&self.clients)).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let stop = CancellationToken::new();
        // This task applies changes of the client authorities.
        let updated_tls = Arc::clone(&tls);
        let stop_updates = stop.clone();
        tokio::spawn(async move { updated_tls.run(stop_updates).await });
        let shutdown = Shutdown {
            stop: stop.clone(),
            grace: self.grace,
        };
        let done = tokio::spawn(serve(listener, tls, app, self.limits, shutdown));
        Server {
            address,
            ca,
            certificate,
            clients: self.clients,
            folder,
            stop,
            done,
        }
    }
}

fn write_pair(folder: &Path, pair: &Issued) {
    std::fs::write(folder.join("tls.crt"), &pair.pem).unwrap();
    std::fs::write(folder.join("tls.key"), &pair.key_pem).unwrap();
}

/// An application whose path `/` says whether the client has sent a certificate.
fn app() -> Router {
    Router::new().route(
        "/",
        get(async |request: AxumRequest| {
            let extensions = request.extensions();
            let PeerAddress(peer) = extensions.get::<PeerAddress>().unwrap();
            assert!(peer.ip().is_loopback());
            let chain = extensions.get::<PeerCertificates>();
            chain.map_or("no certificate", |_| "a certificate")
        }),
    )
}

/// A client certificate resolver that remembers which authorities the server asked for.
#[derive(Debug)]
struct RecordingResolver {
    subjects: Mutex<Vec<Vec<u8>>>,
    identity: Option<Arc<CertifiedKey>>,
}

impl ResolvesClientCert for RecordingResolver {
    fn resolve(&self, hints: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        *self.subjects.lock() = hints.iter().map(|&hint| hint.to_vec()).collect();
        self.identity.clone()
    }

    fn has_certs(&self) -> bool {
        true
    }
}

struct Connected {
    stream: TlsStream<TcpStream>,
    /// DER subjects of the authorities the server asked for.
    asked_for: Vec<Vec<u8>>,
}

impl Server {
    /// Opens a TLS connection that offers the protocols `alpn`. `identity` is the client certificate, if any.
    async fn connect(&self, alpn: &[&str], identity: Option<&Issued>) -> Connected {
        self.connect_with(alpn, identity, rustls::DEFAULT_VERSIONS)
            .await
    }

    async fn connect_with(
        &self,
        alpn: &[&str],
        identity: Option<&Issued>,
        versions: &[&'static rustls::SupportedProtocolVersion],
    ) -> Connected {
        let identity = identity.map(|issued| {
            let provider = rustls::crypto::aws_lc_rs::default_provider();
            let key = provider
                .key_provider
                .load_private_key(issued.key())
                .unwrap();
            Arc::new(CertifiedKey::new(vec![issued.certificate.clone()], key))
        });
        let (mut config, asked) = self.client_config(identity, versions);
        config.alpn_protocols = alpn
            .iter()
            .map(|protocol| protocol.as_bytes().to_vec())
            .collect();
        let tcp = TcpStream::connect(self.address).await.unwrap();
        let name = ServerName::try_from("localhost").unwrap();
        let stream = TlsConnector::from(Arc::new(config))
            .connect(name, tcp)
            .await
            .unwrap();
        let asked_for = asked.subjects.lock().clone();
        Connected { stream, asked_for }
    }

    fn client_config(
        &self,
        identity: Option<Arc<CertifiedKey>>,
        versions: &[&'static rustls::SupportedProtocolVersion],
    ) -> (ClientConfig, Arc<RecordingResolver>) {
        let mut roots = RootCertStore::empty();
        roots.add(self.ca.certificate()).unwrap();
        let asked = Arc::new(RecordingResolver {
            subjects: Mutex::default(),
            identity,
        });
        let resolver = Arc::clone(&asked);
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let config = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(versions)
            .unwrap()
            .with_root_certificates(roots)
            .with_client_cert_resolver(resolver);
        (config, asked)
    }

    async fn h2(&self) -> H2 {
        let stream = self.connect(&["h2"], None).await.stream;
        let (sender, connection) = http2::handshake(TokioExecutor::new(), TokioIo::new(stream))
            .await
            .unwrap();
        H2 {
            sender,
            connection: tokio::spawn(connection),
        }
    }

    /// Shuts the port down, and returns the number of connections that were cut off with open requests.
    async fn stop(self) -> usize {
        self.stop.cancel();
        within("the server to stop", self.done).await.unwrap()
    }
}

/// The client's side of an HTTP/2 connection.
struct H2 {
    sender: http2::SendRequest<Empty<Bytes>>,
    connection: JoinHandle<hyper::Result<()>>,
}

impl H2 {
    async fn get(&mut self, path: &str) -> Response<Incoming> {
        within("an answer", self.sender.send_request(get_request(path)))
            .await
            .unwrap()
    }
}

fn get_request(path: &str) -> Request<Empty<Bytes>> {
    Request::builder()
        .uri(format!("https://localhost{path}"))
        .body(Empty::new())
        .unwrap()
}

async fn within<F: Future>(what: &str, future: F) -> F::Output {
    timeout(DEADLINE, future)
        .await
        .unwrap_or_else(|_| panic!("{what} took over {DEADLINE:?}"))
}

/// Sends one HTTP/1.1 request.
async fn get_h1(stream: TlsStream<TcpStream>, headers: HeaderMap) -> (StatusCode, String) {
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.unwrap();
    let connection = tokio::spawn(connection);
    let mut request = Request::builder().uri("/").header("host", "localhost");
    request.headers_mut().unwrap().extend(headers);
    let request = request.body(Empty::<Bytes>::new()).unwrap();
    let response = within("an answer", sender.send_request(request))
        .await
        .unwrap();
    let (head, body) = response.into_parts();
    let text = String::from_utf8(body.collect().await.unwrap().to_bytes().to_vec()).unwrap();
    connection.abort();
    (head.status, text)
}

async fn text(response: Response<Incoming>) -> String {
    let bytes = within("the body", response.into_body().collect())
        .await
        .unwrap()
        .to_bytes();
    String::from_utf8(bytes.to_vec()).unwrap()
}

/// Waits until the server closes the connection, whatever it sends before.
async fn closes(mut stream: impl tokio::io::AsyncRead + Unpin) {
    let mut rest = Vec::new();
    drop(within("the server to close", stream.read_to_end(&mut rest)).await);
}

#[tokio::test]
async fn a_client_without_a_certificate_is_served() {
    let server = Setup::default().start(app()).await;
    let stream = server.connect(&["http/1.1"], None).await.stream;
    let answer = get_h1(stream, HeaderMap::new()).await;
    assert_eq!(answer, (StatusCode::OK, "no certificate".to_owned()));
}

/// The handshake does not check who has signed a client certificate, because the authenticators do so for each request.
/// So the handler gets the certificate of a stranger, with TLS 1.2 and with 1.3.
#[tokio::test]
async fn a_certificate_of_an_unknown_ca_completes_the_handshake_in_either_version() {
    let clients = trusting(Some(&Authority::new("client-ca")), None);
    let server = Setup {
        clients,
        ..Setup::default()
    }
    .start(app())
    .await;
    let stranger = Authority::new("unknown").client("stranger");
    for version in [&rustls::version::TLS12, &rustls::version::TLS13] {
        let connected = server
            .connect_with(&["http/1.1"], Some(&stranger), &[version])
            .await;
        let answer = get_h1(connected.stream, HeaderMap::new()).await;
        assert_eq!(answer, (StatusCode::OK, "a certificate".to_owned()));
    }
}

#[tokio::test]
async fn a_version_1_certificate_completes_the_handshake() {
    let mut old = Authority::new("client-ca").client("old");
    let [signed_part, algorithm, signature] = der::elements(&old.certificate)[..] else {
        panic!("a certificate has three parts");
    };
    // Version 1 lacks the first and the last field, which are the version and the extensions. The signature then no
    // longer fits, but the handshake does not check it.
    let fields = der::elements(signed_part);
    let version_1_part = der::sequence(&fields[1..fields.len() - 1]);
    old.certificate = der::sequence(&[&version_1_part, algorithm, signature]).into();

    let server = Setup::default().start(app()).await;
    let stream = server.connect(&["http/1.1"], Some(&old)).await.stream;
    let answer = get_h1(stream, HeaderMap::new()).await;
    assert_eq!(answer, (StatusCode::OK, "a certificate".to_owned()));
}

/// A client presents somebody else's certificate, but signs the handshake with its own key. The server checks that
/// signature, and ends the connection with a TLS alert.
#[tokio::test]
async fn a_client_that_does_not_hold_the_key_is_not_taken_for_the_owner() {
    let server = Setup::default().start(app()).await;
    let ca = Authority::new("client-ca");
    let owner = ca.client("owner");
    let thief = ca.client("thief");
    let provider = rustls::crypto::aws_lc_rs::default_provider();
    let key = provider.key_provider.load_private_key(thief.key()).unwrap();
    let stolen = Arc::new(CertifiedKey::new(vec![owner.certificate], key));
    for version in [&rustls::version::TLS12, &rustls::version::TLS13] {
        let (config, _) = server.client_config(Some(Arc::clone(&stolen)), &[version]);
        let tcp = TcpStream::connect(server.address).await.unwrap();
        let name = ServerName::try_from("localhost").unwrap();
        // In TLS 1.3, the client's handshake ends before the server rejects the certificate. The client gets the error
        // when it reads.
        let refused = match TlsConnector::from(Arc::new(config))
            .connect(name, tcp)
            .await
        {
            Err(err) => err,
            Ok(mut stream) => within("the alert", stream.read_u8()).await.unwrap_err(),
        };
        assert!(refused.to_string().contains("alert"), "{refused}");
    }
}

#[tokio::test]
async fn the_server_asks_for_both_authorities_and_follows_their_rotation() {
    let client_ca = Authority::new("client-ca");
    let old = Authority::new("old-proxy-ca");
    let new = Authority::new("new-ca");
    let clients = trusting(Some(&client_ca), Some(&old));
    let server = Setup {
        clients,
        ..Setup::default()
    }
    .start(app())
    .await;
    let subject = |ca: &Authority| ca.bundle().subjects()[0].as_ref().to_vec();
    let asked_for = server.connect(&[], None).await.asked_for;
    assert_eq!(asked_for, [subject(&client_ca), subject(&old)]);

    server.clients.replace(Trust {
        client_ca: Some(new.bundle()),
        request_header: None,
    });
    let wanted = [subject(&new)];
    within("the new authority to be asked for", async {
        while server.connect(&[], None).await.asked_for != wanted {}
    })
    .await;
}

#[tokio::test]
async fn alpn_offers_http2_and_http1() {
    let server = Setup::default().start(app()).await;
    for (offered, chosen) in [
        (&["h2", "http/1.1"][..], Some(&b"h2"[..])),
        (&["http/1.1"], Some(b"http/1.1")),
        (&[], None),
    ] {
        let connected = server.connect(offered, None).await;
        let (_, session) = connected.stream.get_ref();
        assert_eq!(session.alpn_protocol(), chosen);
    }
    let response = server.h2().await.get("/").await;
    assert_eq!(response.status(), StatusCode::OK);
    assert_eq!(response.version(), Version::HTTP_2);
    assert_eq!(text(response).await, "no certificate");
}

/// Each handler waits at a barrier until all 500 have arrived. So they respond only if the server runs all at once.
#[tokio::test]
async fn five_hundred_requests_run_at_once_on_one_connection() {
    const REQUESTS: usize = 500;
    let all_here = Arc::new(Barrier::new(REQUESTS));
    let app = Router::new().route(
        "/",
        get(async move || {
            all_here.wait().await;
        }),
    );
    let server = Setup::default().start(app).await;
    let connection = server.h2().await;
    let requests = (0..REQUESTS).map(|_| {
        let mut sender = connection.sender.clone();
        async move {
            sender
                .send_request(get_request("/"))
                .await
                .unwrap()
                .status()
        }
    });
    let answers = within("all answers", futures::future::join_all(requests)).await;
    assert!(answers.iter().all(|&status| status == StatusCode::OK));
}

/// The attack "rapid reset" (CVE-2023-44487): the handler of a cancelled request must stop.
#[tokio::test]
async fn a_request_that_is_taken_back_at_once_is_not_begun() {
    // The numbers of HTTP/2 for kinds of frames, flags and an error code.
    const HEADERS: u8 = 1;
    const RST_STREAM: u8 = 3;
    const SETTINGS: u8 = 4;
    const END_STREAM_AND_HEADERS: u8 = 0x05;
    const CANCEL: u32 = 8;
    fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
        let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
        let mut frame = length[1..].to_vec();
        frame.extend([kind, flags]);
        frame.extend(stream.to_be_bytes());
        frame.extend(payload);
        frame
    }
    /// HEADERS that end a GET of `path`; 0x82 and 0x87 are `:method: GET` and `:scheme: https`, and 0x04 is `:path`.
    fn get_frame(stream: u32, path: &str) -> Vec<u8> {
        let mut block = vec![0x82, 0x87, 0x04, u8::try_from(path.len()).unwrap()];
        block.extend(path.as_bytes());
        frame(HEADERS, END_STREAM_AND_HEADERS, stream, &block)
    }
    let begun = Arc::new(AtomicUsize::new(0));
    let last = Arc::new(Notify::new());
    let app = Router::new()
        .route(
            "/taken-back",
            get({
                let begun = Arc::clone(&begun);
                async move || {
                    begun.fetch_add(1, Ordering::SeqCst);
                }
            }),
        )
        .route(
            "/last",
            get({
                let last = Arc::clone(&last);
                async move || last.notify_one()
            }),
        );
    let server = Setup::default().start(app).await;
    let mut connected = server.connect(&["h2"], None).await;
    // One write has the preface of HTTP/2, ten requests that are each reset at once, and a last request that is not.
    let mut sent = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    sent.extend(frame(SETTINGS, 0, 0, &[]));
    for stream in (1..20).step_by(2) {
        sent.extend(get_frame(stream, "/taken-back"));
        sent.extend(frame(RST_STREAM, 0, stream, &CANCEL.to_be_bytes()));
    }
    sent.extend(get_frame(21, "/last"));
    connected.stream.write_all(&sent).await.unwrap();
    within("the last request", last.notified()).await;
    assert_eq!(begun.load(Ordering::SeqCst), 0);
}

#[tokio::test]
async fn a_replaced_serving_certificate_is_used_for_new_connections() {
    let server = Setup::default().start(app()).await;
    let served = |connected: &Connected| {
        let (_, session) = connected.stream.get_ref();
        session.peer_certificates().unwrap()[0].clone()
    };
    let before = served(&server.connect(&["h2"], None).await);
    let mut open = server.h2().await;

    let renewed = server.ca.server("localhost");
    write_pair(server.folder.path(), &renewed);
    assert!(server.certificate.reload().await.unwrap());

    let after = served(&server.connect(&["h2"], None).await);
    assert_eq!(after, renewed.certificate);
    assert_ne!(after, before);
    assert_eq!(open.get("/").await.status(), StatusCode::OK);
}

#[tokio::test]
async fn headers_that_do_not_end_are_cut_off() {
    let limits = Limits {
        header_read_timeout: Duration::from_millis(50),
        ..Limits::default()
    };
    let server = Setup {
        limits,
        ..Setup::default()
    }
    .start(app())
    .await;
    let mut stream = server.connect(&["http/1.1"], None).await.stream;
    stream
        .write_all(b"GET / HTTP/1.1\r\nHost: localhost\r\nX-Slow: ")
        .await
        .unwrap();
    closes(stream).await;
}

#[tokio::test]
async fn a_handshake_that_does_not_come_is_cut_off() {
    let limits = Limits {
        handshake_timeout: Duration::from_millis(50),
        ..Limits::default()
    };
    let server = Setup {
        limits,
        ..Setup::default()
    }
    .start(app())
    .await;
    closes(TcpStream::connect(server.address).await.unwrap()).await;
}

#[tokio::test]
async fn an_http2_client_that_says_nothing_is_cut_off() {
    let limits = Limits {
        idle_timeout: Duration::from_millis(50),
        ..Limits::default()
    };
    let server = Setup {
        limits,
        ..Setup::default()
    }
    .start(app())
    .await;
    closes(server.connect(&["h2"], None).await.stream).await;
}

/// The connection with the watch is opened first, so it would have timed out before the idle one. It still works after
/// that has ended, because an open response counts as activity even if it sends nothing.
#[tokio::test]
async fn an_idle_connection_ends_and_one_that_streams_does_not() {
    let app = app().route("/watch", get(async || Body::from_stream(endless())));
    let limits = Limits {
        idle_timeout: Duration::from_millis(50),
        ..Limits::default()
    };
    let server = Setup {
        limits,
        ..Setup::default()
    }
    .start(app)
    .await;
    let mut watching = server.h2().await;
    let watch = watching.get("/watch").await;
    let idle = server.h2().await;
    within("the idle connection to end", idle.connection)
        .await
        .unwrap()
        .unwrap();
    assert_eq!(watching.get("/").await.status(), StatusCode::OK);
    drop(watch);
}

/// The bytes of a response, which tell the test when they are freed.
struct NotifyOnDrop {
    bytes: Vec<u8>,
    freed: Arc<Notify>,
}

impl AsRef<[u8]> for NotifyOnDrop {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for NotifyOnDrop {
    fn drop(&mut self) {
        self.freed.notify_one();
    }
}

/// A server with a large response at `/large`, which a client has 100 ms to read. The `Notify` tells when its memory is freed.
async fn start_with_large_response() -> (Server, Arc<Notify>) {
    let freed = Arc::new(Notify::new());
    let large = Arc::clone(&freed);
    let respond = move || {
        let large = Arc::clone(&large);
        async move {
            Bytes::from_owner(NotifyOnDrop {
                bytes: vec![0; 32 << 20],
                freed: large,
            })
        }
    };
    let setup = Setup {
        limits: Limits {
            response_timeout: Duration::from_millis(100),
            ..Limits::default()
        },
        ..Setup::default()
    };
    let app = app().route("/large", get(respond));
    (setup.start(app).await, freed)
}

/// The client does not read 32 MiB within the timeout of 100 ms, so the server drops the response and resets its stream.
/// The connection stays open, and serves the next request.
#[tokio::test]
async fn an_http2_response_that_is_not_read_ends_alone() {
    let (server, freed) = start_with_large_response().await;
    let mut client = server.h2().await;
    let response = client.get("/large").await;
    within("the memory to be freed", freed.notified()).await;
    let read = within("the end of the response", response.into_body().collect()).await;
    assert!(read.is_err());
    assert_eq!(text(client.get("/").await).await, "no certificate");
}

/// The client never reads the response. HTTP/1.1 cannot end a single response, so its memory is freed only when the server
/// drops the connection.
#[tokio::test]
async fn an_http1_response_that_is_not_read_ends_the_connection() {
    let (server, freed) = start_with_large_response().await;
    let mut stream = server.connect(&["http/1.1"], None).await.stream;
    let request = b"GET /large HTTP/1.1\r\nhost: localhost\r\n\r\n";
    stream.write_all(request).await.unwrap();
    within("the memory to be freed", freed.notified()).await;
}

/// A long list has no known size either, but it gets no more time than other responses.
#[tokio::test]
async fn a_finite_stream_ends_at_the_timeout() {
    let setup = Setup {
        limits: Limits {
            response_timeout: Duration::from_millis(100),
            ..Limits::default()
        },
        ..Setup::default()
    };
    let respond = async || {
        let marker = axum::Extension(crate::http::request::FiniteStream);
        (marker, Body::from_stream(endless()))
    };
    let server = setup.start(app().route("/list", get(respond))).await;
    let mut client = server.h2().await;
    let response = client.get("/list").await;
    let read = within("the end of the response", response.into_body().collect()).await;
    assert!(read.is_err());
}

/// A body that sends nothing and never ends, like a quiet watch.
fn endless() -> impl futures::Stream<Item = Result<Bytes, Infallible>> + Send {
    futures::stream::pending()
}

#[tokio::test]
async fn connection_close_ends_an_http2_connection_after_the_answer() {
    let app = Router::new().route("/", get(async || ([("connection", "close")], "bye")));
    let server = Setup::default().start(app).await;
    let mut connection = server.h2().await;
    let response = connection.get("/").await;
    assert!(!response.headers().contains_key("connection"));
    assert_eq!(text(response).await, "bye");
    within("the connection to end", connection.connection)
        .await
        .unwrap()
        .unwrap();
}

#[tokio::test]
async fn a_user_of_a_thousand_groups_fits_and_headers_over_a_mebibyte_do_not() {
    let server = Setup::default().start(app()).await;
    let mut groups = HeaderMap::new();
    for index in 0..1000 {
        groups.append(
            "x-remote-group",
            format!("oidc:team-{index}").parse().unwrap(),
        );
    }
    let stream = server.connect(&["http/1.1"], None).await.stream;
    let (status, _) = get_h1(stream, groups).await;
    assert_eq!(status, StatusCode::OK);

    let mut stream = server.connect(&["http/1.1"], None).await.stream;
    let head = format!(
        "GET / HTTP/1.1\r\nHost: localhost\r\nX-Big: {}",
        "x".repeat(2 << 20)
    );
    // The server may close before all of it is written.
    drop(stream.write_all(head.as_bytes()).await);
    let mut answer = vec![0; 12];
    within("an answer", stream.read_exact(&mut answer))
        .await
        .unwrap();
    assert_eq!(answer, b"HTTP/1.1 431");
}

/// The shutdown begins while a watch and a slow request are open. The watch sees the `ShutdownToken` and ends, and the
/// slow request may finish after the port has closed, so no connection is cut off.
#[tokio::test]
async fn stopping_finishes_requests_and_lets_watches_end_themselves() {
    let entered = Arc::new(Barrier::new(2));
    let go = Arc::new(Barrier::new(2));
    let arrived = Arc::clone(&entered);
    let released = Arc::clone(&go);
    let app = Router::new()
        .route(
            "/slow",
            get(async move || {
                arrived.wait().await;
                released.wait().await;
                "finished"
            }),
        )
        .route(
            "/watch",
            get(async |request: AxumRequest| {
                let ShutdownToken(draining) = request.extensions().get().cloned().unwrap();
                let events =
                    futures::StreamExt::take_until(endless(), Box::pin(draining.cancelled_owned()));
                Body::from_stream(events)
            }),
        );
    let server = Setup::default().start(app).await;
    let mut slow = server.h2().await;
    let mut watching = server.h2().await;
    let watch = watching.get("/watch").await;
    let slow = tokio::spawn(async move { text(slow.get("/slow").await).await });
    within("the slow request to arrive", entered.wait()).await;

    let address = server.address;
    let stopped = tokio::spawn(server.stop());
    assert_eq!(text(watch).await, "");
    within("the listener to close", async {
        while TcpStream::connect(address).await.is_ok() {}
    })
    .await;
    go.wait().await;
    assert_eq!(slow.await.unwrap(), "finished");
    assert_eq!(stopped.await.unwrap(), 0);
}

/// This response ignores the shutdown and never ends. After the grace of 50 ms, the server cuts off its connection.
#[tokio::test]
async fn what_does_not_finish_in_time_is_cut() {
    let app = Router::new().route("/", get(async || Body::from_stream(endless())));
    let grace = Duration::from_millis(50);
    let server = Setup {
        grace,
        ..Setup::default()
    }
    .start(app)
    .await;
    let mut connection = server.h2().await;
    let stuck = connection.get("/").await;
    assert_eq!(server.stop().await, 1);
    assert!(
        within("the end", stuck.into_body().collect())
            .await
            .is_err()
    );
}

/// One connection has finished its request, and another has not begun its TLS handshake. Neither has an open request, so
/// the shutdown closes both without having to cut them off.
#[tokio::test]
async fn an_idle_kept_alive_connection_does_not_hold_the_stop_up() {
    let server = Setup::default().start(app()).await;
    let mut idle = server.h2().await;
    assert_eq!(text(idle.get("/").await).await, "no certificate");
    let handshaking = TcpStream::connect(server.address).await.unwrap();
    assert_eq!(server.stop().await, 0);
    drop(handshaking);
    eventually("the client sees the end", || idle.connection.is_finished()).await;
}
