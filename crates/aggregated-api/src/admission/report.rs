//! Tells administrators which admission policies and webhooks apply, and which of them fail: by log, metric and [`Report`].
//!
//! A *check* is one policy or webhook. It *fails* if it cannot be evaluated or called, which is not the same as denying a
//! request. Unless its `failurePolicy` is `Ignore`, a failure *refuses* the request.
//!
//! A [`Check`] remembers two things independently, and only the [`Reporter`] changes them:
//! - Its last logged failure, even an ignored one. [`Reporter::fail`] sets it, and [`Reporter::describe`] shows it.
//! - The last request that a failure has refused. [`Reporter::record`] sets and clears it, and the
//!   [diagnosis](super::diagnosis) reads it with [`Reporter::recently_refused`].
//!
//! So a caller uses `fail` for every failure, and also `record` for one that refuses the request.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus::{IntCounterVec, Opts, Registry};
use runtime_kit::clock::Clock;

use super::mutating::CANNOT_MUTATE;
use super::request::{Operation, Target};

/// The interval at which a check that keeps failing is logged.
const LOG_INTERVAL: Duration = Duration::from_secs(10);
/// How long a report shows a failure.
const FAILURE_RETENTION: Duration = Duration::from_hours(1);
/// How long a refusal counts as current, unless a request of the same kind passes.
const REFUSAL_RETENTION: Duration = Duration::from_mins(5);
/// The length to which the text of a failure is shortened.
pub(super) const MAX_PROBLEM_BYTES: usize = 1000;

/// The policies and webhooks whose rules include the group of the server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// Why the server could not list them yet, or `None` if it has.
    pub unlisted: Option<String>,
    /// The policies that have a binding, then the webhooks.
    pub checks: Vec<CheckReport>,
}

/// A policy or a webhook.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckReport {
    /// What it is.
    pub kind: CheckKind,
    /// The name of a policy. For a webhook, `<configuration>/<webhook>`.
    pub name: String,
    /// Whether its `failurePolicy` is `Ignore`.
    pub ignores_failures: bool,
    /// False if it matches only by rules for the group `*`, and the [`Mode`](super::Mode) leaves those out.
    pub is_enforced: bool,
    /// Why it can never be evaluated, or its last failure within an hour.
    pub problem: Option<String>,
}

/// The kinds of policies and webhooks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CheckKind {
    /// A ValidatingAdmissionPolicy.
    Policy,
    /// A webhook of a ValidatingWebhookConfiguration.
    Webhook,
    /// A MutatingAdmissionPolicy, which always fails.
    MutatingPolicy,
    /// A webhook of a MutatingWebhookConfiguration, which always fails.
    MutatingWebhook,
}

impl CheckKind {
    pub(super) fn is_mutating(self) -> bool {
        matches!(self, Self::MutatingPolicy | Self::MutatingWebhook)
    }
}

impl fmt::Display for CheckKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Policy => "policy",
            Self::Webhook => "webhook",
            Self::MutatingPolicy => "mutating policy",
            Self::MutatingWebhook => "mutating webhook",
        })
    }
}

/// A failure of a policy or webhook that refuses a request.
#[derive(Clone)]
pub(super) struct AdmissionFailure {
    pub(super) why: String,
    pub(super) cause: Cause,
    /// The resourceVersion of the binding that applied the policy. It is empty for a webhook.
    pub(super) binding_version: String,
}

/// What has failed: reading a policy's parameters, connecting to a webhook, or something else. A diagnosis can repeat the
/// first two without a real request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    Params,
    Connection,
    Other,
}

/// The last request that an [`AdmissionFailure`] has refused.
#[derive(Clone)]
pub(super) struct RefusedRequest {
    pub(super) failure: AdmissionFailure,
    pub(super) namespace: String,
    resource: String,
    subresource: String,
    operation: Operation,
    /// When it was refused, by [`Clock::elapsed`].
    at: Duration,
}

impl RefusedRequest {
    /// Whether a write has the same operation, resource and namespace as the refused one.
    fn is_like(&self, target: &Target<'_>) -> bool {
        let has_same_resource =
            self.resource == target.resource && self.subresource == target.subresource;
        has_same_resource
            && self.operation == target.operation
            && self.namespace == target.namespace
    }
}

/// A failure that has been written to the log.
#[derive(Clone)]
struct LoggedFailure {
    /// When it was logged, by [`Clock::elapsed`].
    at: Duration,
    /// Its date and cause, as a report shows them.
    text: String,
}

