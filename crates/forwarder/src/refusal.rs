//! The errors with which the forwarder itself refuses a client that gets no connection.
//!
//! Most clients show only the status line of a refused CONNECT, so the reason is there. No refusal has the status 403 or
//! 429, which crawlers take for a ban.

use std::fmt::{self, Write};
use std::time::Duration;

use crawl_api::lease::denial::{LeaseDenial, Reason};
use http::StatusCode;

/// How the forwarder names itself in `Proxy-Status`.
pub(crate) const NAME: &str = "kubectl-px";
const MAX_MESSAGE_BYTES: usize = 600;
const MAX_CAUSE_CHARS: usize = 40;

/// Defines [`RefusalKind`] from a table, in which each row has a name, a status and an error type of RFC 9209.
macro_rules! kinds {
    ($($kind:ident: $status:ident, $error:literal;)*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(crate) enum RefusalKind {
            $($kind,)*
        }

        impl RefusalKind {
            pub(crate) const ALL: &[Self] = &[$(Self::$kind),*];

            /// Its name, its status, and its error type of RFC 9209.
            fn parts(self) -> (&'static str, StatusCode, &'static str) {
                match self { $(Self::$kind => (stringify!($kind), StatusCode::$status, $error),)* }
            }
        }
    };
}

kinds! {
    InvalidRequest: BAD_REQUEST, "http_request_error";
    InvalidUserName: BAD_REQUEST, "http_request_error";
    NotAProxyRequest: BAD_REQUEST, "http_request_error";
    UnknownExit: NOT_FOUND, "http_request_error";
    UnknownTurn: NOT_FOUND, "http_request_error";
    UserNameRequired: PROXY_AUTHENTICATION_REQUIRED, "http_request_denied";
    WrongPassword: PROXY_AUTHENTICATION_REQUIRED, "http_request_denied";
    HandshakeTimeout: REQUEST_TIMEOUT, "http_request_error";
    HeadersTooLarge: REQUEST_HEADER_FIELDS_TOO_LARGE, "http_request_error";
    TooManyConnections: SERVICE_UNAVAILABLE, "connection_limit_reached";
    TooManySessions: SERVICE_UNAVAILABLE, "connection_limit_reached";
    NoProxyAvailable: SERVICE_UNAVAILABLE, "destination_unavailable";
    QuotaExceeded: SERVICE_UNAVAILABLE, "connection_limit_reached";
    PaceExceeded: SERVICE_UNAVAILABLE, "connection_limit_reached";
    LeaseRefused: SERVICE_UNAVAILABLE, "proxy_configuration_error";
    LeaseAPIUnavailable: SERVICE_UNAVAILABLE, "proxy_internal_error";
    ProxyUnreachable: SERVICE_UNAVAILABLE, "destination_unavailable";
    ProxyAuthFailed: SERVICE_UNAVAILABLE, "proxy_configuration_error";
    TargetUnreachable: SERVICE_UNAVAILABLE, "destination_unavailable";
    TargetTimeout: SERVICE_UNAVAILABLE, "connection_timeout";
    NoResponse: SERVICE_UNAVAILABLE, "http_response_incomplete";
}

/// The forwarder's answer to a client that gets no connection, or whose request to the forwarder itself fails.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ForwarderRefusal {
    pub(crate) kind: RefusalKind,
    /// Reasons that the lease API gave, such as `InCooldown`. They have only letters and digits.
    causes: Vec<String>,
    /// The explanation for the user, in printable ASCII.
    message: String,
    retry_after: Option<u32>,
    /// The server's reasons for denying a lease, if that is why the client is refused. Decisions about leases depend on this
    /// field, and never on the causes or the message.
    pub(crate) denial: Option<LeaseDenial>,
}

