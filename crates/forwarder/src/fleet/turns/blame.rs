//! Blames exits for refusals: at once if the rule for failures ([`crate::retry`]) says so, or else when the page has
//! come.
//!
//! A *page* is one URL that a client loads through `/turn`, and it has *come* when it has been loaded successfully.
//! `Attempts` is the state of one page, and `Reported` is one of its requests with the response.
//!
//! A failure may be due to the page or to the exit. So the page keeps each such attempt as a *suspect*, with its exit
//! and its redirects, while the rule keeps its own record of it, called a *strike*. If the page comes later, the page
//! was not at fault, and the rule says which strikes count against their exits.

use std::sync::Arc;

use crawl_api::lease_report::Failure;
use crawl_api::pace::Evidence;
use lease_client::{AfterReport, LeaseReportSpec, RateRefusal};

use super::{Attempts, Reported};
use crate::fleet::hosts::Extent;
use crate::fleet::leases::{await_replacement, failure_report};
use crate::retry::{Kind, LeaseBackoff};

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
    /// Remembers a failed attempt. If it has got a response, its redirects may have been refusals too.
    pub(super) fn add_suspect(&mut self, failed: &Reported) {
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

    /// Pauses the exit of `culprit`, and lets the server decide what the response in `refusal` means. The two differ if the
    /// culprit was redirected to the refusal. A lease that cannot pause takes another exit.
    pub(super) async fn blame(&self, culprit: &Reported, refusal: &Reported, has_page_come: bool) {
        let response = refusal.report.response;
        let kind = refusal.attempt.kind;
        let mut evidence = Evidence {
            unexplained: kind != Kind::RateLimited,
            // The refusal is over if a request that began after it has worked through the same exit.
            has_passed: culprit.exit.turns.lock().worked_from >= Some(culprit.at),
            ..Evidence::default()
        };
        evidence.other_exit_worked = has_page_come && !evidence.has_passed;
        let needs_evidence = self.moves_only_on_evidence(culprit);
        if let Some(pacer) = culprit.pacer() {
            let mut rate_refusal = RateRefusal::new(response.status, response.retry_after)
                .with_evidence(evidence)
                .with_block(response.block);
            if needs_evidence {
                rate_refusal = rate_refusal.without_move();
            }
            pacer.record_refusal(culprit.turn.unwrap_or_default(), rate_refusal);
            self.fleet.publish_pace(culprit.lease, pacer);
            return;
        }
        // A session or a login whose client cannot compare exits leaves only after what looks like a ban.
        let keeps_exit = self.selection.session.is_some() || culprit.keeping.is_some();
        let may_move = !keeps_exit || (kind == Kind::Forbidden && !self.requires_own_exit());
        let leaves_exit = may_move && !needs_evidence && !evidence.has_passed;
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
        if exit.lease.is_api_unavailable() {
            return; // The page would wait for the report in vain.
        }
        let grant = about.exit.grant();
        let spec = failure.map(failure_report);
        if leaves_exit && !self.stays_for_other_crawl(about) {
            let spec = LeaseReportSpec {
                then: Some(AfterReport::Replace),
                ..spec.unwrap_or_default()
            };
            let reported = exit.lease.report(&grant, spec).await;
            if reported.is_ok() {
                self.warn_of_lost_login(about);
                await_replacement(&self.fleet, about.lease);
            }
        } else if let Some(spec) = spec {
            // If this report is lost, the next failure causes another one.
            exit.lease.report_later(&grant, spec);
        }
    }
}
