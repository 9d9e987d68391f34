//! Finds out whether admission policies and webhooks refuse writes because they are broken, for example because a webhook
//! is down or a policy's parameters cannot be read. It also works while they are not enforced.
//!
//! It takes the steps of a real create with the *sample*, an ordinary object that the caller supplies, except that it
//! sends no review to a webhook. It also considers real requests that were refused recently.
//!
//! A *check* is a policy or a webhook. It has a *defect* if one of its expressions cannot be compiled. Each check yields
//! a list of problems, of which the diagnosis names the one with the greatest [`Impact`]. Among equals it names the
//! first, so the order in which they are collected matters.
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
use super::matching::{Criteria, Mode};
use super::namespace_objects::NamespaceObject;
use super::params::{Found, Params};
use super::policy::{Binding, Evaluation, Policy};
use super::report::{
    AdmissionFailure, Cause, Check, CheckReport, MAX_PROBLEM_BYTES, RefusedRequest, Reporter,
};
use super::request::{Operation, Request, Target, Variant};
use super::webhook::Webhook;
use crate::auth::{Attributes, AuthError, Authorizer, Decision, User};

/// The largest number of namespaces whose parameters are read, if each namespace has its own.
const MAX_NAMESPACES: usize = 20;
/// The largest number of namespaces that a message names.
const MAX_NAMED_NAMESPACES: usize = 5;

/// A policy or webhook with its current problem, and what that problem means for writes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Diagnosis {
    /// Its `problem` also covers unreadable parameters and a webhook that cannot be reached.
    pub check: CheckReport,
    /// What the problem does, or would do if the policy or webhook were enforced.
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

/// Something that is wrong with a policy or webhook.
#[derive(Clone)]
struct Problem {
    /// The impact that it has under `failurePolicy: Fail`.
    impact: Impact,
    why: String,
}

impl Problem {
    /// A problem that certainly `refuses` writes, or otherwise only may refuse some.
    fn new(why: String, refuses: bool) -> Self {
        let impact = if refuses {
            Impact::Refuses
        } else {
            Impact::MayRefuse
        };
        Self { impact, why }
    }
}

/// The namespaces in which a policy or webhook applies.
struct Selection<'a> {
    /// There is at least one. If a request was refused, its namespace is the first.
    namespaces: Vec<&'a NamespaceObject>,
    /// The request that the policy or webhook has recently refused in one of them.
    refused: Option<RefusedRequest>,
}

