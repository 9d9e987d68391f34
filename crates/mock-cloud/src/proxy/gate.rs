//! Checks the requests and tunnels of a proxy that has a login for each lease, by the rules in [`crate::logins`].
//!
//! A *binding* is one assignment of the proxy to a lease. The operator sends the proxy a *list*, which says which
//! bindings have ended and which hosts are forbidden.

use std::{
    future::pending,
    sync::{Arc, Weak},
    time::Duration,
};

use runtime_kit::Clock;
use tokio::sync::Notify;

use crate::{
    Cloud,
    logins::{Binding, Caller, Key, List, names_a_probe},
    model::{ErrorBody, ErrorCode, ProxyAuth},
};

/// The checks of a proxy that has a lease key. Its list is part of the cloud's state, so it outlives the proxy.
#[derive(Debug)]
pub(crate) struct Gate {
    pub(crate) key: Key,
    pub(crate) cloud: Weak<Cloud>,
    /// The ID of the instance on which the proxy runs.
    pub(crate) instance: u64,
    pub(crate) clock: Arc<dyn Clock>,
    /// The time for which a tunnel stays open after the end of its binding.
    pub(crate) close_tunnels_after: Duration,
    /// Wakes the open tunnels when a list arrives.
    pub(crate) list_changed: Notify,
}

/// Why a proxy does not serve a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Denial {
    /// The login is missing or wrong, or its binding has ended.
    Login,
    /// The owner of the proxy does not allow this host.
    Target,
}

impl Gate {
    /// Decides whether a login may reach a host, and returns its owner.
    pub(crate) fn admit(&self, login: &ProxyAuth, host: &str) -> Result<Caller, Denial> {
        let caller = self.key.identify(login, host).ok_or(Denial::Login)?;
        match &caller {
            Caller::Binding(binding) if self.has_ended(binding) => Err(Denial::Login),
            Caller::Binding(_) if self.list_says(|list| list.forbids(host)) => Err(Denial::Target),
            Caller::Binding(_) | Caller::Probe => Ok(caller),
        }
    }

    /// Says whether a login is refused for every host. SOCKS5 asks this before the client names a host.
    pub(crate) fn refuses_everywhere(&self, login: &ProxyAuth) -> bool {
        !names_a_probe(login) && self.admit(login, "") == Err(Denial::Login)
    }

    /// Stores a list if it is newer than the stored one. Returns the serial number of the list that
    /// the proxy has afterwards.
    pub(crate) async fn receive(&self, list: List) -> Result<u64, ErrorBody> {
        let stopped = || ErrorBody {
            code: ErrorCode::BackendError,
            message: "the cloud has stopped".to_owned(),
        };
        let cloud = self.cloud.upgrade().ok_or_else(stopped)?;
        cloud
            .change(|state, _| {
                // The tunnels that wake up here wait for the lock on the state, so they see the new list.
                self.list_changed.notify_waiters();
                state.receive_list(self.instance, list)
            })
            .await
    }

    /// Waits until the tunnel of this caller has to close: when its binding is revoked, or `close_tunnels_after` after
    /// any other end.
    pub(crate) async fn tunnel_expired(&self, caller: &Caller) {
        let Caller::Binding(binding) = caller else {
            return pending().await;
        };
        // A later list can show that the binding is live after all. The wait then begins anew.
        loop {
            self.wait_until(|| self.has_ended(binding)).await;
            tokio::select! {
                () = self.clock.sleep(self.close_tunnels_after) => return,
                () = self.wait_until(|| self.list_says(|list| list.is_revoked(binding))) => return,
                () = self.wait_until(|| !self.has_ended(binding)) => {},
            }
        }
    }

    async fn wait_until(&self, condition: impl Fn() -> bool) {
        loop {
            let changed = self.list_changed.notified();
            if condition() {
                return;
            }
            changed.await;
        }
    }

    fn has_ended(&self, binding: &Binding) -> bool {
        self.list_says(|list| list.has_ended(binding))
    }

    /// Answers a question about the machine's list. The answer is false if the machine has never had one.
    fn list_says(&self, question: impl FnOnce(&List) -> bool) -> bool {
        self.cloud
            .upgrade()
            .is_some_and(|cloud| cloud.list_says(self.instance, question))
    }
}
