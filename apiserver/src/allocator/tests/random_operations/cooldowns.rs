//! The random operations that start and end cooldowns. Each is applied to both the allocator and the reference model.
//! After each change, `bind_waiting` gives waiting leases the slots that have become free.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use rand::RngExt;

use super::leases::stored_as_waiting;
use super::reference_model::{Lease, exit_of};
use super::{Driver, NAMESPACES, TARGETS};
use crate::allocator::ban_history::BanKind;
use crate::allocator::cooldown_api::RefusalReport;
use crate::allocator::cooldowns::{ALL_TARGETS, Cooldown, CooldownKey};
use crate::allocator::lease::LeaseKey;
use crate::allocator::tests::simulation::TTL;

/// Reports and cooldowns.
impl Driver {
    /// A random holder reports a success, a rate limit or a ban. It then keeps its lease, releases it, or asks for
    /// another exit.
    pub(super) fn report(&mut self) {
        let Some(uid) = self.pick_lease(|lease| lease.proxy.is_some()) else {
            return;
        };
        let lease = &self.model.leases[&uid];
        let proxy = &self.model.proxies[lease.proxy.as_ref().unwrap()];
        let exit = exit_of(proxy);
        let proxy_namespace = Arc::clone(&proxy.namespace);
        let target = lease
            .constraints
            .target
            .clone()
            .unwrap_or_else(|| ALL_TARGETS.into());
        let key = lease.key.clone();
        let session = lease.constraints.session_key();
        let refusals = [None, Some(BanKind::RateLimited), Some(BanKind::Banned)];
        let refusal = self.pick(&refusals).unwrap();
        if let Some(refusal) = refusal {
            let report = RefusalReport {
                refusal,
                exit: Arc::clone(&exit),
                target: Arc::clone(&target),
                proxy_namespace,
                lease_namespace: Arc::clone(&key.namespace),
                used_until: self.model.now,
                retry_after: Duration::ZERO,
                banned_proxy: None,
            };
            if let Some(cooldown) = self.simulation.report(&report) {
                self.model.cooldowns.insert(cooldown.key.clone(), cooldown);
            }
        }
        self.bind_waiting();
        match self.rng.random_range(0..3) {
            // The holder keeps its proxy.
            0 => {},
            1 => self.end(&uid),
            // It asks for another exit. Its session moves too, unless the cause is a rate limit.
            _ => {
                self.avoid(&key, &exit, &target);
                if let Some(session) = session
                    && refusal != Some(BanKind::RateLimited)
                {
                    self.allocator().replace_session_exit(&session, &exit, None);
                    self.model.replace_exit(&session, &exit);
                    self.bind_waiting();
                }
                self.replace(&key);
            },
        }
    }

    /// Keeps the namespace of a lease away from the exit that it gives up, for a few seconds.
    fn avoid(&mut self, key: &LeaseKey, exit: &Arc<str>, target: &Arc<str>) {
        self.allocator().avoid_exit(key, exit, target);
        let avoided = CooldownKey {
            namespace: Arc::clone(&key.namespace),
            name: format!("replaced/{}", key.uid).into(),
        };
        let cooldown = self.allocator().cooldown(&avoided).unwrap();
        self.model.cooldowns.insert(avoided, cooldown);
        self.bind_waiting();
    }

    /// A lease gives up its proxy and waits for another one.
    fn replace(&mut self, key: &LeaseKey) {
        let released = self.allocator().release(&key.uid).now_or_never();
        let extras = released.expect("no write is pending").unwrap();
        let lease = self.model.leases.get_mut(&key.uid).unwrap();
        if let Some(session) = &mut lease.constraints.session {
            // The server ignores `sessionWaits` after `Replace`.
            session.waits = false;
        }
        let stored = stored_as_waiting(lease, TTL);
        self.simulation.add_pending_wait(stored, extras);
        self.commit();
        let added = Lease {
            proxy: None,
            position: self.next_position(),
            ends_at: self.model.now + TTL,
            ..self.model.leases.remove(&key.uid).unwrap()
        };
        self.enqueue_and_bind(added);
    }

    /// A user deletes a cooldown.
    pub(super) fn delete_cooldown(&mut self) {
        let keys: Vec<_> = self.simulation.cooldowns.keys().cloned().collect();
        if let Some(key) = self.pick(&keys) {
            self.simulation.cooldowns.remove(&key);
            self.model.cooldowns.remove(&key);
            self.allocator().remove_cooldown(&key);
            self.bind_waiting();
        }
    }

    /// A user creates a cooldown.
    pub(super) fn create_cooldown(&mut self) {
        let Some(proxy) = self.pick_proxy() else {
            return;
        };
        let target = self.pick(&TARGETS).unwrap().unwrap_or(ALL_TARGETS);
        let cooldown = Cooldown {
            key: CooldownKey {
                namespace: self.pick(&NAMESPACES).unwrap().into(),
                name: self.rng.random_range(0..9).to_string().into(),
            },
            exit: exit_of(&proxy),
            target: target.into(),
            ends_at: self.model.now + Duration::from_secs(self.rng.random_range(1..200)),
            shared: false,
            cause: None,
            reporter: None,
            owner_ban: None,
            tenant_ban: None,
        };
        let key = &cooldown.key;
        if self.model.cooldowns.contains_key(key) {
            return;
        }
        self.simulation
            .cooldowns
            .insert(key.clone(), cooldown.clone());
        self.model.cooldowns.insert(key.clone(), cooldown.clone());
        self.allocator().start_cooldown(cooldown).finish();
        self.bind_waiting();
    }
}
