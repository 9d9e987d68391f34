//! What clients that take turns have learned about each host.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::retry::{Host, RETRY_DEADLINE};
use crate::user::Selection;

/// With more hosts than this, those without a page in progress are forgotten.
const MAX_HOSTS: usize = 4096;

pub(super) struct HostRecord {
    pub(super) rule: Host,
    /// Why its pages wait, with the last answer of a proxy or the site.
    pub(super) trouble: Option<String>,
    /// The server hears of the host's failures again at this time.
    pub(super) next_report: f64,
}

/// A record is locked before the table of the fleet, and never after it.
pub(super) type SharedHost = Arc<Mutex<HostRecord>>;

#[derive(Default)]
pub(super) struct Hosts {
    records: HashMap<(Selection, String), SharedHost>,
    /// When hosts were given up that had served no page, the oldest first.
    given_up: VecDeque<(String, f64)>,
}

impl Hosts {
    pub(super) fn find(&mut self, selection: &Selection, host: &str) -> SharedHost {
        let key = (selection.clone(), host.to_owned());
        if self.records.len() >= MAX_HOSTS && !self.records.contains_key(&key) {
            self.records.retain(|_, it| Arc::strong_count(it) > 1);
        }
        let new = || HostRecord {
            rule: Host::new(RETRY_DEADLINE),
            trouble: None,
            next_report: 0.0,
        };
        Arc::clone(
            self.records
                .entry(key)
                .or_insert_with(|| Arc::new(Mutex::new(new()))),
        )
    }

    pub(super) fn give_up(&mut self, host: &str, now: f64) {
        if self.given_up.iter().all(|(name, _)| name != host) {
            self.given_up.push_back((host.to_owned(), now));
        }
    }

    pub(super) fn count_dead(&mut self, now: f64) -> u32 {
        let old = self
            .given_up
            .partition_point(|(_, at)| now > at + RETRY_DEADLINE);
        self.given_up.drain(..old);
        self.given_up.len().try_into().unwrap_or_default()
    }
}
