//! The functions that CEL expressions of admission policies can call, with the results that they have in kube-apiserver.
//!
//! Most come from the crates `cel` and kube-cel, which this file calls *the library*. This module implements those that
//! the library evaluates differently from kube-apiserver, and those that policies call often. Each call is paid from the
//! expression's [`Budget`], by the size of its operands and its result.

use std::borrow::Cow;
use std::ops::RangeInclusive;
use std::sync::LazyLock;

use kube_cel::KubeCelExt;
use kube_cel::cel::common::ast::{CallExpr, Expr, operators as op};
use kube_cel::cel::{Context, ExecutionError, IdedExpr, Value};
use runtime_kit::shortened;

use super::patterns::ConstantPatterns;
use super::value::{self, BYTES_PER_UNIT, Budget, EvalResult, as_optional, failed, no_overload};
use super::{operators, patterns, urls};

/// Matches a quantity with ten or more decimals, or with an exponent of -10 or less.
const TOO_FINE_QUANTITY: &str = r"\.\d{10}|[eE]-0*[1-9]\d";
/// Matches a valid duration, such as `1h30m`.
const DURATION_SYNTAX: &str = r"^(0|-?((\d+\.?\d*|\.\d+)(ns|us|ms|s|m|h))+)$";
/// Quantities of this size or more are refused.
const MAX_QUANTITY: f64 = 1e19;

static LIBRARY: LazyLock<Context<'static>> = LazyLock::new(|| Context::default().with_all());

/// How many operands a function takes, counting its receiver, or `None` if the function is not supported. Calls with more
/// operands must be refused, because the library would ignore those, such as the time zone of `getHours`.
#[rustfmt::skip]
pub(super) fn arity(name: &str) -> Option<RangeInclusive<usize>> {
    Some(match name {
        "optional.none" | "format.byte" | "format.date" | "format.datetime" | "format.dns1035Label"
        | "format.dns1035LabelPrefix" | "format.dns1123Label" | "format.dns1123LabelPrefix" | "format.dns1123Subdomain"
        | "format.dns1123SubdomainPrefix" | "format.labelValue" | "format.qualifiedName" | "format.uri"
        | "format.uuid" => 0..=0,
        "allowed" | "asApproximateFloat" | "asInteger" | "bool" | "bytes" | "cidr" | "distinct" | "double" | "duration"
        | "dyn" | "error" | "errored" | "family" | "first" | "format.named" | "getDate" | "getDayOfMonth" | "getDayOfWeek"
        | "getDayOfYear" | "getEscapedPath" | "getFullYear" | "getHost" | "getHostname" | "getHours" | "getMilliseconds"
        | "getMinutes" | "getMonth" | "getPort" | "getQuery" | "getScheme" | "getSeconds" | "hasValue" | "int" | "ip"
        | "ip.isCanonical" | "isCIDR" | "isGlobalUnicast" | "isIP" | "isInteger" | "isLinkLocalMulticast"
        | "isLinkLocalUnicast" | "isLoopback" | "isQuantity" | "isSemver" | "isSorted" | "isURL" | "isUnspecified" | "last"
        | "lists.range" | "lowerAscii" | "major" | "masked" | "max" | "min" | "minor" | "optional.of"
        | "optional.ofNonZeroValue" | "patch" | "prefixLength" | "quantity" | "reason" | "reverse" | "semver" | "sign"
        | "size" | "sort" | "string" | "strings.quote" | "sum" | "timestamp" | "trim" | "type" | "uint" | "upperAscii"
        | "url" | "value" => 1..=1,
        "flatten" | "join" => 1..=2,
        "add" | "charAt" | "check" | "compareTo" | "contains" | "containsCIDR" | "containsIP" | "endsWith" | "find"
        | "format" | "group" | "isGreaterThan" | "isLessThan" | "matches" | "name" | "namespace" | "or" | "orValue" | "path"
        | "resource" | "sets.contains" | "sets.equivalent" | "sets.intersects" | "startsWith" | "sub" | "subresource"
        | "validate" => 2..=2,
        "findAll" | "indexOf" | "lastIndexOf" | "split" | "substring" => 2..=3,
        "serviceAccount" | "slice" => 3..=3,
        "replace" => 3..=4,
        _ => return None,
    })
}

