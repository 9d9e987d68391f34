//! Watches `ProxyCooldown` objects, so that connections avoid an exit that a site has banned.
//!
//! The forwarder has to know the cooldowns itself, because the server applies them only when it grants a lease, and only to the
//! lease's target. A `Grant` describes the proxy that a lease has got.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use crawl_api::cooldown::{CooldownReason, ProxyCooldown, exits_covering};
use futures::StreamExt;
use jiff::Timestamp;
use kube::runtime::watcher;
use kube::{Api, Client, ResourceExt};
use lease_client::Grant;
use parking_lot::Mutex;
use runtime_kit::chain;
use runtime_kit::decode::{Decoded, readable_part};
use runtime_kit::watch::watch_decoded;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::log::Log;

/// How long the first lease of a namespace waits for its cooldowns.
const LIST_TIMEOUT: Duration = Duration::from_secs(3);

/// One cooldown of an exit, during which the exit may not be used for a site.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Cooldown {
    /// Registrable domain; `None` for all sites.
    pub(super) site: Option<String>,
    pub(super) until: Timestamp,
    /// Whether a reported ban has started it, so that open tunnels are of no use. Otherwise a user has asked for it.
    pub(super) is_reported: bool,
    /// Whether it applies to all namespaces that use the proxy.
    is_shared: bool,
}

impl Cooldown {
    /// Whether the cooldown applies to this site. With `None`, whether it applies to all sites.
    pub(super) fn covers(&self, domain: Option<&str>) -> bool {
        self.site.is_none() || self.site.as_deref() == domain
    }
}

/// The cooldowns of a namespace. The outer key is the exit IP, its /64 or the uid of the proxy, and the inner key is the
/// name of the object.
#[derive(Default)]
pub(super) struct NamespaceCooldowns {
    by_exit: HashMap<String, HashMap<String, Cooldown>>,
}

/// What a watch says about an object.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Presence {
    Exists,
    Deleted,
}

impl NamespaceCooldowns {
    /// Adds, updates or removes a cooldown, according to an event of the watch.
    fn set(&mut self, cooldown: Decoded<ProxyCooldown>, presence: Presence) {
        let Some(cooldown) = readable_part(cooldown) else {
            return;
        };
        let name = cooldown.name_any();
        let spec = cooldown.spec;
        let status = cooldown.status.unwrap_or_default();
        let site = spec.domain();
        let exit = spec.exit().or(spec.proxy_uid).unwrap_or_default();
        let of_exit = self.by_exit.entry(exit.clone()).or_default();
        if presence == Presence::Exists {
            let cooldown = Cooldown {
                site,
                until: spec.until.0,
                is_reported: status.reason != CooldownReason::Requested,
                is_shared: status.shared,
            };
            of_exit.insert(name, cooldown);
            return;
        }
        let was_known = of_exit.remove(&name).is_some();
        if was_known && of_exit.is_empty() {
            self.by_exit.remove(&exit);
        }
    }
}

/// The cooldowns of all namespaces that concern the forwarder's leases.
pub(super) struct Cooldowns {
    client: Client,
    /// The namespace of the leases.
    namespace: String,
    log: Arc<Log>,
    /// The cooldowns by namespace. A namespace appears when its first list has succeeded or failed.
    by_namespace: watch::Sender<HashMap<String, NamespaceCooldowns>>,
    /// The namespaces whose watch has been started.
    watched: Mutex<Vec<String>>,
    stop: CancellationToken,
}

impl Cooldowns {
    pub(super) fn new(client: Client, namespace: &str, log: Arc<Log>) -> Self {
        Self {
            client,
            namespace: namespace.to_owned(),
            log,
            by_namespace: watch::Sender::default(),
            watched: Mutex::default(),
            stop: CancellationToken::new(),
        }
    }

    pub(super) fn stop(&self) {
        self.stop.cancel();
    }

