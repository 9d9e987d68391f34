//! Remembers the leases that were denied a proxy and whose clients are expected to try again. They count as demand
//! for autoscalers.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use crate::allocator::model::constraints::SessionKey;
use crate::allocator::model::pool_info::PoolKey;
use crate::allocator::model::request::LeaseRequest;
use crate::allocator::rules::Reason;

/// The most denied leases of a pool. Beyond it, those that end first are forgotten.
const MAX_LEASES: usize = 5_000;

/// Identifies all attempts to create one lease. It is a hash, because names can be long.
pub type AttemptId = u64;

/// The denied leases of each pool.
#[derive(Debug, Default)]
pub(crate) struct DeniedLeases(HashMap<PoolKey, DeniedLeasesOfPool>);

#[derive(Debug, Default)]
struct DeniedLeasesOfPool {
    leases: HashMap<AttemptId, DeniedLease>,
    ends: BTreeSet<(Duration, AttemptId)>,
    of_sessions: BTreeSet<(SessionAtSite, AttemptId)>,
}

/// A session, and the registrable domain of its lease.
type SessionAtSite = (Arc<SessionKey>, Option<Arc<str>>);

fn session_at_site(request: &LeaseRequest) -> Option<SessionAtSite> {
    Some((request.session_key()?, request.target.clone()))
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DeniedLease {
    pub(crate) request: Arc<LeaseRequest>,
    /// `None` if there were no candidates.
    pub(crate) reason: Option<Reason>,
    /// Monotonic time at which nobody wants the lease any more, unless it is denied again.
    pub(crate) ends_at: Duration,
}

impl DeniedLeases {
    /// Adds a denied lease. An earlier attempt with the same `id` is replaced.
    pub(crate) fn add(&mut self, pool: &PoolKey, id: AttemptId, lease: DeniedLease) {
        let pool = self.0.entry(pool.clone()).or_default();
        pool.remove(id);
        pool.ends.insert((lease.ends_at, id));
        let session = session_at_site(&lease.request);
        pool.of_sessions
            .extend(session.map(|session| (session, id)));
        pool.leases.insert(id, lease);
        if pool.leases.len() > MAX_LEASES {
            pool.remove_soonest_ending();
        }
    }

    pub(crate) fn remove(&mut self, pool: &PoolKey, id: AttemptId) {
        if let Some(pool) = self.0.get_mut(pool) {
            pool.remove(id);
        }
    }

    /// Removes all attempts that the session of this request has made for its site, whatever their names and holders.
    pub(crate) fn remove_session(&mut self, pool: &PoolKey, request: &LeaseRequest) {
        let Some((pool, session)) = self.0.get_mut(pool).zip(session_at_site(request)) else {
            return;
        };
        let attempts = (session.clone(), AttemptId::MIN)..=(session, AttemptId::MAX);
        let ids: Vec<_> = pool
            .of_sessions
            .range(attempts)
            .map(|(_, id)| *id)
            .collect();
        for id in ids {
            pool.remove(id);
        }
    }

    pub(crate) fn remove_pool(&mut self, pool: &PoolKey) {
        self.0.remove(pool);
    }

    pub(crate) fn forget_namespace(&mut self, namespace: &str) {
        self.0.retain(|pool, _| *pool.namespace != *namespace);
        for pool in self.0.values_mut() {
            let ids: Vec<_> = pool
                .leases
                .iter()
                .filter(|(_, lease)| *lease.request.namespace == *namespace)
                .map(|(id, _)| *id)
                .collect();
            for id in ids {
                pool.remove(id);
            }
        }
    }

    pub(crate) fn all(&self, now: Duration) -> Vec<DeniedLease> {
        let leases = self.0.values().flat_map(|pool| pool.leases.values());
        leases.filter(|it| it.ends_at > now).cloned().collect()
    }

    /// Forgets the denied leases of a pool that nobody wants any more, and returns the others.
    pub(crate) fn of_pool(&mut self, pool: &PoolKey, now: Duration) -> Vec<DeniedLease> {
        let Some(denied) = self.0.get_mut(pool) else {
            return Vec::new();
        };
        while denied.ends.first().is_some_and(|(end, _)| *end <= now) {
            denied.remove_soonest_ending();
        }
        denied.leases.values().cloned().collect()
    }
}

impl DeniedLeasesOfPool {
    fn remove(&mut self, id: AttemptId) {
        if let Some(lease) = self.leases.remove(&id) {
            self.ends.remove(&(lease.ends_at, id));
            if let Some(session) = session_at_site(&lease.request) {
                self.of_sessions.remove(&(session, id));
            }
        }
    }

    fn remove_soonest_ending(&mut self) {
        if let Some((_, id)) = self.ends.pop_first() {
            self.remove(id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::allocator::testing;
    use crate::allocator::tests::simulation::for_target;

    fn ending_at(seconds: u64) -> DeniedLease {
        DeniedLease {
            request: Arc::new(LeaseRequest::of(&for_target(None))),
            reason: Some(Reason::AtCapacity),
            ends_at: Duration::from_secs(seconds),
        }
    }

    #[test]
    fn repeated_attempts_count_once_until_the_last_one_ends() {
        let mut leases = DeniedLeases::default();
        let pool = testing::pool();
        // The second attempt of lease 1 replaces its first. So lease 2 counts until second 60, and lease 1 until 80.
        for (id, end) in [(1, 90), (2, 60), (1, 80)] {
            leases.add(&pool, id, ending_at(end));
        }
        let mut count = |at| leases.of_pool(&pool, Duration::from_secs(at)).len();
        assert_eq!([59, 60, 79, 80].map(&mut count), [2, 1, 1, 0]);
    }

    #[test]
    fn the_number_of_leases_is_limited() {
        let mut leases = DeniedLeases::default();
        let pool = testing::pool();
        for id in 0..6_000 {
            leases.add(&pool, id, ending_at(id));
        }
        let kept = leases.0.get(&pool).expect("denied leases");
        assert_eq!(kept.leases.len(), 5_000);
        assert_eq!(kept.ends.len(), 5_000);
        assert!(!kept.leases.contains_key(&999));
    }
}
