//! Checks each write against the cluster's ValidatingAdmissionPolicies, and then against its validating webhooks.
//!
//! [`ValidatingAdmission`] watches the policies and webhooks, which are together called *checks*. The HTTP layer asks it
//! whether one of them can match a write, and if so, creates a [`Validation`] for that request.
//!
//! The checks that are in force are one immutable [`Configuration`], which [`ValidatingAdmission::run`] replaces after each
//! change. It is *unlisted* while the server does not know all checks. Writes wait for the first list, and get 503 if it
//! fails, because they might break a rule that is not known.
//!
//! Administrators can ask which checks apply ([`ValidatingAdmission::report`]), and which of them fail
//! ([`ValidatingAdmission::diagnose`]).

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use futures::StreamExt;
use futures::future::join_all;
use kube::Client;
use prometheus::Registry;
use runtime_kit::clock::Clock;
use serde_json::{Map, Value};
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::configuration::{self, Configuration, Unlisted};
use super::diagnosis::{Diagnoser, Diagnosis};
use super::expression::Scope;
use super::matching::{Labels, Mode};
use super::namespace_objects::{NamespaceObject, NamespaceObjects};
use super::params::Params;
use super::policy::Evaluation;
use super::report::{Cause, CheckReport, Report, Reporter};
use super::request::{Request, Target};
use crate::error::ApiError;

/// How long a write waits for the first list of policies and webhooks.
const START_TIMEOUT: Duration = Duration::from_secs(5);

/// The cluster's ValidatingAdmissionPolicies and validating webhooks, for one API group. Give it to
/// [`ApiServiceBuilder::validating_admission`](crate::http::ApiServiceBuilder::validating_admission), and
/// [run](Self::run) it.
///
/// It needs `list` and `watch` on `validatingadmissionpolicies`, `validatingadmissionpolicybindings` and
/// `validatingwebhookconfigurations`, and must be allowed to read namespaces and the parameters of policies. If it may also
/// watch the three mutating kinds, those that name the group fail, so that their `failurePolicy` decides.
pub struct ValidatingAdmission {
    client: Client,
    group: String,
    mode: Mode,
    configuration: ArcSwap<Configuration>,
    /// Is cancelled when the first attempt to list the policies and webhooks has ended.
    started: CancellationToken,
    namespaces: NamespaceObjects,
    params: Params,
    reporter: Reporter,
}

impl ValidatingAdmission {
    /// Adds its metric to `metrics`. `params_remedy` tells administrators how to let the server read the parameters of
    /// policies, and is part of a refusal if it may not.
    ///
    /// # Errors
    /// The metric is already registered.
    pub fn new(
        client: Client,
        group: &str,
        mode: Mode,
        params_remedy: &'static str,
        clock: Arc<dyn Clock>,
        metrics: &Registry,
    ) -> Result<Arc<Self>, prometheus::Error> {
        Ok(Arc::new(Self {
            group: group.to_owned(),
            mode,
            configuration: ArcSwap::from_pointee(Configuration {
                unlisted: Some(Unlisted::Starting),
                ..Configuration::default()
            }),
            started: CancellationToken::new(),
            namespaces: NamespaceObjects::new(client.clone()),
            params: Params::new(client.clone(), Arc::clone(&clock), params_remedy),
            reporter: Reporter::new(metrics, clock)?,
            client,
        }))
    }

    /// Watches the policies and webhooks until the future is dropped.
    pub async fn run(&self) {
        // Checks can select namespaces by their labels. The namespaces are watched only while there is a check to enforce.
        let (need_sender, need_receiver) = watch::channel(false);
        let both = async {
            tokio::join!(
                self.follow_configuration(&need_sender),
                self.watch_namespaces_while_needed(need_receiver)
            )
        };
        Box::pin(both).await;
    }

    /// Puts each new configuration into force, and logs its changes. It tells `needs_namespaces` whether there is a policy or
    /// webhook to enforce.
    async fn follow_configuration(&self, needs_namespaces: &watch::Sender<bool>) {
        let mut configurations = configuration::watch(&self.client, &self.group).boxed();
        let mut logged = Vec::new();
        while let Some(configuration) = configurations.next().await {
            let has_started = configuration.unlisted != Some(Unlisted::Starting);
            self.configuration.store(Arc::new(configuration));
            if has_started {
                self.started.cancel();
            }
            let checks = self.report().checks;
            needs_namespaces.send_replace(checks.iter().any(|check| check.is_enforced));
            for check in checks.iter().filter(|check| !logged.contains(*check)) {
                self.log(check);
            }
            logged = checks;
        }
    }

