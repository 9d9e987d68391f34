//! Makes the dashboard's cards that say why the crawlers of a pool get no proxy.
//!
//! The source is the pool's `LeaseDemand`, in which the server counts the pool's slots, and the
//! leases that are active, waiting or recently denied. A pool that several namespaces share keeps
//! the last tenth of its slots for those that have less than their fair share.

use std::collections::BTreeMap;

use crawl_api::lease::denial::{ABOVE_FAIR_SHARE, BUDGET_SPENT, Reason};
use crawl_api::lease_demand::LeaseDemandStatus;
use runtime_kit::plural::count_with;

use super::causes::{Family, Link, Role};
use super::count;
use super::pools::{Members, PoolRow};
use super::problems::Problem;
use super::sites::SiteRow;
use super::source::Access;
use crate::finding::remedies::denial_remedy;
use crate::finding::{Level, Remedy};

/// Returns a problem for each reason why leases of this pool have no proxy. `scalers` says whether
/// the user may read AutoScalers, and so whether a pool that shows none really has none.
pub(super) fn problems(pool: &PoolRow, sites: &[SiteRow], scalers: &Access) -> Vec<Problem> {
    let Some(demand) = &pool.demand else {
        return Vec::new();
    };
    let unserved = unserved(demand);
    let unusable: i32 = demand.not_leasable.values().sum();
    let mut held_by_cooldowns = demand.scaling().denied_in_cooldown;
    // First see whether the wanted leases exceed what the pool has now, with no additional proxies.
    let shortage = match reached_limit(demand, 0) {
        // A crawler that has exits keeps a spare lease waiting for as long as it could be faster.
        // That is no shortage.
        _ if unserved <= demand.spare.unwrap_or(0) => None,
        Some(limit) if unusable_proxies_would_help(demand, unusable) => {
            Some(too_few_usable(pool, demand, &limit))
        },
        Some(limit) => Some(too_small(pool, demand, limit, scalers)),
        // These leases count as waiting while the remaining exits are in use, but they would fit
        // without the cooldowns.
        None if demand.proxies_wanted_with_cooldown.is_some() => {
            held_by_cooldowns += unserved;
            None
        },
        None if pool.reserved > 0 => {
            let cause = describe_slots(demand);
            Some(too_small(pool, demand, cause, scalers))
        },
        None => Some(despite_free_slots(pool, demand)),
    };
    let found = [
        shortage,
        waiting_for_cooldowns(pool, held_by_cooldowns, sites),
        fit_no_proxy(pool, demand),
        no_suitable_proxy(
            pool,
            demand.need_own_exit,
            "A session with sessionPolicy Required or sessionWaits accepts only its own exit, which is full, unusable or gone.",
            "Wait for that exit, or use sessionPolicy Preferred without sessionWaits. More proxies would not help",
        ),
    ];
    found
        .into_iter()
        .flatten()
        .map(|problem| problem.why(pool.why.clone()))
        .collect()
}

/// Whether the shortage is due to the `unusable` proxies: the pool has no others, or it would be
/// large enough with them.
fn unusable_proxies_would_help(demand: &LeaseDemandStatus, unusable: i32) -> bool {
    unusable > 0 && (demand.leasable == 0 || reached_limit(demand, unusable).is_none())
}

/// The number of leases without a proxy that a larger pool would help.
fn unserved(demand: &LeaseDemandStatus) -> i32 {
    let scaling = demand.scaling();
    scaling.waiting + scaling.denied
}

fn full_name(pool: &PoolRow) -> String {
    format!("{}/{}", pool.namespace, pool.name)
}

/// Writes counts as a list, such as `2 Starting, 1 Unhealthy`.
fn list(numbers: &BTreeMap<String, i32>) -> String {
    let items = numbers
        .iter()
        .map(|(what, number)| format!("{number} {what}"));
    items.collect::<Vec<_>>().join(", ")
}

