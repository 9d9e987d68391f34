//! Checks that the manifest of a server-side apply has the structure of the schema, so that it can be merged.
//!
//! Constraints such as `required` are checked later, on the merged object. A [`Shape`] is the part of a schema that
//! matters for merging, and a [`Step`] leads from a value to one of its fields or items.

use std::collections::BTreeSet;

use serde_json::{Map, Value};

use super::field_set::Step;
use super::shape::{Form, Identity, Shape};

/// The first field that does not fit the schema.
#[derive(Debug, thiserror::Error)]
#[error("{path}: {why}")]
pub(super) struct Misfit {
    path: String,
    why: String,
}

impl Misfit {
    fn new(why: impl Into<String>) -> Self {
        Self {
            path: String::new(),
            why: why.into(),
        }
    }

    /// Puts a step in front of the path, while the error travels from the field up to the root.
    fn within(mut self, step: &Step) -> Self {
        self.path.insert_str(0, &step.to_string());
        self
    }
}

/// Fails for unknown fields, wrong types, and items of lists that cannot be told apart. Every field may be null.
pub(super) fn check(shape: &Shape, value: &Value) -> Result<(), Misfit> {
    let expected = match (&shape.0, value) {
        (Form::Any, _)
        | (_, Value::Null)
        | (Form::String, Value::String(_))
        | (Form::Number, Value::Number(_))
        | (Form::Boolean, Value::Bool(_)) => return Ok(()),
        (Form::List { items, identity }, Value::Array(list)) => {
            return check_list(items, identity, list);
        },
        (Form::Object { others, .. }, Value::Object(fields)) => {
            return fields.iter().try_for_each(|(name, field)| {
                let step = Step::field(name);
                let checked = if others.is_some() || shape.declares(&step) {
                    check(shape.part(&step), field)
                } else {
                    Err(Misfit::new("field not declared in schema"))
                };
                checked.map_err(|misfit| misfit.within(&step))
            });
        },
        (Form::String, _) => "string",
        (Form::Number, _) => "numeric (int or float)",
        (Form::Boolean, _) => "boolean",
        (Form::List { .. }, _) => "list",
        (Form::Object { .. }, _) => "map",
    };
    let given = runtime_kit::shortened(&value.to_string(), 100);
    Err(Misfit::new(format!("expected {expected}, got {given}")))
}

/// Whether an item of a list with key fields has none of them. `step` is the step that leads to the item.
fn lacks_keys(item: &Value, step: &Step) -> bool {
    !item.is_object() || *step == Step::keys(Map::new())
}

/// Checks the items of a list. Unless the list is replaced as a whole, no two items may have the same identity.
fn check_list(items: &Shape, identity: &Identity, list: &[Value]) -> Result<(), Misfit> {
    let mut seen = BTreeSet::new();
    for (index, item) in list.iter().enumerate() {
        let step = match identity {
            Identity::Atomic => Step::Index(index),
            Identity::Set | Identity::Keys(_) => identity.step(item),
        };
        if let Identity::Keys(keys) = identity
            && lacks_keys(item, &step)
        {
            let names: Vec<_> = keys.iter().map(|(name, _)| name).collect();
            let why = format!("element {index}: must be a map with the key fields {names:?}");
            return Err(Misfit::new(why));
        }
        check(items, item).map_err(|misfit| misfit.within(&step))?;
        let duplicate = seen.replace(step);
        if let Some(step) = duplicate {
            return Err(Misfit::new(format!("duplicate entries for key {step}")));
        }
    }
    Ok(())
}
