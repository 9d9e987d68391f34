//! The running totals of requests that the *senders* of one binding have reported, and how much they grow with each
//! report. A sender is one process that uses the binding's proxy.

use crawl_api::lease_report::RequestCounts;
use serde::{Deserialize, Serialize};

use super::Id;

/// The most processes that can count for one binding. If there are more, the one that has been silent for longest is forgotten.
const MAX_SENDERS: usize = 64;

/// The running totals of one sender, or their growth.
#[derive(Clone, Copy, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(from = "StoredTotals", into = "StoredTotals")]
pub(super) struct Totals {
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
    pub(super) fn of(counts: RequestCounts) -> Self {
        Self {
            ok: counts.ok.into(),
            errors: counts.errors.into(),
            bytes: counts.bytes,
            refusals: counts.refusals.into(),
            tunnels: counts.tunnels.unwrap_or(0).into(),
            error_pages: counts.error_pages.unwrap_or(0).into(),
        }
    }

    pub(super) fn counts(self) -> RequestCounts {
        let capped = |count: i64| i32::try_from(count).unwrap_or(i32::MAX);
        let unless_zero = |count: i64| (count > 0).then_some(capped(count).unsigned_abs());
        RequestCounts {
            ok: capped(self.ok),
            errors: capped(self.errors),
            bytes: self.bytes,
            refusals: capped(self.refusals).unsigned_abs(),
            tunnels: unless_zero(self.tunnels),
            error_pages: unless_zero(self.error_pages),
            error_status: None,
        }
    }

    /// Whether these totals change the daily sums. Tunnels and error pages are a part of the successes, so they add
    /// nothing by themselves.
    pub(super) fn is_usage(self) -> bool {
        self.ok != 0 || self.errors != 0 || self.bytes != 0 || self.refusals != 0
    }

    pub(super) fn plus(self, more: Self) -> Self {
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
pub(super) struct Senders(Vec<(Id, Totals)>);

impl Senders {
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    /// The senders that have reported last, at most `count` of them.
    pub(super) fn last(&self, count: usize) -> Self {
        Self(self.0[self.0.len().saturating_sub(count)..].to_vec())
    }

    /// Records the new totals of a sender, and returns by how much they exceed its earlier ones. A total never falls,
    /// so a report that is repeated or comes out of order adds nothing.
    pub(super) fn advance(&mut self, sender: Id, totals: Totals) -> Totals {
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
        // Most bindings have one sender, and `push` alone would make room for four.
        self.0.reserve_exact(1);
        self.0.push((sender, earlier.plus(growth)));
        growth
    }

    /// Records the totals of all senders of `other`, and returns the sum of their growth.
    pub(super) fn advance_to(&mut self, other: &Self) -> Totals {
        let mut growth = Totals::default();
        for (sender, totals) in &other.0 {
            growth = growth.plus(self.advance(*sender, *totals));
        }
        growth
    }
}
