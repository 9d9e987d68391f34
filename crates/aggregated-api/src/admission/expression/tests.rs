//! Tests of the limits that keep a CEL expression from exhausting the server's time, memory or stack.
//!
//! The results of expressions are compared with those of kube-apiserver in tests/integration/admission.

use std::sync::Arc;

use serde_json::json;

use super::super::request::{Operation, Request, Target, Variant};
use super::{Expression, Scope, Value};
use crate::auth::User;
use crate::auth::testing::ListAuthorizer;

/// Evaluates `source` for an object whose field `text` has 100,000 letters. The policy's `variables` are
/// named `v0`, `v1`, and so on.
async fn evaluate(variables: &[String], source: &str) -> Result<Value, String> {
    let request = Request {
        target: Target {
            operation: Operation::Create,
            group: "g",
            resource: "things",
            subresource: "",
            namespace: "ns",
        },
        name: "a",
        user: &Arc::new(User::default()),
        dry_run: false,
        options: &serde_json::Map::new(),
        requested: Variant::new("v1", json!({"text": "a".repeat(100_000)}), json!(null)),
        equivalents: Vec::new(),
        authorizer: &ListAuthorizer::allow_all(),
        warn: &drop,
    };
    let variables: Vec<_> = variables
        .iter()
        .enumerate()
        .map(|(index, source)| (format!("v{index}"), Expression::compile(source)))
        .collect();
    let expression = Expression::compile(source);
    let mut scope = Scope::new(&request, &request.requested, &variables);
    scope.evaluate(&expression).await
}

/// The expressions of a chain of variables. The first is the object's text, and each further one is `step`, with the
/// variable before it in the place of `X`.
fn chain(length: usize, step: &str) -> Vec<String> {
    let steps = (0..length).map(|before| step.replace('X', &format!("variables.v{before}")));
    std::iter::once("object.text".to_owned())
        .chain(steps)
        .collect()
}

#[tokio::test]
async fn work_and_memory_are_limited() {
    for source in [
        "lists.range(9223372036854775807).size() > 0",
        "lists.range(5000).distinct().size() > 0",
        "sets.intersects(lists.range(5000), lists.range(5000))",
        "object.text.replace('', object.text) != ''",
        "object.text.split('').join(object.text) != ''",
        "object.text.indexOf(object.text + 'b') > 0",
        "object.text.findAll('a*b|a').size() > 0",
        "'%.999999999999f'.format([1.0]) != ''",
        "lists.range(1000).map(x, object).size() > 0",
        "['a', 'b', 'c'].all(verb, authorizer.path('/').check(verb).allowed())",
    ] {
        let error = evaluate(&[], &format!("{source} || true"))
            .await
            .unwrap_err();
        assert!(error.ends_with("cost limit exceeded"), "{error}");
    }
    // Each step doubles the size of the value, so 30 steps would make it a billion times as large.
    for step in ["X + X", "[X, X]", "{1: X, 2: X}"] {
        let error = evaluate(&chain(30, step), "variables.v30 != null").await;
        assert!(
            error.unwrap_err().ends_with("cost limit exceeded"),
            "{step}"
        );
    }
}

/// A test has as much stack as a thread of the server, so a limit that is too high for the server also crashes this test.
#[tokio::test]
async fn depth_is_limited() {
    let sum = |terms: usize| format!("1{} > 0", " + 1".repeat(terms));
    assert_eq!(evaluate(&[], &sum(120)).await, Ok(true.into()));
    let nested = format!("{}true{}", "(".repeat(500), ")".repeat(500));
    for source in [sum(4000), sum(20_000), nested] {
        assert!(Expression::compile(&source).problem().is_some());
    }
    // Each variable adds two levels, the macro and its body, so 70 variables pass the limit of 128.
    let error = evaluate(
        &chain(70, "[1].transformList(i, x, X)"),
        "variables.v70 != null",
    )
    .await;
    assert!(error.unwrap_err().ends_with("more than 128 levels"));
}

#[tokio::test]
async fn what_is_not_supported_is_an_error_even_if_it_is_not_reached() {
    for source in [
        "unknown(1)",
        "unknown",
        "Message{a: 1}",
        "1 +",
        "'open",
        "'a'.matches('(')",
        "authorizer.group('').resource('pods').labelSelector('a=b').check('list').allowed()",
    ] {
        let error = evaluate(&[], &format!("true || {source}"))
            .await
            .unwrap_err();
        assert!(
            error.contains("cannot be evaluated by this API server"),
            "{error}"
        );
    }
}

#[tokio::test]
async fn faults_of_the_library_are_errors() {
    let error = evaluate(&[], "'%.70000f'.format([1.0]) != ''").await;
    assert!(
        error
            .unwrap_err()
            .ends_with("internal error of the CEL library")
    );
    let error = evaluate(&[], "quantity('1e128').isLessThan(quantity('1'))").await;
    assert!(error.unwrap_err().contains("too large"));
}
