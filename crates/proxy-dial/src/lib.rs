//! Opens connections through a proxy: HTTP CONNECT, the same over TLS, and SOCKS5.
//!
//! [`Dialer`] does all steps. A caller that restricts addresses or wraps the socket does them one by
//! one: [`connect_tcp`], [`Connection::start`], [`Connection::open_tunnel`].
//!
//! Nothing here has a timeout: drop the future to give up. The proxy resolves the name of the target.

mod answer;
mod connection;
mod error;
mod http_connect;
mod socks5;
mod target;
#[cfg(test)]
mod tests;

use std::net::IpAddr;

use crawl_api::endpoint::Endpoint;
use crawl_api::proxy_credentials::Credentials;
use tokio::net::{TcpStream, lookup_host};
use tokio_rustls::TlsConnector;

pub use self::answer::quote_answer;
pub use self::connection::{Connection, Transport};
pub use self::error::{Error, Fault, TunnelRefusal};
pub use self::http_connect::{MAX_HEAD_BYTES, basic_auth};
pub use self::target::{Host, InvalidHost, Target};

/// Connects to proxies. Clones share their TLS settings.
#[derive(Clone)]
pub struct Dialer {
    tls: TlsConnector,
}

impl Dialer {
    /// `tls` verifies proxies with the scheme https.
    pub fn new(tls: TlsConnector) -> Self {
        Self { tls }
    }

    /// Connects to the proxy itself, with TLS if its scheme is https. An HTTP proxy then takes requests
    /// with a whole URL, and with [`basic_auth`] as `Proxy-Authorization`.
    pub async fn connect(&self, proxy: &Endpoint) -> Result<Connection, Error> {
        let stream = connect_tcp(&proxy.host, proxy.port, |_| true).await?;
        Connection::start(stream, proxy, &self.tls).await
    }

    /// Opens a tunnel to `target`. After an error the target has received no byte, so a retry is safe.
    pub async fn tunnel(
        &self,
        proxy: &Endpoint,
        credentials: Option<&Credentials>,
        target: &Target,
    ) -> Result<Connection, Error> {
        let mut connection = self.connect(proxy).await?;
        connection.open_tunnel(target, credentials).await?;
        Ok(connection)
    }
}

/// Opens a TCP connection with `TCP_NODELAY`. `host` is a name, or an address without brackets. Its
/// addresses are tried in turn, except those that `is_allowed` refuses.
pub async fn connect_tcp(
    host: &str,
    port: u16,
    is_allowed: impl Fn(IpAddr) -> bool,
) -> Result<TcpStream, Error> {
    let mut failure = Error::AddressNotAllowed;
    for address in lookup_host((host, port)).await.map_err(Error::Connect)? {
        if is_allowed(address.ip()) {
            match TcpStream::connect(address).await {
                Ok(stream) => {
                    stream.set_nodelay(true).map_err(Error::Connect)?;
                    return Ok(stream);
                },
                Err(error) => failure = Error::Connect(error),
            }
        }
    }
    Err(failure)
}
