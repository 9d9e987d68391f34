//! Gathers the evidence about a failed attempt at a page, hands it to the rule for failures ([`crate::retry`]), and
//! carries out the decision. [`Attempts::fail`] has these steps.
//!
//! A *page* is one URL that a client loads through `/turn`, and it has *come* when it has been loaded successfully.
//! `Attempts` is the state of one page, and `Reported` is one of its requests with the response. The rule sees only
//! `Reported::attempt`, so each piece of evidence is written there before the rule is asked.
//!
//! A failure may be due to the page or to the exit. A *control request* tells the two apart: it asks the same exit for
//! the front page. A *streak* is a run of failures without a success in between. The `Owner` of a
//! decision says whose fault a failure is.

use std::pin::pin;

use crawl_api::lease::SessionPolicy;
use lease_client::Pacer;

use super::{Attempts, Reported};
use crate::fleet::control_connect::control_connect;
use crate::fleet::pace::LOOK_INTERVAL;
use crate::fleet::usage::Usage;
use crate::plan::Keeping;
use crate::retry::{Decision, Kind, OtherLeases, Owner, Retries, Tie};

impl Attempts {
    /// Gathers the evidence about a failed attempt, lets the rule decide, and pauses or leaves the exit if it says so.
    /// Returns `None` if the client has gone.
    pub(super) async fn fail(&mut self, mut usage: Usage, last: &mut Reported) -> Option<Decision> {
        self.gather_evidence(&mut usage, last).await?;
        let needs_control = self
            .retries
            .needs_control(&self.host.lock().rule, &last.attempt);
        let mut control = None;
        if needs_control {
            control = Box::pin(self.test_exit(&mut usage, last)).await?;
        }
        if control.is_none() {
            // The exit may have begun to pause during the tests, or during the wait for the control request.
            last.attempt.is_pausing = last.has_paused();
        }
        // This adds the lease to `tried`, so it comes before `other_leases` counts that list.
        self.note_failure(last);
        if let Some(control) = &control {
            // The control request went through the same exit, so it has ended or extended that exit's streak.
            last.attempt.streak = control.attempt.streak;
            Box::pin(self.compare_before_giving_up(&mut usage, last)).await?;
        }
        if !last.attempt.has_session && last.keeping.is_none() {
            last.attempt.other_leases = self.other_leases(last);
        }
        Some(self.decide_and_act(last, control.as_ref()).await)
    }

    /// Compares exits if the client's patience has ended during the control request, because no retry would follow.
    /// Returns `None` if the client has gone.
    async fn compare_before_giving_up(
        &mut self,
        usage: &mut Usage,
        last: &mut Reported,
    ) -> Option<()> {
        let now = self.fleet.clock.elapsed().as_secs_f64();
        let has_ended = self
            .patience
            .is_some_and(|it| last.attempt.streak.is_due(now, it.as_secs_f64()));
        if has_ended && !last.attempt.has_better_exit {
            let mut later = last.clone();
            later.attempt.ended = now;
            last.attempt.has_better_exit = self.finds_better_exit(usage, &mut later).await?;
        }
        Some(())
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
            last.attempt.has_login = last.keeping.is_some();
        }
        last.attempt.is_pausing = last.has_paused();
        last.attempt.exit_serves_others = self
            .failed_tunnels
            .iter()
            .any(|(proxy, at)| self.fleet.hosts.lock().has_worked_since(proxy, *at));
        // The order matters: the test of the proxy may change the kind of the attempt, and the comparison of exits
        // depends on that kind and on the tie.
        self.test_proxy_if_suspected(usage, last).await;
        last.attempt.tie = self.tie(usage);
        last.exit.turns.lock().can_send_control = last.attempt.can_send_control;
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
        // `with_backoff` locks the table, which must be locked after the host. Both are free again before any `await`.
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
            // This comes before the warning below, which counts the suspects.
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

    /// Makes the next pages of the host prefer other exits, unless a later request has worked through this exit. It is called
    /// when the client's deadline has ended an attempt, so that no retry will show whether the proxy hangs.
    pub(super) fn avoid_hanging_exit(&self, usage: &Usage, last: &Reported) {
        let has_worked = last.exit.turns.lock().worked_from >= Some(last.began_at);
        if !has_worked && last.keeping.is_none() && !self.fleet.config.keeps_one_exit() {
            self.log_decision(last, "prefers other exits for the host, because this one has hung until the client's deadline");
            self.fleet
                .update(|table, now| table.state.record_path_failure(&usage.visit, &self.to, now));
        }
    }

    /// Returns what the crawl would lose if it left its exit.
    pub(super) fn tie(&self, usage: &Usage) -> Tie {
        if self.requires_own_exit() {
            return Tie::Required;
        }
        let may_have_logged_in = match self.selection.session {
            Some(_) => self
                .fleet
                .table
                .lock()
                .state
                .may_have_logged_in(&usage.visit),
            None => self.keeping(usage) == Some(Keeping::AfterPost),
        };
        if may_have_logged_in {
            Tie::MayHaveLoggedIn
        } else {
            Tie::Loose
        }
    }

    /// Says whether a retry can get a lease that the page has not tried. If the site limits all exits together, no
    /// other lease would help.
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

    pub(super) fn requires_own_exit(&self) -> bool {
        self.selection.session.is_some()
            && self.fleet.config.lease.session_policy == Some(SessionPolicy::Required)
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
