//! Creates the autoscalers that the benchmark `closed-loop` compares: our AutoScaler, and Kubernetes' HorizontalPodAutoscaler.
//! All size their pool by its demand for leases, with the same settings. `window_seconds` is how long they wait before they
//! scale down.

use std::time::Duration;

use anyhow::{Context as _, Result};
use crawl_api::autoscale::auto_scaler::AutoScaler;
use crawl_api::autoscale::conditions::METRICS_AVAILABLE;
use crawl_api::conditions;
use crawl_api::lease_demand::LeaseDemand;
use devcluster::wait_for;
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use kube::Api;
use serde_json::{Value, json};

use crate::environment::Environment;
use crate::external_metrics;
use crate::pool::{MIN_PROXIES, TARGET_LEASES};
use crate::prepare::{NAMESPACE, create};

const MAX_PROXIES: u16 = 200;
const TIMEOUT: Duration = Duration::from_mins(2);

fn target(pool: &str) -> Value {
    json!({"apiVersion": "crawl.example.com/v1alpha1", "kind": "ProxyPool", "name": pool})
}

/// Creates an AutoScaler for a pool, and waits until it has read the demand.
pub(crate) async fn create_autoscaler(
    env: &Environment,
    pool: &str,
    poll_seconds: u16,
    window_seconds: u16,
) -> Result<()> {
    let scalers: Api<AutoScaler> = Api::namespaced(env.client.clone(), NAMESPACE);
    let spec = json!({
        "targetRef": target(pool),
        "minReplicas": MIN_PROXIES,
        "maxReplicas": MAX_PROXIES,
        "pollIntervalSeconds": poll_seconds,
        "metrics": [{
            "name": "leases",
            "type": "LeaseDemand",
            "poolRef": {"name": pool},
            "targetPerReplica": TARGET_LEASES,
        }],
        "behavior": {
            "scaleDownStabilizationSeconds": window_seconds,
            // It scales down in one step, as the HorizontalPodAutoscaler does.
            "scaleDownMaxStep": "100%",
            "scaleDownMinIntervalSeconds": 0,
        },
    });
    create(&scalers, json!({"metadata": {"name": pool}, "spec": spec})).await?;
    wait_for("the AutoScaler to read the demand", TIMEOUT, async || {
        let status = scalers.get(pool).await.ok().and_then(|found| found.status);
        let conditions = status.map(|status| status.conditions).unwrap_or_default();
        let available = conditions::find(&conditions, METRICS_AVAILABLE);
        Ok(available
            .is_some_and(|found| found.status == "True")
            .then_some(()))
    })
    .await?;
    Ok(())
}

/// Serves the demand of each pool as the external metric with its name.
pub(crate) async fn serve_demand(env: &Environment) -> Result<()> {
    let demands: Api<LeaseDemand> = Api::namespaced(env.client.clone(), NAMESPACE);
    let read = move |pool: String| {
        let demands = demands.clone();
        async move {
            let demand = demands.get(&pool).await.ok()?.status?;
            let scaling = demand.for_scaling;
            u32::try_from(demand.active + scaling.waiting + scaling.denied).ok()
        }
    };
    external_metrics::serve(&env.cluster, read).await
}

/// Creates a HorizontalPodAutoscaler for a pool, and waits until it has read the demand. `scale_up` is that field of `behavior`.
pub(crate) async fn create_hpa(
    env: &Environment,
    pool: &str,
    window_seconds: u16,
    scale_up: Value,
) -> Result<()> {
    let scalers: Api<HorizontalPodAutoscaler> = Api::namespaced(env.client.clone(), NAMESPACE);
    let spec = json!({
        "scaleTargetRef": target(pool),
        "minReplicas": MIN_PROXIES,
        "maxReplicas": MAX_PROXIES,
        "metrics": [{
            "type": "External",
            "external": {
                "metric": {"name": pool},
                "target": {"type": "AverageValue", "averageValue": TARGET_LEASES.to_string()},
            },
        }],
        "behavior": {"scaleUp": scale_up, "scaleDown": {"stabilizationWindowSeconds": window_seconds}},
    });
    create(&scalers, json!({"metadata": {"name": pool}, "spec": spec})).await?;
    wait_for("ScalingActive", TIMEOUT, async || {
        let status = scalers.get(pool).await.ok().and_then(|found| found.status);
        let conditions = status.and_then(|status| status.conditions);
        let is_active = conditions
            .into_iter()
            .flatten()
            .any(|found| found.type_ == "ScalingActive" && found.status == "True");
        Ok(is_active.then_some(()))
    })
    .await
    .context("the HorizontalPodAutoscaler cannot read its metric")
}
