//! Opens the connection from a mock proxy to its target. The connection comes from the instance's
//! exit IP, if the target is on loopback.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    time::Duration,
};

use tokio::{
    net::{TcpSocket, TcpStream, lookup_host},
    time::timeout,
};

use super::Spec;

/// Timeout of a DNS lookup, and of each attempt to connect.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("cannot resolve {0:?}")]
    Resolve(String),
    #[error("cannot connect to {address}: {source}")]
    Connect {
        address: SocketAddr,
        source: io::Error,
    },
    #[error("{0} did not answer in time")]
    Timeout(String),
}

/// Connects to the first address of the host that answers. A host that is listed in
/// `spec.connect_to` is not resolved, but reached at the address given there.
pub(crate) async fn dial(host: &str, port: u16, spec: &Spec) -> Result<TcpStream, Error> {
    let listed = spec
        .connect_to
        .iter()
        .find(|(name, _)| name.eq_ignore_ascii_case(host));
    let addresses = match listed {
        Some((_, address)) => vec![*address],
        None => resolve(host, port).await?,
    };
    let mut last_error = Error::Resolve(host.to_owned());
    for address in addresses {
        match timeout(CONNECT_TIMEOUT, connect(address, spec.exit)).await {
            Ok(Ok(stream)) => return Ok(stream),
            Ok(Err(source)) => last_error = Error::Connect { address, source },
            Err(_) => last_error = Error::Timeout(address.to_string()),
        }
    }
    Err(last_error)
}

async fn resolve(host: &str, port: u16) -> Result<Vec<SocketAddr>, Error> {
    // URIs have brackets around IPv6 addresses, but resolvers do not accept them.
    let bare = host
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'))
        .unwrap_or(host);
    let found = timeout(CONNECT_TIMEOUT, lookup_host((bare, port)))
        .await
        .map_err(|_| Error::Timeout(host.to_owned()))?
        .map_err(|_| Error::Resolve(host.to_owned()))?;
    let mut addresses: Vec<SocketAddr> = found.collect();
    // IPv4 is tried first, because only such a connection can come from the exit IP.
    addresses.sort_by_key(SocketAddr::is_ipv6);
    Ok(addresses)
}

async fn connect(address: SocketAddr, exit: Ipv4Addr) -> io::Result<TcpStream> {
    let socket = match address.ip() {
        IpAddr::V4(ip) => {
            let socket = TcpSocket::new_v4()?;
            // A socket that is bound to a loopback address cannot reach other computers (EINVAL).
            // So only targets on loopback see the exit IP, and others see the address of this
            // computer.
            if ip.is_loopback() {
                socket.bind(SocketAddr::new(IpAddr::V4(exit), 0))?;
            }
            socket
        },
        IpAddr::V6(_) => TcpSocket::new_v6()?,
    };
    let stream = socket.connect(address).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}
