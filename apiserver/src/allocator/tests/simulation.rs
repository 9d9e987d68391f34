//! An allocator with a simulated store, in virtual time.
//!
//! A method whose name begins with `start_` changes the allocator and leaves its transaction *pending*. The test then
//! decides when that commits or fails, usually with [`Simulation::settle`], which finishes all of them.
//!
//! The store has a *grants record* for each proxy, with its limits and its last *token*, the serial number under
//! which a lease got the proxy. A *resync* reads records and leases again after a write whose outcome is unknown.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use aggregated_api::registry::TxnExtras;
use aggregated_api::store::{Compare, Op};
use futures::FutureExt;
use runtime_kit::SteppedClock;
use runtime_kit::clock::Clock;

use crate::allocator::constraints::{
    Candidates, CrawlKey, LeaseConstraints, SchemeSet, SessionConstraint, SessionKey,
};
use crate::allocator::controller_api::Resync;
use crate::allocator::cooldown_api::RefusalReport;
use crate::allocator::cooldowns::{Cooldown, CooldownKey};
use crate::allocator::disposition::LeaseDisposition;
use crate::allocator::grants_record::{self, GrantsRecord};
use crate::allocator::lease::{LeaseKey, NewLease, StoredLease, StoredState};
use crate::allocator::member_selector::MemberSelector;
use crate::allocator::new_members::NewMembers;
use crate::allocator::pool_info::{PoolInfo, PoolKey};
use crate::allocator::proxy_info::ProxyInfo;
use crate::allocator::quotas::LeaseLimits;
use crate::allocator::sessions::{self, SessionRecord};
use crate::allocator::testing;
use crate::allocator::{Allocator, Denial, GrantOutcome, Slot};

pub(super) const TTL: Duration = Duration::from_mins(1);

/// A stored lease.
#[derive(Clone, Debug)]
pub(super) struct LeaseRow {
    pub(super) key: LeaseKey,
    pub(super) proxy: Arc<str>,
    pub(super) target: Option<Arc<str>>,
    pub(super) token: i64,
    pub(super) renewals: i64,
    pub(super) pod_uid: Option<Arc<str>>,
    pub(super) session: Option<Arc<SessionKey>>,
    pub(super) crawl: Option<Arc<CrawlKey>>,
}

/// What a transaction does to its lease.
pub(super) enum LeaseOp {
    Put(LeaseRow),
    /// The lease waits for a proxy from now on.
    Wait(Box<StoredLease>),
    Remove(Arc<str>),
    None,
}

/// A transaction that is neither committed nor failed yet.
pub(super) struct Pending {
    extras: TxnExtras,
    lease: LeaseOp,
}

pub(super) struct Simulation {
    pub(super) allocator: Allocator,
    /// The limits that the allocator gets after a crash.
    pub(super) limits: LeaseLimits,
    pub(super) pools: BTreeMap<PoolKey, PoolInfo>,
    pub(super) clock: SteppedClock,
    /// The stored grants records, each with its version.
    pub(super) records: HashMap<Arc<str>, (u64, GrantsRecord)>,
    /// The stored records of sessions.
    pub(super) sessions: BTreeMap<Arc<str>, SessionRecord>,
    pub(super) leases: BTreeMap<Arc<str>, LeaseRow>,
    /// Stored leases that wait for a proxy.
    pub(super) waiting: BTreeMap<Arc<str>, StoredLease>,
    /// The last token of each proxy, to check that tokens only rise.
    tokens: HashMap<Arc<str>, i64>,
    pub(super) pending: Vec<Pending>,
    /// The stored `ProxyCooldown` objects.
    pub(super) cooldowns: BTreeMap<CooldownKey, Cooldown>,
    pub(super) lease_count: u32,
}

/// The constraints of a lease in the namespace `crawlers` for the pool `fleet/eu`.
pub(crate) fn for_target(target: Option<&str>) -> LeaseConstraints {
    let schemes = [
        crawl_api::endpoint::Scheme::Http,
        crawl_api::endpoint::Scheme::Https,
    ];
    LeaseConstraints {
        candidates: Candidates::Pool(testing::pool()),
        target: target.map(Into::into),
        schemes: schemes.iter().collect::<SchemeSet>(),
        namespace: "crawlers".into(),
        session: None,
        crawl: None,
        pools: Vec::new(),
        selector: None,
    }
}

