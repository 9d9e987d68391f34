//! Evaluates the macros of CEL, which are expressions with variables of their own, such as `list.all(x, x > 0)`.
//!
//! The parser turns the standard macros into loops, called comprehensions. It does not know the newer ones, such as
//! `map.all(key, value, value > 0)`, and leaves them as calls, which [`Macro`] recognises.

use std::collections::HashMap;

use kube_cel::cel::common::ast::{CallExpr, ComprehensionExpr, Expr};
use kube_cel::cel::{IdedExpr, Value};

use super::value::{self, Error, EvalResult, as_optional, failed, no_overload};
use super::{Scope, operators};

/// A macro that the parser has left as a call: `target.name(key_variable, value_variable, filter, body)`.
pub(super) struct Macro<'a> {
    name: &'a str,
    pub(super) target: &'a IdedExpr,
    /// The variable for an index or key. Empty if the macro has only one variable.
    pub(super) key_variable: &'a str,
    /// The variable for a value.
    pub(super) value_variable: &'a str,
    pub(super) filter: Option<&'a IdedExpr>,
    pub(super) body: &'a IdedExpr,
}

impl<'a> Macro<'a> {
    /// Reads a call as a macro. Returns `None` if it is an ordinary call.
    pub(super) fn of(call: &'a CallExpr) -> Option<Self> {
        let ident = |node: &'a IdedExpr| match &node.expr {
            Expr::Ident(name) => Some(name.as_str()),
            _ => None,
        };
        let name = call.func_name.as_str();
        let transforms = matches!(name, "transformList" | "transformMap" | "transformMapEntry");
        let tests = matches!(name, "all" | "exists" | "existsOne" | "exists_one");
        let (key_variable, value_node, filter, body) = match &*call.args {
            [value, body] if matches!(name, "optMap" | "optFlatMap" | "sortBy") => {
                ("", value, None, body)
            },
            [key, value, body] if transforms || tests => (ident(key)?, value, None, body),
            [key, value, filter, body] if transforms => (ident(key)?, value, Some(filter), body),
            _ => return None,
        };
        Some(Self {
            name,
            target: call.target.as_deref()?,
            key_variable,
            value_variable: ident(value_node)?,
            filter,
            body,
        })
    }
}

impl<'a> Scope<'a> {
    /// The indexes and items of a list, or the keys and values of a map.
    fn entries(&mut self, range: &Value) -> Result<Vec<(Value, Value)>, Error> {
        match range {
            Value::List(items) => {
                self.budget.spend(items.len())?;
                let indexes = (0..).map(Value::Int);
                Ok(indexes.zip(items.iter().cloned()).collect())
            },
            Value::Map(map) => {
                self.budget.spend(map.map.len())?;
                let mut entries: Vec<_> = map.map.iter().collect();
                entries.sort_unstable_by_key(|(key, _)| *key);
                Ok(entries
                    .into_iter()
                    .map(|(k, v)| (k.into(), v.clone()))
                    .collect())
            },
            _ => Err(no_overload()),
        }
    }

    /// Runs a loop that the parser has made of a standard macro. It has one variable for the current item, and one, the
    /// accumulator, for the result so far.
    pub(super) fn comprehension(&mut self, each: &'a ComprehensionExpr) -> EvalResult {
        let range = self.eval(&each.iter_range)?;
        let entries = self.entries(&range)?;
        let initial = self.eval(&each.accu_init)?;
        let outer_locals = self.locals.len();
        self.locals.push((&each.iter_var, Ok(Value::Null)));
        self.locals.push((&each.accu_var, Ok(initial)));
        let outcome = self.run_loop(each, &range, entries);
        self.locals.truncate(outer_locals);
        outcome
    }

    /// Runs the steps of a comprehension over the `entries` of `range`. Its item and its accumulator must be the last two locals.
    fn run_loop(
        &mut self,
        each: &'a ComprehensionExpr,
        range: &Value,
        entries: Vec<(Value, Value)>,
    ) -> EvalResult {
        let item_index = self.locals.len() - 2;
        let accumulator_index = self.locals.len() - 1;
        let is_map = matches!(range, Value::Map(_));
        for (key, value) in entries {
            if !self.eval_bool(&each.loop_cond)? {
                break;
            }
            let item = if is_map { key } else { value };
            self.set_local(item_index, Ok(item));
            // An error is not final: in `all` and `exists`, a later element that decides the result replaces it.
            match self.eval(&each.loop_step) {
                result @ (Ok(_) | Err(Error::Failed(_))) => {
                    self.set_local(accumulator_index, result);
                },
                Err(error) => return Err(error),
            }
        }
        self.eval(&each.result)
    }

    /// Changes the value of the local variable at this index.
    fn set_local(&mut self, index: usize, new_value: EvalResult) {
        let (_, value) = &mut self.locals[index];
        *value = new_value;
    }

    /// Evaluates the step `accumulator + item` of the innermost comprehension, without copying the accumulator.
    pub(super) fn accumulate(&mut self, item: &'a IdedExpr) -> EvalResult {
        let addend = self.eval(item);
        if matches!(addend, Err(Error::Aborted(_) | Error::Ask(_))) {
            return addend;
        }
        let (_, accumulator) = self.locals.last_mut().ok_or_else(no_overload)?;
        // The loop stores the sum as the new accumulator. If both operands are errors, the earlier one stays.
        let so_far = std::mem::replace(accumulator, Ok(Value::Null))?;
        (so_far + addend?).map_err(|_| no_overload())
    }

