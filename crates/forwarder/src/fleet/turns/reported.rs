//! Hands a *turn* to the client, which is the permission to send one request through one exit. It then joins the client's
//! report of the response with what the forwarder has seen itself, and makes an `Attempt` of both for the rule for
//! failures ([`crate::retry`]), which decides about retries.
//!
//! `Attempts` is the state of one page, and a page has *come* when it has been loaded. A `Usage` is the turn's hold on its
//! exit, and a `Pacer` keeps the rate of that exit's lease.

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::Duration;

use lease_client::{Grant, Pacer, Turn};
use serde_json::{Value, json};

use super::Attempts;
use crate::destination::Destination;
use crate::fleet::exit::Exit;
use crate::fleet::hosts::SharedHost;
use crate::fleet::turn_record::SeenFailure;
use crate::fleet::usage::Usage;
use crate::plan::{Keeping, LeaseId};
use crate::retry::{Attempt, ControlPage, Kind};
use crate::turn_request::{Response, TurnRequest};

/// What the client is to request in a turn.
#[derive(Clone, Copy)]
pub(super) enum TurnPurpose<'a> {
    Fetch,
    Retry,
    /// The URL to which the last response has redirected.
    Follow,
    /// A control request, which shows whether the exit is to blame for this failure.
    Control(ControlPage, &'a Reported),
    /// A control request that compares exits.
    Comparison(ControlPage),
}

/// How a request has ended, according to both the client and the forwarder.
struct Outcome {
    kind: Kind,
    status: Option<u16>,
    /// What the proxy or the site has answered.
    answer: String,
    is_block: bool,
    /// Whether a redirect has led to the page's present request.
    was_redirected: bool,
    /// Whether this is a control request that was redirected to the same URL.
    is_redirected_too: bool,
}

/// A request whose response the client has reported.
#[derive(Clone)]
pub(super) struct Reported {
    pub(super) report: TurnRequest,
    pub(super) attempt: Attempt,
    /// What the proxy or the site has answered.
    pub(super) answer: String,
    /// Whether the response was a 402, for which the client has got an error of the forwarder.
    pub(super) has_hidden_402: bool,
    pub(super) began_at: Duration,
    /// When the report came.
    pub(super) at: Duration,
    pub(super) host: SharedHost,
    pub(super) lease: LeaseId,
    pub(super) exit: Arc<Exit>,
    /// The exit IP, or the name of the proxy if that is unknown.
    pub(super) address: String,
    pub(super) proxy: String,
    pub(super) is_of_fallback: bool,
    /// Why the crawl keeps this exit although it has no session, if it does.
    pub(super) keeping: Option<Keeping>,
    /// The pacer's record of this request, or `None` if the request was not paced.
    pub(super) turn: Option<Turn>,
}

impl Reported {
    /// The pacer of the exit, if that can pause.
    pub(super) fn pacer(&self) -> Option<&Pacer> {
        self.exit.pacer.as_deref().filter(|pacer| pacer.can_pause())
    }

    /// Whether another page has shown meanwhile that the exit is refused.
    pub(super) fn has_paused(&self) -> bool {
        let paced = self.pacer().zip(self.turn);
        paced.is_some_and(|(pacer, turn)| pacer.has_paused_since(turn))
    }

    /// The host of the page's next request, if the response is a redirect and a retry may repeat this request.
    pub(super) fn redirects_to(&self) -> Option<&Destination> {
        let report = &self.report;
        let follows = report.redirect.is_some() && !report.response.is_last_attempt;
        if follows && self.attempt.kind == Kind::Ok {
            report.next.as_ref()
        } else {
            None
        }
    }

    /// Describes a request without a response for the log of the client, which cannot see what the proxy has answered.
    pub(super) fn describe_failure(&self) -> Option<Value> {
        let kind = match self.attempt.kind {
            Kind::ProxyError => "ProxyError",
            Kind::NoTunnel => "NoTunnel",
            Kind::NoResponse => "NoResponse",
            Kind::Ok | Kind::ServerError | Kind::Forbidden | Kind::RateLimited | Kind::Busy => {
                return None;
            },
        };
        Some(json!({"answer": self.answer, "kind": kind}))
    }

