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

/// The successes, errors, bytes, refusals, tunnels and error pages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(from = "StoredTotals", into = "StoredTotals")]
struct Totals([i64; 6]);

/// The stored form of [`Totals`], which is a list to keep the records small. It lacks the error pages. They are only
/// used to show a crawler's present speed, and that calculation ignores the first report after a restart anyway.
type StoredTotals = [i64; 5];

impl From<StoredTotals> for Totals {
    fn from([ok, errors, bytes, refusals, tunnels]: StoredTotals) -> Self {
        Self([ok, errors, bytes, refusals, tunnels, 0])
    }
}

impl From<Totals> for StoredTotals {
    fn from(Totals([stored @ .., _error_pages]): Totals) -> Self {
        stored
    }
}

impl Totals {
    fn of(counts: RequestCounts) -> Self {
        let Traffic { ok, errors, bytes } = counts.traffic;
        Self([
            ok.into(),
            errors.into(),
            bytes,
            counts.refusals.into(),
            counts.tunnels.unwrap_or(0).into(),
            counts.error_pages.unwrap_or(0).into(),
        ])
    }

    fn counts(self) -> RequestCounts {
        let [ok, errors, bytes, refusals, tunnels, error_pages] = self.0;
        let capped = |count: i64| i32::try_from(count).unwrap_or(i32::MAX);
        let unless_zero = |count: i64| (count > 0).then_some(capped(count).unsigned_abs());
        let traffic = Traffic {
            ok: capped(ok),
            errors: capped(errors),
            bytes,
        };
        let mut counts = RequestCounts::new(traffic, capped(refusals).unsigned_abs());
        counts.tunnels = unless_zero(tunnels);
        counts.error_pages = unless_zero(error_pages);
        counts
    }

    /// Whether these totals change the daily sums. Tunnels and error pages are a part of the successes, so they add
    /// nothing by themselves.
    fn is_usage(self) -> bool {
        let [counts @ .., _tunnels, _error_pages] = self.0;
        counts != [0; 4]
    }

    fn plus(self, more: Self) -> Self {
        Self(std::array::from_fn(|i| self.0[i].saturating_add(more.0[i])))
    }

    /// By how much each total exceeds the earlier one.
    fn above(self, earlier: Self) -> Self {
        Self(std::array::from_fn(|i| (self.0[i] - earlier.0[i]).max(0)))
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
    /// For the last growth of the totals: the number of the first snapshot that includes it, and the account that it was
    /// added to.
    last_growth: Option<(u64, Account)>,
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
    /// The totals of ended bindings, with the time at which each can be forgotten.
    ended: HashMap<Id, (Senders, Duration)>,
    /// The number of the last snapshot that was taken.
    taken: u64,
    /// The number of the last snapshot that is stored.
    pub(super) saved: u64,
    /// The store keys of the end records that may exist, with their snapshots.
    pub(super) end_records: Vec<(Arc<str>, u64)>,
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
        let sender = id_of(sender);
        let totals = Totals::of(totals);
        if self.open.get(uid).is_none_or(|open| open.id != id) {
            if let Some(ended_at) = binding.ended_at {
                // An earlier process may have counted the totals, and forgotten them.
                if ended_at <= restored_at && !self.ended.contains_key(&id) {
                    return RequestCounts::default();
                }
                return self.ended_senders(id, now).advance(sender, totals).counts();
            }
            // The lease has a new binding, so its earlier one has ended.
            let (senders, _) = self.ended.remove(&id).unwrap_or_default();
            let next = OpenBinding {
                id,
                senders,
                ..OpenBinding::default()
            };
            if let Some(earlier) = self.open.insert(Arc::clone(uid), next) {
                *self.ended_senders(earlier.id, now) = earlier.senders;
            }
        }
        let open = self.open.entry(Arc::clone(uid)).or_default();
        let growth = open.senders.advance(sender, totals);
        open.since_renewal = open.since_renewal.plus(growth);
        if growth.is_usage() {
            open.last_growth = Some((self.taken + 1, account.clone()));
        }
        growth.counts()
    }

    fn ended_senders(&mut self, id: Id, now: Duration) -> &mut Senders {
        let new = (Senders::default(), now + MAX_REPORT_DELAY);
        let (senders, _) = self.ended.entry(id).or_insert(new);
        senders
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
        let (snapshot, account) = open.last_growth.clone()?;
        (snapshot > self.saved).then(|| EndRecord {
            snapshot,
            binding: open.id,
            senders: open.senders.clone(),
            account,
        })
    }

    pub(super) fn snapshot(&mut self) -> Snapshot {
        self.taken += 1;
        let senders_per_binding = (MAX_STORED_SENDERS / self.open.len().max(1)).max(1);
        Snapshot {
            number: self.taken,
            bindings: self
                .open
                .iter()
                .map(|(uid, it)| (Arc::clone(uid), it.id, it.senders.last(senders_per_binding)))
                .collect(),
        }
    }

    pub(super) fn restore(&mut self, snapshot: Snapshot) {
        self.taken = snapshot.number;
        self.saved = snapshot.number;
        for (uid, id, senders) in snapshot.bindings {
            let open = self.open.entry(uid).or_default();
            open.id = id;
            open.senders = senders;
        }
    }

    /// Applies an end record that was read at start, and returns what the restored sums lack of its binding.
    pub(super) fn replay(&mut self, record: &EndRecord, now: Duration) -> RequestCounts {
        if record.snapshot <= self.saved {
            return RequestCounts::default();
        }
        self.taken = self.taken.max(record.snapshot);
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
                .insert(binding.id, (binding.senders, now + MAX_REPORT_DELAY));
        }
        self.ended.retain(|_, (_, until)| *until >= now);
        shrink_if_sparse(&mut self.open);
        shrink_if_sparse(&mut self.ended);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.open.is_empty() && self.ended.is_empty() && self.end_records.is_empty()
    }
}
