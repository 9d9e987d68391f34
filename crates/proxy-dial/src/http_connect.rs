//! Opens a tunnel through an HTTP proxy with the CONNECT method (RFC 9110, section 9.3.6).

use std::io;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use crawl_api::proxy_credentials::Credentials;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::error::refuses_login;
use crate::{Error, Target, TunnelRefusal, quote_answer};

/// The limit for the head of a response, including interim responses before it.
pub const MAX_HEAD_BYTES: usize = 64 * 1024;
const MAX_HEADERS: usize = 100;

const NOT_HTTP: Error = Error::InvalidResponse("it is not HTTP");
const TOO_LARGE: Error = Error::InvalidResponse("it has more than 64 KiB or 100 lines of headers");

/// Sends the request, and reads responses until one is a success or a refusal. Returns the bytes that were read beyond the
/// response. They come from the target.
pub(crate) async fn handshake(
    proxy: &mut (impl AsyncRead + AsyncWrite + Unpin),
    target: &Target,
    credentials: Option<&Credentials>,
) -> Result<Vec<u8>, Error> {
    let mut buffer = build_request(target, credentials)?;
    proxy.write_all(&buffer).await.map_err(closed)?;
    proxy.flush().await.map_err(closed)?;
    buffer.clear();

    // The length of the heads at the start of `buffer` that have been parsed.
    let mut consumed = 0;
    loop {
        let old_length = buffer.len();
        if old_length >= MAX_HEAD_BYTES {
            return Err(TOO_LARGE);
        }
        let room = u64::try_from(MAX_HEAD_BYTES - old_length).unwrap_or(u64::MAX);
        let read = (&mut *proxy).take(room).read_buf(&mut buffer).await;
        if read.map_err(closed)? == 0 {
            return Err(closed(io::ErrorKind::UnexpectedEof.into()));
        }
        // After the first read, parsing waits for a line break. So a head that arrives byte by byte is not parsed for every byte.
        if old_length > 0 && !buffer[old_length..].contains(&b'\n') {
            continue;
        }
        while let Some((status, length)) = parse_head(&buffer[consumed..], credentials)? {
            consumed += length;
            if status.is_success() {
                return Ok(buffer[consumed..].to_vec());
            }
        }
    }
}

fn build_request(target: &Target, credentials: Option<&Credentials>) -> Result<Vec<u8>, Error> {
    // `handshake` reuses this buffer for the response, and most responses fit into it.
    let mut request = Vec::with_capacity(512);
    io::Write::write_fmt(
        &mut request,
        format_args!(
            "CONNECT {target} HTTP/1.1\r\nHost: {target}\r\nUser-Agent: proxy-operator\r\n"
        ),
    )
    .map_err(closed)?;
    if let Some(credentials) = credentials {
        request.extend_from_slice(b"Proxy-Authorization: ");
        request.extend_from_slice(basic_auth(credentials)?.as_bytes());
        request.extend_from_slice(b"\r\n");
    }
    request.extend_from_slice(b"\r\n");
    Ok(request)
}

/// Status and length of the head at the start of `bytes`, if it is complete. A refusal is an error.
fn parse_head(
    bytes: &[u8],
    credentials: Option<&Credentials>,
) -> Result<Option<(StatusCode, usize)>, Error> {
    let mut headers = [httparse::EMPTY_HEADER; MAX_HEADERS];
    let mut response = httparse::Response::new(&mut headers);
    match response.parse(bytes) {
        Ok(httparse::Status::Complete(length)) => {
            let status =
                StatusCode::from_u16(response.code.unwrap_or_default()).map_err(|_| NOT_HTTP)?;
            match status.as_u16() {
                // An interim response or a success. 101 would switch protocols, and counts as a refusal.
                100 | 102..=299 => Ok(Some((status, length))),
                _ => Err(refusal(status, &response, credentials)),
            }
        },
        Ok(httparse::Status::Partial) => Ok(None),
        Err(httparse::Error::TooManyHeaders) => Err(TOO_LARGE),
        Err(_) => Err(NOT_HTTP),
    }
}

/// Returns the error for a response that refuses the tunnel. It quotes the response if that says more than its status.
fn refusal(
    status: StatusCode,
    response: &httparse::Response<'_, '_>,
    credentials: Option<&Credentials>,
) -> Error {
    let headers: HeaderMap = response
        .headers
        .iter()
        .filter_map(|header| {
            let name = HeaderName::try_from(header.name).ok()?;
            Some((name, HeaderValue::from_bytes(header.value).ok()?))
        })
        .collect();
    let reason = response.reason.unwrap_or_default().as_bytes();
    let answer = quote_answer(status, reason, &headers, credentials);
    if answer == status.to_string() && !refuses_login(status) {
        return Error::TargetRefused(TunnelRefusal::Http(status));
    }
    Error::Refused { status, answer }
}

/// The value of `Proxy-Authorization`: the Basic scheme (RFC 7617) with UTF-8. Its debug format hides it.
pub fn basic_auth(credentials: &Credentials) -> Result<HeaderValue, Error> {
    let Credentials { username, password } = credentials;
    if username.contains(':') {
        return Err(Error::CredentialsUnusable(
            "the user name contains a colon, which HTTP proxies read as its end",
        ));
    }
    let mut text = String::from("Basic ");
    STANDARD.encode_string([username.as_str(), password].join(":"), &mut text);
    let mut value = HeaderValue::try_from(text).map_err(|_| {
        Error::CredentialsUnusable("the credentials do not fit into an HTTP header")
    })?;
    value.set_sensitive(true);
    Ok(value)
}

fn closed(source: io::Error) -> Error {
    Error::Closed {
        step: "the CONNECT request",
        source,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn encode(username: &str, password: &str) -> Result<HeaderValue, Error> {
        basic_auth(&Credentials {
            username: username.into(),
            password: password.into(),
        })
    }

    /// Decodes as a server does (RFC 7617): the user name ends at the first colon.
    fn decode(value: &HeaderValue) -> (String, String) {
        let token = value.to_str().unwrap().strip_prefix("Basic ").unwrap();
        let text = String::from_utf8(STANDARD.decode(token).unwrap()).unwrap();
        let (username, password) = text.split_once(':').unwrap();
        (username.to_owned(), password.to_owned())
    }

    #[test]
    fn every_printable_byte_is_sent_unchanged_except_a_colon_in_the_user_name() {
        for byte in b'!'..=b'~' {
            let text = format!("a{}b", char::from(byte));
            let (_, password) = decode(&encode("user", &text).unwrap());
            assert_eq!(password, text);
            match encode(&text, "password") {
                Ok(value) => {
                    let (username, _) = decode(&value);
                    assert_eq!(username, text);
                },
                Err(refused) => {
                    assert_eq!(byte, b':');
                    assert!(matches!(refused, Error::CredentialsUnusable(_)));
                },
            }
        }
    }

    proptest! {
        #![proptest_config(crate::tests::seeded())]

        #[test]
        fn utf_8_credentials_are_sent_unchanged(
            username in "[^:\\p{Cc}]{1,64}",
            password in "\\PC{0,64}",
        ) {
            let value = encode(&username, &password).unwrap();
            prop_assert!(value.is_sensitive());
            prop_assert_eq!(decode(&value), (username, password));
        }
    }
}
