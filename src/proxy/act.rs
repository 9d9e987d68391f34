//! Carries out the action that was planned for a Proxy in one *pass*, which is one reconciliation.
//! Creating or replacing an instance needs a *budget*, a limit that the Proxy shares with others.
//! If that is used up, the action is *withheld*, and a harmless one takes its place.
//!
//! Every write names the resourceVersion that the action was planned for. If the object has changed
//! since, the API server refuses the write, and the pass is repeated.
//!
//! The *hash* is that of the request with which the instance was created, and shows later whether
//! the instance still matches the spec. A new Proxy gets its hash together with its finalizer, and
//! no status before the create, which saves two writes. A pool does not add the finalizer itself,
//! because a member with an unknown provider could then not be deleted.

use std::collections::BTreeMap;

use crawl_api::proxy::{CreateAttempt, DeletionPolicy, Proxy, TerminationCause};
use crawl_api::{conditions, names};
use kube::{Api, ResourceExt};
use runtime_kit::{Classify, ErrorClass};
use serde_json::{Value, json};

use super::budget::Withheld;
use super::context::Context;
use super::failed_creates::CreateFailure;
use super::failure::{Error, ProvisioningFailure};
use super::in_memory_state::Creates;
use super::instance_credentials::{self, InstanceCredentials};
use super::observed::Observed;
use super::plan::{self, Action};
use super::state::ProxyState;
use super::{attempt, dry_run, instance, naming, object, own_metadata, secrets};
use crate::providers::{self, Created, GoneCause, Instance, InstanceRequest, Provider};
use crate::{post_params, spec_hash};

/// What an action changed, as far as the status depends on it.
#[derive(Clone, Debug)]
pub(super) enum Effect {
    Nothing,
    /// The instance was created, or found by its tags.
    InstanceFound {
        instance: Box<Instance>,
        /// The provider's operation that creates it.
        operation: Option<String>,
    },
    InstanceGone,
    /// The object may be gone, so no status is written.
    FinalizerRemoved,
}

/// The result of an action.
#[derive(Debug)]
pub(super) struct ActionResult {
    /// The planned action, or its fallback while it is withheld.
    pub action: Action,
    pub withheld: Option<Withheld>,
    pub effect: Effect,
    /// The record of a create that this action has sent, for `status.createAttempt`.
    pub attempt: Option<CreateAttempt>,
    /// Why the action failed, or why the instance that is gone never ran.
    pub failure: Option<ProvisioningFailure>,
    /// A failed create that the caller records in the budgets after it has written the status.
    /// Before that, the pass may be repeated and would count it twice.
    pub create_failure: Option<CreateFailure>,
    /// The resourceVersion of the object after the action.
    pub resource_version: Option<String>,
}

impl ActionResult {
    /// The result of a pass that has planned no action, because something could not be read.
    pub(super) fn read_failed(proxy: &Proxy, failure: ProvisioningFailure) -> Self {
        Self {
            action: Action::Wait,
            withheld: None,
            effect: Effect::Nothing,
            attempt: None,
            failure: Some(failure),
            create_failure: None,
            resource_version: proxy.resource_version(),
        }
    }
}

/// Carries out an action, or its fallback while it is withheld.
///
/// # Errors
/// The API server refused a write. A failed provider call is in [`ActionResult::failure`].
pub(super) async fn act(
    ctx: &Context,
    proxy: &Proxy,
    observed: &Observed,
    state: ProxyState,
    planned: Action,
) -> Result<ActionResult, Error> {
    let withheld = reserve_budget(ctx, proxy, observed, state, planned).err();
    let action = match withheld {
        Some(_) => plan::fallback(planned),
        None => planned,
    };
    let mut executor = Executor {
        ctx,
        proxy,
        observed,
        resource_version: proxy.resource_version(),
        attempt: None,
        failure: None,
        create_failure: None,
    };
    let effect = executor.execute(action).await?;
    let Executor {
        attempt,
        failure,
        create_failure,
        resource_version,
        ..
    } = executor;
    Ok(ActionResult {
        action,
        withheld,
        effect,
        attempt,
        failure,
        create_failure,
        resource_version,
    })
}

