//! Finds out whether admission policies and webhooks refuse writes because they are broken, for example because a webhook
//! is down or a policy's parameters cannot be read. It also works while they are not enforced.
//!
//! It takes the steps of a real create with the *sample*, an ordinary object that the caller supplies, except that it
//! sends no review to a webhook. It also considers real requests that were refused recently.
//!
//! It runs in the server, which alone knows its flags and permissions. It runs only on request, because checks in the
//! background would contact other people's webhooks unasked.

use std::sync::Arc;

use async_trait::async_trait;
use futures::future::{join, join_all};
use runtime_kit::shortened;
use serde_json::{Map, Value};

use super::configuration::Configuration;
use super::expression::{self, Expression, Scope};
use super::matching::Matcher;
use super::namespace_objects::NamespaceObject;
use super::params::Params;
use super::policy::{Binding, Evaluation, Policy};
use super::report::{Cause, Check, CheckReport, MAX_PROBLEM_BYTES, RefusedRequest, Reporter};
use super::request::{Operation, Request, Target, Variant};
use super::validating::Mode;
use super::webhook::Webhook;
use crate::auth::{Attributes, AuthError, Authorizer, Decision, User};

/// The largest number of namespaces whose parameters are read, if each namespace has its own.
const MAX_NAMESPACES: usize = 20;
/// The largest number of namespaces that a message names.
const MAX_NAMED_NAMESPACES: usize = 5;

/// A policy or webhook with its current problem, and what that problem means for writes.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Diagnosis {
    /// Its `problem` also covers unreadable parameters and a webhook that cannot be reached.
    pub check: CheckReport,
    /// What the problem does in [`Mode::Enforce`].
    pub impact: Impact,
}

/// What the problem of a policy or webhook means for writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Impact {
    /// There is no problem, or it refuses no write now.
    NoRefusal,
    /// The problem may refuse some writes, depending on their namespace or content.
    MayRefuse,
    /// The problem refuses the sample, or has just refused a real request.
    Refuses,
}

/// A problem, with the impact that it has under `failurePolicy: Fail`.
type Problem = (Impact, String);

/// The inputs of one diagnosis.
pub(super) struct Diagnoser<'a> {
    pub(super) mode: Mode,
    pub(super) group: &'a str,
    pub(super) resource: &'a str,
    pub(super) sample: &'a Value,
    /// All namespaces of the cluster, or why they cannot be listed.
    pub(super) namespaces: Result<Vec<Arc<NamespaceObject>>, String>,
    pub(super) params: &'a Params,
    pub(super) reporter: &'a Reporter,
}

