//! Lets connections wait for their *turn*, which is the moment at which the pace of their exit allows a request. It also
//! tells the exit's `Pacer`, which hands out the turns, how the site has answered.
//!
//! The pacing itself is in lease-client. Only connections to the site of a lease are paced: a lease without a target has no
//! pace, and neither have the other hosts of a page. A `Usage` is a connection's hold on the exit that the *plan*
//! ([`crate::plan`]) has chosen for it.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderMap, StatusCode};
use lease_client::{Pacer, RateRefusal, ReportResult, Turn};
use tracing::debug;

use super::admission::choose_exit;
use super::retry_after::read_retry_after;
use super::shared::Fleet;
use super::usage::Usage;
use crate::plan::{Connection, RetryCause, RouteKey};
use crate::refusal::{ForwarderRefusal, RefusalKind};
use crate::turn_request::result_of;

/// The shortest time for which a connection waits for its turn, also with `--wait=0`.
pub(super) const MIN_WAIT: Duration = Duration::from_secs(10);
/// The longest wait for a turn of a client that asks `/turn` before each request.
const PAGE_PATIENCE: Duration = Duration::from_mins(5);
/// How often a connection that waits for its turn looks for an exit whose turn comes sooner.
pub(super) const LOOK_INTERVAL: Duration = Duration::from_millis(250);

/// Chooses the exit for a connection, and returns when it is the connection's turn there.
pub(super) async fn take_turn(
    fleet: &Arc<Fleet>,
    key: &RouteKey,
    mut connection: Connection<'_>,
) -> Result<Usage, ForwarderRefusal> {
    let mut deadline = None;
    loop {
        let mut usage = choose_exit(fleet, key, connection).await?;
        let Some(pacer) = usage.exit.pacer_for(&connection.to.domain) else {
            return Ok(usage);
        };
        // A session's client may have taken a turn at `/turn`, and then connect with the session's own user name.
        let is_of_session = key.selection.session.is_some() && connection.tried.is_none();
        if is_of_session && usage.exit.covers_connection(pacer.domain()) {
            return Ok(usage);
        }
        usage.turn = if let Some(turn) = pacer.try_turn() {
            Some(turn)
        } else {
            let deadline = *deadline
                .get_or_insert_with(|| fleet.clock.elapsed() + max_wait(fleet, connection));
            let waited = Box::pin(wait_for_turn(&usage, pacer, connection, deadline)).await;
            fleet.publish_pace(usage.visit.lease, pacer);
            waited?
        };
        if usage.turn.is_some() && !has_login_elsewhere(&usage, connection) {
            return Ok(usage);
        }
        connection.retry.get_or_insert(RetryCause::ProxyUnsuitable);
    }
}

/// Whether the connection's crawl has logged in through another exit while the connection has waited.
fn has_login_elsewhere(usage: &Usage, connection: Connection<'_>) -> bool {
    if connection.crawl.is_none() {
        return false;
    }
    let now = usage.fleet.clock.elapsed();
    let state = &usage.fleet.table.lock().state;
    state.has_login_elsewhere(&usage.visit, connection, now)
}

/// The longest time for which a connection waits for its turn.
fn max_wait(fleet: &Fleet, connection: Connection<'_>) -> Duration {
    let is_for_turn_request = connection.tried.is_some();
    let shortest = if is_for_turn_request {
        PAGE_PATIENCE
    } else {
        MIN_WAIT
    };
    fleet.settings.wait.max(shortest)
}

/// Waits for a turn on the exit of `usage`. Returns `None` if the connection should choose its exit again.
async fn wait_for_turn(
    usage: &Usage,
    pacer: &Pacer,
    connection: Connection<'_>,
    deadline: Duration,
) -> Result<Option<Turn>, ForwarderRefusal> {
    let fleet = &usage.fleet;
    debug!(
        lease = %usage.visit.exit.lease,
        site = %pacer.domain(),
        requests_per_second = pacer.limit().map(|(_, rate)| rate.0),
        "a connection waits for its turn, because its exit keeps a rate or pauses after a refusal"
    );
    let turn = async {
        let is_retry = connection.tried.is_some_and(|tried| !tried.is_empty());
        let turn = pacer.wait_in_line(is_retry).await;
        if turn.is_none() {
            // The lease is leaving its exit. Until the exit is gone, the plan would choose the same lease again.
            usage.exit.gone().await;
        }
        turn
    };
    let mut turn = pin!(turn);
    let mut worsened = pin!(usage.exit.worsened());
    loop {
        tokio::select! {
            biased;
            () = &mut worsened => return Ok(None),
            turn = &mut turn => return Ok(turn),
            () = fleet.clock.sleep(LOOK_INTERVAL) => {},
        }
        let now = fleet.clock.elapsed();
        if now >= deadline {
            return Err(refuse_for_pace(pacer, max_wait(fleet, connection), now));
        }
        let table = fleet.table.lock();
        if table
            .state
            .should_choose_again(&usage.visit, connection, now)
        {
            return Ok(None);
        }
    }
}

/// Returns the refusal for a connection that has got no turn within `limit`.
fn refuse_for_pace(pacer: &Pacer, limit: Duration, now: Duration) -> ForwarderRefusal {
    let site = pacer.domain();
    let stopped_until = pacer.outlook().unwrap_or_default().stopped_until;
    let refusal = RefusalKind::PaceExceeded.because(format!(
        "the pace of {site} has left no turn for this connection within {}s: open fewer connections at a time, or raise \
         --wait. kubectl get proxysites shows the limit",
        limit.as_secs()
    ));
    refusal.with_retry_after(stopped_until.saturating_sub(now).min(limit))
}

impl Usage {
    /// Returns the pacer and the turn of this connection, if it keeps a pace.
    pub(super) fn paced(&self) -> Option<(&Pacer, Turn)> {
        self.exit.pacer.as_deref().zip(self.turn)
    }

    /// Tells the pacer how the site has answered a request of plain HTTP.
    pub(crate) fn record_response(&self, status: StatusCode, fields: &HeaderMap) {
        let Some((pacer, turn)) = self.paced() else {
            return;
        };
        let retry_after = if status.is_success() {
            None
        } else {
            read_retry_after(fields, self.fleet.clock.now())
        };
        match RateRefusal::of_response(status.as_u16(), retry_after) {
            None if result_of(status.as_u16()) == ReportResult::Ok => {
                pacer.record_success(turn);
                self.fleet.announce_success(self.visit.lease, pacer);
            },
            None => pacer.record_unconfirmed_success(turn),
            Some(refusal) if pacer.can_pause() => {
                pacer.record_refusal(turn, refusal);
                // The client's next request must already avoid this exit.
                self.fleet.publish_pace(self.visit.lease, pacer);
            },
            Some(_) => {},
        }
    }

    /// Tells the pacer that a tunnel has been opened. We cannot count its requests, unless its client takes a turn for
    /// each.
    pub(super) fn record_tunnel(&self) {
        let pacer = self.exit.pacer_for(&self.visit.to.domain);
        match (pacer.filter(|_| !self.is_pinned), self.turn) {
            (Some(pacer), Some(turn)) => {
                pacer.record_tunnel(turn);
                self.fleet.announce_success(self.visit.lease, pacer);
            },
            (Some(pacer), None) => pacer.record_uncounted_requests(),
            (None, _) => {},
        }
    }
}
