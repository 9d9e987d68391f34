//! Connects through an exit, decides who is to blame if that fails, and tries another exit if that may help.
//!
//! Tunnels and requests of plain HTTP differ only in their [`ConnectAttempt`]. Each destination passes through [`connect`]
//! before a lease is sought for it.
//!
//! A `Usage` is a connection's hold on the exit that it has been given. It is *pinned* if its client has asked `/turn` for
//! this exit and will report the response. A pinned connection tries another exit only if its lease has ended, because
//! the client retries all else. The *plan* is the module that decides about leases.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use lease_client::Grant;
use nix::errno::Errno;
use proxy_dial::{Connection, Fault};
use tokio::time::timeout;
use tracing::debug;

use super::admission::pin;
use super::exit::Login;
use super::pace::take_turn;
use super::shared::Fleet;
use super::tunnel_comparison::KEPT_BAD_EXIT;
use super::usage::{Caller, Usage, lease_has_ended};
use crate::destination::Destination;
use crate::plan::{self, CrawlOptions, RetryCause, RouteKey};
use crate::refusal::{ForwarderRefusal, RefusalKind};
use crate::retry;

/// The most exits that a connection tries.
const ATTEMPTS: usize = 3;
/// The most exits that a connection tries if the last one has timed out, which takes long.
const ATTEMPTS_AFTER_TIMEOUT: usize = 2;
/// The time limit for TCP and TLS to the proxy itself.
const PROXY_TIMEOUT: Duration = Duration::from_secs(5);

/// What a client wants to do through an exit.
pub(crate) trait ConnectAttempt: Send {
    type Output: Send;

    /// Makes one attempt through the exit of `usage`. `grant` has the address and the credentials of its proxy.
    fn run(
        &mut self,
        usage: &Usage,
        grant: &Grant,
        to: &Destination,
    ) -> impl Future<Output = Result<Self::Output, ConnectError>> + Send;

    /// Whether it is safe to run it again after its last failure, because the site has received nothing that has an effect.
    fn may_repeat(&self) -> bool;

    /// Takes the proxy's own error page after [`ConnectError::ErrorPage`]. The client gets it in place of a refusal.
    fn take_error_page(&mut self) -> Option<Self::Output>;

    /// The status that the client gets after the last failure, and that it may mistake for an answer of the site.
    fn failure_status(&self) -> Option<u16>;
}

/// Why a [`ConnectAttempt`] has failed.
pub(crate) enum ConnectError {
    Dial(proxy_dial::Error),
    ProxyTimeout,
    /// The proxy or the site hangs.
    TunnelTimeout,
    /// The exit was drained or lost meanwhile.
    ExitWorsened,
    /// An HTTP proxy has answered a request with its own page, because it cannot or will not reach the site.
    ErrorPage(proxy_dial::Error),
    /// A request was sent, and there is no response for the client. If `suspects_proxy` is set, the connection was closed
    /// where a working HTTP proxy usually sends an error page.
    NoResponse {
        problem: String,
        suspects_proxy: bool,
    },
    /// The request cannot be sent through any exit, or nobody waits for it any more.
    Invalid(ForwarderRefusal),
}

/// What has made a connection fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Blame {
    /// The proxy fails for all sites.
    Proxy,
    Credentials,
    /// The proxy works, but does not reach this destination. That may be the fault of either.
    Path,
    /// The lease has changed, and nothing has failed.
    Lease,
    /// No other exit would do better.
    Nobody,
}

/// What follows from a [`ConnectError`].
struct Judgement {
    /// What the client is told.
    refusal: ForwarderRefusal,
    blame: Blame,
    /// What has happened, without the names of the destination and the proxy.
    problem: String,
}

impl Judgement {
    /// A judgement whose refusal says all that there is to say.
    fn of_refusal(refusal: ForwarderRefusal, blame: Blame) -> Self {
        let problem = refusal.to_string();
        Self {
            refusal,
            blame,
            problem,
        }
    }

    /// How the rule for failures, which decides about the retries of a client of `/turn`, sees the failure.
    fn retry_kind(&self, is_surely_proxy_fault: bool) -> retry::Kind {
        match self.blame {
            Blame::Nobody if self.refusal.kind != RefusalKind::TooManyConnections => {
                retry::Kind::NoResponse
            },
            Blame::Path if !is_surely_proxy_fault => retry::Kind::NoTunnel,
            Blame::Proxy | Blame::Credentials | Blame::Path | Blame::Lease | Blame::Nobody => {
                retry::Kind::ProxyError
            },
        }
    }
}

/// Opens a tunnel.
pub(crate) struct Tunnel;

impl ConnectAttempt for Tunnel {
    type Output = Connection;