    /// Watches the namespaces that can have cooldowns for a proxy, and waits for their first lists.
    pub(super) async fn follow(self: &Arc<Self>, grant: &Grant) {
        let namespaces = [&self.namespace, &grant.proxy.namespace];
        for namespace in namespaces {
            let mut watched = self.watched.lock();
            if !watched.contains(namespace) {
                watched.push(namespace.clone());
                let task = Arc::clone(self).watch(namespace.clone());
                tokio::spawn(self.stop.clone().run_until_cancelled_owned(task));
            }
        }
        let mut known = self.by_namespace.subscribe();
        let listed =
            known.wait_for(|known| namespaces.iter().all(|name| known.contains_key(*name)));
        drop(tokio::time::timeout(LIST_TIMEOUT, listed).await);
    }

    /// Returns a receiver that is notified whenever a cooldown changes.
    pub(super) fn changes(&self) -> watch::Receiver<HashMap<String, NamespaceCooldowns>> {
        self.by_namespace.subscribe()
    }

    /// Returns the active cooldowns of this grant's exit. All cooldowns in the proxy's namespace apply, and so do the
    /// unshared ones in the namespace of our leases.
    pub(super) fn of(&self, grant: &Grant, now: Timestamp) -> Vec<Cooldown> {
        let exit = grant.exit_ip.as_ref().unwrap_or(&grant.proxy.uid);
        let exits: Vec<_> = exits_covering(exit).collect();
        let mut found = Vec::new();
        for (namespace, of_namespace) in &*self.by_namespace.borrow() {
            let applies = |cooldown: &&Cooldown| {
                *namespace == grant.proxy.namespace
                    || (*namespace == self.namespace && !cooldown.is_shared)
            };
            let active = exits
                .iter()
                .filter_map(|exit| of_namespace.by_exit.get(exit))
                .flat_map(HashMap::values)
                .filter(applies)
                .filter(|cooldown| now < cooldown.until);
            found.extend(active.cloned());
        }
        found
    }

    /// Changes the cooldowns of a namespace, which counts as listed from now on, and notifies all receivers.
    fn change(&self, namespace: &str, edit: impl FnOnce(&mut NamespaceCooldowns)) {
        self.by_namespace
            .send_modify(|known| edit(known.entry(namespace.to_owned()).or_default()));
    }

    /// Keeps the cooldowns of one namespace up to date.
    async fn watch(self: Arc<Self>, namespace: String) {
        let api = Api::namespaced(self.client.clone(), &namespace);
        let mut events = watch_decoded::<ProxyCooldown>(api, &watcher::Config::default(), &[]);
        // A list is collected here, and replaces the known cooldowns only when it is complete.
        let mut listed = NamespaceCooldowns::default();
        let mut has_warned = false;
        while let Some(event) = events.next().await {
            match event {
                Ok(watcher::Event::Init) => listed = NamespaceCooldowns::default(),
                Ok(watcher::Event::InitApply(cooldown)) => listed.set(cooldown, Presence::Exists),
                Ok(watcher::Event::InitDone) => {
                    self.change(&namespace, |known| *known = std::mem::take(&mut listed));
                },
                Ok(watcher::Event::Apply(cooldown)) => {
                    self.change(&namespace, |known| known.set(cooldown, Presence::Exists));
                },
                Ok(watcher::Event::Delete(cooldown)) => {
                    self.change(&namespace, |known| known.set(cooldown, Presence::Deleted));
                },
                Err(error) => {
                    // The namespace now counts as listed, so that no lease waits for it.
                    self.change(&namespace, |_| {});
                    let is_list = matches!(error, watcher::Error::InitialListFailed(_));
                    if is_list && !has_warned {
                        has_warned = true;
                        let text = format!(
                            "cannot list the proxycooldowns of namespace {namespace}, so they apply only to the target of \
                             a new lease: {}",
                            chain(&error)
                        );
                        self.log.warn(&namespace, &text);
                    }
                },
            }
        }
    }
}
