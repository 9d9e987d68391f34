//! Converts a HorizontalPodAutoscaler (HPA) into an AutoScaler, and into a MetricProfile with the
//! Prometheus queries for each metric. This module sends no requests.

mod behavior;
mod preset;
mod queries;
#[cfg(test)]
mod real_prometheus;
#[cfg(test)]
mod tests;

use std::time::Duration;

use crawl_api::autoscale::quantity;
use k8s_openapi::api::autoscaling::v2::{
    HorizontalPodAutoscaler, MetricIdentifier, MetricSpec, MetricTarget,
};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::ResourceExt;
use serde_json::{Value, json};

use self::behavior::add_behavior;
use self::preset::choose_preset;
use self::queries::{
    CoverageQuery, MAX_AGE_SECONDS, MetricScope, Queries, RATE_SECONDS, is_counter,
};

/// The share of a Service's exporters that must be up for its metric to count as complete. These
/// exporters share the load evenly and are often the workload's own pods, so a single failed
/// exporter must not prevent scaling down.
const SERVICE_COVERAGE: f64 = 0.6;

/// The most characters of `targetPerReplica`.
const MAX_TARGET_LENGTH: usize = 8;

/// The label that KEDA gives to its HPAs.
const KEDA_LABEL: &str = "scaledobject.keda.sh/name";

/// The objects that replace an HPA.
#[derive(Debug)]
pub(super) struct Imported {
    pub(super) auto_scaler: Value,
    pub(super) metrics: Vec<ImportedMetric>,
    /// Notes for the user about settings that have no equivalent, or that need a check.
    pub(super) notes: Vec<String>,
}

/// One metric of the HPA, with the MetricProfile that replaces it.
#[derive(Debug)]
pub(super) struct ImportedMetric {
    /// Its name in the AutoScaler.
    pub(super) name: String,
    /// The profile's query for the load, with this workload's namespace and name filled in.
    pub(super) query: String,
    pub(super) profile: Value,
    /// Its item in the AutoScaler's `spec.metrics`.
    entry: Value,
}

/// Converts an HPA, or fails if the user should keep it. `ready_after` is the time that a new
/// replica needs until it is ready.
pub(super) fn convert(
    hpa: &HorizontalPodAutoscaler,
    ready_after: Duration,
) -> Result<Imported, String> {
    let mut notes = Vec::new();
    let mut metrics = Vec::new();
    // The metrics that the HPA reads from the kubelets, such as cpu.
    let mut resource_names = Vec::new();
    // A query with `rate()` needs a scale-down window of at least its range, in seconds.
    let mut least_window = 0;
    for metric in hpa.spec.metrics.iter().flatten() {
        let Some(source) = Source::of(metric, hpa) else {
            resource_names.push(resource_name(metric));
            continue;
        };
        if is_counter(&source.metric.name) {
            least_window = RATE_SECONDS;
        }
        let imported = source.convert(hpa, &metrics, &mut notes)?;
        metrics.push(imported);
    }
    let name = hpa.name_any();
    let resources = resource_names.join(" and ");
    if metrics.is_empty() {
        return Err(format!(
            "keep the HPA {name}: it scales on {resources} alone, and does that better. It leaves out pods that start or \
             cannot be measured. An AutoScaler sees only the sum in Prometheus"
        ));
    }
    if !resources.is_empty() {
        notes.push(format!(
            "{resources} is left out, because an AutoScaler cannot read it from the kubelets. Write a MetricProfile \
             with a query of the same load, or keep the HPA"
        ));
    }
    let target = &hpa.spec.scale_target_ref;
    let mut spec = json!({
        "targetRef": {
            "apiVersion": target.api_version.as_deref().unwrap_or("apps/v1"),
            "kind": target.kind,
            "name": target.name,
        },
        "minReplicas": hpa.spec.min_replicas.unwrap_or(1).max(1),
        "maxReplicas": hpa.spec.max_replicas,
        "dryRun": true,
    });
    notes.push(
        "each profile has two more queries, which keep replicas while samples are old or missing. If you change the query \
         of the load, change these two as well"
            .to_owned(),
    );
    if hpa.spec.min_replicas == Some(0) {
        notes.push(
            "minReplicas is 1 instead of 0: to scale a workload to 0, give it a MetricProfile of the kind Backlog, see \
             docs/scale/autoscaler.md#scale-workers-from-a-queue"
                .to_owned(),
        );
    }
    match choose_preset(hpa, &metrics, ready_after, &mut notes) {
        Some(preset) => spec["preset"] = json!(preset),
        None => add_behavior(hpa, least_window, &mut spec, &mut notes),
    }
    note_uncopied_metadata(hpa, &mut notes);
    let entries: Vec<_> = metrics.iter().map(|metric| &metric.entry).collect();
    spec["metrics"] = json!(entries);
    Ok(Imported {
        auto_scaler: json!({
            "apiVersion": "autoscale.example.com/v1alpha1",
            "kind": "AutoScaler",
            "metadata": {"name": name, "namespace": hpa.namespace()},
            "spec": spec,
        }),
        metrics,
        notes,
    })
}

