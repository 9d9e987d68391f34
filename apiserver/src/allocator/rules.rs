//! Decides whether a lease may use a proxy. Everything that needs the answer calls [`check`]: the choice of a proxy,
//! the lease that has waited for one, the message of a denial, `kubectl px why`, a dry run, and the demand for
//! autoscalers.
//!
//! The *candidates* of a lease are the proxies that it chooses from. A *fair share* is the part of a shared pool that
//! one namespace can count on. A target is *paced* if it has banned most exits, so that new leases for it are spaced
//! out.
//!
//! A new limit is a row in the table of [`crawl_api::lease::denial`] and a line in [`check`].

use std::sync::Arc;
use std::time::Duration;

pub(crate) use crawl_api::lease::denial::{Reason, Shortage};
use crawl_api::proxy::ExitMode;

use crate::allocator::limits::cooldowns::{Cooldowns, Parties};
use crate::allocator::limits::proxy_usage::ProxyUsage;
use crate::allocator::limits::target_capacity::ExitIndex;
use crate::allocator::model::pool_info::{PoolInfo, PoolKey};
use crate::allocator::model::proxy_info::{ProxyId, ProxyInfo};
use crate::allocator::model::request::LeaseRequest;

/// Whether a lease may use a proxy now, or the first reason against it.
pub(crate) fn check(lease: &LeaseFacts<'_>, proxy: &ProxyFacts<'_>) -> Result<(), Reason> {
    let request = lease.request;
    let info = proxy.info;
    refuse_if(lease.is_blocked, Reason::SiteBlocked)?;
    let selector = request.selector.as_ref();
    refuse_if(
        selector.is_some_and(|it| !it.matches(&info.labels)),
        Reason::SelectorMismatch,
    )?;
    match &lease.exits {
        AcceptedExits::Any => {},
        AcceptedExits::Only(own) => refuse_if(!own.contains(&proxy.id), Reason::OtherExit)?,
        AcceptedExits::Gone => return Err(Reason::SessionExitGone),
    }
    refuse_if(
        request.session.is_some() && proxy.rotates(),
        Reason::RotatingExit,
    )?;
    info.accepting?;
    refuse_if(
        !request.schemes.contains(info.scheme()),
        Reason::SchemeMismatch,
    )?;
    refuse_if(
        !info.allows_target(request.host.as_deref()),
        Reason::TargetNotAllowed,
    )?;
    refuse_if(
        info.pool
            .as_ref()
            .is_some_and(|it| lease.spent_pools.contains(it)),
        Reason::BudgetSpent,
    )?;
    let cooldown = proxy.cooldown_end(request.target.as_deref(), &request.namespace);
    refuse_if(cooldown.is_some(), Reason::InCooldown)?;
    refuse_if(proxy.usage.leases() >= info.max_leases, Reason::AtCapacity)?;
    refuse_if(proxy.slot_excess() > 0, Reason::ReservedForWaiters)?;
    refuse_if(lease.target_excess(proxy) > 0, Reason::AtTargetCapacity)?;
    refuse_if(proxy.missing_slots > 0, Reason::AboveFairShare)?;
    check_holdback(lease, lease.shares_exit_of(proxy.id))
}

/// Checks the limits that are the same for all candidates. `shares_exit` says that the lease's session already uses
/// this exit for the target, so that the lease takes no further exit.
fn check_holdback(lease: &LeaseFacts<'_>, shares_exit: bool) -> Result<(), Reason> {
    let Holdback {
        missing_slots,
        missing_exits,
        paced_until,
    } = lease.holdback;
    refuse_if(missing_slots > 0, Reason::AboveFairShare)?;
    refuse_if(missing_exits > 0 && !shares_exit, Reason::AboveFairShare)?;
    refuse_if(paced_until.is_some() && !shares_exit, Reason::Paced)
}

fn refuse_if(applies: bool, reason: Reason) -> Result<(), Reason> {
    if applies { Err(reason) } else { Ok(()) }
}

/// Whether `maxLeasesPerTarget` applies to a proxy. It does not apply to a gateway, whose leases share no exit.
pub(crate) fn limits_leases_per_target(proxy: &ProxyInfo) -> bool {
    !proxy.is_gateway()
}

/// Whether the lease may get an exit that its session does not have already. If not, a choice need not search at all.
pub(crate) fn may_take_new_exit(lease: &LeaseFacts<'_>) -> bool {
    lease.exits == AcceptedExits::Any && check_holdback(lease, false).is_ok()
}

/// Whether a proxy is worth ranking for a class of leases. It is `false` if [`check`] would refuse the proxy as a new
/// exit for all of them.
///
/// Rankings keep the result until the proxy, its pool, or the leases or cooldowns of its exit change. A limit may be
/// left out here, but then each choice skips the proxies that it excludes one by one.
pub(crate) fn may_serve(class: &LeaseClass, proxy: &ProxyFacts<'_>) -> bool {
    let target = class.target.as_deref();
    let namespace = class.namespace.as_deref().unwrap_or_default();
    let would_lose_session = class.has_session && proxy.rotates();
    let fits = proxy.info.allows_target(class.host.as_deref()) && !would_lose_session;
    let has_room = || proxy.target_excess(proxy.target_leases(target)) == 0;
    fits && has_room() && proxy.cooldown_end(target, namespace).is_none()
}

