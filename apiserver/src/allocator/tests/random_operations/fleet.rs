//! The random operations that change proxies and quotas, or restart the server. Each is applied to both the allocator
//! and the reference model. After each change, `bind_waiting` gives waiting leases the slots that have become free.

use std::collections::BTreeSet;
use std::sync::Arc;

use crawl_api::endpoint::Scheme;
use crawl_api::proxy::NotAccepting;
use rand::RngExt;

use super::{Driver, MAX_PROXIES, NAMESPACES, pool};
use crate::allocator::lease::StoredState;
use crate::allocator::proxy_info::ProxyInfo;
use crate::allocator::tests::simulation::{TTL, number_of};
use crate::allocator::{grants_record, testing};

/// Proxies, quotas and restarts.
impl Driver {
    pub(super) fn observe_proxy(&mut self, proxy: ProxyInfo) {
        self.model
            .proxies
            .insert(Arc::clone(&proxy.uid), proxy.clone());
        self.allocator().observe_proxy(proxy);
        self.bind_waiting();
    }

    /// Adds a proxy with a random pool, scheme, label and exit IP. Several proxies may have the same exit IP.
    pub(super) fn add_proxy(&mut self) {
        if self.model.proxies.len() >= MAX_PROXIES {
            return;
        }
        self.last_proxy += 1;
        let mut proxy = testing::proxy(&self.last_proxy.to_string(), self.rng.random_range(1..=3));
        let pools = [Some("eu"), Some("eu"), Some("us"), None];
        proxy.pool = self.pick(&pools).unwrap().map(pool);
        // A third of the proxies have no known exit IP, and the others have one of four.
        let exit = self.rng.random_range(1..=6);
        proxy.exit_ip = (exit > 2).then(|| format!("203.0.113.{exit}").into());
        if self.rng.random_bool(0.2) {
            proxy.endpoint.as_mut().unwrap().scheme = Scheme::Socks5;
        }
        if self.rng.random_bool(0.3) {
            proxy.labels.insert("geo".into(), "us".into());
        }
        if self.rng.random_bool(0.1) {
            proxy.denied_targets.push("b.example".into());
        }
        self.observe_proxy(proxy);
    }

    pub(super) fn change_proxy(&mut self) {
        let Some(mut proxy) = self.pick_proxy() else {
            return;
        };
        proxy.resource_version += 1;
        proxy.max_leases = self.rng.random_range(0..=3);
        proxy.accepting = if proxy.max_leases == 0 {
            Err(NotAccepting::Unleasable)
        } else if self.rng.random_bool(0.3) {
            Err(NotAccepting::Draining)
        } else {
            Ok(())
        };
        if self.rng.random_bool(0.3) {
            let geo = self.pick(&["eu", "us"]).unwrap();
            proxy.labels.insert("geo".into(), geo.into());
        }
        let uid = Arc::clone(&proxy.uid);
        self.observe_proxy(proxy);
        self.simulation.start_write_limits(&uid);
        if !self.simulation.pending.is_empty() {
            self.commit();
            self.bind_waiting();
        }
    }

    pub(super) fn delete_proxy(&mut self) {
        if let Some(proxy) = self.pick_proxy() {
            self.delete(&proxy.uid);
        }
    }

    /// Deletes a proxy. Checks that exactly its leases are revoked, and that its stored record can be removed
    /// afterwards.
    pub(super) fn delete(&mut self, uid: &Arc<str>) {
        self.model.proxies.remove(uid);
        self.allocator().observe_proxy_deletion(uid, "ProxyGone");
        self.bind_waiting();
        let leases = self.model.leases.values();
        let on_proxy: BTreeSet<_> = leases
            .filter(|lease| lease.proxy.as_ref() == Some(uid))
            .map(|lease| Arc::clone(&lease.key.uid))
            .collect();
        let revoked: BTreeSet<_> = self
            .allocator()
            .take_outdated_conditions()
            .into_iter()
            .map(|(lease, _)| lease.key.uid)
            .collect();
        assert_eq!(revoked, on_proxy);
        for lease in on_proxy {
            self.end(&lease);
        }
        let record = self.simulation.records.remove(&grants_record::key(uid));
        let version = record.map_or(0, |(version, _)| version);
        assert_eq!(self.allocator().removable_record(uid), Some(version));
        self.allocator().confirm_record_removal(uid);
    }

    pub(super) fn change_quota(&mut self) {
        let namespace = self.pick(&NAMESPACES).unwrap();
        let limit = if self.rng.random_bool(0.5) {
            Some(self.rng.random_range(0..9))
        } else {
            None
        };
        match limit {
            Some(limit) => drop(self.quotas.insert(namespace, limit)),
            None => drop(self.quotas.remove(namespace)),
        }
        let quota = (namespace.into(), "quota".into());
        self.allocator().observe_quota(quota, limit);
    }

    /// Restarts the server. The ttl or the wait of each lease begins again, and waiting leases keep their order.
    pub(super) fn restart(&mut self) {
        self.simulation.write_sessions();
        let proxies: Vec<_> = self.model.proxies.values().cloned().collect();
        self.simulation.crash(&proxies);
        for (namespace, limit) in &self.quotas {
            let quota = ((*namespace).into(), "quota".into());
            self.allocator().observe_quota(quota, Some(*limit));
        }
        self.model.cooldowns = self.simulation.cooldowns.clone();
        self.model.forget_pace();
        for (uid, lease) in &mut self.model.leases {
            let wait = match self.simulation.waiting.get(uid).map(|lease| &lease.state) {
                Some(StoredState::Pending(_, wait)) => *wait,
                Some(StoredState::Bound(_) | StoredState::Ended) | None => TTL,
            };
            lease.ends_at = self.model.now + wait;
            lease.position = number_of(&lease.key);
        }
        self.last_position = self.last_position.max(self.simulation.lease_count);
        self.bind_waiting();
    }
}
