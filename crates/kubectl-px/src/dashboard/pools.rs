//! Builds the dashboard's row for each pool: its members, its demand for leases, its cost, and its
//! AutoScaler.

use std::collections::BTreeMap;

use crawl_api::conditions::{PROGRESSING, REASON_ROLLOUT_COMPLETE};
use crawl_api::lease_demand::LeaseDemandStatus;
use crawl_api::names::ANNOTATION_PLACEMENT_MACHINE_TYPE;
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::Phase;
use crawl_api::usage::{Money, day_of};
use kube::{Resource, ResourceExt};
use serde::Serialize;

use super::cluster::Snapshot;
use super::leases::Waiters;
use super::proxies::ProxyRow;
use super::question::Question;
use super::{key, sites};
use crate::doctor::grants_leases;
use crate::finding::{Finding, Scope};
use crate::probe_cost::ProbeCost;
use crate::summary::SiteSummary;
use crate::top::machines::MachineCost;
use crate::usage_rows::rows_since;

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct PoolRow {
    namespace: String,
    name: String,
    /// What the ProxyPool says, if the user may read it.
    members: Option<Members>,
    pub(super) demand: Option<LeaseDemandStatus>,
    /// Whether the doctor's last dry run of a lease was granted, if that is known.
    grants: Option<bool>,
    scaler: Option<Scaler>,
    /// The cost of today's traffic, as far as the user may read the usage.
    traffic_cost_today: f64,
    /// Whether that has the traffic of all namespaces.
    has_all_traffic: bool,
    /// What the row's button "Why no proxy?" asks.
    pub(super) why: Question,
}

impl PoolRow {
    pub(super) fn scope(&self) -> Scope {
        Scope::group_of(&self.namespace, Some(&self.name))
    }
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Members {
    ready: i32,
    desired: i32,
    machine_cost: Option<MachineCost>,
    /// What the probes cost a day, if the pool's traffic has a price.
    probe_cost: Option<f64>,
    /// How many members each zone has, without those that are surplus or being deleted.
    zones: BTreeMap<String, usize>,
    update: Option<Update>,
}

/// A rolling update that is not complete.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Update {
    updated: i32,
    is_halted: bool,
    /// The message of the condition Progressing.
    message: String,
}

#[derive(Debug, Serialize)]
struct Scaler {
    name: String,
    min: u32,
    max: u32,
}

/// The namespace and the name of a pool.
type PoolKey = (String, String);

/// What the user could read about one pool. Either part is enough for a row.
#[derive(Default)]
struct Readable {
    members: Option<Members>,
    demand: Option<LeaseDemandStatus>,
}

/// `findings` are those of the doctor's dry runs.
pub(super) fn rows(
    snapshot: &Snapshot,
    proxies: &[ProxyRow],
    waiters: &[Waiters],
    crawls: &[SiteSummary],
    findings: &[Finding],
) -> Vec<PoolRow> {
    let traffic_costs = traffic_costs_today(snapshot);
    let mut unusable = unusable_states(proxies);
    let mut rows = Vec::new();
    for ((namespace, name), readable) in readable_pools(snapshot) {
        let Readable {
            members,
            mut demand,
        } = readable;
        let group = Scope::group_of(&namespace, Some(&name));
        // The demand calls even a dead proxy Starting until a probe succeeds, so the states of the
        // view Proxies are better. The totals differ if the lists were read at different times.
        if let Some(demand) = &mut demand
            && let Some(states) = unusable.remove(&group)
            && states.values().sum::<i32>() == demand.not_leasable.values().sum::<i32>()
        {
            demand.not_leasable = states;
        }
        let traffic_cost = traffic_costs.get(&group).copied();
        rows.push(PoolRow {
            traffic_cost_today: traffic_cost.unwrap_or_default().to_f64(),
            has_all_traffic: snapshot.today.covers_pools_of(&namespace),
            scaler: scaler(snapshot, &namespace, &name),
            why: question(snapshot, &group, waiters, crawls),
            grants: grants_leases(findings, &group),
            namespace,
            name,
            members,
            demand,
        });
    }
    rows
}

/// Joins each ProxyPool with its LeaseDemand.
fn readable_pools(snapshot: &Snapshot) -> BTreeMap<PoolKey, Readable> {
    let mut by_pool: BTreeMap<PoolKey, Readable> = BTreeMap::new();
    let mut zones_by_pool = members_by_zone(snapshot);
    for pool in &snapshot.pools.objects {
        let zones = zones_by_pool.remove(&key(pool)).unwrap_or_default();
        let readable = by_pool.entry(key(pool)).or_default();
        readable.members = Some(members(snapshot, pool, zones));
    }
    for demand in &snapshot.demands.objects {
        let readable = by_pool.entry(key(demand)).or_default();
        readable.demand.clone_from(&demand.status);
    }
    by_pool
}

