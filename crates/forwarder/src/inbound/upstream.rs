//! Sends a request of plain HTTP through an exit, and tells the responses of the site from the error pages of the proxy.
//!
//! A `Usage` is the request's hold on its exit, and a `Grant` has the address and the credentials of that exit's proxy.
//!
//! [`crate::fleet::connect`] calls `run` of a [`Forwarding`] for each exit that it tries. After a failure, it asks
//! `may_repeat` whether another attempt is safe, and in the end `take_error_page` for a page that the client can get.

use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use crawl_api::endpoint::Scheme;
use http::request::Parts;
use http::uri::PathAndQuery;
use http::{HeaderMap, HeaderName, Request, Response, StatusCode, Uri, Version, header};
use http_body_util::{Either, Empty};
use hyper::body::{Body as _, Incoming};
use hyper::client::conn::http1::SendRequest;
use hyper_util::rt::TokioIo;
use lease_client::{Grant, ReportResult};
use proxy_dial::{Connection, Fault, Target};
use runtime_kit::chain;
use tokio::sync::Notify;
use tokio::time::timeout;

use super::client_stream::Exchange;
use super::headers;
use super::proxy_answer::{names_proxy_as_author, quote, refuses_credentials};
use super::read_ahead::{ReadAhead, look_for_block};
use super::upload::Upload;
use crate::destination::Destination;
use crate::fleet::{ConnectAttempt, ConnectError, Exit, Usage, dial_proxy};
use crate::refusal::RefusalKind;
use crate::turn_request::result_of;

/// The time limit for the head of a response. The wait does not end when the client closes its side, because the client may
/// still want the response.
const RESPONSE_TIMEOUT: Duration = Duration::from_mins(5);
const RESPONSE_TIMEOUT_WITH_UPLOAD: Duration = Duration::from_hours(1);
const MAX_RESPONSE_HEADERS: usize = 500;
const LOGIN_HEADERS: [HeaderName; 2] = [header::COOKIE, header::AUTHORIZATION];

type RequestBody = Either<Upload, Empty<Bytes>>;

/// A connection to a proxy, which the next request of the same client may use again.
pub(super) struct Upstream {
    sender: SendRequest<RequestBody>,
    exit: Weak<Exit>,
    /// The site to which it is a tunnel, or `None` if the proxy itself reads the requests.
    tunnel_to: Option<Target>,
    /// Whether it has not carried a response yet.
    is_new: bool,
}

pub(super) enum ForwardingOutcome {
    Response(Box<(Response<ReadAhead>, Upstream)>),
    /// The proxy has closed a connection that was idle. The client sees the same, and knows whether it may repeat the request.
    Stale,
}

/// One request of a client, which may be sent through several exits.
pub(super) struct Forwarding {
    head: Parts,
    /// The body is taken when the request is sent, so a request with a body is sent only once.
    body: Option<Incoming>,
    has_body: bool,
    is_upgrade: bool,
    /// The connection that the client's last request has used.
    idle: Option<Upstream>,
    exchange: Arc<Exchange>,
    /// Whether the last attempt has had no effect on the site, so that another exit may repeat it. Sending the request
    /// clears it. It is set again only if the response shows that the proxy has answered in place of the site.
    may_repeat: bool,
    /// The proxy's own response to the last attempt, which the client gets if no other exit does better.
    error_page: Option<Box<(Response<ReadAhead>, Upstream)>>,
    finds_known_blocks: bool,
}

impl Forwarding {
    pub(super) fn new(
        request: Request<Incoming>,
        idle: Option<Upstream>,
        exchange: Arc<Exchange>,
        finds_known_blocks: bool,
    ) -> Self {
        let (head, body) = request.into_parts();
        let has_body = !body.is_end_stream();
        Self {
            is_upgrade: headers::wants_upgrade(&head.headers),
            head,
            body: has_body.then_some(body),
            has_body,
            idle,
            exchange,
            may_repeat: true,
            error_page: None,
            finds_known_blocks,
        }
    }