/// The results of reading a policy's parameters for a [`Selection`].
struct ParamReads {
    /// Whether each namespace has its own parameters. If not, they are read only for the first one.
    is_per_namespace: bool,
    /// One result for each namespace that was read, in the order of the selection. There is at least one.
    results: Vec<Found>,
}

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
        let mut policy_tries = Vec::new();
        for (policy, bindings) in &configuration.policies {
            policy_tries.push(self.try_policy(policy, bindings));
        }
        let mut webhook_tries = Vec::new();
        for webhook in &configuration.webhooks {
            webhook_tries.push(self.try_webhook(webhook));
        }
        let (of_policies, of_webhooks) =
            join(join_all(policy_tries), join_all(webhook_tries)).await;
        // `checks` has the same order: first the policies, then the webhooks.
        let problems_by_check = of_policies.into_iter().chain(of_webhooks);
        configuration
            .checks(self.mode)
            .zip(problems_by_check)
            .map(|((check, is_enforced), problems)| self.summarize(check, is_enforced, problems))
            .collect()
    }

    /// Reports the first of the problems with the greatest impact.
    fn summarize(&self, check: &Check, is_enforced: bool, mut problems: Vec<Problem>) -> Diagnosis {
        if let Err(error) = &self.namespaces {
            problems.push(Problem {
                impact: Impact::MayRefuse,
                why: format!(
                    "it cannot be tried, because the namespaces cannot be listed: {error}"
                ),
            });
        }
        let mut diagnosis = Diagnosis {
            check: self.reporter.describe(check, is_enforced),
            impact: Impact::NoRefusal,
        };
        // `max_by_key` returns the last of equal items, so the order is reversed.
        let worst = problems
            .into_iter()
            .rev()
            .max_by_key(|problem| problem.impact);
        if let Some(Problem { impact, why }) = worst {
            diagnosis.check.problem = Some(shortened(&why, MAX_PROBLEM_BYTES));
            if !check.ignores_failures {
                diagnosis.impact = impact;
            }
        }
        diagnosis
    }

    /// Finds the problems of a policy with its bindings. If some of them are enforced, the others are left out.
    async fn try_policy(&self, policy: &Policy, bindings: &[Arc<Binding>]) -> Vec<Problem> {
        let mode = self.mode_to_try(policy.is_enforced(bindings, self.mode));
        let mut tries = Vec::new();
        for binding in bindings {
            let criteria = policy.criteria(binding, mode);
            if criteria.is_enforced() {
                tries.push(self.try_binding(policy, binding, criteria));
            }
        }
        join_all(tries).await.concat()
    }

    /// The mode in which a check is tried. One that is not enforced is tried as if it were.
    fn mode_to_try(&self, is_enforced: bool) -> Mode {
        if is_enforced {
            self.mode
        } else {
            Mode::AllRules
        }
    }

    /// Whether real requests are checked by these criteria, and not only the sample.
    fn is_in_force(&self, criteria: Criteria<'_>) -> bool {
        criteria.mode == self.mode
    }

    /// Finds the problems of a policy with one binding: a recent refusal, unreadable parameters, and expressions that fail.
    async fn try_binding(
        &self,
        policy: &Policy,
        binding: &Binding,
        criteria: Criteria<'_>,
    ) -> Vec<Problem> {
        let Some(mut selection) = self.select_namespaces(&policy.check, criteria) else {
            return Vec::new();
        };
        // A refusal counts only for the binding that caused it, and only until that binding is changed.
        if let Some(refused) = &selection.refused
            && refused.failure.binding_version != binding.version
        {
            selection.refused = None;
        }
        let reads = self.read_params(policy, binding, &selection).await;

        let mut problems = Vec::new();
        problems.extend(unrepeatable_problem(&selection));
        problems.extend(self.params_problem(criteria, &selection, &reads));
        if let Some((namespace, params)) = first_with_params(&selection, &reads) {
            let problem = self
                .expression_problem(policy, binding, criteria, namespace, params)
                .await;
            problems.extend(problem);
        }
        problems
    }

    /// Reads a policy's parameters for the first namespace, or for up to [`MAX_NAMESPACES`] if each has its own.
    async fn read_params(
        &self,
        policy: &Policy,
        binding: &Binding,
        selection: &Selection<'_>,
    ) -> ParamReads {
        let first = selection.namespaces[0];
        let mut results = vec![policy.read_params(binding, &first.name, self.params).await];
        // This must follow the first read, which finds out whether the kind of the parameters has namespaces.
        let is_per_namespace = policy.has_params_per_namespace(binding);
        if is_per_namespace {
            let mut other_reads = Vec::new();
            for other in selection.namespaces.iter().take(MAX_NAMESPACES).skip(1) {
                other_reads.push(policy.read_params(binding, &other.name, self.params));
            }
            results.extend(join_all(other_reads).await);
        }
        ParamReads {
            is_per_namespace,
            results,
        }
    }

    /// The problem of parameters that cannot be read, if there are such. It certainly refuses writes if the sample would
    /// be refused in every selected namespace, or if the read still fails for a request that was refused recently.
    fn params_problem(
        &self,
        criteria: Criteria<'_>,
        selection: &Selection<'_>,
        reads: &ParamReads,
    ) -> Option<Problem> {
        let first_error = reads
            .results
            .iter()
            .find_map(|found| found.as_ref().err())?;
        let mut failed_namespaces = Vec::new();
        for (namespace, found) in selection.namespaces.iter().zip(&reads.results) {
            if found.is_err() {
                failed_namespaces.push(namespace.name.as_str());
            }
        }
        let why = if reads.is_per_namespace {
            format!(
                "in the namespaces {}: {first_error}",
                name_some(&failed_namespaces)
            )
        } else {
            first_error.clone()
        };

        let first = selection.namespaces[0];
        let user = sample_user(first);
        let options = Map::new();
        let request = self.request(first, &user, &options);
        let fails_everywhere =
            !reads.is_per_namespace || failed_namespaces.len() == selection.namespaces.len();
        let refuses_sample = matches(criteria, &request, first) && fails_everywhere;
        // The first result is that for the namespace of the refused request.
        let still_refuses = selection.refused.is_some() && reads.results[0].is_err();
        Some(Problem::new(why, refuses_sample || still_refuses))
    }

    /// The problem of a policy's expressions, if one of them fails for the sample or cannot be compiled. For a mere
    /// failure, [`sample_problem`] says why enforcement matters.
    async fn expression_problem(
        &self,
        policy: &Policy,
        binding: &Binding,
        criteria: Criteria<'_>,
        namespace: &NamespaceObject,
        params: Arc<[expression::Value]>,
    ) -> Option<Problem> {
        let user = sample_user(namespace);
        let options = Map::new();
        let request = self.request(namespace, &user, &options);
        let failure = if matches(criteria, &request, namespace) {
            evaluate_policy(policy, binding, &request, namespace, Arc::clone(&params)).await
        } else {
            None
        };
        if let Some(defect) = &policy.check.defect {
            // An expression cannot be compiled. Even if the sample does not reach it, other requests may.
            let refuses_sample = failure.is_some();
            let may_refuse_others = binding.denies()
                && may_apply(&request, &policy.conditions, &policy.variables, &params).await;
            if refuses_sample || may_refuse_others {
                return Some(Problem::new(defect.clone(), refuses_sample));
            }
            return None;
        }
        failure
            .filter(|_| !self.is_in_force(criteria))
            .map(|failure| sample_problem(&failure.why))
    }

    /// Finds the problems of a webhook: no connection, a recent refusal, and match conditions that fail.
    async fn try_webhook(&self, webhook: &Webhook) -> Vec<Problem> {
        let mode = self.mode_to_try(webhook.criteria(self.mode).is_enforced());
        let criteria = webhook.criteria(mode);
        let Some(selection) = self.select_namespaces(&webhook.check, criteria) else {
            return Vec::new();
        };
        let has_refused = selection.refused.is_some();
        let namespace = selection.namespaces[0];
        let user = sample_user(namespace);
        let options = Map::new();
        let request = self.request(namespace, &user, &options);
        let no_params = [expression::Value::Null];
        // A webhook whose conditions exclude every object of this kind is not contacted.
        let is_relevant =
            has_refused || may_apply(&request, &webhook.conditions, &[], &no_params).await;
        if !is_relevant {
            return Vec::new();
        }
        let mut scope = Scope::new(&request, &request.requested, &[]);
        let conditions_hold = scope.matches(&webhook.conditions).await;
        // A condition that fails does not exclude the sample. Only one that is false does.
        let applies_to_sample =
            matches(criteria, &request, namespace) && conditions_hold != Ok(false);

        let mut problems = Vec::new();
        if let Err(why) = webhook.probe().await {
            problems.push(Problem::new(why, applies_to_sample || has_refused));
        }
        problems.extend(unrepeatable_problem(&selection));
        if let Some(defect) = &webhook.check.defect {
            problems.push(Problem::new(defect.clone(), applies_to_sample));
        } else if let Err(why) = conditions_hold
            && applies_to_sample
            && !self.is_in_force(criteria)
        {
            problems.push(sample_problem(&why));
        }
        problems
    }

    /// Finds the namespaces that the criteria select. Returns `None` if there are none, or if they cannot be listed.
    fn select_namespaces(&self, check: &Check, criteria: Criteria<'_>) -> Option<Selection<'_>> {
        let mut selected: Vec<_> = self
            .namespaces
            .iter()
            .flatten()
            .map(Arc::as_ref)
            .filter(|namespace| criteria.selects_namespace(&namespace.labels))
            .collect();
        if selected.is_empty() {
            return None;
        }
        let is_selected = |name: &str| selected.iter().any(|namespace| namespace.name == name);
        let refused = self
            .reporter
            .recently_refused(check, self.resource)
            .filter(|request| is_selected(&request.namespace));
        if let Some(request) = &refused {
            // This moves the request's namespace to the front, because `false` sorts before `true`.
            selected.sort_by_key(|namespace| namespace.name != request.namespace);
        }
        Some(Selection {
            namespaces: selected,
            refused,
        })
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

/// The first namespace for which parameters were found, with those parameters.
fn first_with_params<'a>(
    selection: &Selection<'a>,
    reads: &ParamReads,
) -> Option<(&'a NamespaceObject, Arc<[expression::Value]>)> {
    for (&namespace, found) in selection.namespaces.iter().zip(&reads.results) {
        if let Ok(params) = found
            && !params.is_empty()
        {
            return Some((namespace, Arc::clone(params)));
        }
    }
    None
}

/// Evaluates a policy, and returns its failure. A denial is what the policy is for, so it is ignored.
async fn evaluate_policy(
    policy: &Policy,
    binding: &Binding,
    request: &Request<'_>,
    namespace: &NamespaceObject,
    params: Arc<[expression::Value]>,
) -> Option<AdmissionFailure> {
    let mut ignored_denial = None;
    let mut failure = None;
    let evaluation = Evaluation {
        policy,
        binding,
        request,
        variant: &request.requested,
        namespace: Some(namespace),
        reporter: None,
        denial: &mut ignored_denial,
        failure: &mut failure,
    };
    evaluation.run(Ok(params)).await;
    failure
}

/// The problem of an expression that fails for the sample, perhaps only because the sample lacks a field that real objects
/// have. It is reported only for a check that is not enforced, because otherwise real requests show whether the expression fails.
fn sample_problem(why: &str) -> Problem {
    Problem {
        impact: Impact::MayRefuse,
        why: format!("for an ordinary object without labels, {why}"),
    }
}

/// The problem of a recent refusal whose cause cannot be tried again without a real request.
fn unrepeatable_problem(selection: &Selection<'_>) -> Option<Problem> {
    let failure = &selection.refused.as_ref()?.failure;
    match failure.cause {
        // The diagnosis reads the parameters and connects to the webhook itself, and so sees whether these causes last.
        Cause::Params | Cause::Connection => None,
        Cause::Other => Some(Problem {
            impact: Impact::Refuses,
            why: failure.why.clone(),
        }),
    }
}

fn matches(criteria: Criteria<'_>, request: &Request<'_>, namespace: &NamespaceObject) -> bool {
    criteria.matches(request, Some(&namespace.labels)).is_some()
}

/// Whether the match conditions can be true for some object of the request's kind, with one of the parameter objects.
async fn may_apply(
    request: &Request<'_>,
    conditions: &[Expression],
    variables: &[(String, Expression)],
    params: &[expression::Value],
) -> bool {
    let variant = request.requested.with_kind_only(request);
    for object in params {
        let mut scope = Scope::new(request, &variant, variables);
        scope.params = object.clone();
        if scope.matches(conditions).await != Ok(false) {
            return true;
        }
    }
    false
}

/// Lists the first [`MAX_NAMED_NAMESPACES`] namespaces for a message.
fn name_some(namespaces: &[&str]) -> String {
    if namespaces.len() <= MAX_NAMED_NAMESPACES {
        return namespaces.join(", ");
    }
    format!(
        "{} and others",
        namespaces[..MAX_NAMED_NAMESPACES].join(", ")
    )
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
