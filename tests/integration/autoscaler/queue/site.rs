//! An HTTPS site that keeps workers busy. Until the test sets `is_open`, its responses never end. From then on they do, and the
//! site limits the rate of each address.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use runtime_kit::{Clock, SystemClock};
use rustls_pki_types::PrivateKeyDer;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;

/// The shortest time between two pages for the same client address.
const INTERVAL: Duration = Duration::from_secs(2);

pub(super) struct Site {
    pub(super) address: SocketAddr,
    pub(super) certificate: String,
    /// The first line and the client of each request that was not refused.
    pub(super) requests: Mutex<Vec<(String, IpAddr)>>,
    pub(super) refusals: AtomicUsize,
    pub(super) is_open: AtomicBool,
    /// When each address may get its next page.
    next_allowed: Mutex<HashMap<IpAddr, Duration>>,
    clock: SystemClock,
    tls: TlsAcceptor,
}

impl Site {
    pub(super) async fn start() -> Arc<Self> {
        runtime_kit::tls::install_default_provider();
        let pair = rcgen::generate_simple_self_signed([Ipv4Addr::LOCALHOST.to_string()]).unwrap();
        let key = PrivateKeyDer::Pkcs8(pair.signing_key.serialize_der().into());
        let config = runtime_kit::tls::server_builder()
            .with_no_client_auth()
            .with_single_cert(vec![pair.cert.der().clone()], key);
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let site = Arc::new(Self {
            address: listener.local_addr().unwrap(),
            certificate: pair.cert.pem(),
            requests: Mutex::default(),
            refusals: AtomicUsize::default(),
            is_open: AtomicBool::default(),
            next_allowed: Mutex::default(),
            clock: SystemClock::default(),
            tls: Arc::new(config.unwrap()).into(),
        });
        let server = Arc::clone(&site);
        tokio::spawn(async move {
            while let Ok((stream, client)) = listener.accept().await {
                tokio::spawn(Arc::clone(&server).serve(stream, client.ip()));
            }
        });
        site
    }

    /// Returns whether the client may have a page now, and if so, starts its next interval.
    fn try_admit(&self, client: IpAddr) -> bool {
        let now = self.clock.elapsed();
        let mut next_allowed_times = self.next_allowed.lock();
        let is_due = next_allowed_times
            .get(&client)
            .is_none_or(|time| *time <= now);
        if is_due {
            next_allowed_times.insert(client, now + INTERVAL);
        }
        is_due
    }

    async fn serve(self: Arc<Self>, stream: TcpStream, client: IpAddr) -> std::io::Result<()> {
        let mut stream = self.tls.accept(stream).await?;
        let mut lines = BufReader::new(&mut stream).lines();
        let Some(request) = lines.next_line().await? else {
            return Ok(());
        };
        // Skips the headers.
        while lines
            .next_line()
            .await?
            .is_some_and(|line| !line.is_empty())
        {}
        let is_open = || self.is_open.load(Ordering::Relaxed);
        let mut is_admitted = true;
        if is_open() {
            is_admitted = self.try_admit(client);
        }
        let status = if is_admitted {
            self.requests.lock().push((request, client));
            "200 OK"
        } else {
            self.refusals.fetch_add(1, Ordering::Relaxed);
            "429 Too Many Requests"
        };
        let head = format!("HTTP/1.1 {status}\r\nConnection: close\r\n\r\n");
        stream.write_all(head.as_bytes()).await?;
        // Send a byte every second, so that the worker's read does not time out.
        while !is_open() {
            stream.write_all(b".").await?;
            stream.flush().await?;
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        stream.shutdown().await
    }
}
