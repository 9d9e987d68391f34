//! The exits that have sent requests to one host, called its *visitors*. Times are seconds of the monotonic clock.
//!
//! If leases rotate, the whole pool visits the host, and it would be too slow to look at every exit for each report.
//! So there are indexes of the exits that have a lease, and of the refused exits that a lease should *revisit* to
//! find out whether they work again.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use super::exit::{Exit, Pause};
use super::shares::Demand;

/// The seconds without a report after which a lease gets no share of a learned rate.
pub(super) const SILENT_SECONDS: f64 = 30.0;
/// The bytes of the indexes as soon as they have one visitor.
const INDEX_BYTES: usize = 900;
/// The bytes of a visitor beside its place in the table: its leases, and its entries in the indexes.
const VISITOR_BYTES: usize = 350;

/// An exit, with what is known about its present refusals, and the leases that use it for this host.
#[derive(Debug)]
pub(super) struct Visitor {
    pub(super) exit: Exit,
    /// When the holder was told the rate at which the exit was refused. It is `None` if the refusal teaches no rate.
    pub(super) refused_rate_at: Option<f64>,
    /// Whether another exit has worked for the same crawler since the refusals of this one began.
    pub(super) has_witness: bool,
    /// When its refusals last ended.
    pub(super) cured_at: f64,
    /// When a crawl should return to the exit, if it is refused.
    pub(super) revisit_at: f64,
    /// The demand of each lease and the time of its last report, by the uid of the lease.
    pub(super) leases: HashMap<Arc<str>, (Demand, f64)>,
}

/// A planned return to a refused exit. The order of the fields is the sort order.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Revisit {
    /// Whether the refusals of the exit look like a rate limit, and not like a ban.
    looks_like_limit: bool,
    due_at: Duration,
    exit: Arc<str>,
}

#[derive(Debug, Default)]
pub(super) struct Visitors {
    /// Boxed, because most hosts have one visitor, and the smallest table has four places.
    all: HashMap<Arc<str>, Box<Visitor>>,
    leased: BTreeSet<Arc<str>>,
    /// The refused exits that have no lease.
    revisits: BTreeSet<Revisit>,
    /// The refused exits that have no lease, by the time of their first refusal.
    left: BTreeSet<(Duration, Arc<str>)>,
    /// The number of exits that reports and choices have looked at.
    #[cfg(test)]
    pub(super) inspected: std::cell::Cell<usize>,
}

impl Visitors {
    /// The estimated memory of all visitors, in bytes.
    pub(super) fn memory(&self) -> usize {
        let capacity = self.all.capacity();
        if capacity == 0 {
            return 0;
        }
        let table = capacity * size_of::<(Arc<str>, Box<Visitor>)>();
        INDEX_BYTES + table + self.all.len() * (size_of::<Visitor>() + VISITOR_BYTES)
    }

    pub(super) fn get(&self, exit: &str) -> Option<&Visitor> {
        #[cfg(test)]
        self.inspected.set(self.inspected.get() + 1);
        self.all.get(exit).map(Box::as_ref)
    }

    /// Takes a visitor out of all indexes. To change a visitor, remove it and insert it again.
    pub(super) fn remove(&mut self, exit: &str) -> Option<(Arc<str>, Visitor)> {
        let (exit, visitor) = self.all.remove_entry(exit)?;
        self.leased.remove(&exit);
        if let Some(pause) = visitor.exit.pause() {
            self.revisits.remove(&visitor.revisit(&exit, pause));
            self.left
                .remove(&(sortable_time(pause.began), Arc::clone(&exit)));
        }
        Some((exit, *visitor))
    }

    pub(super) fn insert(&mut self, exit: Arc<str>, mut visitor: Visitor) {
        if visitor.leases.is_empty() {
            visitor.leases.shrink_to_fit();
        }
        if !visitor.leases.is_empty() {
            self.leased.insert(Arc::clone(&exit));
        } else if let Some(pause) = visitor.exit.pause() {
            self.revisits.insert(visitor.revisit(&exit, pause));
            self.left
                .insert((sortable_time(pause.began), Arc::clone(&exit)));
        }
        self.all.insert(exit, Box::new(visitor));
    }

    pub(super) fn retain(&mut self, is_kept: impl Fn(&Visitor) -> bool) {
        let others = self.all.iter().filter(|(_, visitor)| !is_kept(visitor));
        for exit in others.map(|(exit, _)| Arc::clone(exit)).collect::<Vec<_>>() {
            self.remove(&exit);
        }
        if self.all.is_empty() {
            *self = Self::default();
        } else {
            self.all.shrink_to(2 * self.all.len());
        }
    }

    pub(super) fn leased(&self) -> impl Iterator<Item = &Visitor> {
        self.leased.iter().filter_map(|exit| self.get(exit))
    }

    /// The pauses of the exits that leases have left, the latest first.
    pub(super) fn left_pauses(&self) -> impl Iterator<Item = Pause> {
        self.left
            .iter()
            .rev()
            .filter_map(|(_, exit)| self.get(exit)?.exit.pause())
    }

    /// The exits that look rate-limited, and to which a crawl should return now.
    pub(super) fn due_rate_limited(&self, now: f64) -> impl Iterator<Item = &Arc<str>> {
        let looks_like_limit = true;
        self.due(looks_like_limit, now)
    }

    /// The exits that look banned, and to which a crawl should return now.
    pub(super) fn due_banned(&self, now: f64) -> impl Iterator<Item = &Arc<str>> {
        let looks_like_limit = false;
        self.due(looks_like_limit, now)
    }

    /// The refused exits to which a crawl should return now, beginning with the one that has waited longest.
    /// `looks_like_limit` selects either those that look rate-limited or those that look banned.
    fn due(&self, looks_like_limit: bool, now: f64) -> impl Iterator<Item = &Arc<str>> {
        let first = Revisit {
            looks_like_limit,
            due_at: Duration::ZERO,
            exit: Arc::default(),
        };
        self.revisits
            .range(first..)
            .take_while(move |it| {
                it.looks_like_limit == looks_like_limit && it.due_at <= sortable_time(now)
            })
            .map(|it| &it.exit)
    }
}

impl Visitor {
    pub(super) fn new(began: f64) -> Self {
        Self {
            exit: Exit::new(began),
            refused_rate_at: None,
            has_witness: false,
            cured_at: f64::MIN,
            revisit_at: began,
            leases: HashMap::new(),
        }
    }

    fn revisit(&self, exit: &Arc<str>, pause: Pause) -> Revisit {
        Revisit {
            looks_like_limit: pause.looks_like_limit(),
            due_at: sortable_time(self.revisit_at),
            exit: Arc::clone(exit),
        }
    }

    /// The demand of each lease that has reported within [`SILENT_SECONDS`].
    pub(super) fn demands(&self, now: f64) -> impl Iterator<Item = (&Arc<str>, Demand)> {
        self.leases
            .iter()
            .filter(move |(_, (_, at))| now < at + SILENT_SECONDS)
            .map(|(uid, (demand, _))| (uid, *demand))
    }

    /// Whether a lease sends through the exit, or would if the exit did not pause.
    pub(super) fn is_sending(&self, now: f64) -> bool {
        let mut demands = self.demands(now);
        demands.any(|(_, demand)| !demand.is_idle() || self.exit.pause().is_some())
    }
}

/// Seconds in a form that can be sorted.
fn sortable_time(seconds: f64) -> Duration {
    Duration::try_from_secs_f64(seconds).unwrap_or_default()
}
