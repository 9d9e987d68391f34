//! All leases in memory, with indexes for each kind of lookup.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use runtime_kit::tables::shrink_if_sparse;

use crate::allocator::model::constraints::SessionKey;
use crate::allocator::model::lease::{LeaseKey, NewLease, RequestKey, TrackedLease};
use crate::allocator::model::proxy_info::ProxyId;

#[derive(Debug, Default)]
pub(crate) struct LeaseIndex {
    /// By uid. Boxed, because up to half of the table is empty.
    leases: HashMap<Arc<str>, Box<TrackedLease>>,
    /// Committed leases by the time at which they end.
    ends: BTreeSet<(Duration, Arc<str>)>,
    slot_ends: BTreeSet<SlotEnd>,
    /// Uids of leases by the uid of their pod.
    pods: HashMap<Arc<str>, BTreeSet<Arc<str>>>,
    /// Uid of the lease that a request made.
    requests: HashMap<RequestKey, Arc<str>>,
    /// By namespace and name.
    names: HashMap<(Arc<str>, Arc<str>), Arc<str>>,
    /// Number of leases of a session on a proxy and for a target.
    sessions: HashMap<Arc<SessionKey>, HashMap<SessionUse, usize>>,
    /// Number of leases by namespace.
    namespaces: HashMap<Arc<str>, usize>,
}

/// Proxy and target; no proxy while the lease waits.
type SessionUse = (Option<ProxyId>, Option<Arc<str>>);

/// Proxy, target, the time at which the slot becomes free, uid of the lease. A lease with a target has two
/// entries: one with its target, and one with `None` for lookups by proxy alone.
type SlotEnd = (ProxyId, Option<Arc<str>>, Duration, Arc<str>);

fn slot_ends(lease: &TrackedLease) -> [Option<SlotEnd>; 2] {
    let Some(proxy) = lease.proxy else {
        return [None, None];
    };
    // While a release is pending, the slot can already be granted again. The target is free when it is stored.
    let end = if lease.releasing {
        Duration::ZERO
    } else {
        lease.ends_at()
    };
    let entry = |target| (proxy, target, end, Arc::clone(&lease.key.uid));
    [
        (!lease.releasing).then(|| entry(None)),
        lease.target.clone().map(|target| entry(Some(target))),
    ]
}

fn namespaced_name(key: &LeaseKey) -> (Arc<str>, Arc<str>) {
    (Arc::clone(&key.namespace), Arc::clone(&key.name))
}

impl LeaseIndex {
    pub(crate) fn get(&self, uid: &str) -> Option<&TrackedLease> {
        self.leases.get(uid).map(Box::as_ref)
    }

    /// Adds a lease, or replaces the one with the same uid.
    pub(crate) fn insert(&mut self, lease: TrackedLease) {
        let uid = Arc::clone(&lease.key.uid);
        self.remove(&uid);
        if lease.committed {
            self.ends.insert((lease.ends_at(), Arc::clone(&uid)));
        }
        if let Some(pod) = &lease.pod_uid {
            self.pods
                .entry(Arc::clone(pod))
                .or_default()
                .insert(Arc::clone(&uid));
        }
        if let Some(request) = &lease.request {
            self.requests.insert(request.clone(), Arc::clone(&uid));
        }
        self.slot_ends
            .extend(slot_ends(&lease).into_iter().flatten());
        self.names
            .insert(namespaced_name(&lease.key), Arc::clone(&uid));
        if let Some(session) = &lease.session {
            let uses = self.sessions.entry(Arc::clone(session)).or_default();
            *uses.entry((lease.proxy, lease.target.clone())).or_default() += 1;
        }
        let namespace = Arc::clone(&lease.key.namespace);
        *self.namespaces.entry(namespace).or_default() += 1;
        self.leases.insert(uid, Box::new(lease));
    }

    pub(crate) fn remove(&mut self, uid: &str) -> Option<TrackedLease> {
        let lease = *self.leases.remove(uid)?;
        shrink_if_sparse(&mut self.leases);
        shrink_if_sparse(&mut self.names);
        shrink_if_sparse(&mut self.requests);
        self.ends
            .remove(&(lease.ends_at(), Arc::clone(&lease.key.uid)));
        for end in slot_ends(&lease).into_iter().flatten() {
            self.slot_ends.remove(&end);
        }
        // Another lease may have taken the name or the request since.
        let name = namespaced_name(&lease.key);
        if self.names.get(&name) == Some(&lease.key.uid) {
            self.names.remove(&name);
        }
        if let Some(number) = self.namespaces.get_mut(&lease.key.namespace) {
            *number -= 1;
            if *number == 0 {
                self.namespaces.remove(&lease.key.namespace);
            }
        }
        if let Some(request) = &lease.request
            && self.requests.get(request) == Some(&lease.key.uid)
        {
            self.requests.remove(request);
        }
        if let Some(session) = &lease.session
            && let Some(uses) = self.sessions.get_mut(session)
        {
            let used = (lease.proxy, lease.target.clone());
            if let Some(count) = uses.get_mut(&used) {
                *count -= 1;
                if *count == 0 {
                    uses.remove(&used);
                }
            }
            if uses.is_empty() {
                self.sessions.remove(session);
            }
        }
        if let Some(pod) = &lease.pod_uid
            && let Some(uids) = self.pods.get_mut(pod)
        {
            uids.remove(uid);
            if uids.is_empty() {
                self.pods.remove(pod);
            }
        }
        Some(lease)
    }

