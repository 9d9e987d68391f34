//! The interpreter for the CEL expressions of admission policies and webhooks. It evaluates a syntax tree by the
//! [definition of CEL](https://github.com/google/cel-spec/blob/master/doc/langdef.md).
//!
//! Each step is paid from a budget, so that no expression can take much time or memory. To *weigh* a value means to pay
//! for its size.

use std::collections::HashMap;

use kube_cel::cel::common::ast::{
    CallExpr, EntryExpr, Expr, ListExpr, LiteralValue, MapExpr, SelectExpr, operators as op,
};
use kube_cel::cel::{IdedExpr, Value};

use super::compile::Program;
use super::macros::Macro;
use super::operators::{self, Lookup};
use super::value::{self, BYTES_PER_UNIT, Error, EvalResult, as_optional, failed, no_overload};
use super::{Scope, authorizer, functions};

/// The most levels of recursion, those of variables included.
pub(super) const MAX_DEPTH: usize = 128;
/// The length to which the error of a function is cut.
const MAX_ERROR_BYTES: usize = 30 * BYTES_PER_UNIT;

/// The variables that Kubernetes gives to every expression.
pub(super) const GLOBALS: [&str; 7] = [
    "authorizer",
    "namespaceObject",
    "object",
    "oldObject",
    "params",
    "request",
    "variables",
];

/// Whether a node is the variable in which a macro such as `map` collects its result. The parser gives it a name that
/// begins with `@`.
fn is_accumulator(node: &IdedExpr) -> bool {
    matches!(&node.expr, Expr::Ident(name) if name.starts_with('@'))
}

impl<'a> Scope<'a> {
    /// Evaluates a whole expression. This may happen within another one, which needs a variable of the policy.
    pub(super) fn run(&mut self, program: &'a Program) -> EvalResult {
        let outer = self.patterns.replace(&program.patterns);
        let outcome = self.eval(&program.tree);
        self.patterns = outer;
        outcome
    }

    pub(super) fn eval(&mut self, node: &'a IdedExpr) -> EvalResult {
        if self.depth >= MAX_DEPTH {
            let why = format!("it has more than {MAX_DEPTH} levels");
            return Err(Error::Aborted(why));
        }
        self.budget.spend(1)?;
        self.depth += 1;
        let outcome = match &node.expr {
            Expr::Literal(literal) => self.literal(literal),
            Expr::Ident(name) => self.ident(name),
            Expr::Select(select) => self.select(select),
            Expr::List(list) => self.list(list),
            Expr::Map(map) => self.map(map),
            Expr::Comprehension(comprehension) => self.comprehension(comprehension),
            Expr::Call(call) => self.call(call),
            Expr::Struct(_) | Expr::Unspecified => Err(no_overload()),
        };
        self.depth -= 1;
        outcome
    }

    pub(super) fn eval_bool(&mut self, node: &'a IdedExpr) -> Result<bool, Error> {
        match self.eval(node)? {
            Value::Bool(value) => Ok(value),
            _ => Err(no_overload()),
        }
    }

    fn literal(&mut self, literal: &LiteralValue) -> EvalResult {
        let value = Value::try_from(literal.to_val().as_ref()).map_err(|_| no_overload())?;
        if matches!(value, Value::String(_) | Value::Bytes(_)) {
            self.budget.weigh(&value)?;
        }
        Ok(value)
    }

    /// The value of the innermost macro variable of this name, such as `x` in `list.all(x, x > 0)`.
    fn local(&self, name: &str) -> Option<&EvalResult> {
        self.locals
            .iter()
            .rfind(|(local, _)| *local == name)
            .map(|(_, outcome)| outcome)
    }

    fn ident(&self, name: &str) -> EvalResult {
        if let Some(outcome) = self.local(name) {
            return outcome.clone();
        }
        let inputs = self.variant.inputs(self.request);
        Ok(match name {
            "object" => inputs.object.clone(),
            "oldObject" => inputs.old_object.clone(),
            "request" => inputs.request.clone(),
            "params" => self.params.clone(),
            "namespaceObject" => self.namespace.clone(),
            "authorizer" => authorizer::of_user(self.request.user),
            _ => value::type_named(name)
                .ok_or_else(|| Error::Aborted(format!("{name} is supported only with a field")))?,
        })
    }

    /// Evaluates `a.b`, or `has(a.b)` if `select.test` is set.
    fn select(&mut self, select: &'a SelectExpr) -> EvalResult {
        let field = select.field.as_str();
        if let Expr::Ident(name) = &select.operand.expr
            && self.local(name).is_none()
        {
            match name.as_str() {
                "variables" if select.test => return self.variable(field).map(|_| true.into()),
                "variables" => return self.variable(field),
                // The only field of `authorizer` is `requestResource`.
                "authorizer" => return Ok(authorizer::of_request(self.request)),
                _ => {},
            }
        }
        let operand = self.eval(&select.operand)?;
        let lookup = if select.test {
            Lookup::Presence
        } else {
            Lookup::Value
        };
        operators::look_up(&operand, &field.into(), lookup)
    }

