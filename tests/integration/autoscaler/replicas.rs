//! Tests the autoscaler when the operator runs twice: one process leads, and the other one takes over.
//!
//! The *window* is the stabilization window, for which the load must have been low before replicas are removed.

use std::time::Duration;

use devcluster::Signal;
use jiff::SignedDuration;
use k8s_openapi::api::coordination::v1::Lease;
use kube::Api;
use runtime_kit::{Clock, SystemClock};
use serde_json::json;

use super::environment::Environment;
use super::prometheus::QueryAnswer;
use super::{PASSES, wait_for_queries};
use crate::support::{
    Operator, TIMEOUT, allow_leader_election, cluster, record_replicas, wait_for,
};

/// Starts a leader and a standby. Their Lease is in the namespace of the test.
async fn start_replicas(environment: &Environment) -> (Operator, Operator) {
    let namespace = environment.namespace;
    allow_leader_election(environment.cluster, namespace);
    let flags = ["--leader-elect-namespace", namespace];
    let leader = environment.operator_with(&flags).await;
    wait_until_leading(&leader).await;
    let standby = environment.operator_with(&flags).await;
    wait_for("the standby to be ready", async || {
        let (status, _) = standby.get("/readyz").await;
        (status == 200).then_some(())
    })
    .await;
    (leader, standby)
}

async fn wait_until_leading(operator: &Operator) {
    let leading = operator.process.wait_for_log("leading", TIMEOUT);
    leading.await.unwrap();
}

/// Waits until the standby leads, and prints how long that took.
#[expect(clippy::print_stdout, reason = "the time is not checked")]
async fn wait_for_takeover(standby: &Operator, clock: &SystemClock, since: Duration) {
    wait_until_leading(standby).await;
    let took = clock.elapsed().saturating_sub(since).as_secs_f64();
    println!("the standby took over after {took:.1} s");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_continues_the_window_of_a_leader_that_stopped_cleanly() {
    let environment = Environment::new(
        cluster().await,
        "scale-stopped",
        6,
        QueryAnswer::number(200.0),
    )
    .await;
    let (leader, standby) = start_replicas(&environment).await;
    // The window does not end within the test. The polls are rare, because a successor continues the window only if it
    // starts within two poll intervals.
    let settings = json!({
        "behavior": {"scaleDownStabilizationSeconds": 3600},
        "pollIntervalSeconds": 300,
    });
    environment.create_scaler("shop", settings).await;
    let end_of_window = async || {
        let end = environment.wait_for_status("shop", "the window", |status| {
            let hold = status.hold.as_ref()?;
            if hold.reason != "WindowIncomplete" {
                return None;
            }
            hold.until.clone()
        });
        end.await
    };
    let end = end_of_window().await;

    let clock = SystemClock::new();
    let stopped = clock.elapsed();
    assert!(leader.process.terminate().await.unwrap().success());
    wait_for_takeover(&standby, &clock, stopped).await;
    wait_for("a pass", async || {
        (standby.metric(PASSES).await >= 1.0).then_some(())
    })
    .await;
    assert_eq!(end_of_window().await, end);
    assert_eq!(environment.replicas().await, 6);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn after_the_leader_was_killed_nothing_is_removed_before_a_full_window() {
    let environment = Environment::new(
        cluster().await,
        "scale-killed",
        2,
        QueryAnswer::number(600.0),
    )
    .await;
    let counts = record_replicas(environment.deployments(), "shop");
    let (leader, standby) = start_replicas(&environment).await;
    let window = SignedDuration::from_secs(10);
    let behavior = json!({
        "scaleDownStabilizationSeconds": window.as_secs(),
        "scaleDownMinIntervalSeconds": 0,
        "scaleDownMaxStep": 20,
    });
    environment
        .create_scaler("shop", json!({"behavior": behavior}))
        .await;
    environment.wait_for_replicas(6).await;

    let clock = SystemClock::new();
    let killed = clock.elapsed();
    leader.process.kill9().unwrap();
    environment.prometheus.set(QueryAnswer::number(200.0));
    wait_for_takeover(&standby, &clock, killed).await;
    environment.wait_for_replicas(2).await;
    let removed = clock.now();
    let leases: Api<Lease> = Api::namespaced(environment.client.clone(), environment.namespace);
    let lease = leases.get("proxy-operator").await.unwrap();
    let acquired = lease.spec.unwrap().acquire_time.unwrap().0;
    let observed = removed.duration_since(acquired);
    assert!(observed >= window, "removed after {observed:?}");
    assert_eq!(*counts.lock(), [2, 6, 2]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn a_leader_that_was_suspended_writes_nothing_after_another_one_took_over() {
    let environment = Environment::new(
        cluster().await,
        "scale-suspended",
        2,
        QueryAnswer::number(200.0),
    )
    .await;
    environment.set_query_timeout(60).await;
    let counts = record_replicas(environment.deployments(), "shop");
    let (leader, standby) = start_replicas(&environment).await;
    let behavior = json!({
        "scaleDownStabilizationSeconds": 0,
        "scaleDownMinIntervalSeconds": 0,
        "scaleDownMaxStep": 20,
    });
    environment
        .create_scaler("shop", json!({"behavior": behavior}))
        .await;
    environment
        .wait_for_condition("shop", "MetricsAvailable", "True", "SamplesValid")
        .await;
    environment.prometheus.set(QueryAnswer::Wait);
    wait_for_queries(&environment, 1).await;
    leader.process.signal(Signal::SIGSTOP).unwrap();
    wait_until_leading(&standby).await;

    // The suspended leader's open query gets this load too, so it would add replicas when it wakes.
    environment.prometheus.set(QueryAnswer::number(600.0));
    environment.wait_for_replicas(6).await;
    environment.prometheus.set(QueryAnswer::number(200.0));
    environment.wait_for_replicas(2).await;
    let memory_of_new_leader = saved_memory(&environment, "the decrease").await;
    leader.process.signal(Signal::SIGCONT).unwrap();
    // The old leader exits with an error, and has overwritten neither the memory nor the replicas.
    assert!(!leader.process.wait(TIMEOUT).await.unwrap().success());
    assert_eq!(
        saved_memory(&environment, "the status").await,
        memory_of_new_leader
    );
    assert_eq!(*counts.lock(), [2, 6, 2]);
}

/// Waits until the status shows two replicas, and returns `status.memory`, which a leader saves for its successor.
async fn saved_memory(environment: &Environment, what: &str) -> String {
    let memory = environment.wait_for_status("shop", what, |status| {
        if status.applied_replicas != Some(2) {
            return None;
        }
        status.memory.clone()
    });
    memory.await
}