/// The selector of a lease that also names a pool, for one value of the label `geo`.
pub(super) fn in_geo(geo: &str) -> Option<Arc<MemberSelector>> {
    let selector = serde_json::json!({"matchLabels": {"geo": geo}});
    MemberSelector::parse(&serde_json::from_value(selector).unwrap()).unwrap()
}

/// The members that a pool adds if its template has the label `geo=eu`, as [`testing::proxy`] does.
pub(super) fn new_members() -> NewMembers {
    let template = serde_json::json!({"metadata": {"labels": {"geo": "eu"}}, "spec": {}});
    let pool = serde_json::json!({"metadata": {}, "spec": {"template": template}});
    NewMembers::of(&serde_json::from_value(pool).unwrap())
}

/// The constraints of a lease with a session, which is remembered for a month.
pub(super) fn for_session(target: Option<&str>, name: &str) -> LeaseConstraints {
    let constraints = for_target(target);
    let key = SessionKey {
        namespace: Arc::clone(&constraints.namespace),
        candidates: constraints.candidates.clone(),
        name: name.into(),
    };
    let session = SessionConstraint {
        key: Arc::new(key),
        ttl: Duration::from_hours(24 * 30),
        required: false,
        waits: false,
    };
    LeaseConstraints {
        session: Some(session),
        ..constraints
    }
}

/// The number of a lease. They are called `lease-1`, `lease-2` and so on, in the order of their creation.
pub(super) fn number_of(lease: &LeaseKey) -> u32 {
    let number = lease.uid.strip_prefix("lease-");
    number.unwrap().parse().unwrap()
}

impl Pending {
    /// The proxy whose slot the transaction takes.
    pub(super) fn granted_on(&self) -> Option<Arc<str>> {
        match &self.lease {
            LeaseOp::Put(row) => Some(Arc::clone(&row.proxy)),
            LeaseOp::Wait(_) | LeaseOp::Remove(_) | LeaseOp::None => None,
        }
    }

    /// Size of what the transaction writes besides the lease.
    pub(super) fn bytes(&self) -> usize {
        let sizes = self.extras.ops.iter().map(|op| match op {
            Op::Put(_, value) => value.len(),
            Op::Delete(_) => 0,
        });
        sizes.sum()
    }
}

impl Simulation {
    pub(super) fn new() -> Self {
        let clock = SteppedClock::default();
        Self {
            allocator: Allocator::new(Arc::new(clock.clone()), LeaseLimits::default()),
            limits: LeaseLimits::default(),
            pools: BTreeMap::new(),
            clock,
            records: HashMap::new(),
            sessions: BTreeMap::new(),
            leases: BTreeMap::new(),
            waiting: BTreeMap::new(),
            tokens: HashMap::new(),
            pending: Vec::new(),
            cooldowns: BTreeMap::new(),
            lease_count: 0,
        }
    }

    pub(super) fn new_lease(&mut self) -> NewLease {
        self.lease_count += 1;
        let name: Arc<str> = format!("lease-{}", self.lease_count).into();
        let key = LeaseKey {
            namespace: "crawlers".into(),
            name: Arc::clone(&name),
            uid: name,
        };
        NewLease {
            key,
            ttl: TTL,
            pod_uid: None,
            request: None,
            terminating: 0,
            wait: Duration::ZERO,
            keeps_pace: false,
        }
    }

    /// Takes a slot; the transaction is pending. `None` if the decision depends on a pending write.
    pub(super) fn start_grant(
        &mut self,
        constraints: &LeaseConstraints,
    ) -> Option<Result<Slot, Denial>> {
        let mut lease = self.new_lease();
        lease.key.namespace = Arc::clone(&constraints.namespace);
        match self
            .allocator
            .grant(constraints, &lease)
            .now_or_never()?
            .unwrap()
        {
            GrantOutcome::Denied(denial) => Some(Err(denial)),
            GrantOutcome::Exists(_) | GrantOutcome::Waits(_) | GrantOutcome::QuotaExceeded(_) => {
                panic!("the name is new, the lease does not wait, and there are few leases")
            },
            GrantOutcome::Granted(slot, extras) => {
                self.add_pending_grant(lease.key, &slot, extras);
                Some(Ok(*slot))
            },
        }
    }

