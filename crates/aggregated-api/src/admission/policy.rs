//! Evaluates ValidatingAdmissionPolicies with their bindings, with the decisions and messages of kube-apiserver.
//!
//! A *denial* is what a policy does to a request that breaks its rules. A *failure* means that the policy itself cannot be
//! evaluated, and its `failurePolicy` decides whether that refuses the request.
//!
//! [`Policy`] and [`Binding`] are the cluster's objects in the form that is kept between requests. An [`Evaluation`] applies
//! one policy with one binding to one request. There are three kinds of failure:
//!
//! | what has failed | effect, unless the `failurePolicy` is `Ignore` |
//! |---|---|
//! | a match condition or a validation | the binding's actions, as for a validation that is false |
//! | the parameters or an audit annotation | a denial, whatever the binding's actions are |
//! | a `messageExpression` | none: the fixed message is used |

use std::sync::Arc;

use http::StatusCode;
use k8s_openapi::api::admissionregistration::v1::{
    self, ParamRef, ValidatingAdmissionPolicy, ValidatingAdmissionPolicyBinding,
};

use super::expression::{Expression, Scope, Value};
use super::matching::{Criteria, Matcher, Mode};
use super::mutating::CANNOT_MUTATE;
use super::namespace_objects::NamespaceObject;
use super::params::{Found, ParamKind, Params};
use super::report::{AdmissionFailure, Cause, Check, CheckKind, Reporter};
use super::request::{Request, Variant};
use crate::error::ApiError;

/// A longer result of a `messageExpression` is not used.
const MAX_MESSAGE_BYTES: usize = 5 << 10;
const MAX_ANNOTATION_BYTES: usize = 10 << 10;

/// A ValidatingAdmissionPolicy with its compiled expressions.
pub(super) struct Policy {
    /// The policy's name, its `failurePolicy` and its recent failures.
    pub(super) check: Check,
    matcher: Matcher,
    param_kind: Option<ParamKind>,
    /// The `matchConditions`. The policy applies only to requests for which all are true.
    pub(super) conditions: Vec<Expression>,
    pub(super) variables: Vec<(String, Expression)>,
    validations: Vec<Validation>,
    /// The `auditAnnotations`, each with its key.
    annotations: Vec<(String, Expression)>,
}

/// One rule of a policy, with what the client is told if it is false.
struct Validation {
    expression: Expression,
    message_expression: Option<Expression>,
    message: String,
    reason: Option<String>,
}

impl Validation {
    /// Compiles a validation. If it has no message, its message quotes the expression.
    fn new(declared: v1::Validation) -> Self {
        let given_message = declared.message.as_deref().unwrap_or_default().trim();
        let message = if given_message.is_empty() {
            format!("failed expression: {}", declared.expression.trim())
        } else {
            given_message.to_owned()
        };
        Self {
            expression: Expression::compile(&declared.expression),
            message_expression: declared
                .message_expression
                .as_deref()
                .map(Expression::compile),
            message,
            reason: declared.reason,
        }
    }
}

/// A ValidatingAdmissionPolicyBinding, which puts a policy into effect for some requests.
pub(super) struct Binding {
    /// The kind of the policy that it binds.
    pub(super) kind: CheckKind,
    pub(super) name: String,
    /// Its resourceVersion.
    pub(super) version: String,
    /// The name of the policy that it binds.
    pub(super) policy: String,
    matcher: Matcher,
    param_ref: Option<ParamRef>,
    /// The `validationActions`: any of `Deny`, `Warn` and `Audit`.
    actions: Vec<String>,
}

