//! Tells the needed leases of crawls from the extra ones while the demand of a pool is counted.
//!
//! A *crawl* is the set of leases that one process rotates through a pool for one site. It says how many leases it
//! needs. Any further ones are *extra*, and give their exits up when other leases wait.

use std::collections::HashMap;
use std::sync::Arc;

use crate::allocator::engine::giving_way::OfferedSlot;
use crate::allocator::engine::{PROXIES_PER_LOCK, State};
use crate::allocator::model::constraints::CrawlKey;
use crate::allocator::model::proxy_info::ProxyId;

/// The crawls of one pool. The leases that are counted first are the needed ones, so the caller must count the active
/// leases before the waiting ones.
#[derive(Default)]
pub(super) struct Crawls {
    /// How many leases each crawl needs beyond those that were counted so far.
    still_needed: HashMap<Arc<CrawlKey>, usize>,
    /// The slots of the crawls that have extra leases, any of which a waiting lease could take over. In a large pool,
    /// only the first [`PROXIES_PER_LOCK`] are kept, so that no check holds the lock for long.
    pub(super) offered: Vec<OfferedSlot>,
}

impl Crawls {
    /// Counts further leases of a crawl, and returns how many of them it needs. Leases without a crawl are all needed.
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

    pub(super) fn add_offered(&mut self, proxy: ProxyId, target: Option<&Arc<str>>) {
        if self.offered.len() < PROXIES_PER_LOCK {
            self.offered.push(OfferedSlot {
                proxy,
                target: target.cloned(),
            });
        }
    }
}
