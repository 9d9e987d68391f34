//! The SOCKS5 side of a mock proxy (RFC 1928), with user name and password (RFC 1929). It shares
//! the port with HTTP, and a SOCKS5 client is recognised by its first byte, [`VERSION`].

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::timeout,
};

use super::{
    serve::{Connection, HEAD_TIMEOUT, PORTAL_PAGE},
    upstream::Upstream,
};
use crate::{faults::Behaviour, logins::Caller, model::ProxyAuth};

pub(super) const VERSION: u8 = 5;

/// Version of the user name and password exchange (RFC 1929).
const PASSWORD_VERSION: u8 = 1;

/// The only command that the proxy knows.
const CONNECT: u8 = 1;

mod address_type {
    pub(super) const IPV4: u8 = 1;
    pub(super) const DOMAIN: u8 = 3;
    pub(super) const IPV6: u8 = 4;
}

mod method {
    pub(super) const NONE: u8 = 0;
    pub(super) const PASSWORD: u8 = 2;
    pub(super) const NONE_ACCEPTABLE: u8 = 0xff;
}

mod login_status {
    pub(super) const ACCEPTED: u8 = 0;
    pub(super) const REFUSED: u8 = 1;
}

mod reply {
    pub(super) const SUCCEEDED: u8 = 0;
    pub(super) const NOT_ALLOWED: u8 = 2;
    pub(super) const HOST_UNREACHABLE: u8 = 4;
    pub(super) const COMMAND_UNSUPPORTED: u8 = 7;
    pub(super) const ADDRESS_UNSUPPORTED: u8 = 8;
}

/// A request that the proxy has admitted.
struct Admitted {
    host: String,
    port: u16,
    caller: Option<Caller>,
}

/// The result of the exchange of user name and password.
enum Authentication {
    NotNeeded,
    Accepted(ProxyAuth),
    Refused,
}

/// Serves one SOCKS5 client: it checks the login, connects to the target, and copies the bytes.
pub(super) async fn serve(mut client: TcpStream, connection: &Connection) -> io::Result<()> {
    let spec = &connection.spec;
    let admitted = timeout(HEAD_TIMEOUT, negotiate(&mut client, connection)).await??;
    let Some(Admitted { host, port, caller }) = admitted else {
        return client.shutdown().await;
    };
    if spec.behaviour == Behaviour::CaptivePortal {
        answer(&mut client, reply::SUCCEEDED).await?;
        client.write_all(PORTAL_PAGE.as_bytes()).await?;
        client.shutdown().await?;
        // If we closed the connection with unread bytes, the client would lose the page.
        return tokio::io::copy(&mut client, &mut tokio::io::sink())
            .await
            .map(drop);
    }
    match Upstream::open(&host, port, spec, caller).await {
        Ok(upstream) => {
            answer(&mut client, reply::SUCCEEDED).await?;
            upstream.tunnel(client, connection.gate.as_deref()).await
        },
        Err(error) => {
            tracing::debug!(%error, "the target is not reached");
            answer(&mut client, reply::HOST_UNREACHABLE).await?;
            client.shutdown().await
        },
    }
}

/// Reads the client's greeting, login and request. Returns `None` if the client was refused.
async fn negotiate(
    client: &mut TcpStream,
    connection: &Connection,
) -> io::Result<Option<Admitted>> {
    let [_version, count] = read::<2>(client).await?;
    let mut offered = vec![0; usize::from(count)];
    client.read_exact(&mut offered).await?;
    let login = match authenticate(client, connection, &offered).await? {
        Authentication::NotNeeded => None,
        Authentication::Accepted(login) => Some(login),
        Authentication::Refused => return Ok(None),
    };
    let [_version, command, _reserved, kind] = read::<4>(client).await?;
    let host = match kind {
        address_type::IPV4 => Ipv4Addr::from(read::<4>(client).await?).to_string(),
        address_type::DOMAIN => read_text(client).await?,
        address_type::IPV6 => Ipv6Addr::from(read::<16>(client).await?).to_string(),
        _ => {
            answer(client, reply::ADDRESS_UNSUPPORTED).await?;
            return Ok(None);
        },
    };
    let port = client.read_u16().await?;
    if command != CONNECT {
        answer(client, reply::COMMAND_UNSUPPORTED).await?;
        return Ok(None);
    }
    let Ok(caller) = connection.admit(login.as_ref(), &host) else {
        answer(client, reply::NOT_ALLOWED).await?;
        return Ok(None);
    };
    Ok(Some(Admitted { host, port, caller }))
}

/// Chooses one of the authentication methods that the client has `offered`, and checks the login if
/// the proxy needs one.
async fn authenticate(
    client: &mut TcpStream,
    connection: &Connection,
    offered: &[u8],
) -> io::Result<Authentication> {
    let spec = &connection.spec;
    let needs_login =
        spec.auth.is_some() || connection.gate.is_some() || spec.behaviour == Behaviour::RejectAuth;
    let method = if needs_login {
        method::PASSWORD
    } else {
        method::NONE
    };
    if !offered.contains(&method) {
        client
            .write_all(&[VERSION, method::NONE_ACCEPTABLE])
            .await?;
        return Ok(Authentication::Refused);
    }
    client.write_all(&[VERSION, method]).await?;
    if !needs_login {
        return Ok(Authentication::NotNeeded);
    }
    let [_version] = read::<1>(client).await?;
    let given = ProxyAuth {
        username: read_text(client).await?,
        password: read_text(client).await?,
    };
    let is_accepted = match &connection.gate {
        _ if spec.behaviour == Behaviour::RejectAuth => false,
        Some(gate) => !gate.refuses_everywhere(&given),
        None => spec.auth.as_ref() == Some(&given),
    };
    if is_accepted {
        client
            .write_all(&[PASSWORD_VERSION, login_status::ACCEPTED])
            .await?;
        Ok(Authentication::Accepted(given))
    } else {
        client
            .write_all(&[PASSWORD_VERSION, login_status::REFUSED])
            .await?;
        Ok(Authentication::Refused)
    }
}

/// Reads a length byte and a text of that length.
async fn read_text(client: &mut TcpStream) -> io::Result<String> {
    let mut bytes = vec![0; usize::from(client.read_u8().await?)];
    client.read_exact(&mut bytes).await?;
    String::from_utf8(bytes).map_err(io::Error::other)
}

async fn read<const N: usize>(client: &mut TcpStream) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    client.read_exact(&mut bytes).await?;
    Ok(bytes)
}

/// Sends the reply to a request. Its bound address and port are zero, because clients do not need
/// them for CONNECT.
async fn answer(client: &mut TcpStream, code: u8) -> io::Result<()> {
    client
        .write_all(&[VERSION, code, 0, address_type::IPV4, 0, 0, 0, 0, 0, 0])
        .await
}
