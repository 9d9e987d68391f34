//! Lets workers crawl the sites in simulated time, and counts the answers. A [`Policy`] chooses the
//! exit of each request.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::ops::Range;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::policies::Policy;
use crate::sites::{Exit, SITES, Site, SiteAnswer};

pub(crate) const WORKERS: usize = 1000;
pub(crate) const EXITS: usize = 400;
/// The time from one request of a worker to its next one.
const REQUEST_TIME: Range<Duration> = Duration::from_secs(2)..Duration::from_secs(4);
/// A worker without an exit asks again after this time.
const RETRY_TIME: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Worker {
    pub(crate) number: usize,
    /// Index of the site that it crawls.
    pub(crate) site: usize,
}

/// The requests to a site, counted by their answers.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Counts {
    pub(crate) served: u32,
    /// The refused requests, including those that began a ban.
    pub(crate) refused: u32,
    pub(crate) bans: u32,
}

/// The time at which a worker sends its next request, that worker, and the exit and the answer of
/// its last request.
type Event = (Duration, Worker, Option<(Exit, SiteAnswer)>);

/// Simulates a crawl of this length, and returns the counts of each site.
pub(crate) fn run(policy: &mut dyn Policy, seed: u64, length: Duration) -> [Counts; SITES.len()] {
    let mut random = StdRng::seed_from_u64(seed);
    let mut sites = SITES.each_ref().map(Site::new);
    let mut counts = [Counts::default(); SITES.len()];
    let mut events: BinaryHeap<Reverse<Event>> = (0..WORKERS)
        .map(|number| {
            let site = number % SITES.len();
            let start = random.random_range(Duration::ZERO..REQUEST_TIME.end);
            Reverse((start, Worker { number, site }, None))
        })
        .collect();
    while let Some(Reverse((now, worker, last_request))) = events.pop()
        && now < length
    {
        if let Some((exit, answer)) = last_request {
            policy.observe(worker, exit, answer, now);
        }
        let Some(exit) = policy.choose(worker, now) else {
            events.push(Reverse((now + RETRY_TIME, worker, None)));
            continue;
        };
        let answer = sites[worker.site].answer(exit, now);
        counts[worker.site].add(answer);
        let next = now + random.random_range(REQUEST_TIME);
        events.push(Reverse((next, worker, Some((exit, answer)))));
    }
    counts
}

impl Counts {
    fn add(&mut self, answer: SiteAnswer) {
        match answer {
            SiteAnswer::Served => self.served += 1,
            SiteAnswer::Refused => self.refused += 1,
            SiteAnswer::Banned => {
                self.refused += 1;
                self.bans += 1;
            },
        }
    }

    pub(crate) fn sum(self, other: Self) -> Self {
        Self {
            served: self.served + other.served,
            refused: self.refused + other.refused,
            bans: self.bans + other.bans,
        }
    }

    pub(crate) fn served_per_minute(self, length: Duration) -> f64 {
        f64::from(self.served) * 60.0 / length.as_secs_f64()
    }

    /// The number of bans in 1,000 requests.
    pub(crate) fn ban_rate(self) -> f64 {
        self.per_request(self.bans) * 1000.0
    }

    pub(crate) fn refused_percent(self) -> f64 {
        self.per_request(self.refused) * 100.0
    }

    /// Returns `number` as a share of all requests.
    fn per_request(self, number: u32) -> f64 {
        f64::from(number) / f64::from((self.served + self.refused).max(1))
    }
}
