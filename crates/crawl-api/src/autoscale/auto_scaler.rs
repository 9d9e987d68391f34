//! `AutoScaler`: makes the number of replicas of a workload follow metrics.
//!
//! Each metric recommends a number of replicas. The largest one then passes through *stages*, such
//! as the bounds and the step limits, whose results the status shows. The crate `scaling` makes
//! these decisions.
//!
//! A *floor* is a higher minimum of replicas that applies only at certain times. An *advisory* metric can add replicas, but
//! never remove them.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::behavior::ScalingBehavior;
use super::forecast::{ForecastResult, ScalingForecast};
use super::preset::ScalingPreset;
use super::{OBJECT_NAME, ScaleTargetRef};

/// The desired state of an autoscaler.
#[derive(CustomResource, KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[kube(
    group = "autoscale.example.com",
    version = "v1alpha1",
    kind = "AutoScaler",
    plural = "autoscalers",
    namespaced,
    status = "AutoScalerStatus",
    derive = "PartialEq",
    cel,
    doc = "The number of replicas of a workload follows metrics.",
    printcolumn(
        name = "Target",
        type_ = "string",
        json_path = ".spec.targetRef.name",
        description = "The workload"
    ),
    printcolumn(
        name = "Min",
        type_ = "integer",
        json_path = ".spec.minReplicas",
        description = "Lowest number of replicas"
    ),
    printcolumn(
        name = "Max",
        type_ = "integer",
        json_path = ".spec.maxReplicas",
        description = "Highest number of replicas"
    ),
    printcolumn(
        name = "Replicas",
        type_ = "integer",
        json_path = ".status.targetReplicas",
        description = "The replicas in the workload's spec"
    ),
    printcolumn(
        name = "Desired",
        type_ = "integer",
        json_path = ".status.desiredReplicas",
        description = "The replicas that the autoscaler wants"
    ),
    printcolumn(
        name = "Ready",
        type_ = "string",
        json_path = ".status.conditions[?(@.type==\"Ready\")].status",
        description = "Whether the workload can be scaled"
    ),
    printcolumn(
        name = "Age",
        type_ = "date",
        json_path = ".metadata.creationTimestamp",
        description = "Time since the object was created"
    ),
    printcolumn(
        name = "DryRun",
        type_ = "boolean",
        json_path = ".spec.dryRun",
        description = "Whether the workload stays as it is",
        priority = 1
    ),
    printcolumn(
        name = "Hold",
        type_ = "string",
        json_path = ".status.hold.reason",
        description = "What keeps the replicas from following the load",
        priority = 1
    ),
    printcolumn(
        name = "Need",
        type_ = "string",
        json_path = ".status.lastDecision.metrics[*].need.message",
        description = "Why the leases of a pool need its proxies",
        priority = 1
    )
)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("self.minReplicas <= self.maxReplicas")
        .message("minReplicas may not be above maxReplicas")
        .field_path(".minReplicas"),
    validation = Rule::new("self.minReplicas >= 1 || (self.targetRef.kind == 'ProxyPool' && self.metrics.all(m, m.type == 'LeaseDemand')) || self.metrics.exists(m, m.type == 'Prometheus' && !m.advisory)")
        .message("minReplicas must be at least 1: only a ProxyPool with metrics of the type LeaseDemand, or a workload with a MetricProfile of the kind Backlog, can be scaled to 0")
        .field_path(".minReplicas"),
    validation = Rule::new("!has(self.onFailure) || self.onFailure.floorReplicas <= self.maxReplicas")
        .message("onFailure.floorReplicas may not be above maxReplicas")
        .field_path(".onFailure.floorReplicas"),
    validation = Rule::new("!has(self.floors) || self.floors.all(f, f.minReplicas <= self.maxReplicas)")
        .message("minReplicas of a floor may not be above maxReplicas")
        .field_path(".floors"),
    validation = Rule::new("!has(self.boost) || self.boost.minReplicas <= self.maxReplicas")
        .message("boost.minReplicas may not be above maxReplicas")
        .field_path(".boost.minReplicas"),
    validation = Rule::new("!has(self.forecast) || self.pollIntervalSeconds <= 120")
        .message("a forecast needs a value every two minutes: set pollIntervalSeconds to 120 or less")
        .field_path(".pollIntervalSeconds"),
    validation = Rule::new("!has(self.preset) || self.pollIntervalSeconds <= 120")
        .message("the forecast of a preset needs a value every two minutes: set pollIntervalSeconds to 120 or less")
        .field_path(".pollIntervalSeconds"),
    validation = Rule::new("self.metrics.exists(m, !m.advisory)")
        .message("at least one metric must not be advisory: an advisory one can only add replicas")
        .field_path(".metrics")
)]
pub struct AutoScalerSpec {
    /// The workload, in the same namespace. It cannot be changed: create another AutoScaler.
    #[x_kube(
        validation = Rule::new("self == oldSelf")
            .message("targetRef cannot be changed: create another AutoScaler for another workload")
    )]
    pub target_ref: ScaleTargetRef,
    /// The lowest number of replicas. 0 needs a metric that shows work while no replica runs: a MetricProfile of the kind Backlog
    /// with `freshness` and `coverage`, or LeaseDemand for a ProxyPool.
    #[schemars(range(min = 0, max = 100_000))]
    pub min_replicas: u32,
    /// The highest number of replicas.
    #[schemars(range(min = 1, max = 100_000))]
    pub max_replicas: u32,
    /// How often the metrics are read, in seconds.
    #[serde(default = "default_poll_interval")]
    #[schemars(range(min = 5, max = 3600))]
    pub poll_interval_seconds: u32,
    /// Whether the replicas stay as they are. The workload remains reserved, so that no other AutoScaler takes it.
    #[serde(default)]
    pub paused: bool,
    /// Whether only the status shows what would be done. The workload is not reserved, so another autoscaler may scale it.
    #[serde(default)]
    pub dry_run: bool,
    /// The direction in which the replicas do not change: Up or Down.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub paused_direction: Option<ScaleDirection>,
    /// Whether a workload with 0 replicas is raised to `minReplicas`. Otherwise it counts as switched off by hand. With
    /// `minReplicas: 0`, a workload always comes back when there is work.
    #[serde(default)]
    pub wake_from_zero: bool,
    /// The recommended `behavior` and `forecast` for a MetricProfile of the kind Total. Fields that you write yourself win.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub preset: Option<ScalingPreset>,
    /// How the replicas follow the metrics.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub behavior: Option<ScalingBehavior>,
    /// Adds replicas for the load that is expected when they will be ready. Default: that of `preset`, or else none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub forecast: Option<ScalingForecast>,
    /// A higher minimum after a long failure of the metrics.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on_failure: Option<OnFailure>,
    /// Higher minimums for recurring times, such as working hours.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 10))]
    pub floors: Vec<ScheduledFloor>,
    /// A higher minimum until a given time, for a load that you expect. `kubectl px autoscaler boost` sets it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub boost: Option<Boost>,
    /// The metrics. The one that needs the most replicas counts.
    #[schemars(length(min = 1, max = 10))]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["name".into()]))]
    pub metrics: Vec<ScalingMetric>,
}

