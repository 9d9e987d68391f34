//! The attempts at a page through the fallback pools of its lease, as docs/fallback.md describes them.

use std::time::Duration;

use crawl_api::pace::MAX_PAUSE;
use lease_client::{AfterReport, LeaseReportSpec, PoolRef, ReportResult};

use super::{Attempts, Reported};
use crate::fleet::leases::await_replacement;
use crate::plan::RouteKey;
use crate::refusal::Kind;

/// The attempts through each fallback pool. A forbidden page must not cost much, so it gets the larger number only if the
/// pool has recently had a page of the host, or if the site asks to wait.
const ATTEMPTS: usize = 2;
const PROMISING_ATTEMPTS: usize = 6;
/// Tells the client that its page is waiting for a fallback pool, so that it never gives the page up for this error.
const WAIT_CAUSE: &str = "FallbackPool";

impl Attempts {
    /// Remembers that a page of the host has come through a pool.
    pub(super) fn record_page(&self, pool: &str, now: Duration) {
        let pages = &mut self.fleet.table.lock().last_pages;
        if pages
            .insert((pool.to_owned(), self.to.target.clone()), now)
            .is_none()
        {
            pages.retain(|_, at| now < *at + MAX_PAUSE);
        }
    }

    fn has_recent_page(&self, pool: &str) -> bool {
        let last = self
            .fleet
            .table
            .lock()
            .last_pages
            .get(&(pool.to_owned(), self.to.target.clone()))
            .copied();
        last.is_some_and(|at| self.fleet.clock.elapsed() < at + MAX_PAUSE)
    }

    /// Tries the fallback pools if the page would be given up, and once before that if its own pool seems closed. Returns
    /// `None` if the page needs nothing more.
    pub(super) async fn fall_back(
        &mut self,
        refused: &Reported,
        is_given_up: bool,
        is_exit_at_fault: bool,
    ) -> Option<()> {
        let (grant, has_session) = (refused.exit.grant(), self.key.selection.session.is_some());
        let Some(own) = grant
            .pool
            .as_deref()
            .filter(|_| !refused.response.is_last_attempt)
        else {
            return Some(());
        };
        let seems_closed = |page: &Self| {
            !refused.response.is(ReportResult::RateLimited) && !page.has_recent_page(own)
        };
        let has_worked = grant
            .fallback_pools
            .iter()
            .any(|pool| self.has_recent_page(pool));
        let is_due = if seems_closed(self) {
            is_given_up
                || ((is_exit_at_fault || has_worked)
                    && !std::mem::replace(&mut self.has_fallen_back, true))
        } else {
            is_given_up && !has_session
        };
        for pool in grant.fallback_pools.iter().filter(|_| is_due) {
            if self.try_pool(pool).await? {
                // The first page that comes may only show that an outage has ended.
                if seems_closed(self) && has_worked {
                    self.report_fallback(refused).await;
                }
                return None;
            }
        }
        Some(())
    }

    /// Returns whether the page has come.
    async fn try_pool(&mut self, pool: &str) -> Option<bool> {
        let mut selection = self.key.selection.clone();
        let own = selection
            .pool
            .as_ref()
            .or(self.fleet.config.lease.pool_ref.as_ref());
        selection.pool = Some(PoolRef {
            name: pool.to_owned(),
            namespace: own.and_then(|it| it.namespace.clone()),
        });
        let (key, mut tried) = (RouteKey::new(selection, &self.to.domain), Vec::new());
        while tried.len() < PROMISING_ATTEMPTS {
            let usage = match self.take_turn(&key, &tried).await? {
                Ok(usage) => usage,
                Err(refusal) if refusal.kind == Kind::LeaseRefused || refusal.is_about_host() => {
                    break;
                },
                Err(refusal) => return self.refuse(refusal.with_cause(WAIT_CAUSE)),
            };
            let reported = self.hand_over(&usage, "Retry").await?;
            if reported.response.is(ReportResult::Ok) {
                self.record_page(pool, reported.at);
                return Some(true);
            }
            tried.push(reported.lease);
            if reported.response.is_last_attempt {
                return None;
            } else if reported.response.is(ReportResult::RateLimited) {
                self.blame(&reported, false).await;
            } else if tried.len() >= ATTEMPTS && !self.has_recent_page(pool) {
                break;
            }
        }
        Some(false)
    }

    /// The lease gets another exit, so that the server learns whether the site refuses that one too.
    async fn report_fallback(&self, refused: &Reported) {
        let spec = LeaseReportSpec {
            fallback_worked: Some(true),
            then: Some(AfterReport::Replace),
            ..LeaseReportSpec::default()
        };
        if refused
            .exit
            .lease
            .report(&refused.exit.grant(), spec)
            .await
            .is_ok()
        {
            await_replacement(&self.fleet, refused.lease);
        }
    }
}
