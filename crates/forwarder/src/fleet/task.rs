//! The task that runs the plan whenever something has happened.
//!
//! The *plan* ([`crate::plan`]) decides about leases without I/O, and returns *effects*, such as a lease to create or a
//! connection to serve. This module carries them out.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use crawl_api::rotation::RotationOutcome;
use tokio::sync::Notify;

use super::exit::Exit;
use super::leases::start_create;
use super::limits::poll_limits;
use super::shared::{Fleet, Reply, Table};
use super::waiters::{poll_demand, watch_waiting_leases};
use crate::plan::{ConnectionId, Effect, Offer};
use crate::refusal::ForwarderRefusal;

/// The longest time between two runs of the plan while somebody waits. It runs without an event too, because its
/// decisions depend on the time.
const BUSY_TICK: Duration = Duration::from_millis(50);
/// The longest time between two runs while nobody waits.
const IDLE_TICK: Duration = Duration::from_millis(500);

/// Runs the plan, and the watches and polls that inform it, until the forwarder stops.
pub(crate) async fn run(fleet: Arc<Fleet>) -> Infallible {
    let has_lease = Notify::new();
    // The watch starts only with the first lease, because until then the forwarder has no slot to give to anybody.
    let watch = async {
        has_lease.notified().await;
        Box::pin(watch_waiting_leases(&fleet)).await
    };
    tokio::select! {
        never = run_plan(&fleet, &has_lease) => never,
        never = watch => never,
        never = Box::pin(poll_limits(&fleet)) => never,
        never = Box::pin(poll_demand(&fleet)) => never,
    }
}

/// Runs the plan after each event and each tick. It notifies `has_lease` while the forwarder holds a lease.
async fn run_plan(fleet: &Arc<Fleet>, has_lease: &Notify) -> Infallible {
    loop {
        let tick = {
            let table = &mut *fleet.table.lock();
            let now = fleet.clock.elapsed();
            for (id, exit) in &table.exits {
                table.state.update_contact(*id, exit.lease.is_in_contact());
                let has_download = exit.downloads.lock().is_running(now);
                table.state.update_download(*id, has_download, now);
            }
            for effect in table.state.settle(now) {
                carry_out(fleet, table, effect, now);
            }
            let state = &table.state;
            fleet
                .monitor
                .set_gauges(state.held_leases(), state.waiting_connections());
            if state.held_leases() > 0 {
                has_lease.notify_one();
            }
            if state.has_waiters() {
                BUSY_TICK
            } else {
                IDLE_TICK
            }
        };
        tokio::select! {
            () = fleet.wake.notified() => {},
            () = fleet.clock.sleep(tick) => {},
        }
    }
}

fn carry_out(fleet: &Arc<Fleet>, table: &mut Table, effect: Effect, now: Duration) {
    match effect {
        Effect::Serve(connection, admission) => reply(table, connection, Ok(admission), now),
        Effect::Refuse(connection, refusal) => reply(table, connection, Err(refusal), now),
        Effect::Create(request, order) => start_create(fleet, table, request, *order),
        Effect::Check(waiter, spec) => {
            let fleet = Arc::clone(fleet);
            tokio::spawn(async move {
                let refusal = fleet
                    .leases
                    .dry_run(&spec)
                    .await
                    .err()
                    .map(ForwarderRefusal::from);
                fleet.update(|table, now| table.state.record_check(&waiter, refusal, now));
            });
        },
        Effect::Offer(offer) => {
            if let Some(exit) = table.exits.get(&offer.lease) {
                tokio::spawn(send_offer(Arc::clone(fleet), Arc::clone(exit), offer));
            }
        },
        Effect::Cancel(request) => drop(table.requests.remove(&request)),
        Effect::Release { lease, gives_way } => {
            if let Some(exit) = table.exits.get(&lease) {
                exit.set_gone();
                exit.lease.start_release();
            }
            if gives_way {
                fleet.monitor.count_lease_given_way();
            }
        },
    }
}

/// Offers the exit of a lease to the server, which may exchange it or give it to a waiting lease. If the lease leaves its
/// exit, the task that follows the lease tells the plan.
async fn send_offer(fleet: Arc<Fleet>, exit: Arc<Exit>, offer: Offer) {
    let lease = &exit.lease;
    let grant = exit.grant();
    let answer = if offer.is_dry_run {
        lease.preview_offer(&grant, offer.request).await
    } else {
        lease.offer_exit(&grant, offer.request).await
    };
    // After an error the lease keeps its exit. Its renewals warn of an outage.
    let answer = answer.as_ref().ok();
    if !offer.is_dry_run && answer.is_some_and(|it| it.outcome == RotationOutcome::GaveWay) {
        fleet.monitor.count_lease_given_way();
    }
    fleet.update(|table, now| table.state.record_answer(offer, answer, now));
}

/// Answers a waiting connection. If its client has gone meanwhile, the lease that it has got is no longer busy.
fn reply(table: &mut Table, connection: ConnectionId, reply: Reply, now: Duration) {
    let unsent = match table.replies.remove(&connection) {
        Some(sender) => sender.send(reply).err(),
        None => Some(reply),
    };
    if let Some(Ok(admission)) = unsent {
        table.state.end_connection(&admission.visit, now);
    }
}
