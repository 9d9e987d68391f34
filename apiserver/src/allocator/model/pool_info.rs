//! The fields of a `ProxyPool` that matter for leases.

use std::sync::Arc;

use crawl_api::cooldown::PREFIX_LENGTH;
use crawl_api::pool::{LeasePolicy, ProxyPool};
use crawl_api::site::ClosingCause;
use serde::{Deserialize, Serialize};

/// Namespace and name of a pool.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PoolKey {
    pub namespace: Arc<str>,
    pub name: Arc<str>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PoolInfo {
    pub lease_policy: LeasePolicy,
    /// Leases for one target that may share an exit IP.
    pub max_leases_per_target: usize,
    /// Whether other namespaces may lease from it.
    pub is_shared: bool,
    /// Whether the pool replaces members whose address a site has banned.
    pub replaces_banned: bool,
    pub ipv6_prefix_length: Option<u8>,
    /// Whether an AutoScaler adds proxies for leases that find the exits in cooldown.
    pub grows_for_cooldowns: bool,
}

/// Says that a pool is *closed* for a site: the site keeps refusing it, so leases go to a fallback pool. The times
/// are seconds of the monotonic clock, and may be negative.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Closure {
    pub cause: ClosingCause,
    pub since: f64,
    /// When leases may try the pool again.
    pub next_trial: f64,
}

impl PoolKey {
    /// Another pool of the same namespace.
    pub(crate) fn sibling(&self, name: &str) -> Self {
        Self {
            namespace: Arc::clone(&self.namespace),
            name: name.into(),
        }
    }

    /// `None` if the object has no name or namespace, which every stored pool has.
    pub fn of(pool: &ProxyPool) -> Option<Self> {
        Some(Self {
            namespace: pool.metadata.namespace.as_deref()?.into(),
            name: pool.metadata.name.as_deref()?.into(),
        })
    }
}

impl PoolInfo {
    /// For proxies without a pool, or whose pool is unknown.
    pub const DEFAULT: Self = Self {
        lease_policy: LeasePolicy::LeastLoaded,
        max_leases_per_target: 1,
        is_shared: false,
        replaces_banned: false,
        ipv6_prefix_length: None,
        grows_for_cooldowns: false,
    };

    /// Whether all IPv6 addresses of a /64 count as one exit.
    pub(crate) fn counts_prefixes(&self) -> bool {
        self.ipv6_prefix_length == Some(PREFIX_LENGTH)
    }

    pub fn of(pool: &ProxyPool) -> Self {
        Self {
            lease_policy: pool.spec.lease_policy,
            max_leases_per_target: usize::try_from(pool.spec.max_leases_per_target).unwrap_or(1),
            is_shared: pool.allows_other_namespaces(),
            replaces_banned: pool.spec.replace_banned.is_some(),
            ipv6_prefix_length: pool.spec.ipv6_prefix_length,
            grows_for_cooldowns: pool
                .status
                .as_ref()
                .is_some_and(|status| status.grows_for_cooldowns),
        }
    }
}
