//! Serves the requests of plain HTTP on a client's connection. Each request chooses its exit, so the connection outlives a
//! drain or a ban.
//!
//! *Control* requests are those to the forwarder itself, such as `/turn` and `/report`. `OwnTurns` decides whether a failed
//! request is retried, and through which exit. A `Selection` is what a client's user name asks for, a `Usage` is a request's
//! hold on its exit, and an `Upstream` is a connection to a proxy.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderValue, Method, Request, Response, StatusCode, Version, header};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full};
use hyper::body::{Body as _, Frame, Incoming};
use hyper::ext::ReasonPhrase;
use hyper::service::service_fn;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::{TokioIo, TokioTimer};
use lease_client::ReportResult;
use parking_lot::Mutex;
use runtime_kit::chain;

use super::client_stream::{ClientStream, Exchange};
use super::control::Command;
use super::head::MAX_HEAD_BYTES;
use super::read_ahead::ReadAhead;
use super::upstream::{Forwarding, ForwardingOutcome, Upstream};
use super::{Client, control, headers, run_tunnel};
use crate::block_table::MAX_BODY_BYTES;
use crate::blocks::{BLOCK_HEADER, is_challenge};
use crate::destination::Destination;
use crate::fleet::{self, AfterFirstAttempt, OwnTurns, PlainLogin, Usage, read_retry_after};
use crate::plan::CrawlOptions;
use crate::refusal::{ForwarderRefusal, RefusalKind};
use crate::relay::Stream;
use crate::turn_request::{self, result_of};
use crate::user::Selection;

/// How long a client's connection may wait for the whole head of a further request.
const KEEP_ALIVE: Duration = Duration::from_mins(1);

type Body = UnsyncBoxBody<Bytes, hyper::Error>;

/// What a connection becomes after its last response.
enum Afterwards {
    Tunnel(Usage, Box<dyn Stream>),
    Control(Selection),
}

/// Why a request has no response of the site.
enum NoSiteResponse {
    Refused(ForwarderRefusal),
    /// The proxy has closed the idle connection that the request was sent on. See [`ForwardingOutcome::Stale`].
    Stale,
}

impl NoSiteResponse {
    /// Whether the site may have cut the connection. After other errors, further exits have been tried already.
    fn may_be_cut(&self) -> bool {
        matches!(self, Self::Refused(refusal) if refusal.kind == RefusalKind::NoResponse)
    }
}

impl From<ForwarderRefusal> for NoSiteResponse {
    fn from(refusal: ForwarderRefusal) -> Self {
        Self::Refused(refusal)
    }
}

/// A response that has come through an exit.
struct ExitResponse {
    usage: Usage,
    response: Response<ReadAhead>,
    upstream: Upstream,
}

impl ExitResponse {
    /// Counts the request, which has `sent` bytes, and the head of the response.
    fn count_head(&mut self, sent: usize) {
        let response = &self.response;
        self.usage
            .set_status(response.status().as_u16(), response.body().block);
        self.usage
            .count(sent, headers::count_bytes(response.headers()).max(1));
    }

    /// Drops the response, and counts the part of its body that has probably arrived.
    fn discard(self) {
        let unread = usize::try_from(self.response.body().size_hint().lower());
        self.usage
            .count(0, unread.unwrap_or_default().min(MAX_BODY_BYTES));
    }
}

/// Keeps the lease of a response busy until the end of its body, and counts the bytes.
struct Download {
    usage: Usage,
    /// Dropping it reports the last response, which so happens only at the end of the download.
    _turns: Option<OwnTurns>,
}

impl Download {
    fn count(&self, frame: Frame<Bytes>) -> Frame<Bytes> {
        self.usage.count(0, frame.data_ref().map_or(0, Bytes::len));
        frame
    }
}

/// What the requests on one connection of a client share.
struct Requests<'a> {
    client: &'a Client,
    /// In a tunnel to the forwarder itself, this has what the tunnel's user name has selected.
    control: Option<Selection>,
    exchange: Arc<Exchange>,
    /// The connection to a proxy that the last request has used.
    upstream: Mutex<Option<Upstream>>,
    afterwards: Mutex<Option<(OnUpgrade, Afterwards)>>,
}

