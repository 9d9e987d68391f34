//! Tries a page through the fallback pools of its lease, after it has failed in its own pool.
//!
//! A *page* is one URL that a client loads through `/turn`, and it has *come* when it has been loaded successfully. A
//! method returns `None` if the page has ended. docs/sites/fallback.md describes the behaviour.

use std::time::Duration;

use crawl_api::pace::MAX_PAUSE;
use lease_client::{AfterReport, Grant, LeaseReportSpec};
use serde_json::json;

use super::{Attempts, Reported};
use crate::destination::Destination;
use crate::fleet::leases::await_replacement;
use crate::fleet::shared::Fleet;
use crate::refusal::{ForwarderRefusal, RefusalKind};
use crate::retry::{FallbackRetries, Kind, LeaseBackoff, SUSPECT_STREAK};
use crate::turn_request::MAX_PATIENCE;

/// The cause in an error that tells the client that its page is waiting for a fallback pool, so that it does not give the
/// page up.
const WAIT_CAUSE: &str = "FallbackPool";
/// The wait for a fallback pool after which a page tries its own pool again.
const LONGEST_WAIT: Duration = Duration::from_mins(1);

/// How the attempts through one fallback pool, or through all of them, have ended.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum FallbackEnd {
    Came,
    /// The page has used its attempts there, or will never get a lease.
    Failed,
    /// The page has waited for a lease in vain, and tries its own pool again.
    NoLease,
}

impl Fleet {
    /// Remembers that a page of the host has come through the pool of this grant.
    pub(super) fn record_page_of_pool(&self, grant: &Grant, to: &Destination, now: Duration) {
        let pool = grant.pool.clone();
        let pages = &mut self.table.lock().last_pages;
        let is_new = pages.insert((pool, to.target.clone()), now).is_none();
        if is_new {
            pages.retain(|_, at| now < *at + MAX_PAUSE);
        }
    }
}

impl Attempts {
    /// Remembers the pool through which a page has come, if that is a fallback pool or has one.
    pub(super) fn record_page(&self, page: &Reported) {
        if page.is_of_fallback || page.attempt.has_fallback {
            self.fleet
                .record_page_of_pool(&page.exit.grant(), &self.to, page.at);
        }
    }

    /// Whether a page of this host has come through the pool during the last [`MAX_PAUSE`].
    fn has_recent_page(&self, pool: &str) -> bool {
        let key = (pool.to_owned(), self.to.target.clone());
        let last = self.fleet.table.lock().last_pages.get(&key).copied();
        last.is_some_and(|at| self.fleet.clock.elapsed() < at + MAX_PAUSE)
    }

    /// Tries the page through the fallback pools after the failure `cause`, and records how that has ended.
    pub(super) async fn fall_back(&mut self, cause: &Reported) -> Option<FallbackEnd> {
        let grant = cause.exit.grant();
        let has_fallback_worked = grant
            .fallback_pools
            .iter()
            .any(|pool| self.has_recent_page(pool));
        let end = self.try_pools(&grant.fallback_pools, cause).await?;
        if end == FallbackEnd::NoLease {
            return Some(end);
        }
        let now = self.now();
        let has_come = end == FallbackEnd::Came;
        self.retries
            .end_fallback(&mut cause.host.lock().rule, now, has_come);
        if !has_come {
            return Some(end);
        }
        self.last_answer = None;
        let is_own_pool_failing = !self.has_recent_page(&grant.pool);
        // The fallback pool must have worked before this page too, because a single page may only show that an outage of
        // the site has ended.
        if has_fallback_worked && is_own_pool_failing && cause.attempt.kind != Kind::RateLimited {
            self.log_decision(
                cause,
                "the lease leaves its exit, because the page has come only through a fallback pool",
            );
            self.report_fallback(cause).await;
        }
        Some(end)
    }

    /// Tries the pools in their order, for as long as the page fails in each.
    async fn try_pools(&mut self, pools: &[String], cause: &Reported) -> Option<FallbackEnd> {
        // Each pool begins with an empty list of tried leases. The list of the page's own pool is restored afterwards.
        let own_tried = std::mem::take(&mut self.tried);
        let mut end = FallbackEnd::Failed;
        for pool in pools {
            end = self.try_pool(pool, cause).await?;
            self.tried.clear();
            if end != FallbackEnd::Failed {
                break;
            }
        }
        self.lasting_tried = own_tried.len();
        self.tried = own_tried;
        Some(end)
    }

