//! A namespace with a metric server and an operator, and workloads in it that are scaled side by side.

use std::sync::Arc;
use std::time::Duration;

use crawl_api::autoscale::metric_profile::MetricProfile;
use devcluster::Cluster;
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use kube::Api;
use kube::api::DeleteParams;
use parking_lot::Mutex;
use serde_json::{Value, from_value, json};
use tokio::time::Instant;

use super::manifests::Manifests;
use super::shop::{Fault, Shop};
use crate::autoscaler::environment::Environment;
use crate::autoscaler::prometheus::QueryAnswer;
use crate::support::metrics_server::{Backend, MetricsServer};
use crate::support::{Operator, create, record_replicas};

/// The requests that all pods of a workload get together.
#[derive(Clone, Copy)]
pub(super) struct Load {
    pub(super) per_second: f64,
    /// The replicas that this load needs, if each serves 100 requests per second.
    replicas: u32,
}

pub(super) const LOW: Load = Load {
    per_second: 150.0,
    replicas: 2,
};
pub(super) const SMALL: Load = Load {
    per_second: 550.0,
    replicas: 6,
};
pub(super) const MEDIUM: Load = Load {
    per_second: 950.0,
    replicas: 10,
};
/// A load that is more than the maximum of 20 replicas can serve, so that the autoscaler's
/// tolerance cannot end a rise early.
pub(super) const HIGH: Load = Load {
    per_second: 2200.0,
    replicas: 20,
};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Timing {
    /// The times of the manifests, and the default scrape interval of Prometheus.
    Documented,
    /// Times of seconds in place of minutes.
    Shortened,
}

/// What scales a workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scaler {
    /// The first example of docs/scale/autoscaler.md.
    FirstExample,
    /// The first example with an older profile, which is still stored in clusters.
    OldExample,
    /// The AutoScaler of config/samples.
    Sample,
    /// What `kubectl px autoscaler import` makes of a HorizontalPodAutoscaler.
    Imported,
    /// A HorizontalPodAutoscaler with default settings. It reads the external metric `NAMESPACE.NAME`.
    Hpa,
}

/// A metric server, and an operator that reads from it, in a namespace of their own.
pub(super) struct System {
    pub(super) environment: Environment,
    pub(super) server: Arc<MetricsServer>,
    timing: Timing,
    _operator: Operator,
}

/// A Deployment with simulated pods, and the AutoScaler or HPA that scales it.
pub(super) struct Workload<'a> {
    system: &'a System,
    pub(super) name: String,
    shop: Shop,
    counts: Arc<Mutex<Vec<u32>>>,
}

impl System {
    pub(super) async fn start(cluster: &'static Cluster, backend: Backend, timing: Timing) -> Self {
        let namespace = match backend {
            Backend::Prometheus => "loop-prometheus",
            Backend::VictoriaMetrics => "loop-victoria-metrics",
        };
        let scrape_seconds = if timing == Timing::Documented { 60 } else { 5 };
        let server = MetricsServer::start(cluster, namespace, backend, scrape_seconds);
        let mut environment = Environment::new(cluster, namespace, 0, QueryAnswer::Empty).await;
        environment.prometheus.address = server.address;
        Self {
            _operator: environment.operator().await,
            environment,
            server: Arc::new(server),
            timing,
        }
    }

    /// Creates a workload with the replicas that `load` needs. Its autoscaler comes when they are ready and have a metric.
    pub(super) async fn add(&self, scaler: Scaler, fault: Fault, load: Load) -> Workload<'_> {
        let Environment {
            client, namespace, ..
        } = &self.environment;
        let name = format!("{scaler:?}-{fault:?}-{}", load.replicas).to_lowercase();
        let deployment = json!({
            "metadata": {"name": name},
            "spec": {
                "replicas": load.replicas,
                "selector": {"matchLabels": {"app": name}},
                "template": {
                    "metadata": {"labels": {"app": name}},
                    "spec": {"containers": [{"name": "shop", "image": "shop"}]},
                },
            },
        });
        let deployments = self.environment.deployments();
        create(&deployments, &from_value(deployment).unwrap()).await;
        let pods = Api::namespaced(client.clone(), namespace);
        let startup = Duration::from_secs(if self.timing == Timing::Documented {
            10
        } else {
            1
        });
        let workload = Workload {
            system: self,
            shop: Shop::start(pods, &name, Arc::clone(&self.server), fault, startup),
            counts: record_replicas(deployments, &name),
            name,
        };
        workload.follow(load).await;
        workload.wait_for_metric(load.per_second / 3.0).await;
        workload.create_scaler(scaler).await;
        workload
    }

    /// Fits the manifests to the workload `name` and to the system's timing.
    fn adapt(&self, mut manifests: Manifests, name: &str) -> Manifests {
        manifests.apply_to(self.environment.namespace, name);
        if self.timing == Timing::Shortened {
            manifests.shorten();
        }
        manifests
    }
}