impl Diagnoser<'_> {
    pub(super) async fn diagnose(&self, configuration: &Configuration) -> Vec<Diagnosis> {
        let mut policies = Vec::new();
        let mut webhooks = Vec::new();
        for (policy, bindings) in &configuration.policies {
            policies.push(join_all(
                bindings
                    .iter()
                    .map(|binding| self.try_policy(policy, binding)),
            ));
        }
        for webhook in &configuration.webhooks {
            webhooks.push(self.try_webhook(webhook));
        }
        let (policies, webhooks) = join(join_all(policies), join_all(webhooks)).await;
        let problems = policies.into_iter().map(|of_bindings| of_bindings.concat());
        configuration
            .checks()
            .zip(problems.chain(webhooks))
            .map(|(check, problems)| self.summarize(check, problems))
            .collect()
    }

    /// Reports the first of the problems with the greatest impact.
    fn summarize(&self, check: &Check, mut problems: Vec<Problem>) -> Diagnosis {
        if let Err(why) = &self.namespaces {
            let why = format!("it cannot be tried, because the namespaces cannot be listed: {why}");
            problems.push((Impact::MayRefuse, why));
        }
        let mut diagnosis = Diagnosis {
            check: self.reporter.describe(check),
            impact: Impact::NoRefusal,
        };
        // `max_by_key` returns the last of equal items, so the order is reversed.
        let worst = problems.into_iter().rev().max_by_key(|(impact, _)| *impact);
        if let Some((impact, why)) = worst {
            diagnosis.check.problem = Some(shortened(&why, MAX_PROBLEM_BYTES));
            if !check.ignores_failures {
                diagnosis.impact = impact;
            }
        }
        diagnosis
    }

    /// Finds the problems of a policy with one binding: a recent refusal, unreadable parameters, and expressions that fail.
    async fn try_policy(&self, policy: &Policy, binding: &Binding) -> Vec<Problem> {
        let matchers = [&policy.matcher, &binding.matcher];
        let (namespaces, refused) = self.select_namespaces(&policy.check, &matchers);
        // A refusal counts only for the binding that caused it, and only until that binding is changed.
        let refused = refused.filter(|refused| refused.failure.binding_version == binding.version);
        let Some(first) = namespaces.first() else {
            return Vec::new();
        };
        // The first read also finds out whether the kind of the parameters has namespaces.
        let mut params_by_namespace =
            vec![policy.read_params(binding, &first.name, self.params).await];
        let is_per_namespace = policy.has_params_per_namespace(binding);
        if is_per_namespace {
            let reads: Vec<_> = namespaces
                .iter()
                .take(MAX_NAMESPACES)
                .skip(1)
                .map(|other| policy.read_params(binding, &other.name, self.params))
                .collect();
            params_by_namespace.extend(join_all(reads).await);
        }
        let mut problems = Vec::from_iter(unrepeatable_problem(refused.as_ref()));

        // Report the namespaces whose parameters cannot be read.
        let (failed, errors): (Vec<_>, Vec<_>) = namespaces
            .iter()
            .zip(&params_by_namespace)
            .filter_map(|(namespace, found)| Some((&*namespace.name, found.as_ref().err()?)))
            .unzip();
        if let Some(&why) = errors.first() {
            let fails_everywhere = !is_per_namespace || failed.len() == namespaces.len();
            let user = sample_user(first);
            let options = Map::new();
            let applies = matches_all(&matchers, &self.request(first, &user, &options), first);
            // If a request was refused, `select_namespaces` has put its namespace first.
            let still_fails = refused.is_some() && params_by_namespace[0].is_err();
            let refuses = still_fails || (applies && fails_everywhere);
            let why = if is_per_namespace {
                format!("in the namespaces {}: {why}", name_some(&failed))
            } else {
                why.clone()
            };
            problems.push((impact(refuses), why));
        }

        // Evaluate the policy in the first namespace that has parameters.
        let readable = namespaces
            .iter()
            .zip(params_by_namespace)
            .find_map(|(namespace, found)| {
                let params = found.ok().filter(|params| !params.is_empty())?;
                Some((namespace, params))
            });
        if let Some((namespace, params)) = readable {
            problems.extend(self.evaluate(policy, binding, namespace, params).await);
        }
        problems
    }

    /// Evaluates a policy for the sample. A denial is what the policy is for, so only a failure is a problem.
    async fn evaluate(
        &self,
        policy: &Policy,
        binding: &Binding,
        namespace: &NamespaceObject,
        params: Arc<[expression::Value]>,
    ) -> Option<Problem> {
        let user = sample_user(namespace);
        let options = Map::new();
        let request = self.request(namespace, &user, &options);
        let mut failure = None;
        if matches_all(&[&policy.matcher, &binding.matcher], &request, namespace) {
            let evaluation = Evaluation {
                policy,
                binding,
                request: &request,
                variant: &request.requested,
                namespace: Some(namespace),
                reporter: None,
                denial: &mut None,
                failure: &mut failure,
            };
            evaluation.run(Ok(Arc::clone(&params))).await;
        }
        let Some(defect) = &policy.check.defect else {
            return failure
                .filter(|_| self.mode == Mode::Report)
                .map(|failure| sample_problem(&failure.why));
        };
        // An expression cannot be compiled. Even if the sample does not reach it, other requests may.
        let refuses = failure.is_some();
        let may_refuse = binding.denies()
            && may_apply(&request, &policy.conditions, &policy.variables, &params).await;
        (refuses || may_refuse).then(|| (impact(refuses), defect.clone()))
    }

    /// Finds the problems of a webhook: no connection, a recent refusal, and match conditions that fail.
    async fn try_webhook(&self, webhook: &Webhook) -> Vec<Problem> {
        let matchers = [&webhook.matcher];
        let (namespaces, refused) = self.select_namespaces(&webhook.check, &matchers);
        let Some(namespace) = namespaces.first() else {
            return Vec::new();
        };
        let user = sample_user(namespace);
        let options = Map::new();
        let request = self.request(namespace, &user, &options);
        let no_params = [expression::Value::Null];
        if refused.is_none() && !may_apply(&request, &webhook.conditions, &[], &no_params).await {
            return Vec::new();
        }
        let mut scope = Scope::new(&request, &request.requested, &[]);
        let conditions = scope.matches(&webhook.conditions).await;
        let applies = matches_all(&matchers, &request, namespace) && conditions != Ok(false);
        let mut problems = Vec::new();
        if let Err(why) = webhook.probe().await {
            problems.push((impact(applies || refused.is_some()), why));
        }
        problems.extend(unrepeatable_problem(refused.as_ref()));
        match (&webhook.check.defect, conditions) {
            (Some(defect), _) => problems.push((impact(applies), defect.clone())),
            (None, Err(why)) if applies && self.mode == Mode::Report => {
                problems.push(sample_problem(&why));
            },
            (None, _) => {},
        }
        problems
    }

    /// The namespaces that all matchers select, and the request that the check has recently refused in one of them. The
    /// namespace of that request comes first.
    fn select_namespaces(
        &self,
        check: &Check,
        matchers: &[&Matcher],
    ) -> (Vec<&NamespaceObject>, Option<RefusedRequest>) {
        let mut selected: Vec<_> = self
            .namespaces
            .iter()
            .flatten()
            .map(Arc::as_ref)
            .filter(|namespace| {
                matchers
                    .iter()
                    .all(|matcher| matcher.selects_namespace(&namespace.labels))
            })
            .collect();
        let refused = self
            .reporter
            .recently_refused(check, self.resource)
            .filter(|refused| {
                selected
                    .iter()
                    .any(|namespace| namespace.name == refused.namespace)
            });
        if let Some(refused) = &refused {
            selected.sort_by_key(|namespace| namespace.name != refused.namespace);
        }
        (selected, refused)
    }

    /// The request that creates the sample in a namespace.
    fn request<'a>(
        &'a self,
        namespace: &'a NamespaceObject,
        user: &'a Arc<User>,
        options: &'a Map<String, Value>,
    ) -> Request<'a> {
        let mut object = self.sample.clone();
        object["metadata"]["namespace"] = namespace.name.as_str().into();
        let api_version = self.sample["apiVersion"].as_str().unwrap_or_default();
        let version = api_version.rsplit('/').next().unwrap_or_default();
        Request {
            target: Target {
                operation: Operation::Create,
                group: self.group,
                resource: self.resource,
                subresource: "",
                namespace: &namespace.name,
            },
            name: self.sample["metadata"]["name"].as_str().unwrap_or_default(),
            user,
            dry_run: false,
            options,
            requested: Variant::new(version, object, Value::Null),
            equivalents: Vec::new(),
            authorizer: &NoPermissions,
            warn: &drop,
        }
    }
}