    /// Whether the request may be sent again although the site has answered it.
    pub(super) fn is_safe(&self) -> bool {
        !self.has_body && self.head.method.is_safe()
    }

    pub(super) fn is_post(&self) -> bool {
        self.head.method == http::Method::POST
    }

    pub(super) fn has_login(&self) -> bool {
        let headers = &self.head.headers;
        LOGIN_HEADERS.iter().any(|name| headers.contains_key(name))
    }

    /// Returns a GET of the site's front page, with only the headers that describe the client. Call it
    /// only for a request without a body.
    pub(super) fn front_page(&self) -> Self {
        let mut head = self.head.clone();
        head.method = http::Method::GET;
        head.uri = Uri::from_static("/");
        let kept = self
            .head
            .headers
            .iter()
            .filter(|(name, _)| describes_client(name));
        head.headers = kept
            .map(|(name, value)| (name.clone(), value.clone()))
            .collect();
        Self {
            head,
            body: None,
            idle: None,
            exchange: Arc::clone(&self.exchange),
            may_repeat: true,
            error_page: None,
            ..*self
        }
    }

    /// Returns a connection for the request, which is the idle one if that fits. An HTTP proxy gets the request itself,
    /// because most refuse tunnels to port 80.
    async fn open(
        &mut self,
        usage: &Usage,
        grant: &Grant,
        to: &Destination,
    ) -> Result<Upstream, ConnectError> {
        let needs_tunnel = grant.endpoint.scheme == Scheme::Socks5;
        if self.is_upgrade && !needs_tunnel {
            // Try a tunnel first, because many proxies drop the header Upgrade. If the proxy refuses a tunnel to this
            // port, it gets the request itself after all.
            match dial_proxy(usage, grant, Some(to)).await {
                Ok(connection) => return Upstream::start(usage, connection, Some(to)).await,
                Err(ConnectError::Dial(error)) if error.fault() == Fault::Target => {},
                Err(failure) => return Err(failure),
            }
        }
        if let Some(mut idle) = self.idle.take().filter(|idle| idle.leads_to(usage, to))
            && idle.sender.ready().await.is_ok()
        {
            return Ok(idle);
        }
        let tunnel_to = needs_tunnel.then_some(to);
        let connection = dial_proxy(usage, grant, tunnel_to).await?;
        Upstream::start(usage, connection, tunnel_to).await
    }

    /// Builds the head that is sent. `proxy` is `None` in a tunnel, where the site itself reads the request.
    fn build_head(&self, to: &Destination, proxy: Option<&Grant>) -> Result<Parts, ConnectError> {
        let invalid =
            || ConnectError::Invalid(RefusalKind::InvalidRequest.because("the URL is invalid"));
        let mut head = self.head.clone();
        let target = to.target.to_string();
        let authority = target.strip_suffix(":80").unwrap_or(&target);
        let path = head.uri.path_and_query().map_or("", PathAndQuery::as_str);
        let slash = if path.starts_with('/') { "" } else { "/" };
        let uri = match proxy {
            Some(_) => format!("http://{authority}{slash}{path}"),
            None => format!("{slash}{path}"),
        };
        head.uri = Uri::try_from(uri).map_err(|_| invalid())?;
        head.version = Version::HTTP_11;
        head.headers = headers::passed_on(&head.headers, self.is_upgrade);
        // The URL counts, whatever the client's Host says (RFC 9112, section 3.2.2).
        head.headers
            .insert(header::HOST, authority.try_into().map_err(|_| invalid())?);
        if let Some(credentials) = proxy.and_then(|grant| grant.credentials.as_ref()) {
            let value = proxy_dial::basic_auth(credentials).map_err(ConnectError::Dial)?;
            head.headers.insert(header::PROXY_AUTHORIZATION, value);
        }
        Ok(head)
    }

