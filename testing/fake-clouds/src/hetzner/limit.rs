//! The rate limit of the fake Hetzner Cloud, in requests per hour. It is a token bucket: used
//! requests become available again one by one, evenly over the hour.

use std::time::Duration;

use jiff::Timestamp;

use crate::now::Now;

const HOUR: Duration = Duration::from_hours(1);

#[derive(Debug, Default)]
pub(super) struct Limit {
    /// Time at which all requests are available again.
    full_at: Duration,
}

/// The values of the rate limit headers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LimitStatus {
    /// Requests per hour.
    pub(super) limit: u32,
    pub(super) remaining: u32,
    /// Time at which all requests are available again.
    pub(super) reset: Timestamp,
}

impl Limit {
    /// Counts a request. Returns an error if the limit is exceeded.
    pub(super) fn take(&mut self, limit: u32, now: Now) -> Result<LimitStatus, LimitStatus> {
        let time_per_request = HOUR / limit.max(1);
        let full_at = self.full_at.max(now.elapsed);
        let next_full_at = full_at + time_per_request;
        if next_full_at.saturating_sub(now.elapsed) > HOUR {
            return Err(status(limit, full_at, time_per_request, now));
        }
        self.full_at = next_full_at;
        Ok(status(limit, next_full_at, time_per_request, now))
    }
}

fn status(limit: u32, full_at: Duration, time_per_request: Duration, now: Now) -> LimitStatus {
    let until_full = full_at.saturating_sub(now.elapsed);
    let requests = until_full
        .as_millis()
        .div_ceil(time_per_request.as_millis().max(1));
    let used_requests = u32::try_from(requests).unwrap_or(u32::MAX);
    LimitStatus {
        limit,
        remaining: limit.saturating_sub(used_requests),
        reset: now.wall + until_full,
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

    /// Hetzner's documentation says: "When your limit is 3600 requests per hour, the number of
    /// remaining requests will increase by 1 every second."
    #[test]
    fn requests_come_back_one_by_one() {
        let mut limit = Limit::default();
        let first = limit.take(3600, at(0)).unwrap();
        assert_eq!((first.limit, first.remaining), (3600, 3599));
        assert_eq!(first.reset, at(1).wall);
        for _ in 1..3600 {
            limit.take(3600, at(0)).unwrap();
        }
        let empty = limit.take(3600, at(0)).unwrap_err();
        assert_eq!((empty.remaining, empty.reset), (0, at(3600).wall));
        assert_eq!(limit.take(3600, at(1)).unwrap().remaining, 0);
        limit.take(3600, at(1)).unwrap_err();
        // Ten requests have come back in ten seconds, and this call takes one of them.
        assert_eq!(limit.take(3600, at(11)).unwrap().remaining, 9);
    }
}
