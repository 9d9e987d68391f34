//! Tests which action the controller chooses for each state of a Proxy. There is one test for each
//! row of the action table in `docs/contributing/architecture.md`, and some properties hold for all
//! states. An *allowance* is a limit on creates or replacements that several Proxies share.

use std::collections::BTreeSet;

use ObservedInstance::{
    Halted, Missing, NotFoundButAnswers, NotVisibleYet, PerhapsCreated, ReissuedAddress, Running,
    Starting, Stopped, Stopping,
};
use ProviderId::{HasId, NoId};
use TerminationCause::{
    AddressReissued, ObjectDeleted, Preempted, ProvisioningTimedOut, SpecChanged, UnhealthyTimedOut,
};
use proptest::prelude::*;

use super::*;

/// A live, managed Proxy whose instance runs and matches the spec.
fn running() -> ProxyState {
    ProxyState {
        mode: ReconcileMode::Managed,
        lifecycle: Lifecycle::Live,
        id: HasId,
        drift: InstanceDrift::Same,
        instance: Running { failing: false },
        missing_prerequisite: None,
        drained: false,
    }
}

/// Values for [`ProxyState::drained`].
const DRAINED: bool = true;
const NOT_DRAINED: bool = false;

/// The action for the state [`running`] after this change.
fn plan_with(change: impl FnOnce(&mut ProxyState)) -> Action {
    let mut state = running();
    change(&mut state);
    plan(state)
}

/// The action for a healthy proxy while all allowances are used up.
fn withheld(state: ProxyState) -> Action {
    let action = plan(state);
    let replacing = false;
    let healthy = true;
    match required_allowance(state, action, replacing, healthy) {
        Some(_) => fallback(state, action),
        None => action,
    }
}

/// The action for a Proxy whose status has no id of an instance.
fn without_id(instance: ObservedInstance, missing: Option<Prerequisite>) -> Action {
    plan_with(|state| {
        state.id = NoId;
        state.drift = InstanceDrift::Unknown;
        state.instance = instance;
        state.missing_prerequisite = missing;
    })
}

/// The action for a Proxy that is being deleted.
fn deleting(id: ProviderId, instance: ObservedInstance, drained: bool) -> Action {
    plan_with(|state| {
        state.lifecycle = Lifecycle::Deleting;
        state.id = id;
        state.instance = instance;
        state.drained = drained;
    })
}

/// The states of an instance that exists.
const PRESENT: [ObservedInstance; 10] = [
    NotFoundButAnswers,
    Halted { overdue: false },
    Halted { overdue: true },
    Starting { overdue: false },
    Starting { overdue: true },
    Running { failing: false },
    Running { failing: true },
    ReissuedAddress,
    Stopping,
    Stopped,
];

#[test]
fn the_endpoint_of_an_external_proxy_is_always_published() {
    let action = plan_with(|state| state.mode = ReconcileMode::External);
    assert_eq!(action, Action::PublishEndpoint);
}

#[test]
fn a_paused_or_backing_off_proxy_and_one_of_an_unknown_provider_wait() {
    for mode in [
        ReconcileMode::Paused,
        ReconcileMode::BackingOff,
        ReconcileMode::UnknownProvider,
    ] {
        assert_eq!(plan_with(|state| state.mode = mode), Action::Wait);
        let deleted = plan_with(|state| {
            state.mode = mode;
            state.lifecycle = Lifecycle::Deleting;
        });
        assert_eq!(deleted, Action::Wait);
    }
}

#[test]
fn without_an_instance_the_finalizer_comes_first_then_credentials_then_the_create() {
    assert_eq!(
        without_id(Missing, Some(Prerequisite::Finalizer)),
        Action::AddFinalizer
    );
    assert_eq!(
        without_id(Missing, Some(Prerequisite::GeneratedCredentials)),
        Action::GenerateCredentials
    );
    assert_eq!(without_id(Missing, None), Action::Create);
}

#[test]
fn a_create_waits_for_its_allowance() {
    let state = ProxyState {
        id: NoId,
        instance: Missing,
        ..running()
    };
    assert_eq!(withheld(state), Action::AwaitAllowance);
}

#[test]
fn the_id_of_an_instance_found_by_its_tags_is_stored_and_no_other_is_created() {
    for instance in PRESENT {
        assert_eq!(without_id(instance, None), Action::StoreId);
        assert_eq!(deleting(NoId, instance, DRAINED), Action::StoreId);
    }
}

