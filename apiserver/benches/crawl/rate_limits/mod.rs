//! Simulates a crawl of a site with a rate limit. Each exit has one lease. Its requests overlap, and its reports take time.
//! The allocator and its rule are the real ones, and do not know the limit.

mod holder;
mod server;
pub(crate) mod sites;

use std::time::Duration;

use crawl_api::pace::{Evidence, Pace, PaceReport};
use lease_apiserver::allocator::sites::{Learned, Refusal, Verdict};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use self::holder::{Holder, Request};
use self::server::Server;
use self::sites::{PAGE_SECONDS, Rules, Says, Visitor};

/// The crawler sends so many requests at a time, and at most so many through one exit: without a rate, and with one.
const WORKERS: u32 = 16;
const MAX_OVERLAP: [u16; 2] = [4, 8];
/// A refusal comes after so many seconds.
const REFUSAL_SECONDS: f64 = 0.02;
/// A request reaches the site after up to so many seconds, and a report or its answer takes up to so many.
const JITTER_SECONDS: f64 = 0.005;
const REPORT_SECONDS: f64 = 0.05;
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

/// What is on its way between a holder and the server.
#[derive(Clone)]
enum Message {
    Create,
    Report(PaceReport, Option<Refusal>),
    Answer(Option<Pace>),
}

struct Lease {
    holder: Holder,
    /// With the time of its arrival.
    message: Option<(f64, Message)>,
}

impl Lease {
    fn next_event(&self) -> f64 {
        let message = self.message.as_ref().map(|(arrives, _)| *arrives);
        let message = message.unwrap_or_else(|| self.holder.report_time());
        message
            .min(self.holder.turn())
            .min(self.holder.next_result())
    }
}

fn refusal(rules: &Rules, wait: f64) -> Refusal {
    let mut evidence = Evidence::default();
    evidence.unexplained = rules.says == Says::Nothing;
    Refusal {
        retry_after: (rules.says == Says::When).then(|| Duration::from_secs_f64(wait.ceil())),
        evidence: Some(evidence),
        ..Refusal::default()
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
    let [overlap, paced] = MAX_OVERLAP.map(|most| {
        u16::try_from(WORKERS / exits)
            .unwrap_or(most)
            .clamp(1, most)
    });
    let leases = (0..exits).map(|exit| f64::from(exit) * GRANT_SECONDS);
    let leases = leases.map(|granted| Lease {
        holder: Holder::new((overlap, paced), granted),
        message: Some((granted, Message::Create)),
    });
    let mut leases: Vec<_> = leases.collect();
    let mut visitors = vec![Visitor::default(); leases.len()];
    let clock_offset = random.random_range(0.0..60.0);
    let (mut served, mut refused, mut cooldowns, mut now) = (0.0, 0.0, 0, 0.0_f64);
    while let Some((exit, lease)) =
        (leases.iter_mut().enumerate()).min_by(|a, b| a.1.next_event().total_cmp(&b.1.next_event()))
        && lease.next_event() < seconds
    {
        now = now.max(lease.next_event());
        let arrives = now + random.random_range(0.0..REPORT_SECONDS);
        match lease.message.take_if(|(at, _)| *at <= now) {
            Some((_, Message::Create)) => lease.holder.adopt(server.lease(exit, now), now),
            Some((_, Message::Report(report, refusal))) => {
                let outcome = server.report(exit, &report, refusal, now);
                cooldowns += u32::from(outcome.verdict == Verdict::Cooldown);
                lease.message = Some((arrives, Message::Answer(outcome.pace)));
            },
            Some((_, Message::Answer(pace))) => {
                lease.holder.adopt(pace, now);
                for other in &mut leases {
                    other.holder.ask_for_pace(now);
                }
            },
            None if lease.holder.next_result() <= now => lease.holder.finish(now),
            None if lease.holder.turn() <= now => {
                let visitor = &mut visitors[if rules.counts_all_addresses { 0 } else { exit }];
                let arrival = clock_offset + now + random.random_range(0.0..JITTER_SECONDS);
                let takes = PAGE_SECONDS * random.random_range(0.8..1.2);
                let (is_later, times) = (
                    now > seconds / 3.0,
                    (arrival, arrival + takes - JITTER_SECONDS),
                );
                let wait = visitor.answer(rules, is_later, times, &mut random).err();
                *wait.map_or(&mut served, |_| &mut refused) += 1.0;
                lease.holder.start(Request {
                    started: now,
                    ends: now + wait.map_or(takes, |_| REFUSAL_SECONDS),
                    refusal: wait.map(|wait| refusal(rules, wait)),
                });
            },
            None => {
                let (report, refusal) = lease.holder.take_report(now);
                lease.message = Some((arrives, Message::Report(report, refusal)));
            },
        }
    }
    let limited = if rules.counts_all_addresses { 1 } else { exits };
    let allowed = rules.allowed(seconds).map(|it| it * f64::from(limited));
    Outcome {
        pages: served
            / allowed
                .unwrap_or_else(|| f64::from(exits) * f64::from(overlap) * seconds / PAGE_SECONDS),
        refused: refused / (served + refused),
        cooldowns,
        learned: server.learned(),
    }
}
