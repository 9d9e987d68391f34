//! Decides whether a drain has ended, so that the instance may be deleted.
//!
//! "No active lease" is not enough: the lease API may not have seen the request to drain yet, and
//! grant another lease. So the operator waits until the lease API reports three things: it has seen
//! a state of the Proxy that asks for the drain, it grants no new leases, and no lease is active.

use crawl_api::conditions;
use crawl_api::proxy::Proxy;
use jiff::{SignedDuration, Timestamp};
use runtime_kit::plural::count_with;

use crate::lease_api_client::LeaseView;

/// The progress of a drain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Drain {
    NotRequested,
    /// Leases are active or may still be granted. The text is the message of the condition Drained.
    Waiting(String),
    /// The lease API does not answer. The drain ends at its deadline.
    LeaseApiUnavailable(String),
    /// The drain has ended. The texts are the reason and the message of the condition Drained.
    Done(&'static str, String),
}

/// The resourceVersion of the first state of the Proxy that asks for a drain, if it asks for one.
pub(super) fn drain_version(proxy: &Proxy) -> Option<&str> {
    if !proxy.is_marked_for_drain() {
        return None;
    }
    let recorded = proxy
        .status
        .as_ref()
        .and_then(|status| status.drain_version.as_deref());
    recorded.or(proxy.metadata.resource_version.as_deref())
}

/// Whether the progress of the drain depends on the lease API.
pub(super) fn needs_lease_view(proxy: &Proxy) -> bool {
    let drained = proxy.condition(conditions::DRAINED);
    proxy.is_marked_for_drain()
        && proxy.endpoint().is_some()
        && drained.is_none_or(|condition| condition.status != "True")
}

/// Computes the progress of a drain. `leases` is what the lease API reports, if it was asked.
///
/// The order of the checks matters. A drain that has ended stays ended. A Proxy without an address
/// counts as drained even without a request, so that its instance can be deleted at once. The
/// deadline comes last, so that a drain whose leases have ended is not reported as timed out.
pub(super) fn compute_drain(proxy: &Proxy, leases: Option<&LeaseView>, now: Timestamp) -> Drain {
    let drained = proxy.condition(conditions::DRAINED);
    if let Some(condition) = drained
        && condition.status == "True"
    {
        let reason = DONE_REASONS
            .into_iter()
            .find(|reason| *reason == condition.reason)
            .unwrap_or(conditions::REASON_NO_LEASES);
        return Drain::Done(reason, condition.message.clone());
    }
    if proxy.endpoint().is_none() {
        let message = "the proxy has no address, so nobody can hold a lease on it";
        return Drain::Done(conditions::REASON_NO_LEASES, message.into());
    }
    let Some(version) = drain_version(proxy) else {
        return Drain::NotRequested;
    };
    let progress = match leases {
        Some(LeaseView::NotInstalled) => {
            let message = "the cluster has no lease API, so there are no leases to wait for";
            return Drain::Done(conditions::REASON_NO_LEASE_API, message.into());
        },
        Some(view) if view.is_idle_since(version) => {
            let message = "no lease is active, and no new one is granted";
            return Drain::Done(conditions::REASON_NO_LEASES, message.into());
        },
        Some(view @ LeaseView::Endpoint { active, .. }) if view.has_seen(version) => {
            let leases = count_with(*active, "lease has", "leases have");
            Drain::Waiting(format!("{leases} not ended yet"))
        },
        Some(LeaseView::Endpoint { .. } | LeaseView::NoEndpoint) | None => {
            Drain::Waiting("the lease API has not seen the request to drain yet".into())
        },
        Some(LeaseView::Unavailable(error)) => {
            Drain::LeaseApiUnavailable(format!("the lease API does not answer: {error}"))
        },
    };
    if deadline_passed(proxy, now) {
        let message = format!(
            "drainTimeoutSeconds ({} s) passed; the remaining leases are ended",
            proxy.spec.drain_timeout_seconds
        );
        return Drain::Done(conditions::REASON_DRAIN_TIMED_OUT, message);
    }
    progress
}

/// The reasons with which a drain can end.
const DONE_REASONS: [&str; 3] = [
    conditions::REASON_NO_LEASES,
    conditions::REASON_DRAIN_TIMED_OUT,
    conditions::REASON_NO_LEASE_API,
];

/// Whether `drainTimeoutSeconds` have passed since the condition Drained was set, or else since the
/// deletion. Without either, the drain begins now.
fn deadline_passed(proxy: &Proxy, now: Timestamp) -> bool {
    let began = proxy
        .condition(conditions::DRAINED)
        .map(|condition| &condition.last_transition_time)
        .or(proxy.metadata.deletion_timestamp.as_ref());
    let waited = began.map(|began| now.duration_since(began.0));
    let timeout = SignedDuration::from_secs(i64::from(proxy.spec.drain_timeout_seconds));
    waited.unwrap_or_default() >= timeout
}

#[cfg(test)]
mod tests {
    use crawl_api::conditions::ConditionUpdate;
    use crawl_api::endpoint::{Endpoint, Scheme};
    use crawl_api::proxy::{ProxySpec, ProxyStatus};
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

    use super::*;