/// Answers requests until the connection closes or becomes a tunnel. `control` is set in a tunnel to the forwarder itself.
pub(super) async fn serve(
    client: &Client,
    mut stream: Box<dyn Stream>,
    mut control: Option<Selection>,
) {
    loop {
        // A further round serves the requests inside a tunnel to the forwarder itself.
        let requests = Requests {
            client,
            control: control.take(),
            exchange: Arc::default(),
            upstream: Mutex::default(),
            afterwards: Mutex::default(),
        };
        let connection = hyper::server::conn::http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(KEEP_ALIVE)
            .max_buf_size(MAX_HEAD_BYTES)
            .max_header_size(MAX_HEAD_BYTES)
            .half_close(true)
            .preserve_header_case(true)
            .title_case_headers(true)
            .auto_date_header(false)
            .serve_connection(
                TokioIo::new(ClientStream::new(stream, Arc::clone(&requests.exchange))),
                service_fn(|request| requests.respond(request)),
            );
        // hyper has told the client what it could.
        drop(Box::pin(connection.with_upgrades()).await);
        let Some((upgrade, afterwards)) = requests.afterwards.into_inner() else {
            return;
        };
        let Ok(upgraded) = upgrade.await else {
            return;
        };
        stream = Box::new(TokioIo::new(upgraded));
        match afterwards {
            Afterwards::Control(selection) => control = Some(selection),
            Afterwards::Tunnel(usage, mut proxy) => {
                return run_tunnel(&mut stream, &mut proxy, Vec::new(), &usage).await;
            },
        }
    }
}

