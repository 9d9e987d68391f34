//! Why a lease gets no proxy, as clients are told. The *candidates* of a lease are the proxies that it chooses from,
//! and each of them is excluded for one reason, which appears by its name in the API.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crawl_api::lease::denial::Reason;

/// Seconds until the next attempt if it is unknown when a slot becomes free.
const DEFAULT_RETRY_SECONDS: u32 = 5;
/// The reason that is given if the lease has no candidates at all.
pub(crate) const NO_CANDIDATES: &str = "NoCandidates";

/// Why none of its candidates can serve a lease, and when that may change.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Denial {
    /// The number of proxies that the lease chooses from.
    pub candidates: usize,
    /// The number of candidates that each reason excludes. The numbers add up to `candidates`. A blocked site and a
    /// selector that new members would not match are listed even without candidates.
    pub counts: BTreeMap<&'static str, usize>,
    /// Monotonic time at which a slot becomes free if no lease is renewed, if known.
    pub free_at: Option<Duration>,
    /// Monotonic time at which a slot is likely to be free, because others release theirs earlier or the pool grows.
    pub expected_at: Option<Duration>,
    /// Why the credentials of a candidate cannot be read, and what to do.
    pub credentials_problem: Option<Arc<str>>,
}

/// Why one proxy cannot be leased.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Exclusion {
    /// One of [`crawl_api::lease::denial`].
    pub reason: &'static str,
    /// Monotonic time at which the reason ends if no lease is renewed, if known.
    pub ends_at: Option<Duration>,
}

/// Whether a lease could get one proxy, as `kubectl px why` shows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProxyVerdict {
    pub namespace: Arc<str>,
    pub name: Arc<str>,
    pub uid: Arc<str>,
    /// `None` if a lease could get the proxy.
    pub excluded: Option<Exclusion>,
}

impl Denial {
    /// The seconds until the client should try again, which are at least 1.
    pub fn retry_seconds(&self, now: Duration) -> u32 {
        let Some(retry_at) = self.free_at.into_iter().chain(self.expected_at).min() else {
            return DEFAULT_RETRY_SECONDS;
        };
        let wait = retry_at.saturating_sub(now);
        let rounded_up = wait.as_secs() + u64::from(wait.subsec_nanos() > 0);
        u32::try_from(rounded_up).unwrap_or(u32::MAX).max(1)
    }

    /// The reasons that exclude the candidates.
    pub(crate) fn reasons(&self) -> impl Iterator<Item = Reason> {
        self.counts.keys().filter_map(|name| Reason::named(name))
    }

    /// The reason that excludes most candidates.
    pub fn main_reason(&self) -> &'static str {
        let most = self.counts.iter().max_by_key(|(_, count)| **count);
        most.map_or(NO_CANDIDATES, |(reason, _)| reason)
    }
}
