//! Finds the *step* of a series, which is the usual distance between its values, and the distance above which there is a
//! *gap*, because values must be missing.

use super::Series;

/// The distance, in steps, above which values are missing in a series with a regular step.
const GAP_IN_REGULAR_STEPS: f64 = 1.5;
/// The distance, in steps, above which values are missing in any other series.
const GAP_IN_IRREGULAR_STEPS: f64 = 100.0;

/// How far apart the values of a series are, in seconds. All 0 for a single value.
#[derive(Clone, Copy, Default)]
pub(super) struct Spacing {
    pub(super) step: f64,
    /// The longest distance that is no gap.
    pub(super) longest_without_gap: f64,
}

impl Spacing {
    /// Measures a series whose values are sorted by time.
    pub(super) fn of(series: &Series) -> Self {
        let mut distances: Vec<_> = series
            .samples
            .windows(2)
            .map(|pair| pair[1].time - pair[0].time)
            .filter(|distance| *distance > 0.0)
            .collect();
        distances.sort_by(f64::total_cmp);
        let Some(&median) = distances.get(distances.len().saturating_sub(1) / 2) else {
            return Self::default();
        };
        let step = if series.has_fixed_step {
            // Most values may be missing, so the most frequent distance says more than the median.
            most_frequent(&distances).unwrap_or(median)
        } else {
            median
        };
        let regular = distances
            .iter()
            .filter(|distance| (**distance - step).abs() < step * 0.1);
        // An irregular series is probably written by hand, with values only where the load changes, so long distances are normal.
        let is_regular = series.has_fixed_step || regular.count() * 2 > distances.len();
        let gap_in_steps = if is_regular {
            GAP_IN_REGULAR_STEPS
        } else {
            GAP_IN_IRREGULAR_STEPS
        };
        Self {
            step,
            longest_without_gap: step * gap_in_steps,
        }
    }

    /// Whether values are missing between two that are this far apart. Without a step, nothing is a gap.
    pub(super) fn is_gap(self, distance: f64) -> bool {
        self.step > 0.0 && distance > self.longest_without_gap
    }
}

/// The most frequent of some sorted distances. Those within 1 % of each other count as equal.
fn most_frequent(sorted_distances: &[f64]) -> Option<f64> {
    let groups = sorted_distances.chunk_by(|a, b| b - a < a * 0.01);
    // Of equally large groups, `max_by_key` takes the last. After `rev`, that has the shortest distances.
    let largest = groups.rev().max_by_key(|group| group.len())?;
    Some(largest[largest.len() / 2])
}