impl Workload<'_> {
    async fn create_scaler(&self, scaler: Scaler) {
        let environment = &self.system.environment;
        let name = &self.name;
        let target = json!({"type": "AverageValue", "averageValue": "100"});
        let manifests = match scaler {
            Scaler::FirstExample => Manifests::first_example(),
            Scaler::OldExample => Manifests::old_example(),
            Scaler::Sample => Manifests::sample(),
            Scaler::Imported => {
                let pods = json!({"metric": {"name": "http_requests_total"}, "target": target});
                let hpas = self.create_hpa(json!({"type": "Pods", "pods": pods})).await;
                let imported =
                    Manifests::import(environment.cluster, environment.namespace, name).await;
                hpas.delete(name, &DeleteParams::default()).await.unwrap();
                imported
            },
            Scaler::Hpa => {
                let metric = json!({"name": format!("{}.{name}", environment.namespace)});
                let external = json!({"metric": metric, "target": target});
                self.create_hpa(json!({"type": "External", "external": external}))
                    .await;
                return;
            },
        };
        let Manifests { profile, scaler } = self.system.adapt(manifests, name);
        let profiles: Api<MetricProfile> = Api::all(environment.client.clone());
        create(&profiles, &from_value(profile).unwrap()).await;
        create(&environment.scalers(), &from_value(scaler).unwrap()).await;
    }

    async fn create_hpa(&self, metric: Value) -> Api<HorizontalPodAutoscaler> {
        let Environment {
            client, namespace, ..
        } = &self.system.environment;
        let hpa = json!({
            "metadata": {"name": self.name},
            "spec": {
                "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": self.name},
                "minReplicas": LOW.replicas,
                "maxReplicas": HIGH.replicas,
                "metrics": [metric],
            },
        });
        let hpas = Api::namespaced(client.clone(), namespace);
        create(&hpas, &from_value(hpa).unwrap()).await;
        hpas
    }

    /// Changes the load, and waits until exactly the replicas that it needs are ready. Returns how long that took.
    pub(super) async fn follow(&self, load: Load) -> Duration {
        let replicas = load.replicas;
        let began = Instant::now();
        self.shop.set_load(load.per_second);
        let deployments = self.system.environment.deployments();
        self.wait_for(&format!("{replicas} ready replicas"), async || {
            if self.counts.lock().last() != Some(&replicas) {
                return None;
            }
            let ready = deployments
                .get(&self.name)
                .await
                .ok()?
                .status?
                .ready_replicas?;
            (u32::try_from(ready) == Ok(replicas)).then_some(())
        })
        .await;
        began.elapsed()
    }

    /// Waits until the metric server shows at least this load.
    pub(super) async fn wait_for_metric(&self, least: f64) {
        let manifests = self.system.adapt(Manifests::first_example(), &self.name);
        let query = manifests.query(self.system.environment.namespace, &self.name);
        self.wait_for(&format!("a load of {least}"), async || {
            (self.system.server.query(&query).await? >= least).then_some(())
        })
        .await;
    }

    /// Waits until the AutoScaler gives this reason for its condition `MetricsAvailable`.
    pub(super) async fn wait_for_reason(&self, reason: &str) {
        let scalers = self.system.environment.scalers();
        self.wait_for(reason, async || {
            let status = scalers.get(&self.name).await.ok()?.status?;
            let found = crawl_api::conditions::find(&status.conditions, "MetricsAvailable")?;
            (found.reason == reason).then_some(())
        })
        .await;
    }

    /// Every number of replicas that the Deployment has had.
    pub(super) fn counts(&self) -> Vec<u32> {
        self.counts.lock().clone()
    }

    /// Waits until `check` returns `Some`. It checks only once a second, because many workloads
    /// wait for minutes.
    async fn wait_for(&self, what: &str, check: impl AsyncFn() -> Option<()>) {
        let limit = match self.system.timing {
            Timing::Documented => Duration::from_mins(40),
            Timing::Shortened => Duration::from_mins(15),
        };
        let waiting = async {
            while check().await.is_none() {
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        };
        if tokio::time::timeout(limit, waiting).await.is_err() {
            let scaler = self.system.environment.scalers().get(&self.name).await;
            let name = &self.name;
            let counts = self.counts();
            let status = scaler.map(|scaler| scaler.status);
            panic!(
                "{name} did not get {what} within {limit:?}. Its replicas were {counts:?}. {status:#?}"
            );
        }
    }
}
