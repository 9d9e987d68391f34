//! Keeps track of the *list tasks*. A machine with a login for each lease has one, which tells it the live logins. The task itself
//! is in `login_lists`.
//!
//! `upsert` queues a request for the task, and the engine takes that request and starts it. The task ends when the proxy's entry
//! drops its `list_task`: because the proxy is removed, gets another endpoint, or no longer has such logins.

use tokio_util::sync::CancellationToken;

use super::MonitoredProxies;
use super::entry::Entry;
use crate::health::types::{MonitoredProxy, OutdatedLogins};

impl MonitoredProxies {
    /// Asks the engine for a list task, if the proxy needs one and has none.
    pub(super) fn request_list_task(&self, entry: &mut Entry) {
        if entry.proxy.logins.is_none() || entry.list_task.is_some() {
            return;
        }
        let ended = CancellationToken::new();
        entry.list_task = Some(ended.clone().drop_guard());
        let task = (entry.proxy.clone(), ended);
        self.without_list_task.lock().push(task);
        self.added.notify_one();
    }

    /// The machines that need a task for their lists. Each is returned once.
    pub(in crate::health) fn take_without_list_task(
        &self,
    ) -> Vec<(MonitoredProxy, CancellationToken)> {
        std::mem::take(&mut *self.without_list_task.lock())
    }

    /// The present settings of a proxy, unless it was removed or has another endpoint.
    pub(in crate::health) fn with_same_machine(
        &self,
        earlier: &MonitoredProxy,
    ) -> Option<MonitoredProxy> {
        let entries = self.entries.lock();
        let present = &entries.get(&earlier.uid)?.proxy;
        (present.endpoint == earlier.endpoint).then(|| present.clone())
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
