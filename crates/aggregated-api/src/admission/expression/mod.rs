//! Compiles and evaluates the CEL expressions of admission policies, and the match conditions of webhooks.
//!
//! The crate `cel` parses them, and kube-cel has Kubernetes' functions. The syntax tree is evaluated here, because the
//! interpreter of `cel` has no cost limit, and its results differ from those of cel-go: for example, any field of `null` is
//! `false`, and `all` stops at the first error.

#![allow(
    clippy::wildcard_enum_match_arm,
    reason = "an operation accepts a few types of values, and refuses all others"
)]

mod authorizer;
mod compile;
mod evaluate;
mod functions;
mod macros;
mod operators;
mod patterns;
mod source;
#[cfg(test)]
mod tests;
mod urls;
mod value;

use std::collections::HashMap;
use std::panic::{AssertUnwindSafe, catch_unwind};

use k8s_openapi::api::admissionregistration::v1::MatchCondition;
pub(super) use kube_cel::cel::Value;

use self::authorizer::{AuthorizerAnswer, AuthorizerQuestion};
use self::compile::Program;
use self::patterns::ConstantPatterns;
pub(super) use self::value::from_json;
use self::value::{Budget, Error, EvalResult};
use super::request::{Request, Variant};

/// The cost above which an evaluation yields the thread to other requests.
const YIELD_COST: usize = 10_000;

/// A compiled expression, or why it cannot be evaluated.
pub(super) struct Expression {
    source: String,
    program: Result<Program, String>,
}

impl Expression {
    /// Compiles an expression, and keeps the error if that fails. It blocks the thread for some milliseconds.
    pub(super) fn compile(source: &str) -> Self {
        Self {
            source: source.to_owned(),
            program: compile::compile(source),
        }
    }

    /// Compiles the `matchConditions` of a policy or webhook.
    pub(super) fn conditions(conditions: Option<&[MatchCondition]>) -> Vec<Self> {
        conditions
            .unwrap_or_default()
            .iter()
            .map(|condition| Self::compile(&condition.expression))
            .collect()
    }

    /// Why the expression can never be evaluated, or `None` if it was compiled.
    pub(super) fn problem(&self) -> Option<String> {
        let why = self.program.as_ref().err()?;
        Some(format!(
            "expression '{}' cannot be evaluated by this API server: {why}",
            self.source
        ))
    }
}

/// Evaluates the expressions of one policy or webhook for one request, and holds their variables and their budget.
pub(super) struct Scope<'a> {
    request: &'a Request<'a>,
    /// The objects of the request, in the API version that the policy or webhook asks for.
    variant: &'a Variant,
    pub(super) params: Value,
    pub(super) namespace: Value,
    /// The name and the expression of each of the policy's `variables`.
    variables: &'a [(String, Expression)],
    /// The results of those `variables` that were needed.
    results: HashMap<&'a str, EvalResult>,
    /// What the cluster has answered to the `authorizer` checks so far.
    answers: HashMap<AuthorizerQuestion, AuthorizerAnswer>,
    /// The variables of the macros around the current node.
    locals: Vec<(&'a str, EvalResult)>,
    /// The compiled regular expressions of the expression that is being evaluated.
    patterns: Option<&'a ConstantPatterns>,
    budget: Budget,
    depth: usize,
}

impl<'a> Scope<'a> {
    pub(super) fn new(
        request: &'a Request<'a>,
        variant: &'a Variant,
        variables: &'a [(String, Expression)],
    ) -> Self {
        Self {
            request,
            variant,
            params: Value::Null,
            namespace: Value::Null,
            variables,
            results: HashMap::new(),
            answers: HashMap::new(),
            locals: Vec::new(),
            patterns: None,
            budget: Budget::default(),
            depth: 0,
        }
    }

    /// Evaluates an expression. The error is a message for the client.
    pub(super) async fn evaluate(&mut self, expression: &'a Expression) -> Result<Value, String> {
        let Ok(program) = &expression.program else {
            return Err(expression.problem().unwrap_or_default());
        };
        self.budget.start_expression();
        // `run` is not async. If it needs an answer of the authorizer, it stops, and is run again with that answer.
        let why = loop {
            self.depth = 0;
            self.locals = Vec::new();
            let outcome = catch_unwind(AssertUnwindSafe(|| self.run(program)));
            if self.budget.spent() > YIELD_COST {
                tokio::task::yield_now().await;
            }
            match outcome {
                Ok(Ok(value)) => return Ok(value),
                Ok(Err(Error::Failed(why) | Error::Aborted(why))) => break why,
                Ok(Err(Error::Ask(question))) => {
                    let answer = question.ask(self.request.authorizer).await;
                    self.answers.insert(*question, answer);
                },
                Err(_) => break "internal error of the CEL library".to_owned(),
            }
        };
        let source = &expression.source;
        Err(format!("expression '{source}' resulted in error: {why}"))
    }

    /// Whether all conditions are true. One that is false outweighs the errors of the others.
    pub(super) async fn matches(&mut self, conditions: &'a [Expression]) -> Result<bool, String> {
        let mut errors = Vec::new();
        for condition in conditions {
            match self.evaluate(condition).await {
                Ok(Value::Bool(false)) => return Ok(false),
                Err(error) if !errors.contains(&error) => errors.push(error),
                Ok(_) | Err(_) => {},
            }
        }
        match &*errors {
            [] => Ok(true),
            [one] => Err(one.clone()),
            many => Err(format!("[{}]", many.join(", "))),
        }
    }
}