/// The name of the function and its operands. In `sets.contains(a, b)`, `sets` is a part of the name.
pub(super) fn resolve(call: &CallExpr) -> (Cow<'_, str>, Vec<&IdedExpr>) {
    let target = call.target.as_deref();
    if let Some(Expr::Ident(prefix)) = target.map(|target| &target.expr) {
        let name = format!("{prefix}.{}", call.func_name);
        if arity(&name).is_some() {
            return (name.into(), call.args.iter().collect());
        }
    }
    let operands = target.into_iter().chain(&call.args).collect();
    (call.func_name.as_str().into(), operands)
}

/// Calls a function. For a method, the receiver is the first operand. `constants` has the regular expressions that were
/// compiled with the expression.
pub(super) fn call(
    name: &str,
    operands: &[Value],
    constants: Option<&ConstantPatterns>,
    budget: &mut Budget,
) -> EvalResult {
    if let Some(outcome) = call_if_free(name, operands) {
        return outcome;
    }
    let weights = operands
        .iter()
        .map(|operand| budget.weigh(operand))
        .collect::<Result<Vec<_>, _>>()?;
    budget.spend(extra_cost(name, operands, &weights))?;
    if let Some(outcome) = urls::call(name, operands) {
        let result = outcome?;
        budget.weigh(&result)?;
        return Ok(result);
    }
    match (name, operands) {
        ("size" | "contains" | "startsWith" | "endsWith", _) => inspect_text(name, operands),
        ("matches" | "find" | "findAll", _) => search_text(name, operands, constants, budget),
        // A negative limit means that there is no limit.
        ("replace" | "split", [without_limit @ .., Value::Int(..0)]) => {
            call(name, without_limit, constants, budget)
        },
        ("split", [Value::String(text), Value::String(separator), limit @ ..])
            if separator.is_empty() =>
        {
            let max_items = match limit {
                [Value::Int(number)] => max_results(*number),
                _ => usize::MAX,
            };
            Ok(split_into_characters(text, max_items))
        },
        ("join" | "sum" | "min" | "max", _) => reduce_list(name, operands, budget),
        ("bool" | "bytes" | "double" | "duration" | "int" | "string" | "timestamp" | "uint", _) => {
            convert(name, operands, budget)
        },
        ("quantity", [Value::String(text)]) => {
            let quantity = call_library(name, operands, budget)?;
            check_quantity(&quantity, text, budget)?;
            Ok(quantity)
        },
        ("format.named", _) => match call_library(name, operands, budget)? {
            Value::Null => Ok(value::optional(None)),
            format => Ok(value::optional(Some(format))),
        },
        _ => call_library(name, operands, budget),
    }
}

/// Calls a function that takes constant time, so that its operands cost nothing. Returns `None` for any other call.
fn call_if_free(name: &str, operands: &[Value]) -> Option<EvalResult> {
    let outcome = match (name, operands) {
        ("dyn", [operand]) => Ok(operand.clone()),
        ("type", [operand]) => Ok(value::type_of(operand)),
        ("size", [Value::List(items)]) => Ok(value::int(items.len())),
        ("size", [Value::Map(map)]) => Ok(value::int(map.map.len())),
        ("hasValue", [optional]) => match as_optional(optional) {
            Some(content) => Ok(content.is_some().into()),
            None => Err(no_overload()),
        },
        ("value", [optional]) => match as_optional(optional) {
            Some(Some(content)) => Ok(content.clone()),
            Some(None) => Err(failed("optional.none() dereference")),
            None => Err(no_overload()),
        },
        _ => return None,
    };
    Some(outcome)
}

/// Calls `size`, `contains`, `startsWith` or `endsWith`.
fn inspect_text(name: &str, operands: &[Value]) -> EvalResult {
    use Value::{Bytes, String};
    match (name, operands) {
        ("size", [String(text)]) => Ok(value::int(text.chars().count())),
        ("size", [Bytes(bytes)]) => Ok(value::int(bytes.len())),
        ("contains", [String(text), String(part)]) => Ok(text.contains(&**part).into()),
        ("startsWith", [String(text), String(part)]) => Ok(text.starts_with(&**part).into()),
        ("endsWith", [String(text), String(part)]) => Ok(text.ends_with(&**part).into()),
        _ => Err(no_overload()),
    }
}

