//! Runs an autoscaler on recorded load, and adds up the cost and the missing capacity. New replicas
//! cost at once, but serve only after they have become ready.

use std::collections::VecDeque;

use jiff::SignedDuration;
use scaling::{Direction, Policy, Sample};

use super::autoscaler::Autoscaler;
use super::score::Score;
use super::trace::{Cursor, Trace};

/// How the simulated replicas behave.
#[derive(Clone, Debug, PartialEq)]
pub struct Workload {
    /// The load that one replica can serve, for each metric.
    pub capacities: Vec<f64>,
    /// How long a new replica needs until it is ready.
    pub ready_after: SignedDuration,
    /// The time between two decisions.
    pub poll_interval: SignedDuration,
    /// The fewest and the most replicas with which a simulation may start. Within them, it starts with what the first load needs.
    pub bounds: (u32, u32),
}

impl Workload {
    /// A workload whose replicas can serve what the policy says.
    pub fn of(policy: &Policy, ready_after: SignedDuration) -> Self {
        Self {
            capacities: policy
                .metrics
                .iter()
                .map(|metric| metric.target_per_replica)
                .collect(),
            ready_after,
            poll_interval: policy.poll_interval,
            bounds: (policy.min_replicas, policy.max_replicas),
        }
    }
}

/// A replay that is under way. [`Simulation::step`] runs it until the next decision.
#[derive(Debug)]
pub struct Simulation<'a, A> {
    /// Decides about the replicas.
    pub autoscaler: A,
    /// The sums so far.
    pub score: Score,
    workload: &'a Workload,
    /// The true load of each metric, by which the score is computed.
    metrics: Vec<Cursor<'a>>,
    /// The values of each metric as the autoscaler sees them, which may be delayed.
    answers: Vec<Cursor<'a>>,
    /// The values of `answers` at the present decision. The vector is reused.
    samples: Vec<Sample>,
    now: SignedDuration,
    end: SignedDuration,
    /// The replicas that the autoscaler wants. Between steps, they are `ready` plus those in `starting`.
    replicas: u32,
    ready: u32,
    /// When replicas become ready, and how many. The earliest come first.
    starting: VecDeque<(SignedDuration, u32)>,
    last_direction: Option<Direction>,
}

/// The time from a decision to the next one.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Interval {
    /// When the decision was made.
    pub start: SignedDuration,
    /// The replicas that the load needed, as a fraction.
    pub needed: f64,
    /// The replicas that the autoscaler wanted.
    pub replicas: u32,
    /// The replicas that were ready at the start.
    pub ready: u32,
}

impl<'a, A: Autoscaler> Simulation<'a, A> {
    /// Starts with the replicas that the first load needs, all of them ready. The autoscaler sees the load at once;
    /// [`Scenario`](super::Scenario) delays it.
    pub fn new(autoscaler: A, trace: &'a Trace, workload: &'a Workload) -> Self {
        Self::with_answers(autoscaler, trace, trace, workload)
    }

    /// Starts a simulation in which the true load is `trace`, and the autoscaler sees `answers`.
    pub(super) fn with_answers(
        autoscaler: A,
        trace: &'a Trace,
        answers: &'a Trace,
        workload: &'a Workload,
    ) -> Self {
        let cursors = |trace: &'a Trace| trace.metrics.iter().map(|m| Cursor::new(m)).collect();
        let mut simulation = Self {
            autoscaler,
            score: Score::default(),
            workload,
            metrics: cursors(trace),
            answers: cursors(answers),
            samples: Vec::new(),
            now: SignedDuration::ZERO,
            end: trace.end(),
            replicas: 0,
            ready: 0,
            starting: VecDeque::new(),
            last_direction: None,
        };
        let (least, most) = workload.bounds;
        // A new cursor already has the first valid load of its metric.
        let needed = simulation.needed();
        let start = (least..most).find(|replicas| f64::from(*replicas) >= needed);
        simulation.replicas = start.unwrap_or(most);
        simulation.ready = simulation.replicas;
        simulation
    }

    /// Runs to the end and returns the sums.
    pub fn run(mut self) -> Score {
        while self.step().is_some() {}
        self.score
    }

    /// Runs until the first decision at or after `time`, and takes the sums so far. They then begin at 0 again.
    pub(super) fn take_score_at(&mut self, time: SignedDuration) -> Score {
        while self.now < time {
            if self.step().is_none() {
                break;
            }
        }
        std::mem::take(&mut self.score)
    }

    /// Makes the next decision, and runs until the one after it. Returns None at the end of the trace.
    pub fn step(&mut self) -> Option<Interval> {
        if self.now >= self.end {
            return None;
        }
        // Only the first step needs this, to read the values of time 0. Each step ends with the same call.
        self.advance_to(self.now);
        self.samples.clear();
        for answer in &mut self.answers {
            answer.advance(self.now);
            self.samples.push(answer.sample);
        }
        let desired = self
            .autoscaler
            .decide(self.now, &self.samples, self.replicas);
        self.set_replicas(desired);
        let interval = Interval {
            start: self.now,
            needed: self.needed(),
            replicas: self.replicas,
            ready: self.ready,
        };
        let next_decision = (self.now + self.workload.poll_interval).min(self.end);
        self.score_until(next_decision);
        Some(interval)
    }

