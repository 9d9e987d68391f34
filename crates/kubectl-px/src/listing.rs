//! Decodes the objects of a list one by one, so that a single unreadable object does not make a
//! whole command fail.

use kube::Resource;
use runtime_kit::decode::{RawObject, Unreadable};
use serde::de::DeserializeOwned;

use crate::terminal::print_warning;

/// The objects of a list, divided into those that could be decoded and those that could not.
pub(crate) struct Listing<K> {
    pub(crate) readable: Vec<K>,
    pub(crate) unreadable: Vec<Unreadable<K>>,
}

impl<K: Resource<DynamicType = ()> + DeserializeOwned> Listing<K> {
    pub(crate) fn of(objects: impl IntoIterator<Item = RawObject<K>>) -> Self {
        let mut readable = Vec::new();
        let mut unreadable = Vec::new();
        for object in objects {
            match object.decode() {
                Ok(object) => readable.push(object),
                Err(object) => unreadable.push(*object),
            }
        }
        Self {
            readable,
            unreadable,
        }
    }

    /// Returns the readable objects, and prints a warning for each other one.
    pub(crate) fn skip_unreadable(self) -> Vec<K> {
        for object in self.unreadable {
            print_warning(&format!("{object}; it is skipped"));
        }
        self.readable
    }
}
