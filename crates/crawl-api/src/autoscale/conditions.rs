//! The condition types and reasons of an AutoScaler. Each cause has its own reason.
//!
//! A *floor* is a higher minimum of replicas for a recurring time. A MetricProfile's *freshness*
//! and *coverage* are queries that show whether its value is old or incomplete.
//!
//! The first group of constants are the condition types. Each says what holds while that condition is True.

/// The workload exists and may be scaled.
pub const TARGET_AVAILABLE: &str = "TargetAvailable";
/// All metrics have values.
pub const METRICS_AVAILABLE: &str = "MetricsAvailable";
/// The operator can write the replicas.
pub const ABLE_TO_SCALE: &str = "AbleToScale";
/// Present with `minReplicas: 0`. A metric would show new work even without replicas, so the last replica may be removed.
pub const ABLE_TO_SCALE_TO_ZERO: &str = "AbleToScaleToZero";
/// A limit keeps the replicas from what the metrics ask for. The reason names the limit.
pub const SCALING_LIMITED: &str = "ScalingLimited";
/// Metrics are missing or incomplete, so nothing shrinks.
pub const DEGRADED: &str = "Degraded";
/// `spec.paused` is set.
pub const PAUSED: &str = "Paused";
/// `spec.dryRun` is set.
pub const DRY_RUN: &str = "DryRun";
/// The workload stays outside of `minReplicas` and `maxReplicas`: until the metrics recover, or because of `pausedDirection`.
pub const OUT_OF_BOUNDS: &str = "OutOfBounds";
/// Each MetricProfile that can remove replicas has queries that notice stale and incomplete data, or has `unchecked`.
pub const METRICS_CHECKED: &str = "MetricsChecked";
/// All floors can be used. If this is False, the invalid floors are skipped.
pub const FLOORS_VALID: &str = "FloorsValid";
/// No crawler waits for a proxy of the pool. Otherwise the reason says why they do.
pub const LEASES_SERVED: &str = "LeasesServed";
/// The operator manages the workload, and at least one metric has a value.
pub const READY: &str = "Ready";

// Reasons of the condition TargetAvailable.

/// The workload exists.
pub const REASON_TARGET_FOUND: &str = "TargetFound";
/// The workload does not exist.
pub const REASON_TARGET_NOT_FOUND: &str = "TargetNotFound";
/// The operator may not scale workloads of this kind.
pub const REASON_KIND_NOT_ALLOWED: &str = "KindNotAllowed";
/// The kind has no scale subresource, or does not belong to a namespace.
pub const REASON_KIND_NOT_SCALABLE: &str = "KindNotScalable";
/// The API server answers with an error when the operator reads the workload.
pub const REASON_TARGET_UNREADABLE: &str = "TargetUnreadable";

// Reasons of the condition MetricsAvailable.

/// All metrics have values.
pub const REASON_SAMPLES_VALID: &str = "SamplesValid";
/// All metrics have values, but one value lacks the data of a few replicas. Their load is estimated from that of the others.
pub const REASON_SOME_REPLICAS_MISSING: &str = "SomeReplicasMissing";
/// Some metrics failed. The others may add replicas, not remove them.
pub const REASON_METRICS_PARTIALLY_UNAVAILABLE: &str = "MetricsPartiallyUnavailable";
/// No metric has a value.
pub const REASON_ALL_METRICS_FAILED: &str = "AllMetricsFailed";

// Reasons of the condition MetricsChecked.

/// All MetricProfiles have `freshness`, and `replicaCoverage` or `coverage`.
pub const REASON_FRESHNESS_AND_COVERAGE: &str = "FreshnessAndCoverage";
/// A MetricProfile lacks one of these queries, and may remove replicas because it has `unchecked`.
pub const REASON_CHECKS_WAIVED: &str = "ChecksWaived";
/// A MetricProfile cannot notice stale data, so no replicas are removed.
pub const REASON_NO_FRESHNESS_QUERY: &str = "NoFreshnessQuery";
/// A MetricProfile cannot notice that a part of the scrapes fails, so no replicas are removed.
pub const REASON_NO_COVERAGE_QUERY: &str = "NoCoverageQuery";
/// The stabilization window for scaling down is shorter than the range of a query, so a gap in the data can remove replicas.
pub const REASON_WINDOW_TOO_SHORT: &str = "WindowTooShort";

// Reasons of the condition FloorsValid.