/// Reserves the budget that an action needs, if it needs one.
///
/// # Errors
/// The action is withheld.
fn reserve_budget(
    ctx: &Context,
    proxy: &Proxy,
    observed: &Observed,
    state: ProxyState,
    planned: Action,
) -> Result<(), Withheld> {
    let replacing = object::termination_cause(proxy).is_some();
    if replacing {
        ctx.budgets.confirm_replacement(proxy);
    }
    if let Some(failure) = &observed.secrets_failure {
        return Err(Withheld {
            reason: failure.reason,
            message: failure.message.clone(),
            retry_after: failure.retry_after,
        });
    }
    let budget = plan::required_budget(state, planned, replacing, probably_works(proxy));
    let removes_instance = matches!(planned, Action::Delete(_))
        || matches!(planned, Action::Drain(cause) if cause != TerminationCause::ObjectDeleted);
    if ctx.settings.dry_run && (removes_instance || budget.is_some()) {
        return Err(dry_run::withhold(proxy, observed, planned));
    }
    let Some(budget) = budget else { return Ok(()) };
    let cloud_init_failed = observed.cloud_init_error.is_some();
    ctx.budgets
        .try_reserve(proxy, budget, cloud_init_failed, &*ctx.clock)
}

/// Whether the proxy is healthy, or has worked before and is unhealthy only because the target of
/// the probes is down. All proxies are unhealthy at once then.
fn probably_works(proxy: &Proxy) -> bool {
    if proxy.is_healthy() {
        return true;
    }
    let correlated = proxy.condition(conditions::CORRELATED);
    let is_probe_target_down = correlated.is_some_and(|condition| {
        condition.status == "True" && condition.reason == conditions::REASON_DIRECT_PROBE_FAILED
    });
    // Only a successful probe sets the latency.
    let status = proxy.status.as_ref();
    let has_worked = status.is_some_and(|status| status.latency_milliseconds.is_some());
    is_probe_target_down && has_worked
}

/// Carries out one action, and collects the parts of its [`ActionResult`].
struct Executor<'a> {
    ctx: &'a Context,
    proxy: &'a Proxy,
    observed: &'a Observed,
    resource_version: Option<String>,
    attempt: Option<CreateAttempt>,
    failure: Option<ProvisioningFailure>,
    create_failure: Option<CreateFailure>,
}

