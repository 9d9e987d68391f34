//! Tunes an AutoScaler and a HorizontalPodAutoscaler (HPA) with the same search, and compares them
//! on load that the search did not see.
//!
//! The load is divided into quarters. A *split* searches on the first one, two or three of them,
//! and measures the result on the next. Autoscalers are compared by the capacity that they *miss*,
//! at the same cost. To reach that cost, each gets a *margin* of additional replicas.
//!
//! The AutoScaler and the HPA are the two *sides*. Quarters are counted from 0, except in [`Verdict::Loses`], which users read.

use std::ops::Range;

use jiff::SignedDuration;

use super::autoscaler::ForecastingEngine;
use super::forecasts::Forecasts;
use super::hpa::Hpa;
use super::scenario::Scenario;
use super::search::{Contender, NO_MARGIN, QUARTERS, Search};
use super::settings::{Choice, Margin};

/// The fraction by which missing capacity may differ and still count as the same.
const TIE: f64 = 0.01;
/// The smallest gain, as a fraction, that is a reason to change anything.
const WORTHWHILE: f64 = 0.05;
/// The largest difference in replica hours that counts as none.
const NEGLIGIBLE: f64 = 0.005;

/// The result of tuning both sides.
#[derive(Clone, Debug)]
pub struct Contest {
    /// The missing capacity in the second, third and fourth quarter of the load. Each is measured with the settings that the
    /// search found on the quarters before it.
    pub splits: Vec<Missing>,
    /// The AutoScaler of the last split. In the load that its search saw, it costs about as much as the present one.
    pub tuned: ForecastingEngine,
    /// The HPA of the last split.
    pub tuned_hpa: Hpa,
    /// Whether `tuned` should replace the present settings.
    pub verdict: Verdict,
}

/// Missing capacity in replica hours. The target of each autoscaler is changed until it costs as much as the present one.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Missing {
    /// An HPA without `behavior`.
    pub default_hpa: f64,
    /// The HPA that the search found.
    pub tuned_hpa: f64,
    /// The AutoScaler as it is.
    pub present: f64,
    /// The AutoScaler that the search found.
    pub tuned: f64,
}

/// Whether tuned settings should replace the present ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// They miss less than the present ones, and lose in no split.
    Better,
    /// The present ones are as good.
    NoGain,
    /// They miss more than the present ones or than the default HPA in this quarter, counted from 1.
    Loses(usize),
}

impl Missing {
    /// Whether `own` is less than `other` by enough to justify a change.
    pub fn is_clearly_less(own: f64, other: f64) -> bool {
        own < other * (1.0 - WORTHWHILE) && own < other - NEGLIGIBLE
    }

    /// Whether `own` is more than `other`, and not by chance.
    pub fn is_more(own: f64, other: f64) -> bool {
        own > other * (1.0 + TIE) && own > other + NEGLIGIBLE
    }

    fn sum(splits: &[Self]) -> Self {
        let sum = |field: fn(&Self) -> f64| splits.iter().map(field).sum();
        Self {
            default_hpa: sum(|split| split.default_hpa),
            tuned_hpa: sum(|split| split.tuned_hpa),
            present: sum(|split| split.present),
            tuned: sum(|split| split.tuned),
        }
    }
}

impl Contest {
    /// Searches for both sides. Each change of the replicas costs as much as one replica for `change_cost`.
    pub fn run(
        present: &ForecastingEngine,
        scenario: &Scenario<'_>,
        change_cost: SignedDuration,
    ) -> Self {
        let policy = &present.engine.policy;
        let look_ahead = scenario.look_ahead();
        let forecasts = look_ahead.map(|look_ahead| Forecasts::new(&scenario.answers, look_ahead));
        let mut search = Search::new(present, scenario, change_cost);
        search.forecasts = look_ahead.zip(forecasts.as_ref());
        let mut splits = Vec::new();
        let mut run_split = |unseen_quarter: usize| {
            let seen = 0..unseen_quarter;
            let autoscaler = Winner::find(&mut search, Contender::AutoScaler, &seen);
            let hpa = Winner::find(&mut search, Contender::Hpa, &seen);
            splits.push(measure(&mut search, autoscaler, hpa, &only(unseen_quarter)));
            (autoscaler, hpa)
        };
        // The earlier splits only show whether tuning holds on unseen load. The winners of the last one are the result.
        let last_quarter = QUARTERS - 1;
        for unseen_quarter in 1..last_quarter {
            run_split(unseen_quarter);
        }
        let (autoscaler, hpa) = run_split(last_quarter);
        let verdict = validate(&mut search, autoscaler, &splits);
        Self {
            verdict,
            splits,
            tuned: autoscaler
                .choice
                .engine(policy, autoscaler.margin, look_ahead),
            tuned_hpa: hpa.choice.hpa(policy, hpa.margin),
        }
    }

