//! Decides the *pace* of a lease: its rate, and how long it must wait before its next request. Times are seconds of
//! the monotonic clock.
//!
//! The rate is the lowest of the learned rate and the lease's shares of the ceilings. There are two causes of
//! waiting: the *pause* of an exit after a refusal, and the *wait* of a new lease for its first *turn*, which is the
//! permission to send one request. A pace has these values for the whole lease, and again for each host that has
//! refused requests.

use std::collections::HashMap;

use crawl_api::pace::{HostPace, Pace, Rate};

use super::holder::{Holder, SiteLease, lowest};
use super::host::Host;
use super::scope::SiteLimits;
use super::shares::HeldRate;
use super::site::{FEW_HOLDERS, Site, milliseconds};

impl Site {
    /// The last pace that a lease was told, with what is left of its pauses.
    pub(super) fn told(&self, uid: &str, now: f64) -> Option<Pace> {
        let (mut pace, at) = self.holders.get(uid)?.told.clone()?;
        let of_hosts = pace.hosts.iter_mut().map(|it| &mut it.pause_milliseconds);
        for pause in of_hosts.chain([&mut pace.pause_milliseconds]) {
            *pause = pause.saturating_sub(milliseconds(now - at));
        }
        Some(pace)
    }

    /// Decides the pace of a lease, and reserves its rate. It is `None` if nothing limits the lease.
    pub(super) fn tell(&mut self, uid: &str, serial: i64, now: f64) -> Option<Pace> {
        // The order matters: `pace` reads the divisions, and needs the holder as it was before this pace. Only then
        // is the holder changed, between `remove_claim` and `add_claim`.
        self.divide_ceilings(uid, now);
        let holder = self
            .holders
            .get(uid)
            .filter(|holder| holder.lease.keeps_pace)?;
        let pace = self.pace(uid, holder, serial, now);
        let learned = self
            .own_host(holder)
            .zip(holder.lease.exit.as_ref())
            .and_then(|(host, exit)| host.learner.rate_for(exit));
        // A small site caches no divisions.
        if self.holders.len() <= FEW_HOLDERS {
            self.divisions = HashMap::new();
        }
        self.remove_claim(uid);
        let holder = self.holders.get_mut(uid)?;
        holder.told = pace.clone().map(|pace| (pace, now));
        holder.most_of_exit = learned;
        holder.report_due = pace
            .as_ref()
            .map(|it| now + f64::from(it.report_after_milliseconds) / 1000.0);
        // Until a report confirms the new pace, the holder may still use its old rate.
        holder.held = match (holder.held, holder.told_rate()) {
            (unconfirmed @ HeldRate::AtMost(_), _) => unconfirmed,
            (_, None) => HeldRate::Unlimited,
            (HeldRate::Rate(held), Some(told)) => HeldRate::Rate(held.max(told)),
            (HeldRate::Unlimited, Some(told)) => HeldRate::Rate(told),
        };
        self.add_claim(uid);
        pace
    }

