//! Checks each write against the cluster's ValidatingAdmissionPolicies, and then against its validating webhooks.
//!
//! [`ValidatingAdmission`] watches the policies and webhooks, which are together called *checks*. The HTTP layer asks it
//! whether one of them can match a write, and if so, creates a [`Validation`] for that request.
//!
//! The checks that are in force are one immutable [`Configuration`], which [`ValidatingAdmission::run`] replaces after each
//! change. It is *unlisted* while the server does not know all checks. In [`Mode::Enforce`], writes then get 503, because
//! they might break a rule that is not known.
//!
//! Administrators can ask which checks apply ([`ValidatingAdmission::report`]), and which of them fail
//! ([`ValidatingAdmission::diagnose`]).

use std::sync::Arc;

use arc_swap::ArcSwap;
use futures::StreamExt;
use futures::future::join_all;
use kube::Client;
use prometheus::Registry;
use runtime_kit::clock::Clock;
use serde_json::{Map, Value};
use tokio::sync::watch;

use super::configuration::{self, Configuration, Unlisted};
use super::diagnosis::{Diagnoser, Diagnosis};
use super::expression::Scope;
use super::matching::Labels;
use super::namespace_objects::{NamespaceObject, NamespaceObjects};
use super::params::Params;
use super::policy::Evaluation;
use super::report::{Cause, CheckReport, Report, Reporter};
use super::request::{Request, Target};
use crate::error::ApiError;

/// What a server does with the policies and webhooks that match its group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// It names them in the log and in the [`Report`], and admits all requests.
    Report,
    /// It also checks each write by them. It refuses writes until it has listed them.
    Enforce,
}

/// The cluster's ValidatingAdmissionPolicies and validating webhooks, for one API group. Give it to
/// [`ApiServiceBuilder::validating_admission`](crate::http::ApiServiceBuilder::validating_admission), and
/// [run](Self::run) it.
///
/// It needs `list` and `watch` on `validatingadmissionpolicies`, `validatingadmissionpolicybindings` and
/// `validatingwebhookconfigurations`, and must be allowed to read namespaces and the parameters of policies.
pub struct ValidatingAdmission {
    client: Client,
    group: String,
    mode: Mode,
    configuration: ArcSwap<Configuration>,
    namespaces: NamespaceObjects,
    params: Params,
    reporter: Reporter,
}

impl ValidatingAdmission {
    /// Adds its metric to `metrics`.
    ///
    /// # Errors
    /// The metric is already registered.
    pub fn new(
        client: Client,
        group: &str,
        mode: Mode,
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
            namespaces: NamespaceObjects::new(client.clone()),
            params: Params::new(client.clone(), Arc::clone(&clock)),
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
            let has_checks_to_enforce = self.mode == Mode::Enforce && !configuration.is_empty();
            needs_namespaces.send_replace(has_checks_to_enforce);
            self.configuration.store(Arc::new(configuration));
            let checks = self.report().checks;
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
        match self.mode {
            Mode::Report => {
                tracing::warn!("the admission {kind} {name} matches {group}, but is not enforced");
            },
            Mode::Enforce => tracing::info!("the admission {kind} {name} is enforced for {group}"),
        }
        if let Some(why) = &check.problem {
            tracing::warn!(
                why,
                "the admission {kind} {name} fails, so its failurePolicy applies"
            );
        }
    }

    /// Whether writes are checked.
    pub fn mode(&self) -> Mode {
        self.mode
    }

    /// Whether the first attempt to list the policies and webhooks has not ended yet.
    pub fn is_starting(&self) -> bool {
        self.configuration.load().unlisted == Some(Unlisted::Starting)
    }

    /// The policies and webhooks that match the group now.
    pub fn report(&self) -> Report {
        let configuration = self.configuration.load();
        let checks = configuration.checks();
        Report {
            unlisted: configuration.unlisted.clone().map(|why| match why {
                Unlisted::Starting => "the policies and webhooks are not listed yet".to_owned(),
                Unlisted::Failed(why) => why,
            }),
            checks: checks.map(|check| self.reporter.describe(check)).collect(),
        }
    }

    /// Finds out which policies and webhooks refuse writes because they fail, or would do so in [`Mode::Enforce`]. The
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
        if self.mode == Mode::Report || target.group != self.group {
            return false;
        }
        let configuration = self.configuration.load();
        // The first test assumes that the namespace may have any labels. Only if that can match are its real labels looked up.
        let unknown_labels = None;
        if !configuration.may_match(target, unknown_labels) {
            // While the configuration is unknown, every write needs a `Validation`, which refuses it.
            return configuration.unlisted.is_some();
        }
        let Some(namespace) = self.namespaces.known(target.namespace) else {
            // The labels are not cached. The `Validation` will read the namespace, and match again.
            return true;
        };
        configuration.may_match(target, Some(&namespace.labels))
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
            let Some(variant) = policy.matcher.matches(request, labels) else {
                continue;
            };
            let matching_bindings: Vec<_> = bindings
                .iter()
                .filter(|binding| binding.matcher.matches(request, labels).is_some())
                .collect();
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
            let Some(variant) = webhook.matcher.matches(request, namespace_labels) else {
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
        let configuration = admission.configuration.load_full();
        if configuration.unlisted.is_some() {
            let why = "the cluster's admission policies are not listed yet, or one cannot be read; try again, or see the log of this API server";
            return Err(ApiError::service_unavailable(why).retry_after(1));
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
