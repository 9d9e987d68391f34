//! The state that all reconciliations of pools share: clients, caches, and what the controller
//! remembers in memory. One reconciliation of one pool is called a *pass*.

use std::sync::{Arc, OnceLock};

use controller_kit::events::Events;
use controller_kit::object_state::ObjectStates;
use controller_kit::unreadable::UnreadableObjects;
use crawl_api::autoscale::auto_scaler::AutoScaler;
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::Proxy;
use kube::Client;
use kube::api::ObjectMeta;
use kube::runtime::reflector::{ObjectRef, Store};
use runtime_kit::Clock;
use tokio_util::sync::CancellationToken;

use super::expectations::Expectations;
use super::harmless_edits::Comparisons;
use super::lease_counts::LeaseCounter;
use super::limits::SUPPORTED_MEMBERS;
use super::list::downloads::ListDownloads;
use super::list::member_secrets::MemberSecrets;
use super::list::secrets::ParsedLists;
use crate::brakes::exhaustion::ExhaustedPlacements;
use crate::health::Engine;
use crate::lease_api_client::LeaseApi;
use crate::proxy;

/// The shared state of the pool controller.
pub struct Context {
    pub(super) client: Client,
    pub(super) proxies: Store<Proxy>,
    /// The cache of AutoScalers. It is set only if this process also runs their controller.
    pub(super) scalers: OnceLock<Store<AutoScaler>>,
    pub(super) unreadable: UnreadableObjects<Proxy>,
    pub(super) events: Events,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) lease_api: LeaseApi,
    pub(super) leases: LeaseCounter,
    /// The backoff and the last status write of each pool.
    pub(super) states: ObjectStates,
    /// The writes of members that the cache does not show yet.
    pub(super) expectations: Expectations,
    /// The placements that have recently given a member no machine.
    pub(super) exhausted: ExhaustedPlacements,
    /// Knows what machine a spec asks for. Without it, no edit of a template counts as harmless.
    pub(super) proxy_controller: Option<Arc<proxy::Context>>,
    /// Which members keep their machines after an edit of their template.
    pub(super) comparisons: Comparisons,
    /// The lists of proxies that pools download from a vendor.
    pub(super) downloads: ListDownloads,
    pub(super) max_list_proxies: usize,
    /// The lists of proxies that pools have in a Secret.
    pub(super) parsed_lists: ParsedLists,
    pub(super) member_secrets: MemberSecrets,
    /// The cache of pools. It is set by [`Self::with_interruptions`].
    pub(super) pools: Option<Store<ProxyPool>>,
    pub(super) shutdown: CancellationToken,
    /// Tries new passwords from a downloaded list. Without it they are used untried.
    pub(super) health: Option<Engine>,
}

impl Context {
    pub fn new(
        client: Client,
        proxies: Store<Proxy>,
        leases: LeaseApi,
        events: Events,
        clock: Arc<dyn Clock>,
    ) -> Self {
        Self {
            client,
            proxies,
            scalers: OnceLock::new(),
            unreadable: UnreadableObjects::default(),
            events,
            clock,
            lease_api: leases.clone(),
            leases: LeaseCounter::new(leases),
            states: ObjectStates::default(),
            expectations: Expectations::default(),
            exhausted: ExhaustedPlacements::default(),
            proxy_controller: None,
            comparisons: Comparisons::default(),
            downloads: ListDownloads::default(),
            max_list_proxies: SUPPORTED_MEMBERS,
            parsed_lists: ParsedLists::default(),
            member_secrets: MemberSecrets::default(),
            pools: None,
            shutdown: CancellationToken::new(),
            health: None,
        }
    }

    pub(crate) fn with_health_engine(mut self, health: Engine) -> Self {
        self.downloads.downloader = health.downloader();
        self.health = Some(health);
        self
    }

    /// Sets the record of Proxies that cannot be decoded, and of which the cache has only a part.
    pub(crate) fn with_unreadable(self, unreadable: UnreadableObjects<Proxy>) -> Self {
        Self { unreadable, ..self }
    }

    pub(crate) fn with_proxy_controller(mut self, context: Arc<proxy::Context>) -> Self {
        self.proxy_controller = Some(context);
        self
    }

    pub(crate) fn with_max_list_proxies(self, max_list_proxies: usize) -> Self {
        Self {
            max_list_proxies,
            ..self
        }
    }

    /// Lets a long pass end early when its pool changes in this cache, and when the process stops.
    pub(crate) fn with_interruptions(
        self,
        pools: Store<ProxyPool>,
        shutdown: CancellationToken,
    ) -> Self {
        Self {
            pools: Some(pools),
            shutdown,
            ..self
        }
    }

    /// Whether the pass over this state of a pool should start no more writes.
    pub(super) fn is_interrupted(&self, pool: &ProxyPool) -> bool {
        let is_same = |cached: Arc<ProxyPool>| {
            let before = &pool.metadata;
            let now = &cached.metadata;
            now.uid == before.uid
                && now.generation == before.generation
                && now.deletion_timestamp.is_none()
        };
        let has_changed =
            |pools: &Store<ProxyPool>| !pools.get(&ObjectRef::from_obj(pool)).is_some_and(is_same);
        self.shutdown.is_cancelled() || self.pools.as_ref().is_some_and(has_changed)
    }

    /// Records that a Secret was created, changed or deleted. Returns the pools that have to read
    /// it again, because it has the credentials of one of their members.
    pub(crate) fn record_secret_change(&self, secret: &ObjectMeta) -> Vec<ObjectRef<ProxyPool>> {
        self.member_secrets.record_change(secret)
    }

    pub(crate) fn set_scalers(&self, scalers: Store<AutoScaler>) {
        self.scalers.get_or_init(|| scalers);
    }

    /// Forgets a pool that was deleted.
    pub fn forget(&self, uid: &str) {
        self.states.forget(uid);
        self.expectations.forget(uid);
        self.exhausted.forget(uid);
        self.comparisons.forget(uid);
        self.forget_list(uid);
    }

    /// Forgets the list of a pool, and the credentials that came from it.
    pub(super) fn forget_list(&self, uid: &str) {
        self.downloads.forget(uid);
        self.parsed_lists.forget(uid);
        self.member_secrets.forget(uid);
    }
}