    /// The value of one of the policy's `variables`. It is evaluated when it is first needed, and then kept.
    fn variable(&mut self, name: &'a str) -> EvalResult {
        if let Some(outcome) = self.results.get(name) {
            return outcome.clone();
        }
        let (_, expression) = self
            .variables
            .iter()
            .find(|(known, _)| known == name)
            .ok_or_else(|| failed(format!("no such key: {name}")))?;
        let Ok(program) = &expression.program else {
            return Err(Error::Aborted(expression.problem().unwrap_or_default()));
        };
        let locals = std::mem::take(&mut self.locals);
        let outcome = self.run(program);
        self.locals = locals;
        let outcome = match outcome {
            Ok(value) => Ok(value),
            Err(Error::Failed(why)) => Err(failed(format!(
                "composited variable {name:?} fails to evaluate: {why}"
            ))),
            Err(error) => return Err(error),
        };
        self.results.insert(name, outcome.clone());
        outcome
    }

    /// An element of a list or map. An optional one (`?x`) is left out if it has no value.
    fn element(&mut self, node: &'a IdedExpr, is_optional: bool) -> Result<Option<Value>, Error> {
        let value = self.eval(node)?;
        // Otherwise `[x, x]` would double the size of a value at no cost.
        self.budget.weigh(&value)?;
        if is_optional {
            return Ok(as_optional(&value).ok_or_else(no_overload)?.cloned());
        }
        Ok(Some(value))
    }

    fn list(&mut self, list: &'a ListExpr) -> EvalResult {
        let mut items = Vec::new();
        for (index, node) in list.elements.iter().enumerate() {
            items.extend(self.element(node, list.optional_indices.contains(&index))?);
        }
        Ok(value::list(items))
    }

    fn map(&mut self, map: &'a MapExpr) -> EvalResult {
        let mut entries = HashMap::new();
        for entry in &map.entries {
            let EntryExpr::MapEntry(entry) = &entry.expr else {
                return Err(no_overload());
            };
            let key = self.eval(&entry.key)?;
            self.budget.weigh(&key)?;
            if let Some(value) = self.element(&entry.value, entry.optional)? {
                entries.insert(value::key(key)?, value);
            }
        }
        Ok(value::map(entries))
    }

    /// Evaluates an operator, a macro or a function. The cases that do not simply evaluate all their operands come first.
    fn call(&mut self, call: &'a CallExpr) -> EvalResult {
        match (call.func_name.as_str(), call.target.as_deref(), &*call.args) {
            (op::LOGICAL_AND, _, [left, right]) => {
                let deciding = false;
                self.logic(left, right, deciding)
            },
            (op::LOGICAL_OR, _, [left, right]) => {
                let deciding = true;
                self.logic(left, right, deciding)
            },
            (op::CONDITIONAL, _, [condition, yes, no]) => {
                let is_true = self.eval_bool(condition)?;
                self.eval(if is_true { yes } else { no })
            },
            // The parser uses this operator for the loop condition of `all` and `exists`, which go on after an error.
            (op::NOT_STRICTLY_FALSE, _, [operand]) => match self.eval(operand) {
                Err(Error::Failed(_)) => Ok(true.into()),
                other => other,
            },
            (op::ADD, _, [result, item]) if is_accumulator(result) => self.accumulate(item),
            (name @ ("or" | "orValue"), Some(target), [other]) => {
                let first = self.eval(target)?;
                match as_optional(&first) {
                    Some(None) => self.eval(other),
                    Some(Some(value)) if name == "orValue" => Ok(value.clone()),
                    // cel-go also returns a value that is no optional, and published policies rely on that.
                    Some(Some(_)) | None => Ok(first),
                }
            },
            _ => match Macro::of(call) {
                Some(found) => self.expand(&found),
                None => self.function(call),
            },
        }
    }

    /// Evaluates `&&` or `||`. `deciding` is the value that decides the result alone: false for `&&`, and true for `||`.
    /// An operand with that value outweighs an error of the other one.
    fn logic(&mut self, left: &'a IdedExpr, right: &'a IdedExpr, deciding: bool) -> EvalResult {
        let mut outcome = Ok(Value::Bool(!deciding));
        for operand in [left, right] {
            match self.eval_bool(operand) {
                Ok(value) if value == deciding => return Ok(value.into()),
                Ok(_) => {},
                Err(error @ Error::Failed(_)) => outcome = outcome.and(Err(error)),
                Err(error) => return Err(error),
            }
        }
        outcome
    }

    /// Evaluates a function or operator that needs the values of all its operands.
    fn function(&mut self, call: &'a CallExpr) -> EvalResult {
        let (name, operands) = functions::resolve(call);
        let mut values = Vec::with_capacity(operands.len());
        for operand in operands {
            values.push(self.eval(operand)?);
        }
        let outcome = if let Some(outcome) = authorizer::call(&name, &values, &self.answers) {
            if matches!(outcome, Err(Error::Ask(_))) {
                self.budget.spend(authorizer::COST)?;
            }
            outcome
        } else if functions::arity(&name).is_some() {
            functions::call(&name, &values, self.patterns, &mut self.budget)
        } else {
            operators::apply(&name, &values, &mut self.budget)
        };
        // An error may quote a large operand, and copying an error costs no budget, so its length is limited.
        outcome.map_err(|error| match error {
            Error::Failed(why) => failed(runtime_kit::shortened(&why, MAX_ERROR_BYTES)),
            other => other,
        })
    }
}