    /// Counts a success for the exit and its pace. A redirect may be a refusal, so it is counted only once its page has come.
    pub(super) fn record_success(&self) {
        let mut turns = self.exit.turns.lock();
        turns.worked_from = turns.worked_from.max(Some(self.began_at));
        if let Some((pacer, turn)) = self.exit.pacer.as_deref().zip(self.turn) {
            pacer.record_success(turn);
        }
    }
}

impl Attempts {
    /// Gives the client its turn, and waits for the report. Returns `None` if the client has gone or has not used the turn.
    pub(super) async fn hand_over(
        &mut self,
        usage: &Usage,
        purpose: TurnPurpose<'_>,
    ) -> Option<Reported> {
        let exit = &usage.exit;
        let visit = &usage.visit;
        let began_at = self.fleet.clock.elapsed();
        let generation = exit.turns.lock().begin(visit);
        let description = self.describe_turn(usage, purpose, generation);
        let report = self.client.exchange(description).await;
        // The turn has to be ended even if no report has come.
        let response = report.as_ref().map(|it| it.response).unwrap_or_default();
        let seen_failure = exit.turns.lock().end(&self.to.domain, began_at, response);
        let (Some(report), Some(result)) = (report, response.result) else {
            return None;
        };
        self.fleet.monitor.count_report(result);
        let has_hidden_402 = seen_failure.as_ref().is_some_and(|it| it.may_be_paid_page);
        let outcome = self.find_outcome(&report, seen_failure, purpose);
        let at = self.fleet.clock.elapsed();
        let grant = exit.grant();
        let mut attempt = self.build_attempt(usage, &grant, response, &outcome, began_at, at);
        let keeping = self.find_keeping(usage, response);
        if keeping.is_some() {
            attempt.has_login = true;
        }
        // A request that only compares exits neither ends nor extends the exit's streak of failures.
        if !matches!(purpose, TurnPurpose::Comparison(_)) {
            attempt.streak = exit.turns.lock().update_streak(&self.to.domain, &attempt);
        }
        let reported = Reported {
            report,
            attempt,
            answer: outcome.answer,
            has_hidden_402,
            began_at,
            at,
            host: Arc::clone(&self.host),
            lease: visit.lease,
            exit: Arc::clone(exit),
            address: visit.exit.address().to_owned(),
            proxy: visit.exit.proxy.name.clone(),
            is_of_fallback: self.is_of_fallback(usage),
            keeping,
            turn: usage.turn,
        };
        if matches!(
            purpose,
            TurnPurpose::Fetch | TurnPurpose::Retry | TurnPurpose::Follow
        ) {
            self.record_login(usage, &reported);
        }
        // A front page that banned exits get too would make the server take their ban for a rate limit.
        let proves_exit = match purpose {
            TurnPurpose::Fetch | TurnPurpose::Retry | TurnPurpose::Follow => true,
            TurnPurpose::Control(_, failed) => {
                self.host.lock().rule.controls.clears_exit(&failed.attempt)
            },
            TurnPurpose::Comparison(_) => false,
        };
        self.count(&reported, proves_exit);
        self.client.failure = reported.describe_failure();
        Some(reported)
    }

    /// Works out how a request has ended. A failure that the forwarder has seen itself says more than the client's report.
    fn find_outcome(
        &self,
        report: &TurnRequest,
        seen_failure: Option<SeenFailure>,
        purpose: TurnPurpose<'_>,
    ) -> Outcome {
        let response = report.response;
        let redirected_to = match self.redirects.last() {
            Some(last) => &last.report.redirect,
            None => &self.redirected_to,
        };
        let was_redirected = redirected_to.is_some();
        let is_redirected_too = was_redirected && report.location == *redirected_to;
        // If the control request is redirected to the URL that has failed, it would fail in the same way.
        let same_refusal = if is_redirected_too && let TurnPurpose::Control(_, failed) = purpose {
            Some(failed)
        } else {
            None
        };
        let (kind, status, answer) = if let Some(failure) = seen_failure {
            (failure.kind, None, failure.answer)
        } else if let Some(failed) = same_refusal {
            (
                failed.attempt.kind,
                failed.attempt.status,
                failed.answer.clone(),
            )
        } else {
            (response.kind(), response.status, response.quote())
        };
        Outcome {
            kind,
            status,
            answer,
            is_block: response.block.is_some()
                || same_refusal.is_some_and(|it| it.attempt.is_block),
            was_redirected,
            is_redirected_too,
        }
    }