impl Policy {
    /// Compiles a policy. Returns `None` if it cannot match the API group.
    pub(super) fn new(
        group: &str,
        kind: CheckKind,
        policy: ValidatingAdmissionPolicy,
    ) -> Option<Self> {
        let spec = policy.spec?;
        let matcher = Matcher::new(group, spec.match_constraints?)?;
        let conditions = Expression::conditions(spec.match_conditions.as_deref());
        let variables: Vec<_> = spec
            .variables
            .into_iter()
            .flatten()
            .map(|variable| (variable.name, Expression::compile(&variable.expression)))
            .collect();
        let annotations: Vec<_> = spec
            .audit_annotations
            .into_iter()
            .flatten()
            .map(|note| (note.key, Expression::compile(&note.value_expression)))
            .collect();
        let validations: Vec<_> = spec
            .validations
            .into_iter()
            .flatten()
            .map(Validation::new)
            .collect();
        // The first expression that cannot be compiled. A `messageExpression` is left out, because it cannot refuse a request.
        let defect = conditions
            .iter()
            .chain(variables.iter().chain(&annotations).map(|(_, value)| value))
            .chain(validations.iter().map(|validation| &validation.expression))
            .find_map(Expression::problem);
        let name = policy.metadata.name?;
        let failure_policy = spec.failure_policy.as_deref();
        Some(Self {
            check: Check::new(kind, name, failure_policy, defect),
            matcher,
            param_kind: spec.param_kind.map(ParamKind::new),
            conditions,
            variables,
            validations,
            annotations,
        })
    }

    /// What decides whether the policy applies with this binding.
    pub(super) fn criteria<'a>(&'a self, binding: &'a Binding, mode: Mode) -> Criteria<'a> {
        Criteria {
            kind: self.check.kind,
            own: &self.matcher,
            binding: Some(&binding.matcher),
            mode,
        }
    }

    /// Whether the policy is enforced with one of these bindings.
    pub(super) fn is_enforced(&self, bindings: &[Arc<Binding>], mode: Mode) -> bool {
        bindings
            .iter()
            .any(|binding| self.criteria(binding, mode).is_enforced())
    }

    /// Reads the parameters for a request in `namespace`. A policy without parameters is evaluated once, with `null`.
    pub(super) async fn read_params(
        &self,
        binding: &Binding,
        namespace: &str,
        params: &Params,
    ) -> Found {
        match (&self.param_kind, &binding.param_ref) {
            (Some(kind), Some(reference)) => params.find(kind, reference, namespace).await,
            (None, _) | (_, None) => Ok([Value::Null].into()),
        }
    }

    /// Whether the parameters are read from the namespace of each request.
    pub(super) fn has_params_per_namespace(&self, binding: &Binding) -> bool {
        let (Some(kind), Some(reference)) = (&self.param_kind, &binding.param_ref) else {
            return false;
        };
        !kind.is_cluster_scoped() && reference.namespace.as_deref().is_none_or(str::is_empty)
    }
}

impl Binding {
    /// Reads a binding. Returns `None` if it cannot match the API group.
    pub(super) fn new(
        group: &str,
        kind: CheckKind,
        binding: ValidatingAdmissionPolicyBinding,
    ) -> Option<Self> {
        let spec = binding.spec;
        Some(Self {
            kind,
            name: binding.metadata.name?,
            version: binding.metadata.resource_version.unwrap_or_default(),
            policy: spec.policy_name,
            matcher: Matcher::new(group, spec.match_resources.unwrap_or_default())?,
            param_ref: spec.param_ref,
            actions: spec.validation_actions,
        })
    }

    /// Whether a failed validation refuses the request. An unknown action counts as `Deny`.
    pub(super) fn denies(&self) -> bool {
        self.actions
            .iter()
            .any(|action| !matches!(action.as_str(), "Warn" | "Audit"))
    }
}