    /// Watches the namespaces whenever `needs_namespaces` is true, and empties their cache when it becomes false.
    async fn watch_namespaces_while_needed(&self, mut needs_namespaces: watch::Receiver<bool>) {
        while needs_namespaces
            .wait_for(|is_needed| *is_needed)
            .await
            .is_ok()
        {
            let end_of_need = async {
                needs_namespaces
                    .wait_for(|is_needed| !is_needed)
                    .await
                    .is_ok()
            };
            tokio::select! {
                () = self.namespaces.watch() => {},
                _ = end_of_need => {},
            }
            self.namespaces.forget();
        }
    }

    /// Logs a policy or webhook that is new, or whose report has changed.
    fn log(&self, check: &CheckReport) {
        let CheckReport { kind, name, .. } = check;
        let group = &self.group;
        if !check.is_enforced {
            tracing::warn!(
                "the admission {kind} {name} matches {group} only by a wildcard, and is not enforced"
            );
            return;
        }
        tracing::info!("the admission {kind} {name} is enforced for {group}");
        if let Some(why) = &check.problem {
            tracing::warn!(
                why,
                "the admission {kind} {name} fails, so its failurePolicy applies"
            );
        }
    }

    /// Which rules are enforced.
    pub fn mode(&self) -> Mode {
        self.mode
    }

    /// Whether the first attempt to list the policies and webhooks has not ended yet.
    pub fn is_starting(&self) -> bool {
        !self.started.is_cancelled()
    }

    /// The policies and webhooks that match the group now.
    pub fn report(&self) -> Report {
        let configuration = self.configuration.load();
        let checks = configuration.checks(self.mode);
        Report {
            unlisted: configuration.unlisted.as_ref().map(Unlisted::to_string),
            checks: checks
                .map(|(check, is_enforced)| self.reporter.describe(check, is_enforced))
                .collect(),
        }
    }

    /// Finds out which policies and webhooks refuse writes because they fail, or would do so in [`Mode::AllRules`]. The
    /// result has the order of [`Report::checks`].
    ///
    /// `sample` is an ordinary new object of the namespaced `resource`, as policies would see it. This reads the parameters
    /// of the policies, evaluates them for the sample, and connects to the webhooks without sending a review. That takes
    /// some seconds if one of them does not respond.
    pub async fn diagnose(&self, resource: &str, sample: &Value) -> Vec<Diagnosis> {
        let configuration = self.configuration.load_full();
        if configuration.is_empty() {
            return Vec::new();
        }
        let diagnoser = Diagnoser {
            mode: self.mode,
            group: &self.group,
            resource,
            sample,
            namespaces: self.namespaces.list().await,
            params: &self.params,
            reporter: &self.reporter,
        };
        diagnoser.diagnose(&configuration).await
    }

    /// Whether a write needs a [`Validation`]. It is a quick test, and the only work for a write that nothing matches.
    pub(crate) fn concerns(&self, target: &Target<'_>) -> bool {
        if target.group != self.group {
            return false;
        }
        let configuration = self.configuration.load();
        // The first test assumes that the namespace may have any labels. Only if that can match are its real labels looked up.
        let unknown_labels = None;
        if !configuration.may_match(self.mode, target, unknown_labels) {
            // While the configuration is unknown, every write needs a `Validation`, which refuses it.
            return configuration.unlisted.is_some();
        }
        let Some(namespace) = self.namespaces.known(target.namespace) else {
            // The labels are not cached. The `Validation` will read the namespace, and match again.
            return true;
        };
        configuration.may_match(self.mode, target, Some(&namespace.labels))
    }

