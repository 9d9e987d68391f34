//! Why a request about a lease fails.
//!
//! The predicates of [`Error`] overlap. `is_retryable` means that the request may have arrived or may work soon.
//! `is_outage` also includes all other errors without a status from the server, such as a refused connection. `is_denied`,
//! `is_unavailable` and `may_be_from_start` sort the refusals that have a status.

use std::io;
use std::time::Duration;

use crawl_api::lease::REASON_ACCESS_LOST;
use crawl_api::lease::denial::LeaseDenial;
use kube::core::Status;
use runtime_kit::{chain, tls};

/// kube-apiserver's whole answer for an APIService that is not available. Load balancers write it in capitals.
const MARKED_UNAVAILABLE: &str = "service unavailable";
/// How its answer begins if the APIService counts as available, but its server does not answer.
const NOT_REACHED: &str = "error trying to reach service: ";

/// An error of the lease client. No error contains the password of a proxy.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// There is no usable kubeconfig or ServiceAccount.
    #[error("cannot configure the Kubernetes client: {0}")]
    Config(String),
    /// The server has refused the request, or was not reached. See [`Error::status`].
    #[error("{}", chain(.error))]
    Request {
        /// `post`, `get` or `delete`.
        verb: &'static str,
        /// What kube returned.
        error: kube::Error,
    },
    /// There was no response in this time.
    #[error("the server did not answer within {}s", .0.as_secs())]
    Timeout(Duration),
    /// No proxy became free in time, or the lease ended while it waited.
    #[error("lease {name} got no proxy: {reason}")]
    NotBound {
        /// The name of the lease.
        name: String,
        /// Reason and message of the condition `Bound`.
        reason: String,
    },
    /// A held lease has ended.
    #[error("lease {name} is lost, its proxy may be used by others: {cause}")]
    Lost {
        /// The name of the lease.
        name: String,
        /// Why it has ended.
        cause: String,
    },
    /// The response is not what the API promises.
    #[error("the server's answer for lease {name} {problem}")]
    InvalidAnswer {
        /// The name of the lease.
        name: String,
        /// What is wrong with the response.
        problem: String,
    },
}

impl Error {
    /// The refusal of the server, such as one with the reason `NoProxyAvailable`.
    pub fn status(&self) -> Option<&Status> {
        if let Self::Request {
            error: kube::Error::Api(status),
            ..
        } = self
        {
            return Some(status);
        }
        None
    }

    /// The reasons, if a create was refused because no proxy is free or a quota is used up.
    pub fn denial(&self) -> Option<LeaseDenial> {
        LeaseDenial::from_status(self.status()?)
    }

