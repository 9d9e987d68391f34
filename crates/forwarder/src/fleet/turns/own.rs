//! Retries the failed requests of a client of plain HTTP, which knows nothing of `/turn`.
//!
//! The forwarder plays the part of a client of `/turn` itself: it asks for a *turn*, which is the permission to send one
//! request through one exit, and reports the response. So the *rule* for failures ([`crate::retry`]) retries its requests,
//! and finds the exits that are refused.
//!
//! A request becomes a turn only when it has failed. Until then, no circuit breaker or backoff holds it back.

use std::sync::Arc;
use std::time::Duration;

use crawl_api::target;
use tokio::sync::oneshot;

use super::find_answer;
use crate::destination::Destination;
use crate::fleet::pace::MIN_WAIT;
use crate::fleet::shared::Fleet;
use crate::fleet::usage::{Caller, Usage};
use crate::retry::{Attempt, Kind, Retries};
use crate::turn_request::{Response, TurnRequest};
use crate::user::Selection;

/// The time in which retries may begin. It is short, because the client has its own timeout and may have its own retries.
/// A block page gets `--wait` instead, because the client would take it for the page.
const RETRY_TIME: Duration = Duration::from_secs(3);

/// What follows the first attempt at a request.
pub(crate) enum AfterFirstAttempt {
    Respond,
    Retry,
    /// The page may fail only for this account. So the request is retried only if the front page also fails
    /// through the same exit. The selection leads to that exit.
    TestFrontPage(Selection),
}

/// The turns of one request. Call [`Self::begin`] once, after the first attempt. Unless that says to respond, call
/// [`Self::retry`] with each response until it returns `None`. When this is dropped, the last response is reported.
pub(crate) struct OwnTurns {
    fleet: Arc<Fleet>,
    selection: Selection,
    port: u16,
    to: Destination,
    /// Whether the site may have tied the request's cookie or login to an exit, so that another one would get a login form.
    may_be_tied: bool,
    began_at: Duration,
    /// No retry begins after this time. [`Self::begin`] sets it when the first attempt has failed.
    deadline: Duration,
    /// The next request to `/turn`. It has an ID while a turn is open.
    report: TurnRequest,
}

impl OwnTurns {
    /// Prepares the retries of a request. Returns `None` for a client that keeps its exit or uses `/turn` itself.
    pub(crate) fn new(
        fleet: &Arc<Fleet>,
        caller: Caller,
        to: &Destination,
        has_login: bool,
    ) -> Option<Self> {
        let Caller {
            mut selection,
            port,
        } = caller;
        fleet.settings.normalize(&mut selection.pool);
        let names = [&selection.session, &selection.site, &selection.exit];
        let may_move = names.iter().all(|it| it.is_none()) && !fleet.config.keeps_one_exit();
        may_move.then(|| Self {
            fleet: Arc::clone(fleet),
            selection,
            port,
            to: Destination {
                is_plain: true,
                ..to.clone()
            },
            may_be_tied: has_login && !fleet.config.rotates,
            began_at: fleet.clock.elapsed(),
            deadline: Duration::ZERO,
            report: TurnRequest::default(),
        })
    }

    /// Tells the rule about the first attempt, which has a `usage` if a response has come.
    pub(crate) async fn begin(
        &mut self,
        response: Response,
        usage: Option<&mut Usage>,
    ) -> AfterFirstAttempt {
        // If the response is a proxy's own error page, `connect` has already tried other exits.
        if usage.as_ref().is_some_and(|it| it.has_error_page) {
            return AfterFirstAttempt::Respond;
        }
        if response.kind() == Kind::Ok {
            if let Some(usage) = usage {
                self.record_success(usage);
            }
            return AfterFirstAttempt::Respond;
        }
        let keeps_login = self.may_be_tied && response.block.is_none();
        // A rate limit passes by itself, so it is not worth losing the login by a move to another exit.
        if keeps_login && matches!(response.kind(), Kind::RateLimited | Kind::Busy) {
            return AfterFirstAttempt::Respond;
        }
        let time = match response.block {
            Some(_) => self.fleet.settings.wait.max(MIN_WAIT),
            None => RETRY_TIME,
        };
        self.deadline = self.fleet.clock.elapsed() + time;
        // The rule must not pause a lease that was borrowed from another site.
        let same_exit = match usage.filter(|it| self.is_for_site(it)) {
            Some(usage) => Box::pin(self.ask(Some(usage.split_off_turn()))).await,
            None => None,
        };
        if !keeps_login {
            return AfterFirstAttempt::Retry;
        }
        match same_exit {
            Some(same_exit) => AfterFirstAttempt::TestFrontPage(same_exit),
            None => AfterFirstAttempt::Respond,
        }
    }