    /// Takes a slot that must be free; the transaction is pending.
    #[track_caller]
    pub(super) fn expect_grant(&mut self, constraints: &LeaseConstraints) -> Slot {
        self.start_grant(constraints).unwrap().unwrap()
    }

    /// Asks for a slot that must be denied.
    #[track_caller]
    pub(super) fn expect_denial(&mut self, constraints: &LeaseConstraints) -> Denial {
        self.start_grant(constraints).unwrap().unwrap_err()
    }

    /// The number of proxies that all choices and denials have looked at so far.
    pub(super) fn inspected_proxies(&self) -> usize {
        self.allocator.shared().read().proxies().inspected()
    }

    /// Adds the transaction that stores a lease with a slot.
    pub(super) fn add_pending_grant(&mut self, key: LeaseKey, slot: &Slot, extras: TxnExtras) {
        let lease = self.allocator.lease(&key.uid).unwrap();
        let row = LeaseRow {
            key,
            proxy: Arc::clone(&slot.proxy.uid),
            target: lease.target,
            token: slot.token,
            renewals: 0,
            pod_uid: lease.pod_uid,
            session: lease.session,
            crawl: lease.crawl,
        };
        self.pending.push(Pending {
            extras,
            lease: LeaseOp::Put(row),
        });
    }

    /// Adds the transaction that stores a lease without a slot.
    pub(super) fn add_pending_wait(&mut self, lease: StoredLease, extras: TxnExtras) {
        self.pending.push(Pending {
            extras,
            lease: LeaseOp::Wait(Box::new(lease)),
        });
    }

    /// Binds waiting leases to the slots that were reserved for them; the transactions are pending. Returns the leases.
    pub(super) fn start_bindings(&mut self) -> Vec<Arc<str>> {
        let mut bound = Vec::new();
        for key in self.allocator.take_bindings() {
            let Some((slot, extras)) = self.allocator.bind(&key.uid) else {
                continue;
            };
            bound.push(Arc::clone(&key.uid));
            self.add_pending_grant(key, &slot, extras);
        }
        bound
    }

    /// The uid of one of the stored leases that have a proxy. Any number chooses one, unless there is none.
    pub(super) fn pick_lease(&self, choice: usize) -> Option<Arc<str>> {
        let index = choice.checked_rem(self.leases.len())?;
        self.leases.keys().nth(index).cloned()
    }

    /// Frees the slot of a lease; the transaction is pending. It does nothing if the lease has no slot, or if the
    /// release would have to wait for another write.
    pub(super) fn start_release(&mut self, uid: &Arc<str>) {
        if let Some(Ok(extras)) = self.allocator.release(uid).now_or_never()
            && extras.on_commit.is_some()
        {
            self.pending.push(Pending {
                extras,
                lease: LeaseOp::Remove(Arc::clone(uid)),
            });
        }
    }

    /// Stores the cooldown that a report causes, if it counts. The random part of its length is fixed.
    pub(super) fn report(&mut self, report: &RefusalReport) -> Option<Cooldown> {
        let now = self.now();
        let state = self.allocator.shared();
        let random_part = 0.5;
        let counted = state.update(|state| state.count_refusal(report, now, random_part))?;
        self.cooldowns.insert(counted.key.clone(), counted.clone());
        let is_committed = true;
        state.update(|state| state.finish_cooldown_write(&counted.key, is_committed));
        Some(counted)
    }

    /// Deletes the objects of ended cooldowns, as `controllers/cooldowns.rs` does.
    pub(super) fn delete_ended_cooldowns(&mut self) {
        for key in self.allocator.take_outdated_cooldowns() {
            if self.allocator.cooldown(&key).is_none() {
                self.cooldowns.remove(&key);
            }
        }
    }

    /// Writes the limits of a proxy into its record; the transaction is pending.
    pub(super) fn start_write_limits(&mut self, uid: &str) {
        if let Some(Ok(Some(extras))) = self.allocator.write_limits(uid).now_or_never() {
            self.pending.push(Pending {
                extras,
                lease: LeaseOp::None,
            });
        }
    }

