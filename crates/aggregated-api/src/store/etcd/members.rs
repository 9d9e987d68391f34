//! Connections to the members of an etcd cluster.

use std::path::{Path, PathBuf};
use std::time::Duration;

use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};

use super::{Options, Tls, unavailable};
use crate::store::Error;

/// The time after which a ping without a response closes its connection.
const PING_TIMEOUT: Duration = Duration::from_secs(5);
/// How often a connection with calls or watches is pinged; etcd allows one ping in five seconds.
const PING_INTERVAL: Duration = Duration::from_secs(10);
/// The HTTP/2 flow control window of a stream, in bytes.
const STREAM_WINDOW: u32 = 1 << 20;
/// The window of a connection, in bytes. It is much larger, so that watches that are not read do not block their
/// connection.
const CONNECTION_WINDOW: u32 = 256 << 20;

/// One server of the etcd cluster, with our two connections to it.
pub(super) struct Member {
    pub(super) url: String,
    pub(super) calls: Channel,
    /// The connection for watches. It is separate, so that large events do not delay the responses of calls.
    pub(super) watches: Channel,
}

/// Reads the TLS files and checks the endpoints. The connections are opened when they are first used.
pub(super) fn connect(options: &Options) -> Result<Vec<Member>, Error> {
    if options.endpoints.is_empty() {
        return Err(unavailable(
            "no etcd endpoint is configured; name at least one",
        ));
    }
    let tls = options.tls.as_ref().map(tls_config).transpose()?;
    options
        .endpoints
        .iter()
        .map(|url| member(url, tls.as_ref(), options.timeout))
        .collect()
}

/// Checks the URL of one member, and prepares its connections.
fn member(url: &str, tls: Option<&ClientTlsConfig>, timeout: Duration) -> Result<Member, Error> {
    let refused = |source: tonic::transport::Error| Error::Unavailable {
        message: format!("the etcd endpoint {url:?} is not usable"),
        source: Some(source.into()),
    };
    let scheme = if tls.is_some() { "https" } else { "http" };
    let has_right_scheme = url
        .split_once("://")
        .is_some_and(|(given, _)| given == scheme);
    if !has_right_scheme {
        return Err(unavailable(format!(
            "the etcd endpoint {url:?} must begin with {scheme}://, since TLS is {}configured",
            if tls.is_some() { "" } else { "not " }
        )));
    }
    // etcd closes connections that ping without an open stream, so idle connections do not ping.
    let mut endpoint = Endpoint::from_shared(url.to_owned())
        .map_err(refused)?
        .connect_timeout(timeout)
        .http2_keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT)
        .keep_alive_while_idle(false)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW);
    if let Some(tls) = tls {
        endpoint = endpoint.tls_config(tls.clone()).map_err(refused)?;
    }
    Ok(Member {
        url: url.to_owned(),
        calls: endpoint.connect_lazy(),
        watches: endpoint.connect_lazy(),
    })
}

/// The files that [`connect`] reads.
pub(super) fn tls_files(tls: &Tls) -> Vec<PathBuf> {
    let mut files = Vec::new();
    if let Some((certificate, key)) = &tls.client {
        files.push(certificate.clone());
        files.push(key.clone());
    }
    files.push(tls.ca_file.clone());
    files
}

fn tls_config(tls: &Tls) -> Result<ClientTlsConfig, Error> {
    let ca = read(&tls.ca_file)?;
    // tonic would accept a file that is still being written, and then trust nobody.
    if CertificateDer::from_pem_slice(&ca).is_err() {
        let file = tls.ca_file.display();
        return Err(unavailable(format!(
            "the CA file {file} for etcd has no PEM certificate"
        )));
    }
    let mut config = ClientTlsConfig::new().ca_certificate(Certificate::from_pem(ca));
    if let Some((certificate, key)) = &tls.client {
        config = config.identity(Identity::from_pem(read(certificate)?, read(key)?));
    }
    Ok(config)
}

fn read(path: &PathBuf) -> Result<Vec<u8>, Error> {
    std::fs::read(path).map_err(|source| Error::Unavailable {
        message: format!(
            "the file {} for TLS to etcd cannot be read",
            Path::display(path)
        ),
        source: Some(source.into()),
    })
}
