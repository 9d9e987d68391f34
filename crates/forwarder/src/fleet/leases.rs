//! Creates the leases that the plan asks for, and tells the plan what becomes of them.
//!
//! The *plan* ([`crate::plan`]) decides about leases without I/O. A *request* is its attempt to get one lease. A `Grant` is
//! the proxy that a lease has got, and its *binding* tells it from the other grants of the same lease. An `Exit` is what
//! the connections through one grant share.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use crawl_api::lease_report::{Failure, FailureOwner};
use crawl_api::target;
use jiff::Timestamp;
use lease_client::{AfterReport, Grant, HeldLease, LeaseReportSpec, LeaseState, ProxyLeaseSpec};
use tokio_util::task::AbortOnDropHandle;

use super::cooldowns::Cooldown;
use super::exit::Exit;
use super::limits::fetch_limits_if_unknown;
use super::shared::{Fleet, Table};
use super::waiters::build_annotations;
use crate::plan::{ExitIdentity, ExitStatus, LeaseId, LeaseOrder, RequestId, SiteCooldown};
use crate::refusal::{ForwarderRefusal, RefusalKind};

/// How long open tunnels may go on after their lease has given up the exit.
const GRACE: Duration = Duration::from_secs(30);
/// The most periods of [`GRACE`] that a download gets while it still receives bytes.
const GRACES_OF_DOWNLOAD: usize = 20;
/// The number of times that a new lease asks for another proxy if it gets one that has failed.
const MAX_REPLACEMENTS: usize = 3;
/// The longest wait for each of those proxies.
const REPLACE_TIMEOUT: Duration = Duration::from_secs(2);
/// The delay after a lease has waited in the server's queue in vain, before the plan may create the next one.
const QUEUE_PAUSE: Duration = Duration::from_millis(250);

/// A guard that releases a lease when it is dropped, unless an [`Exit`] has taken the lease over. Dropping the `Arc` would
/// not be enough, because the lease's previous exit may still hold another one.
struct Unclaimed(Option<Arc<HeldLease>>);

impl Drop for Unclaimed {
    fn drop(&mut self) {
        if let Some(lease) = &self.0 {
            lease.start_release();
        }
    }
}

/// Starts the task that creates a lease for a request.
pub(super) fn start_create(
    fleet: &Arc<Fleet>,
    table: &mut Table,
    id: RequestId,
    order: LeaseOrder,
) {
    let fleet = Arc::clone(fleet);
    let task = tokio::spawn(async move {
        let limits = Box::pin(fetch_limits_if_unknown(
            &fleet,
            order.spec.pool_ref.as_ref(),
        ));
        let (created, ()) = tokio::join!(Box::pin(create(&fleet, &order)), limits);
        match created {
            Ok((lease, grant)) => {
                let lease = Unclaimed(Some(Arc::new(lease)));
                add_exit(&fleet, id, lease, order.spec, grant).await;
            },
            Err(refusal) => {
                if order.spec.wait_seconds > 0 {
                    fleet.clock.sleep(QUEUE_PAUSE).await;
                }
                fleet.update(|table, now| {
                    table.requests.remove(&id);
                    table.state.record_refusal(id, refusal, now);
                });
            },
        }
    });
    table.requests.insert(id, AbortOnDropHandle::new(task));
}

/// Creates a lease, and waits until it has a proxy. If that proxy has just failed, the lease asks for another one.
async fn create(
    fleet: &Fleet,
    order: &LeaseOrder,
) -> Result<(HeldLease, Arc<Grant>), ForwarderRefusal> {
    // The denial of a real create would count as demand and make the pool grow. That of a dry run does not.
    if order.is_spare {
        fleet.leases.dry_run(&order.spec).await?;
    }
    let annotations = build_annotations(fleet, order.session_proxy.clone());
    let lease = fleet
        .leases
        .hold_annotated(&order.spec, annotations)
        .await?;
    let mut grant = lease.proxy().await?;
    for _ in 0..MAX_REPLACEMENTS {
        if !order.unwanted_proxies.contains(&grant.proxy.uid) {
            break;
        }
        let mut spec = match &order.spec.target {
            Some(host) => {
                let answer = "another connection through this proxy has just failed";
                failure_report(Failure::new(FailureOwner::Proxy, host, answer))
            },
            None => LeaseReportSpec::default(),
        };
        spec.then = Some(AfterReport::Replace);
        lease.report(&grant, spec).await?;
        let Ok(other) = tokio::time::timeout(REPLACE_TIMEOUT, lease.proxy()).await else {
            let name = &grant.proxy.name;
            let text = format!("proxy {name} does not answer, and no other is free");
            return Err(RefusalKind::ProxyUnreachable.because(text));
        };
        grant = other?;
    }
    Ok((lease, grant))
}

