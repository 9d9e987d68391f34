//! The state that all reconciliations of Proxies share: clients, settings, and what the controller
//! remembers in memory. One reconciliation of one Proxy is called a *pass*.

use std::sync::Arc;
use std::time::Duration;

use controller_kit::events::Events;
use controller_kit::object_state::ObjectStates;
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::Proxy;
use kube::Client;
use kube::runtime::reflector::{ObjectRef, Store};
use providers::{Middleware, Providers};
use runtime_kit::{Clock, ErrorClass};

use super::failure::ProvisioningFailure;
use super::in_memory_state::InMemoryStates;
use super::vm_keys::VmKeys;
use crate::abandoned_instances::AbandonedInstances;
use crate::brakes::allowance_state::Allowances;
use crate::health::Engine;
use crate::lease_api_client::LeaseApi;
use crate::metrics::Replacements;
use crate::secret_cache::SecretCache;

/// The times between two passes over a Proxy that does not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PollIntervals {
    /// The interval while an instance starts.
    pub provisioning: Duration,
    /// The interval while an instance is drained or deleted.
    pub deletion: Duration,
    /// The interval while an instance runs.
    pub drift: Duration,
    /// The interval after the provider refused a call for lack of quota, capacity or permissions.
    pub quota: Duration,
}

/// Settings of this installation.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The UID of the namespace `kube-system`. Instances are tagged with it.
    pub cluster_id: String,
    /// The namespace of the operator.
    pub namespace: String,
    /// The prefix of instance names.
    pub name_prefix: String,
    /// Log creates and deletes instead of sending them.
    pub dry_run: bool,
    pub polls: PollIntervals,
}

/// The shared state of the Proxy controller.
pub struct Context {
    pub(super) client: Client,
    /// The record of instances that were left at their provider on purpose.
    pub(super) abandoned: AbandonedInstances,
    /// The copies of the keys of existing VMs.
    pub(super) vm_keys: VmKeys,
    pub(super) proxies: Store<Proxy>,
    pools: Store<ProxyPool>,
    /// The limits on creating and replacing instances that several Proxies share.
    pub(super) allowances: Allowances,
    pub(super) providers: Providers,
    /// The engine that probes the proxies.
    pub(super) health: Engine,
    pub(super) leases: LeaseApi,
    pub(super) events: Events,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) settings: Settings,
    /// What this controller remembers about each Proxy and its instance.
    pub(super) in_memory: InMemoryStates,
    /// The failed passes and the last write of each Proxy.
    pub(super) states: ObjectStates,
    /// The Secrets that earlier passes have read.
    pub(crate) secrets: Arc<SecretCache>,
    /// The metrics that count replacements.
    pub(crate) replacements: Replacements,
}

impl Context {
    #[expect(
        clippy::too_many_arguments,
        reason = "the parts of the program, each named by its type"
    )]
    pub fn new(
        client: Client,
        abandoned: AbandonedInstances,
        proxies: Store<Proxy>,
        pools: Store<ProxyPool>,
        providers: Providers,
        health: Engine,
        leases: LeaseApi,
        events: Events,
        clock: Arc<dyn Clock>,
        settings: Settings,
    ) -> Self {
        Self {
            vm_keys: VmKeys::new(client.clone(), &settings.namespace),
            client,
            abandoned,
            allowances: Allowances::new(proxies.clone(), pools.clone()),
            proxies,
            pools,
            providers,
            health,
            leases,
            events,
            secrets: Arc::new(SecretCache::new(Arc::clone(&clock))),
            clock,
            settings,
            in_memory: InMemoryStates::default(),
            states: ObjectStates::default(),
            replacements: Replacements::default(),
        }
    }

    /// The provider of a Proxy, if the providers file has it.
    pub(super) fn provider_of(&self, proxy: &Proxy) -> Option<&Middleware> {
        let name = proxy.spec.provider.as_deref()?;
        self.providers.get(name).map(AsRef::as_ref)
    }

    /// The pool that owns a Proxy, unless that is gone or is being deleted.
    pub(super) fn live_pool_of(&self, proxy: &Proxy) -> Option<Arc<ProxyPool>> {
        let owner = proxy.pool()?;
        let name = ObjectRef::new(&owner.name).within(proxy.metadata.namespace.as_deref()?);
        self.pools.get(&name).filter(|pool| {
            let metadata = &pool.metadata;
            metadata.uid.as_ref() == Some(&owner.uid) && metadata.deletion_timestamp.is_none()
        })
    }

    /// Ends the backoff of the Proxies whose calls this provider refused because of its
    /// credentials. Returns these Proxies.
    pub fn end_backoff_for_credentials(&self, provider: &str) -> Vec<ObjectRef<Proxy>> {
        let refused = |failure: &ProvisioningFailure| {
            matches!(
                failure.class,
                ErrorClass::Unauthenticated | ErrorClass::Forbidden
            )
        };
        let mut woken = Vec::new();
        for proxy in self.proxies.state() {
            if proxy.spec.provider.as_deref() != Some(provider) {
                continue;
            }
            let has_ended = self.in_memory.end_backoff_if(&proxy, refused);
            if has_ended {
                woken.push(ObjectRef::from_obj(proxy.as_ref()));
            }
        }
        woken
    }

    /// The members that need a pass because their pool has changed.
    pub(crate) fn members_to_wake(&self, pool: &ProxyPool) -> Vec<ObjectRef<Proxy>> {
        self.allowances.members_to_wake(pool)
    }

    /// Forgets a Proxy that was deleted.
    pub fn forget(&self, uid: &str) {
        self.health.remove(uid);
        self.in_memory.forget(uid);
        self.states.forget(uid);
    }
}
