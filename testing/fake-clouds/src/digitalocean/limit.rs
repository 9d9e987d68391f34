//! The two rate limits that the fake DigitalOcean applies: `PER_MINUTE` requests within any minute,
//! and `PER_HOUR` within any hour.

use std::collections::VecDeque;
use std::time::Duration;

use jiff::Timestamp;

use crate::now::Now;
use crate::serve::FakeResponse;

const PER_MINUTE: usize = 250;
const PER_HOUR: usize = 5_000;
const MINUTE: Duration = Duration::from_mins(1);
const HOUR: Duration = Duration::from_hours(1);

/// The requests of the last hour, the oldest first.
#[derive(Debug, Default)]
pub(super) struct Limit {
    requests: VecDeque<Now>,
}

/// Whether a request is refused, and the values of the headers of its response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Usage {
    pub(super) is_refused: bool,
    remaining: usize,
    /// When the oldest request stops counting.
    reset: Timestamp,
    /// The seconds in `Retry-After`. Only the limit per minute sets this header.
    retry_after: Option<u64>,
}

impl Limit {
    /// Counts a request, unless one of the limits refuses it.
    pub(super) fn take(&mut self, now: Now) -> Usage {
        let age = |request: &Now| now.elapsed.saturating_sub(request.elapsed);
        self.requests.retain(|request| age(request) < HOUR);
        // If the last `PER_MINUTE` requests all came within a minute, this request has to wait
        // until the oldest of them is a minute old.
        let blocking = self.requests.iter().rev().nth(PER_MINUTE - 1);
        let wait = blocking
            .map(|request| MINUTE.saturating_sub(age(request)))
            .filter(|wait| !wait.is_zero());
        let is_refused = wait.is_some() || self.requests.len() >= PER_HOUR;
        if !is_refused {
            self.requests.push_back(now);
        }
        Usage {
            is_refused,
            remaining: if is_refused {
                0
            } else {
                PER_HOUR - self.requests.len()
            },
            reset: self.requests.front().unwrap_or(&now).wall + HOUR,
            retry_after: wait.map(|wait| wait.as_secs().max(1)),
        }
    }
}

impl Usage {
    pub(super) fn add_headers(self, answer: FakeResponse) -> FakeResponse {
        let answer = answer
            .with("ratelimit-limit", PER_HOUR.to_string())
            .with("ratelimit-remaining", self.remaining.to_string())
            .with("ratelimit-reset", self.reset.as_second().to_string());
        match self.retry_after {
            Some(seconds) => answer.with("retry-after", seconds.to_string()),
            None => answer,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Now {
        let elapsed = Duration::from_secs(seconds);
        Now {
            wall: Timestamp::UNIX_EPOCH + elapsed,
            elapsed,
        }
    }

    #[test]
    fn both_limits_leave_no_requests_and_only_that_of_the_minute_names_a_pause() {
        let mut limit = Limit::default();
        // 250 requests in each of 20 minutes use up the 5,000 of the hour.
        for minute in 0..20 {
            for _ in 0..250 {
                assert!(!limit.take(at(minute * 60)).is_refused);
            }
            let refused = limit.take(at(minute * 60 + 20));
            assert!(refused.is_refused);
            assert_eq!((refused.remaining, refused.retry_after), (0, Some(40)));
        }
        let refused = limit.take(at(3_599));
        assert!(refused.is_refused);
        assert_eq!((refused.reset, refused.retry_after), (at(3_600).wall, None));
        // After an hour, the 250 requests of the first minute no longer count, and this one takes
        // one of them.
        assert_eq!(limit.take(at(3_600)).remaining, 249);
    }
}
