//! Finds out which objects exist, from the lists with which the watches of one kind begin. Each watch covers one [`Scope`].

use std::collections::{HashMap, HashSet};
use std::hash::Hash;

use super::Scope;

/// Collects the lists of several watches. A watch lists all objects when it starts or restarts. An object that the caller has
/// cached, but that is missing from such a list, was deleted while it was not watched.
///
/// Call [`Self::start`] for a watch's event `Init`, [`Self::add`] for `InitApply` and `Apply`, and [`Self::finish`] for
/// `InitDone`. The first result waits for all watches. After that, each watch that restarts gives a result of its own.
pub struct Lists<Key> {
    /// Scopes whose list is not complete.
    unlisted: HashSet<Scope>,
    /// Whether the first [`CompleteList`] has been returned.
    has_first_list: bool,
    /// The objects that the next [`CompleteList`] contains. A scope is here from `start` until its objects are returned.
    listed: HashMap<Scope, HashSet<Key>>,
}

/// All objects that exist in a scope.
#[derive(Debug, PartialEq, Eq)]
pub struct CompleteList<Key: Eq + Hash> {
    pub scope: Scope,
    pub objects: HashSet<Key>,
    /// Whether this is the first complete list. The first covers all watches, and each later one covers a single watch.
    pub is_first: bool,
}

impl<Key: Eq + Hash> Lists<Key> {
    pub fn new(scopes: impl IntoIterator<Item = Scope>) -> Self {
        Self {
            unlisted: scopes.into_iter().collect(),
            has_first_list: false,
            listed: HashMap::new(),
        }
    }

    /// Records that a watch begins a new list.
    pub fn start(&mut self, scope: &Scope) {
        self.unlisted.insert(scope.clone());
        self.listed.insert(scope.clone(), HashSet::new());
    }

    /// Records that an object was listed, created or changed. It is ignored unless a list of its scope is being collected.
    pub fn add(&mut self, scope: &Scope, object: Key) {
        if let Some(listed) = self.listed.get_mut(scope) {
            listed.insert(object);
        }
    }

    /// Records that the list of a watch is complete, and returns the objects that exist. Returns `None` until every watch
    /// has had a complete list.
    pub fn finish(&mut self, scope: &Scope) -> Option<CompleteList<Key>> {
        self.unlisted.remove(scope);
        if self.has_first_list {
            return Some(CompleteList {
                scope: scope.clone(),
                objects: self.listed.remove(scope).unwrap_or_default(),
                is_first: false,
            });
        }
        if !self.unlisted.is_empty() {
            return None;
        }
        self.has_first_list = true;
        Some(CompleteList {
            scope: Scope::AllNamespaces,
            objects: self.listed.drain().flat_map(|(_, listed)| listed).collect(),
            is_first: true,
        })
    }
}
