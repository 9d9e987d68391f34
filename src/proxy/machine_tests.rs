//! Tests of the entries for machines, and of the causes that they get.

use crawl_api::names;
use crawl_api::proxy::TerminationCause as Why;
use providers::{GoneCause, InstanceState};
use serde_json::json;

use super::*;
use crate::proxy::act::Effect;
use crate::proxy::observed::ReconcileMode;
use crate::proxy::status::tests::{
    NOW, at, instance, new_proxy, seen_healthy, seen_unhealthy, seen_unprobed, with_effect,
};

/// Gives the Proxy the status that a pass with this action writes.
fn pass(proxy: &mut Proxy, observed: &Observed, action: Action) {
    let created = instance();
    let found = Effect::InstanceFound {
        instance: Box::new(instance()),
        operation: None,
    };
    let (effect, change) = if action == Action::Create {
        (found, Change::Started(&created))
    } else if action == Action::ClearId {
        (Effect::InstanceGone, Change::Ended)
    } else if matches!(action, Action::Delete(_) | Action::RemoveFinalizer) {
        (Effect::Nothing, Change::Ended)
    } else {
        (Effect::Nothing, Change::None)
    };
    let mut status = with_effect(proxy, observed, action, &effect, None);
    record(&mut status, proxy, observed, (action, change), at(NOW));
    proxy.status = Some(status);
}

fn running() -> Proxy {
    let mut proxy = new_proxy();
    let price = names::ANNOTATION_PRICE_PER_HOUR.to_owned();
    proxy.annotations_mut().insert(price, "0.020".into());
    pass(&mut proxy, &seen_unprobed(), Action::Create);
    pass(&mut proxy, &seen_unprobed(), Action::PublishEndpoint);
    pass(&mut proxy, &seen_healthy(), Action::PublishEndpoint);
    proxy
}

fn seen_gone(gone: Option<GoneCause>) -> Observed {
    Observed {
        gone,
        ..Observed::empty(ReconcileMode::Managed)
    }
}

fn seen_stopped() -> Observed {
    let mut observed = seen_unprobed();
    let instance = observed.instance.as_mut().unwrap();
    instance.state = InstanceState::Stopped;
    instance.ip = None;
    observed
}

fn delete(proxy: &mut Proxy) {
    proxy.metadata.deletion_timestamp = Some(Time(at(NOW)));
}

fn causes(proxy: &Proxy) -> Vec<&str> {
    let machines = proxy.ended_machines().iter();
    machines.map(|it| it.cause.as_deref().unwrap()).collect()
}

#[test]
fn an_ended_machine_keeps_all_that_the_status_has_forgotten() {
    let mut proxy = running();
    pass(&mut proxy, &seen_unhealthy(), Action::PublishEndpoint);
    pass(
        &mut proxy,
        &seen_unhealthy(),
        Action::Drain(Why::UnhealthyTimedOut),
    );
    // The delete is repeated, because the cloud shows the instance for a while.
    for _ in 0..2 {
        pass(
            &mut proxy,
            &seen_unhealthy(),
            Action::Delete(Why::UnhealthyTimedOut),
        );
    }
    pass(&mut proxy, &seen_gone(None), Action::ClearId);
    assert_eq!(proxy.machine(), None);
    let expected = json!([{
        "proxy": "p", "instance": "mock://a/1", "address": "127.1.2.3", "exitIP": "203.0.113.7",
        "provider": "local", "zone": "a", "pricePerHour": "0.02",
        "started": "1970-01-01T00:00:00Z", "ended": "1970-01-01T00:16:40.000000Z",
        "cause": "UnhealthyTimedOut", "detail": "ConnectFailed: m",
    }]);
    assert_eq!(json!(proxy.ended_machines()), expected);
}

#[test]
fn a_steady_pass_changes_nothing() {
    let mut proxy = running();
    let before = proxy.clone();
    pass(&mut proxy, &seen_healthy(), Action::PublishEndpoint);
    assert_eq!(proxy.status, before.status);
}

