//! The settings of a forwarder, and the errors that keep it from starting.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use crawl_api::endpoint::Scheme;
use crawl_api::lease::ProxyLeaseSpec;
use proxy_dial::Dialer;
use rustls::RootCertStore;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;

use crate::log::Sink;

/// Settings of a forwarder. Begin with [`Config::new`].
pub struct Config {
    /// What leases ask for. A user name overrides pool, selector, session and target. `wait_seconds` is how long a connection
    /// waits for a proxy, and for its lease's pace. `keeps_pace: Some(false)` turns pacing off.
    pub lease: ProxyLeaseSpec,
    /// The password that clients must send. With `None`, any password is accepted.
    pub password: Option<String>,
    /// How many leases a site gets at most, for clients whose user name has neither a session nor a site.
    pub leases_per_site: usize,
    /// How many leases a site gets at most while connections wait for its pace, and more exits would help.
    pub leases_per_paced_site: usize,
    /// How many leases a site gets at most while connections wait for its pace, including *extra* leases. These are the
    /// leases beyond `leases_per_paced_site`, which take only free exits and make no pool grow.
    pub leases_with_extras: usize,
    /// Whether each lease keeps its exit, instead of offering it to the server in exchange for another one.
    pub keeps_exits: bool,
    /// Whether each connection without a session gets the next exit of its site, instead of the least busy one.
    pub rotates: bool,
    /// Whether responses of plain HTTP are compared with the table of known blocks.
    pub finds_known_blocks: bool,
    /// A lease without connections is released after this time.
    pub release_after: Duration,
    /// The most connections that clients may have open at a time.
    pub max_connections: usize,
    /// The most user names with a session or a site that may have a lease at a time.
    pub max_sessions: usize,
    /// The time that a client gets to say where it wants to go.
    pub handshake_timeout: Duration,
    /// The time that a leased proxy gets to reach the site.
    pub connect_timeout: Duration,
    pub(crate) connection_log: Option<Sink>,
    pub(crate) dialer: Dialer,
}

impl Config {
    /// Returns the defaults. Proxies with the scheme https need a certificate from a CA of the system or of this PEM file.
    pub fn new(proxy_ca_file: Option<&Path>) -> Result<Self, Error> {
        Ok(Self {
            lease: ProxyLeaseSpec {
                schemes: vec![Scheme::Http, Scheme::Https, Scheme::Socks5],
                wait_seconds: 20,
                ..ProxyLeaseSpec::default()
            },
            password: None,
            leases_per_site: 4,
            leases_per_paced_site: 16,
            leases_with_extras: 128,
            keeps_exits: false,
            rotates: false,
            finds_known_blocks: true,
            release_after: Duration::from_secs(30),
            max_connections: 16_384,
            max_sessions: 1_000,
            handshake_timeout: Duration::from_secs(10),
            connect_timeout: Duration::from_secs(20),
            connection_log: None,
            dialer: dialer(proxy_ca_file)?,
        })
    }

    /// Calls a function with a line of JSON for each tunnel and each request of plain HTTP, when it has ended.
    pub fn log_connections(&mut self, write: impl Fn(&str) + Send + Sync + 'static) {
        self.connection_log = Some(Arc::new(write));
    }

    /// Whether even a client without a session stays on one exit for each site.
    pub(crate) fn keeps_one_exit(&self) -> bool {
        self.keeps_exits && self.leases_per_site == 1
    }

    /// Returns how long a connection waits for a proxy, which is the flag `--wait`.
    pub(crate) fn wait(&self) -> Duration {
        Duration::from_secs(self.lease.wait_seconds.try_into().unwrap_or(0))
    }
}

/// Builds the dialer that connects to proxies. It trusts the CAs of the system and those in `ca_file`.
fn dialer(ca_file: Option<&Path>) -> Result<Dialer, Error> {
    runtime_kit::tls::install_default_provider();
    let mut roots = RootCertStore::empty();
    // Most proxies need no TLS, so a system without CAs is no error.
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    if let Some(path) = ca_file {
        let unusable = |problem: String| Error::CaFile {
            path: path.to_owned(),
            problem,
        };
        let found = CertificateDer::pem_file_iter(path)
            .and_then(Iterator::collect::<Result<Vec<_>, _>>)
            .map_err(|error| unusable(error.to_string()))?;
        let (added, _) = roots.add_parsable_certificates(found);
        if added == 0 {
            return Err(unusable("it has no certificate in PEM format".to_owned()));
        }
    }
    let tls = runtime_kit::tls::client_builder().with_root_certificates(roots);
    Ok(Dialer::new(Arc::new(tls.with_no_client_auth()).into()))
}

/// Why a forwarder does not start, or why [`crate::check`] finds none running.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the messages explain them")]
pub enum Error {
    #[error(
        "{0} is not a loopback address: everybody who reaches it would lease proxies in your name. Use 127.0.0.1 or [::1]"
    )]
    NotLoopback(SocketAddr),
    #[error("cannot listen on {address}: {source}")]
    Listen {
        address: SocketAddr,
        source: io::Error,
    },
    #[error("cannot use the CA file {}: {problem}", path.display())]
    CaFile { path: PathBuf, problem: String },
    #[error("RUST_LOG has the invalid filter {0:?}: write forwarder=debug")]
    LogFilter(String),
    #[error("cannot follow RUST_LOG, because this program has already set up its log")]
    LogInstalled,
    #[error("no forwarder answers on {address}: {problem}")]
    NoForwarder {
        address: SocketAddr,
        problem: String,
    },
}