    async fn run(
        &mut self,
        usage: &Usage,
        grant: &Grant,
        to: &Destination,
    ) -> Result<Connection, ConnectError> {
        let tunnel = dial_proxy(usage, grant, Some(to)).await?;
        usage.record_tunnel();
        usage.note_connection_success();
        Ok(tunnel)
    }

    fn may_repeat(&self) -> bool {
        true
    }

    fn take_error_page(&mut self) -> Option<Connection> {
        None
    }

    fn failure_status(&self) -> Option<u16> {
        None
    }
}

/// Runs an attempt on the exit of a client, and on others while that may help. Returns the exit on which it has succeeded.
pub(crate) async fn connect<A: ConnectAttempt>(
    fleet: &Arc<Fleet>,
    mut caller: Caller,
    to: &Destination,
    crawl: Option<&CrawlOptions>,
    attempt: &mut A,
) -> Result<(Usage, A::Output), ForwarderRefusal> {
    let connection = plan::Connection {
        crawl,
        ..plan::Connection::new(to, caller.port)
    };
    // `pin` replaces the user name of a turn with the client's own, so it comes before the key is built.
    let pinned = pin(fleet, &mut caller, to)?;
    let key = caller.route_key(fleet, to);
    let began_at = fleet.clock.elapsed();
    let first_exit = match pinned {
        Some(usage) => Ok(usage),
        None => take_turn(fleet, &key, connection).await,
    };
    let (refusal, last_exit) = match first_exit {
        Err(refusal) => (refusal, None),
        Ok(mut usage) => {
            let mut result = fail_over(&mut usage, &key, connection, attempt).await;
            // After a failure, the client can get only the proxy's own page. Without such a page, `usage` is dropped.
            usage.has_error_page = result.is_err();
            if result.is_err()
                && let Some(error_page) = attempt.take_error_page()
            {
                result = Ok(error_page);
            }
            match result {
                Ok(output) => {
                    usage.set_open(to, connection.client_port);
                    return Ok((usage, output));
                },
                Err(refusal) => (refusal, Some(Arc::clone(&usage.visit.exit))),
            }
        },
    };
    fleet.monitor.log_refusal(
        connection,
        began_at,
        &key.selection,
        last_exit.as_deref(),
        &refusal,
    );
    Err(refusal)
}

/// Runs the attempt on one exit after the other, until it succeeds or no further exit may be tried. Leaves the last exit
/// that was tried in `usage`.
async fn fail_over<A: ConnectAttempt>(
    usage: &mut Usage,
    key: &RouteKey,
    connection: plan::Connection<'_>,
    attempt: &mut A,
) -> Result<A::Output, ForwarderRefusal> {
    let to = connection.to;
    let mut failed_paths = Vec::new();
    let mut tried_exits = 1;
    loop {
        let is_first_exit = tried_exits == 1;
        let (refusal, blame) = match try_exit(usage, to, attempt, is_first_exit).await {
            Ok(output) => return Ok(output),
            Err(failed) => failed,
        };
        let retry = record_blame(usage, to, blame, &refusal);
        let limit = if refusal.kind == RefusalKind::TargetTimeout {
            ATTEMPTS_AFTER_TIMEOUT
        } else {
            ATTEMPTS
        };
        // If the lease has ended or moved, the exit is not at fault. After a laptop's sleep, all our leases may have ended.
        let has_failed = blame != Blame::Lease;
        let is_last_exit = has_failed && (usage.is_pinned || tried_exits >= limit);
        if retry.is_none() || is_last_exit || !attempt.may_repeat() {
            return Err(refusal);
        }
        if blame == Blame::Path {
            failed_paths.push(usage.visit.lease);
        }
        debug!(
            lease = %usage.visit.exit.lease,
            site = %to.domain,
            failure = refusal.reason(),
            "a connection tries another exit, because this one has failed"
        );
        let next_attempt = plan::Connection {
            retry,
            ..connection
        };
        *usage = match Box::pin(take_turn(&usage.fleet, key, next_attempt)).await {
            Ok(next) if !failed_paths.contains(&next.visit.lease) => next,
            Err(no_lease) if blame == Blame::Lease => return Err(no_lease),
            // There is no other exit, so the client hears of the failure of the last one.
            Ok(_) | Err(_) => return Err(refusal),
        };
        usage.fleet.monitor.count_retry();
        tried_exits += usize::from(has_failed);
    }
}

