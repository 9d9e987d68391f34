//! All leases in memory, with indexes for each kind of lookup.
//!
//! A *fencing token* is the serial number under which a lease got its proxy. A *crawl* is the set of leases that one
//! process rotates through a pool for one site. A lease is *releasing* while the write that ends it is pending.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use runtime_kit::tables::shrink_if_sparse;

use crate::allocator::model::constraints::{CrawlKey, SessionKey};
use crate::allocator::model::lease::{LeaseKey, NewLease, RequestKey, TrackedLease};
use crate::allocator::model::proxy_info::ProxyId;

#[derive(Debug, Default)]
pub(crate) struct LeaseIndex {
    /// The leases by uid. They are boxed, because up to half of the table is empty.
    leases: HashMap<Arc<str>, Box<TrackedLease>>,
    /// Committed leases by the time at which they end.
    ends: BTreeSet<(Duration, Arc<str>)>,
    /// The leases that hold a slot.
    slot_ends: BTreeSet<SlotEnd>,
    /// The fencing tokens of the leases that have a proxy, including those whose release is not stored yet.
    tokens: BTreeSet<(ProxyId, i64)>,
    /// The leases that have a proxy, by target.
    target_ends: HashMap<Arc<str>, BTreeSet<SlotEnd>>,
    /// Uids of leases by the uid of their pod.
    pods: HashMap<Arc<str>, BTreeSet<Arc<str>>>,
    /// The uid of the lease that was created with each `spec.requestID`.
    requests: HashMap<RequestKey, Arc<str>>,
    /// Number of leases of a session on a proxy and for a target.
    sessions: HashMap<Arc<SessionKey>, HashMap<SessionUse, usize>>,
    /// Number of slots that each crawl holds.
    crawls: HashMap<Arc<CrawlKey>, usize>,
    namespaces: HashMap<Arc<str>, Namespace>,
}

#[derive(Debug, Default)]
struct Namespace {
    /// Number of leases. Two of them can have the same name while one is being deleted.
    leases: usize,
    /// Uids by name.
    names: HashMap<Arc<str>, Arc<str>>,
}

/// The proxy and the target of a session's lease. The proxy is `None` while the lease waits.
type SessionUse = (Option<ProxyId>, Option<Arc<str>>);

/// Proxy, the time at which the slot or the target becomes free, and uid of the lease.
type SlotEnd = (ProxyId, Duration, Arc<str>);

/// The entry of a lease in the indexes of slots and targets. It is `None` while the lease waits for a proxy.
fn slot_end(lease: &TrackedLease) -> Option<SlotEnd> {
    let end = if lease.releasing {
        Duration::ZERO
    } else {
        lease.ends_at()
    };
    Some((lease.proxy?, end, Arc::clone(&lease.key.uid)))
}

/// Returns the table's entry for `name`, and creates it if need be. It also points `name` at the table's copy of the
/// string, so that all leases share one allocation.
fn entry_of<'a, V: Default>(table: &'a mut HashMap<Arc<str>, V>, name: &mut Arc<str>) -> &'a mut V {
    let entry = table.entry(Arc::clone(name));
    *name = Arc::clone(entry.key());
    entry.or_default()
}

impl LeaseIndex {
    pub(crate) fn get(&self, uid: &str) -> Option<&TrackedLease> {
        self.leases.get(uid).map(Box::as_ref)
    }

    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = &TrackedLease> {
        self.leases.values().map(Box::as_ref)
    }

    pub(crate) fn tokens_on(&self, proxy: ProxyId) -> impl Iterator<Item = i64> {
        let range = (proxy, i64::MIN)..=(proxy, i64::MAX);
        self.tokens.range(range).map(|(_, token)| *token)
    }

    /// Adds a lease, or replaces the one with the same uid.
    pub(crate) fn insert(&mut self, mut lease: TrackedLease) {
        let uid = Arc::clone(&lease.key.uid);
        self.remove(&uid);
        if lease.committed {
            self.ends.insert((lease.ends_at(), Arc::clone(&uid)));
        }
        self.tokens.extend(lease.proxy.zip(lease.token));
        if let Some(pod) = &mut lease.pod_uid {
            entry_of(&mut self.pods, pod).insert(Arc::clone(&uid));
        }
        if let Some(request) = &lease.request {
            self.requests.insert(request.clone(), Arc::clone(&uid));
        }
        if let Some(end) = slot_end(&lease) {
            if let Some(target) = &mut lease.target {
                entry_of(&mut self.target_ends, target).insert(end.clone());
            }
            // While a release is pending, the slot can already be granted again. The target is free when it is stored.
            if !lease.releasing {
                self.slot_ends.insert(end);
                if let Some(crawl) = &lease.crawl {
                    *self.crawls.entry(Arc::clone(crawl)).or_default() += 1;
                }
            }
        }
        if let Some(session) = &lease.session {
            let uses = self.sessions.entry(Arc::clone(session)).or_default();
            *uses.entry((lease.proxy, lease.target.clone())).or_default() += 1;
        }
        let namespace = entry_of(&mut self.namespaces, &mut lease.key.namespace);
        namespace.leases += 1;
        let name = Arc::clone(&lease.key.name);
        namespace.names.insert(name, Arc::clone(&uid));
        self.leases.insert(uid, Box::new(lease));
    }

