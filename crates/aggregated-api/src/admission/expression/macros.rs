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
        let outer = self.locals.len();
        self.locals.push((&each.iter_var, Ok(Value::Null)));
        self.locals.push((&each.accu_var, Ok(initial)));
        let item_index = outer;
        let accumulator_index = outer + 1;
        let run = || {
            for (key, value) in entries {
                if !self.eval_bool(&each.loop_cond)? {
                    break;
                }
                let is_map = matches!(range, Value::Map(_));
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
        };
        let outcome = run();
        self.locals.truncate(outer);
        outcome
    }

    /// Changes the value of the local variable at this index.
    fn set_local(&mut self, index: usize, new_value: EvalResult) {
        let (_, value) = &mut self.locals[index];
        *value = new_value;
    }

    /// Evaluates the step `accumulator + item` of the innermost comprehension, without copying the accumulator.
    pub(super) fn accumulate(&mut self, item: &'a IdedExpr) -> EvalResult {
        let item = self.eval(item);
        if matches!(item, Err(Error::Aborted(_) | Error::Ask(_))) {
            return item;
        }
        let (_, result) = self.locals.last_mut().ok_or_else(no_overload)?;
        let result = std::mem::replace(result, Ok(Value::Null))?;
        (result + item?).map_err(|_| no_overload())
    }

    /// Evaluates the body of a macro for one entry. Returns `None` if the filter leaves the entry out.
    fn eval_body(
        &mut self,
        call: &Macro<'a>,
        key: &Value,
        value: &Value,
    ) -> Result<Option<Value>, Error> {
        let outer = self.locals.len();
        self.locals.push((call.key_variable, Ok(key.clone())));
        self.locals.push((call.value_variable, Ok(value.clone())));
        let outcome = match call
            .filter
            .map_or(Ok(true), |filter| self.eval_bool(filter))
        {
            Ok(true) => self.eval(call.body).map(Some),
            other => other.map(|_| None),
        };
        self.locals.truncate(outer);
        if let Ok(Some(result)) = &outcome {
            self.budget.weigh(result)?;
        }
        outcome
    }

    /// Evaluates a macro that the parser has left as a call.
    pub(super) fn expand(&mut self, call: &Macro<'a>) -> EvalResult {
        let target = self.eval(call.target)?;
        if matches!(call.name, "optMap" | "optFlatMap") {
            let Some(value) = as_optional(&target).ok_or_else(no_overload)? else {
                return Ok(target);
            };
            return Ok(match self.eval_body(call, &Value::Null, value)? {
                Some(optional) if call.name == "optFlatMap" => optional,
                result => value::optional(result),
            });
        }
        let entries = self.entries(&target)?;
        if matches!(call.name, "all" | "exists") {
            return self.search(call, &entries, call.name == "exists");
        }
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
    fn search(
        &mut self,
        call: &Macro<'a>,
        entries: &[(Value, Value)],
        deciding: bool,
    ) -> EvalResult {
        let mut outcome = Ok(Value::Bool(!deciding));
        for (key, value) in entries {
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
fn combine(name: &str, mut results: Vec<EntryResult>) -> EvalResult {
    match name {
        "transformList" => Ok(value::list(
            results.into_iter().map(|entry| entry.result).collect(),
        )),
        "transformMap" => results
            .into_iter()
            .map(|entry| Ok((value::key(entry.key)?, entry.result)))
            .collect::<Result<_, _>>()
            .map(value::map),
        "transformMapEntry" => {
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
        },
        "sortBy" => {
            // Fail for keys that cannot be compared, because the sort below cannot return an error.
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
        },
        // The macro is `existsOne` or `exists_one`.
        _ => {
            let mut found = 0_usize;
            for EntryResult { result, .. } in results {
                let Value::Bool(result) = result else {
                    return Err(no_overload());
                };
                if result {
                    found += 1;
                }
            }
            Ok((found == 1).into())
        },
    }
}
