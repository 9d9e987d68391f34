//! The trait through which a simulation drives an autoscaler, and its implementations for this
//! crate's own algorithm, the *engine*.

use std::collections::BTreeMap;

use jiff::{SignedDuration, Timestamp};
use scaling::forecast::{Forecast, ForecastSettings, Forecaster};
use scaling::{Decision, Memory, Now, Policy, Reason, Sample, Target, evaluate};

/// Decides about the replicas of a simulated workload.
pub trait Autoscaler {
    /// Returns how many replicas there should be.
    fn decide(&mut self, now: SignedDuration, samples: &[Sample], replicas: u32) -> u32;
}

/// Calls the engine as the operator's controller does, and assumes that every change of the replicas succeeds.
///
/// Tests change the fields between decisions, to simulate restarts and steps of the clock.
#[derive(Clone, Debug)]
pub struct Engine {
    /// The settings.
    pub policy: Policy,
    /// What the engine remembers. A process that is killed loses it.
    pub memory: Memory,
    /// Identifies the process.
    pub clock_id: u64,
    /// The wall time at the start of the trace.
    pub started: Timestamp,
    /// The UID of the workload.
    pub target_uid: String,
    /// The last decision.
    pub decision: Option<Decision>,
    /// How many decisions there were.
    pub decisions: u32,
    /// How many decisions had each reason.
    pub reasons: BTreeMap<Reason, u32>,
}

impl Engine {
    /// An engine that remembers nothing.
    pub fn new(policy: Policy) -> Self {
        Self {
            policy,
            memory: Memory::default(),
            clock_id: 1,
            started: Timestamp::UNIX_EPOCH,
            target_uid: "simulated".to_owned(),
            decision: None,
            decisions: 0,
            reasons: BTreeMap::new(),
        }
    }

    /// Makes one decision with these forecasts, records it, and returns the replicas.
    pub(super) fn decide_with(
        &mut self,
        now: SignedDuration,
        samples: &[Sample],
        forecasts: &[Forecast],
        replicas: u32,
    ) -> u32 {
        let target = Target {
            uid: &self.target_uid,
            replicas,
        };
        let now = Now {
            monotonic: now,
            clock_id: self.clock_id,
            wall: self.started + now,
        };
        let decision = evaluate(
            &self.policy,
            target,
            samples,
            forecasts,
            &mut self.memory,
            &now,
        );
        self.decisions += 1;
        for reason in decision.reasons() {
            *self.reasons.entry(reason).or_default() += 1;
        }
        let desired = decision.desired;
        if desired != replicas {
            self.memory.record_write(&now, replicas, desired);
        }
        self.decision = Some(decision);
        desired
    }
}

impl Autoscaler for Engine {
    fn decide(&mut self, now: SignedDuration, samples: &[Sample], replicas: u32) -> u32 {
        self.decide_with(now, samples, &[], replicas)
    }
}

/// The engine, with a forecast for each metric if it has settings for them. It starts without a history.
#[derive(Clone, Debug)]
pub struct ForecastingEngine {
    /// Makes the decisions.
    pub engine: Engine,
    /// How it looks ahead.
    pub forecast: Option<ForecastSettings>,
    forecasters: Vec<Forecaster>,
    forecasts: Vec<Forecast>,
}

impl ForecastingEngine {
    /// An engine that remembers nothing.
    pub fn new(policy: Policy, forecast: Option<ForecastSettings>) -> Self {
        Self {
            forecasters: vec![Forecaster::default(); policy.metrics.len()],
            forecasts: Vec::new(),
            engine: Engine::new(policy),
            forecast,
        }
    }
}

impl Autoscaler for ForecastingEngine {
    fn decide(&mut self, now: SignedDuration, samples: &[Sample], replicas: u32) -> u32 {
        self.forecasts.clear();
        if let Some(settings) = &self.forecast {
            let wall = self.engine.started + now;
            for (forecaster, sample) in self.forecasters.iter_mut().zip(samples) {
                self.forecasts
                    .push(forecaster.observe(settings, *sample, wall));
            }
        }
        self.engine
            .decide_with(now, samples, &self.forecasts, replicas)
    }
}
