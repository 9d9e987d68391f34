//! Asks the lease API how many leases each member of a pool has. The pool needs that to choose
//! which members to delete, and to find out when those that it no longer needs are idle.
//!
//! If the lease API does not answer, the choice waits for up to [`MAX_WAIT`].

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use crawl_api::names;
use crawl_api::pool::ProxyPool;
use kube::ResourceExt;
use parking_lot::Mutex;
use runtime_kit::Clock;

use super::member::Member;
use crate::lease_api_client::{LeaseApi, LeaseView};

/// What one reconciliation of a pool knows about the leases of its members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum LeaseCounts {
    /// The lease API has not been asked, because no decision has needed the leases so far.
    NotRead,
    /// The leases are known, by the member's UID.
    Known(BTreeMap<String, LeaseView>),
    /// The cluster has no lease API, so there are no leases.
    NoLeaseApi,
    /// The lease API does not answer, and the choice waits for it. The text is the error.
    Awaited(String),
    /// The lease API has not answered for [`MAX_WAIT`], so the choice is made without it.
    Unavailable,
}

impl LeaseCounts {
    /// The active leases of a member, or 0 if they are unknown.
    pub(super) fn of(&self, member: &Member) -> i32 {
        if let Self::Known(views) = self
            && let Some(LeaseView::Endpoint { active, .. }) = views.get(&member.uid)
        {
            return *active;
        }
        0
    }
}

/// How long a choice waits for the lease API. It is safe to choose without it: the chosen members
/// still wait for their leases before their instances are deleted.
const MAX_WAIT: Duration = Duration::from_mins(2);

/// The pause between two attempts to reach the lease API.
pub(super) const RETRY: Duration = Duration::from_secs(5);

/// The time without an attempt after which the next failure counts as a new outage.
const SEPARATE_OUTAGES: Duration = Duration::from_mins(10);

/// Counts leases, and remembers outages of the lease API by the pool's UID.
pub(super) struct LeaseCounter {
    api: LeaseApi,
    outages: Mutex<HashMap<String, Outage>>,
}

/// A series of attempts without a response. Its times are monotonic.
#[derive(Clone, Copy, Debug)]
struct Outage {
    since: Duration,
    last_attempt: Duration,
}

impl LeaseCounter {
    pub(super) fn new(api: LeaseApi) -> Self {
        Self {
            api,
            outages: Mutex::default(),
        }
    }

    /// Counts the leases of a pool's members.
    pub(super) async fn count(&self, pool: &ProxyPool, clock: &dyn Clock) -> LeaseCounts {
        let namespace = pool.namespace().unwrap_or_default();
        let label = format!("{}={}", names::LABEL_POOL, pool.name_any());
        let counts = self.api.read_all(&namespace, &label).await;
        let mut outages = self.outages.lock();
        let pool = pool.uid().unwrap_or_default();
        evaluate(&mut outages, &pool, counts, clock.elapsed())
    }
}

/// Turns an answer of the lease API into [`LeaseCounts`], and begins, continues or ends the pool's
/// outage. `Ok(None)` means that the cluster has no lease API.
fn evaluate(
    outages: &mut HashMap<String, Outage>,
    pool: &str,
    counts: Result<Option<BTreeMap<String, LeaseView>>, String>,
    elapsed: Duration,
) -> LeaseCounts {
    outages.retain(|_, outage| elapsed.saturating_sub(outage.last_attempt) < SEPARATE_OUTAGES);
    match counts {
        Ok(counts) => {
            outages.remove(pool);
            counts.map_or(LeaseCounts::NoLeaseApi, LeaseCounts::Known)
        },
        Err(error) => {
            let outage = outages.entry(pool.to_owned()).or_insert(Outage {
                since: elapsed,
                last_attempt: elapsed,
            });
            outage.last_attempt = elapsed;
            if elapsed.saturating_sub(outage.since) < MAX_WAIT {
                return LeaseCounts::Awaited(error);
            }
            tracing::warn!(
                error,
                "the lease API does not answer; the leases of members are unknown"
            );
            LeaseCounts::Unavailable
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_choice_waits_two_minutes_in_each_outage() {
        let mut outages = HashMap::new();
        let mut count = |second| {
            let counts = Err("503".into());
            evaluate(&mut outages, "p", counts, Duration::from_secs(second))
        };
        assert_eq!(count(0), LeaseCounts::Awaited("503".into()));
        assert_eq!(count(119), LeaseCounts::Awaited("503".into()));
        assert_eq!(count(120), LeaseCounts::Unavailable);
        // Days later, the next rollout starts a new outage.
        assert_eq!(count(300_000), LeaseCounts::Awaited("503".into()));
        assert_eq!(count(300_120), LeaseCounts::Unavailable);
    }

    #[test]
    fn a_response_ends_an_outage() {
        let mut outages = HashMap::new();
        let mut count =
            |counts, second| evaluate(&mut outages, "p", counts, Duration::from_secs(second));
        count(Err("503".into()), 0);
        count(Ok(Some([].into())), 100);
        let awaited = count(Err("503".into()), 130);
        assert_eq!(awaited, LeaseCounts::Awaited("503".into()));
    }
}
