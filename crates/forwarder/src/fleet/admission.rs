//! Gives a connection its exit, in the form of a [`Usage`].
//!
//! Usually the *plan* ([`crate::plan`]), which decides about leases, *admits* the connection to a lease: see
//! [`choose_exit`]. But a client that has got a *turn* from `/turn`, which is the permission to send one request, names
//! the exit of that turn in its user name. That *pins* the connection to the exit, and the plan does not count it: see
//! [`pin`].
//!
//! A *route* is the set of leases that the connections of one user name use, and a `Visit` is its use of one exit for
//! one site.

use std::sync::Arc;

use tokio::sync::oneshot;

use super::exit::{Exit, GENERATION_MARK, PAID_PAGE_MARK};
use super::shared::{Fleet, Reply, Table};
use super::usage::{Caller, Usage, lease_has_ended};
use crate::destination::Destination;
use crate::plan::{Admission, Arrival, Connection, ConnectionId, RouteId, RouteKey, Visit};
use crate::refusal::{ForwarderRefusal, RefusalKind};

/// The place of a connection among those that wait. If it is dropped, the connection leaves.
struct Place<'a> {
    fleet: &'a Fleet,
    route: RouteId,
    id: ConnectionId,
    reply: oneshot::Receiver<Reply>,
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        self.fleet.update(|table, now| {
            table.state.remove_waiting(self.route, self.id);
            table.replies.remove(&self.id);
            // The plan may have admitted the connection just before it left. Nobody else would end it then.
            if let Ok(Ok(admission)) = self.reply.try_recv() {
                table.state.end_connection(&admission.visit, now);
            }
        });
    }
}

/// Chooses the exit for a connection, and waits for a lease if its route has no good one.
pub(super) async fn choose_exit(
    fleet: &Arc<Fleet>,
    key: &RouteKey,
    connection: Connection<'_>,
) -> Result<Usage, ForwarderRefusal> {
    // Dropping a `Place` locks the table, so it has to outlive this block, which holds that lock.
    let mut place = {
        let now = fleet.clock.elapsed();
        let mut table = fleet.table.lock();
        match table.state.add_connection(key, connection, now)? {
            Arrival::Admitted {
                admission,
                needs_plan,
            } => {
                let exit = table.exits.get(&admission.visit.lease).cloned();
                drop(table);
                if needs_plan {
                    fleet.wake.notify_one();
                }
                return Usage::new(fleet, admission, exit);
            },
            Arrival::Waits(route, id) => {
                let (sender, reply) = oneshot::channel();
                table.replies.insert(id, sender);
                Place {
                    fleet,
                    route,
                    id,
                    reply,
                }
            },
        }
    };
    fleet.wake.notify_one();
    let admission = (&mut place.reply).await.map_err(|_| lease_has_ended())??;
    let exit = fleet
        .table
        .lock()
        .exits
        .get(&admission.visit.lease)
        .cloned();
    Usage::new(fleet, admission, exit)
}

/// Gives a connection the exit of a turn if its user name asks for that. If that exit may not carry the connection, it
/// returns `None`, and `caller` then has the user name that has asked for the turn.
pub(super) fn pin(
    fleet: &Arc<Fleet>,
    caller: &mut Caller,
    to: &Destination,
) -> Result<Option<Usage>, ForwarderRefusal> {
    let Some(name) = caller.selection.exit.take() else {
        return Ok(None);
    };
    let is_for_paid_page = name.ends_with(PAID_PAGE_MARK);
    let exit_name = name.split(GENERATION_MARK).next().unwrap_or_default();
    let table = fleet.table.lock();
    let Some((visit, exit)) = find_latest_turn(&table, exit_name) else {
        return Err(RefusalKind::UnknownExit
            .because("no recent turn has had this user name: ask /turn for a new one"));
    };
    caller.selection.clone_from(&visit.key.selection);
    let may_carry = if to.domain == visit.to.domain {
        exit.covers_connection(&to.domain)
    } else {
        table.state.may_carry(&visit, to, fleet.clock.elapsed())
    };
    drop(table);
    if !may_carry {
        return Ok(None);
    }
    let admission = Admission {
        visit: Arc::new(Visit {
            to: to.clone(),
            ..Visit::clone(&visit)
        }),
        moved_from: None,
        // The plan was not asked, so we assume a failure. A success then clears any that the plan has recorded.
        has_failed_before: true,
    };
    let mut usage = Usage::new(fleet, admission, Some(exit))?;
    usage.is_pinned = true;
    usage.is_for_paid_page = is_for_paid_page;
    Ok(Some(usage))
}

/// Finds the exit with this name, and the visit of its latest turn. An exit's name is the value of its first header.
fn find_latest_turn(table: &Table, exit_name: &str) -> Option<(Arc<Visit>, Arc<Exit>)> {
    let is_named = |exit: &&Arc<Exit>| {
        exit.headers
            .first()
            .is_some_and(|(_, own)| own == exit_name)
    };
    let exit = table.exits.values().find(is_named)?;
    let visit = exit.turns.lock().visit.clone()?;
    Some((visit, Arc::clone(exit)))
}
