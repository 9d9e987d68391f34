//! The pools, leases, cooldowns and bad results that decide whether a proxy can serve a lease, and how it ranks.
//!
//! A *bad* exit is one that was last found banned, refused, failing or slow for a site, so it ranks last. A *class*
//! is a set of leases that the same proxies can serve. Its leases *spread* if they want the exit that their site has
//! not seen for longest.

use std::collections::HashMap;

use super::ranking::{Rank, SiteUse};
use super::tracked_proxy::TrackedProxy;
use crate::allocator::limits::bad_exits::{BadExits, SiteExits};
use crate::allocator::limits::cooldowns::{ALL_TARGETS, Cooldown, Cooldowns};
use crate::allocator::limits::target_capacity::ExitIndex;
use crate::allocator::model::counts::Counts;
use crate::allocator::model::pool_info::{PoolInfo, PoolKey};
use crate::allocator::model::proxy_info::{ProxyId, ProxyInfo};
use crate::allocator::rules::{self, LeaseClass, ProxyFacts};

/// What the rules and the ranks depend on besides the proxy itself.
#[derive(Debug, Default)]
pub(super) struct ExitLimits {
    pub(super) pools: HashMap<PoolKey, PoolInfo>,
    pub(super) exits: ExitIndex,
    /// The IPv6 proxies by [`TrackedProxy::alias`]: their /64 if their address is the exit, or the reverse. No leases
    /// are counted here.
    pub(super) aliases: ExitIndex,
    pub(super) cooldowns: Cooldowns,
    pub(super) bad_exits: BadExits,
}

impl ExitLimits {
    /// Gathers what the rules need to know of a proxy. Returns `None` if its object is not known.
    pub(super) fn facts<'a>(
        &'a self,
        id: ProxyId,
        proxy: &'a TrackedProxy,
    ) -> Option<ProxyFacts<'a>> {
        let pool = proxy.pool().and_then(|pool| self.pools.get(pool));
        Some(ProxyFacts {
            id,
            info: proxy.info()?,
            exit: &proxy.exit,
            alias: proxy.alias.as_deref(),
            usage: &proxy.usage,
            pool: pool.unwrap_or(&PoolInfo::DEFAULT),
            missing_slots: 0,
            exits: &self.exits,
            cooldowns: &self.cooldowns,
        })
    }

    /// The proxies that have this address, or an address in this /64.
    pub(super) fn proxies_within(&self, exit: &str) -> impl Iterator<Item = ProxyId> {
        self.exits.proxies(exit).chain(self.aliases.proxies(exit))
    }

    /// Counts, by target, the cooldowns that cover a proxy and for which `is_counted` is true.
    pub(super) fn count_cooldowns(
        &self,
        proxy: &TrackedProxy,
        is_counted: impl Fn(&Cooldown) -> bool,
    ) -> Counts {
        let mut counts = Counts::default();
        for exit in proxy.covering_exits() {
            counts.add_all(&self.cooldowns.of_exit(exit, &is_counted));
        }
        counts
    }

    pub(super) fn may_serve(&self, class: &LeaseClass, id: ProxyId, proxy: &TrackedProxy) -> bool {
        self.facts(id, proxy)
            .is_some_and(|proxy| rules::may_serve(class, &proxy))
    }

    pub(super) fn bad_exits_for(&self, class: &LeaseClass) -> Option<&SiteExits> {
        let target = class.target.as_deref().unwrap_or(ALL_TARGETS);
        self.bad_exits.of_site(class.bad_exits_of.as_ref()?, target)
    }

    /// The rank of a proxy for certain leases. `general` is its rank without regard to the target.
    pub(super) fn rank_for(&self, class: &LeaseClass, proxy: &TrackedProxy, general: Rank) -> Rank {
        let target = class.target.as_deref();
        let bad = self.bad_exits_for(class).and_then(|it| it.get(&proxy.exit));
        let mut rank = Rank {
            bad_result: bad.map_or(0, |bad| bad.number),
            sessions: proxy.sessions_for(target),
            ..general
        };
        if class.spreads {
            rank.site_use = SiteUse {
                leases: self.exits.leases(&proxy.exit, target),
                last_use: proxy.last_use(target),
                is_gateway: proxy.info().is_some_and(ProxyInfo::is_gateway),
            };
        } else {
            rank.last_release = proxy.last_release(target);
        }
        rank
    }
}
