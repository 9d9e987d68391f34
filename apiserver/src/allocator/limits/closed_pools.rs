//! The rule for fallback pools. A pool that a site keeps refusing is *closed* for that site and one namespace, whose
//! leases then go to the next pool. Times are seconds of the monotonic clock, and `patience` is the number of seconds
//! for which a site must refuse an exit before that counts as a ban.
//!
//! ```text
//! open ── refusals and a proof ──> closed ── time ──> on trial ── a success, or time ──> open
//!                                     ^── a refusal ─────┘
//! ```
//!
//! A *proof* shows that the pool is the cause of the refusals: an exit is banned, or a fallback pool has got the page.
//! While a pool is *on trial*, leases may use it again, but a single refusal closes it.
//!
//! A *plain* client sends its requests through tunnels, and reports only its bans. A tunnel may have carried a page or a
//! refusal, so it outweighs the earlier bans of plain clients, but not the refusals that other clients have seen.
//!
//! A pool stays open while any host of the domain accepts it. Each page of the other hosts is then refused several
//! times before it falls back. A lease that reports no traffic stays in its pool until it ends.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use crawl_api::site::ClosingCause;

use super::sites::{MAX_LEARNED_SITES, SiteKey};
use crate::allocator::model::pool_info::{Closure, PoolKey};

/// The number of refusals in a row that closes a pool. If a site accepts 40 % of the exits, such a streak has a chance
/// of 0.03 %.
const REFUSALS_TO_CLOSE: u32 = 16;
/// How long a pool stays closed, and then how long it stays on trial, as a multiple of `patience`.
const CLOSED_TIME_FACTOR: f64 = 5.0;
/// The seconds after its last refusal at which an open pool is forgotten.
const MEMORY_SECONDS: f64 = 3600.0;

/// What a site has done with a request through a pool. A rate limit is none of these.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Observation {
    /// Somebody has seen a good response.
    Success,
    /// Tunnels have carried responses that nobody has seen.
    Tunnels,
    /// A refusal without a proof. It may still be an outage, or a rate limit that does not say so.
    Refusal,
    /// A refusal of a page that has then come through a fallback pool.
    FallbackWorked,
    /// A ban of this exit.
    Ban(Arc<str>),
    /// A ban of this exit that a plain client has reported.
    PlainBan(Arc<str>),
}

impl Observation {
    pub(crate) fn is_refusal(&self) -> bool {
        !matches!(self, Self::Success | Self::Tunnels)
    }
}

/// The refusals in a row, and when something has last interrupted them.
#[derive(Clone, Copy, Debug, Default)]
struct Streak {
    refusals: u32,
    interrupted_at: Option<f64>,
}

impl Streak {
    fn interrupt(&mut self, now: f64) {
        self.refusals = 0;
        self.interrupted_at = Some(now);
    }

    fn extend(&mut self) {
        self.refusals = self.refusals.saturating_add(1);
    }

    /// Whether there are enough refusals to close the pool. Waiting cures a rate limit within `patience` seconds, so
    /// a pool that has worked in that time stays open.
    fn is_lasting(self, now: f64, patience: f64) -> bool {
        self.refusals >= REFUSALS_TO_CLOSE
            && self.interrupted_at.is_none_or(|at| now >= at + patience)
    }
}

/// The refusals of one pool by one site, and whether they have closed the pool.
#[derive(Debug, Default)]
pub(crate) struct RefusedPool {
    /// Counts the refusals of every client. A success or a tunnel resets it.
    of_all_clients: Streak,
    /// Counts all refusals except the bans of plain clients. Only a success resets it.
    of_reporting_clients: Streak,
    last_refusal: f64,
    pub(crate) banned_exits: HashSet<Arc<str>>,
    /// It is `None` while the pool is open.
    pub(crate) closure: Option<Closure>,
}

impl RefusedPool {
    /// Counts one observation. A success opens the pool. A refusal closes it if it was on trial, or if the refusals
    /// are lasting and this one is a proof.
    fn observe(&mut self, seen: Observation, now: f64, patience: f64) {
        let is_plain = matches!(seen, Observation::PlainBan(_));
        let proof = match seen {
            Observation::Success => {
                self.of_all_clients.interrupt(now);
                self.of_reporting_clients.interrupt(now);
                self.closure = None;
                return;
            },
            Observation::Tunnels => return self.of_all_clients.interrupt(now),
            Observation::Refusal => None,
            Observation::FallbackWorked => Some(ClosingCause::Refused),
            Observation::Ban(exit) | Observation::PlainBan(exit) => {
                self.banned_exits.insert(exit);
                Some(ClosingCause::Banned)
            },
        };
        self.last_refusal = now;
        self.of_all_clients.extend();
        if !is_plain {
            self.of_reporting_clients.extend();
        }
        let is_lasting = self.of_all_clients.is_lasting(now, patience)
            || self.of_reporting_clients.is_lasting(now, patience);
        if let Some(earlier) = self.closure_for(is_plain) {
            self.close(earlier.cause, now, patience);
        } else if is_lasting && let Some(cause) = proof {
            self.close(cause, now, patience);
        }
    }

