//! Sums up the leases of a site for one namespace: the status of its `ProxySite`, and whether its crawlers have
//! reached a limit. It changes nothing. Times are seconds of the monotonic clock.
//!
//! A *scope* is what one namespace has set or learned for the site. It covers the leases of that namespace, and all
//! leases on its proxies.

use std::sync::Arc;

use crawl_api::activity::RateLimits;
use crawl_api::pace::{Rate, RateLimit};

use super::holder::Holder;
use super::scope::{SiteLimits, SiteState};
use super::site::Site;

/// A limit for all exits together is reached when the leases use this part of it.
const REACHED_PART: f64 = 0.7;
/// Leases are held back if the throttled ones send more than this part of their requests. The logs of the clients have the same
/// threshold.
const THROTTLED_PART: f64 = 0.2;

/// The limit that holds these leases back as a whole. Of several, it prefers one that more exits would raise.
fn throttling_limit<'a>(holders: impl Iterator<Item = &'a Holder>, now: f64) -> Option<RateLimit> {
    let (mut sent, mut throttled) = (0.0, 0.0);
    let mut limits = Vec::new();
    for holder in holders.filter(|it| it.is_reporting(now)) {
        sent += holder.demand.used;
        if let Some(limit) = holder.limited_by(now) {
            throttled += holder.demand.used;
            limits.push(limit);
        }
    }
    let limit = limits
        .into_iter()
        .max_by_key(|it| it.yields_to_more_exits());
    limit.filter(|_| throttled > THROTTLED_PART * sent)
}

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
        Some(SiteState {
            hosts: scope.host_states(now),
            closed_pools: Vec::new(),
            failing_hosts: Vec::new(),
            present_rate: if is_crawled { speed.pages } else { 0.0 },
            refused_share: scope.recent.refused_share(),
            limited_by: self
                .reached_limit(namespace, now)
                .or_else(|| throttling_limit(holders(), now)),
            leases: holders().count(),
            unpaced_leases: holders().filter(|it| it.is_unpaced).count(),
            successes: scope.successes,
            refusals: scope.refusals,
        })
    }

    /// The limits that apply to leases of `namespace` on proxies of `proxy_namespace`, and the one that holds back the leases with
    /// these `uids`.
    pub(super) fn limits_of_crawl(
        &self,
        namespace: &str,
        proxy_namespace: &str,
        uids: &[Arc<str>],
        now: f64,
    ) -> (RateLimits, Option<RateLimit>) {
        let scopes = || self.scopes_of(namespace, proxy_namespace);
        let lowest = |ceiling: fn(&SiteLimits) -> Option<f64>| {
            let ceilings = scopes().filter_map(|(_, scope)| ceiling(&scope.limits));
            ceilings.reduce(f64::min).map(Rate)
        };
        let hosts = self.scopes.get(namespace).map(|it| it.host_states(now));
        let learned = |is_total: bool| {
            let learned = hosts.iter().flatten().map(|host| &host.learned);
            let mut learned = learned.filter(|it| it.is_total == is_total);
            learned.find_map(|it| it.rate).map(Rate)
        };
        let limits = RateLimits {
            ceiling: lowest(|limits| limits.ceiling),
            ceiling_per_exit: lowest(|limits| limits.ceiling_per_exit),
            site_total: learned(true),
            site_per_exit: learned(false),
        };
        if uids.is_empty() {
            return (limits, None);
        }
        // A learned rate binds only the leases of the namespace itself, and not others on its proxies.
        let reached = scopes().find_map(|(name, _)| {
            let limit = self.reached_limit(name, now)?;
            (**name == *namespace || limit == RateLimit::Ceiling).then_some(limit)
        });
        let holders = uids.iter().filter_map(|uid| self.holders.get(uid));
        (limits, reached.or_else(|| throttling_limit(holders, now)))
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
