//! Keeps the highest or the lowest number of replicas that a metric has recommended within a time
//! window. To save memory, the window is divided into *buckets*, each of which keeps one number.

use std::collections::VecDeque;

use jiff::SignedDuration;
use serde::{Deserialize, Serialize};

/// The number of buckets of a window. Recommendations are forgotten by bucket, up to a twelfth later than the
/// window says and never earlier.
const BUCKETS: i32 = 12;

/// The largest recommendation of each bucket, or the smallest.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct Window {
    buckets: VecDeque<Bucket>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
struct Bucket {
    start: SignedDuration,
    value: u32,
}

impl Window {
    /// Adds a recommendation. `choose` is `u32::max` or `u32::min`.
    pub(crate) fn record(
        &mut self,
        now: SignedDuration,
        length: SignedDuration,
        value: u32,
        choose: fn(u32, u32) -> u32,
    ) {
        self.expire(now, length);
        let width = length / BUCKETS;
        match self.buckets.back_mut() {
            Some(newest) if now <= newest.start + width => {
                newest.value = choose(newest.value, value);
            },
            Some(_) | None => self.buckets.push_back(Bucket { start: now, value }),
        }
    }

    /// Forgets the recommendations that have left the window.
    pub(crate) fn expire(&mut self, now: SignedDuration, length: SignedDuration) {
        let kept = length + length / BUCKETS;
        while let Some(oldest) = self.buckets.front()
            && oldest.start + kept < now
        {
            self.buckets.pop_front();
        }
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = u32> {
        self.buckets.iter().map(|bucket| bucket.value)
    }

    /// Adds `offset` to all times.
    pub(crate) fn shift(&mut self, offset: SignedDuration) {
        for bucket in &mut self.buckets {
            bucket.start += offset;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_kept_for_the_whole_window_and_at_most_a_twelfth_longer() {
        let length = SignedDuration::from_mins(5);
        let mut window = Window::default();
        let mut last_seen = 0;
        for second in 0..900 {
            let value = if second <= 100 { 9 } else { 2 };
            window.record(SignedDuration::from_secs(second), length, value, u32::max);
            if window.values().max() == Some(9) {
                last_seen = second;
            }
            assert!(window.buckets.len() <= 14, "{}", window.buckets.len());
        }
        // The last 9 came at second 100, and the window lasts for 300 s.
        assert!((400..=430).contains(&last_seen), "{last_seen}");
    }

    #[test]
    fn a_window_without_length_has_only_the_present_value() {
        let mut window = Window::default();
        for (second, value) in [(0, 9), (15, 2)] {
            let now = SignedDuration::from_secs(second);
            window.record(now, SignedDuration::ZERO, value, u32::max);
            assert_eq!(window.values().collect::<Vec<_>>(), [value]);
        }
    }
}