/// Runs the attempt on the exit of `usage`. It tries the same exit a second time if new credentials have arrived, or if a
/// session would otherwise leave the exit because its proxy has failed.
async fn try_exit<A: ConnectAttempt>(
    usage: &Usage,
    to: &Destination,
    attempt: &mut A,
    is_first_exit: bool,
) -> Result<A::Output, (ForwarderRefusal, Blame)> {
    let mut is_repeated = false;
    loop {
        let grant = usage.exit.grant();
        let failure = match attempt.run(usage, &grant, to).await {
            Ok(output) => {
                if usage.has_failed_before {
                    let fleet = &usage.fleet;
                    fleet.update(|table, _| table.state.record_success(&usage.visit, to));
                }
                return Ok(output);
            },
            Err(failure) => failure,
        };
        // `judge` consumes the failure, so these facts are read first.
        let is_timeout = matches!(failure, ConnectError::ProxyTimeout);
        let may_be_paid_page = is_error_page_402(&failure);
        let is_surely_proxy_fault = names_proxy_fault(&failure);
        let mut judgement = Box::pin(judge(usage, &grant, to, failure)).await;
        let mut login = Login::Valid;
        if judgement.blame == Blame::Credentials {
            login = Box::pin(usage.exit.check_login(&grant)).await;
        }
        if login == Login::Ended {
            judgement = Judgement::of_refusal(lease_has_ended(), Blame::Lease);
        }
        // See whether the same exit is worth a second try.
        let has_new_credentials = login == Login::Changed;
        let has_session = usage.visit.key.selection.session.is_some();
        if !is_repeated {
            let would_move_session =
                judgement.blame == Blame::Proxy && has_session && is_first_exit;
            let is_worth_repeating = has_new_credentials || (would_move_session && !is_timeout);
            if is_worth_repeating && attempt.may_repeat() {
                is_repeated = true;
                continue;
            }
        }
        // The exit has failed for good.
        let kind = judgement.retry_kind(is_surely_proxy_fault);
        usage.note_connection_failure();
        usage.note_failure(
            to,
            kind,
            attempt.failure_status(),
            judgement.problem,
            may_be_paid_page,
        );
        // The proxy will probably accept the new credentials. And a session must not leave it for a login that may have ended.
        if has_new_credentials || (login == Login::Unknown && has_session) {
            return Err((judgement.refusal, Blame::Nobody));
        }
        return Err((judgement.refusal, judgement.blame));
    }
}

/// Connects to the proxy of an exit, and asks it for a tunnel if there is a destination.
pub(crate) async fn dial_proxy(
    usage: &Usage,
    grant: &Grant,
    tunnel_to: Option<&Destination>,
) -> Result<Connection, ConnectError> {
    let config = &usage.fleet.config;
    let dial = async {
        let limit = PROXY_TIMEOUT.min(config.connect_timeout);
        let connected = timeout(limit, config.dialer.connect(&grant.endpoint)).await;
        let mut connection = connected
            .map_err(|_| ConnectError::ProxyTimeout)?
            .map_err(ConnectError::Dial)?;
        if let Some(to) = tunnel_to {
            let open = connection.open_tunnel(&to.target, grant.credentials.as_ref());
            let opened = timeout(config.connect_timeout, open).await;
            opened
                .map_err(|_| ConnectError::TunnelTimeout)?
                .map_err(ConnectError::Dial)?;
        }
        Ok(connection)
    };
    // Most libraries cannot abort a CONNECT, which would keep their process alive.
    let given_up = Arc::clone(&usage.exit.turns.lock().given_up);
    tokio::select! {
        biased;
        () = usage.exit.worsened(), if !usage.is_pinned => Err(ConnectError::ExitWorsened),
        dialed = dial => dialed,
        () = given_up.notified(), if usage.is_pinned => {
            let text = format!("proxy {} has not answered before the client gave up", grant.proxy.name);
            Err(ConnectError::Invalid(RefusalKind::TargetTimeout.because(text)))
        },
    }
}

/// Whether plain HTTP has got a 402. It comes from a vendor whose account is used up, or from a site that wants payment for
/// the page.
fn is_error_page_402(failure: &ConnectError) -> bool {
    matches!(failure, ConnectError::ErrorPage(it) if it.status() == Some(StatusCode::PAYMENT_REQUIRED))
}

/// Whether the proxy has answered with a status that it would give for any site.
fn names_proxy_fault(failure: &ConnectError) -> bool {
    let (ConnectError::Dial(error) | ConnectError::ErrorPage(error)) = failure else {
        return false;
    };
    error
        .status()
        .is_some_and(|it| matches!(it.as_u16(), 402 | 407 | 429))
}