    /// The sums over the splits.
    pub fn total(&self) -> Missing {
        Missing::sum(&self.splits)
    }
}

/// The best settings of one side, and the margin with which they cost about as much as the present ones.
#[derive(Clone, Copy)]
struct Winner {
    choice: Choice,
    margin: Margin,
}

impl Winner {
    fn find(
        search: &mut Search<'_>,
        side: fn(Choice) -> Contender,
        quarters: &Range<usize>,
    ) -> Self {
        let (choice, fit) = search.best(side, quarters);
        Self {
            choice,
            margin: fit.closest_margin,
        }
    }
}

/// Measures what the two winners of a split, the present AutoScaler and the default HPA miss in a quarter.
fn measure(
    search: &mut Search<'_>,
    autoscaler: Winner,
    hpa: Winner,
    quarter: &Range<usize>,
) -> Missing {
    let present = search.score(Contender::Present, NO_MARGIN, quarter);
    // Each of the others is fitted anew to what the present one costs in this quarter. Its margin is only the first guess.
    let mut missing = |contender, guess| search.fit(contender, quarter, guess).missing;
    Missing {
        default_hpa: missing(Contender::DefaultHpa, NO_MARGIN),
        tuned_hpa: missing(Contender::Hpa(hpa.choice), hpa.margin),
        present: present.missing_replica_hours,
        tuned: missing(Contender::AutoScaler(autoscaler.choice), autoscaler.margin),
    }
}

/// Decides whether to recommend `last`, the AutoScaler that has won the last split.
fn validate(search: &mut Search<'_>, last: Winner, splits: &[Missing]) -> Verdict {
    let tuned = Contender::AutoScaler(last.choice);
    // It is measured in the quarters of the earlier splits too, which had other winners.
    let missed_by_last: Vec<_> = (1..QUARTERS)
        .map(|quarter| search.fit(tuned, &only(quarter), last.margin).missing)
        .collect();
    let verdict = judge(splits, &missed_by_last);

    // Those comparisons interpolate between margins, but the recommended settings have a whole percentage. With that margin,
    // they must still miss less than the present ones over the whole load.
    let whole_load = 0..QUARTERS;
    let tuned_score = search.score(tuned, last.margin, &whole_load);
    let present_score = search.score(Contender::Present, NO_MARGIN, &whole_load);
    let gains_nothing = tuned_score.missing_replica_hours >= present_score.missing_replica_hours;
    if verdict == Verdict::Better && gains_nothing {
        Verdict::NoGain
    } else {
        verdict
    }
}

/// The range with just this quarter.
fn only(quarter: usize) -> Range<usize> {
    quarter..quarter + 1
}

