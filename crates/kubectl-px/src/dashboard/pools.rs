//! Builds the dashboard's row for each pool: its members, its demand for leases, its cost, and its
//! AutoScaler.

use std::collections::BTreeMap;

use crawl_api::autoscale::conditions::LEASES_SERVED;
use crawl_api::conditions::{PROGRESSING, REASON_ROLLOUT_COMPLETE, find};
use crawl_api::lease_demand::LeaseDemandStatus;
use crawl_api::names::ANNOTATION_PLACEMENT_MACHINE_TYPE;
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::Phase;
use crawl_api::usage::{Money, day_of};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::{Resource, ResourceExt};
use serde::Serialize;

use super::cluster::Snapshot;
use super::key;
use super::leases::{Question, Waiters};
use super::proxies::ProxyRow;
use super::shortage::reserved_slots;
use super::sites::SiteRow;
use crate::doctor::{account_failure, check_leasing};
use crate::finding::{Level, Scope};
use crate::top::machines::MachineCost;
use crate::usage_rows::rows_since;

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct PoolRow {
    pub(super) namespace: String,
    pub(super) name: String,
    /// What the ProxyPool says, if the user may read it.
    pub(super) members: Option<Members>,
    pub(super) demand: Option<LeaseDemandStatus>,
    /// The free slots that waiting leases do not get, because they are kept for other namespaces.
    pub(super) reserved: i32,
    /// Whether the last dry run of a lease was granted, if that is known.
    grants: Option<bool>,
    pub(super) scaler: Option<Scaler>,
    /// The cost of today's traffic, as far as the user may read the usage.
    traffic_cost_today: f64,
    /// What the row's button "Why no proxy?" asks.
    pub(super) why: Question,
    /// Why the provider of a member creates no instances.
    #[serde(skip)]
    pub(super) account_failure: Option<String>,
}

