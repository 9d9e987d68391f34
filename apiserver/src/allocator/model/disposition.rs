//! What happens to the leases of a proxy when the proxy is unhealthy, drained or lost.

use std::time::Duration;

use crawl_api::conditions;
use crawl_api::logins::LoginKind;
use crawl_api::proxy::{NotAccepting, Proxy};
use jiff::Timestamp;

/// The reason of a lease whose `Proxy` was deleted.
pub const REASON_PROXY_GONE: &str = "ProxyGone";

/// What the state of a proxy means for the leases that it has.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum LeaseDisposition {
    /// The leases are not affected.
    #[default]
    Keep,
    /// The leases stay. Their condition `Draining` advises the holders to create another lease.
    Warn { reason: &'static str },
    /// The leases end at the deadline at the latest. Their condition `Draining` has the deadline.
    Drain { deadline: Timestamp },
    /// The leases end now. `reason` is that of their condition `Bound`.
    Revoke { reason: &'static str },
}

impl LeaseDisposition {
    /// Derives the disposition from a proxy. `current` is the disposition of an earlier state of this proxy, and
    /// supplies the deadline of a drain that has already begun.
    pub fn of(proxy: &Proxy, current: Option<&Self>, now: Timestamp) -> Self {
        let provisioned = proxy.condition(conditions::PROVISIONED);
        if let Some(lost) = provisioned.filter(|condition| condition.status == "False") {
            for reason in [
                conditions::REASON_PREEMPTED,
                conditions::REASON_STOPPING,
                conditions::REASON_STOPPED,
                conditions::REASON_INSTANCE_LOST,
            ] {
                if lost.reason == reason {
                    return Self::Revoke { reason };
                }
            }
        }
        // The operator ends the logins of an existing VM as soon as its Proxy is deleted, whatever finalizers keep that.
        let login_kinds = [proxy.spec.login_kind(), proxy.present_login_kind()];
        if proxy.metadata.deletion_timestamp.is_some()
            && !proxy.is_managed()
            && login_kinds.contains(&LoginKind::PerLease)
        {
            let reason = REASON_PROXY_GONE;
            return Self::Revoke { reason };
        }
        let drain = proxy
            .is_marked_for_drain()
            .then(|| drain_deadline(proxy, current, now));
        if let Some(deadline) = drain.into_iter().chain(proxy.surplus_deadline()).min() {
            return Self::Drain { deadline };
        }
        let unhealthy = Self::Warn {
            reason: NotAccepting::Unhealthy.reason(),
        };
        match proxy.accepts_leases() {
            Err(NotAccepting::Unhealthy) => unhealthy,
            Err(NotAccepting::Surplus) if !proxy.is_healthy() => unhealthy,
            Ok(())
            | Err(
                NotAccepting::Draining
                | NotAccepting::Surplus
                | NotAccepting::Cordoned
                | NotAccepting::Unleasable
                | NotAccepting::CredentialsUnavailable,
            ) => Self::Keep,
        }
    }
}

/// When the leases of a draining proxy must end: its drain timeout after the drain began.
fn drain_deadline(proxy: &Proxy, current: Option<&LeaseDisposition>, now: Timestamp) -> Timestamp {
    let started = match (proxy.condition(conditions::DRAINED), current) {
        (Some(drained), _) => drained.last_transition_time.0,
        (None, Some(LeaseDisposition::Drain { deadline })) => return *deadline,
        (None, _) => proxy
            .metadata
            .deletion_timestamp
            .as_ref()
            .map_or(now, |time| time.0),
    };
    let timeout: Duration = proxy.drain_timeout();
    started.checked_add(timeout).unwrap_or(Timestamp::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_drain_keeps_its_first_deadline() {
        let mut proxy = Proxy::new("a", crawl_api::proxy::ProxySpec::managed("p"));
        proxy.metadata.namespace = Some("ns".into());
        proxy.spec.drain = true;
        proxy.spec.drain_timeout_seconds = 60;
        let at = |second| Timestamp::from_second(second).unwrap();
        let first = LeaseDisposition::of(&proxy, None, at(100));
        assert_eq!(first, LeaseDisposition::Drain { deadline: at(160) });
        let later = LeaseDisposition::of(&proxy, Some(&first), at(150));
        assert_eq!(later, first);
    }

    #[test]
    fn a_deleted_proxy_drains_unless_its_logins_end_at_once() {
        let is_revoked = |mode: &str, per_lease: bool| {
            let proxy = serde_json::json!({
                "metadata": {"deletionTimestamp": "1970-01-01T00:00:00Z"},
                "spec": {"mode": mode, "auth": {"secretRef": {"name": "key"}, "perLease": per_lease}},
            });
            let proxy = serde_json::from_value(proxy).unwrap();
            let disposition = LeaseDisposition::of(&proxy, None, Timestamp::UNIX_EPOCH);
            matches!(disposition, LeaseDisposition::Revoke { .. })
        };
        assert!(is_revoked("External", true));
        assert!(!is_revoked("External", false));
        assert!(!is_revoked("Managed", true));
    }

    #[test]
    fn the_leases_of_a_surplus_proxy_end_only_at_the_deadline_of_its_pool_or_in_a_drain() {
        let disposition = |healthy: &str, deadline: Option<&str>, drain: bool| {
            let proxy = serde_json::json!({
                "metadata": {
                    "annotations": {"crawl.example.com/surplus-since": "1970-01-01T00:00:00Z"},
                    "ownerReferences": [{
                        "apiVersion": "crawl.example.com/v1alpha1", "kind": "ProxyPool", "name": "eu", "uid": "1", "controller": true,
                    }],
                },
                "spec": {"provider": "p", "drain": drain, "drainTimeoutSeconds": 60},
                "status": {"conditions": [{
                    "type": "Healthy", "status": healthy, "reason": "", "message": "", "lastTransitionTime": "1970-01-01T00:00:00Z",
                }]},
            });
            let mut proxy: Proxy = serde_json::from_value(proxy).unwrap();
            let key = "crawl.example.com/surplus-deadline";
            let annotations = proxy.metadata.annotations.get_or_insert_default();
            annotations.extend(deadline.map(|time| (key.to_owned(), time.to_owned())));
            LeaseDisposition::of(&proxy, None, Timestamp::from_second(100).unwrap())
        };
        let until = |second| LeaseDisposition::Drain {
            deadline: Timestamp::from_second(second).unwrap(),
        };
        let soon = Some("1970-01-01T00:02:00Z");
        let late = Some("1970-01-01T00:05:00Z");
        let healthy = |deadline| disposition("True", deadline, false);
        assert_eq!(healthy(None), LeaseDisposition::Keep);
        assert_eq!(healthy(late), until(300));

        // The drain begins at second 100 and may take 60 seconds. The earlier deadline counts.
        let draining = |deadline| disposition("True", deadline, true);
        assert_eq!(draining(late), until(160));
        assert_eq!(draining(soon), until(120));

        let unhealthy = disposition("False", None, false);
        assert_eq!(
            unhealthy,
            LeaseDisposition::Warn {
                reason: "Unhealthy"
            }
        );
    }
}
