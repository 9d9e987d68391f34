//! Collects the evidence on whether the page or its exit has caused a failure, and says when a further test is needed.
//!
//! A *page* is one URL with all attempts at it, and a *strike* is a failure that may be due to either of the two. There are
//! two tests. A *control request* asks the same exit for the front page, and a *control CONNECT* asks its
//! proxy for a tunnel to the target of its health check. A *streak* is a run of failures without a success in between.

use super::Retries;
use crate::retry::attempt::{Attempt, DEFAULT_RETRIES, Kind, MAX_PAUSE, SUSPECT_STREAK, Tie};
use crate::retry::host::Host;

/// The length of a streak through a gateway that causes a control request.
const GATEWAY_SUSPECT_STREAK: u32 = 16;
/// After this many different pages have failed in a row, a 429 is blamed on a rate limit and not on its page.
const LIMITED_PAGES: u32 = 6;

/// What the earlier attempts and the control request say about a failed attempt.
#[derive(Clone, Copy)]
pub(super) struct Evidence {
    /// Whether the exit is at fault, so that the attempt is no strike.
    pub(super) blames_exit: bool,
    /// Whether other pages or a control request have worked, which points to this page.
    pub(super) others_work: bool,
    /// Whether the page would be given up if this attempt were a strike.
    pub(super) is_last_strike: bool,
}

/// The caller asks these questions before it passes the attempt to [`Self::fail`].
impl Retries {
    /// Whether to test the proxy with a CONNECT to the target of its health check. If that fails too, the kind of the
    /// attempt is [`Kind::ProxyError`].
    pub(crate) fn needs_control_connect(host: &Host, attempt: &Attempt) -> bool {
        if attempt.kind != Kind::NoTunnel || host.is_down() || is_unreachable(host, attempt) {
            return false;
        }
        host.streak().failures >= SUSPECT_STREAK || !host.has_worked()
    }

    /// Whether to send a control request through the same exit.
    pub(crate) fn needs_control(&self, host: &Host, attempt: &Attempt) -> bool {
        let has_no_tunnel = matches!(attempt.kind, Kind::ProxyError | Kind::NoTunnel);
        let is_explained = has_no_tunnel || attempt.is_bad_certificate || attempt.has_better_exit;
        if is_explained || !attempt.has_control_page {
            return false;
        }
        if attempt.returns_challenge() || host.is_down() {
            return false;
        }
        let evidence = self.evidence(host, attempt, None);
        if evidence.blames_exit {
            return false;
        }
        if evidence.is_last_strike {
            // A page is given up as bad only if something shows that the exit works.
            return !evidence.others_work;
        }
        if attempt.is_gateway && !attempt.keeps_exit() {
            // Bad pages alone must not trip the circuit breaker, nor be its only probes.
            return host.streak().failures >= GATEWAY_SUSPECT_STREAK;
        }
        host.exit(&attempt.exit).needs_control()
    }

    /// Whether to ask for a missing page too, because too much depends on a front page that may
    /// mislead.
    pub(crate) fn needs_second_opinion(
        &self,
        host: &Host,
        attempt: &Attempt,
        control: &Attempt,
    ) -> bool {
        let controls = &host.controls;
        if !controls.may_ask_missing_page(control.ended) {
            return false;
        }
        if control.kind != Kind::Ok {
            // The page would be retried for minutes.
            return control.has_response()
                && !controls.was_served()
                && self.failures >= DEFAULT_RETRIES;
        }
        if controls.clears_exit(attempt) || !self.strikes.would_be_last(host, attempt) {
            return false;
        }
        // The page would be given up. That is right for a single bad page that other exits have
        // not got either.
        let may_be_banned = attempt.keeps_exit() && attempt.is_refusal();
        may_be_banned || host.failed_pages > 1 || host.is_flaky(attempt.ended)
    }

    /// Whether to compare exits before the page is given up although its control request was served.
    pub(crate) fn needs_section_test(&self, host: &Host, attempt: &Attempt) -> bool {
        let is_stuck =
            attempt.keeps_exit() && attempt.kind == Kind::Forbidden && attempt.tie != Tie::Required;
        let is_due = attempt.ended >= host.controls.section_pause.until;
        is_stuck && is_due && self.strikes.would_be_last(host, attempt)
    }
}

impl Retries {
    /// Returns what the records and the control request say about an attempt. The attempt must not be recorded yet: it is
    /// compared with the earlier ones, and would otherwise count twice.
    pub(super) fn evidence(
        &self,
        host: &Host,
        attempt: &Attempt,
        control: Option<&Attempt>,
    ) -> Evidence {
        let is_last_strike = self.strikes.would_be_last(host, attempt);
        match control {
            None => Evidence {
                blames_exit: self.blames_exit_at_once(host, attempt),
                others_work: self.strikes.have_others_worked(host, attempt),
                is_last_strike,
            },
            Some(control) => Evidence {
                blames_exit: control.kind != Kind::Ok,
                others_work: control.kind == Kind::Ok,
                is_last_strike,
            },
        }
    }

    /// Whether the exit is at fault, without a control request to show it.
    fn blames_exit_at_once(&self, host: &Host, attempt: &Attempt) -> bool {
        if attempt.is_pausing {
            return true;
        }
        if attempt.was_redirected || attempt.is_gateway {
            return false;
        }
        // A retry may be the fault of the page.
        let is_first_try = self.tries == 0;
        let is_blamed = host.exit(&attempt.exit).is_blamed();
        if attempt.kind == Kind::RateLimited {
            // A control request would mislead here, because many limiters have a separate counter for each route.
            let is_still_limited = is_blamed && host.failed_pages >= LIMITED_PAGES;
            // A very long Retry-After may apply to this page alone, so it does not pause the exit.
            return (is_first_try || is_still_limited) && attempt.retry_after <= MAX_PAUSE;
        }
        // An exit that is blamed already is blamed again, unless the host is known to have bad pages.
        is_first_try && is_blamed && host.bad_status.is_none()
    }
}

/// Whether a host that has never worked gets no tunnel through an exit that serves other hosts.
pub(super) fn is_unreachable(host: &Host, attempt: &Attempt) -> bool {
    attempt.kind == Kind::NoTunnel && attempt.exit_serves_others && !host.has_worked()
}
