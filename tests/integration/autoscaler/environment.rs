//! The setup of the AutoScaler tests: a namespace with the Deployment `shop`, a fake Prometheus
//! that reports its load, and an operator that runs only the autoscaler.

use std::net::SocketAddr;
use std::process::Command;

use crawl_api::autoscale::auto_scaler::{AutoScaler, AutoScalerStatus};
use crawl_api::autoscale::metric_profile::MetricProfile;
use crawl_api::autoscale::scale_binding::ScaleBinding;
use crawl_api::conditions;
use devcluster::Cluster;
use k8s_openapi::api::apps::v1::Deployment;
use kube::{Api, Client};
use serde_json::{Value, json};

use super::prometheus::{Prometheus, QueryAnswer};
use crate::support::{OPERATOR, Operator, create, namespace, patch, wait_until};

pub(super) struct Environment {
    pub(super) cluster: &'static Cluster,
    pub(super) client: Client,
    pub(super) namespace: &'static str,
    pub(super) prometheus: Prometheus,
    /// Further fields of the metric source, as YAML.
    pub(super) source_fields: &'static str,
}

impl Environment {
    /// Creates the namespace, the MetricProfile of the same name, and the Deployment `shop` with the given number of replicas.
    /// The profile has one plain query, and may remove replicas because it has `unchecked`.
    pub(super) async fn new(
        cluster: &'static Cluster,
        name: &'static str,
        replicas: u32,
        answer: QueryAnswer,
    ) -> Self {
        let client = cluster.client().await.unwrap();
        namespace(&client, name).await;
        let environment = Self {
            cluster,
            client: client.clone(),
            namespace: name,
            prometheus: Prometheus::start(answer).await,
            source_fields: "",
        };
        let profile = json!({
            "source": "main",
            "query": "sum(rate(requests{namespace=\"{{namespace}}\",app=\"{{name}}\"}[1m]))",
            "kind": "Total",
            "unchecked": true,
            "allowedNamespaces": {"names": [name]},
            "timeoutSeconds": 1,
        });
        let profile = MetricProfile::new(name, serde_json::from_value(profile).unwrap());
        create(&Api::all(client), &profile).await;
        environment.create_deployment(replicas).await;
        environment
    }

    pub(super) async fn create_deployment(&self, replicas: u32) -> Deployment {
        let deployment = json!({
            "metadata": {"name": "shop"},
            "spec": {
                "replicas": replicas,
                "selector": {"matchLabels": {"app": "shop"}},
                "template": {
                    "metadata": {"labels": {"app": "shop"}},
                    "spec": {"containers": [{"name": "shop", "image": "shop"}]},
                },
            },
        });
        create(
            &self.deployments(),
            &serde_json::from_value(deployment).unwrap(),
        )
        .await
    }

    pub(super) fn deployments(&self) -> Api<Deployment> {
        Api::namespaced(self.client.clone(), self.namespace)
    }

    pub(super) fn scalers(&self) -> Api<AutoScaler> {
        Api::namespaced(self.client.clone(), self.namespace)
    }

    pub(super) fn bindings(&self) -> Api<ScaleBinding> {
        Api::namespaced(self.client.clone(), self.namespace)
    }

    /// Creates an AutoScaler for the Deployment: 2 to 20 replicas, 100 requests per second each. Nothing waits before
    /// replicas are removed. `changes` are added to the spec.
    pub(super) async fn create_scaler(&self, name: &str, changes: Value) -> AutoScaler {
        let mut spec = json!({
            "targetRef": {"name": "shop"},
            "minReplicas": 2,
            "maxReplicas": 20,
            "pollIntervalSeconds": 5,
            "behavior": {"scaleDownStabilizationSeconds": 0, "scaleDownMinIntervalSeconds": 0},
            "metrics": [{
                "name": "requests",
                "type": "Prometheus",
                "metricProfileRef": self.namespace,
                "targetPerReplica": "100",
            }],
        });
        let Value::Object(changes) = changes else {
            panic!("not an object: {changes}");
        };
        spec.as_object_mut().unwrap().extend(changes);
        let scaler = AutoScaler::new(name, serde_json::from_value(spec).unwrap());
        create(&self.scalers(), &scaler).await
    }

    pub(super) async fn change_spec(&self, name: &str, spec: Value) {
        patch(&self.scalers(), name, json!({"spec": spec})).await;
    }