    /// Reports a response, and returns the user name for the next attempt, or `None` if there is none.
    pub(crate) async fn retry(&mut self, response: Response) -> Option<Selection> {
        if self.report.id.is_some() {
            self.report.response = response;
        }
        if response.kind() == Kind::Ok {
            return None;
        }
        Box::pin(self.ask(None)).await
    }

    /// Whether the lease of this exit was taken for the site of the request.
    fn is_for_site(&self, usage: &Usage) -> bool {
        let site = usage.exit.spec.target.as_deref().map(target::domain_of);
        site == Some(&self.to.domain)
    }

    /// Tells the rule about a first attempt that has worked. If the rule heard only of failures, it would take a
    /// host with some forbidden pages for one that refuses everything.
    fn record_success(&self, usage: &Usage) {
        let fleet = &self.fleet;
        let visit = &usage.visit;
        let now = fleet.clock.elapsed();
        let can_pause = usage.exit.pacer.as_ref().is_some_and(|it| it.can_pause());
        let attempt = Attempt {
            exit: if can_pause {
                visit.exit.address().to_owned()
            } else {
                visit.exit.name()
            },
            started: self.began_at.as_secs_f64(),
            ended: now.as_secs_f64(),
            ..Attempt::default()
        };
        let host = fleet.hosts.lock().find(&self.selection, &self.to, None);
        let rule = &mut host.lock().rule;
        fleet.with_backoff(visit.lease, |lease| {
            Retries::default().succeed(rule, lease, &attempt);
        });
        if !self.is_for_site(usage) {
            return;
        }
        fleet.table.lock().state.record_response(visit.lease, None);
        let grant = usage.exit.grant();
        if !grant.fallback_pools.is_empty() {
            fleet.record_page_of_pool(&grant, &self.to, now);
        }
        let mut turns = usage.exit.turns.lock();
        turns.worked_from = turns.worked_from.max(Some(self.began_at));
    }

    /// Sends the report of the open turn, or asks for the first one. Returns the user name that leads to the exit of the
    /// next turn, or `None` if none comes before the deadline.
    async fn ask(&mut self, first_turn: Option<Usage>) -> Option<Selection> {
        let fleet = &self.fleet;
        let mut request = std::mem::take(&mut self.report);
        request.next = request.id.is_none().then(|| self.to.clone());
        request.own_deadline = Some(self.deadline);
        let caller = Caller {
            selection: self.selection.clone(),
            port: self.port,
        };
        let time_left = self.deadline.saturating_sub(fleet.clock.elapsed());
        let answer = tokio::select! {
            biased;
            answer = find_answer(fleet, caller, request, first_turn) => answer.ok()?,
            () = fleet.clock.sleep(time_left) => return None,
        };
        let text = |name: &str| Some(answer.get(name)?.as_str()?.to_owned());
        self.report.id = text("id");
        Some(Selection {
            exit: Some(text("exit")?),
            ..Selection::default()
        })
    }
}

impl Drop for OwnTurns {
    fn drop(&mut self) {
        let Some(id) = &self.report.id else {
            return;
        };
        let turn = self.fleet.table.lock().turns.remove(id);
        if let Some(turn) = turn {
            // Nobody waits for the answer to this last report.
            let (reply, _) = oneshot::channel();
            drop(turn.page.send((std::mem::take(&mut self.report), reply)));
        }
    }
}
