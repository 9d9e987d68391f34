//! Finds out which other clients wait for a proxy, so that the plan ([`crate::plan`]) can release leases for them. That
//! concerns above all our *spare* leases, without which we can still serve all connections.
//!
//! The waiting leases of our own namespace are watched. Those of other namespaces show only as a number in the
//! `LeaseDemand` of a pool.

use std::collections::{BTreeMap, HashSet};
use std::convert::Infallible;
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use crawl_api::lease::{PoolRef, ProxyLease};
use crawl_api::lease_demand::LeaseDemand;
use futures::StreamExt;
use kube::runtime::watcher::{self, Event};
use kube::{Api, ResourceExt};
use runtime_kit::chain;
use runtime_kit::decode::identity;
use runtime_kit::watch::watch_decoded;

use super::shared::Fleet;
use crate::plan::Demand;

/// An annotation of each lease, with the ID of its forwarder. A forwarder gives up a busy lease only if the waiting lease
/// belongs to another forwarder, because a forwarder will give the slot back.
const FORWARDER: &str = "crawl.example.com/forwarder";
/// An annotation of a lease with a session, with the uid of the proxy that the session had before.
const SESSION_PROXY: &str = "crawl.example.com/session-proxy";
/// The longest random delay before a forwarder acts on a waiting lease, so that they do not all give way to it at once.
const MAX_DELAY_MILLIS: u64 = 400;
/// The time between two reads of a pool's demand.
const DEMAND_INTERVAL: Duration = Duration::from_secs(2);
/// The interval while nobody waits, and at least half of the pool is free.
const ROOMY_INTERVAL: Duration = Duration::from_secs(6);
const DEMAND_TIMEOUT: Duration = Duration::from_secs(10);
/// How often to try again if we may not read the demand of a pool.
const FORBIDDEN_INTERVAL: Duration = Duration::from_mins(5);

/// The annotations of a new lease, which other forwarders read while it waits.
pub(super) fn build_annotations(
    fleet: &Fleet,
    session_proxy: Option<String>,
) -> BTreeMap<String, String> {
    let own = [(FORWARDER.to_owned(), fleet.id.clone())];
    let session = session_proxy.map(|uid| (SESSION_PROXY.to_owned(), uid));
    own.into_iter().chain(session).collect()
}

/// Tells the plan about the waiting leases of our namespace, until the forwarder stops.
pub(super) async fn watch_waiting_leases(fleet: &Fleet) -> Infallible {
    let api = Api::namespaced(fleet.client.clone(), &fleet.settings.namespace);
    let config = watcher::Config::default().fields("status.phase=Pending");
    let mut events = watch_decoded::<ProxyLease>(api, &config, &["status"]);
    let mut listed = HashSet::new();
    while let Some(event) = events.next().await {
        match event {
            Ok(Event::Init) => listed.clear(),
            Ok(Event::InitApply(Ok(lease))) => {
                listed.insert(lease.name_any());
                add_waiter(fleet, lease);
            },
            Ok(Event::InitDone) => fleet.update(|table, _| {
                table
                    .state
                    .retain_other_waiters(|name| listed.contains(name));
            }),
            Ok(Event::Apply(Ok(lease))) => add_waiter(fleet, lease),
            Ok(Event::Delete(lease)) => fleet.update(|table, _| {
                let ended = identity(&lease).name.as_deref();
                table.state.retain_other_waiters(|name| Some(name) != ended);
            }),
            Err(watcher::Error::InitialListFailed(kube::Error::Api(status)))
                if status.code == 403 =>
            {
                let text = "cannot list the proxyleases of the namespace, so spare leases give way to other clients only \
                            slowly: ask for the role crawl-leaser";
                fleet.log.warn_once(text);
            },
            // The watch is tried again, and the renewals of our own leases already warn of an outage.
            Err(_) => fleet.leases.suspect_restore(),
            Ok(Event::InitApply(Err(_)) | Event::Apply(Err(_))) => {},
        }
    }
    std::future::pending().await
}

