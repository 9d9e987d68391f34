//! Numbers by name, such as the leases for each target.

use std::collections::HashMap;
use std::sync::Arc;

/// A number for each name. Names with the number 0 are left out.
#[derive(Clone, Debug, Default)]
pub(crate) struct Counts(HashMap<Arc<str>, usize>);

/// Numbers by two names, such as the leases for each target and of each namespace.
#[derive(Debug, Default)]
pub(crate) struct NestedCounts(HashMap<Arc<str>, Counts>);

/// The direction in which a count changes: either [`Counts::add`] or [`Counts::subtract`].
pub(crate) type Change = fn(&mut Counts, &Arc<str>, usize);

impl Counts {
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&Arc<str>, usize)> {
        self.0.iter().map(|(name, number)| (name, *number))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Number of names.
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    /// The number for a name. It is 0 for an unknown name and for `None`.
    pub(crate) fn get(&self, name: Option<&str>) -> usize {
        let count = name.and_then(|name| self.0.get(name));
        count.copied().unwrap_or(0)
    }

    /// The sum of the numbers of all names.
    pub(crate) fn sum(&self) -> usize {
        self.0.values().sum()
    }

    pub(crate) fn add(&mut self, name: &Arc<str>, number: usize) {
        *self.0.entry(Arc::clone(name)).or_default() += number;
    }

    pub(crate) fn subtract(&mut self, name: &Arc<str>, number: usize) {
        let Some(count) = self.0.get_mut(name) else {
            return;
        };
        *count = count.saturating_sub(number);
        if *count == 0 {
            self.0.remove(name);
        }
    }

    /// Adds 1 for every name in `other`.
    pub(crate) fn add_each(&mut self, other: &Self) {
        for name in other.0.keys() {
            self.add(name, 1);
        }
    }

    /// Subtracts 1 for every name in `other`.
    pub(crate) fn subtract_each(&mut self, other: &Self) {
        for name in other.0.keys() {
            self.subtract(name, 1);
        }
    }

    /// Adds the number that each name has in `other`.
    pub(crate) fn add_all(&mut self, other: &Self) {
        for (name, number) in &other.0 {
            self.add(name, *number);
        }
    }

    pub(crate) fn subtract_all(&mut self, other: &Self) {
        for (name, number) in &other.0 {
            self.subtract(name, *number);
        }
    }
}

impl NestedCounts {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn get(&self, first: &str) -> Option<&Counts> {
        self.0.get(first)
    }

    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = (&Arc<str>, &Counts)> {
        self.0.iter()
    }

    /// The sum of each first name.
    pub(crate) fn sums(&self) -> Counts {
        let sums = self
            .iter()
            .map(|(first, counts)| (Arc::clone(first), counts.sum()));
        Counts(sums.collect())
    }

    /// Changes the numbers under one first name, and removes that name if none is left.
    pub(crate) fn change(&mut self, first: &Arc<str>, change: impl FnOnce(&mut Counts)) {
        let counts = self.0.entry(Arc::clone(first)).or_default();
        change(counts);
        if counts.is_empty() {
            self.0.remove(first);
        }
    }
}
