//! Builds the condition `LeasesServed`, which tells the owner of a pool why crawlers wait for leases, and what would help.
//!
//! Several causes can apply at once, and the condition names only one. Each chain of `if` below lists them by priority.

use crawl_api::autoscale::conditions as c;
use crawl_api::conditions::ConditionUpdate;
use crawl_api::lease::denial::{EndedBy, SURPLUS};
use crawl_api::lease_demand::{DELETING, STARTING};
use runtime_kit::plural::count_with;
use runtime_kit::shell;

use super::{Demand, reasons_ended_by};

/// What the AutoScaler does about the demand.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Growth<'a> {
    /// It raises the replicas.
    Adding,
    /// It needs more replicas than it sets, with this reason and message.
    Blocked(&'a str, &'a str),
    /// These replicas are enough.
    Reached(u32),
}

impl Demand {
    /// Builds the condition `LeasesServed`, which says whether crawlers wait, and why.
    pub(crate) fn leases_served(&self, growth: Growth<'_>) -> ConditionUpdate {
        match self.find_cause(growth) {
            Some((reason, message)) => {
                ConditionUpdate::new(c::LEASES_SERVED, false, reason, message)
            },
            None => ConditionUpdate::new(c::LEASES_SERVED, true, c::REASON_NO_LEASE_WAITS, ""),
        }
    }

    /// The reason and the message for the leases that have no proxy, or None if all have one.
    ///
    /// The leases for which the pool grows come first, because the owner can do most about them.
    pub(super) fn find_cause<'a>(&self, growth: Growth<'a>) -> Option<(&'a str, String)> {
        let status = &self.status;
        let in_cooldown = status.for_scaling.denied_in_cooldown;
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
            let cause = "the site is blocked, the budget is spent, or the selector, the target, the schemes or the session fit no proxy, so more proxies would not help: see kubectl px why";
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
            || status.for_scaling.denied_in_cooldown > 0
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
