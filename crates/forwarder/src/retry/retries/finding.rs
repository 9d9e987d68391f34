//! Records a failed attempt for its page and its host, and finds out what it shows. That is its *finding*.
//!
//! A *page* is one URL with all attempts at it. A *strike* is a failure that may be due to the page or to its exit, and a
//! *control request* tells the two apart: it asks the same exit for the front page. A *streak* is a run of
//! failures without a success in between. A *dead* host is one that the crawl has given up without getting a page.

use super::Retries;
use super::evidence::{Evidence, is_unreachable};
use crate::retry::attempt::{Attempt, DEFAULT_RETRIES, Kind, PATIENCE};
use crate::retry::breaker::BREAKER_FAILURES;
use crate::retry::host::Host;
use crate::retry::table::Finding;

/// The seconds without a response after which an attempt counts twice, in a crawl with dead hosts.
const SLOW_SECONDS: f64 = 5.0;

impl Retries {
    /// Adds the attempt to the records of the page and of the host, and returns what it shows. The first finding that
    /// applies wins, in the order in which [`Finding`] lists them.
    pub(super) fn examine(
        &mut self,
        host: &mut Host,
        attempt: &Attempt,
        control: Option<&Attempt>,
    ) -> Finding {
        if attempt.has_better_exit {
            // The page begins anew on the better exit. The attempt is recorded first, so that the resets cover it too.
            self.record(host, attempt, None);
            self.strikes.pardon();
            self.tries = 0;
            host.note_better_exit(attempt);
            return Finding::WorseExit;
        }
        if attempt.is_bad_certificate {
            // This is no failure of the host, so the attempt is not recorded.
            let is_repeated = std::mem::replace(&mut self.has_had_bad_certificate, true);
            return if is_repeated {
                Finding::BadCertificate
            } else {
                Finding::DoubtfulCertificate
            };
        }
        // The evidence comes from the records without this attempt. Everything after `record` sees them with it.
        let evidence = self.evidence(host, attempt, control);
        let is_new_exit = self.exits.insert(attempt.exit.clone());
        self.record(host, attempt, control);
        if attempt.kind == Kind::ProxyError {
            return Finding::BrokenProxy;
        }
        if attempt.kind == Kind::NoTunnel {
            let is_host_up = host.has_worked() && !host.has_tripped_breaker();
            return if is_host_up {
                Finding::BrokenProxy
            } else {
                self.examine_host(host, attempt, is_new_exit)
            };
        }
        if evidence.blames_exit {
            // A control request has proved a fixed exit to be at fault, so the earlier strikes no longer count.
            if control.is_some() && !attempt.is_gateway {
                self.strikes.pardon();
            }
            return examine_exit(host, attempt, control.unwrap_or(attempt));
        }
        self.strikes.add(attempt);
        let can_judge_page = attempt.has_control_page || evidence.others_work;
        if !can_judge_page && host.streak().failures > 1 {
            return self.examine_host(host, attempt, is_new_exit);
        }
        self.examine_strike(host, attempt, evidence)
    }

    /// Counts a failure for the page and for the host.
    fn record(&mut self, host: &mut Host, attempt: &Attempt, control: Option<&Attempt>) {
        self.failures += 1;
        self.was_blocked = attempt.is_block;
        self.is_robots_txt = attempt.is_robots_txt;
        self.time.add(attempt);
        if attempt.kind != Kind::ProxyError {
            let is_new_page = self.tries == 0;
            host.record(attempt, is_new_page);
            let is_slow =
                attempt.status.is_none() && attempt.ended > attempt.started + SLOW_SECONDS;
            let counts_twice = is_slow && attempt.dead_hosts > 0;
            self.tries += if counts_twice { 2 } else { 1 };
        }
        if let Some(control) = control {
            self.record_control(host, attempt, control);
        }
    }

    fn record_control(&mut self, host: &mut Host, attempt: &Attempt, control: &Attempt) {
        if control.kind == Kind::Ok && !host.controls.clears_exit(attempt) {
            return host.note_front_page(control);
        }
        let is_new_page = false;
        host.record(control, is_new_page);
        if control.kind == Kind::Forbidden && self.time.seconds >= PATIENCE {
            self.has_waited_long = true;
            host.controls.note_long_wait();
        }
    }

