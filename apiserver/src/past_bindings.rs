//! Remembers the bindings that leases have given up, so that reports which arrive later still count. A *binding* is
//! one assignment of a proxy to a lease. It ends when the lease does, or in an *exchange*, when a rotating lease gets
//! another exit.
//!
//! They are only in memory, so reports about a lease that was deleted before a restart do not count.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use crawl_api::lease::ProxyLease;
use crawl_api::lease_report::LeaseBinding;
use parking_lot::Mutex;
use runtime_kit::clock::Clock;
use runtime_kit::tables::shrink_if_sparse;

use crate::allocator::lease::LeaseKey;
use crate::allocator::{Counts, NamespaceQueues};
use crate::binding_log::BindingLog;
use crate::objects::lease::binding::{Binding, MAX_REPORT_DELAY};

/// The most bindings that are remembered. If there are more, the namespace with the most loses its oldest. Those that ended
/// in an exchange do not count, because the allocator limits their rate.
const MAX_BINDINGS: usize = 20_000;
/// The bytes of a binding in all tables, without the texts whose length a user chooses.
const BINDING_BYTES: usize = 850;
/// The bytes of its latest bindings that a namespace keeps, however full its share of memory is.
const KEPT_BYTES: usize = 1 << 20;

#[derive(Debug)]
pub struct PastBindings {
    clock: Arc<dyn Clock>,
    bindings: Mutex<Bindings>,
    log: Arc<BindingLog>,
}

/// Identifies a binding by the uid of the proxy and the binding's serial number on it.
pub(crate) type BindingId = (Arc<str>, i64);

#[derive(Debug, Default)]
struct Bindings {
    by_id: HashMap<BindingId, Box<Remembered>>,
    /// The last binding by namespace and name of the lease.
    by_lease: HashMap<(Arc<str>, Arc<str>), BindingId>,
    oldest_first: NamespaceQueues<Added>,
    /// The number of bindings in `oldest_first` that ended in an exchange.
    exchanged: usize,
    /// The bytes of the bindings, by namespace.
    memory: Counts,
}

#[derive(Debug)]
struct Remembered {
    binding: Binding,
    /// The binding that a lease of this name had before.
    previous: Option<BindingId>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Added {
    id: BindingId,
    is_exchanged: bool,
}

impl PastBindings {
    pub fn new(clock: Arc<dyn Clock>) -> Arc<Self> {
        Arc::new(Self {
            clock,
            bindings: Mutex::default(),
            log: Arc::default(),
        })
    }

    /// The log that gets one line for each ended binding.
    pub fn log(&self) -> &Arc<BindingLog> {
        &self.log
    }

    /// Adds the binding of a lease that is being deleted, or gives up its proxy.
    pub fn add(&self, lease: &ProxyLease) {
        let is_exchanged = false;
        self.insert(lease, is_exchanged);
    }

    /// Adds the binding of a lease that gets another exit at a rotation.
    pub(crate) fn add_exchanged(&self, lease: &ProxyLease) {
        let is_exchanged = true;
        self.insert(lease, is_exchanged);
    }

    fn insert(&self, lease: &ProxyLease, is_exchanged: bool) {
        let Some(mut binding) = Binding::of(lease, &*self.clock) else {
            return;
        };
        let now = self.clock.elapsed();
        binding.ended_at.get_or_insert(now);
        let id = (Arc::clone(&binding.proxy_uid), binding.token);
        let lease = lease_name(&binding);
        let namespace = Arc::clone(&binding.lease.namespace);
        let mut bindings = self.bindings.lock();
        let previous = bindings.by_lease.insert(lease, id.clone());
        // The write that was to end the binding may have failed, so a later call has the true end.
        if let Some(known) = bindings.by_id.get_mut(&id) {
            known.binding.ended_at = binding.ended_at;
            return;
        }
        bindings.memory.add(&namespace, memory(&binding));
        let remembered = Box::new(Remembered { binding, previous });
        bindings.by_id.insert(id.clone(), remembered);
        let added = Added { id, is_exchanged };
        bindings.oldest_first.insert(&namespace, (now, added));
        bindings.exchanged += usize::from(is_exchanged);
        bindings.forget_surplus();
    }

    /// The bytes of a namespace's bindings that [`Self::free`] can free.
    pub(crate) fn spare_memory(&self, namespace: &str) -> usize {
        let bytes = self.bindings.lock().memory.get(Some(namespace));
        bytes.saturating_sub(KEPT_BYTES)
    }

