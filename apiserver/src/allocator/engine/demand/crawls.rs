//! The leases that crawls have beyond their need, and the waiting leases that will get their exits.

use std::collections::HashMap;
use std::sync::Arc;

use crate::allocator::engine::{PROXIES_PER_LOCK, State};
use crate::allocator::model::constraints::CrawlKey;
use crate::allocator::model::proxy_info::ProxyId;
use crate::allocator::model::request::LeaseRequest;
use crate::allocator::rules::Shortage;

/// The crawls of one pool. Their active leases must be counted first.
#[derive(Default)]
pub(super) struct Crawls {
    counted: HashMap<Arc<CrawlKey>, usize>,
    /// The proxy and the site of leases whose crawl has extra ones. Any of them would give way. In a large pool, the first
    /// ones stand for all, so that no check holds the lock for long.
    yielding: Vec<(ProxyId, Option<Arc<str>>)>,
}

impl Crawls {
    /// Counts further leases, and returns how many of them are needed. Leases without a crawl always are.
    pub(super) fn count_needed(&mut self, crawl: Option<&Arc<CrawlKey>>, leases: usize) -> usize {
        let Some(crawl) = crawl else {
            return leases;
        };
        let counted = self.counted.entry(Arc::clone(crawl)).or_default();
        let needed = leases.min(crawl.needed_leases - *counted);
        *counted += needed;
        needed
    }

    pub(super) fn add_yielding(&mut self, proxy: ProxyId, target: Option<&Arc<str>>) {
        if self.yielding.len() < PROXIES_PER_LOCK {
            self.yielding.push((proxy, target.cloned()));
        }
    }

    /// Whether a waiting lease could have the proxy of an extra lease.
    pub(super) fn would_give_way(&self, state: &mut State, request: &LeaseRequest) -> bool {
        let lease = state.lease_facts(request);
        self.yielding.iter().any(|(id, target)| {
            let freed = usize::from(*target == request.target);
            let (verdict, proxy) = (state.proxies.check(&lease, *id), state.proxies.facts(*id));
            verdict.is_err_and(|reason| reason.shortage() == Shortage::InUse)
                && lease.turn.missing_exits <= freed
                && proxy.is_some_and(|proxy| lease.target_excess(&proxy) <= freed)
        })
    }
}