/// Builds the report of a failure. It counts as no request, and starts neither a pause nor a cooldown.
pub(super) fn failure_report(failure: Failure) -> LeaseReportSpec {
    LeaseReportSpec {
        failure: Some(failure),
        in_traffic: Some(true),
        ..LeaseReportSpec::default()
    }
}

/// Hands a lease that has got a proxy to the plan.
async fn add_exit(
    fleet: &Arc<Fleet>,
    request: RequestId,
    mut unclaimed: Unclaimed,
    spec: ProxyLeaseSpec,
    grant: Arc<Grant>,
) {
    fleet.cooldowns.follow(&grant).await;
    let site = spec.target.as_deref().map(target::domain_of);
    let known = fleet.cooldowns.of(&grant, fleet.clock.now());
    // The server has just checked the cooldowns for the target. If we still know one, our watch is behind.
    let (outdated, cooldowns): (Vec<_>, Vec<_>) = known
        .into_iter()
        .partition(|cooldown| cooldown.covers(site));
    let is_draining = false;
    let status = build_status(fleet, &grant, is_draining, &cooldowns);
    let identity = Arc::new(ExitIdentity {
        lease: grant.lease.clone(),
        binding: grant.binding.clone(),
        proxy: grant.proxy.clone(),
        ip: grant.exit_ip.clone(),
    });
    fleet.update(|table, now| {
        table.requests.remove(&request);
        let state = &mut table.state;
        let granted = state.record_grant(request, Arc::clone(&identity), status, now);
        if let Some(id) = granted
            && let Some(lease) = unclaimed.0.take()
        {
            state.update_pace(id, grant.pacer().and_then(|pacer| pacer.outlook()));
            let exit = Arc::new(Exit::new(lease, spec, grant, &identity));
            if let Some(sites) = state.limited_sites(exit.spec.pool_ref.as_ref()) {
                exit.set_limited_sites(sites);
            }
            table.exits.insert(id, Arc::clone(&exit));
            tokio::spawn(follow(Arc::clone(fleet), id, exit, outdated));
        }
    });
}

/// Converts a time of the wall clock to one of the monotonic clock.
pub(super) fn to_monotonic(fleet: &Fleet, time: Timestamp) -> Duration {
    let time_left = Duration::try_from(time.duration_since(fleet.clock.now()));
    fleet.clock.elapsed() + time_left.unwrap_or_default()
}

/// Describes the proxy of a lease for the plan.
fn build_status(
    fleet: &Fleet,
    grant: &Arc<Grant>,
    is_draining: bool,
    cooldowns: &[Cooldown],
) -> ExitStatus {
    let cooldowns = cooldowns.iter().map(|cooldown| SiteCooldown {
        site: cooldown.site.clone(),
        until: to_monotonic(fleet, cooldown.until),
    });
    let lists = Arc::clone(grant);
    ExitStatus {
        scheme: grant.endpoint.scheme,
        allows: Arc::new(move |host| lists.allows(host)),
        is_draining,
        can_rotate: grant.can_rotate,
        is_on_trial: grant.is_on_trial,
        cooldowns: cooldowns.collect(),
    }
}

