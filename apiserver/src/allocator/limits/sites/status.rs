//! Sums up the leases of a site for one namespace: the status of its `ProxySite`, and whether its crawlers have
//! reached a limit. It changes nothing. Times are seconds of the monotonic clock.
//!
//! A *scope* is what one namespace has set or learned for the site. It covers the leases of that namespace, and all
//! leases on its proxies.

use crawl_api::pace::RateLimit;

use super::holder::Holder;
use super::scope::SiteState;
use super::site::Site;

/// A limit for all exits together is reached when the leases use this part of it.
const REACHED_PART: f64 = 0.7;

impl Site {
    /// The status of the site for a namespace, or `None` if that has no scope. Closed pools and failing hosts are not
    /// known here, so their lists stay empty.
    pub(super) fn state(&self, namespace: &str, now: f64) -> Option<SiteState> {
        let scope = self.scopes.get(namespace)?;
        let holders = || self.holders.values().filter(|it| it.lease.is_in(namespace));
        let is_crawled = holders().any(|holder| holder.is_reporting(now));
        let speed = scope
            .speed
            .per_second(holders().filter_map(|it| it.last_batch), now);
        let limits = holders().filter_map(|holder| holder.limited_by(now));
        Some(SiteState {
            hosts: scope.host_states(now),
            closed_pools: Vec::new(),
            failing_hosts: Vec::new(),
            present_rate: if is_crawled { speed.pages } else { 0.0 },
            refused_share: scope.recent.refused_share(),
            // Without a reached limit, the status prefers one that more exits would raise.
            limited_by: self
                .reached_limit(namespace, now)
                .or_else(|| limits.max_by_key(|limit| limit.yields_to_more_exits())),
            leases: holders().count(),
            unpaced_leases: holders().filter(|it| it.is_unpaced).count(),
            successes: scope.successes,
            refusals: scope.refusals,
        })
    }

    /// The limit of a scope that its crawlers have reached, and that more exits would not raise.
    pub(super) fn reached_limit(&self, namespace: &str, now: f64) -> Option<RateLimit> {
        let scope = self.scopes.get(namespace)?;
        if scope.hosts.values().any(|host| host.is_overloaded(now)) {
            return Some(RateLimit::SiteTotal);
        }
        let learned = scope.hosts.values().map(|host| host.learner.learned());
        let learned_total = learned
            .filter(|it| it.is_total)
            .filter_map(|it| it.rate)
            .reduce(f64::min);
        let ceiling = scope.limits.ceiling;
        if learned_total.is_none() && ceiling.is_none() {
            return None;
        }
        let taken = self.taken_rate(namespace, learned_total, now);
        let is_reached = |limit: f64| taken >= REACHED_PART * limit;
        if ceiling.is_some_and(is_reached) {
            Some(RateLimit::Ceiling)
        } else if learned_total.is_some_and(is_reached) {
            Some(RateLimit::SiteTotal)
        } else {
            None
        }
    }

    /// The rate that the leases in the scope of `namespace` take together. `learned_total` is the rate that this
    /// namespace has learned for all exits together.
    fn taken_rate(&self, namespace: &str, learned_total: Option<f64>, now: f64) -> f64 {
        let holders = || self.holders.values().filter(|it| it.lease.is_in(namespace));
        // A holder that is throttled or silent may be using all that it was told.
        let rate_taken_by = |holder: &Holder| match holder.lowest_rate() {
            Some((rate, _)) if holder.demand.wants_more || !holder.is_reporting(now) => rate,
            _ => holder.demand.used,
        };
        let taken_by_all: f64 = holders().map(rate_taken_by).sum();
        // While shares move, nobody holds a part of the limit. So if a holder waits for its share of a limit, all of
        // that limit counts as taken.
        let awaited_limits = holders().filter_map(|holder| {
            let limit = holder.limited_by(now)?;
            if limit.yields_to_more_exits() {
                return None;
            }
            let lease = &holder.lease;
            let scopes = self.scopes_of(&lease.namespace, &lease.proxy_namespace);
            let ceilings = scopes.filter_map(|(_, scope)| scope.limits.ceiling);
            // A learned rate binds only the leases of the namespace itself, and not others on its proxies.
            let learned = if *lease.namespace == *namespace {
                learned_total
            } else {
                None
            };
            ceilings.chain(learned).min_by(f64::total_cmp)
        });
        awaited_limits.fold(taken_by_all, f64::max)
    }
}