/// The evaluation of a policy with one of its bindings.
///
/// Its results go into the caller's `denial` and `failure`, so that several evaluations can share them. Only `denial` decides
/// about the request. A failure that refuses the request sets both: `denial` for the client, and `failure` for administrators.
pub(super) struct Evaluation<'a> {
    pub(super) policy: &'a Policy,
    pub(super) binding: &'a Binding,
    pub(super) request: &'a Request<'a>,
    /// The objects of the request, in the API version that the policy asks for.
    pub(super) variant: &'a Variant,
    pub(super) namespace: Option<&'a NamespaceObject>,
    /// `None` turns off all metrics and log lines. That is for a [diagnosis](super::diagnosis), which tries the policy on a
    /// made-up request to find out whether it fails.
    pub(super) reporter: Option<&'a Reporter>,
    /// Gets the first denial. The evaluation continues, because the client gets all warnings.
    pub(super) denial: &'a mut Option<ApiError>,
    /// Gets the first failure that refuses the request.
    pub(super) failure: &'a mut Option<AdmissionFailure>,
}

impl<'a> Evaluation<'a> {
    /// Evaluates the policy once for each of its parameter objects.
    pub(super) async fn run(mut self, found: Found) {
        match found {
            Ok(objects) => {
                for params in &*objects {
                    self.evaluate_with(params.clone()).await;
                }
            },
            Err(why) => {
                let message = format!("failed to configure binding: {why}");
                self.fail_with_denial(&why, Cause::Params, &message);
            },
        }
    }

    /// Evaluates the match conditions, the validations and the audit annotations for one parameter object.
    async fn evaluate_with(&mut self, params: Value) {
        let policy = self.policy;
        let mut conditions_scope = Scope::new(self.request, self.variant, &policy.variables);
        conditions_scope.params = params.clone();
        match conditions_scope.matches(&policy.conditions).await {
            Ok(false) => return,
            _ if policy.check.kind.is_mutating() => return self.fail_with_actions(CANNOT_MUTATE),
            Ok(true) => {},
            Err(why) => return self.fail_with_actions(&why),
        }
        // Validations need a new scope: the conditions have evaluated their variables without `namespaceObject`.
        let mut scope = Scope::new(self.request, self.variant, &policy.variables);
        scope.params = params;
        scope.namespace = self.namespace.map_or(Value::Null, NamespaceObject::value);
        self.check_validations(&mut scope).await;
        self.log_annotations(&mut scope).await;
    }

    /// Evaluates all validations, and takes the binding's actions for each one that is not true.
    async fn check_validations(&mut self, scope: &mut Scope<'a>) {
        let policy = self.policy;
        let mut are_all_true = true;
        for validation in &policy.validations {
            match scope.evaluate(&validation.expression).await {
                Ok(Value::Bool(true)) => {},
                Ok(_) => {
                    are_all_true = false;
                    let message = self.message(validation, scope).await;
                    self.take_actions(&message, validation.reason.as_deref());
                },
                Err(why) => {
                    are_all_true = false;
                    self.fail_with_actions(&why);
                },
            }
        }
        if are_all_true {
            self.count("allowed");
        }
    }

    /// Evaluates the audit annotations, and logs those that have a text.
    async fn log_annotations(&mut self, scope: &mut Scope<'a>) {
        let policy = self.policy;
        for (key, expression) in &policy.annotations {
            match scope.evaluate(expression).await {
                Ok(Value::String(text)) if !text.trim().is_empty() => {
                    self.audit(key, text.trim());
                },
                Ok(_) => {},
                Err(why) => self.fail_with_denial(&why, Cause::Other, &why),
            }
        }
    }

    /// The message of a validation that is false: the result of its `messageExpression` if that is one usable line, and
    /// otherwise its fixed text.
    async fn message(&self, validation: &'a Validation, scope: &mut Scope<'a>) -> String {
        if let Some(expression) = &validation.message_expression {
            match scope.evaluate(expression).await {
                Ok(Value::String(text)) => {
                    let text = text.trim();
                    if (1..=MAX_MESSAGE_BYTES).contains(&text.len()) && !text.contains('\n') {
                        return text.to_owned();
                    }
                },
                Ok(_) => {},
                Err(why) => self.report_failure(&why),
            }
        }
        validation.message.clone()
    }