    /// Changes a lease and updates the indexes.
    pub(crate) fn update(&mut self, uid: &str, change: impl FnOnce(&mut TrackedLease)) {
        if let Some(mut lease) = self.remove(uid) {
            change(&mut lease);
            self.insert(lease);
        }
    }

    /// Moves the expiry of each lease that has a proxy by `extra`, but not beyond a whole ttl from `now`.
    pub(crate) fn extend_all(&mut self, extra: Duration, now: Duration) {
        let bound = self.leases.values().filter(|lease| lease.proxy.is_some());
        let uids: Vec<_> = bound.map(|lease| Arc::clone(&lease.key.uid)).collect();
        for uid in uids {
            self.update(&uid, |lease| {
                let extended = (lease.expires_at + extra).min(now + lease.ttl);
                lease.expires_at = lease.expires_at.max(extended);
            });
        }
    }

    /// The store has the lease, so it can expire.
    pub(crate) fn set_committed(&mut self, uid: &str) {
        if let Some(lease) = self.leases.get_mut(uid) {
            lease.committed = true;
            self.ends
                .insert((lease.ends_at(), Arc::clone(&lease.key.uid)));
        }
    }

    /// The lease of an earlier create that `new` repeats: it has the same uid, name or request.
    pub(crate) fn find_duplicate(&self, new: &NewLease) -> Option<&TrackedLease> {
        let uids = [
            Some(&new.key.uid),
            self.names.get(&namespaced_name(&new.key)),
            new.request
                .as_ref()
                .and_then(|request| self.requests.get(request)),
        ];
        uids.into_iter().flatten().find_map(|uid| self.get(uid))
    }

    /// Looks at all leases.
    pub(crate) fn for_target(&self, target: &str) -> impl Iterator<Item = &TrackedLease> {
        let leases = self.leases.values().map(Box::as_ref);
        leases.filter(move |lease| lease.target.as_deref() == Some(target))
    }

    pub(crate) fn of_request(&self, request: &RequestKey) -> Option<&TrackedLease> {
        self.get(self.requests.get(request)?)
    }

    /// Whether a session has a lease, or one that waits.
    pub(crate) fn has_session(&self, session: &SessionKey) -> bool {
        self.sessions.contains_key(session)
    }

    /// Whether a session has a lease for this target on a proxy.
    pub(crate) fn has_session_lease(
        &self,
        session: &SessionKey,
        proxy: ProxyId,
        target: Option<&Arc<str>>,
    ) -> bool {
        let uses = self.sessions.get(session);
        uses.is_some_and(|uses| uses.contains_key(&(Some(proxy), target.cloned())))
    }

    /// When the next lease ends.
    pub(crate) fn next_end(&self) -> Option<Duration> {
        self.ends.first().map(|(end, _)| *end)
    }

    /// Leases that must end now, at most `limit`.
    pub(crate) fn expired(&self, now: Duration, limit: usize) -> Vec<TrackedLease> {
        self.ends
            .iter()
            .take_while(|(end, _)| *end <= now)
            .take(limit)
            .filter_map(|(_, uid)| self.get(uid))
            .cloned()
            .collect()
    }

    pub(crate) fn of_pod(&self, pod: &str) -> Vec<LeaseKey> {
        let uids = self.pods.get(pod).into_iter().flatten();
        uids.filter_map(|uid| self.get(uid))
            .map(|lease| lease.key.clone())
            .collect()
    }

    pub(crate) fn number_of_pod(&self, pod: &str) -> usize {
        self.pods.get(pod).map_or(0, BTreeSet::len)
    }

    pub(crate) fn number_in(&self, namespace: &str) -> usize {
        self.namespaces.get(namespace).copied().unwrap_or(0)
    }

    /// Uids of all pods that have leases.
    pub(crate) fn pods(&self) -> Vec<Arc<str>> {
        self.pods.keys().cloned().collect()
    }

    /// Uids of the leases that hold a slot of a proxy, with the time at which each ends, earliest first.
    /// With a target, only the leases for it.
    pub(crate) fn on_proxy<'a>(
        &'a self,
        proxy: ProxyId,
        target: Option<&'a Arc<str>>,
    ) -> impl Iterator<Item = (&'a Arc<str>, Duration)> {
        let first = (proxy, target.cloned(), Duration::ZERO, Arc::default());
        self.slot_ends
            .range(first..)
            .take_while(move |(on, given, ..)| *on == proxy && given.as_ref() == target)
            .map(|(_, _, end, uid)| (uid, *end))
    }
}
