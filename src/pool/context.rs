//! What all passes share: clients, and state that is only in memory.

use std::sync::{Arc, OnceLock};

use crawl_api::autoscale::auto_scaler::AutoScaler;
use crawl_api::proxy::Proxy;
use kube::Client;
use kube::runtime::reflector::Store;
use runtime_kit::Clock;

use super::expectations::Expectations;
use super::lease_counts::LeaseCounter;
use super::list_downloads::ListDownloads;
use super::placement::ExhaustedPlacements;
use crate::events::Events;
use crate::health::Engine;
use crate::lease_api_client::LeaseApi;
use crate::object_state::ObjectStates;
use crate::unreadable::UnreadableObjects;

pub struct Context {
    pub(super) client: Client,
    pub(super) proxies: Store<Proxy>,
    /// It is set if this process also runs the controller of AutoScalers.
    pub(super) scalers: OnceLock<Store<AutoScaler>>,
    pub(super) unreadable: UnreadableObjects<Proxy>,
    pub(super) events: Events,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) lease_api: LeaseApi,
    pub(super) leases: LeaseCounter,
    pub(super) states: ObjectStates,
    pub(super) expectations: Expectations,
    pub(super) exhausted: ExhaustedPlacements,
    pub(super) downloads: ListDownloads,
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
            unreadable: UnreadableObjects::new(),
            events,
            clock,
            lease_api: leases.clone(),
            leases: LeaseCounter::new(leases),
            states: ObjectStates::default(),
            expectations: Expectations::default(),
            exhausted: ExhaustedPlacements::default(),
            downloads: ListDownloads::default(),
            health: None,
        }
    }

    pub(crate) fn with_health_engine(mut self, health: Engine) -> Self {
        self.downloads.downloader = health.downloader();
        self.health = Some(health);
        self
    }

    /// `unreadable` are the Proxies of which the cache has only a part.
    pub(crate) fn with_unreadable(self, unreadable: UnreadableObjects<Proxy>) -> Self {
        Self { unreadable, ..self }
    }

    pub(crate) fn set_scalers(&self, scalers: Store<AutoScaler>) {
        self.scalers.get_or_init(|| scalers);
    }

    /// Forgets a pool that was deleted.
    pub fn forget(&self, uid: &str) {
        self.states.forget(uid);
        self.expectations.forget(uid);
        self.exhausted.forget(uid);
        self.downloads.forget(uid);
    }
}
