//! Tests each *allowance* just below and just above its limit. Allowances limit how many instances a
//! *fleet*, such as the members of a pool, may create or replace. To *remediate* is to replace an
//! instance that does not work.

use crawl_api::proxy::{ProxySpec, ProxyStatus, Termination};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use proptest::prelude::*;

use super::*;

fn at(second: i64) -> Timestamp {
    Timestamp::from_second(second).unwrap()
}

/// A fleet with available members `m0`, `m1` and so on.
fn fleet(count: usize) -> Fleet {
    let member = |index| FleetMember {
        uid: format!("m{index}"),
        available: true,
        ..FleetMember::default()
    };
    Fleet {
        name: "pool eu".into(),
        members: (0..count).map(member).collect(),
    }
}

/// A fleet of `count` members, of which `change` has edited the last `changed` ones.
fn fleet_with(count: usize, changed: usize, change: impl Fn(&mut FleetMember)) -> Fleet {
    let mut fleet = fleet(count);
    for member in fleet.members.iter_mut().rev().take(changed) {
        change(member);
    }
    fleet
}

/// The reason for which a check withholds the action, or `None` if it allows it.
fn reason(verdict: Result<(), Withheld>) -> Option<&'static str> {
    verdict.err().map(|withheld| withheld.reason)
}

/// Failures of earlier instances at these seconds, all in generation 4 of the spec.
fn instance_failures(times: &[i64], reason: &str) -> Vec<InstanceFailure> {
    let failure = |second: &i64| InstanceFailure {
        time: Time(at(*second)),
        reason: reason.into(),
        address: None,
        generation: Some(4),
    };
    times.iter().map(failure).collect()
}

#[test]
fn a_tenth_and_at_least_one_may_be_unavailable() {
    // The arguments are the size of the fleet, and how many other members are unavailable.
    let unavailable = |count, changed| {
        let fleet = fleet_with(count, changed, |member| member.available = false);
        reason(check_disruption(&fleet, "m0", &[]))
    };
    assert_eq!(unavailable(1, 0), None);
    assert_eq!(unavailable(5, 0), None);
    assert_eq!(unavailable(5, 1), Some("DisruptionBudget"));
    assert_eq!(unavailable(30, 2), None);
    assert_eq!(unavailable(30, 3), Some("DisruptionBudget"));
}

#[test]
fn replacements_count_before_the_objects_show_them() {
    let begun = ["m7".to_owned()];
    assert_eq!(
        reason(check_disruption(&fleet(10), "m0", &begun)),
        Some("DisruptionBudget")
    );
    assert_eq!(reason(check_disruption(&fleet(20), "m0", &begun)), None);
    let both = fleet_with(20, 1, |member| member.available = false);
    let same = [both.members[19].uid.clone()];
    assert_eq!(
        reason(check_disruption(&both, "m0", &same)),
        None,
        "one that is both counts once"
    );
}

#[test]
fn remediation_stops_when_more_than_a_fifth_and_more_than_one_fail() {
    // The arguments are the size of the fleet, and how many of its last members fail. m0 fails too.
    let failing = |count, changed| {
        let mut fleet = fleet_with(count, changed, |member| member.failing = true);
        fleet.members[0].failing = true;
        reason(check_remediation(&fleet, "m0", &[], &[], at(0)))
    };
    assert_eq!(failing(1, 1), None);
    assert_eq!(failing(4, 0), None);
    assert_eq!(failing(4, 1), Some("RemediationPaused"));
    assert_eq!(failing(20, 3), None);
    assert_eq!(failing(20, 4), Some("RemediationPaused"));
}

#[test]
fn the_kth_replacement_within_an_hour_waits_two_to_the_k_minutes() {
    // The arguments are the seconds of the earlier failures, and the present second.
    let verdict = |times: &[i64], now| {
        let list = instance_failures(times, "UnhealthyTimedOut");
        check_remediation(&fleet(10), "m0", &[], &list, at(now))
    };
    assert_eq!(reason(verdict(&[], 0)), None);
    let minute = 60;
    let second = verdict(&[0], 4 * minute - 1);
    assert_eq!(
        second.clone().unwrap_err().retry_after,
        Some(Duration::from_secs(1))
    );
    assert_eq!(reason(second), Some("RemediationBackoff"));
    assert_eq!(reason(verdict(&[0], 4 * minute)), None);
    // The third replacement waits 8 minutes after the second, and the fourth 16 after the third.
    assert!(verdict(&[0, 4 * minute], 12 * minute - 1).is_err());
    assert!(verdict(&[0, 4 * minute], 12 * minute).is_ok());
    assert!(verdict(&[0, 4 * minute, 12 * minute], 28 * minute - 1).is_err());
    assert!(verdict(&[0], 3600).is_ok(), "an hour later nothing counts");
}