impl Requests<'_> {
    async fn respond(&self, request: Request<Incoming>) -> Result<Response<Body>, &'static str> {
        let has_body = !request.body().is_end_stream();
        let accepts_interim = request.version() >= Version::HTTP_11;
        self.exchange.begin_request(has_body, accepts_interim);
        let result = Box::pin(self.dispatch(request)).await;
        let becomes_tunnel = self.afterwards.lock().is_some();
        self.exchange.end_request(becomes_tunnel).await;
        match result {
            Ok(response) => Ok(response),
            Err(NoSiteResponse::Stale) => Err("the proxy has closed the connection"),
            Err(NoSiteResponse::Refused(refusal)) => {
                self.client.fleet.record_refusal(&refusal);
                Ok(refusal_response(&refusal))
            },
        }
    }

    /// Forwards a request, answers it as a control request, or opens its tunnel.
    async fn dispatch(
        &self,
        mut request: Request<Incoming>,
    ) -> Result<Response<Body>, NoSiteResponse> {
        if let Some(selection) = &self.control {
            return self.answer_control(selection.clone(), request).await;
        }
        let to = destination(&request)?;
        let authorization = request.headers().get(header::PROXY_AUTHORIZATION);
        let selection = self
            .client
            .access()
            .of_header(authorization.map(HeaderValue::as_bytes))?;
        if request.method() == Method::CONNECT {
            self.accept_tunnel(selection, &to, &mut request).await
        } else if to.is_control()? {
            self.answer_control(selection, request).await
        } else {
            self.forward(selection, &to, request).await
        }
    }

    /// Answers a CONNECT, and notes that the connection becomes a tunnel after this response.
    async fn accept_tunnel(
        &self,
        selection: Selection,
        to: &Destination,
        request: &mut Request<Incoming>,
    ) -> Result<Response<Body>, NoSiteResponse> {
        let is_control = to.is_control()?;
        let mut response = text_response(String::new());
        let afterwards = if is_control {
            Afterwards::Control(selection)
        } else {
            let (usage, proxy) = self.client.open_tunnel(selection, to).await?;
            headers::add(response.headers_mut(), usage.headers());
            Afterwards::Tunnel(usage, Box::new(proxy))
        };
        *self.afterwards.lock() = Some((hyper::upgrade::on(request), afterwards));
        Ok(response)
    }

    /// Answers a request to the forwarder itself.
    async fn answer_control(
        &self,
        selection: Selection,
        request: Request<Incoming>,
    ) -> Result<Response<Body>, NoSiteResponse> {
        let fleet = &self.client.fleet;
        let command = control::read(request, fleet.config.handshake_timeout).await?;
        self.exchange.end_upload();
        let caller = self.client.caller(selection);
        let answer = match command {
            Command::Report(report) => fleet::report(fleet, caller, *report).await?,
            Command::Turn(request) => {
                self.exchange.end_at_hang_up();
                fleet::next_turn(fleet, caller, *request).await?
            },
        };
        let mut response = text_response(format!("{answer}\n"));
        headers::add(
            response.headers_mut(),
            [("Content-Type", "application/json")],
        );
        Ok(response)
    }

    /// Passes a request on to its site, and returns the response with the forwarder's own headers.
    async fn forward(
        &self,
        selection: Selection,
        to: &Destination,
        mut request: Request<Incoming>,
    ) -> Result<Response<Body>, NoSiteResponse> {
        if let Some(response) = apply_max_forwards(&mut request) {
            return Ok(response);
        }
        let is_upgrade = headers::wants_upgrade(request.headers());
        let mut client_upgrade = is_upgrade.then(|| hyper::upgrade::on(&mut request));
        let body_bytes = usize::try_from(request.body().size_hint().lower());
        let sent = headers::count_bytes(request.headers()) + body_bytes.unwrap_or_default();
        let idle = self.upstream.lock().take();
        let fleet = &self.client.fleet;
        let exchange = Arc::clone(&self.exchange);
        let mut forwarding =
            Forwarding::new(request, idle, exchange, fleet.config.finds_known_blocks);
        let mut turns = if forwarding.is_safe() && !is_upgrade {
            let caller = self.client.caller(selection.clone());
            OwnTurns::new(fleet, caller, to, forwarding.has_login())
        } else {
            None
        };
        let ExitResponse {
            usage,
            mut response,
            upstream,
        } = Box::pin(self.load(selection, to, &mut forwarding, sent, turns.as_mut())).await?;
        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            client_upgrade = None;
        }
        *response.headers_mut() = headers::passed_on(response.headers(), client_upgrade.is_some());
        *response.version_mut() = Version::HTTP_11;
        headers::add(response.headers_mut(), usage.headers());
        if let Some(block) = response.body().block {
            headers::add(response.headers_mut(), [(BLOCK_HEADER, block.as_str())]);
            usage.warn_of_block(to, block);
        }
        if let Some(client_upgrade) = client_upgrade {
            let proxy = hyper::upgrade::on(&mut response).await.map_err(|error| {
                RefusalKind::NoResponse
                    .because(format!("the upgrade has failed: {}", chain(&error)))
            })?;
            let tunnel = Afterwards::Tunnel(usage, Box::new(TokioIo::new(proxy)));
            *self.afterwards.lock() = Some((client_upgrade, tunnel));
            return Ok(response.map(BodyExt::boxed_unsync));
        }
        *self.upstream.lock() = Some(upstream);
        let download = Download {
            usage,
            _turns: turns,
        };
        let count = move |frame| download.count(frame);
        Ok(response.map(|body| body.map_frame(count).boxed_unsync()))
    }

    /// Sends a request that has `sent` bytes. With `turns`, a failure is retried through other exits. If that does not help,
    /// the client gets the first response, because a repeated request may be refused for a used signature.
    async fn load(
        &self,
        selection: Selection,
        to: &Destination,
        forwarding: &mut Forwarding,
        sent: usize,
        mut turns: Option<&mut OwnTurns>,
    ) -> Result<ExitResponse, NoSiteResponse> {
        let fleet = &self.client.fleet;
        let is_post = forwarding.is_post();
        let login = PlainLogin::new(fleet, &selection, is_post, forwarding.has_login());
        let crawl = login.as_ref().map(|it| &it.crawl);
        let mut first = self.send(selection, to, crawl, forwarding).await;
        // `report` describes the latest attempt. Each call of `retry` below passes it on to `turns`.
        let mut report = self.describe(&first);
        if let (Some(login), Ok(answer)) = (&login, &first)
            && report.result == Some(ReportResult::Ok)
        {
            let sets_cookie = answer.response.headers().contains_key(header::SET_COOKIE);
            login.record_success(&answer.usage, sets_cookie);
        }
        let may_be_of_site = match &first {
            Ok(_) => true,
            Err(failure) => failure.may_be_cut(),
        };
        let mut next = AfterFirstAttempt::Respond;
        if may_be_of_site && let Some(turns) = &mut turns {
            let usage = first.as_mut().ok().map(|it| &mut it.usage);
            next = turns.begin(report, usage).await;
        }
        // This comes after `begin`, which may make the request a turn. A turn's report then counts the response.
        if let Ok(answer) = &mut first {
            answer.count_head(sent);
        }
        let Some(turns) = turns else {
            return first;
        };
        if matches!(next, AfterFirstAttempt::Respond) {
            return first;
        }
        if let Ok(answer) = &mut first {
            // Read the body now, because its connection closes if the lease leaves this exit during the retries.
            answer.response.body_mut().read_if_small().await;
        }
        if let AfterFirstAttempt::TestFrontPage(same_exit) = next {
            // Only the result of this test is reported. The client never gets its response.
            let mut anonymous = forwarding.front_page();
            let tested = Box::pin(self.send(same_exit, to, None, &mut anonymous)).await;
            report = self.describe(&tested);
            if let Ok(mut answer) = tested {
                answer.count_head(sent);
                answer.discard();
            }
        }
        // `kept` is the result that the client gets, unless a retry does better.
        let mut kept = first;
        while let Some(next_exit) = turns.retry(report).await {
            fleet.monitor.count_retry();
            let retried = self.send(next_exit, to, None, forwarding).await;
            report = self.describe(&retried);
            let Ok(mut answer) = retried else {
                continue;
            };
            answer.count_head(sent);
            let has_worked = report.result == Some(ReportResult::Ok);
            if has_worked && let Some(login) = &login {
                login.follow_retry(&answer.usage);
            }
            let is_better = kept.is_err() || has_worked;
            if !is_better {
                answer.discard();
                continue;
            }
            if let Ok(worse) = std::mem::replace(&mut kept, Ok(answer)) {
                worse.discard();
            }
        }
        kept
    }

    /// Makes one attempt at the request.
    async fn send(
        &self,
        selection: Selection,
        to: &Destination,
        crawl: Option<&CrawlOptions>,
        forwarding: &mut Forwarding,
    ) -> Result<ExitResponse, NoSiteResponse> {
        let fleet = &self.client.fleet;
        let caller = self.client.caller(selection);
        let (usage, outcome) = fleet::connect(fleet, caller, to, crawl, forwarding).await?;
        let ForwardingOutcome::Response(response) = outcome else {
            return Err(NoSiteResponse::Stale);
        };
        let (response, upstream) = *response;
        Ok(ExitResponse {
            usage,
            response,
            upstream,
        })
    }

    /// Returns what a client of `/turn` would report about this result.
    fn describe(&self, result: &Result<ExitResponse, NoSiteResponse>) -> turn_request::Response {
        let Ok(ExitResponse { response, .. }) = result else {
            return turn_request::Response {
                result: Some(ReportResult::Error),
                ..Default::default()
            };
        };
        let status = response.status().as_u16();
        let mut report = turn_request::Response {
            result: Some(result_of(status)),
            status: Some(status),
            retry_after: read_retry_after(response.headers(), self.client.fleet.clock.now()),
            ..Default::default()
        };
        if let Some(block) = response.body().block {
            report.set_block(block, is_challenge(block));
        }
        // The client's next request may be one that cannot be retried, so its lease must not test an exit that has failed.
        report.is_last_attempt = report.result == Some(ReportResult::Ok);
        report
    }
}