    /// Returns the finding if nothing can tell the exit from the page, so that the host is suspected.
    fn examine_host(&self, host: &Host, attempt: &Attempt, is_new_exit: bool) -> Finding {
        let has_retries = self.used + self.tries <= self.limit;
        if is_unreachable(host, attempt) {
            return if has_retries {
                Finding::UnreachableHost
            } else {
                Finding::DeadHost
            };
        }
        if attempt.asks_to_wait() || (host.has_tripped_breaker() && host.has_worked()) {
            return Finding::BusyHost;
        }
        // A user who has lowered the retries wants no more attempts than that.
        let may_exceed_retries = self.limit >= DEFAULT_RETRIES && !attempt.is_post;
        if may_exceed_retries
            && let Some(finding) = find_reason_to_go_on(host, attempt, is_new_exit)
        {
            return finding;
        }
        // If its earlier failures were pardoned, an outage may have ended just before the control request.
        let is_first_strike = attempt.kind != Kind::NoTunnel && self.strikes.count_recent() == 1;
        if has_retries || (may_exceed_retries && is_first_strike) {
            Finding::StartingHost
        } else {
            Finding::DeadHost
        }
    }

    /// Returns the finding for a strike, which must be among `self.strikes` already.
    fn examine_strike(&self, host: &mut Host, attempt: &Attempt, evidence: Evidence) -> Finding {
        // If a control request is possible, the page is not given up before something has shown that others work.
        let misses_control = attempt.has_control_page && !evidence.others_work;
        if evidence.is_last_strike && !misses_control {
            if self.strikes.all().len() == 1 {
                return Finding::OnlyStrike;
            }
            if evidence.others_work {
                host.note_bad_page(attempt.status);
            }
            return Finding::BadPage;
        }
        let gets_new_address = attempt.is_gateway && !attempt.keeps_exit();
        if gets_new_address && attempt.is_refusal() && host.is_flaky(attempt.ended) {
            return Finding::BadLuck;
        }
        if attempt.asks_to_wait() && (self.tries > 1 || attempt.keeps_exit()) {
            return Finding::ToldToWait;
        }
        if self.strikes.count_recent() > 1 {
            return Finding::FurtherStrike;
        }
        let has_bad_status = attempt.status.is_some() && attempt.status == host.bad_status;
        if has_bad_status && host.has_parallel_requests(attempt.ended) {
            return Finding::LikeBadPage;
        }
        Finding::FirstStrike
    }
}

/// Returns why a failing host is worth another attempt even if the page has used its retries, or `None` if it is not.
/// `is_new_exit` says that the page has not tried this exit before.
fn find_reason_to_go_on(host: &Host, attempt: &Attempt, is_new_exit: bool) -> Option<Finding> {
    if host.streak().is_busy() {
        return Some(Finding::BusyHost);
    }
    let is_new_ban = attempt.kind == Kind::Forbidden && (is_new_exit || attempt.is_gateway);
    let failures = host.streak().failures;
    // Each dead host of the crawl shortens the search for an exit that this host accepts.
    let has_searched = failures.saturating_mul(1 + attempt.dead_hosts) >= BREAKER_FAILURES;
    if is_new_ban && !(has_searched || host.has_served()) {
        return Some(Finding::SearchForExit);
    }
    let may_be_starting = host.breaker.seconds_left_to_start() > 0.0;
    may_be_starting.then_some(Finding::StartingHost)
}

/// Returns the finding for a failure of the exit. `last` is the control request if there was one, and otherwise the
/// attempt.
fn examine_exit(host: &mut Host, attempt: &Attempt, last: &Attempt) -> Finding {
    if !host.has_caused(last, attempt.ended) {
        return Finding::BrokenProxy;
    }
    host.blame(attempt, attempt.ended);
    match (attempt.is_gateway, attempt.keeps_exit()) {
        (false, _) => Finding::RefusedExit,
        (true, false) => Finding::RefusedAddress,
        (true, true) => Finding::RefusedKeptAddress,
    }
}
