//! Checks again and again whether the holder of each lease still has the permissions that its create needed ([`rule`]).
//! For that, this module keeps each holder's *identity*: its user name, groups and extra attributes.
//!
//! The first clear denial *suspends* a lease: it keeps its proxy, but gets no other one, no password and no more time. If the
//! permission returns, the lease goes on. If it is still denied after [`GRACE_PERIOD`], the lease has lost its access, and
//! `controllers/lost_access.rs` ends it.
//!
//! The check that ends a lease uses no answer from before the end of the grace period. Suspensions are not stored, because
//! the first check after a restart finds them again.

mod answers;
pub(crate) mod identity;
mod record;
pub(crate) mod rule;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use aggregated_api::auth::User;
use aggregated_api::registry::{CommitHook, TxnExtras};
use aggregated_api::store::{self, Op, Revision, Store};
use crawl_api::lease::ProxyLease;
use parking_lot::Mutex;
use runtime_kit::clock::Clock;

use self::identity::{Identities, Identity};
use self::rule::{AccessRule, Claim, Finding, Requirement};
use crate::allocator::Allocator;
use crate::allocator::lease::LeaseKey;
use crate::objects::lease::fields;

/// How long a denial must last before it ends a lease. A GitOps tool may delete a RoleBinding and create it again.
pub const GRACE_PERIOD: Duration = Duration::from_secs(30);
/// How long a request reuses an earlier permission. The authorizer's own cache keeps one for as long.
pub(crate) const MAX_AGE_FOR_REQUESTS: Duration = Duration::from_secs(10);
/// How long a denial is reused, and so how soon a suspended lease can go on.
pub(crate) const MAX_AGE_OF_DENIALS: Duration = Duration::from_secs(5);

/// What a lease may still get. The texts say which permission its holder lacks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    /// The holder is not known to lack any permission.
    Open,
    /// The lease keeps what it has, and gets nothing more.
    Suspended(String),
    /// The lease must end.
    Lost(String),
}

/// The identities of the holders, and the suspensions of their leases.
pub struct HolderAccess {
    rule: AccessRule,
    allocator: Allocator,
    clock: Arc<dyn Clock>,
    identities: Identities,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// By the uid of the lease. A lease from an older store is missing until its holder sends a request.
    leases: HashMap<Arc<str>, Entry>,
}

/// Whether the store has the identity of a holder.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Storage {
    Saved,
    Unsaved,
}

/// One lease, with what is known about its holder.
struct Entry {
    claim: Claim,
    /// The monotonic time at which this identity was seen first. An older denial may be outdated.
    known_since: Duration,
    is_saved: bool,
    /// This is boxed, because few leases are suspended.
    suspension: Option<Box<Suspension>>,
}

struct Suspension {
    unmet: Requirement,
    /// The monotonic time from which another denial ends the lease. It is `None` after a failed check, because it is then
    /// unknown whether the denial has lasted.
    deadline: Option<Duration>,
}

/// What a review asks, and the monotonic times before which a cached answer is too old.
struct Question {
    claim: Claim,
    oldest_permission: Duration,
    oldest_denial: Duration,
}

impl State {
    fn insert(&mut self, claim: Claim, now: Duration, storage: Storage) {
        let uid = Arc::clone(&claim.lease.uid);
        let entry = Entry {
            claim,
            known_since: now,
            is_saved: storage == Storage::Saved,
            // A new token does not begin the grace period again.
            suspension: self.leases.remove(&uid).and_then(|old| old.suspension),
        };
        self.leases.insert(uid, entry);
    }
}

impl Entry {
    fn deadline(&self) -> Option<Duration> {
        self.suspension.as_ref()?.deadline
    }

    /// The monotonic time before which a denial is too old to act on.
    fn oldest_valid_denial(&self, now: Duration) -> Duration {
        let oldest = now.saturating_sub(MAX_AGE_OF_DENIALS).max(self.known_since);
        match self.deadline() {
            // This denial would end the lease, so it must come from after the grace period.
            Some(deadline) if deadline <= now => oldest.max(deadline),
            Some(_) | None => oldest,
        }
    }

    /// Begins, keeps or ends the suspension after a check that ran from `began` until `now`.
    fn apply(&mut self, finding: Finding, began: Duration, now: Duration) -> Access {
        self.suspension = match finding {
            Finding::Allowed => None,
            Finding::Denied(unmet) => {
                let deadline = self.deadline().unwrap_or(now + GRACE_PERIOD);
                Some(Box::new(Suspension {
                    unmet,
                    deadline: Some(deadline),
                }))
            },
            Finding::Failed(unchecked) => match self.suspension.take() {
                // The missing permission could not be checked, so the suspension stays, but its grace period stops.
                Some(mut suspension) if unchecked.contains(&suspension.unmet) => {
                    suspension.deadline = None;
                    Some(suspension)
                },
                Some(_) | None => None,
            },
        };
        let Some(suspension) = &self.suspension else {
            return Access::Open;
        };
        let why = suspension.unmet.describe_denial(&self.claim);
        let is_grace_over = suspension
            .deadline
            .is_some_and(|deadline| deadline <= began);
        if is_grace_over {
            Access::Lost(why)
        } else {
            Access::Suspended(why)
        }
    }
}

