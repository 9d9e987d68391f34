//! What a client says in a request to `/turn`, which docs/reference/protocol.md describes.
//!
//! A *turn* is the permission to send one request through one exit. A *control request* asks for the front page,
//! to test an exit. A *hop* is a request that follows a redirect.
//!
//! A client can poll for its turn, so that a thousand waiting pages do not need a thousand sockets.

use std::time::Duration;

use lease_client::{BlockName, RateRefusal, ReportResult};

use crate::destination::Destination;
use crate::plan::CrawlOptions;
use crate::retry::Kind;

/// The longest time for which a page waits while its host or all proxies fail, which is also the default.
pub(crate) const MAX_PATIENCE: Duration = Duration::from_mins(5);
/// The least patience, because even a free proxy takes a moment to lease.
pub(crate) const MIN_PATIENCE: Duration = Duration::from_secs(5);

/// The report of a turn, the wish for the next one, or both.
#[derive(Clone, Debug, Default)]
pub(crate) struct TurnRequest {
    /// The ID of the turn that is reported.
    pub(crate) id: Option<String>,
    pub(crate) response: Response,
    /// The origin for which the client wants its next turn.
    pub(crate) next: Option<Destination>,
    /// The URL that the response redirects to, without its query. Its host is `next`.
    pub(crate) redirect: Option<String>,
    /// The URL that a control request is redirected to, in the same form.
    pub(crate) location: Option<String>,
    /// Whether the client understands the action `Wait`.
    pub(crate) can_wait: bool,
    /// Whether the body of the reported page is still arriving.
    pub(crate) is_streaming: bool,
    /// Whether it only says that the request of its turn has not ended yet.
    pub(crate) is_running: bool,
    pub(crate) crawl: Option<CrawlOptions>,
    /// How long the page waits while its host or all proxies fail, if the client has chosen that.
    pub(crate) patience: Option<Duration>,
    /// When the forwarder stops retrying a request of plain HTTP. It is `None` for a client that retries by itself.
    pub(crate) own_deadline: Option<Duration>,
}

/// What a client reports about its turn.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Response {
    /// How the request has ended, or `None` if the client has not used the turn.
    pub(crate) result: Option<ReportResult>,
    pub(crate) status: Option<u16>,
    pub(crate) retry_after: Option<u32>,
    /// The name of the block page. The result is then `Banned`.
    pub(crate) block: Option<BlockName>,
    /// Whether the client may answer that block page as a browser would.
    pub(crate) is_challenge: bool,
    /// Whether the client can send a control request.
    pub(crate) can_send_control: bool,
    /// Whether the client can request the hop of a redirect again, without the requests that have led to it.
    pub(crate) can_repeat_hop: bool,
    /// Whether the request must not be repeated.
    pub(crate) is_last_attempt: bool,
    /// Whether its method is not idempotent.
    pub(crate) is_post: bool,
    /// Whether the request has had a cookie or `Authorization`.
    pub(crate) has_credentials: bool,
    pub(crate) sets_cookie: bool,
    pub(crate) is_robots_txt: bool,
    pub(crate) is_bad_certificate: bool,
    /// Whether a program waits for this call, and has not said for how long.
    pub(crate) is_impatient: bool,
    /// Whether the client's deadline has ended the request, after the request had had most of the page's time.
    pub(crate) is_cut_off: bool,
    /// Whether the page has loaded further resources without turns.
    pub(crate) is_of_browser: bool,
}

/// Returns what a status means if nothing else is known about the response.
pub(crate) fn result_of(status: u16) -> ReportResult {
    match status {
        403 => ReportResult::Banned,
        429 => ReportResult::RateLimited,
        500..600 => ReportResult::Error,
        _ => ReportResult::Ok,
    }
}

impl Response {
    /// Marks the response as a block page. That is a ban whatever its status, and its `Retry-After` means nothing.
    pub(crate) fn set_block(&mut self, block: BlockName, is_challenge: bool) {
        self.block = Some(block);
        self.is_challenge = is_challenge;
        self.result = Some(ReportResult::Banned);
        self.retry_after = None;
    }

    /// Classifies a response that has come from the site.
    pub(crate) fn kind(self) -> Kind {
        let asks_to_wait = |status| RateRefusal::of_response(status, self.retry_after).is_some();
        match (self.result.unwrap_or_default(), self.status) {
            (ReportResult::Ok, _) => Kind::Ok,
            (ReportResult::Banned, _) => Kind::Forbidden,
            (ReportResult::RateLimited, _) => Kind::RateLimited,
            (ReportResult::Error, None) => Kind::NoResponse,
            (ReportResult::Error, Some(status)) if asks_to_wait(status) => Kind::Busy,
            (ReportResult::Error, Some(_)) => Kind::ServerError,
        }
    }

    /// What has happened, for messages.
    pub(crate) fn quote(self) -> String {
        match (self.status, self.block) {
            (None, _) if self.is_bad_certificate => {
                "the site's certificate is not accepted".to_owned()
            },
            (None, _) => "no complete response came".to_owned(),
            (Some(status), Some(block)) => {
                format!("the site answers {status} with a block page ({block})")
            },
            (Some(status), None) if status < 400 => {
                format!("the site answers {status} with a refusal")
            },
            (Some(status), None) => format!("the site answers {status}"),
        }
    }
}