    /// Starts the operator without leader election.
    pub(super) async fn operator(&self) -> Operator {
        self.operator_with(&["--no-leader-elect"]).await
    }

    /// Starts the operator with the permissions of `config/rbac`.
    pub(super) async fn operator_with(&self, flags: &[&str]) -> Operator {
        let sources = self
            .cluster
            .dir()
            .join(format!("{}-sources.yaml", self.namespace));
        let text = format!(
            "sources:\n- {{name: main, url: 'http://{}', {}}}\n",
            self.prometheus.address, self.source_fields
        );
        std::fs::write(&sources, text).unwrap();
        let kubeconfig = self.cluster.service_account_kubeconfig(OPERATOR, OPERATOR);
        let admin = SocketAddr::from(([127, 0, 0, 1], self.cluster.free_port().unwrap()));
        let mut command = Command::new(env!("CARGO_BIN_EXE_proxy-operator"));
        command
            .args(["--controllers", "autoscalers"])
            // On a busy machine, the passes that are running at SIGTERM may need long.
            .args(["--shutdown-grace", "2m"])
            .args(flags)
            .args(["--namespaces", self.namespace, "--bind-address"])
            .arg(admin.to_string())
            .args([
                "--log-level",
                "info,proxy_operator=debug,autoscaler=debug,controller_kit=debug",
            ])
            .arg("--kubeconfig")
            .arg(kubeconfig.await.unwrap())
            .arg("--metric-sources")
            .arg(sources);
        let name = format!("{}-operator-{}", self.namespace, admin.port());
        let process = self.cluster.spawn(&name, command).unwrap();
        Operator { process, admin }
    }

    pub(super) async fn change_profile(&self, spec: Value) {
        let profiles: Api<MetricProfile> = Api::all(self.client.clone());
        patch(&profiles, self.namespace, json!({"spec": spec})).await;
    }

    pub(super) async fn set_query_timeout(&self, seconds: u32) {
        self.change_profile(json!({"timeoutSeconds": seconds}))
            .await;
    }

    /// Makes the operator read the metrics at once. Any change of the spec does that, so this switches the poll interval.
    pub(super) async fn evaluate_now(&self, name: &str) {
        let interval = self
            .scalers()
            .get(name)
            .await
            .unwrap()
            .spec
            .poll_interval_seconds;
        let other = if interval == 5 { 6 } else { 5 };
        self.change_spec(name, json!({"pollIntervalSeconds": other}))
            .await;
    }

    /// Waits until the Deployment has `replicas` replicas. Returns all numbers that it had on the way.
    pub(super) async fn wait_for_replicas(&self, replicas: i32) -> Vec<i32> {
        let seen = std::cell::RefCell::new(Vec::new());
        let what = format!("{replicas} replicas");
        wait_until(&self.deployments(), "shop", &what, |deployment| {
            let found = deployment?.spec.as_ref()?.replicas?;
            let mut seen = seen.borrow_mut();
            if seen.last() != Some(&found) {
                seen.push(found);
            }
            (found == replicas).then_some(())
        })
        .await;
        seen.into_inner()
    }

    pub(super) async fn replicas(&self) -> i32 {
        let deployment = self.deployments().get("shop").await.unwrap();
        deployment.spec.unwrap().replicas.unwrap()
    }

    /// Waits until `check` returns a value for the status of the AutoScaler `name`. `what` names
    /// that value in the message of a timeout.
    pub(super) async fn wait_for_status<T>(
        &self,
        name: &str,
        what: &str,
        check: impl Fn(&AutoScalerStatus) -> Option<T>,
    ) -> T {
        wait_until(&self.scalers(), name, what, |scaler| {
            check(scaler?.status.as_ref()?)
        })
        .await
    }

    /// Waits until a condition has this status and reason. Returns its message.
    pub(super) async fn wait_for_condition(
        &self,
        name: &str,
        type_: &str,
        status: &str,
        reason: &str,
    ) -> String {
        let what = format!("the condition {type_} {status} {reason}");
        self.wait_for_status(name, &what, |found| {
            let condition = conditions::find(&found.conditions, type_)?;
            (condition.status == status && condition.reason == reason)
                .then(|| condition.message.clone())
        })
        .await
    }
}