/// Whether leases may go on.
impl HolderAccess {
    pub(crate) fn new(rule: AccessRule, allocator: Allocator, clock: Arc<dyn Clock>) -> Arc<Self> {
        Arc::new(Self {
            rule,
            allocator,
            clock,
            identities: Identities::default(),
            state: Mutex::default(),
        })
    }

    /// Checks the holder of a lease, and suspends the lease or lets it go on. Permissions may be as old as `max_age`.
    pub(crate) async fn review(&self, uid: &str, max_age: Duration) -> Access {
        let began = self.clock.elapsed();
        let Some(Question {
            claim,
            oldest_permission,
            oldest_denial,
        }) = self.question(uid, max_age, began)
        else {
            return Access::Open;
        };
        let present_pool = self.allocator.pool_of_lease(uid);
        let mut finding = self
            .rule
            .check(&claim, present_pool.as_ref(), oldest_permission)
            .await;
        // A denial must be more recent than a permission, so one that may be too old is checked again.
        if matches!(finding, Finding::Denied(_)) && oldest_permission < oldest_denial {
            finding = self
                .rule
                .check(&claim, present_pool.as_ref(), oldest_denial)
                .await;
        }
        self.apply_finding(&claim.lease, finding, began)
    }

    /// Like [`Self::review`], for the background round. All pods of a ServiceAccount share one check, and a pod is checked
    /// itself only if that does not allow everything, or if its lease waits or is suspended.
    pub(crate) async fn review_in_background(&self, uid: &str, max_age: Duration) -> Access {
        if let Some(claim) = self.shared_claim(uid) {
            let present_pool = self.allocator.pool_of_lease(uid);
            let oldest = self.clock.elapsed().saturating_sub(max_age);
            let finding = self.rule.check(&claim, present_pool.as_ref(), oldest).await;
            if matches!(finding, Finding::Allowed) {
                return Access::Open;
            }
        }
        self.review(uid, max_age).await
    }

    /// The claim of the holder's ServiceAccount, if the background round may check that in place of the holder.
    fn shared_claim(&self, uid: &str) -> Option<Claim> {
        let is_waiting = self.allocator.lease(uid)?.proxy.is_none();
        let state = self.state.lock();
        let entry = state.leases.get(uid)?;
        if is_waiting || entry.suspension.is_some() {
            return None;
        }
        entry.claim.of_service_account()
    }

    /// Says what a review at `now` must ask. Returns `None` if the holder of the lease is unknown.
    fn question(&self, uid: &str, max_age: Duration, now: Duration) -> Option<Question> {
        let state = self.state.lock();
        let entry = state.leases.get(uid)?;
        let oldest_denial = entry.oldest_valid_denial(now);
        // An old permission must not end a suspension.
        let oldest_permission = if entry.suspension.is_some() {
            oldest_denial
        } else {
            now.saturating_sub(max_age)
        };
        Some(Question {
            claim: entry.claim.clone(),
            oldest_permission,
            oldest_denial,
        })
    }

    /// Suspends a lease or lets it go on, after a check that `began` at this monotonic time.
    fn apply_finding(&self, key: &LeaseKey, finding: Finding, began: Duration) -> Access {
        let uid = &*key.uid;
        let mut state = self.state.lock();
        let Some(entry) = state.leases.get_mut(uid) else {
            return Access::Open;
        };
        let was_suspended = entry.suspension.is_some();
        let access = entry.apply(finding, began, self.clock.elapsed());
        let namespace = &*key.namespace;
        let lease = &*key.name;
        // The queue changes under the lock, so that it agrees with the suspension after concurrent reviews.
        match &access {
            Access::Open if was_suspended => {
                self.allocator.resume_waiting(uid);
                tracing::info!(namespace, lease, "the lease is no longer suspended");
            },
            Access::Open => {},
            Access::Suspended(why) | Access::Lost(why) => {
                self.allocator.pause_waiting(uid);
                if !was_suspended {
                    tracing::info!(namespace, lease, why, "the lease is suspended");
                }
            },
        }
        access
    }

    /// Removes the pools from `status.fallbackPools` that the holder may no longer use. Returns whether there were any.
    pub(crate) async fn remove_denied_fallback_pools(&self, lease: &mut ProxyLease) -> bool {
        let key = fields::key(lease);
        let status = lease.status.get_or_insert_default();
        let Some(claim) = self.claim(&key.uid) else {
            return false;
        };
        let Some(named_pool) = &claim.pool else {
            return false;
        };
        let oldest = self.clock.elapsed().saturating_sub(MAX_AGE_FOR_REQUESTS);
        let listed = std::mem::take(&mut status.fallback_pools);
        for name in &listed {
            let pool = Requirement::Pool(named_pool.sibling(name));
            if self.rule.is_met(&pool, &claim, oldest).await != Some(false) {
                status.fallback_pools.push(name.clone());
            }
        }
        status.fallback_pools != listed
    }