/// Adds a note that names the HPA's labels and annotations. They are not copied, because Helm and
/// Argo CD would then treat the AutoScaler as an object that they manage.
fn note_uncopied_metadata(hpa: &HorizontalPodAutoscaler, notes: &mut Vec<String>) {
    let keys: Vec<_> = hpa
        .labels()
        .keys()
        .chain(hpa.annotations().keys())
        .map(String::as_str)
        .filter(|key| !key.ends_with("/last-applied-configuration"))
        .collect();
    if !keys.is_empty() {
        notes.push(format!(
            "these labels and annotations are not copied: {}",
            keys.join(", ")
        ));
    }
}

fn resource_name(metric: &MetricSpec) -> &str {
    match (&metric.resource, &metric.container_resource) {
        (Some(resource), _) => &resource.name,
        (None, Some(resource)) => &resource.name,
        (None, None) => "an unknown metric",
    }
}

/// A metric that an HPA reads from a metrics adapter, such as the Prometheus Adapter or KEDA.
struct Source<'a> {
    metric: &'a MetricIdentifier,
    target: &'a MetricTarget,
    scope: MetricScope<'a>,
}

/// The load that one replica should have.
struct ReplicaTarget<'a> {
    /// The `kind` of the MetricProfile, which says how the load is compared with the quantity.
    kind: &'static str,
    quantity: &'a str,
}

impl<'a> Source<'a> {
    /// Returns `None` for CPU and memory.
    fn of(metric: &'a MetricSpec, hpa: &'a HorizontalPodAutoscaler) -> Option<Self> {
        let (metric, target, scope) = match (&metric.pods, &metric.object, &metric.external) {
            (Some(pods), ..) => (
                &pods.metric,
                &pods.target,
                MetricScope::Pods(&hpa.spec.scale_target_ref),
            ),
            (_, Some(object), _) => (
                &object.metric,
                &object.target,
                MetricScope::Object(&object.described_object),
            ),
            (.., Some(external)) => (&external.metric, &external.target, MetricScope::External),
            (None, None, None) => return None,
        };
        Some(Self {
            metric,
            target,
            scope,
        })
    }

    /// Converts the metric. `others` are the metrics that were converted earlier, whose names are
    /// taken.
    fn convert(
        &self,
        hpa: &HorizontalPodAutoscaler,
        others: &[ImportedMetric],
        notes: &mut Vec<String>,
    ) -> Result<ImportedMetric, String> {
        let namespace = hpa.namespace().unwrap_or_default();
        let hpa_name = hpa.name_any();
        let name = self.unused_name(others);
        let profile_name = format!("{namespace}-{hpa_name}-{name}");

        let mut profile_notes = vec![self.where_to_find_real_query(hpa)];
        let queries = Queries::build(self.metric, self.scope, &mut profile_notes)?;
        let target = self.replica_target(&mut profile_notes)?;
        let (coverage_field, coverage) = self.coverage_field(&queries.coverage, &mut profile_notes);
        let target_per_replica = shorten(target.quantity, &mut profile_notes);
        for note in profile_notes {
            notes.push(format!("{profile_name}: {note}"));
        }

        let entry = json!({
            "name": name,
            "type": "Prometheus",
            "metricProfileRef": profile_name,
            "targetPerReplica": target_per_replica,
            "maxAgeSeconds": MAX_AGE_SECONDS,
        });
        let profile = json!({
            "apiVersion": "autoscale.example.com/v1alpha1",
            "kind": "MetricProfile",
            "metadata": {"name": profile_name},
            "spec": {
                "source": "main",
                "query": queries.value,
                "kind": target.kind,
                coverage_field: coverage,
                "freshness": {"query": queries.freshness, "maxAgeSeconds": MAX_AGE_SECONDS},
                // One old series must not keep the others from adding replicas.
                "staleMayScaleUp": true,
                "allowedNamespaces": {"names": [namespace]},
            },
        });
        let query = queries
            .value
            .replace("{{namespace}}", &namespace)
            .replace("{{name}}", &hpa.spec.scale_target_ref.name);
        Ok(ImportedMetric {
            name,
            query,
            profile,
            entry,
        })
    }

