//! The algorithm of the HorizontalPodAutoscaler (HPA), with which a replay compares our own.
//!
//! It follows <https://kubernetes.io/docs/concepts/workloads/autoscaling/horizontal-pod-autoscale/> for external metrics
//! with `averageValue`. Without `behavior`, the replicas are at most doubled per decision (or raised to 4), and they
//! shrink to the largest recommendation of the last five minutes. While a metric fails, the others can only add replicas.

use std::collections::VecDeque;

use jiff::SignedDuration;
use scaling::stages::to_replicas;
use scaling::{Policy, Sample};

use super::autoscaler::Autoscaler;
use super::hpa_behavior::{HpaBehavior, ScaleEvents};

/// The settings of an HPA, and the flags of kube-controller-manager that matter.
#[derive(Clone, Debug, PartialEq)]
pub struct HpaSettings {
    /// `minReplicas`.
    pub min_replicas: u32,
    /// `maxReplicas`.
    pub max_replicas: u32,
    /// The `averageValue` of each metric.
    pub targets: Vec<f64>,
    /// `--horizontal-pod-autoscaler-tolerance`.
    pub tolerance: f64,
    /// `--horizontal-pod-autoscaler-downscale-stabilization`.
    pub downscale_stabilization: SignedDuration,
}

impl HpaSettings {
    /// Kubernetes' defaults, with the bounds and targets of a policy. Targets are multiplied by `target_factor`, so a factor
    /// below 1 gives spare replicas.
    pub fn of(policy: &Policy, target_factor: f64) -> Self {
        let targets = policy
            .metrics
            .iter()
            .map(|metric| metric.target_per_replica * target_factor);
        Self {
            min_replicas: policy.min_replicas,
            max_replicas: policy.max_replicas,
            targets: targets.collect(),
            tolerance: 0.1,
            downscale_stabilization: SignedDuration::from_mins(5),
        }
    }
}

/// A HorizontalPodAutoscaler.
#[derive(Clone, Debug)]
pub struct Hpa {
    settings: HpaSettings,
    behavior: Option<HpaBehavior>,
    /// The highest recommendation within the window for scaling down.
    highest: Extreme,
    /// The lowest recommendation within the window for scaling up.
    lowest: Extreme,
    events: ScaleEvents,
    has_started: bool,
}

/// Finds the highest, or the lowest, recommendation of a sliding window.
#[derive(Clone, Debug, Default)]
struct Extreme {
    /// The recommendations that may still become the extreme, with their times. The first one is
    /// the extreme now.
    candidates: VecDeque<(SignedDuration, u32)>,
}

impl Extreme {
    /// Records a recommendation, and returns the extreme. `choose` is `u32::max` or `u32::min`.
    fn record(
        &mut self,
        now: SignedDuration,
        window: SignedDuration,
        value: u32,
        choose: impl Fn(u32, u32) -> u32,
    ) -> u32 {
        let candidates = &mut self.candidates;
        while candidates
            .front()
            .is_some_and(|(time, _)| now - *time > window)
        {
            candidates.pop_front();
        }
        // An earlier recommendation that is no more extreme than the new one can never be the extreme again.
        while let Some((_, earlier)) = candidates.back()
            && choose(*earlier, value) == value
        {
            candidates.pop_back();
        }
        candidates.push_back((now, value));
        candidates.front().map_or(value, |(_, extreme)| *extreme)
    }
}

impl Hpa {
    /// An HPA without `behavior` that was just created.
    pub fn new(settings: HpaSettings) -> Self {
        Self {
            settings,
            behavior: None,
            highest: Extreme::default(),
            lowest: Extreme::default(),
            events: ScaleEvents::default(),
            has_started: false,
        }
    }

    /// An HPA whose `behavior` replaces the tolerance and the window of the settings.
    pub fn with_behavior(settings: HpaSettings, behavior: HpaBehavior) -> Self {
        Self {
            behavior: Some(behavior),
            ..Self::new(settings)
        }
    }

    /// Its bounds and targets.
    pub fn settings(&self) -> &HpaSettings {
        &self.settings
    }

    /// Its `spec.behavior`.
    pub fn behavior(&self) -> Option<&HpaBehavior> {
        self.behavior.as_ref()
    }

    /// The replicas that the busiest metric needs. If a metric has failed, it returns `None` in
    /// place of a decrease.
    fn recommend(&self, samples: &[Sample], replicas: u32) -> Option<u32> {
        let mut largest = None;
        let mut has_failure = false;
        for (sample, target) in samples.iter().zip(&self.settings.targets) {
            match sample {
                Ok(reading) => {
                    let needed = self.recommend_one(reading.load, *target, replicas);
                    largest = largest.max(Some(needed));
                },
                Err(_) => has_failure = true,
            }
        }
        largest.filter(|largest| !has_failure || *largest >= replicas)
    }

