//! Computes how many proxies a pool needs for its leases, and explains why crawlers wait.
//!
//! The lease API counts the active, waiting and denied leases of each pool in a LeaseDemand object. An AutoScaler's metric of that
//! type turns these counts into a load, of which each proxy serves `targetPerReplica`.
//! In the names of the counts, a *target* is a site.
//!
//! The pool also grows to make up for a proxy that is out of service, but only if that one has worked before. A new instance fails
//! its probes until cloud-init has finished, so counting it would add a machine for each machine that was added.

use crawl_api::autoscale::conditions as c;
use crawl_api::conditions::ConditionUpdate;
use crawl_api::lease::denial::{EndedBy, Reason, SURPLUS};
use crawl_api::lease_demand::{DELETING, LeaseDemandStatus, STARTING};
use runtime_kit::plural::{count, count_with};
use runtime_kit::shell;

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

/// What the AutoScaler does about the demand.
#[derive(Clone, Copy, Debug)]
pub(super) enum Growth<'a> {
    /// It raises the replicas.
    Adding,
    /// It needs more replicas than it sets, with this reason and message.
    Blocked(&'a str, &'a str),
    /// These replicas are enough.
    Reached(u32),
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

    /// The value of the metric: the number of proxies that the pool needs, times `targetPerReplica`.
    pub(super) fn load(&self) -> f64 {
        let usable = self.usable_proxies_needed();
        let substitutes = if usable > 0.0 {
            self.members_to_make_up_for()
        } else {
            0
        };
        (usable + f64::from(substitutes)) * self.target_per_replica
    }

    /// The number of leasable proxies that the pool needs. It is the highest of four needs: for all leases together, for the
    /// busiest site, for exits in cooldown, and for a lease that waits although those sums fit.
    fn usable_proxies_needed(&self) -> f64 {
        self.proxies_for_leases()
            .max(self.proxies_for_busiest_site())
            .max(self.proxies_for_cooldowns().into())
            .max(self.proxies_for_waiting_lease().into())
    }

    /// The proxies for the site with the most leases, of which each exit takes only `maxLeasesPerTarget`.
    fn proxies_for_busiest_site(&self) -> f64 {
        let scaling = self.status.scaling();
        let leases = if self.count_cooldown {
            scaling.largest_target_wanted_with_cooldown
        } else {
            scaling.largest_target_wanted
        };
        f64::from(leases) / f64::from(self.status.max_leases_per_target.max(1))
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
        let needs_another = status.scaling().waiting > 0 && self.can_grow() && !has_other_cause;
        if needs_another && status.leasable > 0 {
            status.leasable + 1
        } else {
            0
        }
    }

    /// The proxies for the leases of all sites together, with the spare slots that `targetPerReplica` asks for.
    fn proxies_for_leases(&self) -> f64 {
        // Extra leases are those that crawlers have taken beyond their need, because exits were free.
        let needed = (self.status.active - self.status.extra.unwrap_or(0)).max(0);
        let leases = f64::from(needed) + f64::from(self.unserved());
        let with_spare_slots = leases / self.leases_per_proxy();
        let all_wait_at_site_limit = self.status.at_site_limit.is_some() && self.unserved() == 0;
        match self.leases_per_member {
            // The leases that wait at the limit of their site would take the spare slots of each new proxy. They would then
            // count as active, and the pool would grow again.
            Some(slots) if slots > 0 && all_wait_at_site_limit => {
                let without_spare_slots = leases / f64::from(slots);
                with_spare_slots.min(without_spare_slots.max(self.status.leasable.into()))
            },
            Some(_) | None => with_spare_slots,
        }
    }

    /// Leases without a proxy for which the pool grows.
    fn unserved(&self) -> i32 {
        let scaling = self.status.scaling();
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
    /// members do not count either, or the pool would never shrink.
    fn members_to_make_up_for(&self) -> i32 {
        if !self.can_grow() {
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

    /// Builds the condition `LeasesServed`, which says whether crawlers wait, and why.
    pub(super) fn leases_served(&self, growth: Growth<'_>) -> ConditionUpdate {
        let cause = self.find_cause(growth);
        let mut parts: Vec<_> = cause.iter().map(|(_, message)| message.clone()).collect();
        if self.members_to_make_up_for() > 0 {
            parts.push(format!(
                "the value includes {} for those that are cordoned, drained or unhealthy",
                count(self.members_to_make_up_for(), "proxy")
            ));
        }
        if self.leases_per_proxy() < self.target_per_replica {
            parts.push(format!(
                "maxLeases of the pool ({}) counts instead of the higher targetPerReplica",
                self.leases_per_proxy()
            ));
        }
        let reason = cause
            .as_ref()
            .map_or(c::REASON_NO_LEASE_WAITS, |(reason, _)| reason);
        ConditionUpdate::new(c::LEASES_SERVED, cause.is_none(), reason, parts.join("; "))
    }

    /// The reason and the message for the leases that have no proxy, or None if all have one.
    fn find_cause<'a>(&self, growth: Growth<'a>) -> Option<(&'a str, String)> {
        let status = &self.status;
        let in_cooldown = status.scaling().denied_in_cooldown;
        let (leases, reason, cause) = if self.unserved() > 0 {
            let (reason, cause) = self.explain_unserved(growth);
            (self.unserved(), reason, cause)
        } else if in_cooldown > 0 {
            let (reason, cause) = self.explain_cooldown();
            (in_cooldown, reason, cause)
        } else if let Some(leases) = status.at_site_limit {
            let cause = "the site has reached its ceiling, or its limit for all addresses together, so more proxies would not help: see kubectl get proxysites";
            (leases, c::REASON_AT_SITE_LIMIT, cause.to_owned())
        } else if let Some(leases) = status.need_own_exit {
            let cause = "with sessionPolicy Required or sessionWaits a lease accepts only the exit of its session, so more proxies would not help";
            (leases, c::REASON_NEED_OWN_EXIT, cause.to_owned())
        } else if let Some(leases) = status.fit_no_proxy {
            let cause = "the site is blocked, the budget is spent, or the target, the schemes or the session fit no proxy, so more proxies would not help: see kubectl px why";
            (leases, c::REASON_FIT_NO_PROXY, cause.to_owned())
        } else {
            return None;
        };
        let leases_have = count_with(leases, "lease has", "leases have");
        Some((reason, format!("{leases_have} no proxy: {cause}")))
    }

    /// The number of members that are neither surplus nor being deleted.
    fn staying_members(&self) -> i32 {
        let all = self.status.leasable + self.status.not_leasable.values().sum::<i32>();
        let leaving = self.count_not_leasable(DELETING) + self.count_not_leasable(SURPLUS);
        all - leaving
    }

    /// The reason and the message for leases that more proxies would serve: why the pool does not have those yet.
    fn explain_unserved<'a>(&self, growth: Growth<'a>) -> (&'a str, String) {
        if self.leases_per_member == Some(0) {
            let cause = "the template of the pool has cordoned, drain or maxLeases 0, so new proxies accept no leases";
            return (c::REASON_PROXIES_UNUSABLE, cause.to_owned());
        }
        let lacks_members = match growth {
            Growth::Blocked(reason, message) => return (reason, message.to_owned()),
            Growth::Adding => true,
            Growth::Reached(replicas) => {
                self.can_grow() && i64::from(self.staying_members()) < i64::from(replicas)
            },
        };

        let status = &self.status;
        let proxies_are = |number| count_with(number, "proxy is", "proxies are");
        let starting = self.count_not_leasable(STARTING);
        let deleting = self.count_not_leasable(DELETING);
        let doctor = format!("kubectl px doctor --pool {}", shell::word(&self.pool));
        let unusable =
            reasons_ended_by(EndedBy::Repair).find(|reason| self.count_not_leasable(reason) > 0);
        if starting > 0 {
            let cause = format!(
                "{} starting. If this lasts, see {doctor}",
                proxies_are(starting)
            );
            (c::REASON_PROXIES_STARTING, cause)
        } else if lacks_members && deleting > 0 {
            let cause = format!(
                "{} being deleted, and the pool counts them until their leases have ended",
                proxies_are(deleting)
            );
            (c::REASON_PROXIES_DRAINING, cause)
        } else if lacks_members {
            let cause =
                format!("the pool has not created all proxies yet. If this lasts, see {doctor}");
            (c::REASON_PROXIES_STARTING, cause)
        } else if let Some(reason) = unusable {
            let cause = format!(
                "{} not leasable ({reason}): see {doctor}",
                proxies_are(self.count_not_leasable(reason))
            );
            (c::REASON_PROXIES_UNUSABLE, cause)
        } else if let Some(duplicates) = status.duplicate_exits {
            let cause = format!(
                "{} behind the exit IP of another, and maxLeasesPerTarget counts for each IP",
                proxies_are(duplicates)
            );
            (c::REASON_DUPLICATE_EXITS, cause)
        } else if status.proxies_wanted_with_cooldown.is_some()
            || status.scaling().denied_in_cooldown > 0
        {
            self.explain_cooldown()
        } else {
            let cause = "the pool is large enough within tolerance.up, and a denied lease counts until its client tries again";
            (c::REASON_ENOUGH_PROXIES, cause.to_owned())
        }
    }

    fn explain_cooldown(&self) -> (&'static str, String) {
        let remedy = if self.count_cooldown {
            "see kubectl get proxycooldowns"
        } else {
            "new proxies would probably be banned too, so they are added only with countCooldown: true"
        };
        let cause = format!("exits are in cooldown for the site, or it is paced; {remedy}");
        (c::REASON_IN_COOLDOWN, cause)
    }
}

#[cfg(test)]
#[path = "demand_tests.rs"]
mod tests;
