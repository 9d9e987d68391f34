//! Simulates a crawl of a site with a rate limit. Each exit has one lease and one request at a time, and keeps pace as our
//! clients do. The allocator and its rule are the real ones, and do not know the limit.

mod server;
pub(crate) mod sites;

use std::time::Duration;

use crawl_api::pace::{Pace, PaceReport, pause_after};
use lease_apiserver::allocator::sites::{Learned, RateRefusal};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use self::server::Server;
use self::sites::{Rules, Visitor};

/// A page takes about so many seconds.
const PAGE_SECONDS: f64 = 0.1;
/// A request reaches the site after up to so many seconds.
const JITTER_SECONDS: f64 = 0.005;
/// The leases are granted one after the other, so many seconds apart.
const GRANT_SECONDS: f64 = 0.05;

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Outcome {
    /// The pages that were fetched, as a share of those that the site allows.
    pub(crate) pages: f64,
    /// The share of requests that were refused.
    pub(crate) refused: f64,
    pub(crate) cooldowns: u32,
    pub(crate) learned: Option<Learned>,
}

/// The holder of one lease.
#[derive(Clone, Default)]
struct Holder {
    has_lease: bool,
    pace: Option<Pace>,
    last_start: f64,
    paused_until: f64,
    /// When the response to its request comes, and the `Retry-After` if it is a refusal.
    in_flight: Option<(f64, Result<(), Option<Duration>>)>,
    free_since: f64,
    refusals_in_a_row: u32,
    successes: u32,
    held_back: bool,
    last_report: f64,
    next_report: Option<f64>,
}

impl Holder {
    fn turn(&self) -> f64 {
        let rate = self.pace.as_ref().and_then(|pace| pace.requests_per_second);
        let interval = rate.map_or(0.0, |rate| rate.0.recip());
        (self.last_start + interval).max(self.paused_until)
    }

    fn next_event(&self) -> f64 {
        let next = self.in_flight.map(|(end, _)| end);
        let next = next.unwrap_or_else(|| self.turn().max(self.free_since));
        next.min(self.next_report.unwrap_or(f64::INFINITY))
    }

    fn adopt(&mut self, pace: Option<Pace>, now: f64) {
        let after = |milliseconds: u32| now + f64::from(milliseconds) / 1000.0;
        let pause = pace.as_ref().map(|pace| after(pace.pause_milliseconds));
        self.paused_until = self.paused_until.max(pause.unwrap_or(now));
        self.next_report = pace.as_ref().map(|it| after(it.report_after_milliseconds));
        (self.pace, self.last_report) = (pace, now);
    }

    fn take_report(&mut self, now: f64) -> PaceReport {
        let mut report = PaceReport::default();
        report.serial = self.pace.as_ref().map(|pace| pace.serial);
        report.requests_per_second = self.pace.as_ref().and_then(|it| it.requests_per_second);
        report.successes = std::mem::take(&mut self.successes);
        let time = Duration::from_secs_f64(now - self.last_report);
        report.milliseconds = time.as_millis().try_into().unwrap_or(u64::MAX);
        let waits = self.in_flight.is_none() && self.turn() > now;
        report.held_back = std::mem::take(&mut self.held_back) || waits;
        report
    }
}

/// Crawls for `seconds`. With `known`, the server has restarted after an earlier crawl that learned this.
pub(crate) fn crawl(
    rules: &Rules,
    exits: u32,
    seconds: f64,
    seed: u64,
    known: Option<Learned>,
) -> Outcome {
    let mut random = StdRng::seed_from_u64(seed);
    let mut server = Server::new(exits, known);
    let holders = (0..exits).map(|exit| Holder {
        free_since: f64::from(exit) * GRANT_SECONDS,
        last_start: f64::MIN,
        ..Holder::default()
    });
    let mut holders: Vec<_> = holders.collect();
    let mut visitors = vec![Visitor::default(); holders.len()];
    let clock_offset = random.random_range(0.0..60.0);
    let (mut served, mut refused, mut cooldowns, mut now) = (0.0, 0.0, 0, 0.0_f64);
    while let Some((exit, holder)) = (holders.iter_mut().enumerate())
        .min_by(|a, b| a.1.next_event().total_cmp(&b.1.next_event()))
        && holder.next_event() < seconds
    {
        now = now.max(holder.next_event());
        let mut refusal = None;
        if !holder.has_lease {
            holder.has_lease = true;
            holder.adopt(server.lease(exit, now), now);
        } else if let Some((_, answer)) = holder.in_flight.take_if(|(end, _)| *end <= now) {
            holder.free_since = now;
            if let Err(retry_after) = answer {
                refused += 1.0;
                holder.refusals_in_a_row += 1;
                let pause = pause_after(holder.refusals_in_a_row, retry_after);
                holder.paused_until = now + pause.as_secs_f64();
                refusal = Some(RateRefusal { retry_after });
            } else {
                served += 1.0;
                holder.successes += 1;
                holder.refusals_in_a_row = 0;
            }
        } else if holder.in_flight.is_none() && holder.turn() <= now {
            holder.held_back |= now > holder.free_since;
            holder.last_start = now;
            let visitor = &mut visitors[if rules.counts_all_addresses { 0 } else { exit }];
            let arrival = clock_offset + now + random.random_range(0.0..JITTER_SECONDS);
            let answer = visitor.answer(rules, now > seconds / 3.0, arrival, &mut random);
            let asked = |wait: f64| Duration::from_secs_f64(wait.ceil());
            let answer = answer.map_err(|wait| rules.has_retry_after.then(|| asked(wait)));
            let end = now + PAGE_SECONDS * random.random_range(0.8..1.2);
            holder.in_flight = Some((end, answer));
        }
        if refusal.is_some() || holder.next_report.is_some_and(|time| time <= now) {
            let outcome = server.report(exit, &holder.take_report(now), refusal, now);
            holder.adopt(outcome.pace, now);
            cooldowns += u32::from(outcome.needs_cooldown);
        }
    }
    let limited = if rules.counts_all_addresses { 1 } else { exits };
    let allowed = rules.allowed(seconds).map(|it| it * f64::from(limited));
    Outcome {
        pages: served / allowed.unwrap_or_else(|| f64::from(exits) * seconds / PAGE_SECONDS),
        refused: refused / (served + refused),
        cooldowns,
        learned: server.learned(),
    }
}