/// All floors can be used.
pub const REASON_SCHEDULES_VALID: &str = "SchedulesValid";
/// The schedule or the time zone of a floor cannot be used.
pub const REASON_INVALID_FLOOR: &str = "InvalidFloor";

// Reasons of the condition LeasesServed.

/// No lease waits or was denied.
pub const REASON_NO_LEASE_WAITS: &str = "NoLeaseWaits";
/// The pool gets more proxies, and they are not ready yet.
pub const REASON_PROXIES_STARTING: &str = "ProxiesStarting";
/// The pool has to wait until the proxies that it is deleting have drained, and only then creates new ones.
pub const REASON_PROXIES_DRAINING: &str = "ProxiesDraining";
/// The proxies accept no leases, and new ones would not either.
pub const REASON_PROXIES_UNUSABLE: &str = "ProxiesUnusable";
/// Several proxies have the same exit IP.
pub const REASON_DUPLICATE_EXITS: &str = "DuplicateExits";
/// Exits are in cooldown for the sites of the leases.
pub const REASON_IN_COOLDOWN: &str = "InCooldown";
/// The leases accept only the exit of their session.
pub const REASON_NEED_OWN_EXIT: &str = "NeedOwnExit";
/// The leases fit no proxy of the pool.
pub const REASON_FIT_NO_PROXY: &str = "FitNoProxy";
/// The sites of the leases have reached a limit that more proxies do not raise.
pub const REASON_AT_SITE_LIMIT: &str = "AtSiteLimit";
/// The AutoScaler wants more replicas, but does not apply that number to the pool.
pub const REASON_NOT_SCALING: &str = "NotScaling";
/// The pool is as large as the demand and `tolerance` ask for.
pub const REASON_ENOUGH_PROXIES: &str = "EnoughProxies";

// Reasons of the condition AbleToScale.

/// The operator can write the replicas.
pub const REASON_READY_TO_SCALE: &str = "ReadyToScale";
/// The operator lacks a permission.
pub const REASON_FORBIDDEN: &str = "Forbidden";
/// Another AutoScaler scales the workload.
pub const REASON_BINDING_CONFLICT: &str = "BindingConflict";
/// A HorizontalPodAutoscaler scales the workload.
pub const REASON_CONFLICTING_AUTOSCALER: &str = "ConflictingAutoscaler";
/// Somebody else keeps changing the replicas.
pub const REASON_REPLICAS_CONTESTED: &str = "ReplicasContested";
/// The spec cannot be used.
pub const REASON_INVALID_SPEC: &str = "InvalidSpec";
/// The API server refuses the new replicas, for example because of a webhook, a policy or a quota.
pub const REASON_SCALE_REFUSED: &str = "ScaleRefused";
/// The request to change the replicas failed, or did not have the expected result.
pub const REASON_SCALE_FAILED: &str = "ScaleFailed";
/// The operator cannot create or delete the ScaleBinding that reserves the workload.
pub const REASON_BINDING_FAILED: &str = "BindingFailed";

// Reasons of the condition AbleToScaleToZero.

/// A metric shows work while the workload has no replicas.
pub const REASON_WAKES_ON_DEMAND: &str = "WakesOnDemand";
/// No metric would show work while the workload has no replicas.
pub const REASON_NO_BACKLOG_METRIC: &str = "NoBacklogMetric";

// Reasons of other conditions, and of events.

/// Of the condition Reconciling: the metrics have not been read yet.
pub const REASON_NOT_EVALUATED: &str = "NotEvaluated";

/// No limit changes what the metrics ask for.
pub const REASON_DESIRED_WITHIN_RANGE: &str = "DesiredWithinRange";
/// The workload has fewer pods or proxies than it should, because of a limit such as a quota.
pub const REASON_TARGET_CAPACITY: &str = "TargetCapacity";
/// Of the conditions Paused and DryRun: the spec asks for this mode.
pub const REASON_REQUESTED: &str = "Requested";
/// Of the conditions Paused and DryRun: the spec does not ask for this mode.
pub const REASON_NOT_REQUESTED: &str = "NotRequested";
/// Event: the operator has changed the replicas.
pub const REASON_SUCCESSFUL_RESCALE: &str = "SuccessfulRescale";
/// Event: the operator cannot write the status, and therefore changes no replicas.
pub const REASON_STATUS_NOT_WRITTEN: &str = "StatusNotWritten";
