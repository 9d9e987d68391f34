//! The *ledger* of a namespace remembers the running totals that its holders have reported, so that only their growth
//! is added to the daily sums.
//!
//! Totals belong to a *binding*, which is one assignment of a proxy to a lease, and to a *sender*, which is one
//! process that reports on it. A binding is *open* until its lease gives the proxy up.
//!
//! A *snapshot* of the open bindings is saved in the same write as the daily sums. After a kill, the next report of
//! such a binding makes up for what was not saved. A binding that has ended gets no further report, so its last
//! report stores an [`EndRecord`] if it has unsaved counts.
//!
//! Snapshots are numbered. Each growth notes the number of the next snapshot, which is the first to include it, and is
//! *unsaved* until a snapshot with at least that number is stored.

mod totals;

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use crawl_api::lease_report::RequestCounts;
use crawl_api::usage::Money;
use runtime_kit::tables::shrink_if_sparse;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use self::totals::{Senders, Totals};
use crate::allocator::pool_info::PoolKey;
use crate::objects::lease::binding::{Binding, MAX_REPORT_DELAY};

/// The most senders in a snapshot, so that it fits into one write. The last sender of each binding is stored in any case.
const MAX_STORED_SENDERS: usize = 4096;
/// The most senders of ended bindings. It exceeds the number of past bindings that reports can name.
const MAX_ENDED_SENDERS: usize = 100_000;

/// A hash of a binding or of a sender. It is stored, so it must be the same in every version.
type Id = u64;

fn id_of(text: &str) -> Id {
    Sha256::digest(text)
        .iter()
        .take(size_of::<Id>())
        .fold(0, |id, byte| id << 8 | Id::from(*byte))
}

fn binding_id(binding: &Binding) -> Id {
    id_of(&format!("{}/{}", binding.proxy_uid, binding.token))
}

/// The pool and the site in whose daily sums the counts of a binding are added, and the price per gigabyte.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct Account {
    pub(super) pool: PoolKey,
    pub(super) site: Arc<str>,
    pub(super) price: Money,
}

/// The totals of the binding that a lease has at present.
#[derive(Debug, Default)]
struct OpenBinding {
    id: Id,
    senders: Senders,
    /// The growth of all senders since the lease was last renewed. It is not stored.
    since_renewal: Totals,
    /// It is `None` until the binding has added to the daily sums in this process.
    last_growth: Option<LastGrowth>,
}

/// Where the last growth of a binding's totals has gone.
#[derive(Clone, Debug)]
struct LastGrowth {
    /// The number of the first snapshot that includes it.
    snapshot: u64,
    account: Account,
}

/// The totals of a binding that has ended. They are kept for as long as late reports about it count.
#[derive(Debug)]
struct EndedTotals {
    senders: Senders,
    kept_until: Duration,
}

impl EndedTotals {
    fn new(senders: Senders, now: Duration) -> Self {
        Self {
            senders,
            kept_until: now + MAX_REPORT_DELAY,
        }
    }
}

/// An [`EndRecord`] that may exist in the store.
#[derive(Clone, Debug)]
pub(super) struct StoredEnd {
    pub(super) key: Arc<str>,
    /// The record can be deleted when the snapshot with this number is stored.
    pub(super) snapshot: u64,
}

/// The stored totals of the open bindings, with the uids of their leases.
#[derive(Debug, Deserialize, Serialize)]
pub(super) struct Snapshot {
    pub(super) number: u64,
    bindings: Vec<(Arc<str>, Id, Senders)>,
}

/// The totals with which a binding has ended. It is outdated as soon as the snapshot with this number is stored.
#[derive(Debug, Deserialize, Serialize)]
pub(super) struct EndRecord {
    pub(super) snapshot: u64,
    pub(super) binding: Id,
    senders: Senders,
    pub(super) account: Account,
}

/// The totals of one namespace. A binding's totals are in `open` or in `ended`, never in both.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    /// By the uid of the lease. Nobody tells the ledger when a binding ends, so the binding stays here until its
    /// lease reports on another one, or [`Self::forget_old`] finds that the lease has no proxy.
    open: HashMap<Arc<str>, OpenBinding>,
    /// By the id of the binding. They are in no snapshot.
    ended: HashMap<Id, EndedTotals>,
    /// The number of the last snapshot that was taken.
    last_taken: u64,
    /// The number of the last snapshot that is stored. It is at most `last_taken`.
    pub(super) last_saved: u64,
    /// The end records that still have to be deleted from the store.
    pub(super) end_records: Vec<StoredEnd>,
}

impl Ledger {
    /// Records the new totals of a sender, and returns their growth. `restored_at` is when this process began to
    /// count.
    pub(super) fn advance(
        &mut self,
        binding: &Binding,
        sender: &str,
        totals: RequestCounts,
        account: &Account,
        restored_at: Duration,
        now: Duration,
    ) -> RequestCounts {
        let uid = &binding.lease.uid;
        let id = binding_id(binding);
        let sender_id = id_of(sender);
        let reported = Totals::of(totals);
        let is_open = self.open.get(uid).is_some_and(|open| open.id == id);
        if is_open {
            return self.advance_open(uid, sender_id, reported, account);
        }
        let Some(ended_at) = binding.ended_at else {
            self.begin_binding(uid, id, now);
            return self.advance_open(uid, sender_id, reported, account);
        };
        // The report is about a binding that has ended. If that was before this process began and its totals are
        // unknown, an earlier process may have counted them, so they must not count again.
        let is_forgotten = ended_at <= restored_at && !self.ended.contains_key(&id);
        if is_forgotten {
            return RequestCounts::default();
        }
        let growth = self.ended_senders(id, now).advance(sender_id, reported);
        growth.counts()
    }

