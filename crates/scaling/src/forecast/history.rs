//! Stores the load of the last week for the forecast. Time is divided into *slots* of five minutes,
//! and each slot has the average load.

use std::collections::VecDeque;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

const SLOT_SECONDS: i64 = 300;
const SLOTS_PER_DAY: i64 = 288;
const DAYS: u8 = 7;
/// The number of slots that are kept: a week, and the one that is being filled.
const MOST_SLOTS: u16 = 7 * 288 + 1;

/// Averages of the load. A slot without a complete value stays empty.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
pub(super) struct History {
    /// The number of the newest slot, counted from 1970.
    newest: i64,
    /// How many seconds the average of the newest slot covers so far.
    seconds: f64,
    /// The averages, the newest first.
    #[serde(with = "as_text")]
    slots: VecDeque<Option<f32>>,
}

fn slot(time: Timestamp) -> i64 {
    time.as_second().div_euclid(SLOT_SECONDS)
}

impl History {
    /// Adds a load that lasted for some seconds until `now`.
    #[expect(
        clippy::as_conversions,
        clippy::cast_possible_truncation,
        reason = "an average needs few digits, and the caller limits the load"
    )]
    pub(super) fn record(&mut self, now: Timestamp, load: f64, seconds: f64) {
        self.move_to(slot(now));
        // Adds the load to the average of that slot, weighted by its seconds.
        let before = self.slots[0].map_or(load, f64::from);
        self.seconds += seconds;
        let share = seconds / self.seconds.max(1.0);
        self.slots[0] = Some((before + (load - before) * share) as f32);
    }

    /// Shifts the slots, so that the one with this number is the first.
    fn move_to(&mut self, newest: i64) {
        let slots_passed = newest.saturating_sub(self.newest);
        if slots_passed != 0 {
            self.newest = newest;
            self.seconds = 0.0;
        }
        for _ in 0..slots_passed.unsigned_abs().min(MOST_SLOTS.into()) {
            if slots_passed > 0 {
                self.slots.push_front(None);
            } else {
                // The clock was set back.
                self.slots.pop_front();
            }
        }
        self.slots.resize(MOST_SLOTS.into(), None);
    }

    /// The median of the load at this time of day, on the seven days before. So one unusual day does not count.
    pub(super) fn on_earlier_days(&self, time: Timestamp) -> Option<f64> {
        let mut loads = [0.0; 7];
        let mut count = 0;
        for load in (1..=DAYS).filter_map(|days| self.days_before(time, days)) {
            loads[count] = load;
            count += 1;
        }
        if count == 0 {
            return None;
        }
        let known = &mut loads[..count];
        known.sort_unstable_by(f64::total_cmp);
        // With an odd count, both middle values are the same one.
        Some(f64::midpoint(known[(count - 1) / 2], known[count / 2]))
    }

    pub(super) fn a_week_before(&self, time: Timestamp) -> Option<f64> {
        self.days_before(time, DAYS)
    }

    fn days_before(&self, time: Timestamp, days: u8) -> Option<f64> {
        let wanted = slot(time) - SLOTS_PER_DAY * i64::from(days);
        let index = usize::try_from(self.newest.checked_sub(wanted)?).ok()?;
        self.slots.get(index).copied()?.map(f64::from)
    }
}

/// Serialises the slots as one text with four hexadecimal digits for each. They hold the exponent
/// of the number and 8 bits of its fraction, which is exact to 0.2 %.
mod as_text {
    use std::collections::VecDeque;

    use serde::de::Error as _;
    use serde::{Deserialize, Deserializer, Serializer};

    const EMPTY: &str = "----";
    const DROPPED_BITS: u32 = 15;

    pub(super) fn serialize<S: Serializer>(
        slots: &VecDeque<Option<f32>>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        let encode = |slot: &Option<f32>| match slot {
            Some(load) => {
                // Adding half of what is dropped rounds to the nearest value.
                let rounded = load.abs().to_bits() + (1 << (DROPPED_BITS - 1));
                format!("{:04x}", rounded >> DROPPED_BITS)
            },
            None => EMPTY.to_owned(),
        };
        let text: String = slots.iter().map(encode).collect();
        serializer.serialize_str(text.trim_end_matches(EMPTY))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<VecDeque<Option<f32>>, D::Error> {
        let text = String::deserialize(deserializer)?;
        let mut slots = VecDeque::new();
        for digits in text.as_bytes().chunks(EMPTY.len()) {
            if digits == EMPTY.as_bytes() {
                slots.push_back(None);
            } else if let Some(load) = decode_load(digits) {
                slots.push_back(Some(load));
            } else {
                return Err(D::Error::custom("a slot of the history is not a load"));
            }
        }
        Ok(slots)
    }

    /// The load that these digits stand for. None unless they are a finite number.
    fn decode_load(digits: &[u8]) -> Option<f32> {
        let text = str::from_utf8(digits).ok()?;
        let bits = u32::from(u16::from_str_radix(text, 16).ok()?);
        let load = f32::from_bits(bits << DROPPED_BITS);
        load.is_finite().then_some(load)
    }
}

#[cfg(test)]
mod tests {
    use jiff::SignedDuration;

    use super::*;

    fn day(days: i64, minutes: i64) -> Timestamp {
        Timestamp::UNIX_EPOCH + SignedDuration::from_mins((20_000 + days) * 1440 + minutes)
    }

    #[test]
    fn it_keeps_a_week_and_one_unusual_day_does_not_count() {
        let mut history = History::default();
        // On each of nine days, the first slot gets two values whose weighted average is `load`. The median of the last seven is 13.
        for (days, load) in (0..).zip([5.0, 5.0, 10.0, 11.0, 900.0, 12.0, 13.0, 14.0, 15.0]) {
            history.record(day(days, 0), load - 1.0, 45.0);
            history.record(day(days, 1), load + 3.0, 15.0);
        }
        assert_eq!(history.on_earlier_days(day(9, 4)), Some(13.0));
        assert_eq!(history.a_week_before(day(9, 4)), Some(10.0));
        assert_eq!(history.on_earlier_days(day(9, 5)), None);
        assert_eq!(history.slots.len(), usize::from(MOST_SLOTS));
    }

    #[test]
    fn a_clock_that_is_set_back_loses_only_the_later_values() {
        let mut history = History::default();
        for (minutes, load) in [(0, 1.0), (60, 2.0), (30, 3.0)] {
            history.record(day(0, minutes), load, 15.0);
        }
        let found = [0, 30, 60].map(|minutes| history.on_earlier_days(day(1, minutes)));
        assert_eq!(found, [Some(1.0), Some(3.0), None]);
    }
}
