//! Makes the dashboard's cards that say why the crawlers of a pool get no proxy.
//!
//! The source is the pool's `LeaseDemand`, in which the server counts the pool's slots, and the
//! leases that are active, waiting or recently denied. [`capacity`] does the arithmetic.
//!
//! Leases that a larger pool would help are *unserved*, and [`Shortage`] names the one reason for
//! them. A pool can have three more cards: for leases that cooldowns hold back, for leases that no
//! proxy suits, and for sessions that wait for their own exit.

mod capacity;

use std::collections::BTreeMap;

use crawl_api::lease::denial::{BUDGET_SPENT, Reason};
use crawl_api::lease_demand::LeaseDemandStatus;
use runtime_kit::plural::count_with;

pub(super) use self::capacity::reserved_slots;
use self::capacity::{
    Limit, distinct_exits, exceeded_limit, needed_replicas, unserved, unusable_proxies_would_help,
    wanted_leases,
};
use super::causes::{Family, Link, Role};
use super::count;
use super::pools::PoolRow;
use super::problems::Problem;
use super::sites::SiteRow;
use super::source::Access;
use crate::finding::remedies::denial_remedy;
use crate::finding::{Level, Remedy};

/// Why the leases that wait or were denied have no proxy.
#[derive(Clone, Copy)]
enum Shortage {
    /// The pool would be large enough if all its proxies accepted leases.
    TooFewUsable(Limit),
    /// The pool needs more proxies.
    TooSmall(Limit),
    /// The leases count as waiting while the remaining exits are in use, but they would fit without
    /// the cooldowns.
    Cooldowns,
    /// The demand shows no reason, because slots are free.
    Unexplained,
}

/// Returns a problem for each reason why leases of this pool have no proxy. `scaler_access` says
/// whether the user may read AutoScalers, and so whether a pool that shows none really has none.
pub(super) fn problems(pool: &PoolRow, sites: &[SiteRow], scaler_access: &Access) -> Vec<Problem> {
    let Some(demand) = &pool.demand else {
        return Vec::new();
    };
    let mut found = Vec::new();
    let mut held_by_cooldowns = demand.for_scaling.denied_in_cooldown;
    match find_shortage(pool, demand) {
        Some(Shortage::TooFewUsable(limit)) => found.push(too_few_usable(pool, demand, limit)),
        Some(Shortage::TooSmall(limit)) => {
            found.push(too_small(pool, demand, limit, scaler_access));
        },
        Some(Shortage::Cooldowns) => held_by_cooldowns += unserved(demand),
        Some(Shortage::Unexplained) => found.push(despite_free_slots(pool, demand)),
        None => {},
    }
    found.extend(waiting_for_cooldowns(pool, held_by_cooldowns, sites));
    found.extend(fit_no_proxy(pool, demand));
    found.extend(no_suitable_proxy(
        pool,
        demand.need_own_exit,
        "A session with sessionPolicy Required or sessionWaits accepts only its own exit, which is full, unusable or gone.",
        "Wait for that exit, or use sessionPolicy Preferred without sessionWaits. More proxies would not help",
    ));
    found
        .into_iter()
        .map(|problem| problem.why(pool.why.clone()))
        .collect()
}

/// Decides why leases of the pool are unserved. Returns `None` if no crawler lacks a proxy.
fn find_shortage(pool: &PoolRow, demand: &LeaseDemandStatus) -> Option<Shortage> {
    // A crawler that has exits keeps a spare lease waiting for as long as it could be faster. That
    // is no shortage.
    if unserved(demand) <= demand.spare.unwrap_or(0) {
        return None;
    }
    if let Some(limit) = exceeded_limit(demand) {
        if unusable_proxies_would_help(demand) {
            return Some(Shortage::TooFewUsable(limit));
        }
        return Some(Shortage::TooSmall(limit));
    }
    // The leases would fit, so something keeps them from the free slots: cooldowns, or else the
    // slots that a shared pool reserves for other namespaces.
    if demand.proxies_wanted_with_cooldown.is_some() {
        return Some(Shortage::Cooldowns);
    }
    if pool.reserved > 0 {
        return Some(Shortage::TooSmall(Limit::Slots));
    }
    Some(Shortage::Unexplained)
}

