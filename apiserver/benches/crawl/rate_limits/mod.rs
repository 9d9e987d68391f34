//! Simulates a crawl of a site with a rate limit, to see how well the server learns that limit.
//!
//! Each exit has one lease, whose holder sends overlapping requests and reports to the server. The server's rule is the
//! real one, and does not know the limit. The simulation jumps from one event to the next, and times are seconds since the
//! start of the crawl.

mod holder;
mod server;
pub(crate) mod sites;

use std::time::Duration;

use crawl_api::pace::{Evidence, Pace, PaceReport};
use lease_apiserver::allocator::sites::{Learned, Refusal, Verdict};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use self::holder::{Holder, Overlap, Request};
use self::server::Server;
use self::sites::{PAGE_SECONDS, Rules, Says, Visitor};

/// The number of requests that the crawler sends at a time.
const WORKERS: u32 = 16;
/// The most requests at a time through one exit.
const MAX_OVERLAP: Overlap = Overlap {
    without_rate: 4,
    with_rate: 8,
};
/// The time that a refusal takes.
const REFUSAL_SECONDS: f64 = 0.02;
/// The longest time that a request takes to reach the site.
const JITTER_SECONDS: f64 = 0.005;
/// The longest time that a report or its answer takes.
const REPORT_SECONDS: f64 = 0.05;
/// The time between the grants of two leases.
const GRANT_SECONDS: f64 = 0.05;

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct CrawlResult {
    /// The pages that were fetched, as a share of those that the site allows.
    pub(crate) pages: f64,
    /// The share of requests that were refused.
    pub(crate) refused: f64,
    /// The number of cooldowns that the server has started.
    pub(crate) cooldowns: u32,
    /// What the server has learned about the site's rate by the end.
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
    /// The arrival time of the message that is on its way, and that message.
    message: Option<(f64, Message)>,
}

impl Lease {
    /// The time of the next thing that happens to this lease: a message, a report, a request or a response.
    fn next_event(&self) -> f64 {
        let message = self
            .message
            .as_ref()
            .map_or_else(|| self.holder.report_time(), |(arrives, _)| *arrives);
        message
            .min(self.holder.next_start())
            .min(self.holder.next_result())
    }
}

/// Returns the lease with the earliest next event, and the number of its exit.
fn earliest(leases: &mut [Lease]) -> Option<(usize, &mut Lease)> {
    leases
        .iter_mut()
        .enumerate()
        .min_by(|(_, left), (_, right)| left.next_event().total_cmp(&right.next_event()))
}

/// What a holder learns from a refusal of a site that would accept a request after `wait` seconds.
fn refusal(rules: &Rules, wait: f64) -> Refusal {
    let mut evidence = Evidence::default();
    evidence.unexplained = rules.says == Says::Nothing;
    Refusal {
        retry_after: (rules.says == Says::When).then(|| Duration::from_secs_f64(wait.ceil())),
        evidence: Some(evidence),
        ..Refusal::default()
    }
}

/// Crawls a site for `seconds`. `learned_before` is what an earlier crawl has learned, which the server restores at its start.
pub(crate) fn crawl(
    rules: &Rules,
    exits: u32,
    seconds: f64,
    seed: u64,
    learned_before: Option<Learned>,
) -> CrawlResult {
    let mut random = StdRng::seed_from_u64(seed);
    let mut server = Server::new(exits, learned_before);
    let workers_per_exit = |most: u16| {
        u16::try_from(WORKERS / exits)
            .unwrap_or(most)
            .clamp(1, most)
    };
    let overlap = Overlap {
        without_rate: workers_per_exit(MAX_OVERLAP.without_rate),
        with_rate: workers_per_exit(MAX_OVERLAP.with_rate),
    };
    let mut leases: Vec<_> = (0..exits)
        .map(|exit| f64::from(exit) * GRANT_SECONDS)
        .map(|granted| Lease {
            holder: Holder::new(overlap, granted),
            message: Some((granted, Message::Create)),
        })
        .collect();
    let mut visitors = vec![Visitor::default(); leases.len()];
    // The site's minutes do not begin with the crawl.
    let clock_offset = random.random_range(0.0..60.0);
    let mut served = 0.0;
    let mut refused = 0.0;
    let mut cooldowns = 0;
    let mut now = 0.0_f64;
    while let Some((exit, lease)) = earliest(&mut leases)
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
            None if lease.holder.next_start() <= now => {
                // A request starts. A site that counts all addresses together sees only one
                // visitor.
                let visitor = &mut visitors[if rules.counts_all_addresses { 0 } else { exit }];
                let arrival = clock_offset + now + random.random_range(0.0..JITTER_SECONDS);
                let takes = PAGE_SECONDS * random.random_range(0.8..1.2);
                // Some sites change their rate after a third of the crawl.
                let has_rate_changed = now > seconds / 3.0;
                let page_ends = arrival + takes - JITTER_SECONDS;
                let times = (arrival, page_ends);
                // If the site refuses, `wait` has the seconds until it would accept a request.
                let wait = visitor
                    .answer(rules, has_rate_changed, times, &mut random)
                    .err();
                if wait.is_some() {
                    refused += 1.0;
                } else {
                    served += 1.0;
                }
                lease.holder.start(Request {
                    started: now,
                    ends: now + wait.map_or(takes, |_| REFUSAL_SECONDS),
                    refusal: wait.map(|wait| refusal(rules, wait)),
                });
            },
            // No other event is due, so it is time for a report.
            None => {
                let (report, refusal) = lease.holder.take_report(now);
                lease.message = Some((arrives, Message::Report(report, refusal)));
            },
        }
    }
    // Compare the served pages with those that the site allows, or, if it has no limit, with those
    // that the workers could fetch.
    let counted_addresses = if rules.counts_all_addresses { 1 } else { exits };
    let allowed = rules
        .allowed(seconds)
        .map(|pages| pages * f64::from(counted_addresses));
    let without_limit = f64::from(exits) * f64::from(overlap.without_rate) * seconds / PAGE_SECONDS;
    CrawlResult {
        pages: served / allowed.unwrap_or(without_limit),
        refused: refused / (served + refused),
        cooldowns,
        learned: server.learned(),
    }
}