    pub(crate) fn remove(&mut self, uid: &str) -> Option<TrackedLease> {
        let lease = *self.leases.remove(uid)?;
        shrink_if_sparse(&mut self.leases);
        shrink_if_sparse(&mut self.target_ends);
        shrink_if_sparse(&mut self.requests);
        self.ends
            .remove(&(lease.ends_at(), Arc::clone(&lease.key.uid)));
        if let Some(token) = lease.proxy.zip(lease.token) {
            self.tokens.remove(&token);
        }
        if let Some(end) = slot_end(&lease) {
            self.free_slot(&lease, &end);
        }
        if let Some(namespace) = self.namespaces.get_mut(&lease.key.namespace) {
            // Another lease may have taken the name or the request since.
            if namespace.names.get(&lease.key.name) == Some(&lease.key.uid) {
                namespace.names.remove(&lease.key.name);
                shrink_if_sparse(&mut namespace.names);
            }
            namespace.leases -= 1;
            if namespace.leases == 0 {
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

    /// Removes a lease that had a proxy from the indexes of slots, crawls and targets.
    fn free_slot(&mut self, lease: &TrackedLease, end: &SlotEnd) {
        let held_slot = self.slot_ends.remove(end);
        if held_slot
            && let Some(crawl) = &lease.crawl
            && let Some(held) = self.crawls.get_mut(crawl)
        {
            *held -= 1;
            if *held == 0 {
                self.crawls.remove(crawl);
            }
        }
        if let Some(target) = &lease.target
            && let Some(ends) = self.target_ends.get_mut(target)
        {
            ends.remove(end);
            if ends.is_empty() {
                self.target_ends.remove(target);
            }
        }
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

    /// Records that the store has the lease, so that it can expire.
    pub(crate) fn set_committed(&mut self, uid: &str) {
        if let Some(lease) = self.leases.get_mut(uid) {
            lease.committed = true;
            self.ends
                .insert((lease.ends_at(), Arc::clone(&lease.key.uid)));
        }
    }

    /// The lease of an earlier create that `new` repeats: it has the same uid, name or request.
    pub(crate) fn find_duplicate(&self, new: &NewLease) -> Option<&TrackedLease> {
        let namespace = self.namespaces.get(&new.key.namespace);
        let uids = [
            Some(&new.key.uid),
            namespace.and_then(|namespace| namespace.names.get(&new.key.name)),
            new.request
                .as_ref()
                .and_then(|request| self.requests.get(request)),
        ];
        uids.into_iter().flatten().find_map(|uid| self.get(uid))
    }

    /// The leases for a target that have a proxy.
    pub(crate) fn for_target(&self, target: &str) -> impl Iterator<Item = &TrackedLease> {
        let ends = self.target_ends.get(target).into_iter().flatten();
        ends.filter_map(|(_, _, uid)| self.get(uid))
    }

    /// The number of slots that a crawl holds.
    pub(crate) fn held_by(&self, crawl: Option<&CrawlKey>) -> usize {
        crawl
            .and_then(|it| self.crawls.get(it).copied())
            .unwrap_or(0)
    }

    /// Whether the crawl of a lease has more leases than it needs.
    pub(crate) fn is_extra(&self, lease: &TrackedLease) -> bool {
        let crawl = lease.crawl.as_deref();
        crawl.is_some_and(|it| self.held_by(crawl) > it.needed_leases)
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

    /// Leases that must end now, earliest first.
    pub(crate) fn expired(&self, now: Duration) -> impl Iterator<Item = &TrackedLease> {
        self.ends
            .iter()
            .take_while(move |(end, _)| *end <= now)
            .filter_map(|(_, uid)| self.get(uid))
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
        self.namespaces.get(namespace).map_or(0, |it| it.leases)
    }

    /// Uids of all pods that have leases.
    pub(crate) fn pods(&self) -> Vec<Arc<str>> {
        self.pods.keys().cloned().collect()
    }

    /// Uids of the leases that hold a slot of a proxy, with the time at which each ends, earliest first. With a
    /// target, it returns only the leases for that target, including those that are releasing.
    pub(crate) fn on_proxy<'a>(
        &'a self,
        proxy: ProxyId,
        target: Option<&'a Arc<str>>,
    ) -> impl Iterator<Item = (&'a Arc<str>, Duration)> {
        let ends = match target {
            Some(target) => self.target_ends.get(target),
            None => Some(&self.slot_ends),
        };
        ends.into_iter()
            .flat_map(move |ends| ends.range((proxy, Duration::ZERO, Arc::<str>::default())..))
            .take_while(move |(id, ..)| *id == proxy)
            .map(|(_, end, uid)| (uid, *end))
    }
}
