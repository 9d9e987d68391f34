//! The random operations on leases: creates, renewals, and all ways in which they end. Each is applied to both the
//! allocator and the reference model, which checks the allocator's answer.
//!
//! A free slot is first *reserved* for a waiting lease. The lease is *bound* when it is stored with that proxy.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crawl_api::endpoint::Scheme;
use futures::FutureExt;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use rand::RngExt;

use super::reference_model::Lease;
use super::{Driver, LIMITS, NAMESPACES, TARGETS, pool};
use crate::allocator::GrantOutcome;
use crate::allocator::constraints::{Candidates, LeaseConstraints, SessionConstraint, SessionKey};
use crate::allocator::disposition::LeaseDisposition;
use crate::allocator::lease::{LeaseKey, NewLease, StoredLease, StoredState};
use crate::allocator::tests::simulation::{TTL, in_geo};

/// Leases.
impl Driver {
    /// Draws what a new lease asks for. Only the namespace of the proxies may choose them without a pool.
    pub(super) fn constraints(&mut self) -> LeaseConstraints {
        let namespace: Arc<str> = self.pick(&NAMESPACES).unwrap().into();
        let labels = LabelSelector {
            match_labels: Some([("geo".to_owned(), "eu".to_owned())].into()),
            ..LabelSelector::default()
        };
        let own = [
            Candidates::Namespace(Arc::clone(&namespace)),
            Candidates::labels(&namespace, &labels).unwrap(),
        ];
        let pools = ["eu", "eu", "us"].map(|name| Candidates::Pool(pool(name)));
        let candidates = if &*namespace == NAMESPACES[0] {
            self.pick(&[&pools[..], &own].concat()).unwrap()
        } else {
            self.pick(&pools).unwrap()
        };
        let session = if self.rng.random_bool(0.3) {
            Some(SessionConstraint {
                key: Arc::new(SessionKey {
                    namespace: Arc::clone(&namespace),
                    candidates: candidates.clone(),
                    name: self.rng.random_range(0..3).to_string().into(),
                }),
                // Sessions do not end in this test.
                ttl: Duration::from_hours(10_000),
                required: self.rng.random_bool(0.3),
                waits: self.rng.random_bool(0.5),
            })
        } else {
            None
        };
        let schemes = [Scheme::Http, Scheme::Https, Scheme::Socks5];
        let accepted_schemes = self.rng.random_range(2..=3);
        // New members have the first label, only some present ones the second, and none the third.
        let geo = self.pick(&["eu", "eu", "us", "us", "asia"]).unwrap();
        let has_selector = candidates.pool().is_some() && self.rng.random_bool(0.3);
        LeaseConstraints {
            pools: Vec::new(),
            selector: in_geo(geo).filter(|_| has_selector),
            candidates,
            target: self.pick(&TARGETS).unwrap().map(Into::into),
            schemes: schemes[..accepted_schemes].iter().collect(),
            namespace,
            session,
            crawl: None,
        }
    }

    pub(super) fn is_quota_reached(&self, new: &NewLease) -> bool {
        let namespace = &*new.key.namespace;
        let quota = self.quotas.get(namespace).copied().unwrap_or(usize::MAX);
        let leases = self.model.leases.values();
        let in_namespace = leases
            .clone()
            .filter(|lease| &*lease.key.namespace == namespace);
        let of_pod = leases.filter(|lease| new.pod_uid.is_some() && lease.pod_uid == new.pod_uid);
        in_namespace.count() >= quota.min(LIMITS.per_namespace) || of_pod.count() >= LIMITS.per_pod
    }

    /// Draws how long a new lease may wait, and whether a pod holds it.
    fn random_lease(&mut self, constraints: &LeaseConstraints) -> NewLease {
        let namespace = Arc::clone(&constraints.namespace);
        let wait = if self.rng.random_bool(0.5) {
            Duration::from_secs(self.rng.random_range(1..=TTL.as_secs()))
        } else {
            Duration::ZERO
        };
        let pod_uid = if self.rng.random_bool(0.5) {
            let number = self.rng.random_range(0..2);
            Some(format!("{namespace}-{number}").into())
        } else {
            None
        };
        let mut new = NewLease {
            pod_uid,
            wait,
            ..self.simulation.new_lease()
        };
        new.key.namespace = namespace;
        new
    }