    /// The closure as it applies to a report of a plain client or of another one. Plain clients report no successes,
    /// so they cannot end a trial. For them, the pool counts as open once tunnels have carried responses during the
    /// trial.
    pub(crate) fn closure_for(&self, is_plain: bool) -> Option<Closure> {
        let closure = self.closure?;
        let last_tunnels = self.of_all_clients.interrupted_at;
        let has_tunnels_in_trial = last_tunnels.is_some_and(|at| at >= closure.next_trial);
        if is_plain && has_tunnels_in_trial {
            return None;
        }
        Some(closure)
    }

    /// Closes the pool until its next trial, unless it is closed already.
    pub(crate) fn close(&mut self, cause: ClosingCause, now: f64, patience: f64) {
        self.of_all_clients.refusals = 0;
        self.of_reporting_clients.refusals = 0;
        if !self.is_closed(now) {
            let since = self.closure.map_or(now, |it| it.since);
            self.closure = Some(Closure {
                cause,
                since,
                next_trial: now + CLOSED_TIME_FACTOR * patience,
            });
        }
    }

    pub(crate) fn is_closed(&self, now: f64) -> bool {
        self.closure.is_some_and(|it| now < it.next_trial)
    }
}

/// The refused pools of one namespace, by registrable domain and pool.
type RefusedPools = HashMap<(Arc<str>, PoolKey), RefusedPool>;

/// The pools that sites have refused, by the namespace of the leases.
#[derive(Debug, Default)]
pub(crate) struct ClosedPools(HashMap<Arc<str>, RefusedPools>);

impl ClosedPools {
    pub(crate) fn get(&self, site: &SiteKey, pool: &PoolKey) -> Option<&RefusedPool> {
        self.0
            .get(&site.namespace)?
            .get(&(Arc::clone(&site.domain), pool.clone()))
    }

    pub(crate) fn get_mut(&mut self, site: &SiteKey, pool: &PoolKey) -> Option<&mut RefusedPool> {
        self.0
            .get_mut(&site.namespace)?
            .get_mut(&(Arc::clone(&site.domain), pool.clone()))
    }

    /// Counts what a site has done with requests through a pool. Returns whether the pool has been closed or opened.
    pub(crate) fn observe(
        &mut self,
        site: &SiteKey,
        pool: &PoolKey,
        seen: Vec<Observation>,
        now: f64,
        patience: f64,
    ) -> bool {
        let pools = self.0.entry(Arc::clone(&site.namespace)).or_default();
        if seen.iter().any(Observation::is_refusal) && pools.len() < MAX_LEARNED_SITES {
            pools
                .entry((Arc::clone(&site.domain), pool.clone()))
                .or_default();
        }
        let Some(refused) = self.get_mut(site, pool) else {
            return false;
        };
        let before = refused.closure;
        for observation in seen {
            refused.observe(observation, now, patience);
        }
        refused.closure != before
    }

    pub(crate) fn forget_namespace(&mut self, namespace: &str) {
        self.0.remove(namespace);
    }

    /// Replaces what is known about a site with the status of its object.
    pub(crate) fn restore(&mut self, site: &SiteKey, closed: &[(PoolKey, Closure)]) {
        let pools = self.0.entry(Arc::clone(&site.namespace)).or_default();
        pools.retain(|(domain, _), _| *domain != site.domain);
        for (pool, closure) in closed {
            let key = (Arc::clone(&site.domain), pool.clone());
            pools.entry(key).or_default().closure = Some(*closure);
        }
    }

    /// Opens the pools whose trial has brought no refusal, and returns those that are still closed or on trial.
    pub(crate) fn closures(
        &mut self,
        now: f64,
        patience: f64,
    ) -> HashMap<SiteKey, Vec<(PoolKey, Closure)>> {
        let mut closures: HashMap<_, Vec<_>> = HashMap::new();
        self.0.retain(|namespace, pools| {
            pools.retain(|(domain, pool), refused| {
                refused
                    .closure
                    .take_if(|it| now >= it.next_trial + CLOSED_TIME_FACTOR * patience);
                if let Some(closure) = refused.closure {
                    let site = SiteKey {
                        namespace: Arc::clone(namespace),
                        domain: Arc::clone(domain),
                    };
                    closures
                        .entry(site)
                        .or_default()
                        .push((pool.clone(), closure));
                }
                refused.closure.is_some() || now < refused.last_refusal + MEMORY_SECONDS
            });
            !pools.is_empty()
        });
        closures
    }
}
