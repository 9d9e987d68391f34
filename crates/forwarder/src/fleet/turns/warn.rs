//! Warns the user of a host that fails or blocks, and decides which failures of hosts and proxies the server hears of.
//!
//! A *page* is one URL that a client loads through `/turn`, and it has *come* when it has been loaded successfully.
//! `Attempts` is the state of one page, and `Reported` is one of its requests with the response. A *streak* is a run of
//! failures without a success in between. The `Owner` of a decision says whose fault a failure is, and a decision
//! without a delay gives the page up.
//!
//! The methods only return the `Failure`. Their callers send it.

use crawl_api::lease_report::{Failure, FailureOwner};
use lease_client::BlockName;

use super::{Attempts, Reported};
use crate::fleet::hosts::{Extent, HostRecord};
use crate::retry::{Decision, Owner, SUSPECT_STREAK};

/// The length of a host's streak of failures at which the server hears of it.
const REPORTED_FAILURES: u32 = 16;
/// The seconds between two reports that a host is failing.
const REPORT_SECONDS: f64 = 10.0;
/// The seconds without a page after which every exit counts as blocked. Block pages often come before the first good ones.
const BLOCKED_SECONDS: f64 = 10.0;

impl Attempts {
    /// Logs a failing host or a block, and returns what the server should hear.
    pub(super) fn warn_of_failure(&self, last: &Reported, decision: Decision) -> Option<Failure> {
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
        let origin = self.to.origin();
        let text = format!(
            "pages of {origin} {effect}, because no exit that was tried gets any of them: {answer}"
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
}
