//! What the clients of `/turn` have done through one exit.
//!
//! A *turn* is the permission to send one request through the exit. It is *open* from [`TurnRecord::begin`] until
//! [`TurnRecord::end`], which must follow exactly once. Meanwhile the client's connections leave their failures here,
//! and the end of the turn picks the one that explains the client's report.
//!
//! A *streak* is a run of failures without a success in between. A `Visit` is the use of the exit for one site under
//! one user name.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;

use crate::plan::Visit;
use crate::retry::{Attempt, ExitStreak, Kind};
use crate::turn_request::Response;

/// The number of failed connections that an exit remembers for the reports of its turns.
const MAX_FAILURES: usize = 256;
/// The most sites whose streaks of failures an exit remembers.
const MAX_STREAKS: usize = 256;

/// What clients that take turns have done through an exit.
#[derive(Default)]
pub(super) struct TurnRecord {
    /// The user name and the site of the latest turn.
    pub(super) visit: Option<Arc<Visit>>,
    /// The number of turns whose report has not come yet.
    pub(super) open: usize,
    /// The number of connections that the open turns may still open. Each turn adds one.
    free_connections: usize,
    /// The latest start of a request that has worked.
    pub(super) worked_from: Option<Duration>,
    /// Whether downloads or the connections of turns have received something since this was last reset.
    pub(super) is_receiving: bool,
    /// A counter that is part of the user name of a turn, so that clients open new connections when it changes.
    pub(super) generation: u32,
    /// Wakes the connections of turns that are not open yet, when the last open turn has ended without a response.
    pub(super) given_up: Arc<Notify>,
    /// Whether the client can send the anonymous requests that compare exits, according to its last report of a failure.
    pub(super) can_send_control: bool,
    /// The failed connections that no report has claimed yet, the latest first.
    failures: VecDeque<SeenFailure>,
    /// The streak of failures at each registrable domain.
    streaks: HashMap<String, ExitStreak>,
}

/// A failure of a turn's connection that the forwarder has seen itself. It says more than the client can report.
pub(super) struct SeenFailure {
    pub(super) domain: String,
    pub(super) at: Duration,
    /// The status that the client has got in place of a response of plain HTTP.
    pub(super) status: Option<u16>,
    pub(super) kind: Kind,
    pub(super) answer: String,
    /// Whether it is a 402 for plain HTTP, which the site may have sent.
    pub(super) may_be_paid_page: bool,
}

impl TurnRecord {
    /// Records the start of a turn, and returns the generation for its user name.
    pub(super) fn begin(&mut self, visit: &Arc<Visit>) -> u32 {
        self.visit = Some(Arc::clone(visit));
        self.open += 1;
        // A turn that has reused a connection leaves its allowance unused. The limit keeps those from adding up.
        self.free_connections = self.open.min(self.free_connections + 1);
        self.generation
    }

    /// Counts a new connection, and returns whether an open turn covers it. Under a ceiling, each turn covers only one.
    pub(super) fn add_connection(&mut self, has_ceiling: bool) -> bool {
        let is_covered = self.open > 0 && (self.free_connections > 0 || !has_ceiling);
        self.free_connections = self.free_connections.saturating_sub(1);
        is_covered
    }

    pub(super) fn streak(&self, domain: &str) -> ExitStreak {
        self.streaks.get(domain).copied().unwrap_or_default()
    }

    pub(super) fn streak_mut(&mut self, domain: &str) -> &mut ExitStreak {
        if self.streaks.len() > MAX_STREAKS {
            self.streaks.clear();
        }
        self.streaks.entry(domain.to_owned()).or_default()
    }

    /// Counts a failure or a success, and returns the streak after it.
    pub(super) fn update_streak(&mut self, domain: &str, attempt: &Attempt) -> ExitStreak {
        if attempt.kind == Kind::Ok && !attempt.is_error_page() {
            self.streaks.remove(domain);
            return ExitStreak::default();
        }
        let streak = self.streak_mut(domain);
        streak.add(attempt.started);
        *streak
    }

    /// Keeps a failure for the report of an open turn.
    pub(super) fn add_failure(&mut self, failure: SeenFailure) {
        if self.open > 0 {
            self.failures.truncate(MAX_FAILURES - 1);
            self.failures.push_front(failure);
        }
    }

    /// Records the end of a turn, and returns the failed connection that explains the reported response, if there is one.
    /// The turns of an exit share a user name, so we cannot tell whose connection it was, and take the oldest that fits.
    pub(super) fn end(
        &mut self,
        domain: &str,
        began_at: Duration,
        response: Response,
    ) -> Option<SeenFailure> {
        self.open -= 1;
        if self.open == 0 && response.status.is_none() {
            self.given_up.notify_waiters();
        }
        let needs_explanation = response.kind() != Kind::Ok && response.block.is_none();
        if !needs_explanation {
            return None;
        }
        let fits = |failure: &SeenFailure| {
            let has_same_status = response
                .status
                .is_none_or(|status| failure.status == Some(status));
            failure.domain == domain && failure.at >= began_at && has_same_status
        };
        let index = self.failures.iter().rposition(fits)?;
        self.failures.remove(index)
    }
}
