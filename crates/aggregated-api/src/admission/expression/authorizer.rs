//! The CEL variable `authorizer`, with which an admission policy asks what a user may do, as in
//! `authorizer.group('apps').resource('deployments').check('get').allowed()`.
//!
//! An evaluation cannot wait. So `check` ends it with [`Error::Ask`], the caller asks the cluster, and the expression is
//! evaluated again with the answer.

use std::collections::HashMap;
use std::sync::Arc;

use kube_cel::cel::Value;
use kube_cel::cel::objects::Opaque;

use super::super::request::Request;
use super::value::{Error, EvalResult, downcast, no_overload};
use crate::auth::{Attributes, Authorizer, Decision, User};

/// The cost of one question to the authorizer. As in kube-apiserver, it lets an expression ask twice.
pub(super) const COST: usize = 350_000;

/// The value of a chain of calls before its `check`, such as `authorizer.group('apps').resource('deployments')`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct AuthorizerCalls {
    user: Arc<User>,
    /// The argument of each call, by the name of the function.
    named: HashMap<String, Arc<String>>,
}

/// Asks whether a user may make a request.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct AuthorizerQuestion {
    user: Arc<User>,
    attributes: Attributes,
}

/// A decision, or why the authorizer made none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct AuthorizerAnswer(Result<Decision, String>);

impl Opaque for AuthorizerCalls {
    fn runtime_type_name(&self) -> &'static str {
        "kubernetes.authorization.Authorizer"
    }
}

impl Opaque for AuthorizerAnswer {
    fn runtime_type_name(&self) -> &'static str {
        "kubernetes.authorization.Decision"
    }
}

impl AuthorizerQuestion {
    pub(super) async fn ask(&self, authorizer: &dyn Authorizer) -> AuthorizerAnswer {
        let decision = authorizer.authorize(&self.user, &self.attributes).await;
        AuthorizerAnswer(decision.map_err(|error| error.to_string()))
    }
}

/// The value of `authorizer`, which asks about this user.
pub(super) fn of_user(user: &Arc<User>) -> Value {
    Value::Opaque(Arc::new(AuthorizerCalls {
        user: Arc::clone(user),
        named: HashMap::new(),
    }))
}

/// The value of `authorizer.requestResource`, in which the resource of the request is already named.
pub(super) fn of_request(request: &Request<'_>) -> Value {
    let target = &request.target;
    let named = [
        ("group", target.group),
        ("resource", target.resource),
        ("subresource", target.subresource),
        ("namespace", target.namespace),
        ("name", request.name),
    ]
    .map(|(name, value)| (name.to_owned(), Arc::new(value.to_owned())));
    Value::Opaque(Arc::new(AuthorizerCalls {
        user: Arc::clone(request.user),
        named: named.into(),
    }))
}

/// Calls a method of the authorizer or of one of its answers. The first operand is the receiver, and `answers` has what the
/// cluster has answered so far. Returns `None` if the receiver does not come from `authorizer`.
pub(super) fn call(
    name: &str,
    operands: &[Value],
    answers: &HashMap<AuthorizerQuestion, AuthorizerAnswer>,
) -> Option<EvalResult> {
    let (receiver, arguments) = operands.split_first()?;
    if let Some(AuthorizerAnswer(answer)) = downcast(receiver) {
        return Some(Ok(match (name, answer) {
            ("allowed", _) => (*answer == Ok(Decision::Allow)).into(),
            ("errored", _) => answer.is_err().into(),
            ("error", Err(text)) | ("reason", Ok(Decision::Deny(text))) => text.as_str().into(),
            ("error" | "reason", _) => "".into(),
            _ => return None,
        }));
    }
    let calls: &AuthorizerCalls = downcast(receiver)?;
    Some(match (name, arguments) {
        ("check", [Value::String(verb)]) => {
            let question = calls.question(verb);
            match answers.get(&question) {
                Some(answer) => Ok(Value::Opaque(Arc::new(answer.clone()))),
                None => Err(Error::Ask(Box::new(question))),
            }
        },
        ("serviceAccount", [Value::String(namespace), Value::String(name)]) => {
            Ok(of_user(&Arc::new(User {
                name: format!("system:serviceaccount:{namespace}:{name}"),
                groups: vec![
                    "system:serviceaccounts".to_owned(),
                    format!("system:serviceaccounts:{namespace}"),
                ],
                ..User::default()
            })))
        },
        (
            "path" | "group" | "resource" | "subresource" | "namespace" | "name",
            [Value::String(value)],
        ) => {
            let mut extended = calls.clone();
            extended.named.insert(name.to_owned(), Arc::clone(value));
            Ok(Value::Opaque(Arc::new(extended)))
        },
        _ => Err(no_overload()),
    })
}

impl AuthorizerCalls {
    fn question(&self, verb: &str) -> AuthorizerQuestion {
        let named = |name: &str| self.named.get(name).map(|text| (**text).clone());
        let verb = verb.to_owned();
        let attributes = match named("path") {
            Some(path) => Attributes::NonResource { verb, path },
            None => Attributes::Resource {
                verb,
                group: named("group").unwrap_or_default(),
                version: "*".to_owned(),
                resource: named("resource").unwrap_or_default(),
                subresource: named("subresource").unwrap_or_default(),
                namespace: named("namespace").unwrap_or_default(),
                name: named("name").unwrap_or_default(),
            },
        };
        AuthorizerQuestion {
            user: Arc::clone(&self.user),
            attributes,
        }
    }
}