/// The direction in which the replicas do not change: Up or Down.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ScaleDirection {
    /// More replicas.
    Up,
    /// Fewer replicas.
    Down,
}

/// A higher minimum after a long failure of the metrics.
#[derive(Serialize, Deserialize, KubeSchema, Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[serde(rename_all = "camelCase")]
pub struct OnFailure {
    /// The lowest number of replicas after `afterSeconds`.
    #[schemars(range(min = 1, max = 100_000))]
    pub floor_replicas: u32,
    /// How long a metric must fail without interruption, in seconds.
    #[schemars(range(min = 0, max = 86_400))]
    pub after_seconds: u32,
}

/// A higher minimum for a recurring time.
#[derive(Serialize, Deserialize, KubeSchema, Clone, Debug, PartialEq, Eq, Hash)]
#[serde(rename_all = "camelCase")]
pub struct ScheduledFloor {
    /// The lowest number of replicas during this time.
    #[schemars(range(min = 1, max = 100_000))]
    pub min_replicas: u32,
    /// When the time begins, as in a crontab: minute, hour, day of month, month, day of week. "0 8 * * 1-5" is 8:00 on
    /// working days.
    #[schemars(length(max = 100), regex(pattern = r"^\S+( \S+){4}$"))]
    pub schedule: String,
    /// How long it lasts, in seconds.
    #[schemars(range(min = 60, max = 604_800))]
    pub duration_seconds: u32,
    /// The time zone of the schedule, such as "Europe/Berlin". Default: UTC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 64))]
    pub time_zone: Option<String>,
}

/// A higher minimum until a given time.
#[derive(Serialize, Deserialize, KubeSchema, Clone, Debug, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct Boost {
    /// The lowest number of replicas until then.
    #[schemars(range(min = 1, max = 100_000))]
    pub min_replicas: u32,
    /// When the higher minimum ends.
    // The operator cannot read later times, nor more than 9 digits after the seconds.
    #[schemars(extend("maxLength" = 30))]
    #[x_kube(
        validation = Rule::new("self < timestamp('3000-01-01T00:00:00Z')")
            .message("boost.until must be before the year 3000")
    )]
    pub until: Time,
}