fn title(pool: &PoolRow, demand: &LeaseDemandStatus, state: &str) -> String {
    let leases = count(unserved(demand), "lease");
    format!("Pool {} {state}: no proxy for {leases}", full_name(pool))
}

/// The problem of a pool whose proxies would suffice if they all accepted leases.
fn too_few_usable(pool: &PoolRow, demand: &LeaseDemandStatus, limit: &str) -> Problem {
    let title = title(pool, demand, "has too few usable proxies");
    let cause = format!("Not usable: {}. {limit}", list(&demand.not_leasable));
    let remedy = blocked_growth(pool).unwrap_or_else(|| {
        let doctor = pool.scope().doctor_command();
        Remedy::run(
            "See which of them only need time, and why others accept no leases",
            doctor,
        )
    });
    Problem::new(Level::Fail, title, cause)
        .link(Link::new(
            Family::Proxies,
            Role::Summary,
            vec![pool.scope()],
        ))
        .remedy(remedy)
        .view("proxies", full_name(pool))
}

/// Returns the remedy for a pool whose cloud account creates no instances, if that is the case. It
/// replaces all other remedies.
fn blocked_growth(pool: &PoolRow) -> Option<Remedy> {
    let reason = pool.account_failure.as_ref()?;
    Some(format!(
        "Mend {reason} of the pool's provider first: until then no new proxy starts. Meanwhile, a higher maxLeases gives \
         the running ones more slots"
    ).into())
}

/// The problem of a pool in which leases have no proxy although slots are free.
fn despite_free_slots(pool: &PoolRow, demand: &LeaseDemandStatus) -> Problem {
    let cause = if demand.denial_reasons.is_empty() {
        "The free slots are on exits that their site already uses, or are kept for other namespaces.".to_owned()
    } else {
        format!("Recently denied: {}.", list(&demand.denial_reasons))
    };
    let problem = Problem::new(Level::Warn, title(pool, demand, "is not full"), cause);
    let most_frequent = demand
        .denial_reasons
        .iter()
        .max_by_key(|(_, leases)| **leases);
    match most_frequent.and_then(|(name, _)| Reason::named(name)) {
        Some(reason) => {
            let site = pool.why.spec.target.as_deref();
            problem.remedy(denial_remedy(reason, &pool.scope(), site))
        },
        None => problem.remedy("Add proxies, or raise maxLeasesPerTarget if the site allows it"),
    }
}

/// The problem of a pool that needs more proxies. The remedy depends on what sets its size: an
/// AutoScaler, a list, or `replicas`.
fn too_small(
    pool: &PoolRow,
    demand: &LeaseDemandStatus,
    mut cause: String,
    scalers: &Access,
) -> Problem {
    if pool.reserved > 0 {
        let slots = count_with(pool.reserved, "free slot is", "free slots are");
        let sentence = format!(
            " {slots} kept for other namespaces: in a shared pool, no namespace gets the last tenth once it has its fair share."
        );
        cause.push_str(&sentence);
    }
    if !demand.not_leasable.is_empty() {
        cause.extend([format!(" Not usable: {}.", list(&demand.not_leasable))]);
    }
    let remedy: Remedy = match (&pool.scaler, &pool.members) {
        (Some(scaler), _) => {
            if let Some(unserved) = &scaler.unserved {
                let message = &unserved.message;
                cause.extend([format!(" AutoScaler {}: {message}.", scaler.name)]);
            }
            match &pool.members {
                Some(members) if i64::from(members.desired) >= i64::from(scaler.max) => format!(
                    "Raise maxReplicas of AutoScaler {}, which is {}",
                    scaler.name, scaler.max
                )
                .into(),
                Some(_) | None => Remedy::run(
                    "See what the AutoScaler waits for",
                    format!(
                        "kubectl px autoscaler why {} -n {}",
                        scaler.name, pool.namespace
                    ),
                ),
            }
        },
        (None, Some(members)) if members.listed => "Add proxies to the list of the pool".into(),
        (None, members) => {
            if scalers.covers(&pool.namespace) {
                cause.push_str(" No AutoScaler scales this pool.");
            }
            let PoolRow {
                namespace, name, ..
            } = pool;
            match members {
                Some(members) => Remedy::run(
                    "Add proxies",
                    format!(
                        "kubectl scale proxypool {name} -n {namespace} --replicas {}",
                        needed_replicas(members, demand)
                    ),
                ),
                None => "Ask the owner of the pool for more proxies".into(),
            }
        },
    };
    let problem = Problem::new(Level::Fail, title(pool, demand, "is too small"), cause)
        .remedy(blocked_growth(pool).unwrap_or(remedy));
    match &pool.scaler {
        Some(scaler) => problem.view("scalers", format!("{}/{}", pool.namespace, scaler.name)),
        None => problem.view("leases", full_name(pool)),
    }
}

