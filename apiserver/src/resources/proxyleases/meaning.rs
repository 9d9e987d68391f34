//! Works out what a report means. In the API, `result: OK` does not always mean a good page: such a report may only
//! carry counts, ask for the next pace, offer its exit for rotation, or name a failure. So each report is parsed once
//! into an [`Event`], and everything else reads that.

use std::sync::Arc;

use crawl_api::lease_report::{AfterReport, LeaseReportSpec, ReportResult, RequestCounts};
use crawl_api::pace::Evidence;

use crate::allocator::sites::Verdict;

/// How much a client can tell about its requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ClientKind {
    /// It reports good pages and refusals too.
    SeesResponses,
    /// It sends its requests through tunnels, and reports nothing but bans.
    ReportsOnlyBans,
}

/// The event that a report tells of.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Event {
    /// The report is about no single request. It carries counts or the name of a block, or asks for the next pace or exit.
    Routine,
    /// Requests keep failing, and the proxy or the host is at fault.
    Failure,
    /// The holder has seen a good page.
    Page,
    /// The holder wants another exit or has used a fallback pool, and says nothing about the last response.
    Response,
    /// The site has refused a request, which may be a rate limit. If nothing explains it, it may turn out to be a ban.
    Refusal {
        evidence: Option<Evidence>,
        /// It was a 5xx or no response at all, as from a host that is down.
        is_error: bool,
    },
    Ban {
        client: ClientKind,
    },
    /// No response has come.
    Error,
}

#[derive(Clone, Debug)]
pub(super) struct ParsedReport {
    pub(super) spec: LeaseReportSpec,
    pub(super) event: Event,
    /// The registrable domain of `spec.target`.
    pub(super) target: Option<Arc<str>>,
    /// Whether the response itself says that it is a rate limit, whatever the report calls it. The forwarder's
    /// `/report` calls every refusal `Banned` by default.
    pub(super) says_rate_limit: bool,
    /// The requests that are new to the server: the growth of the totals, once they have been counted.
    pub(super) counts: Option<RequestCounts>,
}

impl ParsedReport {
    pub(super) fn new(spec: &LeaseReportSpec, target: Option<Arc<str>>) -> Self {
        let is_busy = spec.http_status == Some(503) && spec.retry_after_seconds.is_some();
        let has_rate_limit_status = spec.http_status == Some(429) || is_busy;
        Self {
            event: event_of(spec),
            says_rate_limit: has_rate_limit_status && spec.block.is_none(),
            counts: None,
            target,
            spec: spec.clone(),
        }
    }

    pub(super) fn has_totals(&self) -> bool {
        let sender = self.spec.sender.as_ref();
        sender.is_some_and(|it| it.totals.is_some())
    }

    /// Whether the report is about the result of one request, and not only about counts, a pace, an offer or a failure.
    pub(super) fn is_request(&self) -> bool {
        !matches!(self.event, Event::Routine | Event::Failure)
    }

    /// Whether the site has refused a request without saying that there were too many.
    pub(super) fn is_unexplained(&self) -> bool {
        matches!(self.event, Event::Refusal { evidence: Some(it), .. } if it.unexplained)
    }

    /// Whether the site has refused a request, and nothing suggests another cause than too many requests.
    pub(super) fn is_rate_limit(&self) -> bool {
        matches!(self.event, Event::Refusal { .. }) && !self.is_unexplained()
    }

    /// Whether a page has come through a fallback pool after it had failed through this proxy.
    pub(super) fn has_fallen_back(&self) -> bool {
        self.spec.fallback_worked == Some(true)
    }

    /// The counts of a report that tells of no single request.
    pub(super) fn routine_counts(&self) -> Option<RequestCounts> {
        self.counts.filter(|_| !self.is_request())
    }

    /// Whether the holder has seen a good page. Successes in `spec.pace` do not show that if they are marked as
    /// unconfirmed, because the forwarder counts even a 403 among them.
    pub(super) fn has_page(&self) -> bool {
        let pace = self.spec.pace.as_ref();
        self.event == Event::Page || pace.is_some_and(|it| it.successes > 0 && !it.unconfirmed)
    }

    /// Whether a response has come through the proxy.
    pub(super) fn has_response(&self) -> bool {
        let spec = &self.spec;
        match (self.event, &spec.pace) {
            (Event::Routine | Event::Failure, Some(pace)) => pace.successes > 0,
            (Event::Routine | Event::Failure, None) => {
                self.routine_counts().is_some_and(|it| it.ok > 0)
            },
            (Event::Refusal { .. }, _) => {
                !self.is_unexplained() || spec.http_status.is_some() || spec.block.is_some()
            },
            (Event::Page | Event::Response | Event::Ban { .. }, _) => true,
            (Event::Error, _) => false,
        }
    }

    /// Turns an unexplained refusal into a ban if the allocator's `verdict` on it is a cooldown, which means that pauses
    /// have not ended the refusals.
    pub(super) fn turn_into_ban_if_proven(&mut self, verdict: Verdict) {
        if verdict == Verdict::Cooldown && self.is_unexplained() && !self.says_rate_limit {
            self.spec.result = ReportResult::Banned;
            self.event = Event::Ban {
                client: ClientKind::SeesResponses,
            };
        }
    }
}

fn event_of(spec: &LeaseReportSpec) -> Event {
    let has_only_counts = spec.in_traffic == Some(true) && spec.then.is_none();
    let asks_for_pace_or_exit = spec.pace.is_some() || spec.rotation.is_some();
    let is_routine = has_only_counts || spec.block.is_some() || asks_for_pace_or_exit;
    let leaves_exit = spec.then == Some(AfterReport::Replace) || spec.fallback_worked == Some(true);
    match spec.result {
        ReportResult::Ok if spec.failure.is_some() => Event::Failure,
        ReportResult::Ok if is_routine => Event::Routine,
        ReportResult::Ok if leaves_exit => Event::Response,
        ReportResult::Ok => Event::Page,
        ReportResult::RateLimited => {
            let mut evidence = spec.pace.as_ref().and_then(|pace| pace.evidence);
            // A block page never says that there were too many requests.
            if spec.block.is_some() {
                evidence.get_or_insert_default().unexplained = true;
            }
            let is_error = spec.block.is_none() && spec.http_status.is_none_or(|it| it >= 500);
            Event::Refusal { evidence, is_error }
        },
        ReportResult::Banned if spec.only_bans == Some(true) => Event::Ban {
            client: ClientKind::ReportsOnlyBans,
        },
        ReportResult::Banned => Event::Ban {
            client: ClientKind::SeesResponses,
        },
        ReportResult::Error => Event::Error,
    }
}
