//! Tests that the simulated HorizontalPodAutoscaler (HPA) of `replay::simulation` goes through the same numbers of replicas
//! as the real controller of Kubernetes.
//!
//! Both get the same metric. The controller gets it from an external metrics API that this test serves.

use std::sync::Arc;

use devcluster::{Cluster, Options};
use jiff::SignedDuration;
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use kube::Api;
use kube::api::{ApiResource, DynamicObject};
use parking_lot::Mutex;
use replay::simulation::{Autoscaler, Hpa, HpaBehavior, HpaSettings};
use scaling::{Amount, Behavior, Measurement, MetricFailure, Sample};
use serde_json::json;

use crate::support::{create, external_metrics, record_replicas, wait_for};

const MIN: u32 = 2;
const MAX: u32 = 20;
/// The load that one replica should serve.
const TARGET: f64 = 100.0;
/// The stabilization window of both HPAs for scaling down.
const WINDOW: SignedDuration = SignedDuration::from_secs(5);

/// The metric that the real HPA reads.
#[derive(Default)]
struct ServedMetric {
    /// None makes the metric fail.
    value: Option<u32>,
    /// How often it was read since it changed.
    reads: u32,
}

/// The simulated HPA, with its own clock.
struct Simulation {
    hpa: Hpa,
    second: i64,
    /// Each number of replicas that it has had.
    counts: Vec<u32>,
}

impl Simulation {
    fn new(behavior: Option<HpaBehavior>) -> Self {
        let settings = HpaSettings {
            min_replicas: MIN,
            max_replicas: MAX,
            targets: vec![TARGET],
            tolerance: 0.1,
            downscale_stabilization: WINDOW,
        };
        let hpa = match behavior {
            Some(behavior) => Hpa::with_behavior(settings, behavior),
            None => Hpa::new(settings),
        };
        Self {
            hpa,
            second: 0,
            counts: vec![MIN],
        }
    }

    fn replicas(&self) -> u32 {
        *self.counts.last().unwrap()
    }

