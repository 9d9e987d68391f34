//! Sets of the fields of an object, with which server-side apply records what each client owns.
//!
//! A set is a tree that follows the object. The *parts* of a value are its fields or list items. In
//! `metadata.managedFields`, a set has the format `FieldsV1`, such as `{"f:spec": {".": {}, "f:replicas": {}}}`. The key
//! `.` says that `spec` itself is in the set.

use std::collections::BTreeMap;
use std::fmt;

use serde_json::{Map, Value};

/// The greatest depth that is written. A deeper field is written as its ancestor, because otherwise `managedFields` could
/// nest deeper than parsers read.
const MAX_DEPTH: usize = 64;

/// The way from a value to one of its parts.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Step {
    /// A field of an object.
    Field(String),
    /// The item of a list that has these keys, as a JSON object.
    Keys(String),
    /// The item of a set, as JSON.
    Item(String),
    /// The item at a position. This server never records such a step, but clients may send one.
    Index(usize),
}

impl Step {
    pub(super) fn field(name: &str) -> Self {
        Self::Field(name.to_owned())
    }

    pub(super) fn keys(keys: Map<String, Value>) -> Self {
        Self::Keys(canonical(Value::Object(keys)))
    }

    pub(super) fn item(item: Value) -> Self {
        Self::Item(canonical(item))
    }

    /// Reads a key of `FieldsV1`. `Ok(None)` for a kind of step that a later version of Kubernetes may add.
    fn parse(key: &str) -> Result<Option<Self>, Malformed> {
        let (kind, text) = key.split_at_checked(2).ok_or(Malformed)?;
        let step = match kind {
            "f:" => Some(Self::field(text)),
            "k:" => serde_json::from_str(text).ok().map(Self::keys),
            "v:" => serde_json::from_str(text).ok().map(Self::item),
            "i:" => text.parse().ok().map(Self::Index),
            _ if kind.ends_with(':') => return Ok(None),
            _ => None,
        };
        step.map(Some).ok_or(Malformed)
    }

    fn to_key(&self) -> String {
        match self {
            Self::Field(name) => format!("f:{name}"),
            Self::Keys(keys) => format!("k:{keys}"),
            Self::Item(item) => format!("v:{item}"),
            Self::Index(index) => format!("i:{index}"),
        }
    }
}

/// Encodes a value with sorted keys, so that equal values have the same text.
fn canonical(mut value: Value) -> String {
    value.sort_all_objects();
    value.to_string()
}

/// Writes a step for error messages: `.spec`, `[name="a"]`, `[="a"]` or `[0]`.
impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Field(name) => write!(f, ".{name}"),
            Self::Keys(keys) => {
                let keys: Map<String, Value> = serde_json::from_str(keys).unwrap_or_default();
                let pairs: Vec<_> = keys.iter().map(|(k, v)| format!("{k}={v}")).collect();
                write!(f, "[{}]", pairs.join(","))
            },
            Self::Item(item) => write!(f, "[={item}]"),
            Self::Index(index) => write!(f, "[{index}]"),
        }
    }
}

/// The JSON is not `FieldsV1`.
#[derive(Debug)]
pub(super) struct Malformed;

/// A set of fields, as a tree. A field can be in the set without its parts, and they without it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct FieldSet {
    /// Whether the value at the root of this tree is in the set.
    pub(super) has_self: bool,
    /// The sets within the parts of the value. Empty sets are left out.
    parts: BTreeMap<Step, Self>,
}

impl FieldSet {
    /// The set that has only the value at its root.
    pub(super) fn root() -> Self {
        Self {
            has_self: true,
            parts: BTreeMap::new(),
        }
    }

    /// A set without parts: [`Self::root`] if `has_self` is true, and otherwise the empty set.
    pub(super) fn leaf(has_self: bool) -> Self {
        Self {
            has_self,
            parts: BTreeMap::new(),
        }
    }

    /// The set with the one field at this path.
    pub(super) fn of_path(path: &[&str]) -> Self {
        path.iter().rev().fold(Self::root(), |part, name| {
            let mut parent = Self::default();
            parent.add_part(Step::field(name), part);
            parent
        })
    }

    pub(super) fn is_empty(&self) -> bool {
        !self.has_self && self.parts.is_empty()
    }

    pub(super) fn has_parts(&self) -> bool {
        !self.parts.is_empty()
    }

    pub(super) fn part(&self, step: &Step) -> Option<&Self> {
        self.parts.get(step)
    }

    /// Adds the fields of a part.
    pub(super) fn add_part(&mut self, step: Step, part: Self) {
        if !part.is_empty() {
            self.parts.entry(step).or_default().add(part);
        }
    }

    pub(super) fn add(&mut self, other: Self) {
        self.has_self |= other.has_self;
        for (step, part) in other.parts {
            self.add_part(step, part);
        }
    }

    /// Removes a field with all its parts.
    pub(super) fn remove_field(&mut self, name: &str) {
        self.parts.remove(&Step::field(name));
    }

    /// Replaces each part by the result of `change`.
    pub(super) fn map_parts(&self, mut change: impl FnMut(&Step, &Self) -> Self) -> Self {
        let mut changed = Self::leaf(self.has_self);
        for (step, part) in &self.parts {
            changed.add_part(step.clone(), change(step, part));
        }
        changed
    }

    pub(super) fn intersection(&self, other: &Self) -> Self {
        let mut both = self.map_parts(|step, part| {
            other
                .part(step)
                .map_or_else(Self::default, |other| part.intersection(other))
        });
        both.has_self &= other.has_self;
        both
    }

    pub(super) fn without(&self, other: &Self) -> Self {
        let mut rest = self.map_parts(|step, part| {
            other
                .part(step)
                .map_or_else(|| part.clone(), |other| part.without(other))
        });
        rest.has_self &= !other.has_self;
        rest
    }

    /// The paths of all fields. The fields of an object come before their parts.
    pub(super) fn paths(&self) -> Vec<String> {
        let mut paths: Vec<_> = self
            .parts
            .iter()
            .filter(|(_, part)| part.has_self)
            .map(|(step, _)| step.to_string())
            .collect();
        for (step, part) in &self.parts {
            paths.extend(part.paths().iter().map(|path| format!("{step}{path}")));
        }
        paths
    }

    pub(super) fn from_json(json: &Value) -> Result<Self, Malformed> {
        let mut set = Self::default();
        for (key, part) in json.as_object().ok_or(Malformed)? {
            if key == "." {
                set.has_self = true;
            } else if let Some(step) = Step::parse(key)? {
                let mut part = Self::from_json(part)?;
                // A key with the value `{}` is in the set even without a `.`.
                part.has_self |= part.parts.is_empty();
                set.add_part(step, part);
            }
        }
        Ok(set)
    }

    pub(super) fn to_json(&self) -> Value {
        self.to_json_at(0)
    }

    fn to_json_at(&self, depth: usize) -> Value {
        let mut json = Map::new();
        if self.has_parts() && depth < MAX_DEPTH {
            if self.has_self && depth > 0 {
                json.insert(".".to_owned(), Value::Object(Map::new()));
            }
            json.extend(
                self.parts
                    .iter()
                    .map(|(step, part)| (step.to_key(), part.to_json_at(depth + 1))),
            );
        }
        Value::Object(json)
    }
}