/// Calls `matches`, `find` or `findAll`, which search a text for a regular expression.
fn search_text(
    name: &str,
    operands: &[Value],
    constants: Option<&ConstantPatterns>,
    budget: &mut Budget,
) -> EvalResult {
    let [Value::String(text), Value::String(pattern), limit @ ..] = operands else {
        return Err(no_overload());
    };
    let regex = match constants.and_then(|constants| constants.get(pattern)) {
        Some(compiled) => compiled,
        None => patterns::compile(pattern, budget)?,
    };
    let mut matched_texts = regex
        .find_iter(text)
        .map(|found| Value::from(found.as_str()));
    match (name, limit) {
        ("matches", _) => Ok(regex.is_match(text).into()),
        ("find", _) => Ok(matched_texts.next().unwrap_or_else(|| "".into())),
        ("findAll", []) => Ok(value::list(matched_texts.collect())),
        ("findAll", [Value::Int(number)]) => {
            let first_texts = matched_texts.take(max_results(*number));
            Ok(value::list(first_texts.collect()))
        },
        _ => Err(no_overload()),
    }
}

/// Calls `join`, `sum`, `min` or `max`, which make one value of the items of a list.
fn reduce_list(name: &str, operands: &[Value], budget: &mut Budget) -> EvalResult {
    use Value::{Bytes, Int, List, String};
    match (name, operands) {
        ("join", [List(items), ..]) if !items.iter().all(|item| matches!(item, String(_))) => {
            Err(no_overload())
        },
        ("sum", [List(items)]) => {
            let mut terms = items.iter().cloned();
            let first = terms.next().unwrap_or(Int(0));
            if matches!(first, String(_) | Bytes(_) | List(_)) {
                return Err(no_overload());
            }
            terms.try_fold(first, |sum, term| operators::arithmetic(op::ADD, sum, term))
        },
        ("min" | "max", [other]) if !matches!(other, List(_)) => Err(no_overload()),
        _ => call_library(name, operands, budget),
    }
}

/// Calls a function that converts its operand to the type `name`, such as `int('5')`.
fn convert(name: &str, operands: &[Value], budget: &mut Budget) -> EvalResult {
    use Value::{Bool, Bytes, Duration, Float, String, Timestamp};
    match (name, operands) {
        ("bool", [same @ Bool(_)])
        | ("bytes", [same @ Bytes(_)])
        | ("duration", [same @ Duration(_)])
        | ("timestamp", [same @ Timestamp(_)]) => Ok(same.clone()),
        ("bool", [String(text)]) => match text.as_str() {
            "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true.into()),
            "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false.into()),
            _ => Err(conversion_error("bool")),
        },
        ("int", [Timestamp(time)]) => Ok(time.timestamp().into()),
        ("int" | "uint", [Float(number)]) if number.is_nan() => Err(failed("integer overflow")),
        ("int" | "uint" | "double", [String(_)]) => {
            call_library(name, operands, budget).map_err(|error| match error {
                value::Error::Failed(_) => conversion_error(name),
                other => other,
            })
        },
        ("string", [Bool(value)]) => Ok(value.to_string().into()),
        ("string", [Duration(duration)]) => Ok(format!("{}s", duration.as_seconds_f64()).into()),
        ("string", [Timestamp(time)]) => {
            let in_utc: jiff::Timestamp = time.to_rfc3339().parse().map_err(|_| no_overload())?;
            Ok(in_utc.to_string().into())
        },
        // The syntax is checked first, because the library would read the invalid `1h30` as one hour.
        ("duration", [String(text)]) => {
            if !patterns::compile(DURATION_SYNTAX, budget)?.is_match(text) {
                return Err(conversion_error("google.protobuf.Duration"));
            }
            call_library(name, operands, budget)
        },
        // Convert to UTC, so that `getHours` and similar functions do not depend on the offset in the text.
        ("timestamp", _) => match call_library(name, operands, budget)? {
            Timestamp(time) => Ok(Timestamp(time.to_utc().fixed_offset())),
            _ => Err(no_overload()),
        },
        _ => call_library(name, operands, budget),
    }
}

/// Refuses a quantity that is very large or very fine, because the library overflows when it compares quantities with very
/// different exponents. `text` is what it was parsed from.
fn check_quantity(quantity: &Value, text: &str, budget: &mut Budget) -> Result<(), value::Error> {
    let size = call_library("asApproximateFloat", std::slice::from_ref(quantity), budget)?;
    let is_too_fine = patterns::compile(TOO_FINE_QUANTITY, budget)?.is_match(text);
    let is_in_range = matches!(size, Value::Float(number) if number.abs() < MAX_QUANTITY);
    if is_too_fine || !is_in_range {
        return Err(failed("the quantity is too large or has too many digits"));
    }
    Ok(())
}