/// A metric, and how the replicas follow it.
#[derive(Serialize, Deserialize, KubeSchema, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("(self.type == 'Prometheus') == has(self.metricProfileRef)")
        .message("metricProfileRef is required for the type Prometheus, and forbidden for others: it names the MetricProfile with the query")
        .field_path(".metricProfileRef"),
    validation = Rule::new("(self.type == 'LeaseDemand') == has(self.poolRef)")
        .message("poolRef is required for the type LeaseDemand, and forbidden for others: it names the ProxyPool whose leases count")
        .field_path(".poolRef"),
    validation = Rule::new("self.type == 'LeaseDemand' || !has(self.countCooldown)")
        .message("countCooldown is only for the type LeaseDemand")
        .reason(Reason::FieldValueForbidden)
        .field_path(".countCooldown"),
    validation = Rule::new("self.type == 'Prometheus' || !has(self.inFlightPerReplica)")
        .message("inFlightPerReplica is only for the type Prometheus, with a MetricProfile that has an inFlightQuery")
        .reason(Reason::FieldValueForbidden)
        .field_path(".inFlightPerReplica")
)]
pub struct ScalingMetric {
    /// A name that no other metric of the AutoScaler has.
    #[schemars(
        length(min = 1, max = 63),
        regex(pattern = "^[A-Za-z0-9]([-A-Za-z0-9_.]*[A-Za-z0-9])?$")
    )]
    pub name: String,
    /// Prometheus, or LeaseDemand (the leases that clients hold and wait for).
    #[serde(rename = "type")]
    pub type_: MetricType,
    /// The MetricProfile with the query.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253), regex(pattern = OBJECT_NAME))]
    pub metric_profile_ref: Option<String>,
    /// The ProxyPool whose leases count.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool_ref: Option<DemandPoolRef>,
    /// Whether leases count that are refused only because exits cool down. New proxies would be banned too. Default: false.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub count_cooldown: Option<bool>,
    /// The load that one replica can serve: a number above 0 such as 100, "500m" or "3G", with at most 8 characters.
    // The API server needs minutes to parse a quantity with a larger exponent. A rule cannot prevent that: its estimated
    // cost would be too high for Kubernetes 1.31.
    #[schemars(extend("maxLength" = 8))]
    #[x_kube(
        validation = Rule::new("type(self) == int ? self > 0 && self <= 2147483647 : isQuantity(self) && quantity(self).isGreaterThan(quantity('0'))")
            .message("targetPerReplica must be a number above 0, such as 100, \"500m\" or \"3G\", and not above 2147483647 without a unit")
    )]
    pub target_per_replica: IntOrString,
    /// How many items a replica works on at once, for a MetricProfile with an `inFlightQuery`. The workload does not shrink below
    /// the items in progress divided by this number. Default: 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 1_000_000))]
    pub in_flight_per_replica: Option<u32>,
    /// How old a value of Prometheus may be, in seconds. A smaller limit of the MetricProfile wins. If the profile has no
    /// `freshness`, only the time of the response is checked. Allow two scrape intervals, because samples can arrive late.
    #[serde(default = "default_max_age")]
    #[schemars(range(min = 1, max = 3600))]
    pub max_age_seconds: u32,
    /// Whether the metric can only add replicas. If it fails, the others decide, so its MetricProfile needs no checks.
    #[serde(default)]
    pub advisory: bool,
    /// How the replicas follow this metric. It overrides fields of `spec.behavior`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub behavior: Option<ScalingBehavior>,
}

/// Where a metric comes from.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum MetricType {
    /// A query of a `MetricProfile`.
    Prometheus,
    /// The leases of a `ProxyPool` that clients hold and wait for.
    LeaseDemand,
}

/// A `ProxyPool` in the same namespace.
#[derive(Serialize, Deserialize, KubeSchema, Clone, Debug, PartialEq, Eq, Hash)]
#[serde(rename_all = "camelCase")]
pub struct DemandPoolRef {
    /// The name of the pool.
    #[schemars(length(min = 1, max = 253), regex(pattern = OBJECT_NAME))]
    pub name: String,
}

impl AutoScalerSpec {
    /// A spec with the required fields and the defaults of all others.
    pub fn new(
        target_ref: ScaleTargetRef,
        min_replicas: u32,
        max_replicas: u32,
        metrics: Vec<ScalingMetric>,
    ) -> Self {
        Self {
            target_ref,
            min_replicas,
            max_replicas,
            poll_interval_seconds: default_poll_interval(),
            paused: false,
            dry_run: false,
            paused_direction: None,
            wake_from_zero: false,
            preset: None,
            behavior: None,
            forecast: None,
            on_failure: None,
            floors: Vec::new(),
            boost: None,
            metrics,
        }
    }

