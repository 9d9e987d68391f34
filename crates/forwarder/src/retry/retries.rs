//! Keeps the failed attempts at one page, and leads each new attempt through the rule for failures.
//!
//! A *page* is one URL with all attempts at it. The caller has one [`Retries`] for each page, and passes each attempt to
//! [`Retries::succeed`] or [`Retries::fail`]. A failure takes three steps:
//!
//! 1. [`evidence`] weighs whether the page or its exit is at fault. The caller first asks it whether that needs a *control
//!    request*, which [`super::controls`] describes.
//! 2. [`finding`] records the attempt, and says what it shows. [`super::table`] has a *row* for each such finding, which
//!    says who is at fault (the `Owner`) and when to retry.
//! 3. [`next`] applies the limits to that row, and says where the page goes on.
//!
//! A *strike* is a failure that may be due to the page or to its exit, and a *hop* is a request that follows a redirect.
//! Times are seconds.

mod evidence;
mod finding;
mod next;

use std::collections::HashSet;

use self::next::find_move_cause;
use super::attempt::{Attempt, Kind, Stopwatch};
use super::backoff::LeaseBackoff;
use super::hops::Hops;
use super::host::Host;
use super::moves;
use super::strikes::{Strikes, count};
use super::table::{Decision, MoveCause, Owner, Row};

/// The failed attempts at one page.
#[derive(Debug, Default)]
pub(crate) struct Retries {
    /// The user's number of retries.
    limit: u32,
    /// The retries that another process has spent on this page.
    used: u32,
    /// The time for which the page has been failing.
    time: Stopwatch,
    /// The number of all its failures, except those of a certificate. It is never reset.
    failures: u32,
    /// The number of its failures that were not certainly the proxy's. A slow one may count twice, and the count
    /// begins anew when a comparison finds a better exit.
    tries: u32,
    /// The exits that it has tried.
    exits: HashSet<String>,
    pub(crate) strikes: Strikes,
    hops: Hops,
    /// Whether it has had its attempts in the fallback pools.
    has_fallen_back: bool,
    has_had_bad_certificate: bool,
    /// Whether its last failure was a known block page.
    was_blocked: bool,
    /// Whether it has been retried for long because its control requests fail too.
    has_waited_long: bool,
    /// Whether the page is robots.txt. Clients say this only when an attempt has failed.
    is_robots_txt: bool,
}

impl Retries {
    /// `limit` is the user's number of retries, and `used` those that another process has spent.
    pub(crate) fn new(limit: u32, used: u32) -> Self {
        Self {
            limit,
            used,
            strikes: Strikes::new(limit, used),
            hops: Hops::new(limit),
            ..Self::default()
        }
    }

    /// Records that the page has been loaded. Returns its strikes that are now reported against their exits.
    pub(crate) fn succeed(
        &self,
        host: &mut Host,
        lease: &mut LeaseBackoff,
        attempt: &Attempt,
    ) -> Vec<&Attempt> {
        let is_robots_txt = self.is_robots_txt || attempt.is_robots_txt;
        let is_new_page = false;
        host.record(attempt, is_new_page);
        host.note_page(count(self.strikes.all()), is_robots_txt);
        lease.reset();
        if is_robots_txt {
            return Vec::new();
        }
        let now = attempt.ended;
        if self.has_waited_long || !host.has_parallel_requests(now) {
            host.controls.note_page(self.has_waited_long);
        }
        // The page works, so its strikes were due to their exits. Those from before the end of an outage were not, and
        // neither were the failures of a proxy.
        let mut blamed: Vec<_> = self
            .strikes
            .all()
            .iter()
            .filter(|it| it.ended >= host.recovered_at && host.has_caused(it, now))
            .collect();
        for strike in &blamed {
            host.blame(strike, now);
        }
        // The strikes of a gateway are recorded for the host, but not reported, because a gateway cannot pause.
        blamed.retain(|strike| !strike.is_gateway);
        blamed
    }

    /// Decides about a failed attempt, and updates the backoff of its lease. `control` is the result of the control
    /// request, if [`Self::needs_control`] has asked for one and it was sent.
    pub(crate) fn fail(
        &mut self,
        host: &mut Host,
        lease: &mut LeaseBackoff,
        attempt: &Attempt,
        control: Option<&Attempt>,
    ) -> Decision {
        if attempt.has_response() || attempt.has_better_exit {
            lease.reset();
        }
        if attempt.returns_challenge() {
            // The program may answer the challenge through this exit. It does not count as a failure of the host, because
            // the host's circuit breaker could then hold back that answer.
            return Decision {
                finding: None,
                limit: None,
                owner: Owner::Unknown,
                delay: None,
                pauses_exit: false,
                move_cause: None,
                falls_back: false,
                repeats_hop: false,
            };
        }
        // This records the attempt, which may trip the breaker. So it comes before every question to the host.
        let finding = self.examine(host, attempt, control);
        let row = finding.row();
        host.breaker.plan_probe(attempt, row.pauses_exit);
        // During an outage the host is at fault, whatever the row says.
        let is_outage = host.has_tripped_breaker() && attempt.kind != Kind::ProxyError;
        let owner = if is_outage { Owner::Host } else { row.owner };
        let limit = self.find_limit(host, attempt, owner);
        // The delay depends on the strikes, so it is found before `plan_retry` may pardon them.
        let delay = match limit {
            Some(_) => None,
            None => self.find_delay(host, attempt, row.retry),
        };
        let next = match delay {
            Some(delay) => self.plan_retry(host, attempt, control, &Row { owner, ..row }, delay),
            None => self.last_resort(host, attempt, owner),
        };
        // The lease is judged by the owner in the row: a broken proxy counts against it during an outage, too.
        let move_cause = if row.owner == Owner::Proxy {
            lease.fail(attempt.ended);
            moves::leaves_broken_proxy(attempt, *lease).then_some(MoveCause::BrokenProxy)
        } else {
            find_move_cause(host, attempt, owner, delay)
        };
        Decision {
            finding: Some(finding),
            limit,
            owner,
            delay: next.delay,
            pauses_exit: row.pauses_exit,
            move_cause,
            falls_back: next.falls_back,
            repeats_hop: next.repeats_hop,
        }
    }

    /// Records that the page has had its attempts in the fallback pools. `has_come` says whether it was loaded there.
    pub(crate) fn end_fallback(&mut self, host: &mut Host, now: f64, has_come: bool) {
        self.has_fallen_back = true;
        host.fallbacks
            .end_page(&host.breaker, now, has_come, self.was_blocked);
    }

    /// Gives the next hop its own retries, after the hop that was retried has led to another redirect.
    pub(crate) fn begin_next_hop(&mut self) {
        self.hops = Hops::new(self.limit);
    }

    pub(crate) fn tries(&self) -> u32 {
        self.tries
    }
}
