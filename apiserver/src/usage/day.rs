//! What one namespace has used on one day, by pool and site. The store has one such record for each namespace and day.

use std::collections::BTreeMap;
use std::sync::Arc;

use crawl_api::usage::{Money, UsageRow, UsageTotals};
use serde::{Deserialize, Serialize};

use crate::allocator::cooldowns::ALL_TARGETS;
use crate::allocator::pool_info::PoolKey;

/// The most sites with sums of their own. A site counts once for each of its pools.
const MAX_SITES: usize = 200;

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(crate) struct DaySums {
    pools: Vec<PoolSums>,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
struct PoolSums {
    pool: PoolKey,
    last_price: Money,
    sites: BTreeMap<Arc<str>, UsageTotals>,
    /// The sum of all sites that have no entry in `sites`.
    others: UsageTotals,
}

impl DaySums {
    /// Adds usage to the sums of a site. Usage without a site counts with the `others` of its pool.
    pub(super) fn add(&mut self, pool: PoolKey, price: Money, site: &Arc<str>, more: UsageTotals) {
        let index = if let Some(index) = self.pools.iter().position(|known| known.pool == pool) {
            index
        } else {
            self.pools.push(PoolSums {
                pool,
                last_price: price,
                sites: BTreeMap::new(),
                others: UsageTotals::default(),
            });
            self.pools.len() - 1
        };
        let sums = &mut self.pools[index];
        sums.last_price = price;
        if &**site == ALL_TARGETS {
            return sums.others.add(more);
        }
        sums.sites.entry(Arc::clone(site)).or_default().add(more);
        let named_sites: usize = self.pools.iter().map(|sums| sums.sites.len()).sum();
        if named_sites > MAX_SITES {
            self.merge_smaller_half();
        }
    }

    /// Adds other sums. `pool_for` says in which pool those of each pool count, or leaves them out.
    pub(super) fn add_all(&mut self, other: &Self, pool_for: impl Fn(&PoolKey) -> Option<PoolKey>) {
        for sums in &other.pools {
            let Some(pool) = pool_for(&sums.pool) else {
                continue;
            };
            for (site, total) in &sums.sites {
                self.add(pool.clone(), sums.last_price, site, *total);
            }
            self.add(pool, sums.last_price, &ALL_TARGETS.into(), sums.others);
        }
    }

    /// Makes room by adding the half of the sites with the least usage to the `others` of their pools. If only the
    /// smallest one made room, a site that begins late would have no time to grow.
    fn merge_smaller_half(&mut self) {
        let mut sites = Vec::new();
        for (index, sums) in self.pools.iter().enumerate() {
            let named = sums.sites.iter();
            sites.extend(named.map(|(site, total)| (total.rank(), index, Arc::clone(site))));
        }
        sites.sort_unstable();
        for (_, index, site) in sites.into_iter().take(MAX_SITES / 2) {
            let sums = &mut self.pools[index];
            let merged = sums.sites.remove(&site).unwrap_or_default();
            sums.others.add(merged);
        }
    }

    pub(super) fn pools(&self) -> impl Iterator<Item = &PoolKey> {
        self.pools.iter().map(|sums| &sums.pool)
    }

    fn of(&self, pool: &PoolKey) -> Option<&PoolSums> {
        self.pools.iter().find(|sums| sums.pool == *pool)
    }

    pub(super) fn last_price(&self, pool: &PoolKey) -> Option<Money> {
        self.of(pool).map(|sums| sums.last_price)
    }

    pub(super) fn cost(&self, pool: &PoolKey) -> Money {
        self.of(pool).map_or_else(Money::default, |sums| {
            let costs = sums.sites.values().map(|total| total.cost);
            costs.fold(sums.others.cost, Money::saturating_add)
        })
    }

    /// The rows of some pools. `namespace` is the one whose sums these are.
    pub(crate) fn rows(
        &self,
        namespace: &str,
        is_wanted: impl Fn(&PoolKey) -> bool,
    ) -> Vec<UsageRow> {
        let mut rows = Vec::new();
        for sums in self.pools.iter().filter(|sums| is_wanted(&sums.pool)) {
            let named = sums.sites.iter().map(|(site, total)| (Some(site), *total));
            let others = (sums.others != UsageTotals::default()).then_some((None, sums.others));
            for (site, total) in named.chain(others) {
                let mut row = UsageRow::default();
                namespace.clone_into(&mut row.namespace);
                row.pool_namespace = sums.pool.namespace.to_string();
                row.pool = Some(sums.pool.name.to_string()).filter(|name| !name.is_empty());
                row.site = site.map(ToString::to_string);
                row.total = total;
                rows.push(row);
            }
        }
        rows
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::allocator::testing::pool;

    #[test]
    fn a_broad_crawl_stays_small_loses_no_cost_and_names_a_busy_site_that_begins_late() {
        let price: Money = "4".parse().unwrap();
        let page = UsageTotals {
            pages: 1,
            bytes: 100_000,
            cost: price.for_bytes(100_000),
            ..UsageTotals::default()
        };
        let mut sums = DaySums::default();
        for number in 0..20_000 {
            sums.add(
                pool(),
                price,
                &format!("site-{number}.example").into(),
                page,
            );
            if number >= 10_000 && number % 10 == 0 {
                sums.add(pool(), price, &"late.example".into(), page);
            }
        }
        let rows = sums.rows("crawlers", |_| true);
        assert!(rows.len() <= MAX_SITES + 1);
        // 20,000 sites have one page each, and the late one has 1,000. That is 2.1 GB at a price of 4.
        assert_eq!(rows.iter().map(|row| row.total.pages).sum::<u64>(), 21_000);
        assert_eq!(sums.cost(&pool()).to_string(), "8.4");
        let late = rows
            .iter()
            .find(|row| row.site.as_deref() == Some("late.example"));
        assert!(late.unwrap().total.pages >= 999);
        assert!(serde_json::to_vec(&sums).unwrap().len() < 20_000);
    }
}
