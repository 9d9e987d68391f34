//! Shares a limited capacity fairly: concurrent requests between users, and space in the store between namespaces.

use std::collections::HashMap;

/// How much of a capacity each user or namespace uses.
#[derive(Debug, Default)]
pub(crate) struct Shares {
    total: usize,
    by_name: HashMap<Box<str>, usize>,
}

impl Shares {
    /// Whether `name` may use `more` of `capacity`. Nobody's total may exceed what is still free. So one user alone
    /// gets half of the capacity, and some is always left for others.
    pub(crate) fn allows(&self, name: &str, more: usize, capacity: usize) -> bool {
        let free = capacity.saturating_sub(self.total);
        self.held_by(name).saturating_add(more) <= free
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.total == 0
    }

    pub(crate) fn total(&self) -> usize {
        self.total
    }

    pub(crate) fn held_by(&self, name: &str) -> usize {
        self.by_name.get(name).copied().unwrap_or(0)
    }

    pub(crate) fn add(&mut self, name: &str, amount: usize) {
        self.total += amount;
        if let Some(held) = self.by_name.get_mut(name) {
            *held += amount;
        } else {
            self.by_name.insert(name.into(), amount);
        }
    }

    /// Undoes [`Self::add`].
    pub(crate) fn remove(&mut self, name: &str, amount: usize) {
        self.total -= amount;
        if let Some(held) = self.by_name.get_mut(name) {
            *held -= amount;
            if *held == 0 {
                self.by_name.remove(name);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Lets `name` take as much of a capacity of 200 as it may, and returns what it then holds.
    fn take_all(shares: &mut Shares, name: &str) -> usize {
        while shares.allows(name, 1, 200) {
            shares.add(name, 1);
        }
        shares.held_by(name)
    }

    #[test]
    fn nobody_uses_more_than_is_left_for_others() {
        let mut shares = Shares::default();
        // Each takes half of what the earlier ones have left.
        assert_eq!(take_all(&mut shares, "a"), 100);
        assert_eq!(take_all(&mut shares, "b"), 50);
        assert_eq!(take_all(&mut shares, "c"), 25);
        shares.remove("a", 100);
        // Now "b" holds 50, and "c" grows to half of the other 150.
        assert_eq!(take_all(&mut shares, "c"), 75);
        shares.remove("b", 50);
        shares.remove("c", 75);
        assert_eq!(shares.total, 0);
        assert!(shares.by_name.is_empty());
    }
}