    /// Computes the pace of a lease from the learned rates, the ceilings and the pauses of its exit.
    fn pace(&self, uid: &str, holder: &Holder, serial: i64, now: f64) -> Option<Pace> {
        let lease = &holder.lease;
        let scopes = || self.scopes_of(&lease.namespace, &lease.proxy_namespace);
        let has_hosts = self.hosts_of(lease).next().is_some();
        let has_limits = scopes().any(|(_, it)| it.limits != SiteLimits::default());
        if !has_hosts && !has_limits {
            return None;
        }
        let own_host = match self.own_host(holder) {
            Some(host) => self.host_pace(uid, holder, host, now),
            None => HostPace::default(),
        };
        let learned = own_host
            .requests_per_second
            .map(|it| it.0)
            .zip(own_host.limited_by);
        let strictest = lowest(learned.into_iter().chain(self.shares_of_ceilings(holder)));
        let rate = strictest.map(|(rate, _)| rate);
        let until_first_turn = self.first_turn(holder, self.ceiling_of_exit(holder)) - now;

        let mut pace = Pace {
            serial,
            requests_per_second: rate.map(rounded_down),
            limited_by: strictest.map(|(_, limit)| limit),
            under_ceiling: scopes().any(|(_, scope)| scope.limits.ceiling.is_some()),
            ..Pace::default()
        };
        let wait = own_host
            .wait_milliseconds
            .unwrap_or(0)
            .max(milliseconds(until_first_turn));
        (pace.pause_milliseconds, pace.wait_milliseconds) =
            pause_and_wait(lease, own_host.pause_milliseconds, wait);
        // Other leases hold all of the ceiling, so the pace names one of them.
        if pace.requests_per_second == Some(Rate(0.0)) {
            pace.held_by = self.largest_holder(holder);
        }
        if lease.exit.is_some() {
            for (name, host) in self.hosts_of(lease) {
                let mut listed = self.host_pace(uid, holder, host, now);
                listed.name = (**name).into();
                pace.hosts.push(listed);
            }
        }

        pace.report_after_milliseconds = self.time_to_report(uid, holder, &pace, rate, now);
        Some(pace)
    }

    /// The host whose rate and pause are those of the whole lease. A holder that tells hosts apart has none.
    fn own_host(&self, holder: &Holder) -> Option<&Host> {
        if holder.hosts.is_some() {
            return None;
        }
        let scope = self.scopes.get(&holder.lease.namespace)?;
        scope.host(&scope.host_of_lease(&holder.lease.host, holder.lease.is_whole_domain))
    }

    /// The rate and the pause of a lease for one host. At a gateway, it has neither.
    fn host_pace(&self, uid: &str, holder: &Holder, host: &Host, now: f64) -> HostPace {
        let mut pace = HostPace::default();
        if let Some(exit) = &holder.lease.exit {
            let rate = host.rate_for(uid, exit, now);
            pace.requests_per_second = rate.map(|(rate, _)| rounded_down(rate));
            pace.limited_by = rate.map(|(_, limit)| limit);
            let first_turn = self.first_turn(holder, host.learner.rate_for(exit));
            let pause_end = host.pause_of(exit).map_or(now, |pause| pause.ends);
            (pace.pause_milliseconds, pace.wait_milliseconds) = pause_and_wait(
                &holder.lease,
                milliseconds(pause_end - now),
                milliseconds(first_turn - now),
            );
        }
        pace
    }

    /// When a lease may send its first request. A new lease keeps the interval of `rate` from the last request of the
    /// lease that had its exit before.
    /// The result is `f64::MIN`, which is long past, if the lease need not wait.
    fn first_turn(&self, holder: &Holder, rate: Option<f64>) -> f64 {
        let is_new = holder.told.is_none();
        if is_new
            && let Some(rate) = rate
            && let Some(exit) = &holder.lease.exit
            && let Some(left_at) = self.left_at.get(exit)
        {
            return left_at + rate.recip();
        }
        f64::MIN
    }

    /// When a lease could start its first request through another exit, at its present rate. It is `None` if the
    /// earlier use of that exit does not matter.
    pub(super) fn turn_on(&self, uid: &str, exit: &str) -> Option<f64> {
        let (rate, limit) = self.holders.get(uid)?.lowest_rate()?;
        if !limit.yields_to_more_exits() {
            return None;
        }
        Some(self.left_at.get(exit)? + rate.recip())
    }
}

/// The fields `pauseMilliseconds` and `waitMilliseconds` of a pace. Most holders get the longer of the two times as
/// their pause. A holder that rotates gets them separately, because it would take the wait for its first turn at each
/// new exit for a sign that the exit was refused.
fn pause_and_wait(lease: &SiteLease, pause: u32, wait: u32) -> (u32, Option<u32>) {
    if lease.rotates {
        (pause, Some(wait).filter(|wait| *wait > 0))
    } else {
        (pause.max(wait), None)
    }
}

fn rounded_down(rate: f64) -> Rate {
    Rate((rate * 1e6).floor() / 1e6)
}