/// Counts `Max-Forwards` down, and returns our own response if the request may go no further (RFC 9110, section 7.6.2).
fn apply_max_forwards(request: &mut Request<Incoming>) -> Option<Response<Body>> {
    let status = match *request.method() {
        Method::OPTIONS => StatusCode::OK,
        // An echo of the request would show the password of the forwarder.
        Method::TRACE => StatusCode::NOT_IMPLEMENTED,
        _ => return None,
    };
    let value = request.headers_mut().get_mut(header::MAX_FORWARDS)?;
    let hops: u64 = value.to_str().ok()?.parse().ok()?;
    if let Some(left) = hops.checked_sub(1) {
        *value = left.into();
        return None;
    }
    let mut response = text_response(String::new());
    *response.status_mut() = status;
    Some(response)
}

fn destination(request: &Request<Incoming>) -> Result<Destination, ForwarderRefusal> {
    let uri = request.uri();
    match (uri.scheme_str(), uri.authority()) {
        (None, Some(authority)) if request.method() == Method::CONNECT => {
            Destination::parse(authority.as_str(), None)
        },
        (Some("http" | "ws"), Some(authority)) => Destination::parse(authority.as_str(), Some(80)),
        (Some(_), _) => Err(RefusalKind::InvalidRequest.because(
            "only http:// URLs can be requested: for https://, let your client open a tunnel with CONNECT. Older versions \
             of axios need an upgrade or https-proxy-agent for that",
        )),
        (None, _) => {
            Err(RefusalKind::NotAProxyRequest
                .because("this is a proxy: set it as the proxy of your client"))
        },
    }
}

/// Returns the response with which the forwarder itself refuses a request.
fn refusal_response(refusal: &ForwarderRefusal) -> Response<Body> {
    let mut response = text_response(format!("{refusal}\n"));
    headers::add(response.headers_mut(), refusal.headers());
    *response.status_mut() = refusal.status();
    if let Ok(reason) = ReasonPhrase::try_from(refusal.reason()) {
        response.extensions_mut().insert(reason);
    }
    response
}

fn text_response(text: String) -> Response<Body> {
    let body = Full::from(text).map_err(|never| match never {});
    Response::new(body.boxed_unsync())
}