    /// Runs until `time`. The score is added piece by piece, up to each change of the load or of the ready replicas.
    fn score_until(&mut self, time: SignedDuration) {
        while self.now < time {
            let load_changes = self.metrics.iter().filter_map(Cursor::next_change);
            let next_ready_at = self.starting.front().map(|(ready_at, _)| *ready_at);
            let until = load_changes
                .chain(next_ready_at)
                .fold(time, SignedDuration::min);
            let seconds = (until - self.now).as_secs_f64();
            self.score
                .add(seconds, self.needed(), self.replicas, self.ready);
            self.advance_to(until);
        }
    }

    /// Sets the time, and applies the changes of the load and of the ready replicas that are due. It adds nothing to the score.
    fn advance_to(&mut self, now: SignedDuration) {
        self.now = now;
        for metric in &mut self.metrics {
            metric.advance(now);
        }
        while let Some((ready_at, count)) = self.starting.front()
            && *ready_at <= now
        {
            self.ready += count;
            self.starting.pop_front();
        }
    }

    /// The replicas that the load needs now, as a fraction. The metric with the largest need
    /// counts.
    fn needed(&self) -> f64 {
        self.metrics
            .iter()
            .zip(&self.workload.capacities)
            .fold(0.0, |most, (metric, capacity)| {
                f64::max(most, metric.load / capacity)
            })
    }

    /// Starts or removes replicas, and counts the change in the score.
    fn set_replicas(&mut self, desired: u32) {
        let direction = match desired.cmp(&self.replicas) {
            std::cmp::Ordering::Equal => return,
            std::cmp::Ordering::Greater => Direction::Up,
            std::cmp::Ordering::Less => Direction::Down,
        };
        self.score.changes += 1;
        let is_reversal = self.last_direction.is_some_and(|last| last != direction);
        if is_reversal {
            self.score.reversals += 1;
        }
        self.last_direction = Some(direction);
        if direction == Direction::Up {
            let ready_at = self.now + self.workload.ready_after;
            self.starting.push_back((ready_at, desired - self.replicas));
            // If `ready_after` is 0, the new replicas are ready at once.
            self.advance_to(self.now);
        } else {
            self.remove(self.replicas - desired);
        }
        self.replicas = desired;
    }

    /// Removes replicas that are not ready first, as a ReplicaSet does.
    fn remove(&mut self, mut count: u32) {
        while let Some((_, starting)) = self.starting.back_mut() {
            let removed = count.min(*starting);
            *starting -= removed;
            count -= removed;
            if *starting > 0 {
                return;
            }
            self.starting.pop_back();
        }
        self.ready -= count;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::simulation::Point;

    /// Sets the replicas to the number that belongs to each time.
    struct Scripted(fn(i64) -> u32);

    impl Autoscaler for Scripted {
        fn decide(&mut self, now: SignedDuration, _: &[Sample], _: u32) -> u32 {
            (self.0)(now.as_secs())
        }
    }

    /// Replays `values`, each a second and a load, with the replicas that `replicas` returns for each second.
    fn score(values: &[(i64, f64)], replicas: fn(i64) -> u32) -> Score {
        let points = values.iter().map(|(second, value)| Point {
            at: SignedDuration::from_secs(*second),
            value: Ok(*value),
        });
        let trace = Trace {
            metrics: vec![points.collect()],
        };
        let workload = Workload {
            capacities: vec![100.0],
            ready_after: SignedDuration::from_secs(30),
            poll_interval: SignedDuration::from_secs(15),
            bounds: (1, 100),
        };
        Simulation::new(Scripted(replicas), &trace, &workload).run()
    }

    #[test]
    fn capacity_is_missing_until_new_replicas_are_ready() {
        // Two replicas more are needed from 600 s on. They are asked for at once, and ready 30 s later.
        let score = score(&[(0, 400.0), (600, 600.0), (3600, 600.0)], |second| {
            if second < 600 { 4 } else { 6 }
        });
        assert!((score.seconds_short - 30.0).abs() < 1e-6, "{score:?}");
        assert!((score.missing_replica_hours - 2.0 * 30.0 / 3600.0).abs() < 1e-6);
        assert!((score.worst_shortage - 2.0).abs() < 1e-6, "{score:?}");
        let cost = (4.0 * 600.0 + 6.0 * 3000.0) / 3600.0;
        assert!((score.replica_hours - cost).abs() < 1e-6, "{score:?}");
        assert_eq!((score.changes, score.reversals), (1, 0));
    }

    #[test]
    fn replicas_that_are_not_ready_are_removed_first() {
        // Replicas that are added and removed again within 15 s never become ready, and four stay.
        let score = score(&[(0, 400.0), (3600, 400.0)], |second| {
            if second == 600 { 9 } else { 4 }
        });
        assert!(score.seconds_short.abs() < 1e-6, "{score:?}");
        assert_eq!((score.changes, score.reversals), (2, 1));
    }
}
