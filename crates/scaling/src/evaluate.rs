//! Makes one scaling decision. Each metric recommends a number of replicas, and the largest one
//! then passes through the [`stages`] in a fixed order, which apply the windows, floors, bounds and
//! steps of the policy.

use crate::decision::{Decision, MetricDecision, Reason, Stage, StageResult};
use crate::forecast::Forecast;
use crate::memory::{Memory, Now};
use crate::policy::Policy;
use crate::sample::{MetricFailure, Reading, Sample};
use crate::stages;

/// The workload that is scaled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Target<'a> {
    /// Its UID, which shows when the workload was replaced by another object of the same name.
    pub uid: &'a str,
    /// The replicas in its spec.
    pub replicas: u32,
}

/// Decides how many replicas the target should have. `samples` has one entry for each metric of the policy. So has
/// `forecasts`, which adds replicas for the load that is expected, unless it is empty.
///
/// The caller changes the target, and then calls [`Memory::record_write`]. Evaluating again at the same time gives the
/// same result, also after the write.
pub fn evaluate(
    policy: &Policy,
    target: Target<'_>,
    samples: &[Sample],
    forecasts: &[Forecast],
    memory: &mut Memory,
    now: &Now,
) -> Decision {
    let current = target.replicas;
    memory.prepare(policy, target.uid, now);
    // A target without replicas was switched off by hand, unless this autoscaler has removed the last ones itself.
    let is_switched_off = current == 0 && !memory.ended_at_zero();
    if is_switched_off && policy.min_replicas > 0 && !policy.wake_from_zero {
        return switched_off(memory);
    }

    // The samples are recorded before any stage runs, because the windows of the stages must include this evaluation.
    let for_forecasts = stages::recommend_ahead(policy, samples, forecasts, current);
    let metrics = recommend_and_record(policy, samples, &for_forecasts, current, memory, now);
    let failed = metrics
        .iter()
        .any(|metric| !metric.advisory && metric.sample.is_err());
    let failing_for = memory.record_failure(failed, now);

    // The first stages combine the metrics and their forecasts into one number.
    let largest = stages::choose_largest(&metrics, current);
    let forecast = stages::raise_to_forecast(largest.replicas, &for_forecasts);
    let wanted = stages::with_forecasts(&metrics, &for_forecasts);
    let stabilized = stages::stabilize_increase(forecast.replicas, current, &wanted, memory);
    let after_failures = stages::limit_to_valid_metrics(stabilized.replicas, &metrics, current);
    // That stage gives a reason whenever a metric is missing or incomplete, even if it leaves the number as it is.
    let degraded = after_failures.reason.is_some();

    // Floors come after the window for scaling up, so they do not wait for it, and before the bounds, which limit them too.
    let floored = stages::raise_to_floor(after_failures.replicas, policy, failing_for);
    let bounded = stages::limit_to_bounds(floored.replicas, policy, current, degraded);
    let checked = stages::keep_while_unchecked(bounded.replicas, policy, current);

    // These stages slow the change down, which may leave the replicas outside of the bounds.
    let after_window =
        stages::stabilize_decrease(checked.replicas, policy, current, &metrics, memory, now);
    let after_interval =
        stages::limit_decrease_interval(after_window.replicas, policy, current, memory, now);
    let stepped = stages::limit_step(
        after_interval.replicas,
        policy,
        current,
        &metrics,
        memory,
        now,
    );

    // So the bounds are applied once more. A paused direction comes after that, because it holds even against the bounds.
    let enforced = stages::enforce_bounds(stepped.replicas, policy, bounded.replicas);
    let after_pause = stages::keep_paused_direction(enforced.replicas, policy, current);
    let capped = stages::never_raise_above_maximum(after_pause.replicas, policy, current);

    // The decision lists the results in the order in which the stages have run.
    let mut results = Vec::with_capacity(13);
    results.push((Stage::Largest, largest));
    if !forecasts.is_empty() {
        results.push((Stage::Forecast, forecast));
    }
    results.extend([
        (Stage::ScaleUpStabilization, stabilized),
        (Stage::Failures, after_failures),
        (Stage::Floors, floored),
        (Stage::Bounds, bounded),
    ]);
    if policy.has_unchecked_metric {
        results.push((Stage::Checks, checked));
    }
    results.extend([
        (Stage::Stabilization, after_window),
        (Stage::DecreaseInterval, after_interval),
        (Stage::Steps, stepped),
        (Stage::EnforceBounds, enforced),
        (Stage::PausedDirection, after_pause),
        (Stage::Maximum, capped),
    ]);
    Decision {
        metrics,
        stages: results,
        recommended: largest.replicas,
        desired: capped.replicas,
        degraded,
    }
}

/// Returns the replicas that each metric recommends, and records them for the stabilization windows
/// of later evaluations. If the metric's forecast needs more (`for_forecasts`), that number is
/// recorded instead.
fn recommend_and_record(
    policy: &Policy,
    samples: &[Sample],
    for_forecasts: &[u32],
    current: u32,
    memory: &mut Memory,
    now: &Now,
) -> Vec<MetricDecision> {
    let now = now.monotonic;
    let mut decisions = Vec::with_capacity(policy.metrics.len());
    for (index, (metric, observed)) in policy.metrics.iter().zip(memory.metrics_mut()).enumerate() {
        let sample = samples
            .get(index)
            .copied()
            .unwrap_or(Err(MetricFailure::Unavailable));
        let recommended = if let Ok(Reading { load, may_decrease }) = sample {
            let recommended = stages::recommend(metric, load, current);
            observed.begin(current, metric, now);
            if may_decrease {
                let for_forecast = for_forecasts.get(index).copied().unwrap_or(0);
                observed.record(recommended.max(for_forecast), metric, policy, now);
            } else {
                observed.record_incomplete(recommended, current, metric, now);
            }
            Some(recommended)
        } else {
            observed.record_missing(metric, now);
            None
        };
        // Once the metric has its checks, a decrease waits for a full window of checked values.
        if policy.has_unchecked_metric {
            observed.restart_observation();
        }
        decisions.push(MetricDecision {
            sample,
            recommended,
            advisory: metric.advisory,
        });
    }
    decisions
}

/// The decision for a target that somebody has set to 0 replicas. Its load is not typical, so
/// the recommendations are forgotten.
fn switched_off(memory: &mut Memory) -> Decision {
    memory.forget_observations();
    let result = StageResult::changed(0, Reason::SwitchedOff);
    Decision {
        metrics: Vec::new(),
        stages: vec![(Stage::SwitchedOff, result)],
        recommended: 0,
        desired: 0,
        degraded: false,
    }
}
