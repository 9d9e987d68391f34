//! What all parts of the CEL interpreter share: helpers for values, its errors, and the budget that limits its work.

use std::collections::HashMap;
use std::sync::Arc;

use kube_cel::cel::Value;
use kube_cel::cel::objects::{Key, Map, Opaque, OptionalValue};
use serde_json::Value as Json;

use super::authorizer::AuthorizerQuestion;
use super::urls::Url;

/// The highest cost of one expression, as in kube-apiserver. A unit is a node, an element, or [`BYTES_PER_UNIT`] of text.
const MAX_EXPRESSION_COST: usize = 1_000_000;
/// The highest cost of all expressions of one policy or webhook together. It also limits the memory of their variables.
const MAX_COST: usize = 2_500_000;
pub(super) const BYTES_PER_UNIT: usize = 10;
/// The deepest nesting of a value. Values are compared, copied and dropped by recursion.
const MAX_VALUE_DEPTH: usize = 128;

#[derive(Clone, Debug)]
pub(super) enum Error {
    /// An error in the sense of CEL: `&&` and `||` ignore it if the other operand decides.
    Failed(String),
    /// An error that no operator ignores, such as an exhausted budget. It ends the evaluation.
    Aborted(String),
    /// The evaluation needs an answer of the authorizer.
    Ask(Box<AuthorizerQuestion>),
}

/// The result of evaluating an expression or a part of it.
pub(super) type EvalResult = Result<Value, Error>;

pub(super) fn failed(why: impl Into<String>) -> Error {
    Error::Failed(why.into())
}

/// CEL's error for a function or operator that does not accept the types of its operands.
pub(super) fn no_overload() -> Error {
    failed("no such overload")
}

/// Counts the work of the expressions of one policy or webhook, and limits it.
#[derive(Default)]
pub(super) struct Budget {
    spent: usize,
    limit: usize,
}

impl Budget {
    /// Lets the next expression spend [`MAX_EXPRESSION_COST`], or what is left of [`MAX_COST`] if that is less.
    pub(super) fn start_expression(&mut self) {
        self.limit = MAX_COST.min(self.spent + MAX_EXPRESSION_COST);
    }

    pub(super) fn spent(&self) -> usize {
        self.spent
    }

    /// Pays for some work. Call it before the work is done.
    pub(super) fn spend(&mut self, cost: usize) -> Result<(), Error> {
        if cost > self.limit - self.spent {
            self.spent = self.limit;
            let why = "operation cancelled: actual cost limit exceeded";
            return Err(Error::Aborted(why.to_owned()));
        }
        self.spent += cost;
        Ok(())
    }

    /// Pays for the size of a value with all its nested parts, and returns the cost.
    pub(super) fn weigh(&mut self, value: &Value) -> Result<usize, Error> {
        let before = self.spent;
        self.visit(value, 0)?;
        Ok(self.spent - before)
    }

    fn visit(&mut self, value: &Value, depth: usize) -> Result<(), Error> {
        if depth > MAX_VALUE_DEPTH {
            return Err(Error::Aborted("a value is nested too deeply".to_owned()));
        }
        self.spend(1)?;
        match value {
            Value::String(text) => self.spend(text.len() / BYTES_PER_UNIT),
            Value::Bytes(bytes) => self.spend(bytes.len() / BYTES_PER_UNIT),
            Value::List(items) => items.iter().try_for_each(|v| self.visit(v, depth + 1)),
            Value::Map(map) => map.map.iter().try_for_each(|(key, value)| {
                self.visit(&key.into(), depth + 1)?;
                self.visit(value, depth + 1)
            }),
            _ => match as_optional(value) {
                Some(Some(inner)) => self.visit(inner, depth + 1),
                _ => self.spend(downcast(value).map_or(0, Url::bytes) / BYTES_PER_UNIT),
            },
        }
    }
}

/// Converts JSON to CEL. Keys stay as they are: policies see objects without a schema, so no name is escaped.
pub(in crate::admission) fn from_json(json: &Json) -> Value {
    match json {
        Json::Null => Value::Null,
        Json::Bool(value) => Value::Bool(*value),
        Json::Number(number) => number.as_i64().map_or_else(
            || Value::Float(number.as_f64().unwrap_or(f64::NAN)),
            Value::Int,
        ),
        Json::String(text) => text.as_str().into(),
        Json::Array(items) => list(items.iter().map(from_json).collect()),
        Json::Object(fields) => map(fields
            .iter()
            .map(|(name, value)| (name.as_str().into(), from_json(value)))
            .collect()),
    }
}

pub(super) fn list(items: Vec<Value>) -> Value {
    Value::List(Arc::new(items))
}

pub(super) fn map(entries: HashMap<Key, Value>) -> Value {
    Value::Map(Map {
        map: Arc::new(entries),
    })
}

pub(super) fn key(value: Value) -> Result<Key, Error> {
    value.try_into().map_err(|_| failed("unsupported key type"))
}

pub(super) fn int(number: usize) -> Value {
    Value::Int(i64::try_from(number).unwrap_or(i64::MAX))
}

pub(super) fn optional(value: Option<Value>) -> Value {
    let value = value.map_or_else(OptionalValue::none, OptionalValue::of);
    Value::Opaque(Arc::new(value))
}

/// The content of an optional value of CEL. The outer `None` means that the value has another type.
#[expect(clippy::option_option, reason = "the inner one is the optional of CEL")]
pub(super) fn as_optional(value: &Value) -> Option<Option<&Value>> {
    downcast(value).map(OptionalValue::value)
}

pub(super) fn downcast<T: Opaque>(value: &Value) -> Option<&T> {
    match value {
        Value::Opaque(opaque) => opaque.downcast_ref(),
        _ => None,
    }
}

/// A type as a value, such as `string` in `type(x) == string`.
#[derive(Debug, PartialEq, Eq)]
struct Type(String);

impl Opaque for Type {
    fn runtime_type_name(&self) -> &'static str {
        "type"
    }
}

pub(super) fn type_named(name: &str) -> Option<Value> {
    let names = "bool bytes double int list map null_type optional_type string type uint";
    let is_type = names.split(' ').any(|known| known == name);
    is_type.then(|| Value::Opaque(Arc::new(Type(name.to_owned()))))
}

pub(super) fn type_of(value: &Value) -> Value {
    let name = match value {
        Value::Float(_) => "double".to_owned(),
        Value::Null => "null_type".to_owned(),
        Value::Opaque(opaque) => opaque.runtime_type_name().to_owned(),
        other => other.type_of().to_string(),
    };
    Value::Opaque(Arc::new(Type(name)))
}
