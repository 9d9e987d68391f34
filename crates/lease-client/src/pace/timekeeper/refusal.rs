//! Describes a site's refusal of one request, for which the timekeeper pauses the exit and the server gets a report.
//!
//! Either the program has decided that it is a rate limit, or it is only *observed*. It then has *evidence*, from which the
//! server decides whether it is a rate limit, a ban or an outage.

use std::time::Duration;

use crawl_api::lease_report::{LeaseReportSpec, ReportResult};
use crawl_api::pace::{Evidence, MAX_PAUSE};

use crate::BlockName;

/// The longest `Retry-After` that the API accepts.
const MAX_RETRY_AFTER_SECONDS: u32 = 86_400;

/// A site has refused a request, for its rate or perhaps for its address.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RateRefusal {
    /// The status code of the response.
    pub http_status: Option<u16>,
    /// Its header `Retry-After`.
    pub retry_after_seconds: Option<u32>,
    /// The lease keeps its exit even if the refusals outlast the pauses.
    pub(crate) keeps_exit: bool,
    /// The lease takes a free exit if it is refused again after a pause.
    pub(crate) may_move: bool,
    /// The facts from which the server decides what kind of refusal this is. It is `None` if the program has decided that
    /// it is a rate limit.
    pub(super) evidence: Option<Evidence>,
    /// Whether the program has compared several exits. The lease may then leave this exit without waiting for a pause.
    pub(super) is_compared: bool,
    block: Option<BlockName>,
}

impl RateRefusal {
    /// A rate limit with this status code and `Retry-After`, as far as they are known.
    pub fn new(http_status: Option<u16>, retry_after_seconds: Option<u32>) -> Self {
        Self {
            http_status: http_status.filter(|status| (100..=599).contains(status)),
            retry_after_seconds: retry_after_seconds
                .map(|seconds| seconds.min(MAX_RETRY_AFTER_SECONDS)),
            ..Self::default()
        }
    }

    /// A refusal that may be a rate limit, a ban or an outage, such as a 403, a 5xx or a dropped connection. The server
    /// finds out which by waiting. Use it only if the page is not the cause.
    pub fn observed(http_status: Option<u16>, retry_after_seconds: Option<u32>) -> Self {
        let evidence = Evidence {
            unexplained: http_status != Some(429),
            ..Evidence::default()
        };
        Self {
            evidence: Some(evidence),
            ..Self::new(http_status, retry_after_seconds)
        }
    }

    /// Like [`Self::observed`], for a program that has compared its exits. The lease may get another exit for it.
    #[must_use]
    pub fn with_evidence(self, evidence: Evidence) -> Self {
        Self {
            evidence: Some(evidence),
            may_move: true,
            is_compared: true,
            ..self
        }
    }

    /// Forbids the server to give the lease another exit for this refusal, unless the exit gets a cooldown. Use it for a
    /// login that your program moves itself, once another exit has done better.
    #[must_use]
    pub fn without_move(self) -> Self {
        Self {
            may_move: false,
            ..self
        }
    }

    /// Sets the name of the block page, if the refusal was one.
    #[must_use]
    pub fn with_block(self, block: Option<BlockName>) -> Self {
        Self { block, ..self }
    }

    /// Returns a refusal if a response is one: it has the status 429, or 503 with `Retry-After`.
    pub fn of_response(http_status: u16, retry_after_seconds: Option<u32>) -> Option<Self> {
        (http_status == 429 || (http_status == 503 && retry_after_seconds.is_some()))
            .then(|| Self::observed(Some(http_status), retry_after_seconds))
    }

    /// Whether the site asks for a longer pause than an exit makes without a cooldown.
    pub(super) fn needs_cooldown(self) -> bool {
        self.retry_after() > Some(MAX_PAUSE)
    }

    /// Returns the pause that the site asks for. For an observed refusal, a pause above `MAX_PAUSE` is left to the server,
    /// because a single page may give that answer to every exit.
    pub(super) fn retry_after(self) -> Option<Duration> {
        let asked = Duration::from_secs(self.retry_after_seconds?.into());
        (self.evidence.is_none() || asked <= MAX_PAUSE).then_some(asked)
    }

    pub(crate) fn to_report(self) -> LeaseReportSpec {
        LeaseReportSpec {
            result: ReportResult::RateLimited,
            in_traffic: Some(true),
            http_status: self.http_status,
            retry_after_seconds: self.retry_after_seconds,
            block: self.block.map(|name| name.to_string()),
            ..LeaseReportSpec::default()
        }
    }
}
