//! Counts the leases that each exit IP has for each target. A pool's `maxLeasesPerTarget` limits that number.
//!
//! Targets see only the exit IP, so the limit applies to all proxies with this IP together.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use crate::allocator::model::counts::{Counts, NestedCounts};
use crate::allocator::model::proxy_info::ProxyId;

/// All exits, by exit IP.
#[derive(Debug, Default)]
pub(crate) struct ExitIndex(HashMap<Arc<str>, Exit>);

#[derive(Debug, Default)]
struct Exit {
    proxies: BTreeSet<ProxyId>,
    leases: Counts,
}

impl ExitIndex {
    /// Leases for a target that share an exit IP; 0 without a target.
    pub(crate) fn leases(&self, exit: &str, target: Option<&str>) -> usize {
        self.0.get(exit).map_or(0, |exit| exit.leases.get(target))
    }

    pub(crate) fn proxies(&self, exit: &str) -> impl Iterator<Item = ProxyId> {
        let exit = self.0.get(exit).into_iter();
        exit.flat_map(|exit| &exit.proxies).copied()
    }

    pub(crate) fn targets_mut(&mut self, exit: &str) -> Option<&mut Counts> {
        self.0.get_mut(exit).map(|exit| &mut exit.leases)
    }

    /// Adds a proxy with its leases, by target.
    pub(crate) fn add_proxy(&mut self, exit: &Arc<str>, id: ProxyId, leases: &NestedCounts) {
        let exit = self.0.entry(Arc::clone(exit)).or_default();
        exit.proxies.insert(id);
        exit.leases.add_all(&leases.sums());
    }

    pub(crate) fn remove_proxy(&mut self, address: &str, id: ProxyId, leases: &NestedCounts) {
        let Some(exit) = self.0.get_mut(address) else {
            return;
        };
        exit.proxies.remove(&id);
        exit.leases.subtract_all(&leases.sums());
        if exit.proxies.is_empty() {
            self.0.remove(address);
        }
    }
}