    /// Joins a head with the client's body, which it takes, and lets the interim responses reach the client.
    fn attach_body(&mut self, head: Parts) -> Request<RequestBody> {
        let expect = head.headers.get(header::EXPECT);
        let waits =
            expect.is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"100-continue"));
        let go_ahead = waits.then(|| Arc::new(Notify::new()));
        let body = match self.body.take() {
            Some(body) => Either::Left(Upload::new(body, go_ahead.clone(), &self.exchange)),
            None => Either::Right(Empty::new()),
        };
        let mut request = Request::from_parts(head, body);
        let exchange = Arc::clone(&self.exchange);
        hyper::ext::on_informational(&mut request, move |response| {
            match (response.status(), &go_ahead) {
                // hyper sends its own 100 when the body is first read.
                (StatusCode::CONTINUE, Some(go_ahead)) => go_ahead.notify_one(),
                (StatusCode::CONTINUE | StatusCode::SWITCHING_PROTOCOLS, _) => {},
                (status, _) => exchange.send_interim(&build_interim(status, response.headers())),
            }
        });
        request
    }

    /// Keeps the proxy's own page, for the case that no other exit does better, and returns the failure that it means.
    fn keep_error_page(
        &mut self,
        usage: &Usage,
        grant: &Grant,
        response: Response<ReadAhead>,
        upstream: Upstream,
    ) -> ConnectError {
        self.may_repeat = self.is_safe();
        let error = quote(&response, grant);
        // A client of `/turn` would report a 402 as a success, so it gets our own error if it may repeat the request.
        let looks_like_success = result_of(response.status().as_u16()) == ReportResult::Ok;
        let is_hidden = self.may_repeat && usage.is_reported() && looks_like_success;
        if !is_hidden {
            self.error_page = Some(Box::new((response, upstream)));
        }
        ConnectError::ErrorPage(error)
    }
}

impl ConnectAttempt for Forwarding {
    type Output = ForwardingOutcome;

    async fn run(
        &mut self,
        usage: &Usage,
        grant: &Grant,
        to: &Destination,
    ) -> Result<ForwardingOutcome, ConnectError> {
        self.error_page = None;
        // Send the request, and wait for the head of the response.
        let mut upstream = self.open(usage, grant, to).await?;
        // In a tunnel, only the site can answer. Otherwise the response may be the proxy's own.
        let proxy_may_answer = upstream.tunnel_to.is_none();
        let head = self.build_head(to, proxy_may_answer.then_some(grant))?;
        let request = self.attach_body(head);
        self.may_repeat = false;
        let limit = if self.has_body {
            RESPONSE_TIMEOUT_WITH_UPLOAD
        } else {
            RESPONSE_TIMEOUT
        };
        let mut response = match timeout(limit, upstream.sender.send_request(request)).await {
            Ok(Ok(response)) => response.map(ReadAhead::new),
            Ok(Err(error)) if !upstream.is_new && !error.is_parse() => {
                return Ok(ForwardingOutcome::Stale);
            },
            Ok(Err(error)) => {
                return Err(ConnectError::NoResponse {
                    problem: chain(&error).to_string(),
                    suspects_proxy: proxy_may_answer && !error.is_parse(),
                });
            },
            Err(elapsed) => return Err(no_response(&elapsed)),
        };
        // Find out whether the response comes from the site or from the proxy.
        let status = response.status();
        let fields = response.headers();
        let has_wrong_credentials = proxy_may_answer
            && Box::pin(refuses_credentials(usage, grant, to, status, fields)).await;
        if has_wrong_credentials {
            // The proxy has not passed the request on.
            self.may_repeat = !self.has_body;
            return Err(ConnectError::Dial(quote(&response, grant)));
        }
        if status == StatusCode::PROXY_AUTHENTICATION_REQUIRED {
            // The 407 may still be the proxy's: a vendor that limits connections may have had one free for the test above.
            if proxy_may_answer && usage.is_reported() {
                return Err(ConnectError::ErrorPage(quote(&response, grant)));
            }
            let problem = "the site has answered 407, which a client would take for a challenge of the forwarder";
            return Err(no_response(&problem));
        }
        upstream.is_new = false;
        let is_of_proxy = proxy_may_answer && names_proxy_as_author(status, fields);
        if self.finds_known_blocks && !is_of_proxy {
            response = Box::pin(look_for_block(response)).await;
        }
        // A block page is the site's, even with the status 402. The pacer must not take it for a success.
        if response.body().block.is_some() {
            return Ok(ForwardingOutcome::Response(Box::new((response, upstream))));
        }
        // Vendors answer 402 when an account is used up.
        let is_used_up =
            proxy_may_answer && status == StatusCode::PAYMENT_REQUIRED && !usage.is_for_paid_page;
        if is_of_proxy || is_used_up {
            return Err(self.keep_error_page(usage, grant, response, upstream));
        }
        usage.record_response(status, response.headers());
        if proxy_may_answer {
            usage.note_unsigned_response(to, status.as_u16());
        }
        Ok(ForwardingOutcome::Response(Box::new((response, upstream))))
    }