/// The number of free slots that a shared pool keeps from its waiting leases, for other namespaces.
/// The demand does not say why a lease waits. So this assumes that the reserve is the reason if
/// only the last tenth of the slots is free, and neither a site nor a cooldown is the limit.
pub(super) fn reserved_slots(members: Option<&Members>, demand: &LeaseDemandStatus) -> i32 {
    let free = demand.capacity - demand.active;
    let is_last_tenth = free > 0 && free <= div_ceil(demand.capacity, 10);
    let exits = demand.leasable - demand.duplicate_exits.unwrap_or_default();
    let slots_for_one_site = exits.saturating_mul(demand.max_leases_per_target);
    let is_site_full = demand.scaling().largest_target_wanted > slots_for_one_site
        && demand.active >= slots_for_one_site;
    let has_other_limit = demand.proxies_wanted_with_cooldown.is_some() || is_site_full;
    let is_reserve = demand.denial_reasons.contains_key(ABOVE_FAIR_SHARE)
        || (members.is_some_and(|members| members.is_shared) && !has_other_limit);
    if is_last_tenth && is_reserve && unserved(demand) > 0 {
        free
    } else {
        0
    }
}

/// The number of replicas with which all wanted leases get a proxy.
fn needed_replicas(members: &Members, demand: &LeaseDemandStatus) -> i32 {
    let mut slots = demand.active + unserved(demand);
    if members.is_shared {
        // Adding a ninth leaves a tenth of the result free for other namespaces.
        slots += div_ceil(slots, 9);
    }
    // The busiest site needs enough different exit IPs. Proxies that share an exit IP come on top.
    let distinct_exits = div_ceil(
        demand.scaling().largest_target_wanted,
        demand.max_leases_per_target,
    );
    let exits = distinct_exits + demand.duplicate_exits.unwrap_or_default();
    let unusable = (members.desired - demand.leasable).max(0);
    let usable = div_ceil(slots, members.slots_each).max(exits);
    // The unusable members stay in the pool, and the advice is always at least one member more.
    (usable + unusable).max(members.desired + 1)
}

fn div_ceil(number: i32, divisor: i32) -> i32 {
    let divisor = divisor.max(1);
    number.saturating_add(divisor - 1) / divisor
}

fn describe_slots(demand: &LeaseDemandStatus) -> String {
    let wanted = count(demand.active + unserved(demand), "lease");
    let slots = count(demand.capacity, "slot");
    let proxies = count(demand.leasable, "proxy");
    format!("Crawlers want {wanted}, and the pool has {slots} on {proxies}.")
}