    /// Tries the page through one fallback pool, until it comes or has used its attempts there.
    async fn try_pool(&mut self, pool: &str, cause: &Reported) -> Option<FallbackEnd> {
        let patience = self.patience.unwrap_or(MAX_PATIENCE).as_secs_f64();
        let mut retries = FallbackRetries::new(patience, cause.attempt.kind);
        let mut waits_since = self.fleet.clock.elapsed();
        loop {
            let last = match self.load(Some(pool)).await? {
                Ok((turn, last)) => {
                    let streams = last.attempt.kind == Kind::Ok && last.report.is_streaming;
                    self.fallback_stream = streams.then_some(turn);
                    last
                },
                Err(refusal) if is_final(&refusal) => return Some(FallbackEnd::Failed),
                Err(refusal) if !self.client.can_wait => {
                    return self.client.refuse(refusal.with_cause(WAIT_CAUSE));
                },
                Err(refusal) => {
                    let asks_again = self.wait_for_pool(pool, refusal, waits_since).await?;
                    if asks_again {
                        continue;
                    }
                    return Some(FallbackEnd::NoLease);
                },
            };
            let kind = last.attempt.kind;
            if kind == Kind::Ok {
                self.confirm_redirects(&last);
                self.fleet.with_backoff(last.lease, LeaseBackoff::reset);
                return Some(FallbackEnd::Came);
            }
            self.note_failure(&last);
            waits_since = last.at;
            if !last.attempt.may_repeat {
                return None;
            }
            let most_attempts = cause.host.lock().rule.fallback_attempts(self.now());
            let decision = self.fleet.with_backoff(last.lease, |lease| {
                retries.fail(lease, &last.attempt, most_attempts)
            });
            self.log_decision(
                &last,
                format_args!("in the fallback pool {pool}, {decision}"),
            );
            if kind == Kind::ProxyError {
                self.report_broken_proxy(&last).await;
            }
            if decision.pauses_exit {
                let has_page_come = false;
                self.blame(&last, &last, has_page_come).await;
            }
            let Some(delay) = decision.delay else {
                return Some(FallbackEnd::Failed);
            };
            self.not_before = last.at + Duration::from_secs_f64(delay);
        }
    }

    /// Tells the server about a proxy that keeps failing. A lease without a session then leaves its exit.
    async fn report_broken_proxy(&mut self, last: &Reported) {
        let failures = self.fleet.with_backoff(last.lease, |lease| lease.failures);
        let failure = self.record_proxy_failure(last, failures);
        let leaves_exit = failures >= SUSPECT_STREAK && self.selection.session.is_none();
        if leaves_exit {
            self.log_decision(
                last,
                "the lease leaves its exit, because its proxy keeps failing",
            );
        }
        self.report(last, failure, leaves_exit).await;
    }

    /// Waits for a lease of the pool, until [`LONGEST_WAIT`] after `since`. Returns whether the page should ask for a turn
    /// in this pool again.
    async fn wait_for_pool(
        &mut self,
        pool: &str,
        mut refusal: ForwarderRefusal,
        since: Duration,
    ) -> Option<bool> {
        while self.fleet.clock.elapsed() < since + LONGEST_WAIT {
            let error = refusal.with_cause(WAIT_CAUSE);
            let text = error.to_string();
            self.fleet.log.warn(&error.reason(), &text);
            let fields = json!({"message": text, "error": text});
            match self.await_lease(Some(pool), fields).await? {
                Err(next) if !is_final(&next) => refusal = next,
                // The next turn gets the lease, or finds out that there will be none.
                Ok(()) | Err(_) => return Some(true),
            }
        }
        Some(false)
    }

    /// Tells the server that a fallback pool has served the page that this exit was refused. The lease gets another exit,
    /// so that the server learns whether the site refuses that one too.
    async fn report_fallback(&self, refused: &Reported) {
        let spec = LeaseReportSpec {
            fallback_worked: Some(true),
            then: Some(AfterReport::Replace),
            ..LeaseReportSpec::default()
        };
        let exit = &refused.exit;
        let reported = exit.lease.report(&exit.grant(), spec).await;
        if reported.is_ok() {
            await_replacement(&self.fleet, refused.lease);
        }
    }
}

/// Whether the page will never get a lease of the pool.
fn is_final(refusal: &ForwarderRefusal) -> bool {
    refusal.kind == RefusalKind::LeaseRefused || refusal.is_about_host() || refusal.is_blocked()
}
