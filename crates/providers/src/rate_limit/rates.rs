//! The rates that limit the calls of a cloud account, and the reasons for which a call is refused.
//! A *burst* is the number of calls in the account's full token bucket.

use std::time::Duration;

use super::PROXY_SHARE;

/// At most `count` calls within any period as long as `window`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rate {
    count: u32,
    window: Duration,
    burst: u32,
}

impl Rate {
    /// The minimum of `count`. With a lower one, the share of a Proxy would be too small.
    pub const MIN_COUNT: u32 = 20;

    /// Makes a rate. At most `burst` calls can be made without a pause, and at most a quarter of `count`. The
    /// others become available evenly during the window. Returns `None` if `count` is too low.
    pub fn new(count: u32, window: Duration, burst: u32) -> Option<Self> {
        // The share of a Proxy in the burst must be at least one call.
        let burst = burst.min(count / 4).max(PROXY_SHARE);
        (count >= Self::MIN_COUNT && !window.is_zero()).then_some(Self {
            count,
            window,
            burst,
        })
    }

    pub fn burst(self) -> u32 {
        self.burst
    }

    /// The lower of two rates.
    #[must_use]
    pub fn min(self, other: Self) -> Self {
        if other.interval() > self.interval() {
            other
        } else {
            self
        }
    }

    /// The time in which the bucket regains one call. The burst is subtracted, because a window may
    /// begin with a full bucket.
    pub(super) fn interval(self) -> Duration {
        self.window / (self.count - self.burst)
    }

    /// The time until an empty bucket is full.
    pub(super) fn capacity(self) -> Duration {
        self.interval() * self.burst
    }
}

/// The limits of an account; `None`: there is no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Limits {
    /// Calls of any kind, creates included.
    pub calls: Option<Rate>,
    pub creates: Option<Rate>,
}

impl Limits {
    /// The lower limit of each kind.
    #[must_use]
    pub fn min(self, other: Self) -> Self {
        let min = |one: Option<Rate>, other: Option<Rate>| match (one, other) {
            (Some(one), Some(other)) => Some(one.min(other)),
            (rate, None) | (None, rate) => rate,
        };
        Self {
            calls: min(self.calls, other.calls),
            creates: min(self.creates, other.creates),
        }
    }
}

/// Why a call was not made. It is the source of an error of the class `RateLimited`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallRefused {
    #[error("its limit of {count} calls in {seconds} s is used up")]
    AccountLimit { count: u32, seconds: u64 },
    #[error("this Proxy has used its tenth of the account's {count} calls in {seconds} s")]
    ProxyLimit { count: u32, seconds: u64 },
    #[error("its limit of {count} creates in {seconds} s is used up")]
    CreateLimit { count: u32, seconds: u64 },
    #[error("the provider asked for a pause")]
    Paused,
    #[error("the provider does not answer; one call every {seconds} s tries again")]
    NoAnswer { seconds: u64 },
}

impl CallRefused {
    pub(super) fn account_limit(rate: Rate) -> Self {
        Self::AccountLimit {
            count: rate.count,
            seconds: rate.window.as_secs(),
        }
    }

    pub(super) fn proxy_limit(rate: Rate) -> Self {
        Self::ProxyLimit {
            count: rate.count,
            seconds: rate.window.as_secs(),
        }
    }

    pub(super) fn create_limit(rate: Rate) -> Self {
        Self::CreateLimit {
            count: rate.count,
            seconds: rate.window.as_secs(),
        }
    }
}
