//! The SOCKS5 handshake (RFC 1928), with user name and password (RFC 1929). It reads no byte beyond the
//! proxy's reply.

use std::io;
use std::net::IpAddr;

use crawl_api::proxy_credentials::Credentials;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::{Error, Host, Target, TunnelRefusal};

const VERSION: u8 = 5;
// The methods of authentication.
const NO_AUTH: u8 = 0;
const PASSWORD: u8 = 2;
/// The version of the exchange of the password.
const PASSWORD_VERSION: u8 = 1;
/// The command that opens a TCP connection.
const CONNECT: u8 = 1;
// The types of addresses.
const IPV4: u8 = 1;
const DOMAIN: u8 = 3;
const IPV6: u8 = 4;

/// The first message of a client that offers two methods: none, and a password.
pub(crate) const GREETING_WITH_PASSWORD: [u8; 4] = [VERSION, 2, NO_AUTH, PASSWORD];

const NOT_SOCKS5: Error = Error::InvalidResponse("it is not SOCKS5");

/// Agrees on a method of authentication, logs in if the proxy asks for it, and has the proxy connect to `target`.
pub(crate) async fn handshake(
    proxy: &mut (impl AsyncRead + AsyncWrite + Unpin),
    target: &Target,
    credentials: Option<&Credentials>,
) -> Result<(), Error> {
    let greeting: &[u8] = match credentials {
        Some(_) => &GREETING_WITH_PASSWORD,
        None => &[VERSION, 1, NO_AUTH],
    };
    write(proxy, greeting).await?;
    // The proxy answers with the method that it has chosen. In its later replies, a status of 0 means success.
    match (read_array(proxy).await?, credentials) {
        ([VERSION, NO_AUTH], _) => {},
        ([VERSION, PASSWORD], Some(credentials)) => {
            write(proxy, &build_password_request(credentials)?).await?;
            let [_, status]: [u8; 2] = read_array(proxy).await?;
            if status != 0 {
                return Err(Error::CredentialsRefused);
            }
        },
        ([VERSION, _], _) => return Err(Error::CredentialsRefused),
        _ => return Err(NOT_SOCKS5),
    }
    write(proxy, &build_connect_request(target)).await?;
    let [version, status, _, address_type]: [u8; 4] = read_array(proxy).await?;
    if version != VERSION {
        return Err(NOT_SOCKS5);
    }
    if status != 0 {
        return Err(Error::TargetRefused(TunnelRefusal::Socks5(status)));
    }
    // The address and port of the proxy's own connection follow. They are not needed.
    let address_length = match address_type {
        IPV4 => 4,
        IPV6 => 16,
        DOMAIN => usize::from(read_array::<1>(proxy).await?[0]),
        _ => return Err(NOT_SOCKS5),
    };
    // An address has at most 255 bytes, and a port has 2.
    let mut rest = [0; 255 + 2];
    let read = proxy.read_exact(&mut rest[..address_length + 2]).await;
    read.map(drop).map_err(closed)
}

fn build_password_request(credentials: &Credentials) -> Result<Vec<u8>, Error> {
    let Credentials { username, password } = credentials;
    let mut request = vec![PASSWORD_VERSION];
    for text in [username, password] {
        let length = u8::try_from(text.len()).map_err(|_| {
            Error::CredentialsUnusable(
                "user name and password of a SOCKS5 proxy have at most 255 bytes each",
            )
        })?;
        request.push(length);
        request.extend_from_slice(text.as_bytes());
    }
    Ok(request)
}

fn build_connect_request(target: &Target) -> Vec<u8> {
    let mut request = Vec::with_capacity(64);
    // The third byte is reserved.
    request.extend_from_slice(&[VERSION, CONNECT, 0]);
    match target.host() {
        Host::Address(IpAddr::V4(ip)) => {
            request.push(IPV4);
            request.extend_from_slice(&ip.octets());
        },
        Host::Address(IpAddr::V6(ip)) => {
            request.push(IPV6);
            request.extend_from_slice(&ip.octets());
        },
        Host::Name(name) => {
            // `Target::new` refuses names of more than 255 bytes.
            let length = u8::try_from(name.len()).unwrap_or(u8::MAX);
            request.extend_from_slice(&[DOMAIN, length]);
            request.extend_from_slice(name.as_bytes());
        },
    }
    request.extend_from_slice(&target.port().to_be_bytes());
    request
}

async fn write(proxy: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> Result<(), Error> {
    proxy.write_all(bytes).await.map_err(closed)
}

async fn read_array<const N: usize>(
    proxy: &mut (impl AsyncRead + Unpin),
) -> Result<[u8; N], Error> {
    let mut bytes = [0; N];
    proxy.read_exact(&mut bytes).await.map_err(closed)?;
    Ok(bytes)
}

fn closed(source: io::Error) -> Error {
    Error::Closed {
        step: "the SOCKS5 handshake",
        source,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(crate::tests::seeded())]

        /// In RFC 1929, a byte with its length precedes each field.
        #[test]
        fn credentials_of_up_to_255_bytes_are_sent_unchanged(
            username in "\\PC{1,60}",
            password in "\\PC{1,60}",
        ) {
            let credentials = Credentials { username, password };
            let request = build_password_request(&credentials).unwrap();
            let (version, rest) = request.split_first().unwrap();
            prop_assert_eq!(*version, 1);
            let mut rest = rest;
            for text in [&credentials.username, &credentials.password] {
                let (length, after) = rest.split_first().unwrap();
                let (field, after) = after.split_at(usize::from(*length));
                prop_assert_eq!(field, text.as_bytes());
                rest = after;
            }
            prop_assert!(rest.is_empty());
        }
    }

    #[test]
    fn longer_credentials_are_unusable() {
        let credentials = Credentials {
            username: "u".into(),
            password: "p".repeat(256),
        };
        let refused = build_password_request(&credentials).unwrap_err();
        assert!(matches!(refused, Error::CredentialsUnusable(_)));
    }
}