    /// Evaluates all policies that match the request, and returns the first denial.
    async fn check_policies(
        &self,
        configuration: &Configuration,
        request: &Request<'_>,
        namespace: Option<&NamespaceObject>,
    ) -> Result<(), ApiError> {
        let labels = namespace.map(|namespace| &namespace.labels);
        let mut matched = Vec::new();
        let mut reads = Vec::new();
        for (policy, bindings) in &configuration.policies {
            let mut variant = None;
            let mut matching_bindings = Vec::new();
            for binding in bindings {
                if let Some(found) = policy.criteria(binding, self.mode).matches(request, labels) {
                    variant = Some(found);
                    matching_bindings.push(binding);
                }
            }
            let Some(variant) = variant else {
                continue;
            };
            for binding in &matching_bindings {
                reads.push(policy.read_params(binding, request.target.namespace, &self.params));
            }
            matched.push((policy, variant, matching_bindings));
        }
        // All parameters are read at once, because many policies match every resource and only then look at the kind.
        // There is one result for each matching binding. The loops below visit the bindings in the same order, and take one each.
        let mut read_results = join_all(reads).await.into_iter();
        // The client gets the first denial of all policies, whereas each policy has its own record of failures.
        let mut denial = None;
        for (policy, variant, bindings) in matched {
            let mut failure = None;
            for (binding, params) in bindings.into_iter().zip(&mut read_results) {
                let evaluation = Evaluation {
                    policy,
                    binding,
                    request,
                    variant,
                    namespace,
                    reporter: Some(&self.reporter),
                    denial: &mut denial,
                    failure: &mut failure,
                };
                evaluation.run(params).await;
            }
            self.reporter
                .record(&policy.check, &request.target, failure);
        }
        denial.map_or(Ok(()), Err)
    }

    /// Calls all webhooks that match the request at the same time, and returns the first error in their order.
    ///
    /// The loop only collects the calls. So if a match condition fails and refuses the request, no webhook is called.
    async fn call_webhooks(
        &self,
        configuration: &Configuration,
        request: &Request<'_>,
        namespace_labels: Option<&Labels>,
    ) -> Result<(), ApiError> {
        let mut calls = Vec::new();
        for webhook in &configuration.webhooks {
            let Some(variant) = webhook
                .criteria(self.mode)
                .matches(request, namespace_labels)
            else {
                continue;
            };
            let mut scope = Scope::new(request, variant, &[]);
            match scope.matches(&webhook.conditions).await {
                Ok(true) => calls.push(webhook.validate(request, variant, &self.reporter)),
                // The webhook does not apply, so it has no failure for this request.
                Ok(false) => self.reporter.record(&webhook.check, &request.target, None),
                Err(why) => {
                    webhook.report_failure(request, &why, Cause::Other, &self.reporter);
                    if !webhook.check.ignores_failures {
                        return Err(request.forbidden(&why));
                    }
                },
            }
        }
        join_all(calls).await.into_iter().collect()
    }
}

/// The admission of one HTTP request, which may write several objects.
pub(crate) struct Validation {
    pub(crate) admission: Arc<ValidatingAdmission>,
    pub(crate) subresource: String,
    /// For [`Request::options`].
    pub(crate) options: Map<String, Value>,
}

impl Validation {
    /// Admits or refuses the write of one object. The webhooks are called only if no policy has denied it.
    pub(crate) async fn check(&self, request: &Request<'_>) -> Result<(), ApiError> {
        let admission = &*self.admission;
        if admission.is_starting() {
            // If the time runs out, the configuration is still unlisted, which refuses the write below.
            timeout(START_TIMEOUT, admission.started.cancelled())
                .await
                .ok();
        }
        let configuration = admission.configuration.load_full();
        if let Some(unlisted) = &configuration.unlisted {
            let why = format!(
                "writes are refused until the cluster's admission policies are known: {unlisted}"
            );
            // With the name, clients can tell this refusal from an outage of the whole server.
            let error = ApiError::service_unavailable(why).retry_after(1);
            return Err(error.regarding(&request.group_resource(), request.name));
        }
        let namespace = admission.namespaces.get(request.target.namespace).await?;
        let namespace = namespace.as_deref();
        admission
            .check_policies(&configuration, request, namespace)
            .await?;
        let labels = namespace.map(|namespace| &namespace.labels);
        admission
            .call_webhooks(&configuration, request, labels)
            .await
    }
}
