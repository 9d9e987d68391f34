//! Hash tables that give back memory after a burst.

use std::collections::HashMap;
use std::hash::{BuildHasher, Hash};

/// The capacity up to which a table is left alone.
const SMALL_CAPACITY: usize = 1024;
/// The multiple of its entries above which a table's capacity counts as mostly empty.
const SPARSE_FACTOR: usize = 8;

/// Gives back the space of a table that is mostly empty. Its entries must halve before that happens again.
pub fn shrink_if_sparse<K: Eq + Hash, V, S: BuildHasher>(table: &mut HashMap<K, V, S>) {
    if table.capacity() > SMALL_CAPACITY.max(table.len() * SPARSE_FACTOR) {
        table.shrink_to(table.len() * 2);
    }
}
