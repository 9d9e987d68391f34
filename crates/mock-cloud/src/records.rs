//! Records the mock cloud's creates, deletes and instances. With these, a test can check that the
//! operator has created exactly one instance although it crashed.

use std::collections::VecDeque;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::{
    faults::{Fault, Op},
    model::{ErrorCode, Labels},
};

/// The number of entries that each list keeps. Older ones are dropped.
const KEPT: usize = 50_000;

/// A create or delete that the cloud has received, also if it was refused.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Call {
    pub at: Timestamp,
    pub op: Op,
    pub zone: String,
    /// Name of the instance, or its ID.
    pub target: String,
    /// The error with which the call was refused, or `None` if it was carried out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refused: Option<ErrorCode>,
    /// The fault that was injected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fault: Option<Fault>,
}

/// An instance that exists or has been deleted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CreatedInstance {
    pub id: String,
    pub name: String,
    pub zone: String,
    pub labels: Labels,
    pub created_at: Timestamp,
    /// When it ceased to exist, or `None` while it exists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deleted_at: Option<Timestamp>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Records {
    pub(crate) calls: VecDeque<Call>,
    pub(crate) created: VecDeque<CreatedInstance>,
}

impl Records {
    pub(crate) fn call(&mut self, call: Call) {
        self.calls.push_back(call);
        while self.calls.len() > KEPT {
            self.calls.pop_front();
        }
    }

    pub(crate) fn add_instance(&mut self, instance: CreatedInstance) {
        self.created.push_back(instance);
        while self.created.len() > KEPT {
            self.created.pop_front();
        }
    }

    pub(crate) fn set_deleted(&mut self, id: u64, at: Timestamp) {
        // The entries are in the order of their IDs.
        let numeric_id = |entry: &CreatedInstance| entry.id.parse::<u64>().ok();
        let index = self
            .created
            .binary_search_by_key(&Some(id), numeric_id)
            .ok();
        if let Some(entry) = index.and_then(|index| self.created.get_mut(index)) {
            entry.deleted_at = Some(at);
        }
    }
}