    /// Commits the pending transaction with the index `at`, or lets it fail with a conflict. The allocator gets the
    /// response only if `has_response`. Otherwise its hook is dropped, which asks for a resync.
    ///
    /// Returns whether the transaction was committed.
    pub(super) fn decide(&mut self, at: usize, has_response: bool) -> bool {
        let Pending { extras, lease } = self.pending.remove(at);
        let TxnExtras {
            compares,
            ops,
            on_commit,
        } = extras;
        if !self.can_commit(&compares, &lease) {
            return false;
        }
        for op in ops {
            self.write_record(op);
        }
        let requeued = self.write_lease(lease);
        if has_response && let Some(hook) = on_commit {
            let any_revision = 1;
            hook.committed(any_revision);
            if let Some(requeued) = requeued {
                self.allocator.sync_lease(requeued);
            }
        }
        true
    }

    /// The version of a grants record. It is 0 if the record does not exist.
    fn record_version(&self, key: &str) -> u64 {
        self.records.get(key).map_or(0, |(version, _)| *version)
    }

    /// Whether the records still have the versions that a transaction expects, and a lease that it removes exists.
    fn can_commit(&self, compares: &[Compare], lease: &LeaseOp) -> bool {
        let versions_match = compares.iter().all(|compare| match compare {
            Compare::Version(key, version) => self.record_version(key) == *version,
            Compare::ModRevision(..) => panic!("grants compare versions"),
        });
        match lease {
            LeaseOp::Put(_) | LeaseOp::Wait(_) | LeaseOp::None => versions_match,
            LeaseOp::Remove(uid) => versions_match && self.stored_lease(uid).is_some(),
        }
    }

    /// Writes the record of a session, or writes or deletes a grants record.
    fn write_record(&mut self, op: Op) {
        match op {
            Op::Put(key, value) if key.starts_with(sessions::KEY_PREFIX) => {
                self.write_session(Op::Put(key, value));
            },
            Op::Put(key, value) => {
                let record = GrantsRecord::decode(&value).unwrap();
                let version = self.record_version(&key) + 1;
                self.records.insert(key, (version, record));
            },
            Op::Delete(key) => drop(self.records.remove(&key)),
        }
    }

    /// Stores or removes a lease. Returns the lease if it has given up a proxy and waits again, because the server
    /// then puts it back into the allocator's queue.
    fn write_lease(&mut self, op: LeaseOp) -> Option<StoredLease> {
        match op {
            LeaseOp::Put(row) => {
                let last = self.tokens.insert(Arc::clone(&row.proxy), row.token);
                assert!(
                    last < Some(row.token),
                    "a token is higher than all before it"
                );
                self.waiting.remove(&row.key.uid);
                self.leases.insert(Arc::clone(&row.key.uid), row);
            },
            LeaseOp::Wait(lease) => {
                let uid = Arc::clone(&lease.key.uid);
                let had_proxy = self.leases.remove(&uid).is_some();
                self.waiting.insert(uid, StoredLease::clone(&lease));
                if had_proxy {
                    return Some(*lease);
                }
            },
            LeaseOp::Remove(uid) => {
                self.leases.remove(&uid);
                self.waiting.remove(&uid);
            },
            LeaseOp::None => {},
        }
        None
    }

    /// Decides the oldest pending transaction. Returns whether it was committed.
    pub(super) fn finish_oldest_write(&mut self) -> bool {
        let has_response = true;
        self.decide(0, has_response)
    }

    /// Decides the oldest pending transaction, but the allocator gets no response.
    pub(super) fn finish_oldest_write_without_response(&mut self) {
        let has_response = false;
        self.decide(0, has_response);
    }

    fn write_session(&mut self, op: Op) {
        match op {
            Op::Put(key, value) => {
                let record = SessionRecord::decode(&value).unwrap();
                self.sessions.insert(key, record);
            },
            Op::Delete(key) => drop(self.sessions.remove(&key)),
        }
    }

    /// Stores the changed sessions, as `controllers/sessions.rs` does.
    pub(super) fn write_sessions(&mut self) {
        for (session, op) in self.allocator.take_session_writes() {
            self.write_session(op);
            let is_committed = true;
            self.allocator.finish_session_write(&session, is_committed);
        }
    }

