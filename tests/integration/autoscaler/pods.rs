//! Tests an AutoScaler whose pods become ready and are deleted. The test sets their status, as kubelets would.

use futures::TryStreamExt;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{DeleteParams, ListParams, Patch, PatchParams};
use kube::runtime::{WatchStreamExt, watcher};
use kube::{Api, ResourceExt};
use serde_json::json;

use super::environment::Environment;
use super::prometheus::QueryAnswer;
use super::wait_for_queries;
use crate::support::{cluster, deleted, wait_for, wait_until};

/// Marks each new pod as ready. It returns only if the watch fails.
#[expect(
    clippy::disallowed_methods,
    reason = "the test writes these objects itself"
)]
async fn set_pods_ready(pods: Api<Pod>) -> Result<(), watcher::Error> {
    let ready = json!({"status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}});
    let new = watcher(pods.clone(), watcher::Config::default()).applied_objects();
    new.try_for_each(async |pod| {
        let is_new = pod
            .status
            .is_none_or(|status| status.phase.as_deref() == Some("Pending"));
        if is_new && pod.metadata.deletion_timestamp.is_none() {
            let name = pod.metadata.name.unwrap();
            let params = PatchParams::default();
            pods.patch_status(&name, &params, &Patch::Merge(&ready))
                .await
                .unwrap();
        }
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn ready_pods_are_counted_and_a_deleted_pod_changes_no_replicas() {
    let environment = Environment::new(
        cluster().await,
        "scale-ready",
        2,
        QueryAnswer::number(900.0),
    )
    .await;
    let operator = environment.operator().await;
    let pods: Api<Pod> = Api::namespaced(environment.client.clone(), environment.namespace);
    let kubelet = tokio::spawn(set_pods_ready(pods.clone()));
    environment.create_scaler("shop", json!({})).await;
    environment.wait_for_replicas(9).await;
    let ready =
        r#"proxy_operator_autoscaler_replicas{count="ready",name="shop",namespace="scale-ready"}"#;
    let all_ready = r#"proxy_operator_autoscaler_scale_up_seconds_count{stage="AllReady"}"#;
    for (metric, least) in [(ready, 9.0), (all_ready, 1.0)] {
        wait_for(metric, async || {
            (operator.metric(metric).await >= least).then_some(())
        })
        .await;
    }

    let pod = pods
        .list(&ListParams::default())
        .await
        .unwrap()
        .items
        .swap_remove(0);
    pods.delete(&pod.name_any(), &DeleteParams::default())
        .await
        .unwrap();
    wait_until(&pods, &pod.name_any(), "the deletion", deleted).await;
    wait_for_queries(&environment, 2).await;
    assert_eq!(environment.replicas().await, 9);
    assert!(!kubelet.is_finished(), "pods are no longer set ready");
}
