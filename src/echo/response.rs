//! The signed response of the echo server, a probe target that reports from which address a request
//! came. The operator's health engine verifies it.
//!
//! The signature covers the nonce of the request, so a proxy cannot replay a cached response. Only
//! the echo server and the operator know the key, so a proxy cannot forge one.

use std::fmt;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use aws_lc_rs::hmac;
use data_encoding::HEXLOWER;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

/// The first line of the signed text. It keeps a signature from being valid in another protocol that
/// uses the same key.
const SIGNATURE_CONTEXT: &str = "proxy-operator-echo/v1";
const MIN_KEY_BYTES: usize = 16;

#[derive(Debug, thiserror::Error)]
pub enum EchoKeyError {
    #[error("cannot read the echo key {}", path.display())]
    Read {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    #[error(
        "the echo key has {length} bytes and needs at least {MIN_KEY_BYTES}: create one with \
         `openssl rand -hex 32`"
    )]
    TooShort { length: usize },
}

/// The key that the echo server and the health engine share.
#[derive(Clone)]
pub struct EchoKey(hmac::Key);

impl fmt::Debug for EchoKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("EchoKey(redacted)")
    }
}

impl EchoKey {
    /// Makes a key of these bytes. It ignores white space at the end, such as the line break of a
    /// file.
    pub fn new(bytes: &[u8]) -> Result<Self, EchoKeyError> {
        let bytes = bytes.trim_ascii_end();
        let length = bytes.len();
        if length < MIN_KEY_BYTES {
            return Err(EchoKeyError::TooShort { length });
        }
        Ok(Self(hmac::Key::new(hmac::HMAC_SHA256, bytes)))
    }

    pub fn read(path: &Path) -> Result<Self, EchoKeyError> {
        let bytes = std::fs::read(path).map_err(|source| EchoKeyError::Read {
            path: path.to_owned(),
            source,
        })?;
        Self::new(&bytes)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EchoResponse {
    /// Copied from the request.
    pub nonce: String,
    /// Address that the request came from.
    pub ip: IpAddr,
    /// Time on the echo server.
    pub time: Timestamp,
    /// HMAC-SHA-256 of the other fields, in hexadecimal.
    pub signature: String,
}

/// Why a response is not the echo server's response to this request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ForgedResponse {
    #[error("it belongs to another request, as a cached response does")]
    Nonce,
    #[error("its signature is wrong: either the proxy changed it, or the two echo keys differ")]
    Signature,
}

impl EchoResponse {
    pub fn sign(key: &EchoKey, nonce: String, ip: IpAddr, time: Timestamp) -> Self {
        let tag = hmac::sign(&key.0, signed_text(&nonce, ip, time).as_bytes());
        Self {
            nonce,
            ip,
            time,
            signature: HEXLOWER.encode(tag.as_ref()),
        }
    }

    /// Returns the address that the request with this nonce came from.
    pub fn verify(&self, key: &EchoKey, nonce: &str) -> Result<IpAddr, ForgedResponse> {
        let Self {
            nonce: signed_nonce,
            ip,
            time,
            signature,
        } = self;
        let text = signed_text(signed_nonce, *ip, *time);
        let tag = HEXLOWER
            .decode(signature.as_bytes())
            .map_err(|_| ForgedResponse::Signature)?;
        hmac::verify(&key.0, text.as_bytes(), &tag).map_err(|_| ForgedResponse::Signature)?;
        if signed_nonce != nonce {
            return Err(ForgedResponse::Nonce);
        }
        Ok(*ip)
    }
}

/// The text that the signature covers. A nonce contains no line breaks, so two different responses
/// never have the same text.
fn signed_text(nonce: &str, ip: IpAddr, time: Timestamp) -> String {
    format!("{SIGNATURE_CONTEXT}\n{nonce}\n{ip}\n{time}")
}

/// Whether a text is a nonce, which has 16 to 128 letters, digits, dashes and underscores.
pub(super) fn is_valid_nonce(text: &str) -> bool {
    let fits = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    (16..=128).contains(&text.len()) && text.bytes().all(fits)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn response() -> (EchoKey, EchoResponse) {
        let key = EchoKey::new(b"0123456789abcdef").unwrap();
        let ip = "203.0.113.7".parse().unwrap();
        let response =
            EchoResponse::sign(&key, "nonce-of-16-char".into(), ip, Timestamp::UNIX_EPOCH);
        (key, response)
    }

    #[test]
    fn a_response_survives_serialization() {
        let (key, response) = response();
        let json = serde_json::to_vec(&response).unwrap();
        let parsed: EchoResponse = serde_json::from_slice(&json).unwrap();
        let verified = parsed.verify(&key, "nonce-of-16-char");
        assert_eq!(verified, Ok("203.0.113.7".parse().unwrap()));
    }

    #[test]
    fn a_response_to_another_request_is_refused() {
        let (key, response) = response();
        assert_eq!(
            response.verify(&key, "another-nonce-16"),
            Err(ForgedResponse::Nonce)
        );
    }

    #[test]
    fn a_changed_response_is_refused() {
        let (key, response) = response();
        let nonce = response.nonce.clone();
        for forged in [
            EchoResponse {
                ip: "203.0.113.8".parse().unwrap(),
                ..response.clone()
            },
            EchoResponse {
                time: Timestamp::MAX,
                ..response.clone()
            },
            EchoResponse {
                nonce: "another-nonce-16".into(),
                ..response.clone()
            },
            EchoResponse {
                signature: "00".repeat(32),
                ..response.clone()
            },
            EchoResponse {
                signature: String::new(),
                ..response.clone()
            },
        ] {
            assert_eq!(
                forged.verify(&key, &nonce),
                Err(ForgedResponse::Signature),
                "{forged:?}"
            );
        }
        let other = EchoKey::new(b"another-key-of-16-bytes").unwrap();
        assert_eq!(
            response.verify(&other, &nonce),
            Err(ForgedResponse::Signature)
        );
    }

    #[test]
    fn a_short_key_is_refused_and_white_space_at_its_end_is_ignored() {
        assert!(matches!(
            EchoKey::new(b"short \n"),
            Err(EchoKeyError::TooShort { length: 5 })
        ));
        let (_, response) = response();
        let key = EchoKey::new(b"0123456789abcdef\n").unwrap();
        assert!(response.verify(&key, "nonce-of-16-char").is_ok());
    }

    #[test]
    fn a_nonce_has_a_limited_length_and_alphabet() {
        assert!(is_valid_nonce("abcdefghijklmn-_"));
        for bad in [
            "",
            "short",
            &"x".repeat(129),
            "with a space 1234",
            "with\na line 12345",
        ] {
            assert!(!is_valid_nonce(bad), "{bad:?}");
        }
    }
}
