//! Opens the ports of servers, so that the same flags work in IPv4, IPv6 and dual-stack clusters.
//!
//! `0.0.0.0` means IPv4 only, because anything else could open a port that someone has restricted to IPv4.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use socket2::SockRef;
use tokio::net::{TcpListener, TcpSocket};

/// Length of the kernel's queue of connections.
const BACKLOG: u32 = 1024;

/// Listens on `address`. `[::]` means all addresses of both families, or those of IPv4 if the kernel has no IPv6.
///
/// On `[::]`, IPv4 clients have addresses such as `::ffff:192.0.2.1`. Use [`std::net::IpAddr::to_canonical`] on them.
pub async fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    if address.ip() == Ipv6Addr::UNSPECIFIED {
        bind_all(TcpSocket::new_v6(), address.port()).await
    } else {
        TcpListener::bind(address).await
    }
}

/// Listens on all addresses of both families. `ipv6` is the result of creating an IPv6 socket, so that tests can pass a failure.
async fn bind_all(ipv6: io::Result<TcpSocket>, port: u16) -> io::Result<TcpListener> {
    let socket = match ipv6 {
        Ok(socket) => socket,
        Err(error) => {
            tracing::info!(port, %error, "IPv6 is not available: listening on IPv4 only");
            return TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).await;
        },
    };
    // Accept IPv4 too. Without this call, that would depend on the sysctl net.ipv6.bindv6only.
    SockRef::from(&socket).set_only_v6(false)?;
    socket.set_reuseaddr(true)?;
    socket.bind((Ipv6Addr::UNSPECIFIED, port).into())?;
    socket.listen(BACKLOG)
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use tokio::net::TcpStream;

    use super::*;

    async fn assert_accepts(listener: &TcpListener, client: IpAddr) {
        let port = listener.local_addr().unwrap().port();
        let _stream = TcpStream::connect((client, port)).await.unwrap();
        let (_, peer) = listener.accept().await.unwrap();
        assert_eq!(peer.ip().to_canonical(), client);
    }

    #[tokio::test]
    #[ignore = "group: main; needs: ipv6"]
    async fn one_port_serves_over_ipv6_and_ipv4_whatever_the_default_of_the_system() {
        let socket = TcpSocket::new_v6().unwrap();
        SockRef::from(&socket).set_only_v6(true).unwrap();
        let listener = bind_all(Ok(socket), 0).await.unwrap();
        assert_accepts(&listener, Ipv6Addr::LOCALHOST.into()).await;
        assert_accepts(&listener, Ipv4Addr::LOCALHOST.into()).await;
    }

    #[tokio::test]
    async fn a_kernel_without_ipv6_serves_ipv4() {
        let listener = bind_all(Err(io::ErrorKind::Unsupported.into()), 0).await;
        assert_accepts(&listener.unwrap(), Ipv4Addr::LOCALHOST.into()).await;
    }

    #[tokio::test]
    async fn a_port_that_is_taken_in_one_family_is_an_error() {
        let taken = bind((Ipv4Addr::LOCALHOST, 0).into()).await.unwrap();
        let port = taken.local_addr().unwrap().port();
        let refused = bind((Ipv6Addr::UNSPECIFIED, port).into()).await;
        assert_eq!(refused.unwrap_err().kind(), io::ErrorKind::AddrInUse);
    }
}