fn impact(refuses: bool) -> Impact {
    if refuses {
        Impact::Refuses
    } else {
        Impact::MayRefuse
    }
}

/// The problem of an expression that fails for the sample, perhaps only because the sample lacks a field that real objects
/// have. It is reported only in [`Mode::Report`], because in [`Mode::Enforce`] real requests show whether the expression fails.
fn sample_problem(why: &str) -> Problem {
    (
        Impact::MayRefuse,
        format!("for an ordinary object without labels, {why}"),
    )
}

/// The problem of a recent refusal whose cause cannot be tried again without a real request.
fn unrepeatable_problem(refused: Option<&RefusedRequest>) -> Option<Problem> {
    let failure = &refused?.failure;
    (failure.cause == Cause::Other).then(|| (Impact::Refuses, failure.why.clone()))
}

fn matches_all(matchers: &[&Matcher], request: &Request<'_>, namespace: &NamespaceObject) -> bool {
    matchers
        .iter()
        .all(|matcher| matcher.matches(request, Some(&namespace.labels)).is_some())
}

/// Whether the match conditions can be true for some object of the request's kind, with one of the parameter objects.
async fn may_apply(
    request: &Request<'_>,
    conditions: &[Expression],
    variables: &[(String, Expression)],
    params: &[expression::Value],
) -> bool {
    let variant = request.requested.with_kind_only(request);
    for params in params {
        let mut scope = Scope::new(request, &variant, variables);
        scope.params = params.clone();
        if scope.matches(conditions).await != Ok(false) {
            return true;
        }
    }
    false
}

/// Lists the first [`MAX_NAMED_NAMESPACES`] namespaces for a message.
fn name_some(namespaces: &[&str]) -> String {
    match namespaces.split_at_checked(MAX_NAMED_NAMESPACES) {
        Some((named, [_, ..])) => format!("{} and others", named.join(", ")),
        Some(_) | None => namespaces.join(", "),
    }
}

/// The user who creates the sample: the default ServiceAccount of its namespace.
fn sample_user(namespace: &NamespaceObject) -> Arc<User> {
    let name = &namespace.name;
    Arc::new(User {
        name: format!("system:serviceaccount:{name}:default"),
        uid: "sample".to_owned(),
        groups: vec![
            "system:serviceaccounts".to_owned(),
            format!("system:serviceaccounts:{name}"),
            "system:authenticated".to_owned(),
        ],
        ..User::default()
    })
}

/// Answers the questions that expressions ask about the user of the sample, without asking the cluster.
struct NoPermissions;

#[async_trait]
impl Authorizer for NoPermissions {
    async fn authorize(&self, _: &User, _: &Attributes) -> Result<Decision, AuthError> {
        Ok(Decision::Deny(String::new()))
    }
}