    /// Creates a random lease, and checks that it is granted, waits or is refused as the model says.
    pub(super) fn create(&mut self) {
        let constraints = self.constraints();
        let new = self.random_lease(&constraints);
        let wait = new.wait;
        let lease = Lease {
            key: new.key.clone(),
            constraints: constraints.clone(),
            pod_uid: new.pod_uid.clone(),
            proxy: None,
            position: self.next_position(),
            ends_at: self.model.now + TTL,
        };
        let free: Vec<_> = self
            .model
            .free_for(&constraints)
            .into_iter()
            .cloned()
            .collect();
        let has_quota = !self.is_quota_reached(&new);
        let cannot_wait = wait.is_zero() || self.model.is_exit_gone(&constraints);
        let outcome = self.allocator().grant(&constraints, &new).now_or_never();
        match outcome.expect("no write is pending").unwrap() {
            GrantOutcome::QuotaExceeded(exceeded) => assert!(!has_quota, "{exceeded}"),
            GrantOutcome::Denied(denial) => {
                assert!(has_quota, "{constraints:?}: {denial:?}");
                assert!(cannot_wait, "{constraints:?}: {denial:?}");
                assert!(free.is_empty(), "{constraints:?}: {denial:?}, but {free:?}");
                let candidates = self.model.number_in_denial(&constraints);
                assert_eq!(denial.candidates, candidates);
                assert_eq!(denial.counts.values().sum::<usize>(), candidates);
            },
            GrantOutcome::Waits(extras) => {
                assert!(has_quota, "{constraints:?}");
                assert!(!cannot_wait, "{constraints:?}");
                assert!(free.is_empty(), "{constraints:?} waits, but {free:?}");
                let stored = stored_as_waiting(&lease, wait);
                self.simulation.add_pending_wait(stored, extras);
                let is_stored = self.try_commit();
                if is_stored {
                    let ends_at = self.model.now + wait;
                    let lease = Lease { ends_at, ..lease };
                    self.model.leases.insert(Arc::clone(&lease.key.uid), lease);
                }
            },
            GrantOutcome::Granted(slot, extras) => {
                assert!(has_quota, "{constraints:?}");
                self.model.assign(lease, &slot.proxy.uid);
                let uid = Arc::clone(&new.key.uid);
                self.simulation.add_pending_grant(new.key, &slot, extras);
                let is_stored = self.try_commit();
                if !is_stored {
                    self.model.leases.remove(&uid);
                }
            },
            GrantOutcome::Exists(name) => panic!("the name {name} is new"),
        }
        self.bind_waiting();
    }

    /// Binds the leases for which slots are reserved, until there are no more.
    pub(super) fn bind_waiting(&mut self) {
        loop {
            let reserved = self.allocator().take_bindings();
            if reserved.is_empty() {
                return;
            }
            for key in &reserved {
                self.observe_reservation(&key.uid);
            }
            for key in reserved {
                self.bind(key);
            }
        }
    }

    /// Adds a lease to the model that has just joined the allocator's queue, and binds the waiting leases.
    pub(super) fn enqueue_and_bind(&mut self, lease: Lease) {
        let reserved = self.allocator().take_bindings();
        // The allocator has made the reservations before the lease's own without it, so the model must check them so too.
        let own = reserved.iter().position(|key| key.uid == lease.key.uid);
        let (before, after) = reserved.split_at(own.unwrap_or(reserved.len()));
        for key in before {
            self.observe_reservation(&key.uid);
        }
        self.model.leases.insert(Arc::clone(&lease.key.uid), lease);
        for key in after {
            self.observe_reservation(&key.uid);
        }
        if reserved.is_empty() {
            return;
        }
        for key in reserved {
            self.bind(key);
        }
        self.bind_waiting();
    }

    /// Stores a lease with its reserved slot. If that write is lost, the lease waits again.
    fn bind(&mut self, key: LeaseKey) {
        let uid = Arc::clone(&key.uid);
        // It may have lost its slot when another write failed, and got one again.
        self.observe_reservation(&uid);
        let Some((slot, extras)) = self.allocator().bind(&uid) else {
            // There was nothing to bind, because the list of reserved leases has this lease twice.
            let is_bound_in_model = self.model.leases[&uid].proxy.is_some();
            assert_eq!(is_bound_in_model, self.simulation.leases.contains_key(&uid));
            return;
        };
        self.simulation.add_pending_grant(key, &slot, extras);
        let is_stored = self.try_commit();
        let lease = self.model.leases.get_mut(&uid).unwrap();
        if is_stored {
            lease.ends_at = self.model.now + TTL;
        } else {
            lease.proxy = None;
        }
    }

    /// If the allocator has newly reserved a slot for this lease, checks that it was the lease's turn, and gives it
    /// the slot in the model too.
    fn observe_reservation(&mut self, uid: &Arc<str>) {
        let Some(proxy) = self.reserved_proxy(uid) else {
            return;
        };
        if self.model.leases[uid].proxy.is_none() {
            self.model.check_order(uid, &proxy, &self.unserved_leases());
            let lease = self.model.leases.remove(uid).unwrap();
            self.model.assign(lease, &proxy);
        }
    }

