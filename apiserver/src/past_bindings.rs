//! Remembers the bindings that leases have given up, so that reports which arrive later still count. A *binding* is
//! one assignment of a proxy to a lease. It ends when the lease does, or in an *exchange*, when a rotating lease gets
//! another exit.
//!
//! They are only in memory, so reports about a lease that was deleted before a restart do not count.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use crawl_api::lease::ProxyLease;
use crawl_api::lease_report::LeaseBinding;
use parking_lot::Mutex;
use runtime_kit::clock::Clock;
use runtime_kit::tables::shrink_if_sparse;

use crate::binding_log::BindingLog;
use crate::objects::lease::binding::{Binding, MAX_REPORT_DELAY};

/// The most bindings that are remembered. If there are more, the oldest are forgotten early. Those that ended in an exchange
/// do not count, because the allocator limits their rate.
const MAX_BINDINGS: usize = 20_000;

#[derive(Debug)]
pub struct PastBindings {
    clock: Arc<dyn Clock>,
    bindings: Mutex<Bindings>,
    log: Arc<BindingLog>,
}

/// Identifies a binding by the uid of the proxy and the binding's serial number on it.
type BindingId = (Arc<str>, i64);

#[derive(Debug, Default)]
struct Bindings {
    by_id: HashMap<BindingId, Box<Binding>>,
    /// The last binding by namespace and name of the lease.
    by_lease: HashMap<(Arc<str>, Arc<str>), BindingId>,
    oldest_first: VecDeque<Added>,
    /// The number of bindings in `oldest_first` that ended in an exchange.
    exchanged: usize,
}

#[derive(Debug)]
struct Added {
    at: Duration,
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
        let mut bindings = self.bindings.lock();
        bindings.by_lease.insert(lease, id.clone());
        let earlier = bindings.by_id.insert(id.clone(), Box::new(binding));
        if earlier.is_none() {
            bindings.oldest_first.push_back(Added {
                at: now,
                id,
                is_exchanged,
            });
            if is_exchanged {
                bindings.exchanged += 1;
            }
        }
        bindings.forget_old(now);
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
        let binding = bindings.by_id.get(&id)?;
        let lease = &binding.lease;
        let is_of_this_lease = *lease.namespace == *namespace && *lease.name == *name;
        is_of_this_lease.then(|| Binding::clone(binding))
    }

    /// Forgets the bindings of a deleted namespace, so that the next one cannot report on them.
    pub(crate) fn forget_namespace(&self, namespace: &str) {
        let is_other = |name: &str| name != namespace;
        let mut bindings = self.bindings.lock();
        bindings.by_id.retain(|_, it| is_other(&it.lease.namespace));
        bindings.by_lease.retain(|(name, _), _| is_other(name));
    }

    /// Frees old bindings also while no lease is deleted. Runs for ever.
    pub(crate) async fn forget_old(self: Arc<Self>) {
        loop {
            self.clock.sleep(MAX_REPORT_DELAY / 10).await;
            let mut bindings = self.bindings.lock();
            bindings.forget_old(self.clock.elapsed());
            shrink_if_sparse(&mut bindings.by_id);
            shrink_if_sparse(&mut bindings.by_lease);
            bindings.oldest_first.shrink_to_fit();
        }
    }
}

impl Bindings {
    fn must_forget_oldest(&self, now: Duration) -> bool {
        let is_outdated = |oldest: &Added| oldest.at + MAX_REPORT_DELAY < now;
        self.oldest_first.front().is_some_and(is_outdated)
            || self.oldest_first.len() > MAX_BINDINGS + self.exchanged
    }

    fn forget_old(&mut self, now: Duration) {
        while self.must_forget_oldest(now)
            && let Some(Added {
                id, is_exchanged, ..
            }) = self.oldest_first.pop_front()
        {
            if is_exchanged {
                self.exchanged -= 1;
            }
            let Some(binding) = self.by_id.remove(&id) else {
                continue;
            };
            let lease = lease_name(&binding);
            if self.by_lease.get(&lease) == Some(&id) {
                self.by_lease.remove(&lease);
            }
        }
    }
}

fn lease_name(binding: &Binding) -> (Arc<str>, Arc<str>) {
    let lease = &binding.lease;
    (Arc::clone(&lease.namespace), Arc::clone(&lease.name))
}
