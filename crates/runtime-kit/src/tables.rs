//! Hash tables that give back memory after a burst.

use std::collections::HashMap;
use std::hash::{BuildHasher, Hash};

/// The capacity up to which a table is left alone.
const SMALL_CAPACITY: usize = 1024;
/// A table counts as mostly empty if its capacity is more than `SPARSE_FACTOR` times the number of its entries.
const SPARSE_FACTOR: usize = 8;

/// Gives back the space of a table that is mostly empty. It keeps room for twice its entries, so that it does not have to
/// grow or shrink again soon.
pub fn shrink_if_sparse<K: Eq + Hash, V, S: BuildHasher>(table: &mut HashMap<K, V, S>) {
    if table.capacity() > SMALL_CAPACITY.max(table.len() * SPARSE_FACTOR) {
        table.shrink_to(table.len() * 2);
    }
}