    /// Counts a result in the metric.
    fn count(&self, result: &str) {
        if let Some(reporter) = self.reporter {
            reporter.count(&self.policy.check, result);
        }
    }

    /// Counts and logs a failure. That alone has no effect on the request.
    fn report_failure(&self, why: &str) {
        if let Some(reporter) = self.reporter {
            reporter.fail(&self.policy.check, why);
        }
    }

    /// Remembers the first failure that refuses the request, so that a later diagnosis can name it.
    fn note_refusal(&mut self, why: &str, cause: Cause) {
        self.failure.get_or_insert_with(|| AdmissionFailure {
            why: why.to_owned(),
            cause,
            binding_version: self.binding.version.clone(),
        });
    }

    /// Reports a failure, and treats it like a failed validation unless the `failurePolicy` is `Ignore`.
    fn fail_with_actions(&mut self, why: &str) {
        self.report_failure(why);
        if !self.policy.check.ignores_failures {
            if self.binding.denies() {
                self.note_refusal(why, Cause::Other);
            }
            self.take_actions(why, None);
        }
    }

    /// Reports a failure, and denies with `message` unless the `failurePolicy` is `Ignore`. As in kube-apiserver, the actions of
    /// the binding do not matter here.
    fn fail_with_denial(&mut self, why: &str, cause: Cause, message: &str) {
        self.report_failure(why);
        if !self.policy.check.ignores_failures {
            self.note_refusal(why, cause);
            self.deny(message, None);
        }
    }

    /// Takes the `validationActions` of the binding.
    fn take_actions(&mut self, message: &str, reason: Option<&str>) {
        let policy = self.policy;
        let binding = self.binding;
        for action in &binding.actions {
            match action.as_str() {
                "Warn" => {
                    self.count("warned");
                    (self.request.warn)(format!(
                        "Validation failed for ValidatingAdmissionPolicy '{}' with binding '{}': {message}",
                        policy.check.name, binding.name
                    ));
                },
                "Audit" => {
                    self.count("audited");
                    self.audit("validation_failure", message);
                },
                // This is `Deny` or an unknown action. `Binding::denies` must agree with it.
                _ => self.deny(message, reason),
            }
        }
    }

    /// Writes an audit annotation to our own log, because an aggregated server cannot add to kube-apiserver's audit log.
    fn audit(&self, key: &str, value: &str) {
        let is_diagnosis = self.reporter.is_none();
        if is_diagnosis {
            return;
        }
        let Request {
            target, name, user, ..
        } = self.request;
        tracing::info!(
            policy = self.policy.check.name,
            binding = self.binding.name,
            user = user.name,
            operation = target.operation.name(),
            resource = target.resource,
            namespace = target.namespace,
            name,
            key,
            value = runtime_kit::shortened(value, MAX_ANNOTATION_BYTES),
            "admission audit"
        );
    }

    /// Counts a denial, and makes it the client's error unless there is an earlier one. `reason` chooses the status code.
    fn deny(&mut self, message: &str, reason: Option<&str>) {
        self.count("denied");
        let reason = reason.unwrap_or("Invalid");
        let code = match reason {
            "Unauthorized" => StatusCode::UNAUTHORIZED,
            "Forbidden" => StatusCode::FORBIDDEN,
            "RequestEntityTooLarge" => StatusCode::PAYLOAD_TOO_LARGE,
            _ => StatusCode::UNPROCESSABLE_ENTITY,
        };
        let kind = if self.policy.check.kind.is_mutating() {
            "MutatingAdmissionPolicy"
        } else {
            "ValidatingAdmissionPolicy"
        };
        let why = format!(
            "{kind} '{}' with binding '{}' denied request: {message}",
            self.policy.check.name, self.binding.name
        );
        let request = self.request;
        self.denial.get_or_insert_with(|| {
            ApiError::new(code, reason, request.forbidden(&why).to_string())
                .regarding(&request.group_resource(), request.name)
                .cause("", why, "")
        });
    }
}
