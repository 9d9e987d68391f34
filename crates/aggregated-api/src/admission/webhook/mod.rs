//! Calls validating admission webhooks, with the decisions and messages of kube-apiserver.

mod endpoint;
mod review;
mod tls;

use http::StatusCode;
use k8s_openapi::api::admissionregistration::v1::ValidatingWebhookConfiguration;
use serde_json::json;
use uuid::Uuid;

use self::endpoint::{CallError, Endpoint};
use self::review::{Response, Review, Status};
use super::expression::Expression;
use super::matching::{Criteria, Matcher, Mode};
use super::mutating::CANNOT_MUTATE;
use super::report::{AdmissionFailure, Cause, Check, CheckKind, Reporter};
use super::request::{Request, Variant};
use crate::error::{ApiError, GroupResource};

const V1: &str = "admission.k8s.io/v1";
const NO_VERSION: &str = "it accepts neither AdmissionReview v1 nor v1beta1";
/// The most warnings that are taken from a webhook. More do not fit into a response.
const MAX_WARNINGS: usize = 256;

pub(super) struct Webhook {
    /// The webhook's full name, its `failurePolicy` and its recent failures.
    pub(super) check: Check,
    matcher: Matcher,
    pub(super) conditions: Vec<Expression>,
    /// The webhook's own name. The name in `check` also has that of its configuration.
    name: String,
    /// The `apiVersion` of its AdmissionReviews.
    api_version: Option<String>,
    supports_dry_run: bool,
    endpoint: Endpoint,
}

impl Webhook {
    /// The webhooks of a configuration that can match the group.
    pub(super) fn all_of(
        group: &str,
        kind: CheckKind,
        configuration: ValidatingWebhookConfiguration,
    ) -> Vec<Self> {
        let parent = configuration.metadata.name.unwrap_or_default();
        configuration
            .webhooks
            .into_iter()
            .flatten()
            .filter_map(|webhook| {
                let matcher = Matcher::of_webhook(group, &webhook)?;
                let conditions = Expression::conditions(webhook.match_conditions.as_deref());
                let defect = conditions.iter().find_map(Expression::problem);
                let name = format!("{parent}/{}", webhook.name);
                let failure_policy = webhook.failure_policy.as_deref();
                let version = webhook
                    .admission_review_versions
                    .iter()
                    .find(|version| matches!(version.as_str(), "v1" | "v1beta1"));
                Some(Self {
                    check: Check::new(kind, name, failure_policy, defect),
                    matcher,
                    conditions,
                    api_version: version.map(|version| format!("admission.k8s.io/{version}")),
                    supports_dry_run: matches!(&*webhook.side_effects, "None" | "NoneOnDryRun"),
                    endpoint: Endpoint::new(webhook.client_config, webhook.timeout_seconds),
                    name: webhook.name,
                })
            })
            .collect()
    }