    /// Whether the server may have carried out the request, or may do so if it is repeated.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Request {
                error: error @ (kube::Error::Service(_) | kube::Error::HyperError(_)),
                ..
            } => !is_connection_refused(error) && !is_misconfigured(error),
            Self::Request { .. } => self
                .status()
                .is_some_and(|status| matches!(status.code, 429 | 500 | 502 | 503 | 504)),
            Self::Timeout(_) => true,
            Self::Config(_)
            | Self::NotBound { .. }
            | Self::Lost { .. }
            | Self::InvalidAnswer { .. } => false,
        }
    }

    /// The error for a report or a renewal that was not sent, or that has to be sent again.
    pub(crate) const NO_ANSWER: Self = Self::Timeout(Duration::ZERO);

    pub(crate) fn code(&self) -> Option<u16> {
        self.status().map(|status| status.code)
    }

    /// Whether the API did not answer, as opposed to refusing this request.
    pub(crate) fn is_outage(&self) -> bool {
        self.is_retryable() || self.status().is_none()
    }

    /// Whether kube-apiserver says that lease-apiserver cannot serve, or lease-apiserver says so of itself. The server ends
    /// no lease while these answers come. testing/outage-cases.json has examples.
    pub(crate) fn is_unavailable(&self) -> bool {
        let Some(status) = self.status().filter(|it| it.code == 503) else {
            return self.is_store_failure();
        };
        if status.reason == "ServiceUnavailable" {
            return status.details.as_ref().is_none_or(|it| it.name.is_empty());
        }
        status.message == MARKED_UNAVAILABLE || status.message.starts_with(NOT_REACHED)
    }

    pub(crate) fn is_store_failure(&self) -> bool {
        self.status().is_some_and(|status| {
            matches!(
                (status.code, status.reason.as_str()),
                (500, "ServerTimeout") | (507, "InsufficientStorage")
            )
        })
    }

    /// Whether the lease is suspended, because its holder lacks a permission.
    pub(crate) fn is_suspension(&self) -> bool {
        let details = self.status().and_then(|status| status.details.as_ref());
        details.is_some_and(|it| it.causes.iter().any(|it| it.reason == REASON_ACCESS_LOST))
    }

    /// Whether it is certain that the request has had no effect.
    pub(crate) fn was_not_served(&self) -> bool {
        let Some(status) = self.status() else {
            return matches!(self, Self::Request { error, .. } if is_connection_refused(error));
        };
        let cause = status.message.strip_prefix(NOT_REACHED);
        let is_not_passed_on =
            status.message == MARKED_UNAVAILABLE || cause.is_some_and(|it| it.starts_with("dial "));
        (400..500).contains(&status.code) || (status.code == 503 && is_not_passed_on)
    }

    /// Whether this refusal could come from a kube-apiserver that is still starting. An exceeded quota or a missing lease
    /// cannot, because only the lease API reports those.
    pub(crate) fn may_be_from_start(&self) -> bool {
        self.status().is_some_and(|status| match status.code {
            401 | 403 => self.denial().is_none(),
            404 => !is_object_missing(status),
            _ => false,
        })
    }

    /// Whether a role, an admission policy or a webhook has refused the request.
    pub(crate) fn is_denied(&self) -> bool {
        matches!(self.code(), Some(400 | 403 | 422))
    }

    /// How long the server wants us to wait before the next attempt.
    pub(crate) fn retry_after(&self) -> Duration {
        let details = self.status().and_then(|status| status.details.as_ref());
        Duration::from_secs(details.map_or(0, |it| it.retry_after_seconds.into()))
    }

    /// Copies the error of a failed batch, so that each report and renewal in it can get one. The errors of kube cannot be
    /// cloned, so this builds a new error with the same text and of the same kind.
    pub(crate) fn duplicate(&self) -> Self {
        if let Self::Timeout(limit) = self {
            return Self::Timeout(*limit);
        }
        let is_refused =
            matches!(self, Self::Request { error, .. } if is_connection_refused(error));
        let kind = if is_refused {
            io::ErrorKind::ConnectionRefused
        } else {
            io::ErrorKind::Other
        };
        // The copy is a `kube::Error::Service`, which writes this prefix again.
        let text = self.to_string().replacen("ServiceError: ", "", 1);
        let error = match self.status() {
            Some(status) => kube::Error::Api(Box::new(status.clone())),
            None if matches!(self, Self::Request { error, .. } if is_misconfigured(error)) => {
                kube::Error::Service(Misconfigured(text).into())
            },
            None => kube::Error::Service(io::Error::new(kind, text).into()),
        };
        Self::Request {
            verb: "post",
            error,
        }
    }

    pub(crate) fn invalid_answer(name: &str, problem: impl Into<String>) -> Self {
        Self::InvalidAnswer {
            name: name.to_owned(),
            problem: problem.into(),
        }
    }
}

/// The copy of an error for which [`is_misconfigured`] holds.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Misconfigured(String);

/// Whether the request has not reached the server for a reason that waiting cannot mend: TLS fails, the kubeconfig's
/// plugin gives no credentials, or the server's name does not exist.
fn is_misconfigured(error: &kube::Error) -> bool {
    let mut sources = std::iter::successors(std::error::Error::source(error), |it| it.source());
    sources.any(|source| {
        let has_no_login = source.is::<kube::client::AuthError>();
        let has_no_address = source.downcast_ref().is_some_and(is_unknown_name);
        let is_copy = source.is::<Misconfigured>();
        let cannot_connect = has_no_address || tls::is_mismatch(source);
        cannot_connect || has_no_login || is_copy
    })
}

/// Whether DNS does not know the name. The standard library passes on only the resolver's text. These are the texts of
/// glibc, musl, macOS and Windows.
fn is_unknown_name(error: &io::Error) -> bool {
    let text = error.to_string();
    [
        "Name or service not known",
        "Name does not resolve",
        "nodename nor servname provided",
        "No such host is known",
    ]
    .iter()
    .any(|it| text.contains(it))
}

/// Whether the connection was refused, so that the server has certainly not received the request.
pub fn is_connection_refused(error: &kube::Error) -> bool {
    std::iter::successors(std::error::Error::source(error), |error| error.source())
        .filter_map(|source| source.downcast_ref::<io::Error>())
        .any(|source| source.kind() == io::ErrorKind::ConnectionRefused)
}

/// Whether a status says that the object does not exist. A 404 for the whole API does not.
pub fn is_object_missing(status: &Status) -> bool {
    let has_name = status
        .details
        .as_ref()
        .is_some_and(|details| !details.name.is_empty());
    status.code == 404 && has_name
}