/// Keeps an exit and its lease in the plan up to date, and closes its tunnels in the end. It ignores the cooldowns in
/// `outdated`, which have ended although our watch still shows them.
async fn follow(fleet: Arc<Fleet>, id: LeaseId, exit: Arc<Exit>, outdated: Vec<Cooldown>) {
    let binding = exit.grant().binding.clone();
    let mut states = exit.lease.watch();
    let mut changes = fleet.cooldowns.changes();
    let mut published = None;
    let mut paces = pin!(follow_pace(&fleet, id, &exit));
    loop {
        let state = states.borrow_and_update().clone();
        let Some(grant) = state.grant().filter(|grant| grant.binding == binding) else {
            if matches!(state, LeaseState::Lost(_)) {
                record_loss(&fleet, id, &exit);
            } else {
                await_replacement(&fleet, id);
            }
            break;
        };
        let mut cooldowns = fleet.cooldowns.of(grant, fleet.clock.now());
        cooldowns.retain(|cooldown| !outdated.contains(cooldown));
        let next_end = cooldowns
            .iter()
            .map(|cooldown| cooldown.until)
            .min()
            .map(|end| to_monotonic(&fleet, end));
        let latest = Some((state.clone(), cooldowns.clone()));
        if published != latest {
            published = latest;
            let is_draining = matches!(state, LeaseState::Draining(_));
            let status = build_status(&fleet, grant, is_draining, &cooldowns);
            // The plan comes first, because the connections that the exit wakes ask it for another lease.
            fleet.update(|table, _| table.state.update_status(id, status));
            exit.update(grant, is_draining, &cooldowns);
        }
        let until_next_end = next_end.map(|end| end.saturating_sub(fleet.clock.elapsed()));
        tokio::select! {
            () = exit.gone() => break,
            never = &mut paces => match never {},
            _ = states.changed() => {},
            _ = changes.changed() => {},
            () = fleet.clock.sleep(until_next_end.unwrap_or_default()), if next_end.is_some() => {},
        }
    }
    // The exit is gone, and gets no new connections.
    wait_for_downloads(&fleet, &exit).await;
    exit.close_tunnels(None);
    fleet.table.lock().exits.remove(&id);
}

/// Gives the open tunnels of an exit time to finish, and more while a download still receives bytes.
async fn wait_for_downloads(fleet: &Fleet, exit: &Exit) {
    for _ in 0..GRACES_OF_DOWNLOAD {
        fleet.clock.sleep(GRACE).await;
        let has_received = std::mem::take(&mut exit.turns.lock().is_receiving);
        if !has_received {
            break;
        }
    }
}

/// Tells the plan that the server has ended a lease, and closes its tunnels, unless the plan has given it up already.
fn record_loss(fleet: &Fleet, id: LeaseId, exit: &Exit) {
    let is_news = exit.set_gone();
    if is_news {
        fleet.update(|table, _| table.state.record_loss(id));
        // Nobody has taken away a lease that a restore has lost, so its tunnels get their time to finish.
        if !exit.lease.has_vanished() {
            exit.close_tunnels(None);
        }
        exit.lease.start_release();
    }
}

/// Tells the plan about each new pace and each pause of an exit.
async fn follow_pace(fleet: &Fleet, id: LeaseId, exit: &Exit) -> Infallible {
    if let Some(pacer) = &exit.pacer {
        let mut changes = pacer.changes();
        changes.mark_changed();
        while changes.changed().await.is_ok() {
            fleet.publish_pace(id, pacer);
        }
    }
    std::future::pending().await
}

/// Waits in a new task for the next proxy of a lease that has given up its exit with `Replace`, and hands that to the plan.
pub(super) fn await_replacement(fleet: &Arc<Fleet>, id: LeaseId) {
    fleet.update(|table, now| {
        let Some(exit) = table.exits.get(&id) else {
            return;
        };
        let is_news = exit.set_gone();
        if !is_news {
            return;
        }
        // A browser would send its next turn through a tunnel on the old exit.
        let visit = exit.turns.lock().visit.clone();
        if let Some(visit) = visit
            && exit.spec.session.is_some()
        {
            exit.close_tunnels(Some(&visit.to.domain));
        }
        // The guard comes first, so that the lease is released if the plan no longer wants it.
        let unclaimed = Unclaimed(Some(Arc::clone(&exit.lease)));
        let Some(request) = table.state.record_replacement(id, exit.spec.clone(), now) else {
            return;
        };
        let fleet = Arc::clone(fleet);
        let exit = Arc::clone(exit);
        let task = tokio::spawn(async move {
            match next_grant(&exit).await {
                Ok(grant) => add_exit(&fleet, request, unclaimed, exit.spec.clone(), grant).await,
                Err(refusal) => {
                    fleet.update(|table, now| table.state.record_refusal(request, refusal, now));
                },
            }
        });
        table.requests.insert(request, AbortOnDropHandle::new(task));
    });
}

/// Waits until the lease of an exit has another proxy.
async fn next_grant(exit: &Exit) -> Result<Arc<Grant>, ForwarderRefusal> {
    let old = exit.grant();
    let mut states = exit.lease.watch();
    let has_left = |state: &LeaseState| {
        state
            .grant()
            .is_none_or(|grant| grant.binding != old.binding)
    };
    drop(states.wait_for(has_left).await);
    Ok(exit.lease.proxy().await?)
}