#[test]
fn each_way_to_end_has_its_cause() {
    let reclaimed = || seen_gone(Some(GoneCause::Reclaimed));
    let cases = [
        ("InstanceLost", vec![(seen_gone(None), Action::ClearId)]),
        ("Preempted", vec![(reclaimed(), Action::ClearId)]),
        // A spot instance that is being stopped looks like one that somebody deletes.
        (
            "Preempted",
            vec![
                (seen_unprobed(), Action::AwaitDeletion),
                (seen_stopped(), Action::Delete(Why::Preempted)),
            ],
        ),
        (
            "Stopped",
            vec![
                (seen_stopped(), Action::AwaitRestart),
                (seen_stopped(), Action::Delete(Why::UnhealthyTimedOut)),
            ],
        ),
        (
            "SpecChanged",
            vec![
                (seen_healthy(), Action::Drain(Why::SpecChanged)),
                (seen_stopped(), Action::Delete(Why::Preempted)),
            ],
        ),
        // The edit is taken back during the drain.
        (
            "InstanceLost",
            vec![
                (seen_healthy(), Action::Drain(Why::SpecChanged)),
                (seen_healthy(), Action::PublishEndpoint),
                (seen_gone(None), Action::ClearId),
            ],
        ),
    ];
    for (cause, passes) in cases {
        let mut proxy = running();
        for (observed, action) in &passes {
            pass(&mut proxy, observed, *action);
        }
        assert_eq!(causes(&proxy), [cause]);
        assert_eq!(
            proxy.ended_machines()[0].address.as_deref(),
            Some("127.1.2.3")
        );
    }
}

#[test]
fn a_deleted_proxy_has_the_cause_of_whoever_has_deleted_it() {
    let cases = [
        (None, false, "Deleted"),
        (None, true, "PoolDeleted"),
        (Some("MaxAge"), true, "MaxAge"),
        (Some("nonsense"), false, "Deleted"),
    ];
    for (annotation, is_pool_deleted, cause) in cases {
        let mut proxy = running();
        let annotation = annotation.map(|it| (names::ANNOTATION_END_CAUSE.into(), it.into()));
        proxy.annotations_mut().extend(annotation);
        delete(&mut proxy);
        // At first, the cache does not show that the pool is gone.
        pass(
            &mut proxy,
            &seen_healthy(),
            Action::Drain(Why::ObjectDeleted),
        );
        let observed = Observed {
            is_pool_deleted,
            ..seen_healthy()
        };
        pass(&mut proxy, &observed, Action::Delete(Why::ObjectDeleted));
        assert_eq!(causes(&proxy), [cause]);
        let message = &proxy.condition(c::PROVISIONED).unwrap().message;
        assert!(message.contains(&format!("({cause})")), "{message}");
    }
}

#[test]
fn an_abandoned_machine_does_not_look_deleted() {
    let mut proxy = running();
    proxy.spec.deletion_policy = DeletionPolicy::Abandon;
    delete(&mut proxy);
    pass(&mut proxy, &seen_gone(None), Action::RemoveFinalizer);
    assert_eq!(causes(&proxy), ["Abandoned"]);
}

#[test]
fn a_machine_without_an_entry_gets_one_even_if_it_is_gone_already() {
    let mut proxy = running();
    let status = proxy.status.as_mut().unwrap();
    status.machine = None;
    status.boot.as_mut().unwrap().since = Time(at(5));
    pass(&mut proxy, &seen_gone(None), Action::ClearId);
    let [machine] = proxy.ended_machines() else {
        panic!("{:?}", proxy.history());
    };
    assert_eq!(machine.started.0, at(5));
    assert_eq!(machine.address.as_deref(), Some("127.1.2.3"));
    assert_eq!(machine.placement(), "local/a");
}

#[test]
fn a_machine_that_is_found_again_is_not_paid_twice() {
    let mut proxy = running();
    pass(&mut proxy, &seen_gone(None), Action::ClearId);
    pass(&mut proxy, &seen_unprobed(), Action::Create);
    assert_eq!(proxy.machine().unwrap().started.0, at(NOW));
}
