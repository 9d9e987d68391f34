//! Keeps track of the *list tasks*. A machine with a login for each lease has one, which tells it the live logins. The task itself
//! is in `login_lists`.
//!
//! `upsert` queues a request for the task, and the engine takes that request and starts it. The task ends when the proxy's entry
//! drops its `list_task`: because the proxy is removed, gets another endpoint, or no longer has such logins. For a Proxy that
//! is being deleted, `end_logins` ends it earlier, so that the controller can wait for its last list.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use crawl_api::endpoint::Endpoint;
use crawl_api::logins::SigningKey;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::MonitoredProxies;
use super::entry::Entry;
use crate::health::types::{LastList, MonitoredProxy, OutdatedLogins};

/// What a list task shares with the entry of its proxy.
#[derive(Default)]
pub(in crate::health) struct ListSignals {
    /// Cancelled when the machine no longer belongs to the proxy.
    pub(in crate::health) ended: CancellationToken,
    /// Set before `ended`, if the cause is the deletion of the Proxy.
    pub(in crate::health) is_proxy_deleted: AtomicBool,
    pub(in crate::health) last_list: OnceLock<LastList>,
    /// The last key that the machine has accepted, once that has been announced to the controller.
    accepted_key: Mutex<Option<SigningKey>>,
}

/// Ends a list task when it is dropped.
pub(super) struct ListTask(Arc<ListSignals>);

impl Drop for ListTask {
    fn drop(&mut self) {
        self.0.ended.cancel();
    }
}

impl MonitoredProxies {
    /// Asks the engine for a list task, if the proxy needs one and has none.
    pub(super) fn request_list_task(&self, entry: &mut Entry) {
        if entry.proxy.logins.is_none() || entry.list_task.is_some() {
            return;
        }
        let signals = Arc::<ListSignals>::default();
        entry.list_task = Some(ListTask(Arc::clone(&signals)));
        let task = (Arc::clone(&entry.proxy), signals);
        self.without_list_task.lock().push(task);
        self.added.notify_one();
    }

    /// The machines that need a task for their lists. Each is returned once.
    pub(in crate::health) fn take_without_list_task(
        &self,
    ) -> Vec<(Arc<MonitoredProxy>, Arc<ListSignals>)> {
        std::mem::take(&mut *self.without_list_task.lock())
    }

    /// See [`crate::health::Engine::end_logins`].
    pub(in crate::health) fn end_logins(&self, uid: &str) -> Option<LastList> {
        let entries = self.entries.lock();
        let ListTask(signals) = entries.get(uid)?.list_task.as_ref()?;
        signals.is_proxy_deleted.store(true, Ordering::Release);
        signals.ended.cancel();
        Some(
            signals
                .last_list
                .get()
                .cloned()
                .unwrap_or(LastList::Sending),
        )
    }

    /// See [`crate::health::Engine::accepted_key`].
    pub(in crate::health) fn accepted_key(&self, uid: &str) -> Option<(Endpoint, SigningKey)> {
        let entries = self.entries.lock();
        let entry = entries.get(uid)?;
        let ListTask(signals) = entry.list_task.as_ref()?;
        let key = signals.accepted_key.lock().clone()?;
        Some((entry.proxy.endpoint.clone(), key))
    }

    /// Tells the controller if a machine has accepted a new key. If the channel is full, a later call does it.
    pub(in crate::health) fn announce_key(
        &self,
        proxy: &MonitoredProxy,
        signals: &ListSignals,
        key: &SigningKey,
    ) {
        let mut announced = signals.accepted_key.lock();
        if announced.as_ref() != Some(key)
            && let Ok(permit) = self.changes.try_reserve()
        {
            *announced = Some(key.clone());
            permit.send(proxy.proxy.clone());
        }
    }

    /// The present settings of a proxy, unless it was removed or has another endpoint.
    pub(in crate::health) fn with_same_machine(
        &self,
        earlier: &MonitoredProxy,
    ) -> Option<Arc<MonitoredProxy>> {
        let entries = self.entries.lock();
        let present = &entries.get(&earlier.uid)?.proxy;
        (present.endpoint == earlier.endpoint).then(|| Arc::clone(present))
    }

    /// Puts into the latest verdict why the machine's list is outdated, or with `None` that it is not. A late call
    /// of a task is ignored if the proxy has no list task any more.
    pub(in crate::health) fn record_outdated_logins(
        &self,
        uid: &str,
        outdated: Option<OutdatedLogins>,
    ) {
        let mut entries = self.entries.lock();
        if let Some(entry) = entries.get_mut(uid).filter(|it| it.list_task.is_some()) {
            entry.history.set_outdated_logins(outdated);
        }
    }
}
