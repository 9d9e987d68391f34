//! Limits on the number of active leases: those of each namespace, and those of each pod.
//!
//! A grant compares them with the leases in memory, under the lock of the allocator. So concurrent creates
//! cannot exceed them.
//!
//! Two other counts are not used. The number of stored objects would punish short leases, because ended ones stay
//! readable for a while. The usage in the status of a `ResourceQuota` lags behind for aggregated APIs, and updating it
//! ourselves would cost an etcd write for each lease.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fmt;
use std::sync::Arc;

use runtime_kit::watch::CompleteList;

use crate::allocator::model::constraints::Candidates;
use crate::allocator::model::lease::NewLease;
use crate::allocator::model::request::LeaseRequest;

/// Name of the number of leases in a `ResourceQuota`.
pub const QUOTA_RESOURCE: &str = "count/proxyleases.leases.crawl.example.com";
/// How many different selectors the waiting leases of a namespace can have. Each selector needs its own sorted list of
/// free proxies, and building one blocks all other leases.
pub const MAX_WAITING_SELECTORS: usize = 64;

/// The bytes of the server's memory that a namespace may use with the default quota.
const MEMORY_SHARE: usize = 56 << 20;

/// The divisor for the part of each quota that extra leases leave to others: 8 leaves an eighth. An *extra* lease is
/// one that a crawler holds beyond the number that it needs.
const EXTRA_LEASE_MARGIN_DIVISOR: usize = 8;

/// Limits for every namespace and every pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseLimits {
    pub per_namespace: usize,
    pub per_pod: usize,
}

impl Default for LeaseLimits {
    fn default() -> Self {
        Self {
            per_namespace: 1000,
            per_pod: 64,
        }
    }
}

impl LeaseLimits {
    /// Scales a namespace's limit for the default quota to a higher quota. A lower one keeps it.
    pub(crate) fn scale(self, limit: usize) -> usize {
        let default = Self::default().per_namespace;
        limit.max(limit.saturating_mul(self.per_namespace) / default)
    }
}

/// Namespace and name of a `ResourceQuota`.
pub type QuotaKey = (Arc<str>, Arc<str>);

#[derive(Debug, Default)]
pub(crate) struct Quotas {
    limits: LeaseLimits,
    /// Limits of `ResourceQuota` objects, by namespace and name.
    by_namespace: HashMap<Arc<str>, BTreeMap<Arc<str>, usize>>,
}

/// Why a create was refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ExceededQuota {
    /// There would be too many leases.
    Leases {
        /// Name of the `ResourceQuota`, or the flag that sets the limit.
        name: Arc<str>,
        used: usize,
        limit: usize,
    },
    /// Finalizers keep too many deleted leases, which hold no slots but use memory.
    Finalizers { namespace: Arc<str>, kept: usize },
    /// Leases would wait with more than [`MAX_WAITING_SELECTORS`] selectors.
    Selectors,
}

impl fmt::Display for ExceededQuota {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            // The words of kube-apiserver.
            Self::Leases { name, used, limit } => write!(
                f,
                "exceeded quota: {name}, requested: {QUOTA_RESOURCE}=1, used: {QUOTA_RESOURCE}={used}, \
                 limited: {QUOTA_RESOURCE}={limit}"
            ),
            Self::Finalizers { namespace, kept } => write!(
                f,
                "finalizers keep {kept} deleted leases in namespace {namespace:?} (ended ones count as deleted): \
                 remove them from metadata.finalizers"
            ),
            Self::Selectors => write!(
                f,
                "leases of this namespace wait with {MAX_WAITING_SELECTORS} different selectors: use one of these, or \
                 create the lease without waitSeconds"
            ),
        }
    }
}

/// Whether leases of the namespace would wait with too many selectors if this one waited, too. Concurrent creates may exceed
/// the limit.
pub(crate) fn exceeds_selectors<'a>(
    request: &LeaseRequest,
    waiting: impl FnOnce() -> HashSet<&'a Candidates>,
) -> bool {
    let selected = request.selected();
    if !selected.has_selector() {
        return false;
    }
    let selectors = waiting();
    selectors.len() >= MAX_WAITING_SELECTORS && !selectors.contains(&selected)
}

impl Quotas {
    pub(crate) fn new(limits: LeaseLimits) -> Self {
        Self {
            limits,
            by_namespace: HashMap::new(),
        }
    }

    pub(crate) fn memory_share(&self) -> usize {
        self.limits.scale(MEMORY_SHARE)
    }

    /// The first limit that another lease would exceed. Its namespace has `used` leases, and its pod `used_by_pod`.
    pub(crate) fn exceeded(
        &self,
        lease: &NewLease,
        used: usize,
        used_by_pod: Option<usize>,
    ) -> Option<ExceededQuota> {
        let namespace = &lease.key.namespace;
        if lease.terminating >= self.limits.per_namespace {
            return Some(ExceededQuota::Finalizers {
                namespace: Arc::clone(namespace),
                kept: lease.terminating,
            });
        }
        let quotas = self.by_namespace.get(namespace).into_iter().flatten();
        let flag = (
            "--max-leases-per-namespace of lease-apiserver",
            self.limits.per_namespace,
        );
        let exceeded = quotas
            .map(|(name, limit)| (&**name, *limit))
            .chain([flag])
            .find(|(_, limit)| used >= *limit);
        exceeded
            .map(|(name, limit)| ExceededQuota::Leases {
                name: name.into(),
                used,
                limit,
            })
            .or_else(|| self.exceeded_by_pod(used_by_pod?))
    }

    /// How many extra leases the quotas have room for. It is `None` if there are too many already.
    pub(crate) fn room_for_extras(
        &self,
        namespace: &str,
        used: usize,
        used_by_pod: Option<usize>,
    ) -> Option<usize> {
        let room = |limit: usize, used| {
            let margin = limit.div_ceil(EXTRA_LEASE_MARGIN_DIVISOR);
            (limit - margin).checked_sub(used)
        };
        let quotas = self.by_namespace.get(namespace).into_iter().flatten();
        let limit = quotas
            .map(|(_, limit)| *limit)
            .fold(self.limits.per_namespace, usize::min);
        let in_pod = used_by_pod.map_or(Some(usize::MAX), |used| room(self.limits.per_pod, used));
        Some(room(limit, used)?.min(in_pod?))
    }

    pub(crate) fn exceeded_by_pod(&self, used: usize) -> Option<ExceededQuota> {
        let limit = self.limits.per_pod;
        (used >= limit).then(|| ExceededQuota::Leases {
            name: "--max-leases-per-pod of lease-apiserver".into(),
            used,
            limit,
        })
    }

    /// Sets the limit of a `ResourceQuota`, or removes it if `limit` is `None`.
    pub(crate) fn set(&mut self, (namespace, name): QuotaKey, limit: Option<usize>) {
        let quotas = self.by_namespace.entry(Arc::clone(&namespace)).or_default();
        match limit {
            Some(limit) => drop(quotas.insert(name, limit)),
            None => drop(quotas.remove(&name)),
        }
        if quotas.is_empty() {
            self.by_namespace.remove(&namespace);
        }
    }

    /// Forgets the quotas that a complete list of their namespace no longer contains.
    pub(crate) fn retain(&mut self, existing: &CompleteList<QuotaKey>) {
        self.by_namespace.retain(|namespace, quotas| {
            if existing.scope.contains(namespace) {
                quotas.retain(|name, _| {
                    let key = (Arc::clone(namespace), Arc::clone(name));
                    existing.objects.contains(&key)
                });
            }
            !quotas.is_empty()
        });
    }
}
