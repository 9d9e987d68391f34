//! What a schema says about merging in a server-side apply.
//!
//! The *parts* of a value are those of its fields or list items that can have owners of their own, which are called
//! managers. A [`Step`] identifies one part. An *atomic* value has no parts, and is owned and replaced as a whole.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

use super::field_set::{FieldSet, Step};

/// How the values of a schema are merged.
#[derive(Debug)]
pub(crate) struct Shape(pub(super) Form);

#[derive(Debug)]
pub(super) enum Form {
    String,
    Number,
    Boolean,
    List {
        items: Box<Shape>,
        identity: Identity,
    },
    Object {
        declared: BTreeMap<String, Shape>,
        /// The shape of all other fields, if it may have any.
        others: Option<Box<Shape>>,
        is_atomic: bool,
        /// Whether null is valid, or is replaced by a default.
        is_nullable: bool,
    },
    /// The schema has no type. Objects have their fields as parts, and lists are atomic.
    Any,
}

/// What identifies the items of a list (`x-kubernetes-list-type`).
#[derive(Debug)]
pub(super) enum Identity {
    /// Nothing: the list is replaced as a whole.
    Atomic,
    /// The whole item.
    Set,
    /// These fields, each with its default.
    Keys(Vec<(String, Option<Value>)>),
}

/// The parts of a value. A step has several values if a list has duplicates.
pub(super) type Parts<'a> = BTreeMap<Step, Vec<&'a Value>>;

static ANY: Shape = Shape(Form::Any);

impl Shape {
    /// Reads a structural schema.
    pub(crate) fn of(schema: &Value) -> Self {
        let keeps_unknown = false;
        Self::read(schema, keeps_unknown)
    }

    /// Reads one level of a schema. `keeps_unknown` says whether a level above preserves unknown fields.
    fn read(schema: &Value, keeps_unknown: bool) -> Self {
        let keeps_unknown = keeps_unknown || schema["x-kubernetes-preserve-unknown-fields"] == true;
        let read = |schema| Self::read(schema, keeps_unknown);
        Self(match schema["type"].as_str() {
            Some("string") => Form::String,
            Some("integer" | "number") => Form::Number,
            Some("boolean") => Form::Boolean,
            Some("array") => Form::List {
                items: Box::new(read(&schema["items"])),
                identity: Identity::of(schema),
            },
            Some("object") => {
                let properties = schema["properties"].as_object().into_iter().flatten();
                let declared: BTreeMap<_, _> = properties
                    .map(|(name, schema)| (name.clone(), read(schema)))
                    .collect();
                let others = match schema.get("additionalProperties") {
                    Some(Value::Bool(false)) => None,
                    Some(schema) => Some(read(schema)),
                    None => (keeps_unknown || declared.is_empty()).then_some(Self(Form::Any)),
                };
                Form::Object {
                    declared,
                    others: others.map(Box::new),
                    is_atomic: schema["x-kubernetes-map-type"] == "atomic",
                    is_nullable: schema["nullable"] == true || schema.get("default").is_some(),
                }
            },
            _ => Form::Any,
        })
    }

    /// Whether a value can only be owned and replaced as a whole.
    pub(super) fn is_atomic(&self, value: &Value) -> bool {
        match &self.0 {
            Form::String | Form::Number | Form::Boolean => true,
            Form::List { identity, .. } => matches!(identity, Identity::Atomic),
            Form::Object { is_atomic, .. } => *is_atomic,
            Form::Any => !value.is_object() && !value.is_null(),
        }
    }

    /// The value that remains when all parts are removed: `{}` for an object that must not be null, and otherwise null.
    /// kube-apiserver always leaves null, and then refuses the result for most objects.
    pub(super) fn emptied(&self) -> Value {
        match self.0 {
            Form::Object {
                is_nullable: false, ..
            } => Value::Object(Map::new()),
            Form::Object { .. }
            | Form::List { .. }
            | Form::Any
            | Form::String
            | Form::Number
            | Form::Boolean => Value::Null,
        }
    }

    /// Whether the schema names this field. It does not name the keys of a map.
    pub(super) fn declares(&self, step: &Step) -> bool {
        match (&self.0, step) {
            (Form::Object { declared, .. }, Step::Field(name)) => declared.contains_key(name),
            _ => false,
        }
    }

    /// The shape of a part.
    pub(super) fn part(&self, step: &Step) -> &Self {
        match (&self.0, step) {
            (Form::List { items, .. }, _) => items,
            (
                Form::Object {
                    declared, others, ..
                },
                Step::Field(name),
            ) => declared.get(name).or(others.as_deref()).unwrap_or(&ANY),
            _ => &ANY,
        }
    }

    /// The parts of a value, in its order. An atomic value has none.
    pub(super) fn ordered_parts<'a>(&self, value: &'a Value) -> Vec<(Step, &'a Value)> {
        match (&self.0, value) {
            _ if self.is_atomic(value) => Vec::new(),
            (Form::List { identity, .. }, Value::Array(items)) => items
                .iter()
                .map(|item| (identity.step(item), item))
                .collect(),
            (_, Value::Object(fields)) => fields
                .iter()
                .map(|(name, v)| (Step::field(name), v))
                .collect(),
            _ => Vec::new(),
        }
    }

    pub(super) fn parts<'a>(&self, value: &'a Value) -> Parts<'a> {
        let mut parts = Parts::new();
        for (step, part) in self.ordered_parts(value) {
            parts.entry(step).or_default().push(part);
        }
        parts
    }

    /// Returns `set` together with the declared fields that contain its members, such as `spec` for `spec.replicas`.
    /// Pruning needs them, because it removes such a parent with its last part.
    pub(super) fn with_parents(&self, set: &FieldSet) -> FieldSet {
        set.map_parts(|step, part| {
            let mut part = self.part(step).with_parents(part);
            part.has_self |= self.declares(step);
            part
        })
    }

    /// Replaces the parts of an atomic value in `set` by that whole value. A set has such parts if it was written before
    /// the schema made the value atomic.
    pub(super) fn widen_to_atomic(&self, set: &FieldSet) -> FieldSet {
        let is_container = matches!(self.0, Form::List { .. } | Form::Object { .. });
        // For a list or an object, the schema alone says whether it is atomic, so any value will do.
        if is_container && self.is_atomic(&Value::Null) {
            return FieldSet::root();
        }
        set.map_parts(|step, part| self.part(step).widen_to_atomic(part))
    }
}

impl Identity {
    fn of(list: &Value) -> Self {
        match list["x-kubernetes-list-type"].as_str() {
            Some("set") => Self::Set,
            Some("map") => {
                let names = list["x-kubernetes-list-map-keys"]
                    .as_array()
                    .into_iter()
                    .flatten()
                    .filter_map(Value::as_str);
                let default = |name| list["items"]["properties"][name].get("default").cloned();
                Self::Keys(names.map(|name| (name.to_owned(), default(name))).collect())
            },
            _ => Self::Atomic,
        }
    }

    /// The step that leads to this item of a list.
    pub(super) fn step(&self, item: &Value) -> Step {
        let Self::Keys(keys) = self else {
            return Step::item(item.clone());
        };
        let values = keys.iter().filter_map(|(name, default)| {
            let value = item.get(name).or(default.as_ref())?;
            Some((name.clone(), value.clone()))
        });
        Step::keys(values.collect())
    }
}