    /// Forgets the oldest bindings of a namespace, until `bytes` are free or only [`KEPT_BYTES`] remain.
    pub(crate) fn free(&self, namespace: &str, bytes: usize) {
        let mut bindings = self.bindings.lock();
        let wanted = bindings.memory.get(Some(namespace)).saturating_sub(bytes);
        bindings.shrink(namespace, wanted.max(KEPT_BYTES));
    }

    /// A past binding of a lease with this name: the one that `named` names, or the last one.
    pub fn get(
        &self,
        namespace: &str,
        name: &str,
        named: Option<&LeaseBinding>,
    ) -> Option<Binding> {
        let bindings = self.bindings.lock();
        let id = match named {
            Some(named) => (Arc::from(named.proxy_uid.as_str()), named.token),
            None => bindings
                .by_lease
                .get(&(namespace.into(), name.into()))?
                .clone(),
        };
        let binding = &bindings.by_id.get(&id)?.binding;
        let lease = &binding.lease;
        let is_of_this_lease = *lease.namespace == *namespace && *lease.name == *name;
        is_of_this_lease.then(|| binding.clone())
    }

    /// The past bindings of a lease, beginning with the latest.
    pub(crate) fn of_lease(&self, lease: &LeaseKey) -> Vec<BindingId> {
        let bindings = self.bindings.lock();
        let name = (Arc::clone(&lease.namespace), Arc::clone(&lease.name));
        let find = |id: Option<&BindingId>| bindings.by_id.get_key_value(id?);
        let latest = find(bindings.by_lease.get(&name));
        std::iter::successors(latest, |(_, later)| find(later.previous.as_ref()))
            // A binding that was forgotten and added again could close a circle.
            .take(bindings.by_id.len())
            .take_while(|(_, past)| past.binding.lease.uid == lease.uid)
            .map(|(id, _)| id.clone())
            .collect()
    }

    /// Forgets the bindings of a deleted namespace, so that the next one cannot report on them.
    pub(crate) fn forget_namespace(&self, namespace: &str) {
        self.bindings.lock().shrink(namespace, 0);
    }

    /// Frees old bindings also while no lease is deleted. Runs for ever.
    pub(crate) async fn forget_old(self: Arc<Self>) {
        loop {
            self.clock.sleep(MAX_REPORT_DELAY / 10).await;
            let mut bindings = self.bindings.lock();
            bindings.forget_old(self.clock.elapsed());
            shrink_if_sparse(&mut bindings.by_id);
            shrink_if_sparse(&mut bindings.by_lease);
        }
    }
}

impl Bindings {
    fn forget_old(&mut self, now: Duration) {
        let Some(too_old) = now.checked_sub(MAX_REPORT_DELAY + Duration::from_nanos(1)) else {
            return;
        };
        let old: Vec<_> = self.oldest_first.until(too_old).cloned().collect();
        for entry in old {
            self.forget(&entry);
        }
    }

    /// Forgets the oldest bindings of a namespace, until the others take at most `bytes`.
    fn shrink(&mut self, namespace: &str, bytes: usize) {
        while self.memory.get(Some(namespace)) > bytes {
            let Some(oldest) = self.oldest_first.of(namespace).next().cloned() else {
                return;
            };
            self.forget(&oldest);
        }
    }

    /// Forgets the bindings beyond [`MAX_BINDINGS`].
    fn forget_surplus(&mut self) {
        while self.oldest_first.len() > MAX_BINDINGS + self.exchanged {
            let Some(oldest) = self.oldest_first.longest().next().cloned() else {
                return;
            };
            self.forget(&oldest);
        }
    }

    /// Takes the binding of an entry in `oldest_first` out of all tables.
    fn forget(&mut self, entry: &(Duration, Added)) {
        let (_, Added { id, is_exchanged }) = entry;
        let Some(binding) = self.by_id.remove(id).map(|it| it.binding) else {
            return;
        };
        let namespace = &binding.lease.namespace;
        self.oldest_first.remove(namespace, entry);
        self.exchanged -= usize::from(*is_exchanged);
        self.memory.subtract(namespace, memory(&binding));
        let lease = lease_name(&binding);
        if self.by_lease.get(&lease) == Some(id) {
            self.by_lease.remove(&lease);
        }
    }
}

/// The estimated memory of a remembered binding, in bytes.
fn memory(binding: &Binding) -> usize {
    let host = binding.host.as_deref().map_or(0, str::len);
    let session = binding.session.as_ref().map_or(0, |key| key.text_bytes());
    let names = binding.lease.name.len() + binding.holder.len() + binding.target.len();
    BINDING_BYTES + names + host + session
}

fn lease_name(binding: &Binding) -> (Arc<str>, Arc<str>) {
    let lease = &binding.lease;
    (Arc::clone(&lease.namespace), Arc::clone(&lease.name))
}