/// Otherwise a broken cloud-init would replace instances without end.
#[test]
fn after_a_second_failure_of_cloud_init_the_instance_stays_until_a_change_or_a_resume() {
    // The arguments of `verdict` are the earlier failures, the present generation of the spec, and the
    // second of the last `kubectl px resume`. This failure was at second 100, in generation 4.
    let list = instance_failures(&[100], "BootstrapFailed");
    let verdict = |list: &[InstanceFailure], generation, resumed: Option<i64>| {
        reason(check_cloud_init(list, Some(generation), resumed.map(at)))
    };
    assert_eq!(verdict(&[], 4, None), None, "one is replaced");
    assert_eq!(verdict(&list, 4, None), Some("BootstrapFailing"));
    assert_eq!(verdict(&list, 5, None), None);
    assert_eq!(verdict(&list, 4, Some(99)), Some("BootstrapFailing"));
    assert_eq!(verdict(&list, 4, Some(100)), None);
    let others = instance_failures(&[100], "UnhealthyTimedOut");
    assert_eq!(verdict(&others, 4, None), None);
}

#[test]
fn the_backoff_counts_the_replacements_in_the_singular_or_the_plural() {
    for (times, expected) in [
        (&[0][..], "replaced 1 time within"),
        (&[0, 1][..], "replaced 2 times within"),
    ] {
        let failures = instance_failures(times, "UnhealthyTimedOut");
        let message = check_backoff(&failures, at(5)).unwrap_err().message;
        assert!(message.contains(expected), "{message}");
    }
}

#[test]
fn preemptions_do_not_delay_a_replacement() {
    let list = instance_failures(&[0, 1, 2, 3], "Preempted");
    assert_eq!(
        check_remediation(&fleet(10), "m0", &[], &list, at(5)),
        Ok(())
    );
}

#[test]
fn creates_stop_when_three_and_more_than_a_fifth_are_lost() {
    // The arguments are the size of the fleet, and how many members have lost their instance.
    let lost = |count, changed| {
        let fleet = fleet_with(count, changed, |member| member.lost = true);
        reason(check_recreation(&fleet, &[]))
    };
    assert_eq!(lost(2, 2), None, "two may be a coincidence");
    assert_eq!(lost(3, 3), Some("MassExternalDeletion"));
    assert_eq!(lost(15, 3), None);
    assert_eq!(lost(14, 3), Some("MassExternalDeletion"));
    let some = fleet_with(10, 2, |member| member.lost = true);
    let message = check_recreation(&some, &["m0".into()]).unwrap_err().message;
    assert!(message.contains("pool eu"), "{message}");
    assert!(message.contains("kubectl px resume"), "{message}");
}

#[test]
fn a_loss_before_the_last_resume_does_not_count() {
    let mut proxy = Proxy::new("p", ProxySpec::managed("local"));
    proxy.status = Some(ProxyStatus {
        termination: Some(Termination {
            cause: TerminationCause::InstanceLost,
            since: Time(at(100)),
        }),
        ..ProxyStatus::default()
    });
    assert!(FleetMember::new(&proxy, None).lost);
    assert!(FleetMember::new(&proxy, Some(at(99))).lost);
    assert!(!FleetMember::new(&proxy, Some(at(100))).lost);
}

#[test]
fn the_limit_on_creates_ends_an_hour_after_the_oldest() {
    let ages = [1, 2, 50].map(Duration::from_mins);
    assert_eq!(check_create_limit(&fleet(1), 3, &ages[..2]), Ok(()));
    let full = check_create_limit(&fleet(1), 3, &ages).unwrap_err();
    assert_eq!(full.reason, "CreateLimit");
    // The oldest create is 50 minutes old.
    assert_eq!(full.retry_after, Some(Duration::from_mins(10)));
}

#[test]
fn a_lowered_limit_is_not_given_as_the_number_of_creates() {
    let ages = [1, 2, 50].map(Duration::from_mins);
    let message = |ages| check_create_limit(&fleet(1), 1, ages).unwrap_err().message;
    assert_eq!(
        message(&ages[..]),
        "limits.createsPerHour of pool eu is 1, and the creates of the last hour have used it up"
    );
    assert_eq!(message(&ages[..]), message(&ages[..2]));
}

proptest! {
    #[test]
    fn the_disruption_budget_is_never_exceeded(
        count in 1_usize..80,
        asking in prop::collection::vec(0_usize..80, 1..200),
    ) {
        let mut fleet = fleet(count);
        for index in asking {
            let index = index % count;
            let uid = fleet.members[index].uid.clone();
            if fleet.members[index].available && check_disruption(&fleet, &uid, &[]).is_ok() {
                fleet.members[index].available = false;
            }
            let away = fleet.members.iter().filter(|member| !member.available).count();
            prop_assert!(away <= (count / 10).max(1));
        }
    }
}