#[test]
fn a_hash_of_another_version_is_stored_anew_and_replaces_nothing() {
    for instance in PRESENT.into_iter().chain([Missing]) {
        let action = plan_with(|state| {
            state.drift = InstanceDrift::Unknown;
            state.instance = instance;
        });
        assert_eq!(action, Action::StoreHash);
    }
}

#[test]
fn an_instance_that_does_not_run_in_time_is_replaced() {
    let in_time = plan_with(|state| state.instance = Starting { overdue: false });
    assert_eq!(in_time, Action::AwaitRunning);
    let overdue = |drained| ProxyState {
        instance: Starting { overdue: true },
        drained,
        ..running()
    };
    assert_eq!(plan(overdue(DRAINED)), Action::Delete(ProvisioningTimedOut));
    assert_eq!(
        plan(overdue(NOT_DRAINED)),
        Action::Drain(ProvisioningTimedOut)
    );
    assert_eq!(withheld(overdue(DRAINED)), Action::AwaitRunning);
}

#[test]
fn an_instance_that_is_unhealthy_for_too_long_is_drained_then_deleted() {
    assert_eq!(plan_with(|_| ()), Action::PublishEndpoint);
    let failing = |drained| ProxyState {
        instance: Running { failing: true },
        drained,
        ..running()
    };
    assert_eq!(plan(failing(NOT_DRAINED)), Action::Drain(UnhealthyTimedOut));
    assert_eq!(plan(failing(DRAINED)), Action::Delete(UnhealthyTimedOut));
    for drained in [false, true] {
        assert_eq!(withheld(failing(drained)), Action::PublishEndpoint);
    }
}

#[test]
fn a_stopped_instance_is_deleted_without_waiting_for_leases() {
    for drift in [InstanceDrift::Same, InstanceDrift::Changed] {
        let action = plan_with(|state| {
            state.instance = Stopped;
            state.drift = drift;
        });
        assert_eq!(action, Action::Delete(Preempted));
    }
    assert_eq!(
        deleting(HasId, Stopped, NOT_DRAINED),
        Action::Delete(Preempted)
    );
}

#[test]
fn a_halted_instance_is_deleted_only_after_its_timeout_and_with_an_allowance() {
    let halted = |overdue| ProxyState {
        instance: Halted { overdue },
        drained: true,
        ..running()
    };
    assert_eq!(plan(halted(false)), Action::AwaitRestart);
    assert_eq!(plan(halted(true)), Action::Delete(UnhealthyTimedOut));
    assert_eq!(withheld(halted(true)), Action::AwaitRestart);
}

#[test]
fn an_instance_that_is_not_found_stays_in_use_while_it_answers() {
    let action = plan_with(|state| state.instance = NotFoundButAnswers);
    assert_eq!(action, Action::PublishEndpoint);
}

#[test]
fn the_id_of_an_instance_that_is_gone_is_cleared() {
    for drift in [InstanceDrift::Same, InstanceDrift::Changed] {
        let action = plan_with(|state| {
            state.drift = drift;
            state.instance = Missing;
        });
        assert_eq!(action, Action::ClearId);
    }
}

/// The provider's reads may lag behind its creates.
#[test]
fn an_instance_that_is_not_visible_yet_keeps_its_id_until_it_is_deleted() {
    let invisible = |drift| {
        plan_with(|state| {
            state.drift = drift;
            state.instance = NotVisibleYet;
            state.drained = true;
        })
    };
    assert_eq!(invisible(InstanceDrift::Same), Action::AwaitRunning);
    assert_eq!(
        invisible(InstanceDrift::Changed),
        Action::Delete(SpecChanged)
    );
    assert_eq!(invisible(InstanceDrift::Unknown), Action::StoreHash);
    assert_eq!(
        deleting(HasId, NotVisibleYet, DRAINED),
        Action::Delete(ObjectDeleted),
        "by its id, which needs no read"
    );
    assert_eq!(
        deleting(NoId, NotVisibleYet, DRAINED),
        Action::AwaitDeletion
    );
    assert_eq!(
        without_id(NotVisibleYet, None),
        Action::Create,
        "a repeated create finds the instance"
    );
}

