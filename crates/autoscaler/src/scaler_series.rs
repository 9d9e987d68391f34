//! Exports the Prometheus series that describe each AutoScaler: its replicas, its conditions, and the *stages* of its last
//! decision, each of which may limit the replicas.
//!
//! The series are built anew for each scrape, so a series disappears as soon as its reason, stage or AutoScaler is gone.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use controller_kit::series::{counter, describe, family, gauge};
use crawl_api::autoscale::auto_scaler::{AutoScaler, AutoScalerStatus};
use kube::ResourceExt;
use parking_lot::Mutex;
use prometheus::core::{Collector, Desc};
use prometheus::proto::{MetricFamily, MetricType};
use scaling::Reason;

/// A collector that exports the figures of all AutoScalers. Clones share the figures.
#[derive(Clone)]
pub(super) struct ScalerSeries {
    /// By namespace and name.
    figures: Arc<Mutex<HashMap<(String, String), Figures>>>,
    replicas: Desc,
    stage_replicas: Desc,
    condition: Desc,
    sample_age: Desc,
    failures: Desc,
    conflicts: Desc,
    limits: Desc,
}

/// What is known of one AutoScaler.
#[derive(Default)]
pub(super) struct Figures {
    /// The numbers of replicas, each with its value of the label `count`.
    replicas: Vec<(&'static str, u32)>,
    /// The name of each stage of the last decision, and the replicas after it.
    stages: Vec<(String, u32)>,
    conditions: Vec<Condition>,
    /// The name of each metric, and the age of its data in seconds.
    pub(super) sample_ages: Vec<(String, f64)>,
    /// How often a metric had no value, or a stale or incomplete one.
    pub(super) failures: u64,
    /// How often somebody else changed the workload, by the value of the label `kind`.
    pub(super) conflicts: BTreeMap<&'static str, u64>,
    /// How often each reason changed the result of an evaluation.
    pub(super) limits: BTreeMap<Reason, u64>,
}

struct Condition {
    type_: String,
    reason: String,
    is_true: bool,
}

impl Figures {
    pub(super) fn set_status(&mut self, status: &AutoScalerStatus) {
        let replicas = [
            ("current", status.target_replicas),
            ("ready", status.ready_replicas),
            ("recommended", status.recommended_replicas),
            ("desired", status.desired_replicas),
            ("applied", status.applied_replicas),
        ];
        self.replicas = replicas
            .into_iter()
            .filter_map(|(count, replicas)| Some((count, replicas?)))
            .collect();
        self.stages = status
            .last_decision
            .iter()
            .flat_map(|decision| &decision.stages)
            .map(|stage| (stage.stage.clone(), stage.replicas))
            .collect();
        self.conditions = status
            .conditions
            .iter()
            .map(|found| Condition {
                type_: found.type_.clone(),
                reason: found.reason.clone(),
                is_true: found.status == "True",
            })
            .collect();
        if status.last_decision.is_none() {
            self.sample_ages.clear();
        }
    }
}

impl ScalerSeries {
    pub(super) fn new() -> Result<Self, prometheus::Error> {
        Ok(Self {
            figures: Arc::default(),
            replicas: describe(
                "proxy_operator_autoscaler_replicas",
                "Replicas of the workload of an AutoScaler: current, ready, recommended by the metrics, desired after all limits, or \
                 applied by the last write.",
                &["count", "name", "namespace"],
            )?,
            stage_replicas: describe(
                "proxy_operator_autoscaler_stage_replicas",
                "The replicas after each stage of the last decision.",
                &["name", "namespace", "stage"],
            )?,
            condition: describe(
                "proxy_operator_autoscaler_condition",
                "The conditions of an AutoScaler: 1 for True, 0 for False.",
                &["condition", "name", "namespace", "reason"],
            )?,
            sample_age: describe(
                "proxy_operator_autoscaler_sample_age_seconds",
                "How old the data of a metric were at the last poll, if its profile has freshness.",
                &["metric", "name", "namespace"],
            )?,
            failures: describe(
                "proxy_operator_autoscaler_metric_failures_total",
                "Metrics without a value, or with a stale or incomplete one, in all evaluations.",
                &["name", "namespace"],
            )?,
            conflicts: describe(
                "proxy_operator_autoscaler_conflicts_total",
                "How often somebody else changed the replicas that the operator had written (Overwritten), or the workload during an \
                 evaluation (WorkloadChanged).",
                &["kind", "name", "namespace"],
            )?,
            limits: describe(
                "proxy_operator_autoscaler_limited_total",
                "Evaluations whose result a limit, a floor or a failure changed.",
                &["name", "namespace", "reason"],
            )?,
        })
    }

    pub(super) fn update(&self, scaler: &AutoScaler, change: impl FnOnce(&mut Figures)) {
        change(self.figures.lock().entry(key(scaler)).or_default());
    }

    pub(super) fn remove(&self, scaler: &AutoScaler) {
        self.figures.lock().remove(&key(scaler));
    }
}

fn key(scaler: &AutoScaler) -> (String, String) {
    (scaler.namespace().unwrap_or_default(), scaler.name_any())
}

impl Collector for ScalerSeries {
    fn desc(&self) -> Vec<&Desc> {
        vec![
            &self.replicas,
            &self.stage_replicas,
            &self.condition,
            &self.sample_age,
            &self.failures,
            &self.conflicts,
            &self.limits,
        ]
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let mut replicas = Vec::new();
        let mut stages = Vec::new();
        let mut conditions = Vec::new();
        let mut ages = Vec::new();
        let mut failures = Vec::new();
        let mut conflicts = Vec::new();
        let mut limits = Vec::new();
        for ((namespace, name), figures) in self.figures.lock().iter() {
            let name = ("name", name.as_str());
            let namespace = ("namespace", namespace.as_str());
            for (count, value) in &figures.replicas {
                let labels = [("count", *count), name, namespace];
                replicas.push(gauge(&labels, u64::from(*value)));
            }
            for (stage, value) in &figures.stages {
                let labels = [name, namespace, ("stage", stage)];
                stages.push(gauge(&labels, u64::from(*value)));
            }
            for Condition {
                type_,
                reason,
                is_true,
            } in &figures.conditions
            {
                let labels = [
                    ("condition", type_.as_str()),
                    name,
                    namespace,
                    ("reason", reason.as_str()),
                ];
                conditions.push(gauge(&labels, u64::from(*is_true)));
            }
            for (metric, age) in &figures.sample_ages {
                ages.push(gauge(&[("metric", metric), name, namespace], *age));
            }
            failures.push(counter(&[name, namespace], figures.failures));
            for (kind, count) in &figures.conflicts {
                conflicts.push(counter(&[("kind", kind), name, namespace], *count));
            }
            for (reason, count) in &figures.limits {
                let reason = reason.to_string();
                limits.push(counter(&[name, namespace, ("reason", &reason)], *count));
            }
        }
        vec![
            family(&self.replicas, MetricType::GAUGE, replicas),
            family(&self.stage_replicas, MetricType::GAUGE, stages),
            family(&self.condition, MetricType::GAUGE, conditions),
            family(&self.sample_age, MetricType::GAUGE, ages),
            family(&self.failures, MetricType::COUNTER, failures),
            family(&self.conflicts, MetricType::COUNTER, conflicts),
            family(&self.limits, MetricType::COUNTER, limits),
        ]
    }
}
