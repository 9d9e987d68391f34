//! Searches for the scaling behavior that leaves the least capacity missing, at the same cost as a HorizontalPodAutoscaler
//! (HPA) with default settings.
//!
//! To reach that cost, each candidate gets a *margin*, which is a percentage of additional replicas.

use jiff::SignedDuration;
use scaling::{Behavior, Policy};

use super::autoscaler::ForecastingEngine;
use super::delay::MetricDelay;
use super::scenario::Scenario;
use super::score::Score;
use super::search::{Contender, NO_MARGIN, QUARTERS, Search};
use super::simulate::Workload;
use super::trace::Trace;

/// The result of a search.
#[derive(Clone, Debug, PartialEq)]
pub struct Tuning {
    /// The HPA with its defaults, on the same trace.
    pub hpa: Score,
    /// The settings that miss the least at its cost.
    pub best: Candidate,
    /// The settings that no other settings beat in both cost and missing capacity, the cheapest first.
    pub frontier: Vec<Candidate>,
}

/// Settings that the search has tried.
#[derive(Clone, Copy, Debug, PartialEq)]
#[non_exhaustive]
pub struct Candidate {
    /// The settings of all metrics.
    pub behavior: Behavior,
    /// What a replay with these settings has cost and missed.
    pub score: Score,
}

/// Searches for the best behavior on a whole trace.
///
/// It keeps each `target_per_replica`, uses no forecast, and assumes that metrics have no delay and that changes of the replicas
/// cost nothing. Check the result on another trace, because on the same one it looks better than it is.
///
/// [`Contest`](super::Contest) also tunes the HPA, and validates the results.
pub fn tune(policy: &Policy, trace: &Trace, workload: &Workload) -> Tuning {
    let scenario = Scenario::new(trace, workload, MetricDelay::default());
    let baseline = Contender::DefaultHpa;
    let present = ForecastingEngine::new(policy.clone(), None);
    let mut search = Search::new(&present, &scenario, baseline, SignedDuration::ZERO);
    // A negative margin would change the targets.
    search.least_margin = 0;
    let all_quarters = 0..QUARTERS;
    let (best, fit) = search.best(Contender::AutoScaler, &all_quarters);
    let tried = search.tried();
    let hpa = search.score(baseline, NO_MARGIN, &all_quarters);
    let mut candidate = |choice, margin| Candidate {
        score: search.score(Contender::AutoScaler(choice), margin, &all_quarters),
        behavior: choice.behavior(policy, margin),
    };
    let best = candidate(best, fit.margin);
    let tried = tried.into_iter().filter_map(|(contender, margin)| {
        let Contender::AutoScaler(choice) = contender else {
            return None;
        };
        Some(candidate(choice, margin))
    });
    Tuning {
        hpa,
        best,
        frontier: frontier(tried.collect()),
    }
}

/// Keeps the candidates for which no other is both cheaper and misses less, the cheapest first.
fn frontier(mut all: Vec<Candidate>) -> Vec<Candidate> {
    all.sort_by(|Candidate { score: a, .. }, Candidate { score: b, .. }| {
        a.missing_replica_hours
            .total_cmp(&b.missing_replica_hours)
            .then(a.replica_hours.total_cmp(&b.replica_hours))
    });
    // Each candidate misses more than those before it, so it has to be cheaper than all of them.
    let mut cheapest = f64::INFINITY;
    all.retain(|candidate| {
        let is_cheaper = candidate.score.replica_hours < cheapest;
        cheapest = cheapest.min(candidate.score.replica_hours);
        is_cheaper
    });
    all.reverse();
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::simulation::Point;
    use crate::simulation::tests::policy;

    /// An hour that repeats: the load rises in steps, and falls at once.
    fn saw() -> Trace {
        let points = (0..240).map(|index| Point {
            at: SignedDuration::from_secs(index * 60),
            value: Ok(300.0 + f64::from(i32::try_from(index % 60).unwrap()) * 20.0),
        });
        Trace {
            metrics: vec![points.collect()],
        }
    }

    #[test]
    fn the_result_misses_less_than_an_hpa_and_costs_no_more() {
        let policy = policy();
        let workload = Workload::of(&policy, SignedDuration::from_secs(15));
        let tuning = tune(&policy, &saw(), &workload);
        let best = tuning.best.score;
        assert!(
            best.replica_hours <= tuning.hpa.replica_hours,
            "{tuning:#?}"
        );
        let missing = best.missing_replica_hours;
        assert!(
            missing < tuning.hpa.missing_replica_hours / 2.0,
            "{tuning:#?}"
        );
        for pair in tuning.frontier.windows(2) {
            let a = pair[0].score;
            let b = pair[1].score;
            assert!(a.replica_hours < b.replica_hours, "{a:?} {b:?}");
            assert!(
                a.missing_replica_hours > b.missing_replica_hours,
                "{a:?} {b:?}"
            );
        }
    }
}
