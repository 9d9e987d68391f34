//! The variable `authorizer`, as in `authorizer.group('apps').resource('deployments').check('get').allowed()`.

use std::collections::HashMap;
use std::sync::Arc;

use kube_cel::cel::Value;
use kube_cel::cel::objects::Opaque;

use super::super::request::Request;
use super::value::{Error, Outcome, downcast, no_overload};
use crate::auth::{Attributes, Authorizer, Decision, User};

/// As in kube-apiserver, an expression can ask twice.
pub(super) const COST: usize = 350_000;

/// What the calls before `check` have named.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Check {
    user: Arc<User>,
    /// The argument of each call, by the name of the function.
    named: HashMap<String, Arc<String>>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Question(Arc<User>, Attributes);

/// A decision, or why the authorizer made none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Answer(Result<Decision, String>);

impl Opaque for Check {
    fn runtime_type_name(&self) -> &'static str {
        "kubernetes.authorization.Authorizer"
    }
}

impl Opaque for Answer {
    fn runtime_type_name(&self) -> &'static str {
        "kubernetes.authorization.Decision"
    }
}

impl Question {
    pub(super) async fn ask(&self, authorizer: &dyn Authorizer) -> Answer {
        let decision = authorizer.authorize(&self.0, &self.1).await;
        Answer(decision.map_err(|error| error.to_string()))
    }
}

pub(super) fn of_user(user: &Arc<User>) -> Value {
    Value::Opaque(Arc::new(Check {
        user: Arc::clone(user),
        named: HashMap::new(),
    }))
}

/// `authorizer.requestResource`.
pub(super) fn of_request(request: &Request<'_>) -> Value {
    let target = &request.target;
    let named = [
        ("group", target.group),
        ("resource", target.resource),
        ("subresource", target.subresource),
        ("namespace", target.namespace),
        ("name", request.name),
    ];
    let named = named.map(|(name, value)| (name.to_owned(), Arc::new(value.to_owned())));
    Value::Opaque(Arc::new(Check {
        user: Arc::clone(request.user),
        named: named.into(),
    }))
}

/// `None` if the receiver does not come from `authorizer`.
pub(super) fn call(
    name: &str,
    operands: &[Value],
    answers: &HashMap<Question, Answer>,
) -> Option<Outcome> {
    let (receiver, arguments) = operands.split_first()?;
    if let Some(Answer(answer)) = downcast(receiver) {
        return Some(Ok(match (name, answer) {
            ("allowed", _) => (*answer == Ok(Decision::Allow)).into(),
            ("errored", _) => answer.is_err().into(),
            ("error", Err(text)) | ("reason", Ok(Decision::Deny(text))) => text.as_str().into(),
            ("error" | "reason", _) => "".into(),
            _ => return None,
        }));
    }
    let check: &Check = downcast(receiver)?;
    Some(match (name, arguments) {
        ("check", [Value::String(verb)]) => {
            let question = check.question(verb);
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
            let mut check = check.clone();
            check.named.insert(name.to_owned(), Arc::clone(value));
            Ok(Value::Opaque(Arc::new(check)))
        },
        _ => Err(no_overload()),
    })
}

impl Check {
    fn question(&self, verb: &str) -> Question {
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
        Question(Arc::clone(&self.user), attributes)
    }
}
