//! The simulated sites on which the server learns rate limits. [`SITES`] lists their rules, which
//! imitate common rate limiters, and a [`Visitor`] applies a site's rule to each request. Times are
//! seconds since the start of the crawl.

use std::collections::VecDeque;

use rand::RngExt;
use rand::rngs::StdRng;

/// The average time that a page takes.
pub(super) const PAGE_SECONDS: f64 = 0.1;

/// How a site counts the requests of one address, or of all together.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Limit {
    /// A token bucket. After a third of the crawl, its rate changes to `later`.
    Bucket { rate: f64, later: f64, burst: f64 },
    /// The most requests in any window, and the seconds of that window.
    SlidingWindow(usize, f64),
    /// The most requests in each period of the clock, and the seconds of that period.
    FixedWindow(usize, f64),
    /// The most requests in a period, and the seconds of that period. Requests are counted as in
    /// HAProxy: refused ones count too, and those of the previous period count less and less as the
    /// present one passes.
    CountingWindow(f64, f64),
    /// The most requests at a time.
    Concurrent(usize),
    /// This share of requests is refused, whatever their rate.
    Random(f64),
}

/// What a site's refusal tells the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Says {
    /// 429 with `Retry-After`.
    When,
    /// 429.
    TooMany,
    /// 403, 503 or a dropped connection.
    Nothing,
}

/// How one simulated site behaves.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rules {
    pub(crate) name: &'static str,
    pub(crate) limit: Limit,
    pub(crate) says: Says,
    /// The seconds after a refusal in which all requests are refused.
    pub(crate) penalty: f64,
    /// Whether the limit is for all addresses together, and not for each one.
    pub(crate) counts_all_addresses: bool,
    /// Whether the limit is hard to learn. The tests accept fewer pages from such a site.
    pub(crate) is_hard: bool,
}

const fn with_retry_after(name: &'static str, limit: Limit) -> Rules {
    Rules {
        name,
        limit,
        says: Says::When,
        penalty: 0.0,
        counts_all_addresses: false,
        is_hard: false,
    }
}

const fn with_bare_429(name: &'static str, limit: Limit) -> Rules {
    Rules {
        says: Says::TooMany,
        ..with_retry_after(name, limit)
    }
}

/// A site whose refusals do not show that they are about the rate.
const fn without_429(name: &'static str, limit: Limit) -> Rules {
    Rules {
        says: Says::Nothing,
        ..with_retry_after(name, limit)
    }
}

const fn hard(rules: Rules) -> Rules {
    Rules {
        is_hard: true,
        ..rules
    }
}

/// A token bucket whose rate changes from `rate` to `later`.
const fn changing(rate: f64, later: f64, burst: f64) -> Limit {
    Limit::Bucket { rate, later, burst }
}

const fn bucket(rate: f64, burst: f64) -> Limit {
    changing(rate, rate, burst)
}

pub(crate) const SITES: [Rules; 21] = [
    with_retry_after("bucket, 5 a second", bucket(5.0, 5.0)),
    with_retry_after("bucket, 1 a second, burst of 20", bucket(1.0, 20.0)),
    with_bare_429("bucket, 2 a second, no Retry-After", bucket(2.0, 4.0)),
    with_bare_429("5 a second without a burst, as in nginx", bucket(5.0, 1.0)),
    with_retry_after("60 in any minute", Limit::SlidingWindow(60, 60.0)),
    with_bare_429(
        "60 in any minute, no Retry-After",
        Limit::SlidingWindow(60, 60.0),
    ),
    with_retry_after(
        "30 in each 10 seconds of the clock",
        Limit::FixedWindow(30, 10.0),
    ),
    with_retry_after("5 a second falls to 2", changing(5.0, 2.0, 5.0)),
    with_retry_after("2 a second rises to 6", changing(2.0, 6.0, 5.0)),
    with_bare_429(
        "60 in each minute of the clock, as in Flask-Limiter",
        Limit::FixedWindow(60, 60.0),
    ),
    without_429(
        "503 above 1 a second, burst of 5, as in nginx",
        bucket(1.0, 6.0),
    ),
    without_429("503 above 2 a second without a burst", bucket(2.0, 1.0)),
    without_429("503 above one request at a time", Limit::Concurrent(1)),
    without_429(
        "403 above 10 in 10 s, as in HAProxy",
        Limit::CountingWindow(10.0, 10.0),
    ),
    hard(without_429(
        "403 above 60 in a minute, as in HAProxy",
        Limit::CountingWindow(60.0, 60.0),
    )),
    without_429("403 above 60 in any minute", Limit::SlidingWindow(60, 60.0)),
    hard(without_429("403 at random, 2 %", Limit::Random(0.02))),
    hard(Rules {
        penalty: 60.0,
        ..with_retry_after(
            "30 in 10 s, then a minute of refusals",
            Limit::SlidingWindow(30, 10.0),
        )
    }),
    hard(Rules {
        counts_all_addresses: true,
        ..with_retry_after("20 a second for all addresses together", bucket(20.0, 20.0))
    }),
    hard(with_retry_after("429 at random, 1 %", Limit::Random(0.01))),
    hard(with_retry_after("429 at random, 3 %", Limit::Random(0.03))),
];

