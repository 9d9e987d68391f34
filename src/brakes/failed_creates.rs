//! Slows down the creation of instances in a [`Place`] where it keeps failing, such as a zone that
//! is sold out. Each place of a pool has a record of its own, so it holds back no other. A Proxy
//! without a pool counts as a place by itself.
//!
//! In this file, `elapsed` is always the present monotonic time.

use std::time::Duration;

use crawl_api::conditions as c;
use crawl_api::proxy::Proxy;
use kube::ResourceExt;

use super::allowance::Withheld;

/// How long a failed create counts.
const WINDOW: Duration = Duration::from_mins(15);
/// If a place has more than this number of failed creates within [`WINDOW`], only one create is
/// tried there in each [`PAUSE`].
const MAX_FAILURES: usize = 3;
/// The time between two creates in a place that keeps failing.
const PAUSE: Duration = Duration::from_mins(5);

/// Where instances are created. The members of a pool that have the same place share a record.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Place {
    Placement {
        provider: Option<String>,
        zone: Option<String>,
        machine_type: Option<String>,
        is_spot: bool,
    },
    /// A Proxy without a pool, by its UID.
    Single(Option<String>),
}

impl Place {
    pub(crate) fn of(proxy: &Proxy) -> Self {
        if proxy.pool().is_none() {
            return Self::Single(proxy.uid());
        }
        let placement = proxy.spec.placement.as_ref();
        Self::Placement {
            provider: proxy.spec.provider.clone(),
            zone: placement.and_then(|it| it.zone.clone()),
            machine_type: placement.and_then(|it| it.machine_type.clone()),
            is_spot: placement.is_some_and(|it| it.spot),
        }
    }
}

/// Why a create did not lead to an instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CreateFailure {
    /// No request was made: a rate limit, or rejected credentials.
    NotSent,
    /// The provider refused it, immediately or after it had accepted it.
    Refused,
    /// There was no response, so the instance may exist.
    NoResponse,
}

#[derive(Debug)]
struct Failure {
    /// The monotonic time of the failure.
    at: Duration,
    /// The UID of the Proxy.
    by: String,
    kind: CreateFailure,
}

/// The recent failed creates of a place.
#[derive(Debug, Default)]
pub(crate) struct FailedCreates {
    failures: Vec<Failure>,
    /// When the last create was allowed, and the UID of its Proxy.
    last_try: Option<(Duration, String)>,
}

impl FailedCreates {
    /// Forgets the failures that are older than [`WINDOW`]. Returns whether any is left.
    pub(crate) fn remove_expired(&mut self, elapsed: Duration) -> bool {
        self.failures.retain(|it| elapsed < it.at + WINDOW);
        !self.failures.is_empty()
    }

    /// Lets this Proxy send a create, unless the place keeps failing and has been tried lately.
    pub(crate) fn begin_create(&mut self, uid: &str, elapsed: Duration) -> Result<(), Withheld> {
        let next_try = self.latest_failure_or_try(uid) + PAUSE;
        let wait = next_try.saturating_sub(elapsed);
        if self.failures.len() <= MAX_FAILURES || wait.is_zero() {
            self.last_try = Some((elapsed, uid.to_owned()));
            return Ok(());
        }
        Err(Withheld {
            reason: c::REASON_CREATES_FAILING,
            message: format!(
                "more than {MAX_FAILURES} instances could not be created in the same place within {} min; one is tried \
                 every {} min",
                WINDOW.as_secs() / 60,
                PAUSE.as_secs() / 60
            ),
            retry_after: Some(wait),
        })
    }

    /// When a create last failed here, or another Proxy than `uid` was allowed to try. The Proxy's own last try does not
    /// count, because its pass may have ended before the create was sent.
    fn latest_failure_or_try(&self, uid: &str) -> Duration {
        let failure_times = self.failures.iter().map(|failure| failure.at);
        let latest_failure = failure_times.max().unwrap_or_default();
        match &self.last_try {
            Some((tried_at, by)) if by != uid => latest_failure.max(*tried_at),
            Some(_) | None => latest_failure,
        }
    }

    /// Records a failed create. One that was never sent does not count, and lets another Proxy try.
    pub(crate) fn record(&mut self, uid: &str, kind: CreateFailure, elapsed: Duration) {
        if kind == CreateFailure::NotSent {
            self.last_try.take_if(|(_, by)| by == uid);
            return;
        }
        self.failures.push(Failure {
            at: elapsed,
            by: uid.to_owned(),
            kind,
        });
    }

    /// Whether a create of this Proxy had no response, so that it may have an instance.
    pub(crate) fn is_unanswered(&self, uid: &str) -> bool {
        self.failures
            .iter()
            .any(|it| it.is_unanswered_create_of(uid))
    }

    /// Forgets this Proxy's creates that had no response. Its instance was found, so they have not failed.
    pub(crate) fn record_found(&mut self, uid: &str) {
        self.failures.retain(|it| !it.is_unanswered_create_of(uid));
    }

    /// Forgets the failures, because a new instance runs in this place. Only creates without a
    /// response are kept, because each of them may still have made an instance.
    pub(crate) fn record_running(&mut self) {
        self.failures
            .retain(|it| it.kind == CreateFailure::NoResponse);
    }
}

impl Failure {
    fn is_unanswered_create_of(&self, uid: &str) -> bool {
        self.kind == CreateFailure::NoResponse && self.by == uid
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn after_more_than_three_failures_one_create_is_tried_every_five_minutes_until_one_runs() {
        let minute = Duration::from_mins;
        let mut place = FailedCreates::default();
        for at in 1..=4 {
            assert_eq!(place.begin_create("a", minute(at)), Ok(()));
            place.record("a", CreateFailure::Refused, minute(at));
        }
        // The fourth failure was at minute 4, so the next create is allowed at minute 9.
        let withheld = place.begin_create("b", minute(8)).unwrap_err();
        assert_eq!(withheld.reason, "CreatesFailing");
        assert_eq!(withheld.retry_after, Some(minute(1)));
        assert_eq!(place.begin_create("b", minute(9)), Ok(()));
        assert!(place.begin_create("c", minute(9)).is_err());
        place.record_running();
        assert_eq!(place.begin_create("c", minute(9)), Ok(()));
    }
}