#[test]
fn a_create_without_a_response_is_not_repeated_while_its_instance_may_appear() {
    assert_eq!(without_id(PerhapsCreated, None), Action::AwaitInstance);
    assert_eq!(
        deleting(NoId, PerhapsCreated, DRAINED),
        Action::AwaitDeletion
    );
}

/// It is not in use, so there are no leases to wait for.
#[test]
fn an_instance_with_a_reissued_address_is_replaced_before_it_is_used() {
    let reused = |drift| {
        plan_with(|state| {
            state.drift = drift;
            state.instance = ReissuedAddress;
        })
    };
    assert_eq!(reused(InstanceDrift::Same), Action::Delete(AddressReissued));
    assert_eq!(reused(InstanceDrift::Changed), Action::Drain(SpecChanged));
}

#[test]
fn a_changed_spec_drains_deletes_and_waits_until_the_instance_is_gone() {
    let changed = |instance, drained| {
        plan_with(|state| {
            state.drift = InstanceDrift::Changed;
            state.instance = instance;
            state.drained = drained;
        })
    };
    for instance in [
        Starting { overdue: false },
        Starting { overdue: true },
        Running { failing: false },
        Running { failing: true },
    ] {
        assert_eq!(changed(instance, NOT_DRAINED), Action::Drain(SpecChanged));
        assert_eq!(changed(instance, DRAINED), Action::Delete(SpecChanged));
    }
    assert_eq!(changed(Stopping, DRAINED), Action::AwaitDeletion);
}

#[test]
fn a_changed_spec_waits_for_its_allowance_while_the_instance_works() {
    for drained in [false, true] {
        let state = ProxyState {
            drift: InstanceDrift::Changed,
            drained,
            ..running()
        };
        assert_eq!(withheld(state), Action::PublishEndpoint);
    }
}

#[test]
fn a_replacement_waits_until_the_instance_is_gone() {
    assert_eq!(
        plan_with(|state| state.instance = Stopping),
        Action::AwaitDeletion
    );
}

#[test]
fn a_deleted_proxy_loses_its_finalizer_when_no_instance_is_found() {
    for id in [NoId, HasId] {
        assert_eq!(deleting(id, Missing, NOT_DRAINED), Action::RemoveFinalizer);
    }
}

#[test]
fn a_deleted_proxy_drains_then_deletes_its_instance_then_waits() {
    for instance in [
        Starting { overdue: false },
        Starting { overdue: true },
        Running { failing: false },
        Running { failing: true },
    ] {
        assert_eq!(
            deleting(HasId, instance, NOT_DRAINED),
            Action::Drain(ObjectDeleted)
        );
        assert_eq!(
            deleting(HasId, instance, DRAINED),
            Action::Delete(ObjectDeleted)
        );
    }
    assert_eq!(deleting(HasId, Stopping, DRAINED), Action::AwaitDeletion);
}

#[test]
fn an_abandoned_instance_is_drained_and_not_deleted_in_every_mode() {
    for mode in [
        ReconcileMode::Managed,
        ReconcileMode::BackingOff,
        ReconcileMode::UnknownProvider,
    ] {
        for instance in PRESENT.into_iter().chain([Missing]) {
            let abandoned = |drained| {
                plan_with(|state| {
                    state.mode = mode;
                    state.lifecycle = Lifecycle::Abandoning;
                    state.instance = instance;
                    state.drained = drained;
                })
            };
            assert_eq!(abandoned(NOT_DRAINED), Action::Drain(ObjectDeleted));
            assert_eq!(abandoned(DRAINED), Action::RemoveFinalizer);
        }
    }
    let paused = plan_with(|state| {
        state.mode = ReconcileMode::Paused;
        state.lifecycle = Lifecycle::Abandoning;
    });
    assert_eq!(paused, Action::Wait, "a deletion waits too");
}

