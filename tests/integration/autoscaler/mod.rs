//! Tests of AutoScalers on a real control plane, with a Prometheus whose answers the tests decide.
//!
//! Unless a test says otherwise, it scales the Deployment `shop`, whose replicas serve a load of 100 each. The number in
//! `Environment::new` is the replicas at the start. A *binding* is the ScaleBinding that reserves a workload for one AutoScaler.

mod closed_loop;
mod environment;
mod first_dry_run;
mod forecast;
mod limits;
mod pods;
mod pools;
mod prometheus;
mod queue;
mod replicas;
mod surplus;
mod targets;
mod unchecked;
mod wrong_values;

use crawl_api::autoscale::auto_scaler::{AutoScaler, AutoScalerStatus};
use crawl_api::conditions;
use crawl_api::lease::ProxyLease;
use crawl_api::pool::ProxyPool;
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use kube::api::{DeleteParams, ListParams, Patch, PatchParams, PostParams, PropagationPolicy};
use kube::{Api, ResourceExt};
use serde_json::json;

use self::environment::Environment;
use self::prometheus::QueryAnswer;
use crate::support::{
    cluster, cluster_with_lease_apiserver, create, deleted, patch, pool_spec, wait_for, wait_until,
};

/// The metric that counts the operator's reconciles of AutoScalers.
const PASSES: &str =
    r#"controller_runtime_reconcile_total{controller="autoscaler",result="requeue_after"}"#;

