//! The field `behavior` of a HorizontalPodAutoscaler, and how kube-controller-manager applies it
//! (`pkg/controller/podautoscaler/horizontal.go` of Kubernetes 1.36).

use jiff::SignedDuration;
use scaling::stages::to_replicas;
use scaling::{Amount, Behavior, Direction, DirectionBehavior};
use serde::Serialize;

/// The longest `periodSeconds` that the API server accepts.
const LONGEST_PERIOD: u32 = 1800;

/// `spec.behavior`. It is serialized as Kubernetes reads it.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct HpaBehavior {
    /// For more replicas.
    pub scale_up: HpaRules,
    /// For fewer replicas.
    pub scale_down: HpaRules,
}

/// The limits for one direction.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct HpaRules {
    /// A fraction. Needs Kubernetes 1.35, or 1.33 with the feature gate `HPAConfigurableTolerance`.
    pub tolerance: f64,
    /// How long the recommendations must agree before the replicas change.
    pub stabilization_window_seconds: u32,
    /// Which of the policies counts.
    pub select_policy: HpaSelectPolicy,
    /// At least one.
    pub policies: Vec<HpaPolicy>,
}

/// Which of several policies counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub enum HpaSelectPolicy {
    /// The one that allows the largest change.
    Max,
    /// The one that allows the smallest change.
    Min,
    /// The replicas do not change in this direction.
    Disabled,
}

/// The largest change within a period.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct HpaPolicy {
    /// The unit of `value`.
    #[serde(rename = "type")]
    pub kind: HpaPolicyKind,
    /// The size of the change.
    pub value: u32,
    /// The length of the period.
    pub period_seconds: u32,
}

/// The unit of a policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub enum HpaPolicyKind {
    /// A number of replicas.
    Pods,
    /// A percentage of the replicas at the start of the period.
    Percent,
}

impl HpaBehavior {
    /// The tolerances, windows and steps of an AutoScaler. An HPA cannot have a limit per window besides these steps,
    /// and has a lower target in place of headroom.
    pub fn like(behavior: &Behavior, poll_interval: SignedDuration) -> Self {
        let down_period = behavior.scale_down_min_interval.max(poll_interval);
        Self {
            scale_up: HpaRules::like(&behavior.up, poll_interval),
            scale_down: HpaRules::like(&behavior.down, down_period),
        }
    }
}

impl HpaRules {
    fn like(behavior: &DirectionBehavior, period: SignedDuration) -> Self {
        let seconds = |time: SignedDuration| u32::try_from(time.as_secs()).unwrap_or(u32::MAX);
        let Amount { replicas, percent } = behavior.max_step;
        let steps = [
            (HpaPolicyKind::Pods, replicas),
            (HpaPolicyKind::Percent, percent),
        ];
        let policies = steps
            .into_iter()
            .filter(|(_, value)| *value > 0)
            .map(|(kind, value)| HpaPolicy {
                kind,
                value,
                period_seconds: seconds(period).min(LONGEST_PERIOD),
            });
        Self {
            tolerance: behavior.tolerance,
            stabilization_window_seconds: seconds(behavior.stabilization),
            select_policy: HpaSelectPolicy::Max,
            policies: policies.collect(),
        }
    }

    pub(super) fn window(&self) -> SignedDuration {
        SignedDuration::from_secs(self.stabilization_window_seconds.into())
    }
}

impl HpaPolicy {
    fn period(&self) -> SignedDuration {
        SignedDuration::from_secs(self.period_seconds.into())
    }

    /// The most replicas that it allows at the end of a period that began with `start`.
    fn highest_after(&self, start: f64) -> f64 {
        let value = f64::from(self.value);
        match self.kind {
            HpaPolicyKind::Pods => start + value,
            HpaPolicyKind::Percent => (start * (1.0 + value / 100.0)).ceil(),
        }
    }

    /// The fewest replicas that it allows at the end of a period that began with `start`.
    fn lowest_after(&self, start: f64) -> f64 {
        let value = f64::from(self.value);
        match self.kind {
            HpaPolicyKind::Pods => start - value,
            HpaPolicyKind::Percent => (start * (1.0 - value / 100.0)).trunc(),
        }
    }
}

/// The recent changes of the replicas: when, and by how many.
#[derive(Clone, Debug, Default)]
pub(super) struct ScaleEvents {
    added: Vec<(SignedDuration, u32)>,
    removed: Vec<(SignedDuration, u32)>,
}

impl ScaleEvents {
    /// Records a change of the replicas. As in Kubernetes, it replaces one that is too old for the
    /// policies of its direction, even if those of the other direction would still count it.
    pub(super) fn record(
        &mut self,
        behavior: &HpaBehavior,
        now: SignedDuration,
        from: u32,
        to: u32,
    ) {
        let (events, rules) = if to > from {
            (&mut self.added, &behavior.scale_up)
        } else {
            (&mut self.removed, &behavior.scale_down)
        };
        let longest = rules.policies.iter().map(HpaPolicy::period).max();
        let event = (now, from.abs_diff(to));
        match events
            .iter_mut()
            .rfind(|(at, _)| Some(now - *at) >= longest)
        {
            Some(outdated) => *outdated = event,
            None => events.push(event),
        }
    }