    /// Evaluates the body of a macro for one entry. Returns `None` if the filter leaves the entry out.
    fn eval_body(
        &mut self,
        call: &Macro<'a>,
        key: &Value,
        value: &Value,
    ) -> Result<Option<Value>, Error> {
        let outer_locals = self.locals.len();
        self.locals.push((call.key_variable, Ok(key.clone())));
        self.locals.push((call.value_variable, Ok(value.clone())));
        let outcome = self.eval_filter_and_body(call);
        self.locals.truncate(outer_locals);
        if let Ok(Some(result)) = &outcome {
            self.budget.weigh(result)?;
        }
        outcome
    }

    /// The part of [`Self::eval_body`] that runs while the macro's variables are defined.
    fn eval_filter_and_body(&mut self, call: &Macro<'a>) -> Result<Option<Value>, Error> {
        if let Some(filter) = call.filter
            && !self.eval_bool(filter)?
        {
            return Ok(None);
        }
        self.eval(call.body).map(Some)
    }

    /// Evaluates a macro that the parser has left as a call.
    pub(super) fn expand(&mut self, call: &Macro<'a>) -> EvalResult {
        let target = self.eval(call.target)?;
        match call.name {
            "optMap" | "optFlatMap" => self.map_optional(call, target),
            "all" | "exists" => self.all_or_exists(call, &target),
            _ => self.eval_all_entries(call, &target),
        }
    }

    /// Evaluates `optMap` or `optFlatMap`, which apply their body to the content of an optional, if it has any.
    fn map_optional(&mut self, call: &Macro<'a>, target: Value) -> EvalResult {
        let Some(content) = as_optional(&target).ok_or_else(no_overload)? else {
            return Ok(target);
        };
        let no_key = Value::Null;
        match self.eval_body(call, &no_key, content)? {
            // The body of `optFlatMap` already returns an optional.
            Some(optional) if call.name == "optFlatMap" => Ok(optional),
            result => Ok(value::optional(result)),
        }
    }

    /// Evaluates a macro that needs the result of its body for every entry of `target`, such as `transformList`.
    fn eval_all_entries(&mut self, call: &Macro<'a>, target: &Value) -> EvalResult {
        let entries = self.entries(target)?;
        let mut results = Vec::new();
        for (key, value) in entries {
            if let Some(result) = self.eval_body(call, &key, &value)? {
                results.push(EntryResult { key, value, result });
            }
        }
        combine(call.name, results)
    }

    /// Evaluates `exists` or `all`. It looks for an entry with the `deciding` result, which is true for `exists` and false
    /// for `all`. Such an entry outweighs the errors of the others.
    fn all_or_exists(&mut self, call: &Macro<'a>, target: &Value) -> EvalResult {
        let entries = self.entries(target)?;
        let deciding = call.name == "exists";
        // This is the result if no entry decides. `and` keeps the first error in it.
        let mut outcome = Ok(Value::Bool(!deciding));
        for (key, value) in &entries {
            match self.eval_body(call, key, value) {
                Ok(Some(Value::Bool(result))) if result == deciding => return Ok(result.into()),
                Ok(Some(Value::Bool(_))) => {},
                Ok(_) => outcome = outcome.and(Err(no_overload())),
                Err(error @ Error::Failed(_)) => outcome = outcome.and(Err(error)),
                Err(error) => return Err(error),
            }
        }
        outcome
    }
}

/// An entry of a list or map, with the result of the macro's body for it.
struct EntryResult {
    key: Value,
    value: Value,
    result: Value,
}

/// The value of a macro, from the results for all entries.
fn combine(name: &str, results: Vec<EntryResult>) -> EvalResult {
    match name {
        "transformList" => Ok(value::list(
            results.into_iter().map(|entry| entry.result).collect(),
        )),
        "transformMap" => results
            .into_iter()
            .map(|entry| Ok((value::key(entry.key)?, entry.result)))
            .collect::<Result<_, _>>()
            .map(value::map),
        "transformMapEntry" => merge_maps(results),
        "sortBy" => sort_by_result(results),
        // The macro is `existsOne` or `exists_one`.
        _ => is_exactly_one_true(&results),
    }
}

/// Merges results that are maps into one. No key may occur twice.
fn merge_maps(results: Vec<EntryResult>) -> EvalResult {
    let mut merged = HashMap::new();
    for EntryResult { result, .. } in results {
        let Value::Map(entries) = result else {
            return Err(no_overload());
        };
        for (key, value) in entries.map.iter() {
            if merged.insert(key.clone(), value.clone()).is_some() {
                return Err(failed(format!("insert failed: key {key} already exists")));
            }
        }
    }
    Ok(value::map(merged))
}

/// Lists the values of the entries in the order of their results.
fn sort_by_result(mut results: Vec<EntryResult>) -> EvalResult {
    // Fail for results that cannot be compared, because the sort below cannot return an error.
    for pair in results.windows(2) {
        operators::compare(&pair[0].result, &pair[1].result)?;
    }
    results.sort_by(|a, b| {
        a.result
            .partial_cmp(&b.result)
            .unwrap_or(std::cmp::Ordering::Equal)
    });
    Ok(value::list(
        results.into_iter().map(|entry| entry.value).collect(),
    ))
}

/// Whether exactly one result is true. All must be booleans.
fn is_exactly_one_true(results: &[EntryResult]) -> EvalResult {
    let mut true_count = 0_usize;
    for entry in results {
        match entry.result {
            Value::Bool(true) => true_count += 1,
            Value::Bool(false) => {},
            _ => return Err(no_overload()),
        }
    }
    Ok((true_count == 1).into())
}