    /// Runs for 30 seconds in which the metric has this value. That is long enough for the replicas to settle.
    fn settle_at(&mut self, value: Option<u32>) {
        let sample: Sample = value.map_or(Err(MetricFailure::Empty), |value| {
            Measurement::Total(f64::from(value)).reading()
        });
        for _ in 0..30 {
            self.second += 1;
            let present = self.replicas();
            let desired =
                self.hpa
                    .decide(SignedDuration::from_secs(self.second), &[sample], present);
            if desired != present {
                self.counts.push(desired);
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: conformance; needs: pinned-kubernetes"]
async fn the_simulated_hpa_goes_through_the_same_counts_as_the_real_one() {
    // The load rises in steps, then within and beyond the tolerance. It falls, fails, and exceeds both limits.
    let values = [
        Some(1000),
        Some(1090),
        Some(1110),
        Some(300),
        None,
        Some(9000),
        Some(0),
    ];
    let counts = compare(None, &values).await;
    assert_eq!(counts, [2, 4, 8, 10, 12, 3, 6, 12, 20, 2]);
}

/// The real HPA gets `behavior` in the form that `replay --tune` prints.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: conformance; needs: pinned-kubernetes"]
async fn with_behavior_the_simulated_hpa_goes_through_the_same_counts_as_the_real_one() {
    let mut behavior = Behavior::default();
    behavior.up.tolerance = 0.02;
    behavior.down.tolerance = 0.25;
    behavior.down.stabilization = SignedDuration::from_secs(2);
    behavior.down.max_step = Amount {
        replicas: 3,
        percent: 40,
    };
    behavior.scale_down_min_interval = SignedDuration::ZERO;
    let behavior = HpaBehavior::like(&behavior, SignedDuration::from_secs(2));
    // The replicas rise by 4 pods and by 100 %. The load then rises within and beyond the tolerance, and falls within it.
    // At last the replicas fall by 40 % and by 3 pods.
    let values = [1500, 1520, 1550, 1300, 0].map(Some);
    let counts = compare(Some(behavior), &values).await;
    assert_eq!(counts, [2, 6, 12, 15, 16, 9, 5, 2]);
}

/// Starts a control plane whose HPA controller decides every second.
async fn start_cluster_with_hpa() -> Cluster {
    let options = Options::default()
        .controller_manager_arg("--controllers=horizontal-pod-autoscaler-controller")
        .controller_manager_arg("--horizontal-pod-autoscaler-sync-period=1s")
        .controller_manager_arg(format!(
            "--horizontal-pod-autoscaler-downscale-stabilization={}s",
            WINDOW.as_secs()
        ));
    Cluster::start(options).await.unwrap()
}

/// Serves the external metrics API, and returns the metric that it shows.
async fn serve_metric(cluster: &Cluster) -> Arc<Mutex<ServedMetric>> {
    let metric = Arc::new(Mutex::new(ServedMetric::default()));
    runtime_kit::tls::install_default_provider();
    let read = {
        let metric = Arc::clone(&metric);
        move |_| {
            let mut metric = metric.lock();
            metric.reads += 1;
            std::future::ready(metric.value)
        }
    };
    external_metrics::serve(cluster, read).await.unwrap();
    metric
}

/// Creates the Deployment `shop` and its real HPA. Returns the API of Deployments.
async fn create_shop(cluster: &Cluster, behavior: Option<&HpaBehavior>) -> Api<Deployment> {
    let client = cluster.client().await.unwrap();
    let deployments: Api<Deployment> = Api::namespaced(client.clone(), "default");
    let deployment = json!({
        "metadata": {"name": "shop"},
        "spec": {
            "replicas": MIN,
            "selector": {"matchLabels": {"app": "shop"}},
            "template": {
                "metadata": {"labels": {"app": "shop"}},
                "spec": {"containers": [{"name": "shop", "image": "shop"}]},
            },
        },
    });
    create(&deployments, &serde_json::from_value(deployment).unwrap()).await;
    let scaler = json!({
        "apiVersion": "autoscaling/v2",
        "kind": "HorizontalPodAutoscaler",
        "metadata": {"name": "shop"},
        "spec": {
            "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "shop"},
            "minReplicas": MIN,
            "maxReplicas": MAX,
            "behavior": behavior,
            "metrics": [{
                "type": "External",
                "external": {
                    "metric": {"name": "load"},
                    "target": {"type": "AverageValue", "averageValue": TARGET.to_string()},
                },
            }],
        },
    });
    let resource = ApiResource::erase::<HorizontalPodAutoscaler>(&());
    let scalers: Api<DynamicObject> = Api::namespaced_with(client, "default", &resource);
    create(&scalers, &serde_json::from_value(scaler).unwrap()).await;
    deployments
}

/// Gives these values to both HPAs, and returns the counts that both went through.
async fn compare(behavior: Option<HpaBehavior>, values: &[Option<u32>]) -> Vec<u32> {
    let cluster = start_cluster_with_hpa().await;
    let metric = serve_metric(&cluster).await;
    let deployments = create_shop(&cluster, behavior.as_ref()).await;
    let mut simulation = Simulation::new(behavior);
    let real_counts = record_replicas(deployments.clone(), "shop");
    for value in values.iter().copied() {
        *metric.lock() = ServedMetric { value, reads: 0 };
        simulation.settle_at(value);
        let simulated = i32::try_from(simulation.replicas()).ok();
        wait_for("the last count of the simulation", async || {
            let found = deployments.get("shop").await.ok()?;
            // The controller also reads the number of pods in the status, which follows later.
            let has_caught_up =
                found.spec?.replicas == simulated && found.status?.replicas == simulated;
            // A value that changes nothing must have been read too.
            let was_read = metric.lock().reads >= 3;
            (has_caught_up && was_read).then_some(())
        })
        .await;
    }
    assert_eq!(*real_counts.lock(), simulation.counts);
    simulation.counts
}
