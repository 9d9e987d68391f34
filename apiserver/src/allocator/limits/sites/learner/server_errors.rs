//! Tells what the server errors of a host mean. A few come at any rate, and are *chance*. If there are more, and they
//! have the status 502 or 504, the server is *overloaded*: it cannot keep up with all exits together.

use std::sync::Arc;

/// The number of server errors beyond the tolerated ones from which they are no longer chance.
const EXCESS_SERVER_ERRORS: f64 = 6.0;
/// The server errors that are tolerated for each success.
const TOLERATED_SERVER_ERRORS: f64 = 0.1;

/// Whether the last refusals in a row have said that the server is overloaded.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
enum Overload {
    #[default]
    No,
    /// They came through only this one of several exits, so its proxy may be the cause.
    OneExit(Arc<str>),
    /// The server has one capacity for all exits together.
    AllExits,
}

#[derive(Clone, Debug, Default)]
pub(super) struct ServerErrors {
    /// The server errors beyond the tolerated ones.
    excess: f64,
    overload: Overload,
}

impl ServerErrors {
    /// Counts successes, which offset earlier errors.
    pub(super) fn count_successes(&mut self, successes: f64) {
        self.excess = (self.excess - successes * TOLERATED_SERVER_ERRORS).max(0.0);
    }

    /// Whether the last refusals have said that the server cannot keep up with all exits together.
    pub(super) fn is_overloaded(&self) -> bool {
        self.overload == Overload::AllExits
    }

    /// Whether a refusal is one of the few server errors that come at any rate.
    pub(super) fn is_chance(&self, status: Option<u16>) -> bool {
        is_server_error(status) && self.excess < EXCESS_SERVER_ERRORS && !self.is_overloaded()
    }

    /// Counts the status of a refusal. With 502 and 504, a front end says that the server behind it cannot keep up.
    /// The refusal came through `exit`, and `exits` is the number of exits that send to the host.
    pub(super) fn count_status(&mut self, status: Option<u16>, exit: &Arc<str>, exits: f64) {
        if is_server_error(status) {
            self.excess = (self.excess + 1.0).min(2.0 * EXCESS_SERVER_ERRORS);
        }
        let says_overloaded = matches!(status, Some(502 | 504)) && !self.is_chance(status);
        if !says_overloaded {
            self.overload = Overload::No;
            return;
        }
        let is_only_exit = exits <= 1.0;
        let came_through_other_exit = match &self.overload {
            Overload::No => false,
            Overload::OneExit(earlier) => earlier != exit,
            Overload::AllExits => true,
        };
        if is_only_exit || came_through_other_exit {
            self.overload = Overload::AllExits;
        } else if self.overload == Overload::No {
            self.overload = Overload::OneExit(Arc::clone(exit));
        }
    }
}

/// Whether a status is a server error. A 503 does not count, because nginx sends it to an address that exceeds its
/// limit.
fn is_server_error(status: Option<u16>) -> bool {
    status.is_some_and(|status| status >= 500 && status != 503)
}
