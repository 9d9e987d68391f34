//! `MetricProfile`: a Prometheus query that administrators offer to AutoScalers, which refer to it by name.
//!
//! The *value* is the result of that query. Further queries can check it: *freshness* shows how old the value is, and
//! *coverage* shows whether the data of some pods or exporters is missing from it. Without both, the value only adds
//! replicas, unless the profile has `unchecked`.

use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::pool::AllowedNamespaces;

/// The desired state of a metric profile.
#[derive(CustomResource, KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[kube(
    group = "autoscale.example.com",
    version = "v1alpha1",
    kind = "MetricProfile",
    plural = "metricprofiles",
    derive = "PartialEq",
    cel,
    doc = "A query that administrators offer to AutoScalers.",
    printcolumn(
        name = "Source",
        type_ = "string",
        json_path = ".spec.source",
        description = "The Prometheus server"
    ),
    printcolumn(
        name = "Kind",
        type_ = "string",
        json_path = ".spec.kind",
        description = "What the value means"
    ),
    printcolumn(
        name = "Unit",
        type_ = "string",
        json_path = ".spec.unit",
        description = "The unit of the value"
    ),
    printcolumn(
        name = "Age",
        type_ = "date",
        json_path = ".metadata.creationTimestamp",
        description = "Time since the object was created"
    )
)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("(self.kind == 'Backlog') == has(self.arrivalQuery)")
        .message("arrivalQuery is required for the kind Backlog, and forbidden for others: it has the new items per second")
        .field_path(".arrivalQuery"),
    validation = Rule::new("(self.kind == 'Backlog') == has(self.clearSeconds)")
        .message("clearSeconds is required for the kind Backlog, and forbidden for others: it says within which time the queue should be empty")
        .field_path(".clearSeconds"),
    validation = Rule::new("self.kind == 'Backlog' || !has(self.inFlightQuery)")
        .message("inFlightQuery is only for the kind Backlog")
        .reason(Reason::FieldValueForbidden)
        .field_path(".inFlightQuery")
)]
pub struct MetricProfileSpec {
    /// The Prometheus server, by its name in the operator's configuration.
    #[schemars(length(min = 1, max = 63))]
    pub source: String,
    /// The query. `{{namespace}}` and `{{name}}` stand for those of the workload. Give `rate()` a range of at least four scrape
    /// intervals, so that it has a result while the newest sample is still on its way.
    #[schemars(length(min = 1, max = 4096))]
    #[x_kube(
        validation = Rule::new("!self.replace('{{namespace}}', '').replace('{{name}}', '').contains('{{')")
            .message("the only placeholders are {{namespace}} and {{name}}")
    )]
    pub query: String,
    /// What the value means: Total (the load of all replicas together), PerReplicaAverage, or Backlog (a queue).
    pub kind: MetricKind,
    /// For the kind Backlog: the query of the new items per second. `query` counts the items that wait.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 4096))]
    #[x_kube(
        validation = Rule::new("!self.replace('{{namespace}}', '').replace('{{name}}', '').contains('{{')")
            .message("the only placeholders are {{namespace}} and {{name}}")
    )]
    pub arrival_query: Option<String>,
    /// For the kind Backlog: the query of the items in progress. They need their replicas even if nothing waits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 4096))]
    #[x_kube(
        validation = Rule::new("!self.replace('{{namespace}}', '').replace('{{name}}', '').contains('{{')")
            .message("the only placeholders are {{namespace}} and {{name}}")
    )]
    pub in_flight_query: Option<String>,
    /// For the kind Backlog: the time within which the queue should be empty, in seconds. If it is longer than the AutoScaler's
    /// `scaleDownStabilizationSeconds`, replicas are removed as the queue shrinks, and the last items take longer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 86_400))]
    pub clear_seconds: Option<u32>,
    /// The unit of the value, such as `requests/s`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 63))]
    pub unit: Option<String>,
    /// The namespaces whose AutoScalers may use the profile. Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allowed_namespaces: Option<AllowedNamespaces>,
    /// How long a query may take, in seconds.
    #[serde(default = "default_timeout")]
    #[schemars(range(min = 1, max = 60))]
    pub timeout_seconds: u32,
    /// How many queries per minute the AutoScalers of a namespace may send together. Default: no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 100_000))]
    pub max_queries_per_minute: Option<u32>,
    /// How far back in time the queries may read, in seconds: their ranges, subqueries and offsets together. A query that reads
    /// further is not sent, and its metric fails. Default: no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 31_536_000))]
    pub max_range_seconds: Option<u32>,
    /// How to find out how old the value is. The timestamp of an answer does not say it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub freshness: Option<Freshness>,
    /// Whether an old value may still add replicas.
    #[serde(default)]
    pub stale_may_scale_up: bool,
    /// For a metric that the workload's own pods export: how to count the pods that are in the value. The operator compares that
    /// number with the ready replicas, so it also notices pods that Prometheus does not know.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replica_coverage: Option<ReplicaCoverage>,
    /// For a metric from other exporters, such as those of a queue or an ingress: how to find out whether some of them are missing in
    /// the value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub coverage: Option<Coverage>,
    /// Whether the value may remove replicas although the profile lacks `freshness`, or has neither `replicaCoverage` nor `coverage`.
    /// Old or incomplete data can then remove replicas that are needed. The checks that the profile has still apply. Default: false,
    /// so such a profile only adds replicas.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unchecked: bool,
    /// What an empty answer means: Failure, or Zero if the series disappears without load.
    #[serde(default)]
    pub empty_means: EmptyMeaning,
}

