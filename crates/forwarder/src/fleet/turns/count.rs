//! Counts a request whose response the client has reported: in the usage of its lease, in the `Pacer` that keeps the
//! lease's rate, and in the *plan* ([`crate::plan`]), which decides about leases.
//!
//! A *page* is one URL that a client loads through `/turn`, and it has *come* when it has been loaded successfully.
//! `Attempts` is the state of one page, and `Reported` is one of its requests with the response. A *turn* is the
//! permission to send one request through one exit.

use super::{Attempts, Reported};
use crate::retry::Kind;

impl Attempts {
    /// Counts a request for the lease, its pace and the plan, which decides about leases.
    /// `proves_exit` says that a success shows that the site serves pages to this exit.
    pub(super) fn count(&self, reported: &Reported, proves_exit: bool) {
        let attempt = &reported.attempt;
        self.count_for_lease(reported);
        count_for_pace(reported);
        let is_post = attempt.is_post || self.is_post;
        let can_retry = attempt.may_repeat && !attempt.is_gateway && !is_post;
        // Only a failed attempt sets `last_answer`, and only after it has been counted here.
        let is_retry = self.last_answer.is_some();
        self.fleet
            .table
            .lock()
            .state
            .record_attempt(reported.lease, attempt, is_retry, can_retry);
        match attempt.kind {
            // The request has not reached the site.
            Kind::ProxyError | Kind::NoTunnel => {},
            Kind::Ok => self.count_accepted(reported, proves_exit),
            Kind::NoResponse
            | Kind::ServerError
            | Kind::Forbidden
            | Kind::RateLimited
            | Kind::Busy => {
                self.count_refused(reported);
            },
        }
    }

    /// Adds a request to the usage that its lease reports to the server.
    fn count_for_lease(&self, reported: &Reported) {
        let exit = &reported.exit;
        match reported.attempt.kind {
            Kind::Ok => exit.count_page(reported.attempt.status),
            Kind::ProxyError | Kind::NoTunnel | Kind::NoResponse => exit.count_error(),
            Kind::ServerError | Kind::Forbidden | Kind::RateLimited | Kind::Busy => {
                exit.count_refusal();
            },
        }
        if let Some(block) = reported.report.response.block {
            self.fleet.name_block(exit, &self.to.host, block);
        }
    }

    /// Records that the site has accepted a request. Unless the response is a redirect, the page has come.
    fn count_accepted(&self, reported: &Reported, proves_exit: bool) {
        let fleet = &self.fleet;
        let refused_at = None;
        fleet
            .table
            .lock()
            .state
            .record_response(reported.lease, refused_at);
        if reported.report.redirect.is_some() || !proves_exit {
            return;
        }
        reported.record_success();
        fleet
            .hosts
            .lock()
            .record_success(&reported.proxy, reported.attempt.started);
        self.record_page(reported);
        fleet.table.lock().state.record_page(reported.lease);
        if let Some(pacer) = &reported.exit.pacer {
            fleet.announce_success(reported.lease, pacer);
        }
    }

    /// Records that the site has refused a request, or has not answered it.
    fn count_refused(&self, reported: &Reported) {
        let exit = &reported.exit;
        let refused_at = Some(reported.at);
        self.fleet
            .table
            .lock()
            .state
            .record_response(reported.lease, refused_at);
        // A rotating gateway changes its address only with the connection, and a new generation makes the client open one.
        let wants_new_address = reported.attempt.is_gateway && !reported.attempt.keeps_exit();
        if wants_new_address && exit.grant().exit_ip.is_none() {
            exit.turns.lock().generation += 1;
        }
    }
}

/// Tells the pacer of a paced request that its turns are pages, and whether a browser has sent further requests for them.
fn count_for_pace(reported: &Reported) {
    if let Some(pacer) = &reported.exit.pacer
        && reported.turn.is_some()
    {
        pacer.set_counts_pages();
        if reported.report.response.is_of_browser {
            pacer.record_uncounted_requests();
        }
    }
}