/// Returns what to tell the client, who is to blame, and what has happened. A site can make a proxy close its connection, so
/// the proxy is tested before it is blamed for that.
async fn judge(usage: &Usage, grant: &Grant, to: &Destination, failure: ConnectError) -> Judgement {
    let (kind, blame, mut problem) = match failure {
        ConnectError::Invalid(refusal) => return Judgement::of_refusal(refusal, Blame::Nobody),
        ConnectError::ExitWorsened => {
            return Judgement::of_refusal(lease_has_ended(), Blame::Lease);
        },
        ConnectError::ProxyTimeout => {
            let problem = "the proxy does not answer";
            (
                RefusalKind::ProxyUnreachable,
                Blame::Proxy,
                problem.to_owned(),
            )
        },
        ConnectError::TunnelTimeout => {
            let problem = "no answer within --connect-timeout";
            (RefusalKind::TargetTimeout, Blame::Path, problem.to_owned())
        },
        ConnectError::ErrorPage(error) => (
            RefusalKind::TargetUnreachable,
            Blame::Path,
            error.to_string(),
        ),
        ConnectError::NoResponse {
            problem,
            suspects_proxy,
        } => {
            let is_dead = suspects_proxy && !is_alive(&usage.fleet, grant).await;
            let blame = if is_dead { Blame::Proxy } else { Blame::Nobody };
            let problem = format!("the request was sent, but got no response: {problem}");
            (RefusalKind::NoResponse, blame, problem)
        },
        ConnectError::Dial(error) => {
            let is_closed = matches!(error, proxy_dial::Error::Closed { .. });
            let (kind, blame) = if is_closed && is_alive(&usage.fleet, grant).await {
                (RefusalKind::TargetUnreachable, Blame::Path)
            } else {
                judge_dial_error(&error)
            };
            (kind, blame, error.to_string())
        },
    };
    if usage.exit.tunnels.lock().keeps_bad_exit {
        problem = format!("the session waits: {KEPT_BAD_EXIT} ({problem})");
    }
    let text = format!(
        "{} through proxy {}: {problem}",
        to.target, grant.proxy.name
    );
    Judgement {
        refusal: kind.because(text),
        blame,
        problem,
    }
}

/// Returns what to tell the client after an error of the proxy, and who is to blame.
fn judge_dial_error(error: &proxy_dial::Error) -> (RefusalKind, Blame) {
    // The account at the vendor is used up, whatever the site.
    let is_used_up = error.status() == Some(StatusCode::PAYMENT_REQUIRED);
    if matches!(error, proxy_dial::Error::Connect(cause) if is_our_limit(cause)) {
        return (RefusalKind::TooManyConnections, Blame::Nobody);
    }
    let fault = if is_used_up {
        Fault::Proxy
    } else {
        error.fault()
    };
    match fault {
        Fault::Proxy => (RefusalKind::ProxyUnreachable, Blame::Proxy),
        Fault::Credentials => (RefusalKind::ProxyAuthFailed, Blame::Credentials),
        Fault::Target => (RefusalKind::TargetUnreachable, Blame::Path),
    }
}

/// Whether a proxy answers a request that involves no site.
async fn is_alive(fleet: &Fleet, grant: &Grant) -> bool {
    let check = async {
        fleet
            .config
            .dialer
            .connect(&grant.endpoint)
            .await?
            .ping()
            .await
    };
    matches!(timeout(PROXY_TIMEOUT, check).await, Ok(Ok(())))
}

/// Tells the plan about a failure. Returns `None` if the connection should try no other exit.
fn record_blame(
    usage: &Usage,
    to: &Destination,
    blame: Blame,
    refusal: &ForwarderRefusal,
) -> Option<RetryCause> {
    let fleet = &usage.fleet;
    let visit = &usage.visit;
    let is_ours = matches!(
        refusal.kind,
        RefusalKind::TooManyConnections | RefusalKind::InvalidRequest
    );
    if blame != Blame::Lease && !is_ours {
        usage.count_error();
    }
    match blame {
        Blame::Proxy | Blame::Credentials => {
            // For a client of `/turn` without a session, the retry rule decides when its lease leaves a proxy.
            if !usage.is_pinned || visit.key.selection.session.is_some() {
                fleet.update(|table, now| table.state.record_proxy_failure(visit, now));
            }
            fleet.log.warn(&refusal.reason(), &refusal.to_string());
            Some(RetryCause::ProxyFailed)
        },
        // The client will report this failure to `/turn`, and the retry rule then decides what follows.
        Blame::Path if usage.is_pinned => None,
        Blame::Path => {
            let may_move =
                fleet.update(|table, now| table.state.record_path_failure(visit, to, now));
            may_move.then_some(RetryCause::ProxyUnsuitable)
        },
        Blame::Lease => Some(RetryCause::ProxyUnsuitable),
        Blame::Nobody => None,
    }
}

/// Whether this machine has run out of files or ports.
fn is_our_limit(error: &io::Error) -> bool {
    let errno = error.raw_os_error().map(Errno::from_raw);
    matches!(
        errno,
        Some(Errno::EMFILE | Errno::ENFILE | Errno::ENOBUFS | Errno::EADDRNOTAVAIL)
    )
}