/// Splits a text into its characters. The result has at most `limit` items, and the last one has the rest of the text.
fn split_into_characters(text: &str, limit: usize) -> Value {
    let starts: Vec<_> = text
        .char_indices()
        .map(|(start, _)| start)
        .take(limit)
        .collect();
    let ends = starts.iter().skip(1).copied().chain([text.len()]);
    let parts = starts
        .iter()
        .zip(ends)
        .map(|(&start, end)| text[start..end].into());
    value::list(parts.collect())
}

/// The number of results that the `limit` argument of a function allows. A negative limit allows any number.
fn max_results(limit: i64) -> usize {
    usize::try_from(limit).unwrap_or(usize::MAX)
}

fn conversion_error(to: &str) -> value::Error {
    failed(format!("type conversion error from 'string' to '{to}'"))
}

/// The cost of functions whose work or result can be much larger than their operands. `weights` has the cost of each
/// operand's size.
fn extra_cost(name: &str, operands: &[Value], weights: &[usize]) -> usize {
    use Value::{Int, List, String};
    let product = |a: usize, b: usize| a.saturating_mul(b);
    match (name, operands, weights) {
        ("lists.range", [Int(length)], _) => usize::try_from(*length).unwrap_or(0),
        ("distinct", [List(items)], [weight]) => product(items.len(), *weight),
        ("sets.contains" | "sets.equivalent" | "sets.intersects", [List(items), _], [_, other]) => {
            product(items.len(), *other)
        },
        ("join", [List(items), _], [_, separator]) => product(items.len(), *separator),
        ("replace", [String(text), String(old), ..], [_, _, new, ..]) => {
            product(text.matches(&**old).count(), *new)
        },
        ("split", [String(text), String(separator), ..], _) => text.matches(&**separator).count(),
        // A search can begin at each byte. Each one costs the pattern's weight and a hundredth of the text's.
        ("findAll", [String(text), ..], [weight, pattern, ..]) => {
            product(text.len(), weight / 100 + pattern)
        },
        ("matches" | "find" | "indexOf" | "lastIndexOf", [String(_), ..], [text, part, ..]) => {
            product(*text, *part)
        },
        // A precision such as that of `%.9999f` makes the result that many bytes long.
        ("format", [String(text), _], _) => {
            let precisions = text.split("%.").skip(1).map(|rest| {
                let mut digits = rest.split(|c: char| !c.is_ascii_digit());
                digits.next().and_then(|d| d.parse().ok()).unwrap_or(0)
            });
            precisions.fold(0, usize::saturating_add) / BYTES_PER_UNIT
        },
        _ => 0,
    }
}

/// Calls a function of `cel` or kube-cel. They offer no direct call, so this builds a small expression whose variables are
/// the operands, and lets the library evaluate it.
fn call_library(name: &str, operands: &[Value], budget: &mut Budget) -> EvalResult {
    let node = |expr| IdedExpr { id: 0, expr };
    let mut context = LIBRARY.new_inner_scope();
    let mut args = Vec::new();
    for (index, operand) in operands.iter().enumerate() {
        context.add_variable_from_value(format!("@{index}"), operand.clone());
        args.push(node(Expr::Ident(format!("@{index}"))));
    }
    let target = if is_method_in_library(name, args.len()) {
        Some(Box::new(args.remove(0)))
    } else {
        None
    };
    let call = CallExpr {
        func_name: name.to_owned(),
        target,
        args,
    };
    let result = context
        .resolve(&node(Expr::Call(call)))
        .map_err(|error| match error {
            ExecutionError::FunctionError { function, message } => {
                failed(format!("{function}: {}", shortened(&message, 200)))
            },
            _ => no_overload(),
        })?;
    budget.weigh(&result)?;
    Ok(result)
}

/// Whether the library expects the first operand as a receiver, as in `a.f(b)`, and not as an argument, as in `f(a, b)`.
fn is_method_in_library(name: &str, operand_count: usize) -> bool {
    if matches!(name, "flatten" | "join" | "min" | "max") {
        return true;
    }
    let has_prefix = name.contains('.');
    !has_prefix && operand_count != 1
}