fn any_state() -> impl Strategy<Value = ProxyState> {
    let mode = prop_oneof![
        4 => Just(ReconcileMode::Managed),
        1 => Just(ReconcileMode::External),
        1 => Just(ReconcileMode::Paused),
        1 => Just(ReconcileMode::BackingOff),
        1 => Just(ReconcileMode::UnknownProvider),
    ];
    let instances: Vec<_> = PRESENT
        .into_iter()
        .chain([Missing, NotVisibleYet, PerhapsCreated])
        .collect();
    let lifecycles = vec![Lifecycle::Live, Lifecycle::Deleting, Lifecycle::Abandoning];
    let drifts = vec![
        InstanceDrift::Same,
        InstanceDrift::Changed,
        InstanceDrift::LeftToPool,
        InstanceDrift::Unknown,
    ];
    let prerequisites = vec![
        None,
        Some(Prerequisite::Finalizer),
        Some(Prerequisite::GeneratedCredentials),
    ];
    let columns = (
        mode,
        prop::sample::select(lifecycles),
        prop::sample::select(vec![NoId, HasId]),
        prop::sample::select(drifts),
        prop::sample::select(instances),
        prop::sample::select(prerequisites),
        any::<bool>(),
    );
    columns.prop_map(
        |(mode, lifecycle, id, drift, instance, missing_prerequisite, drained)| ProxyState {
            mode,
            lifecycle,
            id,
            drift,
            instance,
            missing_prerequisite,
            drained,
        },
    )
}

#[test]
fn the_rows_in_the_code_are_those_of_the_documented_table() {
    let code = include_str!("plan.rs");
    let page = include_str!("../../docs/contributing/architecture.md");
    let in_code: Vec<_> = code
        .lines()
        .filter_map(|line| line.trim().strip_prefix("// row: "))
        .collect();
    let section = page.split("## Action table of Proxy").nth(1).unwrap();
    let table = section.split("**Allowances**").next().unwrap();
    let rows = table.lines().filter(|line| line.starts_with("| "));
    let in_page: Vec<_> = rows
        .filter_map(|line| line.split('|').nth(1))
        .map(str::trim)
        .filter(|row| *row != "row")
        .collect();
    assert_eq!(in_code, in_page);
    let unique: BTreeSet<_> = in_code.iter().collect();
    assert_eq!(unique.len(), in_code.len());
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]

    #[test]
    fn every_state_gives_one_action_and_always_the_same(state in any_state()) {
        prop_assert_eq!(plan(state), plan(state));
    }

    #[test]
    fn a_member_that_waits_for_its_pool_acts_as_if_it_were_up_to_date(state in any_state()) {
        let with_drift = |drift| plan(ProxyState { drift, ..state });
        prop_assert_eq!(with_drift(InstanceDrift::LeftToPool), with_drift(InstanceDrift::Same));
    }

    #[test]
    fn an_instance_is_created_only_if_there_is_none_and_after_the_finalizer(state in any_state()) {
        if plan(state) == Action::Create {
            prop_assert!(matches!(state.instance, Missing | NotVisibleYet));
            prop_assert_eq!(state.id, NoId);
            prop_assert_eq!(state.lifecycle, Lifecycle::Live);
            prop_assert_eq!(state.missing_prerequisite, None);
            prop_assert_eq!(withheld(state), Action::AwaitAllowance);
        }
    }

    #[test]
    fn only_a_stopped_or_unused_instance_is_deleted_without_a_drain(
        state in any_state(),
    ) {
        if let Action::Delete(_) = plan(state) {
            let unused = matches!(state.instance, Stopped | ReissuedAddress);
            prop_assert!(state.drained || unused);
        }
    }

    #[test]
    fn nothing_is_replaced_without_its_allowance(mut state in any_state()) {
        state.lifecycle = Lifecycle::Live;
        if let Action::Delete(cause) | Action::Drain(cause) = withheld(state) {
            // Only an instance that has stopped, or was never in use, is replaced without an allowance.
            let starts = matches!(state.instance, NotVisibleYet | Starting { .. });
            let reused = state.instance == ReissuedAddress;
            let has_bad_address = reused && cause == AddressReissued;
            let is_unused = starts || reused || matches!(state.instance, Halted { .. });
            let is_changed_while_unused = is_unused && cause == SpecChanged;
            let allowed = cause == Preempted || has_bad_address || is_changed_while_unused;
            prop_assert!(allowed, "{:?}", state);
        }
    }

    #[test]
    fn the_finalizer_is_removed_only_without_an_instance_or_when_it_is_abandoned(
        state in any_state(),
    ) {
        if plan(state) == Action::RemoveFinalizer {
            prop_assert_ne!(state.lifecycle, Lifecycle::Live);
            let abandoned = state.lifecycle == Lifecycle::Abandoning;
            prop_assert!(state.instance == Missing || abandoned);
        }
    }
}