fn traffic_costs_today(snapshot: &Snapshot) -> BTreeMap<Scope, Money> {
    let usage = &snapshot.today;
    let today = day_of(snapshot.now);
    let mut costs = BTreeMap::<_, Money>::new();
    for (_, row) in rows_since(&usage.leased.objects, usage.owned(), today) {
        let pool = Scope::group_of(&row.pool_namespace, row.pool.as_deref());
        let cost = costs.entry(pool).or_default();
        *cost = cost.saturating_add(row.total.cost);
    }
    costs
}

/// For each pool, counts the proxies that are not ready by their state.
fn unusable_states(proxies: &[ProxyRow]) -> BTreeMap<Scope, BTreeMap<String, i32>> {
    let mut pools = BTreeMap::<_, BTreeMap<_, _>>::new();
    for proxy in proxies {
        if proxy.state != Phase::Ready.as_str() {
            let states = pools.entry(proxy.group()).or_default();
            *states.entry(proxy.state.clone()).or_default() += 1;
        }
    }
    pools
}

/// Counts the members in each zone, by the namespace and the name of their pool. A zone is written
/// `PROVIDER/ZONE`, because two providers may use the same name. If a placement has named a machine
/// type, that follows in brackets, and counts separately.
fn members_by_zone(snapshot: &Snapshot) -> BTreeMap<PoolKey, BTreeMap<String, usize>> {
    let mut pools: BTreeMap<_, BTreeMap<_, _>> = BTreeMap::new();
    let proxies = snapshot.proxies.objects.iter();
    for proxy in
        proxies.filter(|proxy| !proxy.is_surplus() && proxy.metadata.deletion_timestamp.is_none())
    {
        if let (Some(pool), Some(provider), Some(zone)) =
            (proxy.pool(), &proxy.spec.provider, proxy.zone())
        {
            let (namespace, _) = key(proxy);
            let zones = pools.entry((namespace, pool.name.clone())).or_default();
            let place = match proxy.annotations().get(ANNOTATION_PLACEMENT_MACHINE_TYPE) {
                Some(machine_type) => format!("{provider}/{zone} ({machine_type})"),
                None => format!("{provider}/{zone}"),
            };
            *zones.entry(place).or_default() += 1;
        }
    }
    pools
}

/// The pool's rolling update, or `None` if there is none under way.
fn update(pool: &ProxyPool) -> Option<Update> {
    let progressing = pool
        .condition(PROGRESSING)
        .filter(|condition| condition.reason != REASON_ROLLOUT_COMPLETE)?;
    Some(Update {
        updated: pool.status.as_ref()?.updated_replicas,
        is_halted: progressing.status == "False",
        message: progressing.message.clone(),
    })
}

fn members(snapshot: &Snapshot, pool: &ProxyPool, zones: BTreeMap<String, usize>) -> Members {
    let status = if pool.has_status() {
        pool.status.as_ref()
    } else {
        None
    };
    let probes = ProbeCost::new(pool, &snapshot.proxies.objects, 0);
    Members {
        ready: status.map_or(0, |status| status.ready_replicas),
        desired: status.map_or_else(|| pool.replicas(), |status| status.desired_replicas),
        machine_cost: MachineCost::of(pool),
        probe_cost: probes.per_day().map(Money::to_f64),
        zones,
        update: update(pool),
    }
}

/// The AutoScaler of a pool. One with `dryRun` counts only if the pool has no other.
fn scaler(snapshot: &Snapshot, namespace: &str, pool: &str) -> Option<Scaler> {
    let scalers = snapshot.scalers.objects.iter().filter(|scaler| {
        let target = &scaler.spec.target_ref;
        scaler.metadata.namespace.as_deref() == Some(namespace)
            && target.kind == ProxyPool::kind(&())
            && target.name == pool
    });
    let scaler = scalers.min_by_key(|scaler| scaler.spec.dry_run)?;
    Some(Scaler {
        name: scaler.name_any(),
        min: scaler.spec.min_replicas,
        max: scaler.spec.max_replicas,
    })
}

/// Guesses what the pool's crawlers want: what its waiting leases ask for, or else a lease for its
/// worst crawl, or else any lease.
fn question(
    snapshot: &Snapshot,
    pool: &Scope,
    waiters: &[Waiters],
    crawls: &[SiteSummary],
) -> Question {
    let of_waiters = waiters.iter().map(|group| group.why.clone());
    let of_crawls = crawls
        .iter()
        .filter(|crawl| crawl.pool == pool.pool)
        .map(|crawl| sites::question(snapshot, crawl));
    of_waiters
        .chain(of_crawls)
        .find(|why| why.group() == *pool)
        .unwrap_or_else(|| Question::about(pool, None))
}