/// Describes the limit that the wanted leases would exceed if the pool had `more` additional
/// leasable proxies. Returns `None` if they would all fit.
fn reached_limit(demand: &LeaseDemandStatus, more: i32) -> Option<String> {
    let wanted = demand.active + unserved(demand);
    let largest_target = demand.scaling().largest_target_wanted;
    let more_slots = (demand.capacity / demand.leasable.max(1)).saturating_mul(more);
    let exits = demand.leasable - demand.duplicate_exits.unwrap_or_default();
    let per_exit = demand.max_leases_per_target;
    if wanted > demand.capacity.saturating_add(more_slots) {
        Some(describe_slots(demand))
    } else if largest_target > (exits + more).saturating_mul(per_exit) {
        let wanted = count(largest_target, "lease");
        let exits = count(exits, "exit IP");
        Some(format!(
            "Crawlers want {wanted} for one site. The pool has {exits}, and maxLeasesPerTarget allows {per_exit} on each."
        ))
    } else {
        None
    }
}

/// The problem that cooldowns hold back this number of `leases`. It names the site with most exits
/// in cooldown.
fn waiting_for_cooldowns(pool: &PoolRow, leases: i32, sites: &[SiteRow]) -> Option<Problem> {
    if leases == 0 {
        return None;
    }
    let sites = sites.iter().filter(|site| {
        site.in_cooldown > 0
            && site.namespace == pool.namespace
            && site.pool.as_ref() == Some(&pool.name)
    });
    let worst = sites.min_by_key(|site| -site.in_cooldown);
    let name = full_name(pool);
    let leases = count(leases, "lease");
    let cause = match worst {
        Some(site) => format!(
            "In cooldown for {}: {} of {}.",
            site.site,
            site.in_cooldown,
            count(site.exits, "exit")
        ),
        None => {
            "Exits are in cooldown for their site, or are leased slowly after many bans.".to_owned()
        },
    };
    let title = format!("Cooldowns in pool {name} hold back {leases}");
    let site = worst.and_then(|site| site.question().spec.target);
    let remedy = denial_remedy(Reason::InCooldown, &pool.scope(), site.as_deref());
    let problem = Problem::new(Level::Warn, title, cause)
        .remedy(remedy)
        .link(Link::new(
            Family::Cooldowns,
            Role::Summary,
            vec![pool.scope()],
        ))
        .view("sites", name);
    Some(problem)
}

/// The problem of leases that no proxy of the pool suits. The demand counts leases with a spent
/// budget among these. It names that reason only for leases that were denied, so the general text
/// mentions the budget too.
fn fit_no_proxy(pool: &PoolRow, demand: &LeaseDemandStatus) -> Option<Problem> {
    let problem = match demand.denial_reasons.get(BUDGET_SPENT) {
        Some(leases) => {
            let title = format!(
                "The daily budget of pool {} holds back {}",
                full_name(pool),
                count(leases, "lease")
            );
            let cause = "Their namespace has spent the pool's budgetPerDay.";
            Problem::new(Level::Warn, title, cause).remedy(denial_remedy(
                Reason::BudgetSpent,
                &pool.scope(),
                None,
            ))
        },
        None => no_suitable_proxy(
            pool,
            demand.fit_no_proxy,
            "No proxy allows the site, has one of the schemes, or can keep the exit of a session. A forbidden site and a spent budget have this effect, too.",
            "Correct the lease, the ProxySite, or allowedTargets, deniedTargets and budgetPerDay of the pool. More proxies would not help",
        )?,
    };
    Some(problem.link(Link::new(Family::Budget, Role::Summary, vec![pool.scope()])))
}

/// The problem that no proxy of the pool suits this number of `leases`, or `None` if there are no
/// such leases.
fn no_suitable_proxy(
    pool: &PoolRow,
    leases: Option<i32>,
    cause: &str,
    remedy: &str,
) -> Option<Problem> {
    let leases = count(leases.filter(|leases| *leases > 0)?, "lease");
    let title = format!(
        "Pool {} has no suitable proxy for {leases}",
        full_name(pool)
    );
    let problem = Problem::new(Level::Warn, title, cause).remedy(remedy);
    Some(problem.view("leases", full_name(pool)))
}