    /// Stops waiting for a transaction. The store may still commit it.
    pub(super) fn give_up(&mut self, at: usize) {
        drop(self.pending[at].extras.on_commit.take());
    }

    /// Decides all pending transactions, oldest first, and resyncs.
    pub(super) fn settle(&mut self) {
        while !self.pending.is_empty() {
            self.finish_oldest_write();
        }
        self.resync();
    }

    /// Corrects the allocator from the store after failed writes, as `controllers/resync.rs` does.
    pub(super) fn resync(&mut self) {
        loop {
            let Resync { proxies, leases } = self.allocator.take_resync();
            if proxies.is_empty() && leases.is_empty() {
                return;
            }
            for (uid, leases) in proxies {
                let record = self
                    .records
                    .get(&grants_record::key(&uid))
                    .map(|(version, record)| (record.clone(), *version));
                let leases: Vec<_> = leases
                    .iter()
                    .filter_map(|key| self.stored_lease(&key.uid))
                    .collect();
                self.allocator.resync_proxy(&uid, record, &leases);
            }
            for key in leases {
                match self.stored_lease(&key.uid) {
                    Some(lease) => self.allocator.sync_lease(lease),
                    None => self.allocator.observe_missing_lease(&key),
                }
            }
        }
    }

    /// Ends the leases whose time is up, as `controllers/lease_expiry.rs` does.
    pub(super) fn expire(&mut self) {
        for lease in self.allocator.expired(usize::MAX) {
            self.start_release(&lease.key.uid);
        }
        self.settle();
    }

    /// Loses all pending transactions, and starts again from the store. As in the server, the stored state comes
    /// first, and then the pools and `proxies` that the watches would list.
    pub(super) fn crash(&mut self, proxies: &[ProxyInfo]) {
        self.pending.clear();
        self.allocator = Allocator::new(Arc::new(self.clock.clone()), self.limits);
        self.allocator.start_restore();
        for (key, (version, record)) in &self.records {
            let uid: Arc<str> = key.strip_prefix(grants_record::KEY_PREFIX).unwrap().into();
            self.allocator
                .restore_record(&uid, record.clone(), *version);
        }
        for record in self.sessions.values() {
            self.allocator.restore_session(record.clone());
        }
        for row in self.leases.values() {
            self.allocator.restore_lease(Self::stored(row));
        }
        let mut waiting: Vec<_> = self.waiting.values().cloned().collect();
        waiting.sort_by_key(|lease| number_of(&lease.key));
        for lease in waiting {
            self.allocator.restore_lease(lease);
        }
        for cooldown in self.cooldowns.values() {
            self.allocator.restore_cooldown(cooldown.clone());
        }
        for (pool, info) in &self.pools {
            self.allocator.observe_pool(pool, Some(*info));
            self.allocator.set_new_members(pool, Some(new_members()));
        }
        for proxy in proxies {
            self.allocator.observe_proxy(proxy.clone());
        }
        self.allocator.finish_restore();
    }

    fn stored_lease(&self, uid: &str) -> Option<StoredLease> {
        let row = self.leases.get(uid).map(Self::stored);
        row.or_else(|| self.waiting.get(uid).cloned())
    }

    pub(super) fn stored(row: &LeaseRow) -> StoredLease {
        // The number of renewals stands for the time of the last one, which only has to differ each time.
        let renewed_at = if row.renewals > 0 {
            Some(jiff::Timestamp::from_second(row.renewals).unwrap())
        } else {
            None
        };
        StoredLease {
            host: None,
            key: row.key.clone(),
            state: StoredState::Bound(Arc::clone(&row.proxy)),
            token: Some(row.token),
            target: row.target.clone(),
            ttl: TTL,
            renewed_at,
            pod_uid: row.pod_uid.clone(),
            request: None,
            session: row.session.clone(),
            crawl: row.crawl.clone(),
            selector: None,
            share_of_ceiling: None,
            keeps_pace: false,
            shown_disposition: LeaseDisposition::Keep,
        }
    }

    pub(super) fn now(&self) -> Duration {
        self.clock.elapsed()
    }
}
