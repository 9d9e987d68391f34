//! The rule for fallback pools: a circuit breaker for each namespace, site and pool. Times are seconds of the monotonic clock.
//!
//! ```text
//! open ── refusals and a proof ──> closed ── time ──> on trial ── a success, or time ──> open
//!                                     ^── a refusal ─────┘
//! ```
//!
//! A *plain* client sends its requests through tunnels, and reports only its bans. A tunnel may have carried a page or a
//! refusal, so it counts against the bans of plain clients and against nothing else.
//!
//! A pool stays open while any host of the domain accepts it. Each page of the other hosts is then refused several
//! times before it falls back. A lease that reports no traffic stays in its pool until it ends.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use crawl_api::site::ClosingCause;

use super::sites::{MAX_LEARNED_SITES, SiteKey};
use crate::allocator::model::pool_info::{Closure, PoolKey};

/// If a site accepts 40 % of the exits, so many refusals in a row have a chance of 0.03 %.
const REFUSALS_TO_CLOSE: u32 = 16;
/// A pool stays closed, and then on trial, so many times as long as the pauses of an exit last.
const PATIENCES_TO_TRIAL: f64 = 5.0;
/// An open pool is forgotten so many seconds after its last refusal.
const MEMORY_SECONDS: f64 = 3600.0;

/// What a site has done with a request through a pool. A rate limit is none of these.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Observation {
    /// Somebody has seen a good response.
    Success,
    /// Tunnels have carried responses that nobody has seen.
    Tunnels,
    /// It may still be an outage, or a rate limit that does not say so.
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
        (self.refusals, self.interrupted_at) = (0, Some(now));
    }

    fn extend(&mut self) {
        self.refusals = self.refusals.saturating_add(1);
    }

    /// Waiting cures a rate limit within `patience` seconds, so a pool that has worked in that time stays open.
    fn is_lasting(self, (now, patience): (f64, f64)) -> bool {
        self.refusals >= REFUSALS_TO_CLOSE
            && self.interrupted_at.is_none_or(|at| now >= at + patience)
    }
}

#[derive(Debug, Default)]
pub(crate) struct Breaker {
    /// Counts the refusals of every client. A success or a tunnel resets it.
    of_all_clients: Streak,
    /// Counts all refusals except the bans of plain clients. Only a success resets it.
    of_reporting_clients: Streak,
    last_refusal: f64,
    pub(crate) banned_exits: HashSet<Arc<str>>,
    /// It is `None` while the pool is open.
    pub(crate) closure: Option<Closure>,
}

impl Breaker {
    fn observe(&mut self, seen: Observation, times @ (now, _): (f64, f64)) {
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
        let is_lasting =
            self.of_all_clients.is_lasting(times) || self.of_reporting_clients.is_lasting(times);
        if let Some(cause) = self
            .closure_for(is_plain)
            .map(|it| it.cause)
            .or_else(|| proof.filter(|_| is_lasting))
        {
            self.close(cause, times);
        }
    }

    /// Plain clients cannot pass a trial with a success. So after tunnels in a trial, their bans count as in an open pool.
    pub(crate) fn closure_for(&self, is_plain: bool) -> Option<Closure> {
        let last_tunnels = self.of_all_clients.interrupted_at.filter(|_| is_plain);
        self.closure
            .filter(|it| last_tunnels.is_none_or(|at| at < it.next_trial))
    }

    pub(crate) fn close(&mut self, cause: ClosingCause, (now, patience): (f64, f64)) {
        self.of_all_clients.refusals = 0;
        self.of_reporting_clients.refusals = 0;
        if !self.is_closed(now) {
            let since = self.closure.map_or(now, |it| it.since);
            self.closure = Some(Closure {
                cause,
                since,
                next_trial: now + PATIENCES_TO_TRIAL * patience,
            });
        }
    }

    pub(crate) fn is_closed(&self, now: f64) -> bool {
        self.closure.is_some_and(|it| now < it.next_trial)
    }
}

/// The breakers of one namespace, by registrable domain and pool.
type Breakers = HashMap<(Arc<str>, PoolKey), Breaker>;

/// Has a breaker only for pools that a site has refused.
#[derive(Debug, Default)]
pub(crate) struct ClosedPools(HashMap<Arc<str>, Breakers>);

impl ClosedPools {
    pub(crate) fn get_mut(&mut self, site: &SiteKey, pool: &PoolKey) -> Option<&mut Breaker> {
        self.0
            .get_mut(&site.namespace)?
            .get_mut(&(Arc::clone(&site.domain), pool.clone()))
    }

    /// Returns whether the pool has been closed or opened.
    pub(crate) fn observe(
        &mut self,
        site: &SiteKey,
        pool: &PoolKey,
        seen: Vec<Observation>,
        times: (f64, f64),
    ) -> bool {
        let breakers = self.0.entry(Arc::clone(&site.namespace)).or_default();
        if seen.iter().any(Observation::is_refusal) && breakers.len() < MAX_LEARNED_SITES {
            breakers
                .entry((Arc::clone(&site.domain), pool.clone()))
                .or_default();
        }
        self.get_mut(site, pool).is_some_and(|breaker| {
            let before = breaker.closure;
            for seen in seen {
                breaker.observe(seen, times);
            }
            breaker.closure != before
        })
    }

    /// Replaces what is known about a site with the status of its object.
    pub(crate) fn restore(&mut self, site: &SiteKey, closed: &[(PoolKey, Closure)]) {
        let breakers = self.0.entry(Arc::clone(&site.namespace)).or_default();
        breakers.retain(|(domain, _), _| *domain != site.domain);
        for (pool, closure) in closed {
            breakers
                .entry((Arc::clone(&site.domain), pool.clone()))
                .or_default()
                .closure = Some(*closure);
        }
    }

    /// Opens the pools whose trial has brought no refusal, and returns those that are still closed or on trial.
    pub(crate) fn closures(
        &mut self,
        (now, patience): (f64, f64),
    ) -> HashMap<SiteKey, Vec<(PoolKey, Closure)>> {
        let mut closures: HashMap<_, Vec<_>> = HashMap::new();
        self.0.retain(|namespace, breakers| {
            breakers.retain(|(domain, pool), breaker| {
                breaker
                    .closure
                    .take_if(|it| now >= it.next_trial + PATIENCES_TO_TRIAL * patience);
                if let Some(closure) = breaker.closure {
                    let site = SiteKey {
                        namespace: Arc::clone(namespace),
                        domain: Arc::clone(domain),
                    };
                    closures
                        .entry(site)
                        .or_default()
                        .push((pool.clone(), closure));
                }
                breaker.closure.is_some() || now < breaker.last_refusal + MEMORY_SECONDS
            });
            !breakers.is_empty()
        });
        closures
    }
}