    /// Gathers what the rule for failures needs to know about a request, its exit and its host.
    fn build_attempt(
        &self,
        usage: &Usage,
        grant: &Grant,
        response: Response,
        outcome: &Outcome,
        began_at: Duration,
        ended_at: Duration,
    ) -> Attempt {
        let pacer = usage.exit.pacer.as_deref();
        // The rule treats each exit that cannot pause as a gateway, also one that merely has no pacer.
        let is_gateway = !pacer.is_some_and(Pacer::can_pause);
        // Without TLS, a site's 502 may have been taken for that of the proxy.
        let has_response = response.status.is_some() && outcome.kind != Kind::ProxyError;
        let redirected_exit = if response.can_repeat_hop && has_response {
            self.redirects.last().map(|it| it.attempt.exit.clone())
        } else {
            None
        };
        // Each lease on a gateway counts as an exit of its own.
        let exit_name = if is_gateway {
            usage.visit.exit.name()
        } else {
            usage.visit.exit.address().to_owned()
        };
        let retry_after = match outcome.status {
            Some(_) => response.retry_after.unwrap_or(0),
            None => 0,
        };
        let has_rate = pacer.is_some_and(Pacer::has_learned_rate);
        let is_own_host = usage.exit.spec.target.as_ref() == Some(&self.to.host);
        let is_known_host = has_rate || (grant.host_has_worked && is_own_host);
        // Without TLS, a proxy may answer like this for a closed port, of which the server knows nothing.
        let may_be_closed = self.to.is_plain && matches!(outcome.status, Some(502 | 504));
        let has_served_get = self.host.lock().has_served_get;
        Attempt {
            exit: exit_name,
            kind: outcome.kind,
            started: began_at.as_secs_f64(),
            ended: ended_at.as_secs_f64(),
            status: outcome.status,
            retry_after: retry_after.into(),
            is_block: outcome.is_block,
            is_challenge: response.is_challenge,
            redirected_exit,
            is_redirected_too: outcome.is_redirected_too,
            was_redirected: outcome.was_redirected,
            is_bad_certificate: response.is_bad_certificate && outcome.kind == Kind::NoResponse,
            is_impatient: response.is_impatient,
            is_post: response.is_post,
            is_robots_txt: response.is_robots_txt,
            is_gateway,
            has_session: self.selection.session.is_some(),
            has_login: response.is_challenge && self.fleet.config.keeps_one_exit(),
            can_send_control: response.can_send_control,
            has_rate,
            host_has_worked: is_known_host && !may_be_closed,
            has_control_page: response.can_send_control && has_served_get,
            has_fallback: !grant.fallback_pools.is_empty(),
            may_repeat: !response.is_last_attempt,
            dead_hosts: self.fleet.hosts.lock().count_dead(ended_at.as_secs_f64()),
            jitter: draw_jitter(ended_at),
            ..Attempt::default()
        }
    }

    /// Whether this exit belongs to a fallback pool.
    pub(super) fn is_of_fallback(&self, usage: &Usage) -> bool {
        usage.visit.key.selection.pool != self.selection.pool
    }
}

/// Returns a random number from 0 to 1. Each `RandomState` has other keys, so it does not matter what is hashed.
fn draw_jitter(now: Duration) -> f64 {
    let thousandths = u16::try_from(RandomState::new().hash_one(now) % 1000).unwrap_or_default();
    f64::from(thousandths) / 1000.0
}
