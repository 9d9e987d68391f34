//! Serves `/turn`, through which a client lets the forwarder guide its retries, by the rule in [`crate::retry`].
//!
//! A *turn* is the permission to send one request through one exit. A *page* is one URL with all attempts at it, and a
//! *hop* is a request that follows a redirect. Each page has a task. It takes a turn, hands it to the client, and waits for
//! the client's report of the response, which arrives in the next request to `/turn`.
//!
//! [`Attempts`] is the state of that task. This file has its main loop, and the child modules add the steps: [`wait`]
//! gets a turn, [`reported`] hands it over, [`judge`] decides about a failure, [`blame`] finds the exits that were at
//! fault, and [`fallback`] tries other pools. A page has *come* when it has been loaded successfully.

mod blame;
mod challenge;
mod client;
mod comparison;
mod control;
mod count;
mod describe;
mod explain;
mod fallback;
mod judge;
mod login;
mod own;
mod payment;
mod reported;
mod stream;
#[cfg(test)]
mod tests;
mod wait;
mod warn;

use std::sync::Arc;
use std::time::Duration;

use lease_client::ReportResult;
use serde_json::{Value, json};
use tokio::sync::oneshot;

use self::blame::Suspect;
use self::client::Client;
use self::explain::WaitCause;
use self::fallback::FallbackEnd;
pub(crate) use self::own::{AfterFirstAttempt, OwnTurns};
use self::reported::{Reported, TurnPurpose};
use super::hosts::SharedHost;
use super::shared::Fleet;
use super::usage::{Caller, Usage};
use crate::destination::Destination;
use crate::plan::{CrawlOptions, LeaseId};
use crate::refusal::{ForwarderRefusal, RefusalKind};
use crate::retry::{self, DEFAULT_RETRIES, Decision, Retries};
use crate::turn_request::TurnRequest;
use crate::user::Selection;

/// The version of the protocol, which is part of each answer. Raise it when clients may send a new field.
const PROTOCOL: u32 = 5;
/// The number of redirects after which the next request counts as a new page.
const MAX_REDIRECTS: usize = 32;

/// Returns the body of the response when it is the client's turn.
pub(crate) async fn next_turn(
    fleet: &Arc<Fleet>,
    caller: Caller,
    request: TurnRequest,
) -> Result<Value, ForwarderRefusal> {
    let mut answer = find_answer(fleet, caller, request, None).await?;
    answer["protocol"] = PROTOCOL.into();
    if let Some(fields) = answer.as_object_mut() {
        fields.retain(|name, value| !value.is_null() || name == "exitIP");
    }
    Ok(answer)
}

/// Passes a report to the task of its page, and starts a task for the next page if that one has ended. Returns the answer
/// for the client. If the forwarder has already sent the first attempt itself, `first_turn` has the exit that it used.
async fn find_answer(
    fleet: &Arc<Fleet>,
    caller: Caller,
    mut request: TurnRequest,
    first_turn: Option<Usage>,
) -> Result<Value, ForwarderRefusal> {
    if caller.selection.exit.is_some() {
        return Err(RefusalKind::InvalidUserName
            .because("send /turn with your own user name, not with that of a turn"));
    }
    let stop = json!({"action": "Stop"});
    if request.is_running {
        let turns = &mut fleet.table.lock().turns;
        if let Some(turn) = request.id.and_then(|id| turns.get_mut(&id)) {
            turn.is_running = true;
        }
        return Ok(stop);
    }
    // If the request reports a turn, the task of that page answers, unless the page has ended.
    let open_turn = match &request.id {
        Some(id) => fleet.table.lock().turns.remove(id),
        None => None,
    };
    let reports_failure = request
        .response
        .result
        .is_some_and(|it| it != ReportResult::Ok);
    if let Some(open_turn) = open_turn {
        let (reply, answered) = oneshot::channel();
        drop(open_turn.page.send((request.clone(), reply)));
        // The task drops `reply` if its page has ended and the client has asked for the next one.
        if let Ok(answer) = answered.await {
            return answer;
        }
    } else if reports_failure {
        return Err(RefusalKind::UnknownTurn
            .because("this turn is over: ask for a new one, and repeat the page"));
    }
    // Start the task of a new page, if the client has asked for one.
    let Some(to) = request.next.take() else {
        return Ok(stop);
    };
    let answer = start_page(fleet, caller, &request, to, first_turn);
    answer.await.unwrap_or(Ok(stop))
}

