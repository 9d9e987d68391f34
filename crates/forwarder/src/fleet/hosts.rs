//! Keeps what the forwarder has learned about each host from the responses that clients have reported to `/turn`.
//!
//! The *rule* is the rule for failures in [`crate::retry`], which decides about retries. A *block* is a kind of block page,
//! and a `Selection` is what a client's user name asks for. Times are seconds of the monotonic clock.
//!
//! Each origin of a host has its own record, and with it its own circuit breaker, because one port may be closed while
//! another one serves.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use lease_client::BlockName;
use parking_lot::Mutex;

use crate::destination::Destination;
use crate::retry::{Attempt, Host, RETRY_DEADLINE};
use crate::turn_request::MAX_PATIENCE;
use crate::user::Selection;

/// The number of hosts at which those without a page in progress are forgotten.
const MAX_HOSTS: usize = 4096;

/// What is known about one origin in one pool.
pub(super) struct HostRecord {
    /// The state of the rule for failures, including the host's circuit breaker.
    pub(super) rule: Host,
    /// The earliest time at which the host's failures are reported to the server again.
    pub(super) next_report: f64,
    /// When a request for it last failed at a proxy.
    pub(super) proxy_failed_at: f64,
    /// Whether a GET has got a page. Only then are control requests worth sending.
    pub(super) has_served_get: bool,
}

impl HostRecord {
    pub(super) fn note_response(&mut self, attempt: &Attempt) {
        let is_page = attempt.status == Some(200) && !attempt.is_robots_txt;
        self.has_served_get |= is_page && !attempt.is_post;
    }
}

/// A record that all pages of an origin share. It is locked before the table of the fleet, and never after it.
pub(super) type SharedHost = Arc<Mutex<HostRecord>>;

/// How much of a crawl a block is known to affect. The variants go from the smallest part to the largest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Extent {
    SomeExits,
    /// The program has got a block page that was not retried.
    Page,
    SomePages,
    EveryExit,
}

/// The records of all hosts, and what the hosts have shown together.
#[derive(Default)]
pub(super) struct Hosts {
    records: HashMap<(Selection, String, Duration), SharedHost>,
    /// The hosts that were given up without having served a page, each with the time. The oldest comes first.
    given_up: VecDeque<(String, f64)>,
    /// For each proxy, the start of its latest successful request to any host.
    worked_from: HashMap<String, f64>,
    /// The blocks of which the user has been warned.
    warned: HashMap<(String, BlockName), Extent>,
}

impl Hosts {
    /// Returns the record of an origin, which is created if there is none. All sessions of a pool share that record, so
    /// that an outage has to be discovered only once. Clients with another `patience` have another record, because its
    /// circuit breaker gives the host up for all pages.
    pub(super) fn find(
        &mut self,
        selection: &Selection,
        to: &Destination,
        patience: Option<Duration>,
    ) -> SharedHost {
        let patience = patience.unwrap_or(MAX_PATIENCE);
        let without_session = Selection {
            session: None,
            site: None,
            ..selection.clone()
        };
        let key = (without_session, to.origin(), patience);
        if self.records.len() >= MAX_HOSTS && !self.records.contains_key(&key) {
            self.records.retain(|_, it| Arc::strong_count(it) > 1);
        }
        let record = self.records.entry(key).or_insert_with(|| {
            Arc::new(Mutex::new(HostRecord {
                rule: Host::new(patience.as_secs_f64()),
                next_report: 0.0,
                proxy_failed_at: f64::NEG_INFINITY,
                has_served_get: false,
            }))
        });
        Arc::clone(record)
    }

    /// Records that a request which began at `started` has succeeded through this proxy.
    pub(super) fn record_success(&mut self, proxy: &str, started: f64) {
        if let Some(latest) = self.worked_from.get_mut(proxy) {
            *latest = latest.max(started);
        } else {
            self.worked_from
                .retain(|_, at| started < *at + RETRY_DEADLINE);
            self.worked_from.insert(proxy.to_owned(), started);
        }
    }

    /// Whether a request that began after `time` has succeeded through this proxy.
    pub(super) fn has_worked_since(&self, proxy: &str, time: f64) -> bool {
        self.worked_from.get(proxy).is_some_and(|at| *at > time)
    }

    /// Returns whether the user has yet to be warned that a block has this extent, and records the warning as given.
    pub(super) fn is_news(&mut self, host: &str, block: BlockName, extent: Extent) -> bool {
        let key = (host.to_owned(), block);
        if self.warned.get(&key) >= Some(&extent) {
            return false;
        }
        if self.warned.len() >= MAX_HOSTS {
            self.warned.clear();
        }
        self.warned.insert(key, extent);
        true
    }

    /// Records that a host is given up without having served a page, which makes it a *dead* host.
    pub(super) fn give_up(&mut self, host: &str, now: f64) {
        if self.given_up.iter().all(|(name, _)| name != host) {
            self.given_up.push_back((host.to_owned(), now));
        }
    }

    /// Forgets the hosts that were given up more than [`RETRY_DEADLINE`] ago, and returns the number of the others.
    pub(super) fn count_dead(&mut self, now: f64) -> u32 {
        let expired = self
            .given_up
            .partition_point(|(_, at)| now > at + RETRY_DEADLINE);
        self.given_up.drain(..expired);
        self.given_up.len().try_into().unwrap_or_default()
    }
}
