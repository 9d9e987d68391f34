//! The leases that crawls have beyond their need, and the waiting leases that will get their exits.

use std::collections::HashMap;
use std::sync::Arc;

use crate::allocator::engine::giving_way::Offered;
use crate::allocator::engine::{PROXIES_PER_LOCK, State};
use crate::allocator::model::constraints::CrawlKey;
use crate::allocator::model::proxy_info::ProxyId;

/// The crawls of one pool. Their active leases must be counted first.
#[derive(Default)]
pub(super) struct Crawls {
    /// How many more leases each crawl needs than were counted.
    still_needed: HashMap<Arc<CrawlKey>, usize>,
    /// The proxy and the site of leases whose crawl has extra ones. Any of them would give way. In a large pool, the first
    /// ones stand for all, so that no check holds the lock for long.
    pub(super) yielding: Vec<Offered>,
}

impl Crawls {
    /// Counts further leases, and returns how many of them are needed. Leases without a crawl always are.
    pub(super) fn count_needed(
        &mut self,
        state: &State,
        crawl: Option<&Arc<CrawlKey>>,
        host: Option<&str>,
        leases: usize,
    ) -> usize {
        let Some(crawl) = crawl else {
            return leases;
        };
        let entry = self.still_needed.entry(Arc::clone(crawl));
        let still_needed = entry.or_insert_with(|| state.needed_leases(crawl, host));
        let needed = leases.min(*still_needed);
        *still_needed -= needed;
        needed
    }

    pub(super) fn add_yielding(&mut self, proxy: ProxyId, target: Option<&Arc<str>>) {
        if self.yielding.len() < PROXIES_PER_LOCK {
            self.yielding.push((proxy, target.cloned()));
        }
    }
}
