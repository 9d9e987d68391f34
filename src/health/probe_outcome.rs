//! The possible results of a probe, and what each kind of failure says about the proxy.
//!
//! The *target* is the server that a probe requests. A *direct probe* repeats a failed request without the proxy.

use std::net::IpAddr;
use std::time::Duration;

use crawl_api::conditions as reasons;
use http::StatusCode;
use url::Url;

use super::geo::ExitLocation;

/// What a probe says about its proxy, after the direct probe and client reports were considered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ProbeOutcome {
    Succeeded {
        success: ProbeSuccess,
        latency: Duration,
    },
    Failed(ProbeFailure),
    /// The probe of this URL failed, but clients report successful traffic.
    ContradictedByClients {
        failure: ProbeFailure,
        url: Url,
    },
    /// The proxy refused the probe, probably because crawls use all connections that the vendor allows.
    AtConnectionLimit(ProbeFailure),
    /// The target also fails without the proxy, so the probe says nothing about the proxy.
    TargetFailed(ProbeFailure),
}

impl ProbeOutcome {
    pub(crate) fn failure(&self) -> Option<&ProbeFailure> {
        match self {
            Self::Succeeded { .. } => None,
            Self::Failed(failure)
            | Self::ContradictedByClients { failure, .. }
            | Self::AtConnectionLimit(failure)
            | Self::TargetFailed(failure) => Some(failure),
        }
    }
}

/// What a probe learned from a response that passed all checks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ProbeSuccess {
    /// Address that the target saw. Only echo targets report it.
    pub(crate) exit_ip: Option<IpAddr>,
    pub(crate) location: ExitLocation,
    /// Reason of the Healthy condition.
    pub(crate) reason: &'static str,
    /// Message of the Healthy condition.
    pub(crate) message: String,
}

/// The status of an HTTP response, and what a message may quote of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ResponseHead {
    pub(crate) status: StatusCode,
    /// See [`proxy_dial::quote_answer`]. It may contain a request ID, so compare [`ProbeFailure::kind_of_answer`] instead.
    pub(crate) quotation: String,
}

impl From<StatusCode> for ResponseHead {
    fn from(status: StatusCode) -> Self {
        let quotation = status.to_string();
        Self { status, quotation }
    }
}

/// Why a probe failed: one variant for each cause that has its own remedy.
///
/// The text becomes the message of the Healthy condition. It contains no password. Apart from a [`ResponseHead`], it
/// contains nothing that differs between two equal failures: each change would write the status.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ProbeFailure {
    #[error("nothing listens on the proxy's port")]
    ConnectionRefused,
    #[error("the proxy did not accept a connection in time")]
    ConnectTimeout,
    #[error("the proxy closed the connection during {0}")]
    ConnectAborted(&'static str),
    #[error("cannot connect to the proxy: {0}")]
    Connect(String),
    #[error(
        "the host in spec.endpoint has no public address, and the operator connects only to public \
         addresses and to networks in its flag --allow-proxy-cidrs"
    )]
    AddressNotAllowed,
    /// The proxy refuses the login. The value is its response, or `None` for SOCKS5, which has no text to quote.
    #[error(
        "the proxy refuses the login{}: check the account at the vendor, and the credentials in its list or in the \
         Secret of spec.auth. At a gateway with sessions, also check the template",
        .0.as_ref().map(|answer| format!(" with {}", answer.quotation)).unwrap_or_default()
    )]
    ProxyAuth(Option<ResponseHead>),
    #[error("the TLS handshake with the proxy failed: {0}")]
    ProxyTls(String),
    #[error("the proxy cannot reach the probe's target: {0}")]
    TargetUnreachable(String),
    #[error("the proxy answers CONNECT with {}", .0.quotation)]
    TunnelRefused(ResponseHead),
    #[error(
        "the certificate received through the proxy is not the target's: {0}. If your vendor ends TLS with its own CA \
         and may read your traffic, give that CA to your crawlers, and to the operator with --probe-ca-file (with make \
         demo: CA_FILE=FILE)"
    )]
    TlsIntercepted(String),
    #[error("the TLS handshake with the target failed: {0}")]
    Tls(String),
    #[error("the proxy accepted the connection, but no response arrived in time")]
    TimedOut,
    #[error("the response has status {}, which is not in expectedStatusCodes", .0.quotation)]
    UnexpectedStatus(ResponseHead),
    #[error("the response is not the target's: {0}")]
    UnexpectedContent(String),
    #[error("the exit IP is {seen}, expected {expected}")]
    WrongExitIp { seen: IpAddr, expected: String },
    #[error(
        "the exit IP {0} is the operator's own address: either the request bypassed the proxy, or \
         both share this address; in the second case, set healthCheck.expect.exitIP to it"
    )]
    ExitIpIsOwn(IpAddr),
    #[error("the exit IP {exit} is in {}, not in {expected}", seen.as_deref().unwrap_or("an unknown country"))]
    GeoMismatch {
        exit: IpAddr,
        seen: Option<String>,
        expected: String,
    },
    #[error("the health check cannot be run: {0}")]
    InvalidCheck(String),
}

