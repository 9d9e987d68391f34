//! Hands each attempt at a page to the rule for failures ([`crate::retry`]), and carries out its decisions with leases,
//! reports and logs.
//!
//! A *page* is one URL that a client loads through `/turn`, and it has *come* when it has been loaded successfully. A
//! *strike* is a failure that may be due to the page or to the exit, and that counts against the exit if the page comes
//! later. A *control request* tells the two apart: it asks the same exit for a page that has worked before. A *streak* is a
//! run of failures without a success in between.
//!
//! `Attempts` is the state of one page, and `Reported` is one of its requests with the response. A decision's `Owner` says
//! whose fault a failure is.

use std::pin::pin;
use std::sync::Arc;

use crawl_api::lease::SessionPolicy;
use crawl_api::lease_report::{Failure, FailureOwner};
use crawl_api::pace::Evidence;
use lease_client::{AfterReport, BlockName, LeaseReportSpec, Pacer, RateRefusal};

use super::{Attempts, Reported, TurnPurpose};
use crate::fleet::control_connect::control_connect;
use crate::fleet::hosts::{Extent, HostRecord};
use crate::fleet::leases::{await_replacement, failure_report};
use crate::fleet::pace::LOOK_INTERVAL;
use crate::fleet::usage::Usage;
use crate::retry::{
    Decision, Kind, LeaseBackoff, OtherLeases, Owner, Retries, SUSPECT_STREAK, Tie,
};

/// The length of a host's streak of failures at which the server hears of it.
const REPORTED_FAILURES: u32 = 16;
/// The seconds between two reports that a host is failing.
const REPORT_SECONDS: f64 = 10.0;
/// The seconds without a page after which every exit counts as blocked. Block pages often come before the first good ones.
const BLOCKED_SECONDS: f64 = 10.0;

/// A failed attempt, which may count against an exit if the page comes.
pub(super) struct Suspect {
    /// The redirects that have led to the request that failed.
    redirects: Vec<Reported>,
    last: Reported,
}

/// A failure that counts against an exit. The two requests are the same, unless the culprit was redirected to the refusal.
struct Fault<'a> {
    /// The request whose exit is to blame.
    culprit: &'a Reported,
    /// The request that got the refusal.
    refusal: &'a Reported,
}

impl Attempts {
    /// Records that the page has come, and blames the exits through which it has failed before.
    pub(super) async fn succeed(&mut self, last: &Reported) {
        self.last_answer = None;
        self.confirm_redirects(last);
        self.fleet
            .table
            .lock()
            .state
            .end_inherited_backoff(last.lease);
        // First find the attempts that have failed behind a redirect which the page does not need.
        let mut faults = Vec::new();
        for suspect in &self.suspects {
            let Some(redirect) = self.find_unneeded_redirect(&suspect.redirects) else {
                continue;
            };
            // The exit that fetched the redirect's target is not at fault, so its strike goes before the rule sees it.
            self.retries.strikes.withdraw(&suspect.last.attempt);
            redirect
                .host
                .lock()
                .rule
                .blame(&redirect.attempt, self.now());
            faults.push(Fault {
                culprit: redirect,
                refusal: &suspect.last,
            });
        }
        // Then let the rule say which of the remaining strikes count against their exits.
        let blamed_strikes = {
            let host = &mut self.host.lock().rule;
            self.fleet.with_backoff(last.lease, |lease| {
                self.retries.succeed(host, lease, &last.attempt)
            })
        };
        for suspect in &self.suspects {
            let refusal = &suspect.last;
            if blamed_strikes.contains(&&refusal.attempt) || self.is_unpaced_strike(refusal) {
                faults.push(Fault {
                    culprit: refusal,
                    refusal,
                });
            }
        }
        for Fault { culprit, refusal } in faults {
            if let Some(block) = refusal.report.response.block {
                self.fleet
                    .warn_of_block(&self.to.host, block, Extent::SomeExits);
            }
            self.log_decision(
                culprit,
                "blames the exit for its failure, because the page has come since",
            );
            let has_page_come = true;
            self.blame(culprit, refusal, has_page_come).await;
        }
    }

    /// Whether a request is a strike through an exit without a pace. With `--no-pace`, the rule takes each exit for a
    /// gateway and blames none, but the lease still leaves one that was refused.
    fn is_unpaced_strike(&self, failed: &Reported) -> bool {
        failed.exit.pacer.is_none() && self.retries.strikes.all().contains(&failed.attempt)
    }