/// What is computed once for a lease, before its candidates are checked.
#[derive(Debug)]
pub(crate) struct LeaseFacts<'a> {
    pub(crate) request: &'a LeaseRequest,
    /// Whether a `ProxySite` of its namespace, or of that of its candidates, blocks its target.
    pub(crate) is_blocked: bool,
    /// The pools whose budget its namespace has spent.
    pub(crate) spent_pools: Vec<PoolKey>,
    pub(crate) exits: AcceptedExits,
    /// Proxies on whose exit its session already has a lease for the target. The site sees one identity there, so
    /// `maxLeasesPerTarget` does not hold the lease back.
    pub(crate) shared: Vec<ProxyId>,
    /// For a lease with a reserved slot: the leases for its target that were on the exit before it.
    pub(crate) earlier_leases: Option<usize>,
    pub(crate) holdback: Holdback,
}

/// The exits that a lease accepts.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum AcceptedExits {
    Any,
    /// Only the exit of its session, which these proxies have.
    Only(Vec<ProxyId>),
    /// Only the exit of its session, which no proxy has any more.
    Gone,
}

/// What holds a lease back from all its candidates alike: the fair shares of other namespaces, and the pacing of its
/// target. By default, nothing does.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Holdback {
    /// How many more slots of the lease's pool must become free, so that other namespaces get their share.
    pub(crate) missing_slots: usize,
    /// How many more exits must become free for its target, so that others get their share.
    pub(crate) missing_exits: usize,
    /// When the next lease for its target may be granted, if that is in the future.
    pub(crate) paced_until: Option<Duration>,
}

/// What the rules need to know of one candidate.
#[derive(Debug)]
pub(crate) struct ProxyFacts<'a> {
    pub(crate) id: ProxyId,
    pub(crate) info: &'a ProxyInfo,
    pub(crate) exit: &'a str,
    /// Another exit whose cooldowns cover the proxy: the /64 of its address, or the reverse.
    pub(crate) alias: Option<&'a str>,
    pub(crate) usage: &'a ProxyUsage,
    pub(crate) pool: &'a PoolInfo,
    /// [`Holdback::missing_slots`] in the pool of this proxy, for a lease that names no pool.
    pub(crate) missing_slots: usize,
    pub(crate) exits: &'a ExitIndex,
    pub(crate) cooldowns: &'a Cooldowns,
}

/// Leases that the same proxies can serve, in the same order.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct LeaseClass {
    /// The host if some members have target lists, otherwise the same as `target`.
    pub(crate) host: Option<Arc<str>>,
    /// Registrable domain.
    pub(crate) target: Option<Arc<str>>,
    /// Namespace of the leases, if there may be cooldowns that apply only to it.
    pub(crate) namespace: Option<Arc<str>>,
    /// Whether the leases have a session and some members cannot keep its exit.
    pub(crate) has_session: bool,
    /// Whether the leases get the exit that was least recently used for the target, whatever its load and its latency.
    pub(crate) spreads: bool,
    /// Namespace of the leases, if it may have reported bad results of some exits for the target. Those exits rank
    /// last.
    pub(crate) bad_exits_of: Option<Arc<str>>,
}

impl LeaseClass {
    /// This class without the cooldowns that apply only to its namespace.
    pub(crate) fn in_all_namespaces(&self) -> Self {
        Self {
            namespace: None,
            ..self.clone()
        }
    }
}

impl LeaseFacts<'_> {
    /// Whether the lease's session already uses the exit of this proxy for the target.
    pub(crate) fn shares_exit_of(&self, proxy: ProxyId) -> bool {
        self.shared.contains(&proxy)
    }

    /// The leases on the exit of a proxy that count against `maxLeasesPerTarget` for this one.
    pub(crate) fn competitors(&self, proxy: &ProxyFacts<'_>) -> usize {
        if self.shares_exit_of(proxy.id) {
            return 0;
        }
        let leases = proxy.target_leases(self.request.target.as_deref());
        self.earlier_leases
            .map_or(leases, |earlier| leases.min(earlier))
    }

    /// How many leases for the target must end before the exit of a proxy has room for this one.
    pub(crate) fn target_excess(&self, proxy: &ProxyFacts<'_>) -> usize {
        proxy.target_excess(self.competitors(proxy))
    }
}

impl ProxyFacts<'_> {
    fn rotates(&self) -> bool {
        self.info.exit_mode == ExitMode::Rotating
    }

    /// How many leases must end before a slot is free.
    pub(crate) fn slot_excess(&self) -> usize {
        (self.usage.used_slots() + 1).saturating_sub(self.info.max_leases)
    }

    fn target_leases(&self, target: Option<&str>) -> usize {
        self.exits.leases(self.exit, target)
    }

    /// How many of the `leases` that the exit has for a target must end before it has room for another.
    fn target_excess(&self, leases: usize) -> usize {
        if !limits_leases_per_target(self.info) {
            return 0;
        }
        (leases + 1).saturating_sub(self.pool.max_leases_per_target)
    }

    /// When the exit can be leased again; `None` if it is not in cooldown.
    pub(crate) fn cooldown_end(
        &self,
        target: Option<&str>,
        lease_namespace: &str,
    ) -> Option<Duration> {
        let parties = Parties {
            proxy: &self.info.namespace,
            lease: lease_namespace,
        };
        let end = |exit| self.cooldowns.end(exit, target, parties);
        end(self.exit).max(self.alias.and_then(end))
    }
}

/// Explains a denial reason, such as `AtCapacity`, in words for users.
pub fn describe_reason(reason: &str) -> &'static str {
    Reason::named(reason).map_or("not available", Reason::meaning)
}
