//! The labels of a cached object.

use std::collections::BTreeMap;

/// Labels in two allocations, however many there are. A `BTreeMap` would take over 500 bytes for a
/// single label.
#[derive(Clone, Debug, Default)]
pub(super) struct Labels {
    /// Each key followed by its value.
    text: Box<str>,
    /// Sorted by key.
    positions: Box<[Position]>,
}

/// Where a label is in [`Labels::text`].
#[derive(Clone, Copy, Debug)]
struct Position {
    key: u32,
    value: u32,
    end: u32,
}

impl Labels {
    pub(super) fn new<T: AsRef<str>>(labels: &BTreeMap<T, T>) -> Self {
        let length = labels
            .iter()
            .map(|(key, value)| key.as_ref().len() + value.as_ref().len())
            .sum();
        let mut text = String::with_capacity(length);
        let mut end = 0;
        let mut append = |part: &T| {
            text.push_str(part.as_ref());
            // No object comes near 4 GiB.
            u32::try_from(text.len()).unwrap_or(u32::MAX)
        };
        let positions = labels
            .iter()
            .map(|(key, value)| {
                let position = Position {
                    key: end,
                    value: append(key),
                    end: append(value),
                };
                end = position.end;
                position
            })
            .collect();
        Self {
            text: text.into(),
            positions,
        }
    }

    pub(super) fn get(&self, key: &str) -> Option<&str> {
        let index = self
            .positions
            .binary_search_by_key(&Some(key), |label| self.part(label.key, label.value));
        let label = self.positions.get(index.ok()?)?;
        self.part(label.value, label.end)
    }

    /// The bytes of both allocations.
    pub(super) fn memory(&self) -> usize {
        self.text.len() + size_of_val(&*self.positions)
    }

    fn part(&self, start: u32, end: u32) -> Option<&str> {
        self.text
            .get(usize::try_from(start).ok()?..usize::try_from(end).ok()?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_are_found_as_in_a_map() {
        let map = BTreeMap::from([("a", "b"), ("ab", ""), ("b", "ü"), ("example.com/a", "1")]);
        let labels = Labels::new(&map);
        for key in ["", "a", "ab", "abü", "b", "c", "example.com/a", "ü"] {
            assert_eq!(labels.get(key), map.get(key).copied(), "{key}");
        }
        assert_eq!(Labels::default().get("a"), None);
    }
}