    /// The uid of the proxy on which the allocator has reserved a slot for a waiting lease.
    fn reserved_proxy(&self, uid: &Arc<str>) -> Option<Arc<str>> {
        let state = self.simulation.allocator.shared().read();
        let reserved = state.waiting().get(uid)?.reserved.as_ref()?;
        Some(Arc::clone(state.proxies().get(reserved.proxy)?.uid()))
    }

    /// The leases of the model that wait in the allocator without a reserved slot.
    fn unserved_leases(&self) -> BTreeSet<Arc<str>> {
        let state = self.simulation.allocator.shared().read();
        let is_unserved = |uid: &str| {
            let waiter = state.waiting().get(uid);
            waiter.is_some_and(|waiter| waiter.reserved.is_none())
        };
        self.model
            .leases
            .keys()
            .filter(|uid| is_unserved(uid))
            .cloned()
            .collect()
    }

    /// Deletes a lease, whether it waits or has a proxy.
    pub(super) fn end(&mut self, uid: &Arc<str>) {
        let was_waiting = self.simulation.waiting.remove(uid).is_some();
        if was_waiting {
            self.allocator().dequeue(uid);
        } else {
            self.simulation.start_release(uid);
            self.commit();
        }
        self.model.leases.remove(uid);
        self.bind_waiting();
    }

    pub(super) fn release(&mut self) {
        if let Some(uid) = self.pick_lease(|_| true) {
            self.end(&uid);
        }
    }

    pub(super) fn renew(&mut self) {
        let Some(uid) = self.pick_lease(|lease| lease.proxy.is_some()) else {
            return;
        };
        let ends_at = self.model.now + TTL;
        let row = self.simulation.leases.get_mut(&uid).unwrap();
        row.renewals += 1;
        let renewed = jiff::Timestamp::from_second(row.renewals).unwrap();
        self.allocator().confirm_renewal(&uid, renewed, ends_at);
        self.model.leases.get_mut(&uid).unwrap().ends_at = ends_at;
    }

    /// Lets time pass, and checks that exactly the leases whose time is up expire.
    pub(super) fn advance(&mut self) {
        let time = Duration::from_secs(self.rng.random_range(1..40));
        self.simulation.clock.advance(time);
        // The wall clock jumps, which must have no effect.
        let jump = jiff::SignedDuration::from_mins(self.rng.random_range(-90..90));
        self.simulation.clock.step_wall(jump);
        self.model.now += time;
        let now = self.model.now;
        self.simulation.delete_ended_cooldowns();
        self.model.end_cooldowns();
        self.bind_waiting();
        let due = |lease: &Lease| lease.ends_at <= now;
        let ended: BTreeSet<_> = self
            .model
            .leases
            .values()
            .filter(|lease| due(lease))
            .map(|lease| Arc::clone(&lease.key.uid))
            .collect();
        let expired = self.allocator().expired(usize::MAX).into_iter();
        assert_eq!(
            expired.map(|lease| lease.key.uid).collect::<BTreeSet<_>>(),
            ended
        );
        for uid in ended {
            // A waiting lease may have got the proxy of a lease that this loop has ended, and with it a new end.
            if due(&self.model.leases[&uid]) {
                self.end(&uid);
            }
        }
    }

    pub(super) fn end_pod(&mut self) {
        let pods: Vec<_> = self.model.pods().into_iter().collect();
        let Some(pod) = self.pick(&pods) else {
            return;
        };
        let leases = self.model.leases.values();
        let of_pod: BTreeSet<_> = leases
            .filter(|lease| lease.pod_uid.as_ref() == Some(&pod))
            .map(|lease| lease.key.clone())
            .collect();
        let found: BTreeSet<_> = self.allocator().leases_of_pod(&pod).into_iter().collect();
        assert_eq!(found, of_pod);
        for key in of_pod {
            self.end(&key.uid);
        }
    }
}

/// The stored form of a lease that waits.
pub(super) fn stored_as_waiting(lease: &Lease, wait: Duration) -> StoredLease {
    StoredLease {
        host: None,
        token: None,
        key: lease.key.clone(),
        state: StoredState::Pending(lease.constraints.clone(), wait),
        target: lease.constraints.target.clone(),
        ttl: TTL,
        renewed_at: None,
        pod_uid: lease.pod_uid.clone(),
        request: None,
        session: lease.constraints.session_key(),
        keeps_pace: false,
        crawl: None,
        selector: None,
        share_of_ceiling: None,
        shown_disposition: LeaseDisposition::Keep,
    }
}