    /// Says which permission the holder lacked in the last check, if the lease is suspended.
    pub(crate) fn why_suspended(&self, uid: &str) -> Option<String> {
        let state = self.state.lock();
        let entry = state.leases.get(uid)?;
        Some(
            entry
                .suspension
                .as_ref()?
                .unmet
                .describe_denial(&entry.claim),
        )
    }

    fn claim(&self, uid: &str) -> Option<Claim> {
        Some(self.state.lock().leases.get(uid)?.claim.clone())
    }

    /// The leases whose holder's identity is known.
    pub(crate) fn leases(&self) -> Vec<LeaseKey> {
        let state = self.state.lock();
        state
            .leases
            .values()
            .map(|entry| entry.claim.lease.clone())
            .collect()
    }

    /// The next monotonic time after `now` at which a grace period ends.
    pub(crate) fn next_deadline(&self, now: Duration) -> Option<Duration> {
        let state = self.state.lock();
        state
            .leases
            .values()
            .filter_map(Entry::deadline)
            .filter(|deadline| *deadline > now)
            .min()
    }
}

/// The identities, in memory and in the store.
impl HolderAccess {
    /// What the create of a lease must contain, so that the identity of its holder is stored with it.
    pub(crate) fn add(
        self: &Arc<Self>,
        key: LeaseKey,
        lease: &ProxyLease,
        holder: &User,
    ) -> TxnExtras {
        let claim = Claim::of(key, lease, self.identities.share(holder));
        TxnExtras {
            ops: vec![record::put(&claim.lease.uid, &claim.holder)],
            ..TxnExtras::with_hook(PendingEntry {
                access: Arc::clone(self),
                claim,
            })
        }
    }

    /// Takes the identity from a request of the holder, whose groups may have changed since the create.
    pub(crate) fn observe_holder(&self, lease: &ProxyLease, holder: &User) {
        let uid = fields::uid(lease);
        let holder = self.identities.share(holder);
        let mut state = self.state.lock();
        let known = state.leases.get(uid);
        if known.is_none_or(|entry| entry.claim.holder != holder) {
            let claim = Claim::of(fields::key(lease), lease, holder);
            state.insert(claim, self.clock.elapsed(), Storage::Unsaved);
        }
    }

    /// Reads the stored identities at the start. Returns them by the uid of the lease, for [`Self::restore`].
    pub(crate) async fn read(
        &self,
        store: &dyn Store,
    ) -> Result<HashMap<Arc<str>, Arc<Identity>>, store::Error> {
        record::read_all(store, &self.identities).await
    }

    /// Adds a lease that was read at the start, with its stored holder.
    pub(crate) fn restore(&self, key: LeaseKey, lease: &ProxyLease, holder: Arc<Identity>) {
        let claim = Claim::of(key, lease, holder);
        self.state
            .lock()
            .insert(claim, self.clock.elapsed(), Storage::Saved);
    }

    /// Forgets the holders of leases that have ended, by the uids of these leases.
    pub(crate) async fn remove(
        &self,
        store: &dyn Store,
        ended: &[Arc<str>],
    ) -> Result<(), store::Error> {
        let deletes = ended.iter().map(|uid| record::delete(uid));
        record::write(store, deletes.collect()).await?;
        let mut state = self.state.lock();
        for uid in ended {
            state.leases.remove(uid);
        }
        self.rule.forget_old_answers();
        self.identities.drop_unused();
        Ok(())
    }

    /// Stores the identities that have changed since the create.
    pub(crate) async fn save(&self, store: &dyn Store) -> Result<(), store::Error> {
        let unsaved = self.unsaved();
        let put = |claim: &Claim| record::put(&claim.lease.uid, &claim.holder);
        let puts: Vec<Op> = unsaved.iter().map(put).collect();
        record::write(store, puts).await?;
        let mut state = self.state.lock();
        for saved in unsaved {
            if let Some(entry) = state.leases.get_mut(&saved.lease.uid) {
                entry.is_saved = entry.claim.holder == saved.holder;
            }
        }
        Ok(())
    }

    fn unsaved(&self) -> Vec<Claim> {
        let state = self.state.lock();
        let unsaved = state.leases.values().filter(|entry| !entry.is_saved);
        unsaved.map(|entry| entry.claim.clone()).collect()
    }
}

/// Adds the holder of a new lease when its create has finished. It does so after a failure too, because the store may have
/// committed the create although its response was lost. The entry of a lease that does not exist is removed later.
struct PendingEntry {
    access: Arc<HolderAccess>,
    claim: Claim,
}

impl CommitHook for PendingEntry {
    fn committed(self: Box<Self>, _: Revision) {}
}

impl Drop for PendingEntry {
    fn drop(&mut self) {
        let now = self.access.clock.elapsed();
        let mut state = self.access.state.lock();
        state.insert(self.claim.clone(), now, Storage::Saved);
    }
}