impl Executor<'_> {
    async fn execute(&mut self, action: Action) -> Result<Effect, Error> {
        match action {
            Action::AwaitBudget | Action::AwaitInstance | Action::AwaitDeletion => {
                Ok(Effect::Nothing)
            },
            Action::Wait | Action::Drain(_) => {
                // A deletion in the foreground has deleted the Secrets, which the remaining leases still need.
                if object::is_deleting(self.proxy) && self.proxy.endpoint().is_some() {
                    self.keep_credentials().await;
                }
                Ok(Effect::Nothing)
            },
            Action::AwaitRunning => self.record_instance().await,
            Action::PublishEndpoint => {
                if self.proxy.endpoint().is_none() {
                    self.ctx.budgets.record_running(self.proxy);
                }
                self.mark_secret().await;
                self.record_instance().await
            },
            Action::AddFinalizer => self.add_finalizer().await,
            Action::GenerateCredentials => self.generate_credentials().await,
            Action::Create => self.create().await,
            Action::StoreId => self.store_id().await,
            Action::StoreHash => self.store_hash().await,
            Action::Delete(_) => Ok(self.delete().await),
            Action::ClearId => Ok(self.clear_id().await),
            Action::RemoveFinalizer => self.remove_finalizer().await,
        }
    }

    async fn patch_metadata(&mut self, changes: Value) -> Result<(), Error> {
        let version = self.resource_version.clone();
        self.resource_version = own_metadata::write(self.ctx, self.proxy, version, changes).await?;
        Ok(())
    }

    fn api(&self) -> Api<Proxy> {
        let namespace = self.proxy.namespace().unwrap_or_default();
        Api::namespaced(self.ctx.client.clone(), &namespace)
    }

    /// Remembers the resourceVersion that a write has returned, because the next write must name it.
    fn record_write(&mut self, resource_version: Option<String>) {
        let states = &self.ctx.states;
        states.record_write(self.proxy, resource_version.as_deref());
        self.resource_version = resource_version;
    }

    /// The annotations that describe an instance whose create request has this hash.
    fn hash_annotations(&self, hash: &str) -> BTreeMap<&'static str, String> {
        let mut annotations = BTreeMap::from([(names::ANNOTATION_SPEC_HASH, hash.to_owned())]);
        let wanted = self.observed.request.as_ref().map(spec_hash::of_request);
        if self.proxy.pool().is_some() && wanted.as_deref() == Some(hash) {
            let fields = spec_hash::of_template(&self.proxy.spec);
            annotations.insert(names::ANNOTATION_INSTANCE_FIELDS_HASH, fields);
        }
        annotations
    }

    /// Writes the annotations for this hash that the Proxy lacks.
    async fn write_hash(&mut self, hash: &str) -> Result<(), Error> {
        let mut missing = self.hash_annotations(hash);
        missing.retain(|key, value| self.proxy.annotations().get(*key) != Some(value));
        if missing.is_empty() {
            return Ok(());
        }
        self.patch_metadata(json!({"annotations": missing})).await
    }

    /// Writes what is needed to keep the instance in use after a change of its Secrets: a copy of
    /// its credentials, and its hashes. Nothing is written that the create has written already.
    async fn record_instance(&mut self) -> Result<Effect, Error> {
        self.keep_credentials().await;
        if instance::has_hash_of_request(self.proxy, self.observed) {
            return self.store_hash().await;
        }
        Ok(Effect::Nothing)
    }

    /// Copies the credentials that the instance accepts into a Secret that the Proxy owns.
    async fn keep_credentials(&self) {
        if let Some(credentials) = self.observed.instance_credentials.clone() {
            instance_credentials::keep(self.ctx, self.proxy, self.observed, credentials).await;
        }
    }

    async fn add_finalizer(&mut self) -> Result<Effect, Error> {
        let finalizers = own_metadata::finalizers_with_ours(self.proxy);
        let mut changes = json!({"finalizers": finalizers});
        // Writing the hash now saves the create a write, unless its request turns out to differ.
        // The original UID later tells this Proxy from one that was restored from a backup.
        let has_hash = self
            .proxy
            .annotations()
            .contains_key(names::ANNOTATION_SPEC_HASH);
        if !has_hash {
            let hashes = match &self.observed.request {
                Some(request) => self.hash_annotations(&spec_hash::of_request(request)),
                None => BTreeMap::new(),
            };
            changes["annotations"] = json!(hashes);
            changes["annotations"][names::ANNOTATION_ORIGINAL_UID] = json!(self.proxy.uid());
        }
        self.patch_metadata(changes).await?;
        Ok(Effect::Nothing)
    }

    async fn generate_credentials(&mut self) -> Result<Effect, Error> {
        let Some(name) = self.proxy.credentials_secret() else {
            return Ok(Effect::Nothing);
        };
        let client = &self.ctx.client;
        let now = self.ctx.clock.now();
        let auth = &self.observed.auth;
        match secrets::write_generated(client, self.proxy, &name, auth, now).await {
            Ok(()) => {},
            Err(error) if error.class() == ErrorClass::Forbidden => {
                self.failure = Some(secrets::access_failure(self.proxy, &name, &error));
            },
            Err(error) => return Err(Error::Write(error)),
        }
        Ok(Effect::Nothing)
    }

    /// Restores the metadata that ties the Secret with the credentials to this Proxy. This is skipped
    /// if the instance may be outdated: the write would give the Secret a new resourceVersion, but
    /// the status of an outdated instance keeps naming the old one.
    async fn mark_secret(&self) {
        if !instance::may_be_outdated(self.proxy, self.observed) {
            secrets::write_missing_marks(&self.ctx.client, self.proxy, &self.observed.auth).await;
        }
    }

    /// Creates the instance, and records the result in the budgets. If the provider fails, the
    /// error is put into `self.failure`.
    async fn create(&mut self) -> Result<Effect, Error> {
        let (Some(request), Some(provider)) =
            (&self.observed.request, self.ctx.provider_of(self.proxy))
        else {
            return Ok(Effect::Nothing);
        };
        let uid = self.proxy.uid().unwrap_or_default();
        // Creates queue for the provider's rate limit. Whether it is this Proxy's turn is checked
        // first, or each Proxy that waits would store an attempt in its status again and again.
        if let Err(error) = provider.check_turn_to_create(&uid, self.observed.has_searched) {
            self.record_failed_create(error);
            return Ok(Effect::Nothing);
        }
        // The credentials are copied before the create, because the Secret may change while the operator is down.
        if let Some(credentials) = InstanceCredentials::of_request(self.observed) {
            instance_credentials::keep(self.ctx, self.proxy, self.observed, credentials).await;
        }
        let answer = if provider.has_unique_names() {
            self.send_create(provider, request).await
        } else {
            self.create_with_attempt(provider, request.clone()).await?
        };
        let Created {
            instance,
            operation,
        } = match answer {
            Ok(created) => created,
            Err(error) => {
                self.record_failed_create(error);
                return Ok(Effect::Nothing);
            },
        };
        self.ctx.budgets.record_created(self.proxy);
        if let Some(warning) = provider.warning(request) {
            tracing::warn!(warning, "the new instance will probably not work");
            let reason = conditions::REASON_PROVIDER_WARNING;
            self.ctx
                .events
                .publish_warning(self.proxy, "Create", reason, warning)
                .await;
        }
        // The provider may return the instance of an earlier, different request. Its tag has that
        // request's hash.
        let hash =
            instance::tagged_hash(&instance).unwrap_or_else(|| spec_hash::of_request(request));
        self.write_hash(&hash).await?;
        Ok(Effect::InstanceFound {
            instance: Box::new(instance),
            operation,
        })
    }

    /// Records a failed create in the budgets and in `self.failure`.
    fn record_failed_create(&mut self, error: providers::Error) {
        let failure = ProvisioningFailure::from(error);
        self.ctx.budgets.record_create_failure(
            self.proxy,
            classify_create_failure(failure.class),
            self.ctx.clock.elapsed(),
        );
        self.failure = Some(failure);
    }

    /// Sends a create. Unless the provider refuses it for a quota or a rate limit, later passes
    /// assume that it may have made an instance, and search for that with a call of their own.
    async fn send_create(
        &self,
        provider: &dyn Provider,
        request: &InstanceRequest,
    ) -> Result<Created, providers::Error> {
        let in_memory = &self.ctx.in_memory;
        let before = in_memory.set_creates(self.proxy, Creates::Sent);
        let created = provider.create(request).await;
        let class = created.as_ref().err().map(Classify::class);
        if matches!(class, Some(ErrorClass::Quota | ErrorClass::RateLimited)) {
            in_memory.set_creates(self.proxy, before);
        }
        created
    }

    /// Stores the attempt in the status, and then sends the create. The outer error comes from the
    /// API server, and the inner result is the provider's answer.
    async fn create_with_attempt(
        &mut self,
        provider: &dyn Provider,
        mut request: InstanceRequest,
    ) -> Result<Result<Created, providers::Error>, Error> {
        let mut attempt = attempt::next(self.proxy, self.ctx.clock.now());
        let is_stored = self.write_attempt(&attempt).await?;
        if !is_stored {
            let message = "the API server drops status.createAttempt, without which an instance could \
                           be created twice: apply the CustomResourceDefinitions of this version";
            return Ok(Err(providers::Error::new(ErrorClass::Invalid, message)));
        }
        self.ctx.in_memory.forget_not_found(self.proxy);
        attempt::add_to_request(&mut request, &attempt);
        let created = self.send_create(provider, &request).await;
        let class = created.as_ref().err().map(Classify::class);
        attempt.pending = class == Some(ErrorClass::Transient);
        self.attempt = Some(attempt);
        Ok(created)
    }

    /// Writes `status.createAttempt`, and returns whether the API server has kept the field.
    async fn write_attempt(&mut self, attempt: &CreateAttempt) -> Result<bool, Error> {
        let mut changed = self.proxy.clone();
        changed.metadata.managed_fields = None;
        changed.status.get_or_insert_default().create_attempt = Some(attempt.clone());
        let written = self
            .api()
            .replace_status(&self.proxy.name_any(), &post_params(), &changed)
            .await
            .map_err(Error::Write)?;
        self.record_write(written.resource_version());
        Ok(attempt::is_pending(&written))
    }

    /// Takes over an instance that was found by its tags.
    async fn store_id(&mut self) -> Result<Effect, Error> {
        let Some(instance) = &self.observed.instance else {
            return Ok(Effect::Nothing);
        };
        self.ctx.budgets.record_created(self.proxy);
        if let Some(hash) = instance::tagged_hash(instance) {
            self.write_hash(&hash).await?;
        }
        Ok(Effect::InstanceFound {
            instance: Box::new(instance.clone()),
            operation: None,
        })
    }

    async fn store_hash(&mut self) -> Result<Effect, Error> {
        if let Some(request) = &self.observed.request {
            self.write_hash(&spec_hash::of_request(request)).await?;
        }
        Ok(Effect::Nothing)
    }

    /// Deletes the instance, unless the provider has just accepted such a request.
    async fn delete(&mut self) -> Effect {
        let in_memory = &self.ctx.in_memory;
        let clock = &self.ctx.clock;
        let is_visible = self.observed.instance.is_some();
        let is_sent = in_memory.awaits_deletion(self.proxy, is_visible, clock.elapsed());
        if is_sent || self.ctx.settings.dry_run {
            return Effect::Nothing;
        }
        // The id comes from the status, because the provider may not show the instance yet.
        let id = object::provider_id(self.proxy);
        if let (Some(id), Some(provider)) = (id, self.ctx.provider_of(self.proxy)) {
            match provider.delete(id).await {
                Ok(()) => in_memory.record_delete(self.proxy, id, is_visible, clock.elapsed()),
                Err(error) => self.failure = Some(error.into()),
            }
        }
        Effect::Nothing
    }

    /// Handles an instance that is gone. It finds out whether somebody else has deleted it or its
    /// create has failed, because the budgets count both.
    async fn clear_id(&mut self) -> Effect {
        let cause = object::termination_cause(self.proxy);
        let provisioned = self.proxy.condition(conditions::PROVISIONED);
        let has_run = provisioned.is_some_and(|condition| condition.status == "True");
        let reclaimed = self.observed.gone == Some(GoneCause::Reclaimed);
        let has_just_vanished = has_run && !reclaimed;
        if has_just_vanished || cause == Some(TerminationCause::InstanceLost) {
            self.ctx.budgets.record_lost(self.proxy, &*self.ctx.clock);
        }
        self.failure = self.read_operation_error().await;
        // Only a lack of quota proves that the create has made no instance. Otherwise the instance
        // may just have been missing from an answer, so later passes must search for it.
        let class = self.failure.as_ref().map(|failure| failure.class);
        let creates = if class == Some(ErrorClass::Quota) {
            Creates::Inherited
        } else {
            Creates::Sent
        };
        self.ctx.in_memory.set_creates(self.proxy, creates);
        self.create_failure = if self.failure.is_some() {
            Some(CreateFailure::Refused)
        } else if cause == Some(TerminationCause::ProvisioningTimedOut) {
            Some(CreateFailure::NeverRan)
        } else {
            None
        };
        Effect::InstanceGone
    }

    /// Reads why the create has failed after all. Some providers accept a create, and report a lack
    /// of quota or stock only in its operation.
    async fn read_operation_error(&self) -> Option<ProvisioningFailure> {
        let operation = self.proxy.status.as_ref()?.operation.as_deref()?;
        let provider = self.ctx.provider_of(self.proxy)?;
        match provider.operation_error(operation).await {
            Ok(create_error) => create_error.map(ProvisioningFailure::from),
            Err(error) => {
                let error = runtime_kit::chain(&error).to_string();
                tracing::debug!(operation, error, "cannot read an operation");
                None
            },
        }
    }

    /// Lets the deletion of the Proxy finish. With `deletionPolicy: Abandon`, it first records the
    /// instance that stays at the provider.
    async fn remove_finalizer(&mut self) -> Result<Effect, Error> {
        let abandoned = self.proxy.spec.deletion_policy == DeletionPolicy::Abandon;
        if !abandoned {
            self.ctx.budgets.cancel_create(self.proxy);
        }
        if !object::has_finalizer(self.proxy) {
            return Ok(Effect::FinalizerRemoved);
        }
        if abandoned {
            self.record_abandoned_instance().await?;
        }
        let others: Vec<_> = self
            .proxy
            .finalizers()
            .iter()
            .filter(|finalizer| *finalizer != names::FINALIZER_INSTANCE)
            .collect();
        match self.patch_metadata(json!({"finalizers": others})).await {
            Err(Error::Write(error)) if error.class() == ErrorClass::NotFound => {},
            result => result?,
        }
        Ok(Effect::FinalizerRemoved)
    }

    /// Reports the instance that stays at the provider in the log, in the record of abandoned
    /// instances, and in an event.
    async fn record_abandoned_instance(&self) -> Result<(), Error> {
        let left = describe_abandoned(self.ctx, self.proxy);
        tracing::warn!(left, "the instance stays at the provider");
        let uid = self.proxy.uid().unwrap_or_default();
        let recorded = self.ctx.abandoned.add(&uid, &left).await;
        recorded.map_err(Error::Write)?;
        self.ctx
            .events
            .publish_warning(self.proxy, "Delete", conditions::REASON_ABANDONED, left)
            .await;
        Ok(())
    }
}