impl Rules {
    /// The site as it is at the end of a crawl.
    pub(crate) fn at_later_rate(&self) -> Self {
        let limit = match self.limit {
            Limit::Bucket { later, burst, .. } => bucket(later, burst),
            Limit::SlidingWindow(..)
            | Limit::FixedWindow(..)
            | Limit::CountingWindow(..)
            | Limit::Concurrent(_)
            | Limit::Random(_) => self.limit,
        };
        Self { limit, ..*self }
    }

    /// The pages that the limit allows in a crawl of `seconds`, for one address or for all
    /// together. It is `None` for a site that refuses at random.
    pub(crate) fn allowed(&self, seconds: f64) -> Option<f64> {
        let number = |requests| f64::from(u32::try_from(requests).unwrap_or(u32::MAX));
        match self.limit {
            // The first rate applies for a third of the time, and the later one for two thirds.
            Limit::Bucket { rate, later, .. } => Some(seconds * (rate + 2.0 * later) / 3.0),
            Limit::SlidingWindow(requests, window) | Limit::FixedWindow(requests, window) => {
                Some(seconds * number(requests) / window)
            },
            Limit::CountingWindow(requests, window) => Some(seconds * requests / window),
            Limit::Concurrent(requests) => Some(seconds * number(requests) / PAGE_SECONDS),
            Limit::Random(_) => None,
        }
    }
}

/// A request as the site sees it.
#[derive(Clone, Copy)]
pub(crate) struct Visit {
    pub(crate) arrives: f64,
    /// When its page would be complete.
    pub(crate) page_ends: f64,
    /// Whether a bucket's `later` rate applies by now.
    pub(crate) has_rate_changed: bool,
}

/// What a site knows about one address, or about all together.
#[derive(Clone, Default)]
pub(crate) struct Visitor {
    /// When its token bucket is full again.
    full_at: f64,
    /// When each request of its window no longer counts.
    window: VecDeque<f64>,
    /// The number of the present period of a counting window.
    period: f64,
    requests_in_period: f64,
    requests_in_period_before: f64,
    refused_until: f64,
}

impl Visitor {
    /// Accepts or refuses a request. Here and below, the error is a refusal, with the seconds after
    /// which a request would be accepted.
    pub(crate) fn answer(
        &mut self,
        rules: &Rules,
        visit: Visit,
        random: &mut StdRng,
    ) -> Result<(), f64> {
        let now = visit.arrives;
        if now < self.refused_until {
            return Err(self.refused_until - now);
        }
        let verdict = match rules.limit {
            Limit::Bucket { rate, later, burst } => {
                let present_rate = if visit.has_rate_changed { later } else { rate };
                self.take_token(present_rate, burst, now)
            },
            Limit::SlidingWindow(most, seconds) => self.enter_window(most, now + seconds, now),
            Limit::FixedWindow(most, seconds) => {
                let period_ends = ((now / seconds).floor() + 1.0) * seconds;
                self.enter_window(most, period_ends, now)
            },
            Limit::CountingWindow(most, seconds) => self.count_in_period(most, seconds, now),
            Limit::Concurrent(most) => self.enter_window(most, visit.page_ends, now),
            Limit::Random(share) if random.random_bool(share) => Err(1.0),
            Limit::Random(_) => Ok(()),
        };
        if let Err(wait) = verdict {
            self.refused_until = now + rules.penalty;
            return Err(wait.max(rules.penalty));
        }
        Ok(())
    }

    /// Accepts a request if the bucket has a token. Taking it delays the time at which the bucket is full again.
    fn take_token(&mut self, rate: f64, burst: f64, now: f64) -> Result<(), f64> {
        const ROUNDING_MARGIN: f64 = 1e-9;
        let seconds_per_token = 1.0 / rate;
        let full_at = self.full_at.max(now) + seconds_per_token;
        let wait = full_at - now - seconds_per_token * burst;
        if wait <= ROUNDING_MARGIN {
            self.full_at = full_at;
            return Ok(());
        }
        Err(wait)
    }

    /// Counts a request for a [`Limit::CountingWindow`], and accepts it unless that makes more than `most`.
    fn count_in_period(&mut self, most: f64, period_seconds: f64, now: f64) -> Result<(), f64> {
        let period = (now / period_seconds).floor();
        // Periods are whole numbers in floats, so their difference is compared with halves.
        let periods_passed = period - self.period;
        if periods_passed >= 0.5 {
            let is_next_period = periods_passed < 1.5;
            self.requests_in_period_before = if is_next_period {
                self.requests_in_period
            } else {
                0.0
            };
            self.requests_in_period = 0.0;
        }
        self.period = period;
        self.requests_in_period += 1.0;
        let share_left = period + 1.0 - now / period_seconds;
        let counted = self.requests_in_period + self.requests_in_period_before * share_left;
        if counted.floor() <= most {
            Ok(())
        } else {
            Err(period_seconds)
        }
    }

    /// Accepts a request if fewer than `most` count at present. It then counts until `counts_until`.
    fn enter_window(&mut self, most: usize, counts_until: f64, now: f64) -> Result<(), f64> {
        while self.window.pop_front_if(|end| *end <= now).is_some() {}
        if self.window.len() >= most
            && let Some(first_end) = self.window.front()
        {
            return Err(first_end - now);
        }
        self.window.push_back(counts_until);
        Ok(())
    }
}