    /// The forecast that applies: the written one, or else that of the preset.
    pub fn effective_forecast(&self) -> Option<ScalingForecast> {
        self.forecast
            .or_else(|| self.preset.map(ScalingPreset::forecast))
    }
}

impl ScalingMetric {
    /// A metric with the defaults of all other fields. Its type also needs `metric_profile_ref` or `pool_ref`.
    pub fn new(name: &str, type_: MetricType, target_per_replica: IntOrString) -> Self {
        Self {
            name: name.to_owned(),
            type_,
            metric_profile_ref: None,
            pool_ref: None,
            count_cooldown: None,
            target_per_replica,
            in_flight_per_replica: None,
            max_age_seconds: default_max_age(),
            advisory: false,
            behavior: None,
        }
    }
}

impl ScheduledFloor {
    /// A floor without a time zone.
    pub fn new(min_replicas: u32, schedule: &str, duration_seconds: u32) -> Self {
        Self {
            min_replicas,
            schedule: schedule.to_owned(),
            duration_seconds,
            time_zone: None,
        }
    }
}

impl MetricResult {
    /// The result of a metric that has neither a value nor a failure yet.
    pub fn new(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            value: None,
            need: None,
            recommended_replicas: None,
            failure: None,
            forecast: None,
        }
    }
}

fn default_poll_interval() -> u32 {
    15
}
fn default_max_age() -> u32 {
    120
}

/// The observed state of an autoscaler. Each field is the result of its own stage.
#[derive(Serialize, Deserialize, KubeSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct AutoScalerStatus {
    /// The metadata.generation that this status describes. It is -1 until the operator has seen the object.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,
    /// The UID of the workload.
    #[serde(default, rename = "targetUID", skip_serializing_if = "Option::is_none")]
    pub target_uid: Option<String>,
    /// The replicas in the workload's spec.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target_replicas: Option<u32>,
    /// The ready replicas in the workload's status, if it reports them and the operator may read it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ready_replicas: Option<u32>,
    /// The replicas that the metrics ask for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recommended_replicas: Option<u32>,
    /// The replicas that the workload should have: `recommendedReplicas` after all limits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub desired_replicas: Option<u32>,
    /// The replicas that the operator has written last.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub applied_replicas: Option<u32>,
    /// When the operator has changed the replicas last.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_successful_scale_time: Option<Time>,
    /// What keeps the replicas from following the load.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hold: Option<ScalingHold>,
    /// How the desired replicas came about.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_decision: Option<LastDecision>,
    /// What the next leader of the operator continues from. Its format may change with any version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory: Option<String>,
    /// What the forecast has learned, for the next leader of the operator. Only the operator reads it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub forecast_history: Option<String>,
    /// TargetAvailable, MetricsAvailable, MetricsChecked, AbleToScale, AbleToScaleToZero, ScalingLimited, LeasesServed,
    /// FloorsValid, Degraded, Paused, DryRun, OutOfBounds and Ready.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["type".into()]))]
    pub conditions: Vec<Condition>,
}

/// What keeps the replicas from following the load.
#[derive(Serialize, Deserialize, KubeSchema, Clone, Debug, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct ScalingHold {
    /// The reason, as in the condition ScalingLimited or MetricsAvailable.
    pub reason: String,
    /// When it ends at the earliest, if that is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub until: Option<Time>,
}

/// How the desired replicas came about.
#[derive(Serialize, Deserialize, KubeSchema, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct LastDecision {
    /// Since when the metrics and stages have had these results.
    pub time: Time,
    /// What each metric said.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub metrics: Vec<MetricResult>,
    /// The result of each stage, in their order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub stages: Vec<StageResult>,
}

/// What a metric said.
#[derive(Serialize, Deserialize, KubeSchema, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct MetricResult {
    /// The name of the metric.
    pub name: String,
    /// The load of the whole workload. For the type LeaseDemand, it is the number of leases that `need` names.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<f64>,
    /// For the type LeaseDemand: the need that asks for the most proxies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub need: Option<PoolNeed>,
    /// The replicas that the load needs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recommended_replicas: Option<u32>,
    /// Why the metric has no value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
    /// What its forecast said, if the AutoScaler has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub forecast: Option<ForecastResult>,
}

/// The need that decides the size of a pool.
#[derive(Serialize, Deserialize, KubeSchema, Clone, Debug, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct PoolNeed {
    /// AllLeases, BusiestSite, Cooldowns or WaitingLease.
    pub reason: String,
    /// The need in words, with its number of leases.
    pub message: String,
}

/// The result of a stage.
#[derive(Serialize, Deserialize, KubeSchema, Clone, Debug, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct StageResult {
    /// The name of the stage.
    pub stage: String,
    /// The replicas after it.
    pub replicas: u32,
    /// Why the stage changed them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// The reason in words.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
}