/// Starts the task of a page at `to`, and returns the receiver of its first answer.
fn start_page(
    fleet: &Arc<Fleet>,
    caller: Caller,
    request: &TurnRequest,
    to: Destination,
    first_turn: Option<Usage>,
) -> oneshot::Receiver<Result<Value, ForwarderRefusal>> {
    let mut selection = caller.selection;
    let (reply, answer) = oneshot::channel();
    // The site of a user name would keep a crawl on one exit.
    if selection.session.is_none() {
        selection.site = None;
    }
    fleet.settings.normalize(&mut selection.pool);
    let host = fleet.hosts.lock().find(&selection, &to, request.patience);
    let attempts = Attempts {
        fleet: Arc::clone(fleet),
        client: Client::new(
            Arc::clone(fleet),
            reply,
            request.can_wait,
            request.own_deadline,
        ),
        first_turn,
        fallback_stream: None,
        client_port: caller.port,
        selection,
        crawl: request.crawl.clone(),
        patience: request.patience,
        first: to.clone(),
        redirected_to: request.redirect.clone(),
        is_post: request.response.is_post,
        to,
        host,
        redirects: Vec::new(),
        next_start: NextStart::FirstUrl,
        retries: Retries::new(DEFAULT_RETRIES, 0),
        not_before: Duration::ZERO,
        is_probe: false,
        proxies_fail_since: None,
        tried: Vec::new(),
        lasting_tried: 0,
        suspects: Vec::new(),
        failed_tunnels: Vec::new(),
        confirmed_402s: 0,
        others_get_no_challenge: false,
        last_answer: None,
        logged_wait: None,
    };
    tokio::spawn(attempts.run());
    answer
}

/// Where the next attempt at a page begins.
#[derive(Clone, Copy, PartialEq, Eq)]
enum NextStart {
    FirstUrl,
    /// The last hop of its redirects has got no response, so any exit may repeat it.
    Hop,
    /// The last hop is repeated through the exit that got the redirect.
    HopThroughRedirectedExit,
}

/// The attempts at one page. A method returns `None` if the page has ended, so that no further attempt follows.
struct Attempts {
    fleet: Arc<Fleet>,
    client: Client,
    /// The exit of the first attempt, if the forwarder has already sent that attempt itself.
    first_turn: Option<Usage>,
    /// The turn in which a fallback pool has served the page, if the client is still streaming its body.
    fallback_stream: Option<Usage>,
    client_port: u16,
    selection: Selection,
    crawl: Option<CrawlOptions>,
    /// How long the page waits while its host or all proxies fail, if the client has chosen that.
    patience: Option<Duration>,
    /// The origin of the page's first URL.
    first: Destination,
    /// That URL, if it is itself the target of a redirect whose request must not be repeated.
    redirected_to: Option<String>,
    /// Whether the client has asked for the turn with `idempotent=false`.
    is_post: bool,
    /// Where the present request goes.
    to: Destination,
    host: SharedHost,
    /// The redirects of this attempt that have led to the present request.
    redirects: Vec<Reported>,
    /// Where the next attempt begins. `choose_next_start` sets it after a failure, and `load` resets it once it has the
    /// first turn of that attempt.
    next_start: NextStart,
    retries: Retries,
    /// The next attempt begins no earlier than this.
    not_before: Duration,
    /// Whether the tripped circuit breaker of the host has let this attempt pass, in order to test the host.
    is_probe: bool,
    /// When an attempt first failed because of its proxy.
    proxies_fail_since: Option<Duration>,
    /// The leases that retries avoid, each with the number of redirects before its request.
    tried: Vec<(usize, LeaseId)>,
    /// The number of entries of `tried` that stay after the next failure.
    lasting_tried: usize,
    /// The failed attempts whose exits may be blamed if the page is loaded later.
    suspects: Vec<Suspect>,
    /// The proxies that have opened no tunnel for the page, each with the time of that failure.
    failed_tunnels: Vec<(String, f64)>,
    /// The number of consecutive control requests that have worked after a 402.
    confirmed_402s: u32,
    /// Whether a test has shown that other exits do not get the challenge which this page has got.
    others_get_no_challenge: bool,
    /// What the proxy or the site has answered, if the last attempt has failed.
    last_answer: Option<String>,
    /// The last cause that the debug log has for the wait before the next request.
    logged_wait: Option<WaitCause>,
}

impl Attempts {
    async fn run(mut self) {
        loop {
            let goes_on = Box::pin(self.attempt()).await.is_some();
            if !goes_on {
                break;
            }
        }
        self.client.stop(self.last_answer);
    }

    fn now(&self) -> f64 {
        self.fleet.clock.elapsed().as_secs_f64()
    }

