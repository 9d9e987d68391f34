//! Computes how many proxies a pool needs for its leases. The child module `need` explains that number, and
//! `leases_served` why crawlers wait.
//!
//! The lease API counts the active, waiting and denied leases of each pool in a LeaseDemand object. An AutoScaler's metric of that
//! type turns these counts into a load, of which each proxy serves `targetPerReplica`.
//! In the names of the counts, a *target* is a site. `forScaling` has the counts without the leases that more proxies
//! would not help.
//!
//! The pool also grows to make up for a proxy that is out of service, but only if that one has worked before. A new instance fails
//! its probes until cloud-init has finished, so counting it would add a machine for each machine that was added.

mod leases_served;
mod need;

use crawl_api::lease::denial::{EndedBy, Reason, SURPLUS};
use crawl_api::lease_demand::LeaseDemandStatus;

pub(super) use self::leases_served::Growth;
use self::need::Need;
use super::metrics::Metric;

/// The names of those reasons for a proxy not being leasable that end with this event, such as a repair.
fn reasons_ended_by(event: EndedBy) -> impl Iterator<Item = &'static str> {
    Reason::ALL
        .iter()
        .filter_map(move |reason| (reason.ended_by() == event).then_some(reason.name()))
}

/// The counts of a pool's leases, with the settings that turn them into a load.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Demand {
    /// The pool, as `NAMESPACE/NAME`.
    pool: String,
    status: LeaseDemandStatus,
    /// Whether the pool also grows for leases that wait only because of cooldowns.
    count_cooldown: bool,
    target_per_replica: f64,
    /// How many leases a new member would accept. None if the AutoScaler scales another workload than this pool.
    leases_per_member: Option<u32>,
}

impl Demand {
    pub(super) fn new(status: LeaseDemandStatus, metric: Metric<'_>) -> Self {
        let scaler = metric.subject.scaler;
        let namespace = scaler.metadata.namespace.as_deref().unwrap_or_default();
        let workload = &scaler.spec.target_ref.name;
        let pool_name = metric.spec.pool_ref.as_ref().map(|pool| &pool.name);
        let scales_this_pool = pool_name == Some(workload);
        let leases_per_member = if scales_this_pool {
            metric.subject.target.leases_per_member
        } else {
            None
        };
        Self {
            pool: format!("{namespace}/{}", pool_name.unwrap_or(workload)),
            status,
            count_cooldown: metric.spec.count_cooldown.unwrap_or_default(),
            target_per_replica: metric.policy.target_per_replica,
            leases_per_member,
        }
    }

    /// The load for the engine: the number of proxies that the pool needs, times `targetPerReplica`.
    pub(super) fn load(&self) -> f64 {
        (self.usable_proxies_needed() + f64::from(self.substitutes())) * self.target_per_replica
    }

    /// The load that stands for one replica.
    pub(super) const fn load_per_replica(&self) -> f64 {
        self.target_per_replica
    }

    /// The number of leasable proxies that the pool needs. It is the highest of four needs: for all leases together, for the
    /// busiest site, for exits in cooldown, and for a lease that waits although those sums fit.
    fn usable_proxies_needed(&self) -> f64 {
        let needs = Need::ALL.map(|need| self.proxies_for(need));
        needs.into_iter().fold(0.0, f64::max)
    }

    fn proxies_for(&self, need: Need) -> f64 {
        match need {
            Need::AllLeases => self.proxies_for_leases(),
            Need::BusiestSite => self.proxies_for_busiest_site(),
            Need::Cooldowns => self.proxies_for_cooldowns().into(),
            Need::WaitingLease => self.proxies_for_waiting_lease().into(),
        }
    }

    /// The proxies for the site with the most leases, of which each exit takes only `maxLeasesPerTarget`.
    fn proxies_for_busiest_site(&self) -> f64 {
        let per_exit = self.status.max_leases_per_target.max(1);
        f64::from(self.leases_of_busiest_site()) / f64::from(per_exit)
    }