/// Decides whether the tuned settings should replace the present ones. `missed_by_last` has what
/// the settings of the last split miss in each split's quarter.
fn judge(splits: &[Missing], missed_by_last: &[f64]) -> Verdict {
    let loses = |(split, missed_by_last): (&Missing, &f64)| {
        // The worse of the two tuned AutoScalers must keep up with the better of the two untuned autoscalers.
        let best_untuned = split.present.min(split.default_hpa);
        Missing::is_more(split.tuned.max(*missed_by_last), best_untuned)
    };
    let total = Missing::sum(splits);
    match splits.iter().zip(missed_by_last).position(loses) {
        // The split with the index 0 is measured in what users call quarter 2.
        Some(split) => Verdict::Loses(split + 2),
        None if Missing::is_clearly_less(total.tuned, total.present) => Verdict::Better,
        None => Verdict::NoGain,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::simulation::tests::policy;
    use crate::simulation::{MetricDelay, Point, Trace, Workload};

    const MINUTE: SignedDuration = SignedDuration::from_mins(1);

    /// Eight hours with a value for each minute.
    fn trace(load: impl Fn(i32) -> i32) -> Trace {
        let points = (0..=480).map(|minute| Point {
            at: MINUTE * minute,
            value: Ok(f64::from(load(minute))),
        });
        Trace {
            metrics: vec![points.collect()],
        }
    }

    /// The load rises for an hour, and falls at once.
    fn saw(minute: i32) -> i32 {
        300 + minute % 60 * 20
    }

    fn workload() -> Workload {
        Workload::of(&policy(), SignedDuration::from_secs(30))
    }

    fn contest(trace: &Trace, change_cost: SignedDuration) -> Contest {
        let workload = workload();
        let scenario = Scenario::new(trace, &workload, MetricDelay::USUAL);
        Contest::run(
            &ForecastingEngine::new(policy(), None),
            &scenario,
            change_cost,
        )
    }

    /// The saw repeats every hour, so what a search learns on some quarters also holds in the next.
    #[test]
    fn tuning_helps_an_hpa_too() {
        let contest = contest(&trace(saw), MINUTE);
        let total = contest.total();
        assert_eq!(contest.verdict, Verdict::Better, "{contest:#?}");
        assert!(total.tuned < total.default_hpa / 2.0, "{total:?}");
        assert!(total.tuned_hpa < total.default_hpa / 2.0, "{total:?}");
    }

    /// The two loads differ only after minute 360, in the last quarter. So both searches find the same settings, and only the
    /// last split and the verdict can differ.
    #[test]
    fn the_search_does_not_see_the_last_quarter() {
        let changed = trace(|minute| match minute {
            ..=360 => saw(minute),
            _ => 300 + minute % 3 * 800,
        });
        let usual = contest(&trace(saw), MINUTE);
        let changed = contest(&changed, MINUTE);
        assert_eq!(usual.tuned.engine.policy, changed.tuned.engine.policy);
        assert_eq!(usual.tuned.forecast, changed.tuned.forecast);
        assert_eq!(usual.splits[..2], changed.splits[..2]);
        // A short window suits the saw, and removes the replicas just before each of the later peaks.
        assert_eq!(changed.verdict, Verdict::Loses(4), "{changed:#?}");
    }

    #[test]
    fn constant_load_leaves_nothing_to_gain() {
        assert_eq!(contest(&trace(|_| 450), MINUTE).verdict, Verdict::NoGain);
    }

    /// The saw has noise. Following it pays if changes are free, but not if each costs as much as a replica for an hour.
    #[test]
    fn expensive_changes_lead_to_fewer_of_them() {
        let trace = trace(|minute| saw(minute) + minute * minute % 7 * 15);
        let workload = workload();
        let changes = |change_cost| {
            let engine = contest(&trace, change_cost).tuned;
            let scenario = Scenario::new(&trace, &workload, MetricDelay::USUAL);
            scenario.simulate(engine).run().changes
        };
        let free = changes(SignedDuration::ZERO);
        let expensive = changes(MINUTE * 60);
        assert!(expensive < free, "{expensive} {free}");
    }

    #[test]
    fn settings_that_lose_in_one_split_are_not_recommended() {
        let split = |default_hpa, present, tuned| Missing {
            default_hpa,
            tuned_hpa: 0.0,
            present,
            tuned,
        };
        let good = split(10.0, 8.0, 2.0);
        // The first split is always good. `second` is the second split, which is measured in quarter 3.
        for (second, missed_by_last, verdict) in [
            (good, 2.0, Verdict::Better),
            // The winner of the second split misses more than the present settings.
            (split(10.0, 8.0, 9.0), 2.0, Verdict::Loses(3)),
            // It misses more than the default HPA.
            (split(5.0, 8.0, 6.0), 2.0, Verdict::Loses(3)),
            // The winner of the last split misses more than the present settings.
            (good, 9.0, Verdict::Loses(3)),
            // Nothing loses, but 802 instead of 808 in all is too small a gain.
            (split(900.0, 800.0, 800.0), 2.0, Verdict::NoGain),
        ] {
            assert_eq!(judge(&[good, second], &[2.0, missed_by_last]), verdict);
        }
    }
}
