//! Why a connection through a proxy failed.

use std::{fmt, io};

use http::StatusCode;

/// An error of a connection through a proxy. It contains no password, and text that the proxy sent is shortened and
/// escaped.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot connect to the proxy: {0}")]
    Connect(io::Error),
    #[error("the proxy has no address that is allowed")]
    AddressNotAllowed,
    #[error("the TLS handshake with the proxy failed: {0}")]
    Tls(io::Error),
    /// Some proxies also close the connection when they cannot reach the target.
    #[error("the proxy closed the connection during {step}")]
    Closed {
        step: &'static str,
        source: io::Error,
    },
    #[error("the response of the proxy is invalid: {0}")]
    InvalidResponse(&'static str),
    #[error("the proxy refuses the credentials")]
    CredentialsRefused,
    /// The protocol cannot carry these credentials.
    #[error("{0}")]
    CredentialsUnusable(&'static str),
    #[error("the proxy does not connect to the target: {0}")]
    TargetRefused(TunnelRefusal),
    /// An HTTP proxy has refused the login, or has said more than a status code. `answer` comes from
    /// [`quote_answer`](crate::quote_answer). Use [`Error::status`] to recognise every refusal of an HTTP proxy.
    #[error("the proxy answers {answer}")]
    Refused { status: StatusCode, answer: String },
}

/// What is to blame for an [`Error`], and so what may help.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The proxy is unreachable or broken. Another proxy may work.
    Proxy,
    /// The proxy refuses the login. Newer credentials may work, but vendors also answer so if an account is used up.
    Credentials,
    /// The proxy works, but cannot or will not reach the target.
    Target,
}

impl Error {
    /// The status with which an HTTP proxy has refused the tunnel.
    pub fn status(&self) -> Option<StatusCode> {
        let (Self::Refused { status, .. } | Self::TargetRefused(TunnelRefusal::Http(status))) =
            self
        else {
            return None;
        };
        Some(*status)
    }

    pub fn fault(&self) -> Fault {
        match self {
            Self::Connect(_)
            | Self::AddressNotAllowed
            | Self::Tls(_)
            | Self::Closed { .. }
            | Self::InvalidResponse(_) => Fault::Proxy,
            Self::CredentialsRefused | Self::CredentialsUnusable(_) => Fault::Credentials,
            Self::Refused { status, .. } if refuses_login(*status) => Fault::Credentials,
            Self::TargetRefused(_) | Self::Refused { .. } => Fault::Target,
        }
    }
}

/// Whether a proxy refuses the login with this status. tinyproxy answers wrong credentials with 401, and missing ones with
/// 407.
pub(crate) fn refuses_login(status: StatusCode) -> bool {
    matches!(status.as_u16(), 401 | 407)
}

/// How a proxy refused a tunnel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TunnelRefusal {
    /// The status of the response to CONNECT.
    Http(StatusCode),
    /// The reply field of RFC 1928, section 6.
    Socks5(u8),
}

impl fmt::Display for TunnelRefusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Http(status) => write!(f, "it answers CONNECT with {status}"),
            Self::Socks5(code) => write!(f, "it answers with SOCKS5 code {code}"),
        }
    }
}