    const ACCEPTING: bool = true;
    const NOT_ACCEPTING: bool = false;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    /// A Proxy that was deleted at second 100. Its resourceVersion is 50, and the drain was
    /// requested in version 40.
    fn deleted() -> Proxy {
        let mut proxy = Proxy::new("p", ProxySpec::managed("local"));
        proxy.metadata.resource_version = Some("50".into());
        proxy.metadata.deletion_timestamp = Some(Time(at(100)));
        proxy.status = Some(ProxyStatus {
            endpoint: Some(Endpoint {
                scheme: Scheme::Http,
                host: "h".into(),
                port: 1,
            }),
            drain_version: Some("40".into()),
            ..ProxyStatus::default()
        });
        proxy
    }

    /// What the lease API reports: the resourceVersion of the Proxy that it has seen, whether it
    /// still grants leases, and how many are active.
    fn seen(observed: &str, accepting: bool, active: i32) -> LeaseView {
        LeaseView::Endpoint {
            observed: observed.into(),
            accepting,
            active,
        }
    }

    fn reason(drain: &Drain) -> Option<&'static str> {
        match drain {
            Drain::Done(reason, _) => Some(*reason),
            Drain::NotRequested | Drain::Waiting(_) | Drain::LeaseApiUnavailable(_) => None,
        }
    }

    #[test]
    fn a_drain_ends_when_the_request_was_seen_no_lease_is_granted_and_none_is_active() {
        let end_reason = |view| reason(&compute_drain(&deleted(), Some(&view), at(101)));
        // The drain was requested in version 40, so the lease API must have seen at least that.
        assert_eq!(end_reason(seen("40", NOT_ACCEPTING, 0)), Some("NoLeases"));
        assert_eq!(end_reason(seen("41", NOT_ACCEPTING, 0)), Some("NoLeases"));
        assert_eq!(end_reason(seen("39", NOT_ACCEPTING, 0)), None);
        assert_eq!(
            end_reason(seen("9", NOT_ACCEPTING, 0)),
            None,
            "versions are numbers, not text"
        );
        assert_eq!(end_reason(seen("40", ACCEPTING, 0)), None);
        assert_eq!(end_reason(seen("40", NOT_ACCEPTING, 1)), None);
        assert_eq!(end_reason(seen("", NOT_ACCEPTING, 0)), None);
        assert_eq!(end_reason(LeaseView::NoEndpoint), None);
    }

    #[test]
    fn without_a_recorded_drain_version_the_present_state_must_be_seen() {
        let mut proxy = deleted();
        proxy.status.as_mut().unwrap().drain_version = None;
        assert_eq!(
            reason(&compute_drain(
                &proxy,
                Some(&seen("49", NOT_ACCEPTING, 0)),
                at(101)
            )),
            None
        );
        assert_eq!(
            reason(&compute_drain(
                &proxy,
                Some(&seen("50", NOT_ACCEPTING, 0)),
                at(101)
            )),
            Some("NoLeases")
        );
    }

    #[test]
    fn an_unreachable_lease_api_delays_a_drain_until_its_deadline() {
        let down = LeaseView::Unavailable("503".into());
        // The default of `drainTimeoutSeconds` is 900.
        let before = compute_drain(&deleted(), Some(&down), at(100 + 899));
        assert!(matches!(before, Drain::LeaseApiUnavailable(_)));
        assert_eq!(
            reason(&compute_drain(&deleted(), Some(&down), at(100 + 900))),
            Some("DrainTimedOut")
        );
        assert_eq!(
            reason(&compute_drain(
                &deleted(),
                Some(&seen("40", NOT_ACCEPTING, 3)),
                at(1_000)
            )),
            Some("DrainTimedOut")
        );
    }

    #[test]
    fn without_a_lease_api_a_drain_ends_immediately() {
        let drain = compute_drain(&deleted(), Some(&LeaseView::NotInstalled), at(101));
        assert_eq!(reason(&drain), Some("NoLeaseAPI"));
    }

    #[test]
    fn a_proxy_without_an_address_is_drained() {
        let mut proxy = deleted();
        proxy.metadata.deletion_timestamp = None;
        assert_eq!(
            compute_drain(&proxy, Some(&seen("99", NOT_ACCEPTING, 0)), at(101)),
            Drain::NotRequested
        );
        proxy.status.as_mut().unwrap().endpoint = None;
        assert_eq!(
            reason(&compute_drain(&proxy, None, at(101))),
            Some("NoLeases")
        );
    }

    #[test]
    fn a_drained_proxy_stays_drained_and_the_deadline_counts_from_the_condition() {
        let mut proxy = deleted();
        proxy.metadata.deletion_timestamp = None;
        let set = |proxy: &mut Proxy, status: bool, reason: &str, second| {
            let update = ConditionUpdate::new(conditions::DRAINED, status, reason, "m");
            let list = &mut proxy.status.as_mut().unwrap().conditions;
            conditions::set(list, update, None, at(second));
        };
        // The drain begins at second 500, so the default timeout of 900 seconds ends at 1,400.
        set(&mut proxy, false, conditions::REASON_DRAINING, 500);
        assert_eq!(
            reason(&compute_drain(
                &proxy,
                Some(&LeaseView::NoEndpoint),
                at(1_399)
            )),
            None
        );
        assert_eq!(
            reason(&compute_drain(
                &proxy,
                Some(&LeaseView::NoEndpoint),
                at(1_400)
            )),
            Some("DrainTimedOut")
        );
        set(&mut proxy, true, conditions::REASON_NO_LEASE_API, 600);
        assert_eq!(
            reason(&compute_drain(&proxy, None, at(601))),
            Some("NoLeaseAPI")
        );
        assert!(!needs_lease_view(&proxy));
    }
}