/// The name, the `failurePolicy` and the recent failures of one policy or webhook.
pub(super) struct Check {
    pub(super) kind: CheckKind,
    pub(super) name: String,
    pub(super) ignores_failures: bool,
    /// Why it can never be evaluated: it is mutating, or one of its expressions cannot be compiled.
    pub(super) defect: Option<String>,
    /// The last failure that was logged. Later ones within [`LOG_INTERVAL`] are only counted.
    last_logged: Mutex<Option<LoggedFailure>>,
    /// The last request that a failure has refused, until a request like it meets no such failure.
    refused: Mutex<Option<RefusedRequest>>,
}

impl Check {
    pub(super) fn new(
        kind: CheckKind,
        name: String,
        failure_policy: Option<&str>,
        defect: Option<String>,
    ) -> Self {
        Self {
            kind,
            name,
            ignores_failures: failure_policy == Some("Ignore"),
            defect: kind
                .is_mutating()
                .then(|| CANNOT_MUTATE.to_owned())
                .or(defect),
            last_logged: Mutex::new(None),
            refused: Mutex::new(None),
        }
    }
}

/// Counts the results of checks, and logs and records their failures.
pub(super) struct Reporter {
    results: IntCounterVec,
    clock: Arc<dyn Clock>,
}

impl Reporter {
    pub(super) fn new(metrics: &Registry, clock: Arc<dyn Clock>) -> prometheus::Result<Self> {
        let help = "Results of validating admission policies and webhooks: allowed, denied, warned, audited, or error if one \
                    could not be evaluated or called.";
        let options = Opts::new("apiserver_admission_results_total", help);
        let results = IntCounterVec::new(options, &["kind", "result"])?;
        // This creates the series with the value 0, so that Prometheus sees their first increase.
        for kind in ["policy", "webhook"] {
            for result in ["allowed", "denied", "error"] {
                results.with_label_values(&[kind, result]);
            }
        }
        metrics.register(Box::new(results.clone()))?;
        Ok(Self { results, clock })
    }

    /// Counts one result of a check, such as `allowed` or `denied`.
    pub(super) fn count(&self, check: &Check, result: &str) {
        let labels = [&*check.kind.to_string(), result];
        self.results.with_label_values(&labels).inc();
    }

    /// Counts that a check could not be evaluated or called, and logs that at most once in [`LOG_INTERVAL`].
    pub(super) fn fail(&self, check: &Check, why: &str) {
        self.count(check, "error");
        let now = self.clock.elapsed();
        let mut last = check.last_logged.lock();
        if last
            .as_ref()
            .is_none_or(|logged| now >= logged.at + LOG_INTERVAL)
        {
            let why = runtime_kit::shortened(why, MAX_PROBLEM_BYTES);
            let Check {
                kind,
                name,
                ignores_failures,
                ..
            } = check;
            tracing::warn!(%kind, name, ignored = ignores_failures, why, "an admission check failed");
            let text = format!("at {:.0}: {why}", self.clock.now());
            *last = Some(LoggedFailure { at: now, text });
        }
    }

    /// Records how a check has ended for a request. `Some` means that this failure has refused it. `None` means that no failure
    /// has, which shows that an earlier refusal of a similar request is over.
    pub(super) fn record(
        &self,
        check: &Check,
        target: &Target<'_>,
        failure: Option<AdmissionFailure>,
    ) {
        let mut refused = check.refused.lock();
        if let Some(failure) = failure {
            *refused = Some(RefusedRequest {
                failure,
                namespace: target.namespace.to_owned(),
                resource: target.resource.to_owned(),
                subresource: target.subresource.to_owned(),
                operation: target.operation,
                at: self.clock.elapsed(),
            });
        } else if refused.as_ref().is_some_and(|last| last.is_like(target)) {
            *refused = None;
        }
    }

    /// The request for `resource` that the check has refused recently, if no request like it has passed since.
    pub(super) fn recently_refused(&self, check: &Check, resource: &str) -> Option<RefusedRequest> {
        let refused = check.refused.lock().clone();
        let now = self.clock.elapsed();
        refused.filter(|last| last.resource == resource && now < last.at + REFUSAL_RETENTION)
    }

    /// The entry of a check in the [`Report`]. A defect is permanent, so it is shown rather than a recent failure.
    pub(super) fn describe(&self, check: &Check, is_enforced: bool) -> CheckReport {
        let last_failure = check.last_logged.lock().clone();
        let failure =
            last_failure.filter(|logged| self.clock.elapsed() < logged.at + FAILURE_RETENTION);
        let defect = check.defect.as_ref();
        CheckReport {
            kind: check.kind,
            name: check.name.clone(),
            ignores_failures: check.ignores_failures,
            is_enforced,
            problem: defect
                .map(|why| runtime_kit::shortened(why, MAX_PROBLEM_BYTES))
                .or_else(|| failure.map(|logged| logged.text)),
        }
    }
}