/// Waits until the operator has evaluated the metrics `count` more times.
async fn wait_for_queries(environment: &Environment, count: usize) {
    let before = environment.prometheus.queries().len();
    wait_for("queries", async || {
        (environment.prometheus.queries().len() >= before + count).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_follow_the_load_in_steps_and_stay_when_the_metric_fails() {
    let environment = Environment::new(
        cluster().await,
        "scale-steps",
        2,
        QueryAnswer::number(900.0),
    )
    .await;
    let _operator = environment.operator().await;
    environment.create_scaler("shop", json!({})).await;
    // One poll adds at most 4 replicas.
    assert_eq!(environment.wait_for_replicas(9).await, [2, 6, 9]);
    let is_not_held = |status: &AutoScalerStatus| status.hold.is_none().then_some(());
    environment
        .wait_for_status("shop", "no limit", is_not_held)
        .await;
    let version = async || {
        environment
            .scalers()
            .get("shop")
            .await
            .unwrap()
            .resource_version()
    };
    let before = version().await;
    wait_for_queries(&environment, 3).await;
    assert_eq!(version().await, before, "a write without a reason");
    let query = environment.prometheus.queries().swap_remove(0);
    assert!(
        query.contains("namespace%3D%22scale-steps%22%2Capp%3D%22shop%22"),
        "{query}"
    );

    for (answer, problem) in [
        (QueryAnswer::Empty, "no series"),
        (QueryAnswer::Value("NaN".into()), "not a number"),
        (QueryAnswer::Error(503), "HTTP 503"),
        (QueryAnswer::Hang, "no answer within 1 s"),
    ] {
        environment.prometheus.set(answer.clone());
        environment.evaluate_now("shop").await;
        let type_ = "MetricsAvailable";
        let reason = "AllMetricsFailed";
        let message = environment
            .wait_for_condition("shop", type_, "False", reason)
            .await;
        assert!(message.contains(problem), "{answer:?}: {message}");
        assert_eq!(environment.replicas().await, 9, "{answer:?}");
        environment.prometheus.set(QueryAnswer::number(900.0));
        environment.evaluate_now("shop").await;
        environment
            .wait_for_condition("shop", type_, "True", "SamplesValid")
            .await;
    }

    environment.prometheus.set(QueryAnswer::number(0.0));
    // One poll removes only one replica.
    assert_eq!(environment.wait_for_replicas(7).await, [9, 8, 7]);
    let quickly = json!({"behavior": {"scaleDownMaxStep": 20}});
    environment.change_spec("shop", quickly).await;
    environment.wait_for_replicas(2).await;
    environment
        .wait_for_condition("shop", "MetricsAvailable", "True", "SamplesValid")
        .await;
    environment
        .wait_for_condition("shop", "ScalingLimited", "True", "TooFewReplicas")
        .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn dry_runs_and_paused_autoscalers_write_no_replicas() {
    let environment =
        Environment::new(cluster().await, "scale-dry", 2, QueryAnswer::number(900.0)).await;
    let _operator = environment.operator().await;
    environment
        .create_scaler("shop", json!({"dryRun": true}))
        .await;
    let decision =
        |status: &AutoScalerStatus| Some((status.recommended_replicas?, status.desired_replicas?));
    let (recommended, desired) = environment
        .wait_for_status("shop", "a decision", decision)
        .await;
    // The load needs 9 replicas, but one poll adds at most 4 to the present 2.
    assert_eq!(recommended, 9);
    assert_eq!(desired, 6);
    wait_for_queries(&environment, 2).await;
    assert_eq!(environment.replicas().await, 2);
    assert!(
        environment
            .bindings()
            .list(&ListParams::default())
            .await
            .unwrap()
            .items
            .is_empty()
    );

    environment
        .change_spec("shop", json!({"dryRun": false, "paused": true}))
        .await;
    environment
        .wait_for_condition("shop", "Paused", "True", "Requested")
        .await;
    // Unlike a dry run, a paused AutoScaler reserves the workload with a binding.
    wait_until(
        &environment.bindings(),
        "deployment.apps-shop",
        "a binding",
        |found| found.map(drop),
    )
    .await;
    assert_eq!(environment.replicas().await, 2);

    environment
        .change_spec("shop", json!({"paused": false}))
        .await;
    environment
        .wait_for_condition("shop", "Paused", "False", "NotRequested")
        .await;
    environment.wait_for_replicas(9).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn a_workload_has_one_autoscaler() {
    let environment = Environment::new(
        cluster().await,
        "scale-owner",
        2,
        QueryAnswer::number(900.0),
    )
    .await;
    let hpas: Api<HorizontalPodAutoscaler> =
        Api::namespaced(environment.client.clone(), environment.namespace);
    let hpa = json!({
        "metadata": {"name": "shop-hpa"},
        "spec": {
            "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "shop"},
            "maxReplicas": 5,
        },
    });
    let hpa: HorizontalPodAutoscaler = serde_json::from_value(hpa).unwrap();
    create(&hpas, &hpa).await;
    let _operator = environment.operator().await;
    environment.create_scaler("first", json!({})).await;
    let able = "AbleToScale";
    let message = environment
        .wait_for_condition("first", able, "False", "ConflictingAutoscaler")
        .await;
    assert!(message.contains("shop-hpa"), "{message}");
    assert_eq!(environment.replicas().await, 2);

    hpas.delete("shop-hpa", &DeleteParams::default())
        .await
        .unwrap();
    environment.wait_for_replicas(9).await;
    let error = hpas
        .create(&PostParams::default(), &hpa)
        .await
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("the AutoScaler first scales this workload"),
        "{error}"
    );

    environment
        .create_scaler("second", json!({"maxReplicas": 3}))
        .await;
    let message = environment
        .wait_for_condition("second", able, "False", "BindingConflict")
        .await;
    assert!(message.contains("AutoScaler first"), "{message}");

    // With `Orphan`, Kubernetes' garbage collector leaves the binding of `first`, so the operator
    // has to delete it.
    let orphan = DeleteParams {
        propagation_policy: Some(PropagationPolicy::Orphan),
        ..DeleteParams::default()
    };
    environment
        .scalers()
        .delete("first", &orphan)
        .await
        .unwrap();
    wait_until(&environment.scalers(), "first", "the deletion", deleted).await;
    environment
        .wait_for_condition("second", able, "True", "ReadyToScale")
        .await;
    environment.wait_for_replicas(3).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn of_two_autoscalers_that_are_created_together_one_scales() {
    let environment =
        Environment::new(cluster().await, "scale-two", 2, QueryAnswer::number(900.0)).await;
    // The operator finds both at once.
    environment
        .create_scaler("low", json!({"maxReplicas": 3}))
        .await;
    environment.create_scaler("high", json!({})).await;
    let _operator = environment.operator().await;
    let refused = wait_for("a conflict", async || {
        let scalers = environment.scalers().list(&ListParams::default()).await;
        let is_refused = |scaler: &AutoScaler| {
            let status = scaler.status.as_ref()?;
            let able = conditions::find(&status.conditions, "AbleToScale")?;
            (able.reason == "BindingConflict").then(|| scaler.name_any())
        };
        scalers.unwrap().iter().find_map(is_refused)
    })
    .await;
    let expected: &[i32] = if refused == "high" {
        &[2, 3]
    } else {
        &[2, 6, 9]
    };
    let last = expected[expected.len() - 1];
    let seen = environment.wait_for_replicas(last).await;
    assert!(expected.ends_with(&seen), "{seen:?}");
    wait_for_queries(&environment, 2).await;
    assert_eq!(environment.replicas().await, last);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn a_metric_without_a_profile_counts_as_failed() {
    let environment =
        Environment::new(cluster().await, "scale-profile", 2, QueryAnswer::Empty).await;
    let operator = environment.operator().await;
    let settings = json!({
        "metrics": [{
            "name": "requests", "type": "Prometheus", "metricProfileRef": "missing", "targetPerReplica": 1,
        }],
        "onFailure": {"floorReplicas": 4, "afterSeconds": 1},
    });
    environment.create_scaler("shop", settings).await;
    environment.wait_for_replicas(4).await;
    let message = environment
        .wait_for_condition("shop", "MetricsAvailable", "False", "AllMetricsFailed")
        .await;
    assert!(
        message.contains("there is no MetricProfile missing"),
        "{message}"
    );
    let failures =
        r#"proxy_operator_autoscaler_metric_failures_total{name="shop",namespace="scale-profile"}"#;
    assert!(operator.metric(failures).await >= 1.0);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn somebody_who_keeps_changing_the_replicas_back_is_named_and_stops_only_removals() {
    let environment = Environment::new(
        cluster().await,
        "scale-fight",
        2,
        QueryAnswer::number(300.0),
    )
    .await;
    let operator = environment.operator().await;
    environment.create_scaler("shop", json!({})).await;
    let params = PatchParams::apply("argocd").force();
    for _ in 0..3 {
        environment.wait_for_replicas(3).await;
        let manifest = json!({
            "apiVersion": "apps/v1",
            "kind": "Deployment",
            "spec": {"replicas": 2},
        });
        let applied = environment
            .deployments()
            .patch("shop", &params, &Patch::Apply(manifest))
            .await;
        applied.unwrap();
    }
    let message = environment
        .wait_for_condition("shop", "AbleToScale", "False", "ReplicasContested")
        .await;
    assert!(message.starts_with("argocd keeps changing"), "{message}");
    environment.wait_for_replicas(3).await;
    let conflicts = r#"proxy_operator_autoscaler_conflicts_total{kind="Overwritten",name="shop",namespace="scale-fight"}"#;
    assert!(operator.metric(conflicts).await >= 3.0);

    environment.prometheus.set(QueryAnswer::number(600.0));
    environment.wait_for_replicas(6).await;

    // Only the replicas above the maximum are removed.
    environment.prometheus.set(QueryAnswer::number(200.0));
    let too_many = json!({"spec": {"replicas": 22}});
    patch(&environment.deployments(), "shop", too_many).await;
    environment.wait_for_replicas(20).await;
    wait_for_queries(&environment, 3).await;
    assert_eq!(environment.replicas().await, 20);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn a_workload_that_was_created_again_is_scaled_as_a_new_one() {
    let environment = Environment::new(
        cluster().await,
        "scale-again",
        4,
        QueryAnswer::number(300.0),
    )
    .await;
    let _operator = environment.operator().await;
    // A window that does not end within the test.
    let behavior = json!({"behavior": {"scaleDownStabilizationSeconds": 3600}});
    environment.create_scaler("shop", behavior).await;
    environment
        .wait_for_condition("shop", "ScalingLimited", "True", "WindowIncomplete")
        .await;
    environment
        .deployments()
        .delete("shop", &DeleteParams::default())
        .await
        .unwrap();
    let message = environment
        .wait_for_condition("shop", "TargetAvailable", "False", "TargetNotFound")
        .await;
    assert!(message.contains("no Deployment shop"), "{message}");
    let again = environment.create_deployment(2).await;
    environment.wait_for_replicas(3).await;
    environment
        .wait_for_status("shop", "the new UID", |status| {
            (status.target_uid == again.uid()).then_some(())
        })
        .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn a_pool_without_members_grows_when_a_crawler_waits_and_shrinks_when_it_is_gone() {
    let cluster = cluster_with_lease_apiserver().await;
    let environment = Environment::new(cluster, "scale-pool", 2, QueryAnswer::Empty).await;
    let namespace = environment.namespace;
    let pools: Api<ProxyPool> = Api::namespaced(environment.client.clone(), namespace);
    create(&pools, &ProxyPool::new("eu", pool_spec(0))).await;
    let _operator = environment.operator().await;
    let settings = json!({
        "targetRef": {"apiVersion": "crawl.example.com/v1alpha1", "kind": "ProxyPool", "name": "eu"},
        "minReplicas": 0,
        "metrics": [{
            "name": "leases", "type": "LeaseDemand", "poolRef": {"name": "eu"}, "targetPerReplica": 1,
        }],
    });
    environment.create_scaler("eu", settings).await;
    environment
        .wait_for_condition("eu", "MetricsAvailable", "True", "SamplesValid")
        .await;

    let leases: Api<ProxyLease> = Api::namespaced(environment.client.clone(), namespace);
    for name in ["a", "b"] {
        let lease = json!({
            "metadata": {"name": name},
            "spec": {"poolRef": {"name": "eu"}, "target": "shop.example.com", "waitSeconds": 3600},
        });
        create(&leases, &serde_json::from_value(lease).unwrap()).await;
    }
    let replicas = async |expected: i32| {
        let what = format!("{expected} replicas");
        let check = |pool: Option<&ProxyPool>| (pool?.replicas() == expected).then_some(());
        wait_until(&pools, "eu", &what, check).await;
    };
    replicas(2).await;
    for name in ["a", "b"] {
        leases.delete(name, &DeleteParams::default()).await.unwrap();
    }
    replicas(0).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn a_change_during_an_evaluation_is_respected() {
    let environment = Environment::new(cluster().await, "scale-race", 2, QueryAnswer::Wait).await;
    environment.set_query_timeout(60).await;
    let _operator = environment.operator().await;
    environment.create_scaler("shop", json!({})).await;
    wait_for_queries(&environment, 1).await;
    // The evaluation began with 2 replicas, and would add 4.
    patch(
        &environment.deployments(),
        "shop",
        json!({"spec": {"replicas": 7}}),
    )
    .await;
    environment.prometheus.set(QueryAnswer::number(900.0));
    assert_eq!(environment.wait_for_replicas(9).await, [7, 9]);

    environment.prometheus.set(QueryAnswer::Wait);
    wait_for_queries(&environment, 1).await;
    environment
        .change_spec("shop", json!({"paused": true}))
        .await;
    environment.prometheus.set(QueryAnswer::number(2000.0));
    environment
        .wait_for_condition("shop", "Paused", "True", "Requested")
        .await;
    assert_eq!(environment.replicas().await, 9);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_increase_is_counted_although_the_operator_crashed_before_it_said_so() {
    let environment = Environment::new(
        cluster().await,
        "scale-crash",
        2,
        QueryAnswer::number(2000.0),
    )
    .await;
    let operator = environment.operator().await;
    // The load needs 20 replicas, but only 3 may be added in an hour. The next operator must not
    // add 3 more.
    let limit = json!({"behavior": {"scaleUpMaxPerWindow": 3, "scaleUpWindowSeconds": 3600}});
    environment.create_scaler("shop", limit).await;
    environment.wait_for_replicas(5).await;
    operator.process.kill9().unwrap();

    let operator = environment.operator().await;
    wait_for("two passes", async || {
        (operator.metric(PASSES).await >= 2.0).then_some(())
    })
    .await;
    environment
        .wait_for_condition("shop", "ScalingLimited", "True", "ScaleUpRateLimited")
        .await;
    assert_eq!(environment.replicas().await, 5);
}
