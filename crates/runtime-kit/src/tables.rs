//! Hash tables that give back memory after a burst.

use std::collections::HashMap;
use std::hash::{BuildHasher, Hash};

/// Gives back the space of a table that is mostly empty. Its entries must halve before that happens again.
pub fn shrink_if_sparse<K: Eq + Hash, V, S: BuildHasher>(table: &mut HashMap<K, V, S>) {
    if table.capacity() > 1024.max(table.len() * 8) {
        table.shrink_to(table.len() * 2);
    }
}
