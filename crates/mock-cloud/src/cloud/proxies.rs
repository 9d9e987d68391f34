//! Starts and stops the proxies of the mock cloud, so that they match its instances.
//!
//! Each call of the API updates them before it answers. [`Cloud::run`] does so for the changes that come with time, such as
//! the end of a boot, and tries again if a port was in use.

use std::{
    collections::{BTreeSet, HashMap},
    sync::{Arc, Weak},
    time::Duration,
};

use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::Cloud;
use crate::{
    faults::Behaviour,
    logins::Key,
    model::InstanceState,
    proxy::{self, Gate, Proxy},
};

/// The time until the next attempt if the port of a proxy is in use.
const RETRY_BIND: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(super) struct Proxies {
    /// The proxies that listen, by the ID of their instance.
    running: HashMap<u64, Proxy>,
    /// The instances whose proxy may have to start or stop. An instance stays here until that is
    /// done, because a port can be in use, and a caller can be dropped.
    to_update: BTreeSet<u64>,
}

impl Cloud {
    /// Starts and stops proxies when instances change, until `stop`. Then stops all of them.
    pub async fn run(&self, stop: CancellationToken) {
        loop {
            let all_listen = self.update_proxies().await;
            let until_retry = if all_listen { None } else { Some(RETRY_BIND) };
            let until_change = self.time_to_next_proxy_change();
            let earliest = [until_change, until_retry].into_iter().flatten().min();
            tokio::select! {
                () = stop.cancelled() => break,
                () = self.changed.notified() => {},
                () = self.sleep_or_hang(earliest) => {},
            }
        }
        let mut proxies = self.proxies.lock().await;
        for (id, proxy) in std::mem::take(&mut proxies.running) {
            proxies.to_update.insert(id);
            proxy.stop().await;
        }
    }

    /// The time until a proxy may have to start or stop, or `None` if nothing is planned.
    fn time_to_next_proxy_change(&self) -> Option<Duration> {
        let now = self.clock.now();
        let change_at = self.inner.lock().state.instances.next_proxy_change()?;
        Some(Duration::try_from(now.duration_until(change_at)).unwrap_or_default())
    }

    /// Sleeps for this time. With `None`, it never returns.
    async fn sleep_or_hang(&self, duration: Option<Duration>) {
        match duration {
            Some(duration) => self.clock.sleep(duration).await,
            None => std::future::pending().await,
        }
    }

    /// Starts and stops proxies to match the instances. Returns false if a port was in use.
    pub(super) async fn update_proxies(&self) -> bool {
        let mut proxies = self.proxies.lock().await;
        let Proxies { running, to_update } = &mut *proxies;
        let wanted = self.take_wanted_specs(to_update);
        // All stops come before the starts, because a new proxy may need the port of an old one.
        for (id, spec) in &wanted {
            if running.get(id).map(Proxy::spec) == spec.as_ref() {
                continue;
            }
            if let Some(proxy) = running.remove(id) {
                proxy.stop().await;
            }
        }
        for (id, spec) in wanted {
            if let Some(spec) = spec
                && !running.contains_key(&id)
            {
                let Some(proxy) = self.start_proxy(id, spec) else {
                    // The instance stays in `to_update`, so it is tried again.
                    continue;
                };
                running.insert(id, proxy);
            }
            to_update.remove(&id);
        }
        to_update.is_empty()
    }

    /// Adds the instances whose change is due to `to_update`. Returns each instance of that set with
    /// the settings that its proxy should have, or with `None` if the proxy should not run.
    fn take_wanted_specs(&self, to_update: &mut BTreeSet<u64>) -> Vec<(u64, Option<proxy::Spec>)> {
        let now = self.clock.now();
        let mut inner = self.inner.lock();
        let instances = &mut inner.state.instances;
        while let Some(id) = instances.take_proxy_change(now) {
            to_update.insert(id);
        }
        let wanted_spec = |id: u64| {
            let record = instances.get(id)?;
            let listens = self.has_sockets
                && record.state(now) == Some(InstanceState::Running)
                && record.behaviour != Behaviour::Dead;
            listens.then(|| proxy::Spec::of(record, &self.connect_to))
        };
        to_update.iter().map(|&id| (id, wanted_spec(id))).collect()
    }

    /// Starts the proxy of an instance. If it cannot listen, logs that and returns `None`.
    fn start_proxy(&self, instance: u64, spec: proxy::Spec) -> Option<Proxy> {
        let address = spec.listen;
        let gate = spec.lease_key.as_ref().map(|key| Gate {
            key: Key::new(key),
            cloud: Weak::clone(&self.this),
            instance,
            clock: Arc::clone(&self.clock),
            close_tunnels_after: self.close_tunnels_after,
            list_changed: Notify::new(),
        });
        match Proxy::start(spec, gate.map(Arc::new)) {
            Ok(proxy) => Some(proxy),
            Err(error) => {
                tracing::warn!(%address, %error, "cannot listen; trying again");
                None
            },
        }
    }
}