    /// Returns the first redirect of a failed attempt that the successful attempt has not had.
    fn find_unneeded_redirect<'a>(&self, redirects: &'a [Reported]) -> Option<&'a Reported> {
        for (index, step) in redirects.iter().enumerate() {
            let successful = self.redirects.get(index).map(|it| &it.report.redirect);
            if successful != Some(&step.report.redirect) {
                return Some(step);
            }
        }
        None
    }

    /// Counts the redirects of a page that has come as successes, because they are now known to be no refusals.
    pub(super) fn confirm_redirects(&self, last: &Reported) {
        for step in &self.redirects {
            step.record_success();
            self.fleet.with_backoff(step.lease, LeaseBackoff::reset);
            if !last.is_of_fallback {
                let is_new_page = false;
                step.host.lock().rule.record(&step.attempt, is_new_page);
            }
        }
        if last.report.redirect.is_some() {
            last.record_success();
        }
    }

    /// Gathers the evidence about a failed attempt, lets the rule decide, and pauses or leaves the exit if it says so.
    /// Returns `None` if the client has gone.
    pub(super) async fn fail(&mut self, mut usage: Usage, last: &mut Reported) -> Option<Decision> {
        self.gather_evidence(&mut usage, last).await?;
        let needs_control = self
            .retries
            .needs_control(&self.host.lock().rule, &last.attempt);
        let control = if needs_control && wait_for_control(&mut usage, last).await {
            self.log_decision(
                last,
                "asks for a control request, because the page or the exit may be to blame",
            );
            Some(self.hand_over(&usage, TurnPurpose::Control(last)).await?)
        } else {
            last.attempt.is_pausing = last.has_paused();
            None
        };
        self.note_failure(last);
        if let Some(control) = &control {
            last.attempt.streak = control.attempt.streak;
        }
        if !last.attempt.has_session {
            last.attempt.other_leases = self.other_leases(last);
        }
        Some(self.decide_and_act(last, control.as_ref()).await)
    }

    /// Completes the facts in `last.attempt`, with the tests that come before a control request. Returns `None` if the
    /// client has gone.
    async fn gather_evidence(&mut self, usage: &mut Usage, last: &mut Reported) -> Option<()> {
        let retries_challenge = Box::pin(self.retries_challenge(usage, last)).await?;
        if retries_challenge {
            self.log_decision(
                last,
                "treats a challenge as a refusal, because another exit may get none",
            );
            last.attempt.is_challenge = false;
            last.attempt.has_login = false;
        }
        last.attempt.is_pausing = last.has_paused();
        last.attempt.exit_serves_others = self
            .failed_tunnels
            .iter()
            .any(|(proxy, at)| self.fleet.hosts.lock().has_worked_since(proxy, *at));
        self.test_proxy_if_suspected(usage, last).await;
        last.attempt.tie = self.tie(usage);
        last.exit.turns.lock().can_omit_login = last.attempt.can_omit_login;
        last.attempt.has_better_exit = self.finds_better_exit(usage, last).await?;
        Some(())
    }

    /// Asks the proxy for a tunnel to its probe target, if the rule wants that test. If it fails, the attempt becomes an
    /// error of the proxy.
    async fn test_proxy_if_suspected(&mut self, usage: &Usage, last: &mut Reported) {
        let needs_test = Retries::needs_control_connect(&self.host.lock().rule, &last.attempt);
        if !needs_test {
            return;
        }
        let opens_tunnel = control_connect(&self.fleet.config, &usage.exit.grant()).await;
        if !opens_tunnel {
            self.log_decision(
                last,
                "blames the proxy, because it opens no tunnel to its own probe target either",
            );
            last.attempt.kind = Kind::ProxyError;
            self.client.failure = last.describe_failure();
        }
    }

    /// Lets the rule decide about a failed attempt and its control request, and carries the decision out for the exit.
    async fn decide_and_act(&mut self, last: &Reported, control: Option<&Reported>) -> Decision {
        let control_attempt = control.map(|it| &it.attempt);
        let (decision, proxy_failures) = {
            let host = &mut self.host.lock().rule;
            self.fleet.with_backoff(last.lease, |lease| {
                let decision = self
                    .retries
                    .fail(host, lease, &last.attempt, control_attempt);
                (decision, lease.failures)
            })
        };
        self.log_decision(last, decision);
        if decision.owner != Owner::Proxy && last.attempt.kind != Kind::NoTunnel {
            self.add_suspect(last);
        }
        let is_unpaced_refusal = decision.owner == Owner::Exit && last.exit.pacer.is_none();
        if decision.pauses_exit || (is_unpaced_refusal && !last.attempt.has_better_exit) {
            let has_page_come = false;
            self.blame(last, last, has_page_come).await;
        }
        let failure = if decision.owner == Owner::Proxy {
            // The report quotes the proxy's answer to the control request, if there was one.
            self.record_proxy_failure(control.unwrap_or(last), proxy_failures)
        } else {
            self.warn_of_failure(last, decision)
        };
        self.report(last, failure, decision.leaves_exit()).await;
        decision
    }

    /// Remembers a failed attempt. If it has got a response, its redirects may have been refusals too.
    fn add_suspect(&mut self, failed: &Reported) {
        let redirects = if failed.attempt.status.is_some() {
            self.redirects.clone()
        } else {
            Vec::new()
        };
        for step in &redirects {
            self.fleet
                .table
                .lock()
                .state
                .record_response(step.lease, Some(failed.at));
        }
        self.suspects.push(Suspect {
            redirects,
            last: failed.clone(),
        });
    }

    /// Makes the next pages of the host prefer other exits, unless a later request has worked through this exit. It is called
    /// when the client's deadline has ended an attempt, so that no retry will show whether the proxy hangs.
    pub(super) fn avoid_hanging_exit(&self, usage: &Usage, last: &Reported) {
        let has_worked = last.exit.turns.lock().worked_from >= Some(last.began_at);
        if !has_worked && !self.fleet.config.keeps_one_exit() {
            self.log_decision(last, "prefers other exits for the host, because this one has hung until the client's deadline");
            self.fleet
                .update(|table, now| table.state.record_path_failure(&usage.visit, &self.to, now));
        }
    }

    /// Logs a failing host or a block, and returns what the server should hear.
    fn warn_of_failure(&self, last: &Reported, decision: Decision) -> Option<Failure> {
        let block = last.report.response.block;
        if decision.owner != Owner::Host && block.is_none() {
            return None;
        }
        let name = &self.to.host;
        let answer = &last.answer;
        let now = self.now();
        let mut host = self.host.lock();
        if decision.owner == Owner::Host && decision.delay.is_none() && !host.rule.has_worked() {
            self.fleet.hosts.lock().give_up(name, now);
        }
        if let Some(block) = block {
            return self.warn_of_blocked_attempt(&mut host, last, block, decision);
        }
        let effect = if host.rule.is_down() {
            "now get one attempt each"
        } else {
            "are waiting"
        };
        let text = format!(
            "pages of {name} {effect}, because no exit that was tried gets any of them: {answer}"
        );
        if host.rule.has_tripped_breaker() {
            self.fleet.log.warn("FailingHost", &text);
        }
        let is_worth_reporting =
            host.rule.has_tripped_breaker() && host.rule.streak().failures >= REPORTED_FAILURES;
        if !is_worth_reporting || now < host.next_report {
            return None;
        }
        host.next_report = now + REPORT_SECONDS;
        Some(Failure::new(FailureOwner::Host, name, answer))
    }

    /// Warns of a block that has lasted or has cost a page. Returns a failure for the server only if every exit is blocked.
    fn warn_of_blocked_attempt(
        &self,
        host: &mut HostRecord,
        last: &Reported,
        block: BlockName,
        decision: Decision,
    ) -> Option<Failure> {
        let name = &self.to.host;
        let streak = host.rule.streak();
        let now = self.now();
        let is_given_up = decision.delay.is_none() && !last.attempt.is_robots_txt;
        // While the proxies were failing, the exits that are not blocked could not show it.
        let seconds = streak.seconds().min(now - host.proxy_failed_at);
        let may_be_page = matches!(decision.owner, Owner::Page | Owner::Unknown);
        let has_lasted =
            !may_be_page && streak.failures >= SUSPECT_STREAK && seconds >= BLOCKED_SECONDS;
        let has_cost_page = is_given_up && self.suspects.len() > 1;
        if last.attempt.returns_challenge() || !(has_lasted || has_cost_page) {
            if is_given_up {
                self.fleet.warn_of_block(name, block, Extent::Page);
            }
            return None;
        }
        let extent = if may_be_page {
            Extent::SomePages
        } else {
            Extent::EveryExit
        };
        self.fleet.warn_of_block(name, block, extent);
        if decision.owner != Owner::Host || now < host.next_report {
            return None;
        }
        host.next_report = now + REPORT_SECONDS;
        Some(Failure::new(FailureOwner::Host, name, &last.answer).with_block(Some(block.as_str())))
    }

    /// Records a failure of a proxy, and returns it for a report if the lease's streak of `failures` is long enough.
    pub(super) fn record_proxy_failure(
        &mut self,
        last: &Reported,
        failures: u32,
    ) -> Option<Failure> {
        let name = &self.to.host;
        let answer = &last.answer;
        self.host.lock().proxy_failed_at = last.attempt.ended;
        self.proxies_fail_since.get_or_insert(last.at);
        (failures >= SUSPECT_STREAK).then(|| Failure::new(FailureOwner::Proxy, name, answer))
    }

    /// Returns what the crawl would lose if it left its exit.
    pub(super) fn tie(&self, usage: &Usage) -> Tie {
        if self.requires_own_exit() {
            return Tie::Required;
        }
        let state = &self.fleet.table.lock().state;
        if self.selection.session.is_some() && state.may_have_logged_in(&usage.visit) {
            Tie::MayHaveLoggedIn
        } else {
            Tie::Loose
        }
    }

    /// Returns whether a retry can get a lease that the page has not tried.
    fn other_leases(&self, last: &Reported) -> OtherLeases {
        let pace = last.pacer().and_then(Pacer::outlook);
        if pace.is_some_and(|it| it.is_shared_by_exits) {
            OtherLeases::None
        } else if self.tried.len() >= self.fleet.config.leases_per_paced_site {
            OtherLeases::AllTried
        } else {
            OtherLeases::Available
        }
    }

    fn requires_own_exit(&self) -> bool {
        self.selection.session.is_some()
            && self.fleet.config.lease.session_policy == Some(SessionPolicy::Required)
    }

    /// Pauses the exit of `culprit`, and lets the server decide what the response in `refusal` means. The two differ if the
    /// culprit was redirected to the refusal. A lease that cannot pause takes another exit.
    pub(super) async fn blame(&self, culprit: &Reported, refusal: &Reported, has_page_come: bool) {
        let response = refusal.report.response;
        let kind = refusal.attempt.kind;
        let mut evidence = Evidence::default();
        evidence.unexplained = kind != Kind::RateLimited;
        evidence.has_passed = culprit.exit.turns.lock().worked_from >= Some(culprit.at);
        evidence.other_exit_worked = has_page_come && !evidence.has_passed;
        if let Some(pacer) = culprit.pacer() {
            let rate_refusal = RateRefusal::new(response.status, response.retry_after)
                .with_evidence(evidence)
                .with_block(response.block);
            pacer.record_refusal(culprit.turn.unwrap_or_default(), rate_refusal);
            self.fleet.publish_pace(culprit.lease, pacer);
            return;
        }
        // A session leaves its exit only after what looks like a ban.
        let may_move = self.selection.session.is_none()
            || (kind == Kind::Forbidden && !self.requires_own_exit());
        let leaves_exit = may_move && !evidence.has_passed;
        self.report(culprit, None, leaves_exit).await;
    }

    /// Tells the server about a failure, if there is one, and asks for another exit if `leaves_exit` is set. Neither starts
    /// a cooldown.
    pub(super) async fn report(
        &self,
        about: &Reported,
        failure: Option<Failure>,
        leaves_exit: bool,
    ) {
        let exit = Arc::clone(&about.exit);
        let grant = about.exit.grant();
        let spec = failure.map(failure_report);
        if leaves_exit {
            let spec = LeaseReportSpec {
                then: Some(AfterReport::Replace),
                ..spec.unwrap_or_default()
            };
            let reported = exit.lease.report(&grant, spec).await;
            if reported.is_ok() {
                await_replacement(&self.fleet, about.lease);
            }
        } else if let Some(spec) = spec {
            // If this report is lost, the next failure causes another one.
            exit.lease.report_later(&grant, spec);
        }
    }
}

/// Waits for another turn on the same exit, for a control request. Returns `false` if the exit pauses or is lost meanwhile.
pub(super) async fn wait_for_control(usage: &mut Usage, refused: &Reported) -> bool {
    let Some(pacer) = &refused.exit.pacer else {
        return true;
    };
    let is_retry = true;
    let mut next_turn = pin!(pacer.wait_in_line(is_retry));
    while !refused.has_paused() {
        if let Ok(turn) = tokio::time::timeout(LOOK_INTERVAL, &mut next_turn).await {
            usage.turn = turn;
            return turn.is_some();
        }
    }
    false
}