/// What the value of a metric means.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum MetricKind {
    /// The load of all replicas together.
    Total,
    /// The average load of a replica.
    PerReplicaAverage,
    /// The length of a queue.
    Backlog,
}

/// What an empty answer means.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum EmptyMeaning {
    /// The metric has failed.
    #[default]
    Failure,
    /// There is no load.
    Zero,
}

/// How old a value may be.
#[derive(Serialize, Deserialize, KubeSchema, Clone, Debug, PartialEq, Eq, Hash)]
#[serde(rename_all = "camelCase")]
pub struct Freshness {
    /// A query of the time of the metric's last sample, in seconds, such as `max(timestamp(http_requests_total{job="shop"}))`.
    /// Without `replicaCoverage`, use `min`, so that a single old series is noticed. The time of `up` stays fresh while scrapes fail.
    #[schemars(length(min = 1, max = 4096))]
    #[x_kube(
        validation = Rule::new("!self.replace('{{namespace}}', '').replace('{{name}}', '').contains('{{')")
            .message("the only placeholders are {{namespace}} and {{name}}")
    )]
    pub query: String,
    /// How old the last scrape may be, in seconds. Allow two scrape intervals, because samples can arrive late.
    #[schemars(range(min = 1, max = 3600))]
    pub max_age_seconds: u32,
}

/// Which part of the scrape targets must be in a value before it may remove replicas.
#[derive(Serialize, Deserialize, KubeSchema, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct Coverage {
    /// A query of that part, such as `avg(up{job="shop"})`. If half of the scrapes fail, a sum of rates halves.
    #[schemars(length(min = 1, max = 4096))]
    #[x_kube(
        validation = Rule::new("!self.replace('{{namespace}}', '').replace('{{name}}', '').contains('{{')")
            .message("the only placeholders are {{namespace}} and {{name}}")
    )]
    pub query: String,
    /// The least result of the query: 1 for all targets, 0.9 for 90 %. If the result is between this and 1, the load is divided by
    /// it before replicas are removed.
    #[schemars(range(min = 0, max = 1))]
    pub minimum: f64,
}

/// How many of the ready replicas must be in a value before it may remove replicas.
#[derive(Serialize, Deserialize, KubeSchema, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct ReplicaCoverage {
    /// A query of the number of pods that are in the value, such as
    /// `count(sum by (instance) (rate(http_requests_total{job="shop"}[4m])))`. Use the same series and range as for the load.
    #[schemars(length(min = 1, max = 4096))]
    #[x_kube(
        validation = Rule::new("!self.replace('{{namespace}}', '').replace('{{name}}', '').contains('{{')")
            .message("the only placeholders are {{namespace}} and {{name}}")
    )]
    pub query: String,
    /// The least fraction of the ready replicas that must be in the value. Below it, no replicas are removed. Otherwise each missing
    /// replica is assumed to have the average load of the others. Unless this is 1, a single replica out of three or more may always
    /// be missing.
    #[serde(default = "default_minimum_of_replicas")]
    #[schemars(range(min = 0, max = 1))]
    pub minimum: f64,
}

impl ReplicaCoverage {
    /// A coverage with this query and the default minimum.
    pub fn new(query: &str) -> Self {
        Self {
            query: query.to_owned(),
            minimum: default_minimum_of_replicas(),
        }
    }
}

fn default_minimum_of_replicas() -> f64 {
    0.8
}

impl MetricProfileSpec {
    /// A spec with the required fields and the defaults of all others.
    pub fn new(source: &str, query: &str, kind: MetricKind) -> Self {
        Self {
            source: source.to_owned(),
            query: query.to_owned(),
            kind,
            arrival_query: None,
            in_flight_query: None,
            clear_seconds: None,
            unit: None,
            allowed_namespaces: None,
            timeout_seconds: default_timeout(),
            max_queries_per_minute: None,
            max_range_seconds: None,
            freshness: None,
            stale_may_scale_up: false,
            replica_coverage: None,
            coverage: None,
            unchecked: false,
            empty_means: EmptyMeaning::default(),
        }
    }
}

fn default_timeout() -> u32 {
    10
}
