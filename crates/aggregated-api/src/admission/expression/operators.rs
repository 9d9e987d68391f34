//! The operators of CEL expressions, and their access to fields and elements.
//!
//! `&&`, `||` and `?:` are in the module `evaluate`, because they do not always evaluate all operands.

use std::cmp::Ordering;

use kube_cel::cel::common::ast::operators as op;
use kube_cel::cel::objects::Key;
use kube_cel::cel::{ExecutionError, Value};

use super::value::{self, Budget, Error, EvalResult, as_optional, failed, no_overload};

/// The ways to access a field or an element. They differ in their result if it is missing.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Lookup {
    /// `a.b` and `a[b]`.
    Value,
    /// `a.?b` and `a[?b]`.
    Optional,
    /// `has(a.b)`.
    Presence,
}

/// Applies the operator `name`, and pays from `budget` for the size of the operands that it reads.
pub(super) fn apply(name: &str, operands: &[Value], budget: &mut Budget) -> EvalResult {
    match (name, operands) {
        (op::LOGICAL_NOT, [Value::Bool(value)]) => Ok(Value::Bool(!value)),
        (op::NEGATE, [Value::Int(value)]) => arithmetic(op::SUBSTRACT, 0.into(), (*value).into()),
        (op::NEGATE, [Value::Float(value)]) => Ok(Value::Float(-value)),
        (op::NEGATE, [Value::Duration(value)]) => Ok(Value::Duration(-*value)),
        (op::INDEX | op::OPT_INDEX | op::OPT_SELECT, [container, key]) => {
            budget.weigh(key)?;
            let lookup = match name {
                op::INDEX => Lookup::Value,
                _ => Lookup::Optional,
            };
            look_up(container, key, lookup)
        },
        (op::IN, [key, map @ Value::Map(_)]) => {
            budget.weigh(key)?;
            look_up(map, key, Lookup::Presence)
        },
        (op::EQUALS | op::NOT_EQUALS, [other, Value::Null] | [Value::Null, other]) => {
            // A comparison with null does not read the other value, so that costs nothing.
            let is_null = matches!(other, Value::Null);
            let holds = if name == op::EQUALS {
                is_null
            } else {
                !is_null
            };
            Ok(holds.into())
        },
        (_, [left, right]) => {
            budget.weigh(left)?;
            budget.weigh(right)?;
            binary(name, left, right)
        },
        _ => Err(no_overload()),
    }
}

fn binary(name: &str, left: &Value, right: &Value) -> EvalResult {
    Ok(Value::Bool(match (name, right) {
        (op::EQUALS, _) => left == right,
        (op::NOT_EQUALS, _) => left != right,
        (op::IN, Value::List(items)) => items.contains(left),
        (op::LESS, _) => compare(left, right)?.is_lt(),
        (op::LESS_EQUALS, _) => compare(left, right)?.is_le(),
        (op::GREATER, _) => compare(left, right)?.is_gt(),
        (op::GREATER_EQUALS, _) => compare(left, right)?.is_ge(),
        _ => return arithmetic(name, left.clone(), right.clone()),
    }))
}

pub(super) fn compare(left: &Value, right: &Value) -> Result<Ordering, Error> {
    match (left, right) {
        (Value::Bytes(left), Value::Bytes(right)) => Ok(left.cmp(right)),
        (Value::Null, _) => Err(no_overload()),
        _ => left.partial_cmp(right).ok_or_else(no_overload),
    }
}

pub(super) fn arithmetic(name: &str, left: Value, right: Value) -> EvalResult {
    if let (op::ADD, Value::Bytes(left), Value::Bytes(right)) = (name, &left, &right) {
        return Ok([left.as_slice(), right.as_slice()].concat().into());
    }
    let result = match name {
        op::ADD => left + right,
        op::SUBSTRACT => left - right,
        op::MULTIPLY => left * right,
        op::DIVIDE => left / right,
        op::MODULO => left % right,
        _ => return Err(no_overload()),
    };
    result.map_err(|error| match error {
        ExecutionError::DivisionByZero(_) => failed("division by zero"),
        ExecutionError::RemainderByZero(_) => failed("modulus by zero"),
        ExecutionError::Overflow(..) => failed("integer overflow"),
        _ => no_overload(),
    })
}

/// Looks up a field of a map or an element of a list. Depending on `lookup`, a missing one is an error, an empty optional,
/// or `false`.
pub(super) fn look_up(container: &Value, key: &Value, lookup: Lookup) -> EvalResult {
    let Some(content) = as_optional(container) else {
        return look_up_in_plain(container, &to_key(key)?, lookup);
    };
    // The container is an optional, as after `.?`. All further steps are then optional, too.
    let further_lookup = match lookup {
        Lookup::Value | Lookup::Optional => Lookup::Optional,
        Lookup::Presence => Lookup::Presence,
    };
    look_up_in_plain(
        content.unwrap_or(&Value::Null),
        &to_key(key)?,
        further_lookup,
    )
}

/// Converts a value to the key of a map or the index of a list. A whole number such as `1.0` is a valid index.
fn to_key(value: &Value) -> Result<Key, Error> {
    let converted: Option<Key> = match value {
        Value::Float(number) => number.to_string().parse().map(Key::Int).ok(),
        other => other.clone().try_into().ok(),
    };
    converted.ok_or_else(|| failed("unsupported key type"))
}

/// Like [`look_up`], but it does not look into an optional.
fn look_up_in_plain(container: &Value, key: &Key, lookup: Lookup) -> EvalResult {
    let found = match (container, key) {
        (Value::Map(map), _) => map.get(key),
        (Value::List(items), Key::Int(i)) => usize::try_from(*i).ok().and_then(|i| items.get(i)),
        (Value::List(items), Key::Uint(i)) => usize::try_from(*i).ok().and_then(|i| items.get(i)),
        (Value::List(_), Key::Bool(_)) => return Err(no_overload()),
        (Value::List(_), _) => return Err(failed("unsupported index type 'string' in list")),
        _ => None,
    };
    match (lookup, found, container) {
        (Lookup::Presence, ..) => Ok(found.is_some().into()),
        (Lookup::Optional, ..) => Ok(value::optional(found.cloned())),
        (Lookup::Value, Some(found), _) => Ok(found.clone()),
        (Lookup::Value, None, Value::List(_)) => Err(failed(format!("index out of bounds: {key}"))),
        (Lookup::Value, None, _) => Err(failed(format!("no such key: {key}"))),
    }
}
