//! Decides whether the stored certificate is used, or replaced by a new one.

use jiff::{SignedDuration, Timestamp};

use super::certificates::Certificates;

/// The remaining validity at which a certificate is replaced. Replicas that cannot reach the API server have this
/// time to get a new one.
const MIN_REMAINING_VALIDITY: SignedDuration = SignedDuration::from_hours(30 * 24);
/// How long the previous authority stays trusted, counted from the start of the new certificate's validity. A certificate
/// is valid from the day before it is issued, so this time ends within two days of the rotation.
const OVERLAP: SignedDuration = SignedDuration::from_hours(3 * 24);

pub(super) enum Action<'a> {
    Use(&'a Certificates),
    Issue,
    /// Use the stored certificate, and no longer trust the previous authority.
    RemovePrevious(&'a Certificates),
}

pub(super) fn plan<'a>(
    stored: Option<&'a Certificates>,
    host_name: &str,
    now: Timestamp,
) -> Action<'a> {
    let Some(stored) = stored else {
        return Action::Issue;
    };
    let Some(validity) = stored.validity(host_name) else {
        return Action::Issue;
    };
    let has_previous_authority = stored.authorities.len() > 1;
    if validity.until.duration_since(now) < MIN_REMAINING_VALIDITY {
        Action::Issue
    } else if has_previous_authority && now.duration_since(validity.from) > OVERLAP {
        Action::RemovePrevious(stored)
    } else {
        Action::Use(stored)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOST: &str = "lease-apiserver.proxy-operator.svc";

    fn at(day: i64) -> Timestamp {
        let start: Timestamp = "2026-03-01T12:00:00Z".parse().unwrap();
        start + SignedDuration::from_hours(24 * day)
    }

    #[test]
    fn a_certificate_is_used_until_a_month_before_its_end() {
        let stored = Certificates::issue(HOST, at(0), None).unwrap();
        for day in [0, 1, 30, 59] {
            let action = plan(Some(&stored), HOST, at(day));
            assert!(matches!(action, Action::Use(_)), "day {day}");
        }
        for day in [60, 89, 200] {
            let action = plan(Some(&stored), HOST, at(day));
            assert!(matches!(action, Action::Issue), "day {day}");
        }
    }

    #[test]
    fn a_missing_or_damaged_certificate_and_one_for_another_service_are_replaced() {
        assert!(matches!(plan(None, HOST, at(0)), Action::Issue));
        let mut stored = Certificates::issue(HOST, at(0), None).unwrap();
        let other = "lease-apiserver.elsewhere.svc";
        assert!(matches!(plan(Some(&stored), other, at(0)), Action::Issue));
        stored.certificate.truncate(200);
        assert!(matches!(plan(Some(&stored), HOST, at(0)), Action::Issue));
    }

    #[test]
    fn the_previous_authority_is_trusted_for_two_days() {
        let first = Certificates::issue(HOST, at(0), None).unwrap();
        let second = Certificates::issue(HOST, at(60), Some(&first)).unwrap();
        assert_eq!(second.authorities.len(), 2);
        assert_eq!(second.authorities[1], first.authorities[0]);
        assert!(matches!(plan(Some(&second), HOST, at(61)), Action::Use(_)));
        let Action::RemovePrevious(stored) = plan(Some(&second), HOST, at(63)) else {
            panic!("the previous authority is still trusted");
        };
        let remaining = stored.without_previous();
        assert_eq!(remaining.authorities, second.authorities[..1]);
        assert!(matches!(
            plan(Some(&remaining), HOST, at(63)),
            Action::Use(_)
        ));
    }
}