/// The sentences that compare what crawlers want with a limit.
fn describe_limit(limit: Limit, demand: &LeaseDemandStatus) -> String {
    match limit {
        Limit::Slots => {
            let wanted = count(wanted_leases(demand), "lease");
            let slots = count(demand.capacity, "slot");
            let proxies = count(demand.leasable, "proxy");
            format!("Crawlers want {wanted}, and the pool has {slots} on {proxies}.")
        },
        Limit::LeasesPerSite => {
            let wanted = count(demand.for_scaling.largest_target_wanted, "lease");
            let exits = count(distinct_exits(demand), "exit IP");
            let per_exit = demand.max_leases_per_target;
            format!(
                "Crawlers want {wanted} for one site. The pool has {exits}, and maxLeasesPerTarget allows {per_exit} on each."
            )
        },
    }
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
fn too_few_usable(pool: &PoolRow, demand: &LeaseDemandStatus, limit: Limit) -> Problem {
    let title = title(pool, demand, "has too few usable proxies");
    let cause = format!(
        "Not usable: {}. {}",
        list(&demand.not_leasable),
        describe_limit(limit, demand)
    );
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

/// The problem of a pool that needs more proxies.
fn too_small(
    pool: &PoolRow,
    demand: &LeaseDemandStatus,
    limit: Limit,
    scaler_access: &Access,
) -> Problem {
    let mut sentences = vec![describe_limit(limit, demand)];
    if pool.reserved > 0 {
        let slots = count_with(pool.reserved, "free slot is", "free slots are");
        sentences.push(format!(
            "{slots} kept for other namespaces: in a shared pool, no namespace gets the last tenth once it has its fair share."
        ));
    }
    if !demand.not_leasable.is_empty() {
        sentences.push(format!("Not usable: {}.", list(&demand.not_leasable)));
    }
    sentences.extend(describe_scaler(pool, scaler_access));

    let cause = sentences.join(" ");
    let remedy = blocked_growth(pool).unwrap_or_else(|| growth_remedy(pool, demand));
    let problem =
        Problem::new(Level::Fail, title(pool, demand, "is too small"), cause).remedy(remedy);
    match &pool.scaler {
        Some(scaler) => problem.view("scalers", format!("{}/{}", pool.namespace, scaler.name)),
        None => problem.view("leases", full_name(pool)),
    }
}

/// Quotes what the pool's AutoScaler says about the shortage, or says that a pool which could have
/// an AutoScaler has none.
fn describe_scaler(pool: &PoolRow, scaler_access: &Access) -> Option<String> {
    if let Some(scaler) = &pool.scaler {
        let message = &scaler.unserved.as_ref()?.message;
        return Some(format!("AutoScaler {}: {message}.", scaler.name));
    }
    let is_listed = pool.members.as_ref().is_some_and(|members| members.listed);
    if is_listed || !scaler_access.covers(&pool.namespace) {
        return None;
    }
    Some("No AutoScaler scales this pool.".to_owned())
}

/// Says how to give the pool more proxies. That depends on what sets its size: an AutoScaler, a
/// list, or `replicas`.
fn growth_remedy(pool: &PoolRow, demand: &LeaseDemandStatus) -> Remedy {
    let PoolRow {
        namespace, name, ..
    } = pool;
    if let Some(scaler) = &pool.scaler {
        let is_at_maximum = pool
            .members
            .as_ref()
            .is_some_and(|members| i64::from(members.desired) >= i64::from(scaler.max));
        if is_at_maximum {
            return format!(
                "Raise maxReplicas of AutoScaler {}, which is {}",
                scaler.name, scaler.max
            )
            .into();
        }
        let command = format!("kubectl px autoscaler why {} -n {namespace}", scaler.name);
        return Remedy::run("See what the AutoScaler waits for", command);
    }
    let Some(members) = &pool.members else {
        return "Ask the owner of the pool for more proxies".into();
    };
    if members.listed {
        return "Add proxies to the list of the pool".into();
    }
    let replicas = needed_replicas(members, demand);
    let command = format!("kubectl scale proxypool {name} -n {namespace} --replicas {replicas}");
    Remedy::run("Add proxies", command)
}

/// The problem that cooldowns hold back this number of `leases`. It names the site with most exits
/// in cooldown.
fn waiting_for_cooldowns(pool: &PoolRow, leases: i32, sites: &[SiteRow]) -> Option<Problem> {
    if leases == 0 {
        return None;
    }
    let cooling_sites = sites.iter().filter(|site| {
        site.in_cooldown > 0
            && site.namespace == pool.namespace
            && site.pool.as_ref() == Some(&pool.name)
    });
    let worst = cooling_sites.min_by_key(|site| -site.in_cooldown);
    let name = full_name(pool);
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
    let title = format!(
        "Cooldowns in pool {name} hold back {}",
        count(leases, "lease")
    );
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
