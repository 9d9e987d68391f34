//! Decides where a retry begins if a request has failed behind a redirect.
//!
//! A *hop* is the request that follows a redirect. It is better to repeat only the hop, because the first URL may work only
//! once, or have an effect. A *free* retry uses none of the page's retries. A *control request* asks the same exit for
//! the front page.

use super::attempt::{Attempt, Kind, MAX_PAUSE};
use super::backoff::backoff;
use super::table::{Owner, Row};

/// The free retries of a hop before its chain may start again at the first URL.
const HOP_RETRIES: u32 = 3;
/// The free retries of a hop that has got a block page.
const BLOCKED_HOP_RETRIES: u32 = 1;

/// Where the next attempt begins.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Restart {
    FirstUrl,
    /// The hop is retried, with the delay and the limits of an ordinary retry.
    Hop,
    /// The hop gets one of its free retries, after a backoff. Its failures so far no longer count against the page.
    FreeHop,
}

/// Counts the free retries of the present hop.
#[derive(Debug, Default)]
pub(super) struct Hops {
    /// The most free retries of a hop that has got no block page.
    limit: u32,
    /// The free retries that the hop has had, or [`HOP_RETRIES`] if it is to get no more.
    retries: u32,
}

impl Hops {
    /// `limit` is the user's number of retries. A hop gets no more free retries than that.
    pub(super) fn new(limit: u32) -> Self {
        Self {
            limit: limit.min(HOP_RETRIES),
            retries: 0,
        }
    }

    /// Returns where the retry of a failed attempt begins. `row` is what the table in [`super::table`] says about the
    /// failure.
    pub(super) fn choose(
        &mut self,
        attempt: &Attempt,
        control: Option<&Attempt>,
        row: &Row,
    ) -> Restart {
        let Some(redirected_exit) = &attempt.redirected_exit else {
            return Restart::FirstUrl;
        };
        let redirect_is_refusal =
            control.is_some_and(|it| it.is_redirected_too) || attempt.retry_after > MAX_PAUSE;
        if redirect_is_refusal {
            self.forfeit_free_retries();
            return Restart::FirstUrl;
        }
        if !attempt.is_block {
            // A server error is no ban, so nothing is gained by repeating the first URL. Only a 503 may be one.
            let is_server_error = attempt.kind == Kind::ServerError && attempt.status != Some(503);
            return if row.pauses_exit || (is_server_error && self.retries >= self.limit) {
                Restart::Hop
            } else {
                self.take_retry(self.limit)
            };
        }
        // The hop has got a block page. A session repeats the hop while a control request can still show whether the
        // redirect is at fault, because it would only meet the same block again from the first URL.
        let may_be_page =
            row.owner == Owner::Unknown && attempt.has_control_page && self.retries < HOP_RETRIES;
        if attempt.has_session && may_be_page {
            return Restart::Hop;
        }
        // A hop is retried through the exit that got the redirect. That is worth a try if the block came through another
        // exit, or if a session would stay on its exit anyway.
        if attempt.has_session || attempt.exit != *redirected_exit {
            return self.take_retry(BLOCKED_HOP_RETRIES);
        }
        Restart::FirstUrl
    }

    /// The seconds before a free retry. It skips the two steps of the backoff that have no wait. Call it after
    /// [`Self::choose`], which counts that retry.
    pub(super) fn free_delay(&self, attempt: &Attempt) -> f64 {
        backoff(self.retries + 2).max(attempt.asked_pause())
    }

    /// Takes away the remaining free retries, because repeating this hop cannot help.
    fn forfeit_free_retries(&mut self) {
        self.retries = HOP_RETRIES;
    }

    /// Uses a free retry if the hop has had fewer than `limit`.
    fn take_retry(&mut self, limit: u32) -> Restart {
        if self.retries >= limit {
            return Restart::FirstUrl;
        }
        self.retries += 1;
        Restart::FreeHop
    }
}