    /// The replicas that there were a `period` ago.
    fn replicas_before(&self, period: SignedDuration, now: SignedDuration, current: u32) -> f64 {
        let within_period = |events: &[(SignedDuration, u32)]| -> f64 {
            events
                .iter()
                .filter(|(at, _)| now - *at < period)
                .map(|(_, change)| f64::from(*change))
                .sum()
        };
        f64::from(current) - within_period(&self.added) + within_period(&self.removed)
    }

    /// Goes from `current` towards `desired`, as far as the policies allow.
    pub(super) fn limit(
        &self,
        behavior: &HpaBehavior,
        now: SignedDuration,
        current: u32,
        desired: u32,
    ) -> u32 {
        let (rules, direction) = match desired.cmp(&current) {
            std::cmp::Ordering::Equal => return current,
            std::cmp::Ordering::Greater => (&behavior.scale_up, Direction::Up),
            std::cmp::Ordering::Less => (&behavior.scale_down, Direction::Down),
        };
        // The number of replicas that each policy still allows to add or remove.
        let changes = rules.policies.iter().map(|policy| {
            let start = self.replicas_before(policy.period(), now, current);
            to_replicas(match direction {
                Direction::Up => policy.highest_after(start) - f64::from(current),
                Direction::Down => f64::from(current) - policy.lowest_after(start),
            })
        });
        let selected = match rules.select_policy {
            HpaSelectPolicy::Max => changes.max(),
            HpaSelectPolicy::Min => changes.min(),
            HpaSelectPolicy::Disabled => None,
        };
        let allowed = selected.unwrap_or(0);
        desired.clamp(
            current.saturating_sub(allowed),
            current.saturating_add(allowed),
        )
    }
}

#[cfg(test)]
mod tests {
    use scaling::Measurement;

    use super::*;
    use crate::simulation::tests::policy;
    use crate::simulation::{Autoscaler, Hpa, HpaSettings};

    fn behavior() -> HpaBehavior {
        HpaBehavior::like(&Behavior::default(), SignedDuration::from_secs(15))
    }

    /// The replicas after a decision every 15 s, with a target of 100.
    fn counts(behavior: HpaBehavior, mut replicas: u32, loads: &[u32]) -> Vec<u32> {
        let mut settings = HpaSettings::of(&policy(), 1.0);
        settings.max_replicas = 100;
        let mut hpa = Hpa::with_behavior(settings, behavior);
        let mut counts = Vec::new();
        for (poll, load) in (0_i64..).zip(loads) {
            let sample = Measurement::Total(f64::from(*load)).reading();
            replicas = hpa.decide(SignedDuration::from_secs(poll * 15), &[sample], replicas);
            counts.push(replicas);
        }
        counts
    }

    /// The example of the Kubernetes documentation: 4 pods or 10 % per minute, from 80 replicas.
    #[test]
    fn policies_limit_the_change_of_a_period() {
        let mut behavior = behavior();
        behavior.scale_down.stabilization_window_seconds = 0;
        // The first policy counts pods. The second one already has 10 %, and both have a period of a minute.
        behavior.scale_down.policies[0].value = 4;
        for (select_policy, expected) in [
            (HpaSelectPolicy::Max, [72, 72, 72, 72, 64]),
            (HpaSelectPolicy::Min, [76, 76, 76, 76, 72]),
            (HpaSelectPolicy::Disabled, [80; 5]),
        ] {
            behavior.scale_down.select_policy = select_policy;
            assert_eq!(counts(behavior.clone(), 80, &[1000; 5]), expected);
        }
    }

    #[test]
    fn it_grows_by_four_pods_or_doubles() {
        assert_eq!(counts(behavior(), 2, &[3000; 4]), [6, 12, 24, 30]);
    }

    #[test]
    fn each_direction_has_its_tolerance_and_its_window() {
        let mut behavior = behavior();
        behavior.scale_up.tolerance = 0.02;
        behavior.scale_up.stabilization_window_seconds = 20;
        behavior.scale_down.tolerance = 0.25;
        behavior.scale_down.stabilization_window_seconds = 40;
        // 1010 is within the tolerance. An increase goes to the lowest recommendation of the last two decisions.
        let up = counts(behavior.clone(), 10, &[1010, 1010, 1030, 1200, 1200]);
        assert_eq!(up, [10, 10, 10, 11, 12]);
        // 800 is within the tolerance. A decrease needs three decisions in a row, and its step is one replica.
        let down = counts(behavior, 10, &[800, 800, 800, 800, 700, 700, 700]);
        assert_eq!(down, [10, 10, 10, 10, 10, 10, 9]);
    }
}
