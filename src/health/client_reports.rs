//! Decides when client reports outweigh failed probes.
//!
//! Clients send far more requests through a proxy than the operator sends probes. If all failed probes
//! were of one URL, that URL may be the problem, so recent reports of successful traffic keep the proxy
//! healthy for a limited time. They never outweigh failures that clients may not notice, such as a
//! wrong exit IP.

use std::time::Duration;

use crawl_api::proxy_endpoint::REPORT_STEP;
use jiff::{SignedDuration, Timestamp};
use url::Url;

use super::probe_outcome::{ProbeFailure, ProbeOutcome};

/// Tracks the failed probes of one proxy since its last success, to tell whether reports can outweigh them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ReportOverride {
    failures: FailuresSinceSuccess,
    /// Since when the proxy is healthy only because of reports.
    active_since: Option<Duration>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
enum FailuresSinceSuccess {
    #[default]
    None,
    /// All failed probes were of this URL, and failed in a way that successful traffic would contradict.
    OfOneUrl(Url),
    /// Reports cannot outweigh them.
    Conclusive,
}

impl ReportOverride {
    /// Whether reports can outweigh this new failure together with the earlier ones. `limit` is the longest time for
    /// which reports may keep a proxy healthy.
    pub(crate) fn is_possible(
        &self,
        url: &Url,
        failure: &ProbeFailure,
        limit: Duration,
        now: Duration,
    ) -> bool {
        let active_for = self.active_since.map(|since| now.saturating_sub(since));
        match self.failures_with(url, failure) {
            FailuresSinceSuccess::OfOneUrl(_) => active_for.unwrap_or_default() < limit,
            FailuresSinceSuccess::None | FailuresSinceSuccess::Conclusive => false,
        }
    }

    pub(crate) fn record(&mut self, url: &Url, outcome: &ProbeOutcome, now: Duration) {
        match outcome {
            ProbeOutcome::Succeeded { .. } => *self = Self::default(),
            ProbeOutcome::Failed(failure) => self.failures = self.failures_with(url, failure),
            ProbeOutcome::ContradictedByClients { failure, .. } => {
                self.failures = self.failures_with(url, failure);
                self.active_since.get_or_insert(now);
            },
            ProbeOutcome::AtConnectionLimit(_) | ProbeOutcome::TargetFailed(_) => {},
        }
    }

    /// What the failures since the last success amount to, if this one is added.
    fn failures_with(&self, url: &Url, failure: &ProbeFailure) -> FailuresSinceSuccess {
        let is_same_url = match &self.failures {
            FailuresSinceSuccess::None => true,
            FailuresSinceSuccess::OfOneUrl(failed) => failed == url,
            FailuresSinceSuccess::Conclusive => false,
        };
        if is_same_url && failure.is_refuted_by_traffic() {
            FailuresSinceSuccess::OfOneUrl(url.clone())
        } else {
            FailuresSinceSuccess::Conclusive
        }
    }
}

/// Whether the last report is at most one probe interval old. The lease API updates the time of a report only once in
/// each [`REPORT_STEP`], so that is added to the interval.
pub(crate) fn is_recent(reported: Timestamp, interval: Duration, now: Timestamp) -> bool {
    SignedDuration::try_from(interval + REPORT_STEP)
        .is_ok_and(|max_age| now.duration_since(reported) <= max_age)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Duration = Duration::from_mins(5);

    fn url(host: &str) -> Url {
        Url::parse(&format!("https://{host}/")).unwrap()
    }

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn fail(history: &mut ReportOverride, host: &str, failure: ProbeFailure) {
        history.record(&url(host), &ProbeOutcome::Failed(failure), at(0));
    }

    #[test]
    fn reports_outweigh_failures_of_one_url_but_not_of_two() {
        let mut history = ReportOverride::default();
        let is_possible = |history: &ReportOverride, host| {
            history.is_possible(&url(host), &ProbeFailure::TimedOut, LIMIT, at(0))
        };
        for _ in 0..3 {
            assert!(is_possible(&history, "a"));
            fail(&mut history, "a", ProbeFailure::TimedOut);
        }
        assert!(!is_possible(&history, "b"));
        fail(&mut history, "b", ProbeFailure::TimedOut);
        for host in ["a", "b"] {
            assert!(!is_possible(&history, host));
        }
    }

    #[test]
    fn reports_do_not_outweigh_failures_that_clients_may_not_notice() {
        let exit = "192.0.2.1".parse().unwrap();
        for failure in [
            ProbeFailure::ProxyAuth(None),
            ProbeFailure::TlsIntercepted("x".into()),
            ProbeFailure::UnexpectedContent("x".into()),
            ProbeFailure::ExitIpIsOwn(exit),
        ] {
            let mut history = ReportOverride::default();
            assert!(!history.is_possible(&url("a"), &failure, LIMIT, at(0)));
            fail(&mut history, "a", failure);
            assert!(!history.is_possible(&url("a"), &ProbeFailure::TimedOut, LIMIT, at(0)));
        }
    }

    #[test]
    fn reports_outweigh_failures_for_a_limited_time() {
        let mut history = ReportOverride::default();
        let failure = ProbeFailure::ConnectionRefused;
        let is_possible = |history: &ReportOverride, seconds| {
            history.is_possible(&url("a"), &failure, LIMIT, at(seconds))
        };
        fail(&mut history, "a", failure.clone());
        assert!(is_possible(&history, 1000), "no report was needed so far");
        for second in [1000, 1200] {
            let outcome = ProbeOutcome::ContradictedByClients {
                failure: failure.clone(),
                url: url("a"),
            };
            history.record(&url("a"), &outcome, at(second));
        }
        // Reports were first needed at second 1,000, and the limit is 300 seconds.
        assert!(is_possible(&history, 1299));
        assert!(!is_possible(&history, 1300));
        assert!(!history.is_possible(&url("a"), &ProbeFailure::TimedOut, Duration::ZERO, at(1000)));
    }

    #[test]
    fn a_report_is_recent_for_one_interval_plus_the_step_of_its_time() {
        let at = |second| Timestamp::from_second(second).unwrap();
        let interval = Duration::from_secs(30);
        // `REPORT_STEP` adds 15 seconds to the interval.
        assert!(is_recent(at(100), interval, at(145)));
        assert!(!is_recent(at(100), interval, at(146)));
        assert!(is_recent(at(100), interval, at(90)), "clocks differ");
    }
}