    /// Makes one attempt at the page. Returns `Some` if another one follows, and `None` if the page has ended.
    async fn attempt(&mut self) -> Option<()> {
        let (mut usage, mut last) = match self.load(None).await? {
            Ok(loaded) => loaded,
            Err(refusal) => return self.client.refuse(refusal),
        };
        if last.attempt.kind == retry::Kind::Ok {
            self.host.lock().note_response(&last.attempt);
            self.succeed(&last).await;
            if last.report.is_streaming {
                return Box::pin(self.follow_stream(usage)).await;
            }
            if last.attempt.is_error_page() {
                Box::pin(self.judge_error_page(usage, &mut last)).await?;
            }
            return None;
        }
        let may_be_paid_page = Box::pin(self.confirms_402(&mut usage, &last)).await?;
        if may_be_paid_page {
            return Some(());
        }
        if last.report.response.is_cut_off {
            self.avoid_hanging_exit(&usage, &last);
        }
        let decision = Box::pin(self.fail(usage, &mut last)).await?;
        if decision.falls_back {
            match Box::pin(self.fall_back(&last)).await? {
                FallbackEnd::Came => {
                    let turn = self.fallback_stream.take()?;
                    return Box::pin(self.follow_stream(turn)).await;
                },
                FallbackEnd::NoLease => return Some(()),
                FallbackEnd::Failed => {},
            }
        }
        // Without a delay, the rule has given the page up.
        let delay = decision.delay?;
        self.not_before = last.at + Duration::from_secs_f64(delay);
        self.choose_next_start(&last, decision);
        Some(())
    }

    /// Lets the next attempt begin at the last hop, if it need not go back to the first URL.
    fn choose_next_start(&mut self, last: &Reported, decision: Decision) {
        let is_repeatable_hop = last.report.response.can_repeat_hop && !self.redirects.is_empty();
        // A repeatable hop has a `redirected_exit` exactly if the site has answered it.
        let has_no_response = last.attempt.redirected_exit.is_none();
        if decision.repeats_hop {
            self.next_start = NextStart::HopThroughRedirectedExit;
        } else if is_repeatable_hop && has_no_response && !decision.falls_back {
            self.next_start = NextStart::Hop;
        }
    }

    /// Has the client request the page and follow its redirects. `pool` is the name of a fallback pool, or `None` for
    /// the page's own pool. Returns the last request with its exit, or the reason why a request has got no turn.
    async fn load(
        &mut self,
        pool: Option<&str>,
    ) -> Option<Result<(Usage, Reported), ForwarderRefusal>> {
        self.is_probe = false;
        let repeats_hop = self.next_start != NextStart::FirstUrl;
        let (mut next, mut purpose) = if repeats_hop {
            (self.to.clone(), TurnPurpose::Follow)
        } else {
            self.redirects.clear();
            let purpose = if self.last_answer.is_some() {
                TurnPurpose::Retry
            } else {
                TurnPurpose::Fetch
            };
            (self.first.clone(), purpose)
        };
        loop {
            if next != self.to {
                let hosts = &self.fleet.hosts;
                self.host = hosts.lock().find(&self.selection, &next, self.patience);
                self.is_probe = false;
                self.to = next;
            }
            let usage = match Box::pin(self.take_turn(pool)).await? {
                Ok(usage) => usage,
                Err(refusal) => return Some(Err(refusal)),
            };
            // `take_turn` has read this to prefer the exit that got the redirect, so it is reset only now.
            self.next_start = NextStart::FirstUrl;
            let reported = self.hand_over(&usage, purpose).await?;
            let may_follow = self.redirects.len() < MAX_REDIRECTS;
            let to = match reported.redirects_to() {
                Some(to) if may_follow => to,
                Some(_) | None => return Some(Ok((usage, reported))),
            };
            if repeats_hop {
                self.retries.begin_next_hop();
            }
            next = to.clone();
            purpose = TurnPurpose::Follow;
            self.redirects.push(reported);
        }
    }

    /// Records a failed attempt, so that the next ones avoid its leases.
    fn note_failure(&mut self, last: &Reported) {
        // A proxy's failure says nothing about the page, so only the next attempt avoids that lease.
        self.tried.truncate(self.lasting_tried);
        let requests = self.redirects.iter().chain([last]);
        for (redirects_before, request) in requests.enumerate() {
            self.tried.push((redirects_before, request.lease));
        }
        if last.attempt.kind != retry::Kind::ProxyError {
            self.lasting_tried = self.tried.len();
        }
        if last.attempt.kind == retry::Kind::NoTunnel {
            self.failed_tunnels
                .push((last.proxy.clone(), last.attempt.ended));
        }
        self.last_answer = Some(last.answer.clone());
    }
}
