//! Turns leases into rows of the dashboard, and groups those that wait by the kind of proxy that
//! they want.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use crawl_api::conditions::find;
use crawl_api::lease::{LeasePhase, ProxyLease};
use crawl_api::usage::{PoolLease, PoolUsage};
use kube::ResourceExt;
use serde::Serialize;
use serde_json::{Value, json};

use super::question::Question;
use super::source::Part;
use crate::finding::Scope;

/// A group of leases that wait for the same kind of proxy.
#[derive(Debug, Serialize)]
pub(super) struct Waiters {
    pub(super) why: Question,
    pub(super) leases: i32,
}

/// Groups the waiting leases by their question. The largest group comes first.
pub(super) fn waiters(pending: &[ProxyLease]) -> Vec<Waiters> {
    let mut groups = BTreeMap::new();
    for why in pending.iter().map(Question::of_lease) {
        let group = groups.entry(json!(why).to_string());
        group.or_insert(Waiters { why, leases: 0 }).leases += 1;
    }
    let mut groups: Vec<_> = groups.into_values().collect();
    groups.sort_by_key(|group| Reverse(group.leases));
    groups
}

/// Answers `api/leases`. `on_pools` has the leases that other namespaces hold on the proxies of
/// those that were read. It is `None` if `own` has all namespaces.
pub(super) fn render(own: &Part<ProxyLease>, on_pools: Option<&Part<PoolUsage>>) -> Value {
    let usages = on_pools.into_iter().flat_map(|part| &part.objects);
    let of_others = usages
        .filter_map(|usage| usage.status.as_ref()?.leases.as_ref())
        .flatten()
        .filter(|lease| !own.access.covers(&lease.namespace));
    let rows = own
        .objects
        .iter()
        .map(row)
        .chain(of_others.map(foreign_row));
    json!({
        "access": own.access,
        "accessToOthers": on_pools.map(|part| &part.access),
        "leases": rows.collect::<Vec<_>>(),
        "unreadable": own.unreadable,
    })
}

/// The row of a lease of which only the owner of its pool knows.
fn foreign_row(lease: &PoolLease) -> Value {
    let holder = lease.holder.clone().unwrap_or_default();
    let group = Scope::group_of(&lease.pool_namespace, lease.pool.as_deref());
    let why = Question::about(&group, lease.site.as_deref());
    json!({
        "namespace": lease.namespace,
        "name": lease.name,
        "phase": lease.phase,
        "pool": why.pool,
        "site": lease.site,
        "proxy": lease.proxy.as_ref().map(|name| format!("{}/{name}", group.namespace)),
        "exitIP": lease.exit_ip,
        "address": lease.proxy_host,
        "pod": holder.pod_name,
        "user": holder.username,
        "acquired": lease.acquired_at,
        "expires": lease.expires_at,
        "why": (lease.phase != LeasePhase::Bound).then_some(&why),
    })
}

pub(super) fn row(lease: &ProxyLease) -> Value {
    let status = lease.status.clone().unwrap_or_default();
    let holder = status.holder.unwrap_or_default();
    let why = Question::of_lease(lease);
    let not_bound = find(&status.conditions, "Bound").filter(|bound| bound.status != "True");
    json!({
        "namespace": why.namespace,
        "name": lease.name_any(),
        "phase": status.phase,
        "reason": not_bound.map(|condition| &condition.reason),
        "pool": why.pool,
        "site": why.site,
        "session": lease.spec.session,
        "proxy": status.proxy.map(|proxy| format!("{}/{}", proxy.namespace, proxy.name)),
        "exitIP": status.exit_ip,
        "address": status.endpoint.map(|endpoint| endpoint.host),
        "pod": holder.pod_name,
        "user": holder.username,
        "acquired": status.acquired_at.as_ref().or(lease.metadata.creation_timestamp.as_ref()),
        "expires": status.expires_at,
        "why": (status.phase != LeasePhase::Bound).then_some(&why),
    })
}