impl RefusalKind {
    pub(crate) fn name(self) -> &'static str {
        let (name, _, _) = self.parts();
        name
    }

    /// Whether this refusal is part of normal use, and so is neither logged nor counted. It is caused by a client that
    /// first connects without a user name, by `--check`, or by the unused connections of browsers.
    pub(crate) fn is_routine(self) -> bool {
        matches!(
            self,
            Self::UserNameRequired | Self::NotAProxyRequest | Self::HandshakeTimeout
        )
    }

    /// Returns a refusal of this kind with this message.
    pub(crate) fn because(self, message: impl AsRef<str>) -> ForwarderRefusal {
        let message = runtime_kit::shortened(message.as_ref(), MAX_MESSAGE_BYTES);
        let printable = |c: char| if c.is_ascii_graphic() { c } else { ' ' };
        ForwarderRefusal {
            kind: self,
            causes: Vec::new(),
            message: message.chars().map(printable).collect(),
            retry_after: None,
            denial: None,
        }
    }
}

impl ForwarderRefusal {
    /// The refusal of a connection that gets no lease for these reasons.
    pub(crate) fn denied(denial: LeaseDenial, message: &str) -> Self {
        // The server's remedy names fields of a lease, which the user of a forwarder cannot set.
        let message = if denial.has(Reason::OtherExit) {
            "this session waits for its own exit, which is in use or unusable: raise --wait, or give the proxies more slots"
        } else {
            message
        };
        let remedy = denial.has(Reason::AtTargetCapacity).then_some(
            ". Other leases for this site have the exits: close idle connections, or raise maxLeasesPerTarget of the pool",
        );
        let message = [message, remedy.unwrap_or_default()].concat();
        let mut refusal = if denial.has(Reason::QuotaExceeded) {
            RefusalKind::QuotaExceeded.because(message)
        } else {
            let names = denial.reasons.iter().map(|reason| reason.name());
            names.fold(
                RefusalKind::NoProxyAvailable.because(message),
                Self::with_cause,
            )
        };
        refusal.retry_after = denial
            .retry_after
            .and_then(|time| time.as_secs().try_into().ok());
        refusal.denial = Some(denial);
        refusal
    }

    /// Adds a cause to the reason phrase. Only its letters and digits are kept.
    pub(crate) fn with_cause(mut self, cause: &str) -> Self {
        let name: String = cause
            .chars()
            .filter(char::is_ascii_alphanumeric)
            .take(MAX_CAUSE_CHARS)
            .collect();
        if !name.is_empty() {
            self.causes.push(name);
        }
        self
    }

    /// Sets `Retry-After`. The header has whole seconds, so the time is rounded up.
    pub(crate) fn with_retry_after(mut self, time: Duration) -> Self {
        self.retry_after = (time.as_secs() + 1).try_into().ok();
        self
    }

    /// Whether a `ProxySite` blocks the site.
    pub(crate) fn is_blocked(&self) -> bool {
        let denial = self.denial.as_ref();
        denial.is_some_and(|denial| denial.is_permanent() && denial.has(Reason::SiteBlocked))
    }

    pub(crate) fn has_cause(&self, cause: &str) -> bool {
        self.causes.iter().any(|known| known == cause)
    }

    /// Whether the target lists of all proxies exclude the host. A connection to another host may still get a proxy.
    pub(crate) fn is_about_host(&self) -> bool {
        let denial = self.denial.as_ref();
        denial.is_some_and(|denial| denial.is_permanent() && denial.has(Reason::TargetNotAllowed))
    }

    pub(crate) fn status(&self) -> StatusCode {
        let (_, status, _) = self.kind.parts();
        status
    }

    /// The reason phrase, such as `NoProxyAvailable InCooldown`.
    pub(crate) fn reason(&self) -> String {
        let causes = self.causes.iter().map(String::as_str);
        let words: Vec<_> = [self.kind.name()].into_iter().chain(causes).collect();
        words.join(" ")
    }

