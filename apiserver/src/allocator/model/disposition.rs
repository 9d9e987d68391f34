//! What happens to the leases of a proxy when the proxy is unhealthy, drained or lost.

use std::time::Duration;

use crawl_api::conditions;
use crawl_api::proxy::{NotAccepting, Proxy};
use jiff::Timestamp;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum LeaseDisposition {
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
    /// `current` is the disposition of an earlier state of this proxy. It has the deadline of a drain that has begun.
    pub fn of(proxy: &Proxy, current: Option<&Self>, now: Timestamp) -> Self {
        let provisioned = proxy.condition(conditions::PROVISIONED);
        if let Some(lost) = provisioned.filter(|condition| condition.status == "False") {
            for reason in [
                conditions::REASON_PREEMPTED,
                conditions::REASON_INSTANCE_LOST,
            ] {
                if lost.reason == reason {
                    return Self::Revoke { reason };
                }
            }
        }
        if proxy.is_marked_for_drain() {
            return Self::Drain {
                deadline: drain_deadline(proxy, current, now),
            };
        }
        match proxy.accepts_leases() {
            Err(NotAccepting::Unhealthy) => Self::Warn {
                reason: NotAccepting::Unhealthy.reason(),
            },
            Ok(())
            | Err(
                NotAccepting::Draining
                | NotAccepting::Cordoned
                | NotAccepting::Unleasable
                | NotAccepting::CredentialsUnavailable,
            ) => Self::Keep,
        }
    }
}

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
}