fn classify_create_failure(class: ErrorClass) -> CreateFailure {
    match class {
        ErrorClass::Quota | ErrorClass::Invalid | ErrorClass::Conflict | ErrorClass::Forbidden => {
            CreateFailure::Refused
        },
        ErrorClass::Transient => CreateFailure::NoResponse,
        ErrorClass::NotFound
        | ErrorClass::AlreadyExists
        | ErrorClass::RateLimited
        | ErrorClass::Unauthenticated => CreateFailure::NotSent,
    }
}

/// Describes what stays at the provider when a Proxy is deleted without its instance.
fn describe_abandoned(ctx: &Context, proxy: &Proxy) -> String {
    let provider = proxy.spec.provider.as_deref().unwrap_or_default();
    let uid = proxy.uid().unwrap_or_default();
    let name = naming::instance_name(&ctx.settings.name_prefix, &uid);
    match object::provider_id(proxy) {
        Some(id) => format!(
            "deletionPolicy is Abandon: instance {id} (name {name}) is left at provider {provider} \
             and costs money until you delete it there"
        ),
        None => format!(
            "deletionPolicy is Abandon: if an instance named {name} (tag {}={uid}) exists at \
             provider {provider}, it is left there",
            names::TAG_PROXY_UID
        ),
    }
}