    fn leases_of_busiest_site(&self) -> i32 {
        let scaling = self.status.for_scaling;
        if self.count_cooldown {
            scaling.largest_target_wanted_with_cooldown
        } else {
            scaling.largest_target_wanted
        }
    }

    /// The proxies that serve all leases although some exits are in cooldown. It is 0 unless the pool grows for cooldowns.
    fn proxies_for_cooldowns(&self) -> i32 {
        if self.count_cooldown {
            self.status.proxies_wanted_with_cooldown.unwrap_or(0)
        } else {
            0
        }
    }

    /// One proxy more than are leasable if a lease waits for no other known cause, and otherwise 0.
    ///
    /// A lease can wait although the pool has enough slots, because all free slots are on exits that its site already uses.
    /// Leases are never moved to make room, so only one more proxy helps.
    fn proxies_for_waiting_lease(&self) -> i32 {
        let status = &self.status;
        let has_other_cause =
            status.duplicate_exits.is_some() || status.proxies_wanted_with_cooldown.is_some();
        let needs_another = status.for_scaling.waiting > 0 && self.can_grow() && !has_other_cause;
        if needs_another && status.leasable > 0 {
            status.leasable + 1
        } else {
            0
        }
    }

    /// The proxies for the leases of all sites together, with the spare slots that `targetPerReplica` asks for.
    fn proxies_for_leases(&self) -> f64 {
        let leases = f64::from(self.needed_leases());
        let with_spare_slots = leases / self.leases_per_proxy();
        let all_wait_at_site_limit = self.status.at_site_limit.is_some() && self.unserved() == 0;
        match self.leases_per_member {
            // The leases that wait at the limit of their site would take the spare slots of each new proxy. They would then
            // count as active, and the pool would grow again. So spare slots may keep the present proxies, but add none.
            Some(slots) if slots > 0 && all_wait_at_site_limit => {
                let without_spare_slots = leases / f64::from(slots);
                with_spare_slots.min(without_spare_slots.max(self.status.leasable.into()))
            },
            Some(_) | None => with_spare_slots,
        }
    }

    /// The leases that have a proxy, and those for which the pool grows.
    fn needed_leases(&self) -> i32 {
        // Extra leases are those that crawlers have taken beyond their need, because exits were free.
        let active = (self.status.active - self.status.extra.unwrap_or(0)).max(0);
        active.saturating_add(self.unserved())
    }

    /// Leases without a proxy for which the pool grows.
    fn unserved(&self) -> i32 {
        let scaling = self.status.for_scaling;
        let in_cooldown = if self.count_cooldown {
            scaling.denied_in_cooldown
        } else {
            0
        };
        scaling
            .waiting
            .saturating_add(scaling.denied)
            .saturating_add(in_cooldown)
    }

    /// `targetPerReplica`, or `maxLeases` if that is less.
    fn leases_per_proxy(&self) -> f64 {
        self.leases_per_member
            .filter(|leases| *leases > 0)
            .map_or(self.target_per_replica, |leases| {
                self.target_per_replica.min(leases.into())
            })
    }

    /// Whether raising the replicas adds proxies that accept leases.
    fn can_grow(&self) -> bool {
        self.leases_per_member.is_some_and(|leases| leases > 0)
    }

    /// The number of members that have worked before but accept no leases now. The pool gets a substitute for each.
    ///
    /// Members that have never worked do not count, because with a broken template each substitute would need another. Surplus
    /// members do not count either, or the pool would never shrink. A pool that no lease needs gets no substitutes, so that it can
    /// shrink to zero.
    fn substitutes(&self) -> i32 {
        if !self.can_grow() || self.usable_proxies_needed() <= 0.0 {
            return 0;
        }
        reasons_ended_by(EndedBy::Recovery)
            .filter(|reason| *reason != SURPLUS)
            .map(|reason| self.count_not_leasable(reason))
            .sum()
    }

    /// The number of members that accept no leases for this reason.
    fn count_not_leasable(&self, reason: &str) -> i32 {
        self.status.not_leasable.get(reason).copied().unwrap_or(0)
    }
}

#[cfg(test)]
#[path = "demand_tests.rs"]
mod tests;