    /// What decides whether the webhook applies.
    pub(super) fn criteria(&self, mode: Mode) -> Criteria<'_> {
        Criteria {
            kind: self.check.kind,
            own: &self.matcher,
            binding: None,
            mode,
        }
    }

    /// Asks the webhook about a request. Fails if it denies, or if the call fails and the `failurePolicy` is `Fail`.
    pub(super) async fn validate(
        &self,
        request: &Request<'_>,
        variant: &Variant,
        reporter: &Reporter,
    ) -> Result<(), ApiError> {
        let name = &self.name;
        if request.dry_run && !self.supports_dry_run {
            let why = format!("admission webhook {name:?} does not support dry run");
            return Err(ApiError::bad_request(why));
        }
        let response = match self.call(request, variant).await {
            Ok(response) => response,
            Err(CallError { why, cause }) => {
                self.report_failure(request, &why, cause, reporter);
                if self.check.ignores_failures {
                    return Ok(());
                }
                let message = format!("failed calling webhook {name:?}: {why}");
                if self.check.kind.is_mutating() {
                    // Clients would repeat the request after a 500, although it can never succeed.
                    return Err(request.forbidden(&message));
                }
                return Err(ApiError::internal(&message, "its failurePolicy is Fail"));
            },
        };
        // The call has worked, so an earlier failure for such a request is over.
        reporter.record(&self.check, &request.target, None);
        response
            .warnings
            .into_iter()
            .filter(|text| !text.is_empty())
            .take(MAX_WARNINGS)
            .for_each(request.warn);
        let annotations = response.audit_annotations;
        if !annotations.is_empty() {
            tracing::debug!(
                webhook = name,
                namespace = request.target.namespace,
                name = request.name,
                ?annotations,
                "admission audit"
            );
        }
        if response.allowed {
            reporter.count(&self.check, "allowed");
            return Ok(());
        }
        reporter.count(&self.check, "denied");
        Err(denial(name, response.status))
    }

    /// Reports a failure. Unless the `failurePolicy` is `Ignore`, also records that it refuses the request.
    pub(super) fn report_failure(
        &self,
        request: &Request<'_>,
        why: &str,
        cause: Cause,
        reporter: &Reporter,
    ) {
        reporter.fail(&self.check, why);
        if self.check.ignores_failures {
            return;
        }
        let failure = AdmissionFailure {
            why: why.to_owned(),
            cause,
            binding_version: String::new(),
        };
        reporter.record(&self.check, &request.target, Some(failure));
    }

    /// Checks that the webhook can be called, as far as that is possible without sending a review.
    pub(super) async fn probe(&self) -> Result<(), String> {
        self.review_version()?;
        self.endpoint
            .connect()
            .await
            .map_err(|why| format!("it cannot be reached: {why}"))
    }

    /// The `apiVersion` of its AdmissionReviews, or why it cannot get any.
    fn review_version(&self) -> Result<&str, String> {
        if self.check.kind.is_mutating() {
            return Err(CANNOT_MUTATE.to_owned());
        }
        self.api_version
            .as_deref()
            .ok_or_else(|| NO_VERSION.to_owned())
    }

    /// Sends an AdmissionReview with the objects in `variant`, and returns the verified response.
    async fn call(&self, request: &Request<'_>, variant: &Variant) -> Result<Response, CallError> {
        let api_version = self.review_version()?;
        let uid = Uuid::new_v4().to_string();
        let mut described = request.describe(variant);
        described["uid"] = uid.as_str().into();
        described["object"] = variant.object.clone();
        described["oldObject"] = variant.old_object.clone();
        let sent =
            json!({"kind": "AdmissionReview", "apiVersion": api_version, "request": described});
        let received = self
            .exchange(sent.to_string())
            .await
            .map_err(|error| CallError {
                why: format!("failed to call webhook: {}", error.why),
                ..error
            })?;
        verify(received, &uid, api_version)
            .map_err(|why| format!("received invalid webhook response: {why}").into())
    }

    /// Posts the JSON of a review, and parses the review that comes back.
    async fn exchange(&self, review: String) -> Result<Review, CallError> {
        let body = self.endpoint.post(review).await?;
        Review::parse(&body).map_err(|error| CallError::from(error.to_string()))
    }
}

/// Checks a review that a webhook has sent back, and returns its response. A v1beta1 response is accepted as it is.
fn verify(review: Review, uid: &str, sent_version: &str) -> Result<Response, String> {
    let response = review.response.ok_or("webhook response was absent")?;
    if sent_version != V1 {
        return Ok(response);
    }
    if response.uid != uid {
        return Err(format!(
            "expected response.uid={uid:?}, got {:?}",
            response.uid
        ));
    }
    if review.api_version != V1 || review.kind != "AdmissionReview" {
        // kube-apiserver prints a version without a group as `/v1`.
        let slash = if review.api_version.contains('/') {
            ""
        } else {
            "/"
        };
        return Err(format!(
            "expected webhook response of {V1}, Kind=AdmissionReview, got {slash}{}, Kind={}",
            review.api_version, review.kind
        ));
    }
    if response
        .patch
        .as_ref()
        .is_some_and(|patch| *patch != json!("") && *patch != json!([]))
    {
        return Err("validating webhook may not return response.patch".to_owned());
    }
    if response.patch_type.is_some() {
        return Err("validating webhook may not return response.patchType".to_owned());
    }
    Ok(response)
}

/// The error for the client, from the `status` with which a webhook has denied the request.
fn denial(webhook: &str, status: Status) -> ApiError {
    let code = u16::try_from(status.code)
        .ok()
        .filter(|code| *code >= 400)
        .and_then(|code| StatusCode::from_u16(code).ok());
    let explanation = if !status.message.is_empty() {
        format!(": {}", status.message)
    } else if !status.reason.is_empty() {
        format!(": {}", status.reason)
    } else {
        " without explanation".to_owned()
    };
    let summary = format!("admission webhook {webhook:?} denied the request{explanation}");
    let mut error = ApiError::new(
        code.unwrap_or(StatusCode::BAD_REQUEST),
        &status.reason,
        summary,
    );
    let Some(details) = status.details else {
        return error;
    };
    let kind = GroupResource {
        group: details.group.unwrap_or_default(),
        resource: details.kind.unwrap_or_default(),
    };
    error = error.regarding(&kind, &details.name.unwrap_or_default());
    for cause in details.causes.into_iter().flatten() {
        let reason = cause.reason.unwrap_or_default();
        let message = cause.message.unwrap_or_default();
        let field = cause.field.unwrap_or_default();
        error = error.cause(&reason, message, &field);
    }
    match details.retry_after_seconds.map(u32::try_from) {
        Some(Ok(seconds @ 1..)) => error.retry_after(seconds),
        Some(_) | None => error,
    }
}
