//! The *ledger* of a namespace remembers the running totals that its holders have reported, so that only their growth
//! is added to the daily sums.
//!
//! Totals belong to a *binding*, which is one assignment of a proxy to a lease, and to a *sender*, which is one
//! process that reports on it. A binding is *open* until its lease gives the proxy up.
//!
//! A *snapshot* of the open bindings is saved in the same write as the daily sums. After a kill, the next report of
//! such a binding makes up for what was not saved. A binding that has ended gets no further report, so its last
//! report stores an [`EndRecord`] if it has unsaved counts.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use crawl_api::lease_report::{RequestCounts, Traffic};
use crawl_api::usage::Money;
use runtime_kit::tables::shrink_if_sparse;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::allocator::pool_info::PoolKey;
use crate::objects::lease::binding::{Binding, MAX_REPORT_DELAY};

/// The most processes that can count for one binding. If there are more, the one that has been silent for longest is forgotten.
const MAX_SENDERS: usize = 64;
/// The most senders in a snapshot, so that it fits into one write. The last sender of each binding is stored in any case.
const MAX_STORED_SENDERS: usize = 4096;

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

/// The running totals of one sender, or their growth.
#[derive(Clone, Copy, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(from = "StoredTotals", into = "StoredTotals")]
struct Totals {
    ok: i64,
    errors: i64,
    bytes: i64,
    refusals: i64,
    tunnels: i64,
    error_pages: i64,
}

/// The stored form of [`Totals`], which is a list to keep the records small. It lacks the error pages. They are only
/// used to show a crawler's present speed, and that calculation ignores the first report after a restart anyway.
type StoredTotals = [i64; 5];

impl From<StoredTotals> for Totals {
    fn from([ok, errors, bytes, refusals, tunnels]: StoredTotals) -> Self {
        Self {
            ok,
            errors,
            bytes,
            refusals,
            tunnels,
            error_pages: 0,
        }
    }
}

impl From<Totals> for StoredTotals {
    fn from(totals: Totals) -> Self {
        [
            totals.ok,
            totals.errors,
            totals.bytes,
            totals.refusals,
            totals.tunnels,
        ]
    }
}

impl Totals {
    fn of(counts: RequestCounts) -> Self {
        Self {
            ok: counts.traffic.ok.into(),
            errors: counts.traffic.errors.into(),
            bytes: counts.traffic.bytes,
            refusals: counts.refusals.into(),
            tunnels: counts.tunnels.unwrap_or(0).into(),
            error_pages: counts.error_pages.unwrap_or(0).into(),
        }
    }

    fn counts(self) -> RequestCounts {
        let capped = |count: i64| i32::try_from(count).unwrap_or(i32::MAX);
        let unless_zero = |count: i64| (count > 0).then_some(capped(count).unsigned_abs());
        let traffic = Traffic {
            ok: capped(self.ok),
            errors: capped(self.errors),
            bytes: self.bytes,
        };
        let mut counts = RequestCounts::new(traffic, capped(self.refusals).unsigned_abs());
        counts.tunnels = unless_zero(self.tunnels);
        counts.error_pages = unless_zero(self.error_pages);
        counts
    }

    /// Whether these totals change the daily sums. Tunnels and error pages are a part of the successes, so they add
    /// nothing by themselves.
    fn is_usage(self) -> bool {
        self.ok != 0 || self.errors != 0 || self.bytes != 0 || self.refusals != 0
    }

    fn plus(self, more: Self) -> Self {
        self.combined(more, i64::saturating_add)
    }

    /// By how much each total exceeds the earlier one.
    fn above(self, earlier: Self) -> Self {
        self.combined(earlier, |new, old| (new - old).max(0))
    }

    /// Applies `combine` to each total and its counterpart in `other`.
    fn combined(self, other: Self, combine: fn(i64, i64) -> i64) -> Self {
        Self {
            ok: combine(self.ok, other.ok),
            errors: combine(self.errors, other.errors),
            bytes: combine(self.bytes, other.bytes),
            refusals: combine(self.refusals, other.refusals),
            tunnels: combine(self.tunnels, other.tunnels),
            error_pages: combine(self.error_pages, other.error_pages),
        }
    }
}

/// The totals of each sender of a binding. The one that has reported last is at the end.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
struct Senders(Vec<(Id, Totals)>);

impl Senders {
    /// The senders that have reported last, at most `count` of them.
    fn last(&self, count: usize) -> Self {
        Self(self.0[self.0.len().saturating_sub(count)..].to_vec())
    }

    /// Records the new totals of a sender, and returns by how much they exceed its earlier ones.
    fn advance(&mut self, sender: Id, totals: Totals) -> Totals {
        let index = self.0.iter().position(|(id, _)| *id == sender);
        let earlier = match index {
            Some(index) => {
                let (_, earlier) = self.0.remove(index);
                earlier
            },
            None => Totals::default(),
        };
        if self.0.len() == MAX_SENDERS {
            self.0.remove(0);
        }
        let growth = totals.above(earlier);
        self.0.reserve_exact(1);
        self.0.push((sender, earlier.plus(growth)));
        growth
    }
}

/// The pool and the site in whose daily sums the counts of a binding are added, and the price per gigabyte.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct Account {
    pub(super) pool: PoolKey,
    pub(super) site: Arc<str>,
    pub(super) price: Money,
}

#[derive(Debug, Default)]
struct OpenBinding {
    id: Id,
    senders: Senders,
    since_renewal: Totals,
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

#[derive(Debug, Default)]
pub(super) struct Ledger {
    /// By the uid of the lease.
    open: HashMap<Arc<str>, OpenBinding>,
    ended: HashMap<Id, EndedTotals>,
    /// The number of the last snapshot that was taken.
    last_taken: u64,
    /// The number of the last snapshot that is stored.
    pub(super) last_saved: u64,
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
        match binding.ended_at {
            _ if is_open => {},
            None => self.begin_binding(uid, id, now),
            Some(ended_at) => {
                let is_forgotten = ended_at <= restored_at && !self.ended.contains_key(&id);
                if is_forgotten {
                    // An earlier process may have counted these totals.
                    return RequestCounts::default();
                }
                return self
                    .ended_senders(id, now)
                    .advance(sender_id, reported)
                    .counts();
            },
        }
        let open = self.open.entry(Arc::clone(uid)).or_default();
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
        self.last_taken = self.last_taken.max(record.snapshot);
        let senders = match self.open.values_mut().find(|it| it.id == record.binding) {
            Some(open) => &mut open.senders,
            None => self.ended_senders(record.binding, now),
        };
        let mut growth = Totals::default();
        for (sender, totals) in &record.senders.0 {
            growth = growth.plus(senders.advance(*sender, *totals));
        }
        growth.counts()
    }

    /// Keeps the totals of an ended binding only for as long as reports about it count.
    pub(super) fn forget_old(&mut self, has_proxy: impl Fn(&str) -> bool, now: Duration) {
        for (_, binding) in self.open.extract_if(|uid, _| !has_proxy(uid)) {
            self.ended
                .insert(binding.id, EndedTotals::new(binding.senders, now));
        }
        self.ended.retain(|_, ended| ended.kept_until >= now);
        shrink_if_sparse(&mut self.open);
        shrink_if_sparse(&mut self.ended);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.open.is_empty() && self.ended.is_empty() && self.end_records.is_empty()
    }
}
