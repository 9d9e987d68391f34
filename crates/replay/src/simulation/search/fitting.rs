//! Finds the *margin*, a percentage of additional replicas, with which an autoscaler costs as much as a *budget*.
//!
//! It relies on a larger margin costing more. Margins are whole numbers, so the budget usually lies between the costs of two
//! neighbouring ones, and the missing capacity is interpolated between those.

use std::cmp::Ordering;

use crate::simulation::settings::{MARGINS, Margin};

/// The fraction by which other settings must miss less to replace the best ones so far. Smaller gains are chance.
const LEAST_GAIN: f64 = 0.01;

/// The largest step by which a margin is changed while it is fitted to a budget.
const LARGEST_MARGIN_STEP: Margin = 256;

/// What an autoscaler achieves for the budget.
#[derive(Clone, Copy, Debug)]
pub(in crate::simulation) struct Fit {
    /// The largest margin within the budget, or the smallest that is tried.
    pub(in crate::simulation) margin: Margin,
    /// This margin or the next one, whichever is closer to the budget.
    pub(in crate::simulation) closest_margin: Margin,
    /// The missing capacity at exactly the budget: between that of this margin and that of the next one.
    pub(in crate::simulation) missing: f64,
    /// By how much the smallest margin exceeds the budget. It is 0 if a margin fits.
    excess: f64,
}

impl Fit {
    /// Exceeding the budget by less comes first. With the same excess, which is usually 0, the missing capacity decides.
    pub(super) fn is_better_than(&self, other: &Self) -> bool {
        match self.excess.total_cmp(&other.excess) {
            Ordering::Less => true,
            Ordering::Equal => self.missing < other.missing * (1.0 - LEAST_GAIN),
            Ordering::Greater => false,
        }
    }
}

/// What a replay with one margin has cost and missed.
#[derive(Clone, Copy)]
pub(super) struct Trial {
    pub(super) cost: f64,
    pub(super) missing: f64,
}

/// A margin whose side of the budget is known. The margins between two bounds are still to be tried.
#[derive(Clone, Copy)]
struct Bound {
    margin: Margin,
    /// None for a bound at its start, where `margin` is just outside of the margins that may be tried.
    trial: Option<Trial>,
}

/// Narrows the margin down from both sides, until one within the `budget` is next to one that is too expensive. It begins
/// at `guess`. `try_margin` replays the autoscaler with a margin.
pub(super) fn fit_margin(
    budget: f64,
    guess: Margin,
    mut try_margin: impl FnMut(Margin) -> Trial,
) -> Fit {
    let mut affordable = Bound {
        margin: MARGINS.start() - 1,
        trial: None,
    };
    let mut too_expensive = Bound {
        margin: MARGINS.end() + 1,
        trial: None,
    };
    let mut margin = guess;
    let mut least_step = 1;
    while too_expensive.margin - affordable.margin > 1 {
        // Only a margin between the two bounds is tried, so each trial brings them closer together.
        margin = margin.clamp(affordable.margin + 1, too_expensive.margin - 1);
        let trial = try_margin(margin);
        let step = estimate_step(trial.cost, budget, least_step);
        // The estimate is too low where `minReplicas` or `maxReplicas` applies, so the least step doubles each time.
        least_step = (least_step * 2).min(LARGEST_MARGIN_STEP);
        // No step goes beyond the middle of the remaining range.
        if trial.cost <= budget {
            affordable = Bound {
                margin,
                trial: Some(trial),
            };
            margin += step.min((too_expensive.margin - affordable.margin) / 2);
        } else {
            too_expensive = Bound {
                margin,
                trial: Some(trial),
            };
            margin -= step.min((too_expensive.margin - affordable.margin) / 2);
        }
    }
    let fitted_margin = affordable.margin.max(*MARGINS.start());
    interpolate(budget, fitted_margin, affordable.trial, too_expensive.trial)
}

/// Interpolates what an autoscaler achieves at exactly the `budget`. `cheaper` is the trial of `margin`, and `dearer` that of the
/// next margin. Only if no margin fits the budget, `margin` is the smallest one and belongs to `dearer`.
fn interpolate(budget: f64, margin: Margin, cheaper: Option<Trial>, dearer: Option<Trial>) -> Fit {
    let mut closest_margin = margin;
    let (missing, excess) = match (cheaper, dearer) {
        (Some(cheaper), Some(dearer)) => {
            // Where the budget lies between the two costs, from 0 to 1.
            let position = (budget - cheaper.cost) / (dearer.cost - cheaper.cost);
            if position > 0.5 {
                closest_margin += 1;
            }
            let missing = cheaper.missing + (dearer.missing - cheaper.missing) * position;
            (missing, 0.0)
        },
        // Even the largest margin is within the budget.
        (Some(cheaper), None) => (cheaper.missing, 0.0),
        // Even the smallest margin is too expensive.
        (None, Some(dearer)) => (dearer.missing, dearer.cost - budget),
        // There was no margin to try.
        (None, None) => (f64::INFINITY, f64::INFINITY),
    };
    Fit {
        margin,
        closest_margin,
        missing,
        excess,
    }
}

/// Estimates by how much a margin must change to get from `cost` to `budget`. One percent of margin adds about one percent to the
/// cost.
fn estimate_step(cost: f64, budget: f64, least_step: Margin) -> Margin {
    let percent = scaling::stages::to_replicas((budget / cost - 1.0).abs() * 100.0);
    Margin::try_from(percent).map_or(1, |step| step.clamp(least_step, LARGEST_MARGIN_STEP))
}