    fn may_repeat(&self) -> bool {
        self.may_repeat
    }

    fn take_error_page(&mut self) -> Option<ForwardingOutcome> {
        self.error_page.take().map(ForwardingOutcome::Response)
    }

    fn failure_status(&self) -> Option<u16> {
        let status = match self.error_page.as_deref() {
            Some((response, _)) => response.status(),
            None => StatusCode::SERVICE_UNAVAILABLE,
        };
        Some(status.as_u16())
    }
}

fn no_response(problem: &dyn std::fmt::Display) -> ConnectError {
    ConnectError::NoResponse {
        problem: problem.to_string(),
        suspects_proxy: false,
    }
}

/// Returns the bytes of an interim response, such as 103.
fn build_interim(status: StatusCode, fields: &HeaderMap) -> Vec<u8> {
    let reason = status.canonical_reason().unwrap_or_default();
    let mut head = format!("HTTP/1.1 {} {reason}\r\n", status.as_u16()).into_bytes();
    let is_upgrade = false;
    for (name, value) in &headers::passed_on(fields, is_upgrade) {
        head.extend([name.as_str().as_bytes(), b": ", value.as_bytes(), b"\r\n"].concat());
    }
    head.extend(b"\r\n");
    head
}

impl Upstream {
    /// Whether it goes through the exit of `usage`, and can reach this destination.
    fn leads_to(&self, usage: &Usage, to: &Destination) -> bool {
        let is_same_exit = self.exit.as_ptr() == Arc::as_ptr(&usage.exit);
        is_same_exit
            && self
                .tunnel_to
                .as_ref()
                .is_none_or(|target| *target == to.target)
    }

    /// Begins to speak HTTP on a connection, in a task that ends with the exit.
    async fn start(
        usage: &Usage,
        connection: Connection,
        tunnel_to: Option<&Destination>,
    ) -> Result<Self, ConnectError> {
        // Browsers and curl read the headers of sloppy sites, so the forwarder must not be stricter.
        let (sender, driver) = hyper::client::conn::http1::Builder::new()
            .preserve_header_case(true)
            .title_case_headers(true)
            .max_headers(MAX_RESPONSE_HEADERS)
            .allow_spaces_after_header_name_in_responses(true)
            .allow_obsolete_multiline_headers_in_responses(true)
            .ignore_invalid_headers_in_responses(true)
            .handshake(TokioIo::new(connection))
            .await
            .map_err(|error| no_response(&chain(&error)))?;
        let ended = usage.exit.ended();
        // Errors of the connection reach the request or its body.
        tokio::spawn(async move {
            futures::future::select(pin!(driver.with_upgrades()), pin!(ended)).await;
        });
        Ok(Self {
            sender,
            exit: Arc::downgrade(&usage.exit),
            tunnel_to: tunnel_to.map(|to| to.target.clone()),
            is_new: true,
        })
    }
}

/// Whether a control request copies this header. Any other one may carry a login.
fn describes_client(name: &HeaderName) -> bool {
    let name = name.as_str();
    let names = ["user-agent", "accept", "accept-encoding", "accept-language"];
    names.contains(&name) || name.starts_with("sec-ch-ua") || name.starts_with("sec-fetch-")
}