/// Tells the plan about a waiting lease, unless it is one of ours.
fn add_waiter(fleet: &Fleet, lease: ProxyLease) {
    let forwarder = lease.annotations().get(FORWARDER);
    if forwarder == Some(&fleet.id) {
        return;
    }
    let name = lease.name_any();
    let returns_slots = forwarder.is_some();
    let session_proxy = lease.annotations().get(SESSION_PROXY).cloned();
    let delay = Duration::from_millis(RandomState::new().hash_one(&name) % MAX_DELAY_MILLIS);
    fleet.update(|table, now| {
        let state = &mut table.state;
        state.add_other_waiter(name, lease.spec, returns_slots, session_proxy, now + delay);
    });
}

/// Tells the plan whether other namespaces wait for the pools in which we have spare leases, until the forwarder stops.
pub(super) async fn poll_demand(fleet: &Fleet) -> Infallible {
    // The pools for which other namespaces seem to wait, according to the latest round of reads.
    let mut contested_now = HashSet::new();
    // The pools that need not be read for a while, each with the end of that time.
    let mut paused: Vec<(PoolRef, Duration)> = Vec::new();
    loop {
        fleet.clock.sleep(DEMAND_INTERVAL).await;
        paused.retain(|(_, until)| fleet.clock.elapsed() < *until);
        let mut pools = fleet.table.lock().state.pools_to_observe();
        pools.retain(|pool| !paused.iter().any(|(paused_pool, _)| paused_pool == pool));
        let contested_before = std::mem::take(&mut contested_now);
        for pool in pools {
            let (mut demand, pause) = read_demand(fleet, &pool).await;
            paused.push((pool.clone(), fleet.clock.elapsed() + pause));
            if demand == Demand::TenantsWait {
                contested_now.insert(pool.clone());
                // The server's count and our watch are not from the same moment, so we believe only two reads in a row.
                if !contested_before.contains(&pool) {
                    demand = Demand::NobodyWaits;
                }
            }
            fleet.update(|table, now| table.state.record_demand(&pool, demand, now));
        }
    }
}

/// Returns whether other namespaces wait for a pool, and for how long the pool need not be read again.
async fn read_demand(fleet: &Fleet, pool: &PoolRef) -> (Demand, Duration) {
    let namespace = pool.namespace.as_ref().unwrap_or(&fleet.settings.namespace);
    let api = Api::<LeaseDemand>::namespaced(fleet.client.clone(), namespace);
    let known_before = fleet.table.lock().state.count_known_waiters(pool);
    let status = match tokio::time::timeout(DEMAND_TIMEOUT, api.get(&pool.name)).await {
        Ok(Ok(demand)) => demand.status.unwrap_or_default(),
        Ok(Err(error)) if matches!(&error, kube::Error::Api(status) if status.code == 403) => {
            fleet.log.warn_once(&format!(
                "cannot see who waits for pool {namespace}/{}, so spare leases are given back every few seconds. The role \
                 crawl-lease-viewer in that namespace avoids this: {}",
                pool.name,
                chain(&error)
            ));
            return (Demand::Hidden, FORBIDDEN_INTERVAL);
        },
        // Without the API, nobody could get the slot of a spare lease.
        Ok(Err(_)) | Err(_) => return (Demand::NobodyWaits, Duration::ZERO),
    };
    // Any waiting leases beyond those of our own namespace must belong to other namespaces.
    let known = known_before.max(fleet.table.lock().state.count_known_waiters(pool));
    if usize::try_from(status.waiting).is_ok_and(|waiting| waiting > known) {
        (Demand::TenantsWait, Duration::ZERO)
    } else if status.waiting == 0 && status.active <= status.capacity / 2 {
        (Demand::NobodyWaits, ROOMY_INTERVAL)
    } else {
        (Demand::NobodyWaits, Duration::ZERO)
    }
}
