//! Keeps the *totals*, which are the running counts of the requests through one proxy of a lease, and knows how much of
//! them the server has.
//!
//! Each report carries the totals in its *sender*, together with a sequence number. So a report that is repeated counts
//! nothing twice. If reports are denied, renewals carry the *increments* since the last delivery instead.

use crawl_api::lease_report::{LeaseBinding, RequestCounts, Sender};
use parking_lot::Mutex;

/// The limits of the API. Totals stop growing there, because the server would refuse every report with higher ones.
const MAX_REQUESTS: i64 = 1_000_000_000;
const MAX_BYTES: i64 = 1 << 50;

/// The counts of requests, in a form that can be added and subtracted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Sums {
    successes: i64,
    errors: i64,
    bytes: i64,
    refusals: i64,
    tunnels: i64,
    error_pages: i64,
}

impl Sums {
    fn of(counts: RequestCounts) -> Self {
        let tunnels = i64::from(counts.tunnels.unwrap_or(0));
        Self {
            successes: (i64::from(counts.seen_successes()) + tunnels).max(0),
            errors: i64::from(counts.errors).max(0),
            bytes: counts.bytes.max(0),
            refusals: counts.refusals.into(),
            tunnels,
            error_pages: counts.error_pages.unwrap_or(0).into(),
        }
    }

    fn counts(self) -> RequestCounts {
        // `MAX_REQUESTS` keeps the numbers of requests within these types.
        let signed = |sum: i64| i32::try_from(sum).unwrap_or_default();
        let unsigned = |sum: i64| signed(sum).unsigned_abs();
        RequestCounts {
            ok: signed(self.successes),
            errors: signed(self.errors),
            bytes: self.bytes,
            refusals: unsigned(self.refusals),
            tunnels: (self.tunnels > 0).then(|| unsigned(self.tunnels)),
            error_pages: (self.error_pages > 0).then(|| unsigned(self.error_pages)),
            error_status: None,
        }
    }

    /// Applies a function to each pair of sums, and keeps the results within the limits of the API.
    fn join(self, other: Self, function: fn(i64, i64) -> i64) -> Self {
        let requests = |left, right| function(left, right).clamp(0, MAX_REQUESTS);
        Self {
            successes: requests(self.successes, other.successes),
            errors: requests(self.errors, other.errors),
            bytes: function(self.bytes, other.bytes).clamp(0, MAX_BYTES),
            refusals: requests(self.refusals, other.refusals),
            tunnels: requests(self.tunnels, other.tunnels),
            error_pages: requests(self.error_pages, other.error_pages),
        }
    }
}

/// Adds counts up. Returns `None` if the parts add up to nothing.
pub(crate) fn sum(parts: impl IntoIterator<Item = RequestCounts>) -> Option<RequestCounts> {
    let add = |sums: Sums, part| sums.join(Sums::of(part), i64::saturating_add);
    let sums = parts.into_iter().fold(Sums::default(), add);
    (sums != Sums::default()).then(|| sums.counts())
}

/// The totals of one binding, which is one assignment of a proxy to a lease.
#[derive(Debug)]
pub(crate) struct Tally {
    pub(crate) binding: LeaseBinding,
    sender_id: String,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    totals: Sums,
    /// The part of the totals that the server has.
    acknowledged: Sums,
    /// The status of the last error page.
    error_status: Option<u16>,
    /// The highest sequence number that a report has got.
    sequence: i64,
    /// The highest sequence number that the server has answered.
    answered: i64,
    /// Whether the lease has ended, so that its totals are sent as the last ones.
    is_last: bool,
    /// Whether the server has yet to hear that these totals are the last ones.
    owes_last: bool,
}

impl Tally {
    pub(crate) fn new(binding: LeaseBinding) -> Self {
        Self {
            binding,
            sender_id: uuid::Uuid::new_v4().simple().to_string(),
            state: Mutex::default(),
        }
    }

    pub(crate) fn add(&self, counts: RequestCounts) {
        let mut state = self.state.lock();
        state.totals = state.totals.join(Sums::of(counts), i64::saturating_add);
        state.error_status = counts.error_status.or(state.error_status);
    }

    /// Whether anything has been counted or reported.
    pub(crate) fn is_used(&self) -> bool {
        let state = self.state.lock();
        state.sequence > 0 || state.totals != Sums::default()
    }

    /// Whether the server lacks some counts, or has yet to hear that they are the last ones.
    pub(crate) fn has_news(&self) -> bool {
        let state = self.state.lock();
        state.owes_last || state.totals != state.acknowledged
    }

    /// Whether the server has accepted the latest report.
    pub(crate) fn is_answered(&self) -> bool {
        let state = self.state.lock();
        state.answered == state.sequence
    }

    /// Marks the totals as the last ones, because the lease is about to be deleted.
    pub(crate) fn mark_last(&self) {
        let mut state = self.state.lock();
        state.is_last = true;
        state.owes_last = true;
    }

    pub(crate) fn owes_last(&self) -> bool {
        self.state.lock().owes_last
    }

    /// Builds the sender of a report. A repeated report keeps the sequence number of its `earlier` sender. But if the server
    /// has answered a later report meanwhile, it gets a new number, because the server would ignore the old one.
    pub(crate) fn sender(&self, earlier: Option<&Sender>) -> Sender {
        let mut state = self.state.lock();
        let kept = earlier.filter(|it| it.sequence > state.answered);
        if kept.is_none() {
            state.sequence += 1;
        }
        Sender {
            id: self.sender_id.clone(),
            sequence: kept.map_or(state.sequence, |it| it.sequence),
            totals: Some(RequestCounts {
                error_status: state.error_status,
                ..state.totals.counts()
            }),
            last: state.is_last,
        }
    }

    /// Records that the server has accepted a report with this sender.
    pub(crate) fn acknowledge(&self, sender: &Sender) {
        let mut state = self.state.lock();
        let totals = sender.totals.map(Sums::of).unwrap_or_default();
        state.acknowledged = state.acknowledged.join(totals, i64::max);
        state.answered = state.answered.max(sender.sequence);
        state.owes_last &= !sender.last;
    }

    /// Gives up telling the server that the totals are the last ones, which only a report can do.
    pub(crate) fn waive_last(&self) {
        self.state.lock().owes_last = false;
    }

    /// Stops sending the unconfirmed counts, after the server has refused them for good.
    pub(crate) fn abandon(&self) {
        let mut state = self.state.lock();
        state.acknowledged = state.totals;
        state.owes_last = false;
    }

    /// Returns the counts that have not been delivered yet.
    pub(crate) fn increments(&self) -> Option<RequestCounts> {
        let state = self.state.lock();
        let growth = state.totals.join(state.acknowledged, i64::saturating_sub);
        (growth != Sums::default()).then(|| growth.counts())
    }

    /// Subtracts the increments that a renewal has delivered from the totals, so that a later report does not count them
    /// again.
    pub(crate) fn subtract(&self, counted: RequestCounts) {
        let mut state = self.state.lock();
        state.totals = state.totals.join(Sums::of(counted), i64::saturating_sub);
    }
}
