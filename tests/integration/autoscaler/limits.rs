//! Tests the limits of an AutoScaler, and what the operator says about them: its maximum, its largest step, and a *floor*, which
//! is a higher minimum on a schedule.

use k8s_openapi::api::events::v1::Event;
use kube::Api;
use kube::api::ListParams;
use serde_json::json;

use super::environment::Environment;
use super::prometheus::QueryAnswer;
use crate::support::{TIMEOUT, cluster, wait_for};

#[tokio::test(flavor = "multi_thread")]
async fn a_lowered_maximum_waits_for_the_metrics_and_then_applies_at_once() {
    let environment =
        Environment::new(cluster().await, "scale-bounds", 40, QueryAnswer::Empty).await;
    let _operator = environment.operator().await;
    // The Deployment has 40 replicas, which is above the maximum, and Prometheus has no value yet.
    let with_defaults = json!({"behavior": {}, "maxReplicas": 10});
    environment.create_scaler("shop", with_defaults).await;
    environment
        .wait_for_condition("shop", "OutOfBounds", "True", "OutOfBounds")
        .await;
    assert_eq!(environment.replicas().await, 40);
    environment.prometheus.set(QueryAnswer::number(100.0));
    assert_eq!(environment.wait_for_replicas(10).await, [40, 10]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn an_invalid_floor_is_skipped_and_each_change_tells_its_value_and_reason() {
    let environment = Environment::new(
        cluster().await,
        "scale-floor",
        2,
        QueryAnswer::number(900.0),
    )
    .await;
    let operator = environment.operator().await;
    // The time zone is misspelled, so the floor of 15 does not apply, and the load of 900 gets 9
    // replicas.
    let floor = json!({"minReplicas": 15, "schedule": "* * * * *", "durationSeconds": 3600, "timeZone": "Europe/Berln"});
    environment
        .create_scaler("shop", json!({"floors": [floor]}))
        .await;
    let message = environment
        .wait_for_condition("shop", "FloorsValid", "False", "InvalidFloor")
        .await;
    assert!(
        message.contains("floors[0] is skipped: \"Europe/Berln\""),
        "{message}"
    );
    environment.wait_for_replicas(9).await;

    let events: Api<Event> = Api::namespaced(environment.client.clone(), environment.namespace);
    let note = "from 2 to 6: requests is 900 and needs 9; ScaleUpStepLimited";
    wait_for(note, async || {
        let events = events.list(&ListParams::default()).await.unwrap();
        events
            .into_iter()
            .filter_map(|event| event.note)
            .find(|found| found.contains(note))
    })
    .await;
    let logged = operator
        .process
        .wait_for_log("requests is 900 and needs 9", TIMEOUT);
    logged.await.unwrap();
    let limited = r#"proxy_operator_autoscaler_limited_total{name="shop",namespace="scale-floor",reason="ScaleUpStepLimited"}"#;
    assert!(operator.metric(limited).await >= 1.0);
}