    /// Records the totals of a sender on the open binding of a lease, and returns their growth.
    fn advance_open(
        &mut self,
        lease_uid: &Arc<str>,
        sender_id: Id,
        reported: Totals,
        account: &Account,
    ) -> RequestCounts {
        let open = self.open.entry(Arc::clone(lease_uid)).or_default();
        let growth = open.senders.advance(sender_id, reported);
        open.since_renewal = open.since_renewal.plus(growth);
        if growth.is_usage() {
            open.last_growth = Some(LastGrowth {
                snapshot: self.last_taken + 1,
                account: account.clone(),
            });
        }
        growth.counts()
    }

    /// Makes `id` the open binding of a lease, with any totals that are known of it. Its earlier binding has ended.
    fn begin_binding(&mut self, lease_uid: &Arc<str>, id: Id, now: Duration) {
        let senders = self
            .ended
            .remove(&id)
            .map(|ended| ended.senders)
            .unwrap_or_default();
        let next = OpenBinding {
            id,
            senders,
            ..OpenBinding::default()
        };
        if let Some(earlier) = self.open.insert(Arc::clone(lease_uid), next) {
            *self.ended_senders(earlier.id, now) = earlier.senders;
        }
    }

    /// Finds or adds the totals of an ended binding.
    fn ended_senders(&mut self, id: Id, now: Duration) -> &mut Senders {
        let empty = EndedTotals::new(Senders::default(), now);
        &mut self.ended.entry(id).or_insert(empty).senders
    }

    /// The growth since the last renewal. It is `None` if the binding has no totals.
    pub(super) fn since_renewal(&self, binding: &Binding) -> Option<RequestCounts> {
        let open = self.open.get(&binding.lease.uid)?;
        (open.id == binding_id(binding)).then(|| open.since_renewal.counts())
    }

    /// Starts the count for [`Self::since_renewal`] anew.
    pub(super) fn renew(&mut self, lease_uid: &str) {
        if let Some(open) = self.open.get_mut(lease_uid) {
            open.since_renewal = Totals::default();
        }
    }

    /// What must be stored when a lease gives up its proxy. It is `None` if a stored snapshot has all its counts.
    pub(super) fn end_record(&self, lease_uid: &str) -> Option<EndRecord> {
        let open = self.open.get(lease_uid)?;
        let LastGrowth { snapshot, account } = open.last_growth.clone()?;
        (snapshot > self.last_saved).then(|| EndRecord {
            snapshot,
            binding: open.id,
            senders: open.senders.clone(),
            account,
        })
    }

    /// Copies the open bindings into the next snapshot. The caller sets `last_saved` once it has stored that.
    pub(super) fn take_snapshot(&mut self) -> Snapshot {
        self.last_taken += 1;
        let senders_per_binding = (MAX_STORED_SENDERS / self.open.len().max(1)).max(1);
        Snapshot {
            number: self.last_taken,
            bindings: self
                .open
                .iter()
                .map(|(uid, it)| (Arc::clone(uid), it.id, it.senders.last(senders_per_binding)))
                .collect(),
        }
    }

    /// Loads the stored snapshot at the start. It must come before [`Self::replay`], which skips the end records
    /// that the snapshot includes.
    pub(super) fn restore(&mut self, snapshot: Snapshot) {
        self.last_taken = snapshot.number;
        self.last_saved = snapshot.number;
        for (uid, id, senders) in snapshot.bindings {
            let open = self.open.entry(uid).or_default();
            open.id = id;
            open.senders = senders;
        }
    }

    /// Applies an end record that was read at start, and returns what the restored sums lack of its binding.
    pub(super) fn replay(&mut self, record: &EndRecord, now: Duration) -> RequestCounts {
        if record.snapshot <= self.last_saved {
            return RequestCounts::default();
        }
        // The next snapshot must get a number above the record's, so that storing it makes the record outdated.
        self.last_taken = self.last_taken.max(record.snapshot);
        let senders = match self.open.values_mut().find(|it| it.id == record.binding) {
            Some(open) => &mut open.senders,
            None => self.ended_senders(record.binding, now),
        };
        senders.advance_to(&record.senders).counts()
    }

    /// Moves the bindings of leases without a proxy from `open` to `ended`, and drops the ended ones about which no
    /// report counts any more. `has_proxy` takes the uid of a lease.
    pub(super) fn forget_old(&mut self, has_proxy: impl Fn(&str) -> bool, now: Duration) {
        for (_, binding) in self.open.extract_if(|uid, _| !has_proxy(uid)) {
            self.ended
                .insert(binding.id, EndedTotals::new(binding.senders, now));
        }
        let kept_from = self.end_of_surplus().unwrap_or_default().max(now);
        self.ended.retain(|_, ended| ended.kept_until >= kept_from);
        shrink_if_sparse(&mut self.open);
        shrink_if_sparse(&mut self.ended);
    }

    /// The `kept_until` from which the ended bindings are within [`MAX_ENDED_SENDERS`]. It is `None`
    /// if all of them are.
    fn end_of_surplus(&self) -> Option<Duration> {
        let mut latest_first: Vec<_> = self.ended.values().collect();
        latest_first.sort_unstable_by_key(|ended| Reverse(ended.kept_until));
        let mut senders = 0;
        let first_surplus = latest_first.into_iter().find(|ended| {
            senders += ended.senders.len();
            senders > MAX_ENDED_SENDERS
        });
        first_surplus.map(|ended| ended.kept_until + Duration::from_nanos(1))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.open.is_empty() && self.ended.is_empty() && self.end_records.is_empty()
    }
}