impl ProbeFailure {
    /// The reason of the Healthy condition.
    pub(crate) fn reason(&self) -> &'static str {
        match self {
            Self::ConnectionRefused => reasons::REASON_CONNECTION_REFUSED,
            Self::ConnectTimeout => reasons::REASON_CONNECT_TIMEOUT,
            Self::ConnectAborted(_) => reasons::REASON_CONNECT_ABORTED,
            Self::Connect(_) => reasons::REASON_CONNECT_FAILED,
            Self::AddressNotAllowed => reasons::REASON_ADDRESS_NOT_ALLOWED,
            Self::ProxyAuth(_) => reasons::REASON_PROXY_AUTH_FAILED,
            Self::TargetUnreachable(_) | Self::TunnelRefused(_) => {
                reasons::REASON_TARGET_UNREACHABLE
            },
            Self::TlsIntercepted(_) => reasons::REASON_TLS_INTERCEPTED,
            Self::ProxyTls(_) => reasons::REASON_PROXY_TLS_FAILED,
            Self::Tls(_) => reasons::REASON_TLS_FAILED,
            Self::TimedOut => reasons::REASON_PROBE_TIMED_OUT,
            Self::UnexpectedStatus(_) => reasons::REASON_UNEXPECTED_STATUS,
            Self::UnexpectedContent(_) => reasons::REASON_UNEXPECTED_CONTENT,
            Self::WrongExitIp { .. } => reasons::REASON_WRONG_EXIT_IP,
            Self::ExitIpIsOwn(_) => reasons::REASON_EXIT_IP_IS_OWN,
            Self::GeoMismatch { .. } => reasons::REASON_GEO_MISMATCH,
            Self::InvalidCheck(_) => reasons::REASON_INVALID_HEALTH_CHECK,
        }
    }

    /// The message of the failure. It names the probed URL if a probe of another URL might succeed.
    pub(crate) fn describe(&self, url: Option<&Url>) -> String {
        let is_before_request = matches!(
            self,
            Self::ConnectionRefused | Self::ConnectTimeout | Self::Connect(_) | Self::ProxyTls(_)
        );
        match url.filter(|_| self.may_come_from_target() && !is_before_request) {
            Some(url) => format!(
                "{self} (the probe requested {url}; healthCheck.probeUrl or healthCheck.probes sets another URL)"
            ),
            None => self.to_string(),
        }
    }

    /// Whether the target or the operator's own network can be the cause. A direct probe then shows it.
    pub(crate) fn may_come_from_target(&self) -> bool {
        match self {
            Self::ConnectionRefused
            | Self::ConnectTimeout
            | Self::ConnectAborted(_)
            | Self::Connect(_)
            | Self::ProxyTls(_)
            | Self::TargetUnreachable(_)
            | Self::TunnelRefused(_)
            | Self::TlsIntercepted(_)
            | Self::Tls(_)
            | Self::TimedOut
            | Self::UnexpectedStatus(_)
            | Self::UnexpectedContent(_) => true,
            Self::AddressNotAllowed
            | Self::ProxyAuth(_)
            | Self::WrongExitIp { .. }
            | Self::ExitIpIsOwn(_)
            | Self::GeoMismatch { .. }
            | Self::InvalidCheck(_) => false,
        }
    }

    /// Whether the request has succeeded, but from another exit than the health check expects.
    pub(crate) fn concerns_exit(&self) -> bool {
        matches!(
            self,
            Self::WrongExitIp { .. } | Self::ExitIpIsOwn(_) | Self::GeoMismatch { .. }
        )
    }

    /// Whether successful traffic of clients contradicts this failure. The other failures concern who
    /// answered and from where, which clients may not notice.
    pub(crate) fn is_refuted_by_traffic(&self) -> bool {
        match self {
            Self::ConnectionRefused
            | Self::ConnectTimeout
            | Self::ConnectAborted(_)
            | Self::Connect(_)
            | Self::TargetUnreachable(_)
            | Self::TunnelRefused(_)
            | Self::TimedOut
            | Self::UnexpectedStatus(_) => true,
            Self::AddressNotAllowed
            | Self::ProxyAuth(_)
            | Self::ProxyTls(_)
            | Self::TlsIntercepted(_)
            | Self::Tls(_)
            | Self::UnexpectedContent(_)
            | Self::WrongExitIp { .. }
            | Self::ExitIpIsOwn(_)
            | Self::GeoMismatch { .. }
            | Self::InvalidCheck(_) => false,
        }
    }

    /// Whether an instance can fail in this way while it boots. Until cloud-init has configured the proxy, it may run with
    /// the settings of its package. The other failures concern its credentials, its exit or the health check.
    pub(crate) fn may_come_from_boot(&self) -> bool {
        self.may_come_from_target()
    }

    /// Whether this failure and `other` both come from a response that was wrong in the same way.
    pub(crate) fn is_same_wrong_response(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::UnexpectedStatus(ours), Self::UnexpectedStatus(theirs)) => {
                ours.status == theirs.status
            },
            (Self::UnexpectedContent(_), _) => self == other,
            _ => false,
        }
    }

    /// The HTTP response that made the probe fail, if its status was the reason.
    pub(crate) fn answer(&self) -> Option<&ResponseHead> {
        let (Self::ProxyAuth(Some(answer))
        | Self::TunnelRefused(answer)
        | Self::UnexpectedStatus(answer)) = self
        else {
            return None;
        };
        Some(answer)
    }

    /// A text by which two answers can be compared, such as `407 TRAFFIC_EXHAUSTED`. It has the status and the words after
    /// it, but no headers or request IDs. It is empty without an answer.
    pub(crate) fn kind_of_answer(&self) -> String {
        let Some(ResponseHead { status, quotation }) = self.answer() else {
            return String::new();
        };
        let is_ordinary_word = |word: &&str| {
            word.chars()
                .all(|it| it.is_alphabetic() || "_-,.:".contains(it))
        };
        // The first word of the quotation is the status code.
        let phrase: Vec<_> = quotation
            .split(' ')
            .skip(1)
            .take_while(is_ordinary_word)
            .collect();
        format!("{} {}", status.as_str(), phrase.join(" "))
    }

    /// Whether vendors answer in this way when an account has too many connections. A 502 or 503 does not count, because
    /// dead exits get these too.
    pub(crate) fn may_be_connection_limit(&self) -> bool {
        let status = self.answer().map(|answer| answer.status);
        matches!(self, Self::ProxyAuth(_)) || status == Some(StatusCode::TOO_MANY_REQUESTS)
    }

    /// Whether only a changed Proxy, Secret or account can help, not another machine or more time.
    pub(crate) fn needs_configuration_change(&self) -> bool {
        matches!(
            self,
            Self::AddressNotAllowed | Self::ProxyAuth(_) | Self::InvalidCheck(_)
        )
    }
}
