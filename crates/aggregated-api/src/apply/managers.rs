//! Who owns which fields of an object for server-side apply, and how `metadata.managedFields` stores that.
//!
//! An owner is called a manager. It has one entry for its applies, and others for its ordinary updates.

use std::collections::BTreeMap;
use std::fmt;

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{FieldsV1, ManagedFieldsEntry, Time};

use super::field_set::FieldSet;

const FIELDS_TYPE: &str = "FieldsV1";
/// The largest number of entries for updates. Older entries are merged under the manager name [`ANCIENT_CHANGES`].
const MAX_UPDATERS: usize = 10;
const ANCIENT_CHANGES: &str = "ancient-changes";

/// Identifies an entry of `managedFields`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Manager {
    pub(super) name: String,
    pub(super) operation: Operation,
    pub(super) subresource: String,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Operation {
    Apply,
    /// A manager has an entry for each API version in which it updates.
    Update(String),
}

/// Names the manager in the message of a conflict.
impl fmt::Display for Manager {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.name)?;
        if !self.subresource.is_empty() {
            write!(f, " with subresource {:?}", self.subresource)?;
        }
        match &self.operation {
            Operation::Apply => Ok(()),
            Operation::Update(api_version) => write!(f, " using {api_version}"),
        }
    }
}

/// The fields of one manager.
#[derive(Clone, Debug)]
pub(super) struct Owned {
    pub(super) fields: FieldSet,
    /// The API version to which the paths of these fields refer.
    pub(super) api_version: String,
    /// When the manager last changed the object.
    pub(super) time: Option<Timestamp>,
}

/// The managers of an object.
#[derive(Clone, Debug, Default)]
pub(crate) struct Managers(pub(super) BTreeMap<Manager, Owned>);

impl Managers {
    /// Reads `managedFields`. There are no managers if an entry is malformed.
    pub(crate) fn decode(entries: Option<&[ManagedFieldsEntry]>) -> Self {
        let managers: Option<_> = entries.into_iter().flatten().map(decode_entry).collect();
        Self(managers.unwrap_or_default())
    }

    /// The managers with which an update starts, if its body has `given` as `managedFields`. `[]` and `[{}]` remove all
    /// managers. If the field is missing or malformed, the `stored` managers are kept.
    pub(crate) fn requested(
        given: Option<&[ManagedFieldsEntry]>,
        stored: Option<&[ManagedFieldsEntry]>,
    ) -> Self {
        match given {
            Some([]) => Self::default(),
            Some([entry]) if *entry == ManagedFieldsEntry::default() => Self::default(),
            _ => {
                let requested = Self::decode(given);
                if requested.is_empty() {
                    Self::decode(stored)
                } else {
                    requested
                }
            },
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Writes `managedFields`: applies before updates, each from old to new. Leaves out managers without fields.
    pub(crate) fn encode(&self) -> Option<Vec<ManagedFieldsEntry>> {
        let mut managers: Vec<_> = self.0.iter().collect();
        managers.retain(|(_, owned)| owned.fields.has_parts());
        managers.sort_by_key(|(manager, owned)| {
            let is_update = manager.operation != Operation::Apply;
            (is_update, owned.time)
        });
        let text = |text: &str| (!text.is_empty()).then(|| text.to_owned());
        let entries = managers.iter().map(|(manager, owned)| ManagedFieldsEntry {
            manager: text(&manager.name),
            operation: text(match manager.operation {
                Operation::Apply => "Apply",
                Operation::Update(_) => "Update",
            }),
            subresource: text(&manager.subresource),
            api_version: text(&owned.api_version),
            time: owned.time.map(Time),
            fields_type: text(FIELDS_TYPE),
            fields_v1: Some(FieldsV1(owned.fields.to_json())),
        });
        (!managers.is_empty()).then(|| entries.collect())
    }

    /// Adds to the fields of a manager, and sets its time.
    pub(super) fn add(&mut self, manager: Manager, mut owned: Owned) {
        if let Some(before) = self.0.remove(&manager) {
            owned.fields.add(before.fields);
        }
        self.0.insert(manager, owned);
    }

    /// Merges the oldest entries of updates, until there are at most [`MAX_UPDATERS`]. Only those of the same version can
    /// be merged.
    ///
    /// It visits the entries from old to new. The oldest of each version is only remembered. Each later one is moved into the
    /// entry [`ANCIENT_CHANGES`] of its version, which saves one entry.
    pub(super) fn limit_updaters(&mut self) {
        let mut updaters: Vec<_> = self
            .0
            .iter()
            .filter(|(manager, _)| manager.operation != Operation::Apply)
            .map(|(manager, owned)| (owned.time, manager.clone()))
            .collect();
        updaters.sort();
        let mut excess = updaters.len().saturating_sub(MAX_UPDATERS);
        let mut oldest_of_version = BTreeMap::new();
        for (_, manager) in updaters {
            if excess == 0 {
                return;
            }
            let ancient = Manager {
                name: ANCIENT_CHANGES.to_owned(),
                operation: manager.operation.clone(),
                subresource: String::new(),
            };
            let oldest = oldest_of_version
                .entry(manager.operation.clone())
                .or_insert_with(|| manager.clone());
            if manager == *oldest || manager == ancient {
                continue;
            }
            // Moving one entry into a new `ancient` entry would save nothing. So the first merge in a version also moves
            // the oldest entry of that version.
            if !self.0.contains_key(&ancient) {
                self.move_fields(oldest, &ancient);
            }
            self.move_fields(&manager, &ancient);
            excess -= 1;
        }
    }

    /// Removes the entry of the manager `from`, and gives its fields to `to`.
    fn move_fields(&mut self, from: &Manager, to: &Manager) {
        if let Some(owned) = self.0.remove(from) {
            self.add(to.clone(), owned);
        }
    }
}

/// Reads one entry of `managedFields`. Returns `None` if it is malformed.
fn decode_entry(entry: &ManagedFieldsEntry) -> Option<(Manager, Owned)> {
    let api_version = entry.api_version.clone().filter(|v| !v.is_empty())?;
    let operation = match entry.operation.as_deref()? {
        "Apply" => Operation::Apply,
        "Update" => Operation::Update(api_version.clone()),
        _ => return None,
    };
    let time = entry.time.as_ref().map(|time| time.0);
    // Clients cannot read a list in which one object has a time before the year 0.
    let is_too_old = time.is_some_and(|time| time < Timestamp::UNIX_EPOCH);
    if is_too_old || entry.fields_type.as_deref() != Some(FIELDS_TYPE) {
        return None;
    }
    let fields = match &entry.fields_v1 {
        Some(FieldsV1(json)) => FieldSet::from_json(json).ok()?,
        None => FieldSet::default(),
    };
    let manager = Manager {
        name: entry.manager.clone().unwrap_or_default(),
        operation,
        subresource: entry.subresource.clone().unwrap_or_default(),
    };
    let owned = Owned {
        fields,
        api_version,
        time,
    };
    Some((manager, owned))
}

/// Whether two `managedFields` differ at most in their times.
pub(crate) fn have_same_owners(
    a: Option<&[ManagedFieldsEntry]>,
    b: Option<&[ManagedFieldsEntry]>,
) -> bool {
    let without_times = |entries| {
        Managers::decode(entries)
            .0
            .into_iter()
            .map(|(manager, owned)| (manager, owned.api_version, owned.fields))
    };
    without_times(a).eq(without_times(b))
}