    fn recommend_one(&self, load: f64, target: f64, replicas: u32) -> u32 {
        let ratio = load / (target * f64::from(replicas));
        let (down, up) = match &self.behavior {
            Some(behavior) => (behavior.scale_down.tolerance, behavior.scale_up.tolerance),
            None => (self.settings.tolerance, self.settings.tolerance),
        };
        if ratio >= 1.0 - down && ratio <= 1.0 + up {
            return replicas;
        }
        to_replicas((load / target).ceil())
    }

    /// Records a recommendation, and returns the replicas that the windows allow.
    fn stabilize(&mut self, now: SignedDuration, recommended: u32, replicas: u32) -> u32 {
        let Some(behavior) = &self.behavior else {
            let window = self.settings.downscale_stabilization;
            return self.highest.record(now, window, recommended, u32::max);
        };
        // With `behavior`, a recommendation that is exactly as old as the window no longer counts.
        let instant = SignedDuration::from_nanos(1);
        let up = behavior.scale_up.window() - instant;
        let down = behavior.scale_down.window() - instant;
        let lowest = self.lowest.record(now, up, recommended, u32::min);
        let highest = self.highest.record(now, down, recommended, u32::max);
        replicas.max(lowest).min(highest)
    }

    /// Makes one decision. A workload that is switched off stays so, and one outside the bounds returns to them at once.
    fn desired(&mut self, now: SignedDuration, samples: &[Sample], replicas: u32) -> u32 {
        let HpaSettings {
            min_replicas,
            max_replicas,
            ..
        } = self.settings;
        if replicas == 0 && min_replicas > 0 {
            return 0;
        }
        if replicas > max_replicas {
            return max_replicas;
        }
        if replicas < min_replicas {
            return min_replicas;
        }
        let Some(recommended) = self.recommend(samples, replicas) else {
            return replicas;
        };
        let stabilized = self.stabilize(now, recommended, replicas);
        let limited = match &self.behavior {
            Some(behavior) => self.events.limit(behavior, now, replicas, stabilized),
            None => stabilized.min(replicas.saturating_mul(2).max(4)),
        };
        limited.min(max_replicas).max(min_replicas)
    }
}

impl Autoscaler for Hpa {
    fn decide(&mut self, now: SignedDuration, samples: &[Sample], replicas: u32) -> u32 {
        if !self.has_started {
            // As in Kubernetes, the windows begin with the present replicas.
            self.has_started = true;
            self.stabilize(now, replicas, replicas);
        }
        let desired = self.desired(now, samples, replicas);
        if let Some(behavior) = &self.behavior
            && desired != replicas
        {
            self.events.record(behavior, now, replicas, desired);
        }
        desired
    }
}

#[cfg(test)]
mod tests {
    use scaling::{Measurement, MetricFailure};

    use super::*;

    fn hpa(min_replicas: u32, max_replicas: u32) -> Hpa {
        Hpa::new(HpaSettings {
            min_replicas,
            max_replicas,
            targets: vec![100.0, 10.0],
            tolerance: 0.1,
            downscale_stabilization: SignedDuration::from_mins(5),
        })
    }

    fn valid(load: f64) -> Sample {
        Measurement::Total(load).reading()
    }

    /// The examples are those of the Kubernetes documentation, with the limits of the controller.
    #[test]
    fn one_decision_follows_the_documented_algorithm() {
        let failed = Err(MetricFailure::TimedOut);
        for (case, replicas, samples, result) in [
            ("twice the target doubles", 5, vec![valid(1000.0)], 10),
            ("within 10 % nothing changes", 10, vec![valid(1100.0)], 10),
            ("above 10 % it changes", 10, vec![valid(1101.0)], 12),
            ("at most doubled", 10, vec![valid(9000.0)], 20),
            ("a small workload may have 4", 1, vec![valid(9000.0)], 4),
            ("never above the maximum", 40, vec![valid(9000.0)], 50),
            ("above the maximum", 60, vec![valid(9000.0)], 50),
            ("below the minimum", 1, vec![valid(0.0)], 4),
            ("switched off", 0, vec![valid(900.0)], 0),
            ("the largest metric", 5, vec![valid(600.0), valid(80.0)], 8),
            ("all failed", 10, vec![failed, failed], 10),
            ("one failed, one up", 10, vec![failed, valid(150.0)], 15),
            ("one failed, one down", 10, vec![failed, valid(50.0)], 10),
        ] {
            let min = if case == "below the minimum" { 4 } else { 1 };
            let desired = hpa(min, 50).decide(SignedDuration::ZERO, &samples, replicas);
            assert_eq!(desired, result, "{case}");
        }
    }

    #[test]
    fn it_shrinks_to_the_largest_recommendation_of_five_minutes() {
        let mut hpa = hpa(1, 50);
        let mut replicas = 10;
        for (second, load, result) in [
            (0, 1000.0, 10),
            (15, 400.0, 10),
            (100, 600.0, 10),
            (300, 200.0, 10),
            (315, 200.0, 6),
            (400, 200.0, 6),
            (415, 200.0, 2),
        ] {
            let now = SignedDuration::from_secs(second);
            replicas = hpa.decide(now, &[valid(load)], replicas);
            assert_eq!(replicas, result, "after {second} s");
        }
    }
}