    /// A name for the metric that none of the `others` has.
    fn unused_name(&self, others: &[ImportedMetric]) -> String {
        let mut name = to_object_name(&self.metric.name);
        while others.iter().any(|other| other.name == name) {
            name = format!("{name}-{}", others.len() + 1);
        }
        name
    }

    /// The note that says where the query behind the metric is. Ours is only a guess.
    fn where_to_find_real_query(&self, hpa: &HorizontalPodAutoscaler) -> String {
        let metric = &self.metric.name;
        match hpa.labels().get(KEDA_LABEL) {
            Some(object) => format!(
                "copy the query of the trigger {metric} from the ScaledObject {object}. To replace KEDA later, delete the \
                 ScaledObject, not its HPA"
            ),
            None => format!(
                "check the query. The HPA reads {metric} from a metrics adapter, whose configuration has the real one"
            ),
        }
    }

    /// Converts the HPA's target, which is an `averageValue` for each replica or a fixed `value`.
    fn replica_target(&self, notes: &mut Vec<String>) -> Result<ReplicaTarget<'a>, String> {
        let metric = &self.metric.name;
        let target = self.target;
        // If the target has both fields, this decides which of them counts.
        let prefers_average = target.type_ != "Value" || matches!(self.scope, MetricScope::Pods(_));
        if let Some(average) = &target.average_value
            && (prefers_average || target.value.is_none())
        {
            return Ok(ReplicaTarget {
                kind: "Total",
                quantity: &average.0,
            });
        }
        let Some(value) = &target.value else {
            return Err(format!(
                "the metric {metric} of the HPA has neither value nor averageValue: set one"
            ));
        };
        notes.push(format!(
            "the HPA compares {metric} with a fixed value, whatever the number of replicas. With a query of the \
             whole load and the kind Total, you could replay it"
        ));
        Ok(ReplicaTarget {
            kind: "PerReplicaAverage",
            quantity: &value.0,
        })
    }

    /// Returns the name and the value of the profile's field that tells the AutoScaler whether a
    /// part of the load is missing.
    fn coverage_field(
        &self,
        coverage: &CoverageQuery,
        notes: &mut Vec<String>,
    ) -> (&'static str, Value) {
        match coverage {
            CoverageQuery::Pods(query) => ("replicaCoverage", json!({"query": query})),
            CoverageQuery::Targets(query) => {
                notes.push(
                    "a metric that is pushed or comes from a recording rule has no series up, and then removes no replicas: \
                     write a coverage query of your own, or replace coverage with unchecked: true"
                        .to_owned(),
                );
                let is_service =
                    matches!(self.scope, MetricScope::Object(object) if object.kind == "Service");
                let minimum = if is_service {
                    json!(SERVICE_COVERAGE)
                } else {
                    json!(1)
                };
                ("coverage", json!({"query": query, "minimum": minimum}))
            },
        }
    }
}

/// Makes a quantity fit into `targetPerReplica`. A text that is too long becomes an integer, or
/// else is rounded, with a note for the user.
fn shorten(target: &str, notes: &mut Vec<String>) -> Value {
    if target.len() <= MAX_TARGET_LENGTH {
        return json!(target);
    }
    if let Ok(number) = target.parse::<i32>() {
        return json!(number);
    }
    let number = quantity::parse(&IntOrString::String(target.to_owned())).unwrap_or_default();
    let rounded = format!("{number:.2e}");
    notes.push(format!(
        "targetPerReplica is {rounded} instead of {target}, because it may have only {MAX_TARGET_LENGTH} characters"
    ));
    json!(rounded)
}

/// Replaces characters that names of objects cannot have.
fn to_object_name(text: &str) -> String {
    let text = text.to_ascii_lowercase();
    let name: String = text
        .chars()
        .map(|c| if c.is_ascii_alphanumeric() { c } else { '-' })
        .take(50)
        .collect();
    match name.trim_matches('-') {
        "" => "metric".to_owned(),
        name => name.to_owned(),
    }
}
