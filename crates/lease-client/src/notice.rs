//! Events that are no errors, but that a user may want to know.

use std::fmt;

use jiff::Timestamp;

/// An event for the log. It is displayed as a sentence.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the sentences explain the fields")]
pub enum Notice {
    /// A request has failed several times, and is repeated.
    Retrying { problem: String },
    /// The session has another exit than before.
    SessionMoved { message: String },
    /// A renewal has failed, and is repeated until the lease expires.
    NotRenewed { lease: String, problem: String },
    /// The lease API is unavailable, and leases outlast that. It comes once in each outage.
    Outage { problem: String },
    /// The outage of which the program was told has ended.
    OutageEnded,
    /// The lease cannot be renewed beyond the deadline.
    Draining { lease: String, deadline: Timestamp },
    /// The lease was given another proxy.
    OtherExit { lease: String },
    /// A release has failed. It is repeated until the client is closed, and the proxy stays taken meanwhile.
    NotReleased { lease: String, problem: String },
    /// The program has counted far more responses than it has called `proxy()`, so its requests do not keep the pace.
    SkipsTurns { lease: String },
    /// All leases for a site have had the rate 0 for 30 seconds, because others have its whole ceiling.
    NoShare {
        site: String,
        held_by: Option<String>,
    },
    /// The server has answered a report or a renewal with a warning.
    Warning { text: String },
}

impl fmt::Display for Notice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Retrying { problem } => write!(f, "the request failed, retrying: {problem}"),
            Self::SkipsTurns { lease } => write!(
                f,
                "the requests through lease {lease} do not keep the pace of the site: call proxy() before each request, or \
                 set keeps_pace to Some(false)"
            ),
            Self::NoShare { site, held_by } => {
                let holder = held_by.as_ref().map(|name| format!("lease {name}"));
                write!(
                    f,
                    "waiting for a share of the ceiling of {site}, most of which {} has. If its crawler is dead, delete that \
                     lease, or set shareTimeoutSeconds in the ProxySite",
                    holder.as_deref().unwrap_or("a lease of another namespace")
                )
            },
            Self::Warning { text } => f.write_str(text),
            Self::SessionMoved { message } => write!(f, "SessionMoved: {message}"),
            Self::NotRenewed { lease, problem } => {
                write!(f, "cannot renew lease {lease}, retrying: {problem}")
            },
            Self::Outage { problem } => write!(
                f,
                "the lease API is not available, so requests go on with the leases that they have: {problem}"
            ),
            Self::OutageEnded => f.write_str("the lease API is available again"),
            Self::Draining { lease, deadline } => write!(
                f,
                "the proxy of lease {lease} is being drained: the lease ends at {deadline}"
            ),
            Self::OtherExit { lease } => write!(f, "lease {lease} has another exit now"),
            Self::NotReleased { lease, problem } => write!(
                f,
                "lease {lease} was not deleted, and stays until it expires if this program ends before the API returns: {problem}"
            ),
        }
    }
}
