//! What a controller keeps in memory about each object from one *pass* (one reconciliation) to the
//! next: the number of failed passes in a row, and the resourceVersion after its own last write.
//!
//! The controllers of Proxies and of pools use it. After a restart, a failing object is retried
//! immediately, and one write may be refused because the cache is outdated.

use std::collections::HashMap;
use std::time::Duration;

use kube::{Resource, ResourceExt};
use parking_lot::Mutex;
use runtime_kit::backoff::BackoffPolicy;

/// The state of all objects of a controller, by UID.
#[derive(Debug, Default)]
pub struct ObjectStates(Mutex<HashMap<String, ObjectState>>);

#[derive(Debug, Default)]
struct ObjectState {
    /// Failed passes in a row.
    failures: u32,
    /// The resourceVersion after our last write.
    written_version: Option<u64>,
}

impl ObjectStates {
    /// Counts a failed pass. Returns the delay of the next one.
    pub fn next_backoff(&self, object: &impl Resource) -> Duration {
        let failures = self.edit(object, |state| {
            state.failures = state.failures.saturating_add(1);
            state.failures
        });
        BackoffPolicy::default().delay(failures)
    }

    /// The number of failed passes in a row.
    pub fn failures(&self, object: &impl Resource) -> u32 {
        let states = self.0.lock();
        let state = states.get(&object.uid().unwrap_or_default());
        state.map_or(0, |state| state.failures)
    }

    /// Resets the number of failed passes, because one has succeeded.
    pub fn reset_backoff(&self, object: &impl Resource) {
        if let Some(state) = self.0.lock().get_mut(&object.uid().unwrap_or_default()) {
            state.failures = 0;
        }
    }

    /// Records the resourceVersion that the API server returned for a write.
    pub fn record_write(&self, object: &impl Resource, resource_version: Option<&str>) {
        if let Some(version) = resource_version.and_then(|version| version.parse().ok()) {
            self.edit(object, |state| {
                state.written_version = state.written_version.max(Some(version));
            });
        }
    }

    /// Whether this object, from the cache, is older than our last write. A pass over it would
    /// repeat the last action, and the API server would refuse its status write.
    pub fn is_outdated(&self, object: &impl Resource) -> bool {
        let version: Option<u64> = object
            .resource_version()
            .and_then(|version| version.parse().ok());
        let states = self.0.lock();
        let state = states.get(&object.uid().unwrap_or_default());
        let written = state.and_then(|state| state.written_version);
        version.is_some() && version < written
    }

    /// Forgets an object that was deleted.
    pub fn forget(&self, uid: &str) {
        self.0.lock().remove(uid);
    }

    fn edit<T>(&self, object: &impl Resource, change: impl FnOnce(&mut ObjectState) -> T) -> T {
        let mut states = self.0.lock();
        change(states.entry(object.uid().unwrap_or_default()).or_default())
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::ConfigMap;

    use super::*;

    fn object(uid: &str, resource_version: &str) -> ConfigMap {
        let mut object = ConfigMap::default();
        object.metadata.uid = Some(uid.into());
        object.metadata.resource_version = Some(resource_version.into());
        object
    }

    #[test]
    fn a_state_older_than_our_last_write_is_outdated() {
        let states = ObjectStates::default();
        assert!(!states.is_outdated(&object("u", "5")));
        states.record_write(&object("u", "5"), Some("11"));
        states.record_write(&object("u", "5"), Some("9"));
        assert!(
            states.is_outdated(&object("u", "9")),
            "versions are numbers, not text"
        );
        assert!(!states.is_outdated(&object("u", "11")));
        assert!(!states.is_outdated(&object("u", "not-a-number")));
        states.forget("u");
        assert!(!states.is_outdated(&object("u", "9")));
    }

    #[test]
    fn each_object_has_its_own_backoff_and_a_success_resets_it() {
        let states = ObjectStates::default();
        let a = object("a", "1");
        let b = object("b", "1");
        for _ in 0..5 {
            states.next_backoff(&a);
        }
        assert_eq!(states.failures(&a), 5);
        assert!(states.next_backoff(&b) <= Duration::from_secs(1));
        states.reset_backoff(&a);
        assert_eq!(states.failures(&a), 0);
        assert!(states.next_backoff(&a) <= Duration::from_secs(1));
    }
}
