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
use self::sites::{PAGE_SECONDS, Rules, Says, Visit, Visitor};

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
fn refusal_of(rules: &Rules, wait: f64) -> Refusal {
    let evidence = Evidence {
        unexplained: rules.says == Says::Nothing,
        ..Evidence::default()
    };
    Refusal {
        retry_after: (rules.says == Says::When).then(|| Duration::from_secs_f64(wait.ceil())),
        evidence: Some(evidence),
        ..Refusal::default()
    }
}

/// The site during one crawl. It answers the requests, and counts its answers.
struct Site<'a> {
    rules: &'a Rules,
    /// What it knows about each exit. A site that counts all addresses together uses only the first.
    visitors: Vec<Visitor>,
    /// How far its clock is ahead, because its minutes do not begin with the crawl.
    clock_offset: f64,
    /// The time after which some sites have another rate.
    rate_changes_at: f64,
    served: f64,
    refused: f64,
}

impl Site<'_> {
    /// Decides on a request that an exit starts at `now`, and returns it with its end and its result.
    fn answer(&mut self, exit: usize, now: f64, random: &mut StdRng) -> Request {
        let arrives = self.clock_offset + now + random.random_range(0.0..JITTER_SECONDS);
        let page_takes = PAGE_SECONDS * random.random_range(0.8..1.2);
        let visit = Visit {
            arrives,
            page_ends: arrives + page_takes - JITTER_SECONDS,
            has_rate_changed: now > self.rate_changes_at,
        };
        let visitor = if self.rules.counts_all_addresses {
            0
        } else {
            exit
        };
        match self.visitors[visitor].answer(self.rules, visit, random) {
            Ok(()) => {
                self.served += 1.0;
                Request {
                    started: now,
                    ends: now + page_takes,
                    refusal: None,
                }
            },
            Err(wait) => {
                self.refused += 1.0;
                Request {
                    started: now,
                    ends: now + REFUSAL_SECONDS,
                    refusal: Some(refusal_of(self.rules, wait)),
                }
            },
        }
    }
}

/// Divides the workers among the exits. Each gets at least one, and at most [`MAX_OVERLAP`].
fn overlap_for(exits: u32) -> Overlap {
    let workers_per_exit = |most: u16| {
        u16::try_from(WORKERS / exits)
            .unwrap_or(most)
            .clamp(1, most)
    };
    Overlap {
        without_rate: workers_per_exit(MAX_OVERLAP.without_rate),
        with_rate: workers_per_exit(MAX_OVERLAP.with_rate),
    }
}

/// The pages that the site allows in `seconds`, or, if it has no limit, those that the workers could fetch.
fn possible_pages(rules: &Rules, exits: u32, overlap: Overlap, seconds: f64) -> f64 {
    match rules.allowed(seconds) {
        Some(pages) if rules.counts_all_addresses => pages,
        Some(pages) => pages * f64::from(exits),
        None => f64::from(exits) * f64::from(overlap.without_rate) * seconds / PAGE_SECONDS,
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
    let overlap = overlap_for(exits);
    let mut leases: Vec<_> = (0..exits)
        .map(|exit| f64::from(exit) * GRANT_SECONDS)
        .map(|granted| Lease {
            holder: Holder::new(overlap, granted),
            message: Some((granted, Message::Create)),
        })
        .collect();
    let mut site = Site {
        rules,
        visitors: vec![Visitor::default(); leases.len()],
        clock_offset: random.random_range(0.0..60.0),
        rate_changes_at: seconds / 3.0,
        served: 0.0,
        refused: 0.0,
    };
    let mut cooldowns = 0;
    let mut now = 0.0_f64;
    while let Some((exit, lease)) = earliest(&mut leases)
        && lease.next_event() < seconds
    {
        now = now.max(lease.next_event());
        // This applies to a report or an answer that the event sends.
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
                lease.holder.start(site.answer(exit, now, &mut random));
            },
            // No other event is due, so it is time for a report.
            None => {
                let (report, refusal) = lease.holder.take_report(now);
                lease.message = Some((arrives, Message::Report(report, refusal)));
            },
        }
    }
    CrawlResult {
        pages: site.served / possible_pages(rules, exits, overlap, seconds),
        refused: site.refused / (site.served + site.refused),
        cooldowns,
        learned: server.learned(),
    }
}