impl PoolRow {
    pub(super) fn scope(&self) -> Scope {
        Scope::group_of(&self.namespace, Some(&self.name))
    }
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Members {
    ready: i32,
    pub(super) desired: i32,
    /// Whether the members come from a list of proxies, so that the pool cannot be scaled.
    #[serde(skip)]
    pub(super) listed: bool,
    machine_cost: Option<MachineCost>,
    /// How many members each zone has, without those that are surplus or being deleted.
    zones: BTreeMap<String, usize>,
    update: Option<Update>,
    /// Whether other namespaces may lease the members.
    #[serde(skip)]
    pub(super) is_shared: bool,
    /// The `maxLeases` of each member.
    #[serde(skip)]
    pub(super) slots_each: i32,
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
pub(super) struct Scaler {
    pub(super) name: String,
    min: u32,
    pub(super) max: u32,
    /// The condition LeasesServed, while it is False.
    #[serde(skip)]
    pub(super) unserved: Option<Condition>,
}

/// The namespace and the name of a pool.
type PoolKey = (String, String);

/// What the user could read about one pool. Either part is enough for a row.
#[derive(Default)]
struct Readable {
    members: Option<Members>,
    demand: Option<LeaseDemandStatus>,
}

pub(super) fn rows(
    snapshot: &Snapshot,
    proxies: &[ProxyRow],
    waiters: &[Waiters],
    sites: &[SiteRow],
) -> Vec<PoolRow> {
    let mut failures = account_failures(snapshot);
    let traffic_costs = traffic_costs_today(snapshot);
    let mut rows = Vec::new();
    for (pool_key, readable) in readable_pools(snapshot) {
        let account_failure = failures.remove(&pool_key);
        let (namespace, name) = pool_key;
        let Readable {
            members,
            mut demand,
        } = readable;
        let group = Scope::group_of(&namespace, Some(&name));
        let mut reserved = 0;
        if let Some(demand) = &mut demand {
            use_states_of_proxies(demand, &group, proxies);
            reserved = reserved_slots(members.as_ref(), demand);
        }
        let traffic_cost = traffic_costs.get(&group).copied();
        rows.push(PoolRow {
            traffic_cost_today: traffic_cost.unwrap_or_default().to_f64(),
            scaler: scaler(snapshot, &namespace, &name),
            why: question(&namespace, &name, waiters, sites),
            grants: grants(snapshot, &group),
            account_failure,
            reserved,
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
        readable.members = Some(members(pool, zones));
    }
    for demand in &snapshot.demands.objects {
        let readable = by_pool.entry(key(demand)).or_default();
        readable.demand.clone_from(&demand.status);
    }
    by_pool
}

/// For each pool with a member whose provider creates no instances, the reason for that.
fn account_failures(snapshot: &Snapshot) -> BTreeMap<PoolKey, String> {
    let mut failures = BTreeMap::new();
    for proxy in &snapshot.proxies.objects {
        if let Some(reason) = account_failure(proxy)
            && let Some(pool) = proxy.pool()
        {
            let (namespace, _) = key(proxy);
            failures.insert((namespace, pool.name.clone()), reason.to_owned());
        }
    }
    failures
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

/// Replaces the demand's counts of unusable proxies with the states that the view Proxies shows,
/// because the demand calls even a dead proxy Starting until a probe succeeds. Nothing changes if
/// the two lists were read at different times and their totals disagree.
fn use_states_of_proxies(demand: &mut LeaseDemandStatus, pool: &Scope, proxies: &[ProxyRow]) {
    let mut states = BTreeMap::new();
    for proxy in proxies {
        let is_member = proxy.namespace == pool.namespace && proxy.pool == pool.pool;
        if is_member && proxy.state != Phase::Ready.as_str() {
            *states.entry(proxy.state.clone()).or_default() += 1;
        }
    }
    if states.values().sum::<i32>() == demand.not_leasable.values().sum::<i32>() {
        demand.not_leasable = states;
    }
}

/// Whether the last dry run of a lease from this pool was granted, if that is known.
fn grants(snapshot: &Snapshot, pool: &Scope) -> Option<bool> {
    let outcome = snapshot
        .dry_runs
        .outcomes
        .iter()
        .find(|(group, _)| group == pool)?;
    let finding = check_leasing(std::slice::from_ref(outcome), &[]).pop()?;
    (!finding.is_unchecked()).then_some(finding.level == Level::Ok)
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

fn members(pool: &ProxyPool, zones: BTreeMap<String, usize>) -> Members {
    let status = if pool.has_status() {
        pool.status.as_ref()
    } else {
        None
    };
    Members {
        ready: status.map_or(0, |status| status.ready_replicas),
        desired: status.map_or_else(|| pool.replicas(), |status| status.desired_replicas),
        listed: pool.list_secret().is_some(),
        machine_cost: MachineCost::of(pool),
        zones,
        update: update(pool),
        is_shared: pool.allows_other_namespaces(),
        slots_each: pool.spec.template.spec.max_leases,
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
    let status = scaler.status.as_ref();
    let served = status.and_then(|status| find(&status.conditions, LEASES_SERVED));
    Some(Scaler {
        name: scaler.name_any(),
        min: scaler.spec.min_replicas,
        max: scaler.spec.max_replicas,
        unserved: served.filter(|served| served.status == "False").cloned(),
    })
}

/// Guesses what the pool's crawlers want: what its waiting leases ask for, or else a lease for its
/// first site, or else any lease.
fn question(namespace: &str, pool: &str, waiters: &[Waiters], sites: &[SiteRow]) -> Question {
    let wanted = waiters
        .iter()
        .map(|group| &group.why)
        .find(|why| why.pool() == Some((namespace, pool)));
    let site = sites
        .iter()
        .find(|site| site.namespace == namespace && site.pool.as_deref() == Some(pool));
    let guess = wanted.cloned().or_else(|| site.map(SiteRow::question));
    guess.unwrap_or_else(|| Question::about(namespace, Some(pool), None))
}