    pub(crate) fn headers(&self) -> Vec<(&'static str, String)> {
        let details = self.to_string().replace('\\', "\\\\").replace('"', "\\\"");
        let (_, _, error) = self.kind.parts();
        let mut headers = vec![
            (
                "Proxy-Status",
                format!("{NAME}; error={error}; details=\"{details}\""),
            ),
            ("Content-Type", "text/plain".to_owned()),
        ];
        if self.status() == StatusCode::PROXY_AUTHENTICATION_REQUIRED {
            headers.push(("Proxy-Authenticate", format!("Basic realm=\"{NAME}\"")));
        }
        if self.status() == StatusCode::SERVICE_UNAVAILABLE {
            headers.push(("Retry-After", self.retry_after.unwrap_or(1).to_string()));
        }
        headers
    }

    /// A whole response, after which the connection is closed.
    pub(crate) fn to_http(&self) -> String {
        let mut text = format!("HTTP/1.1 {} {}\r\n", self.status().as_u16(), self.reason());
        let body = format!("{self}\n");
        let framing = [
            ("Content-Length", body.len().to_string()),
            ("Connection", "close".to_owned()),
        ];
        for (name, value) in self.headers().into_iter().chain(framing) {
            let _infallible = write!(text, "{name}: {value}\r\n");
        }
        text + "\r\n" + &body
    }
}

impl fmt::Display for ForwarderRefusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.reason(), self.message)
    }
}

impl From<lease_client::Error> for ForwarderRefusal {
    fn from(error: lease_client::Error) -> Self {
        let Some(status) = error.status() else {
            let has_no_proxy = matches!(
                error,
                lease_client::Error::NotBound { .. } | lease_client::Error::Lost { .. }
            );
            return if has_no_proxy {
                Self::denied(LeaseDenial::default(), &error.to_string())
            } else {
                RefusalKind::LeaseAPIUnavailable.because(error.to_string())
            };
        };
        if let Some(denial) = error.denial() {
            return Self::denied(denial, &status.message);
        }
        let message = &status.message;
        let details = status.details.as_ref();
        let mut refusal = match status.code {
            404 if !lease_client::is_object_missing(status) => RefusalKind::LeaseAPIUnavailable
                .because("the cluster has no lease API: is lease-apiserver installed?"),
            429 | 500.. => RefusalKind::LeaseAPIUnavailable.because(message),
            _ => RefusalKind::LeaseRefused
                .because(message)
                .with_cause(&status.reason),
        };
        refusal.retry_after = details
            .map(|details| details.retry_after_seconds)
            .filter(|seconds| *seconds > 0);
        refusal
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn the_docs_explain_each_reason_with_its_status() {
        let page = include_str!("../../../docs/reference/errors.md");
        for kind in RefusalKind::ALL {
            let (name, status, _) = kind.parts();
            let row = format!("| {} | `{name}`", status.as_u16());
            assert!(page.contains(&row), "{row}");
        }
    }

    proptest! {
        #![proptest_config(crate::seeded())]

        #[test]
        fn no_text_of_others_adds_a_header_or_ends_a_string(
            message in "[a\"\\\\\r\n\0ü:; ]{0,30}",
            cause in "[A\r\n:\" ]{0,8}",
        ) {
            let text = RefusalKind::NoProxyAvailable.because(message).with_cause(&cause).to_http();
            let mut headers = [httparse::EMPTY_HEADER; 16];
            let mut response = httparse::Response::new(&mut headers);
            prop_assert!(response.parse(text.as_bytes()).unwrap().is_complete());
            // These are Proxy-Status, Content-Type, Retry-After, Content-Length and Connection.
            prop_assert_eq!(response.headers.len(), 5);
            // A string of RFC 8941 has the escapes of JSON.
            let status = str::from_utf8(response.headers[0].value).unwrap();
            let details: String = serde_json::from_str(status.split_once("details=").unwrap().1).unwrap();
            let expected = format!("\r\n\r\n{details}\n");
            prop_assert!(text.ends_with(&expected));
        }
    }
}
