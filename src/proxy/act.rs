//! Carries out the action that was planned for a Proxy in one *pass*, which is one reconciliation.
//! Creating or replacing an instance needs an *allowance*, a limit that the Proxy shares with others.
//! If that is used up, the action is *withheld*, and a harmless one takes its place.
//!
//! This file has the actions that write only metadata and Secrets. [`withhold`] decides whether the
//! action may run, [`create`] gets an instance, and [`removal`] ends one.
//!
//! Every write names the resourceVersion that the action was planned for. If the object has changed
//! since, the API server refuses the write, and the pass is repeated.
//!
//! The *hash* is that of the request with which the instance was created, and shows later whether
//! the instance still matches the spec. A new Proxy gets its hash together with its finalizer, and
//! no status before the create, which saves two writes. A pool does not add the finalizer itself,
//! because a member with an unknown provider could then not be deleted.

mod create;
mod removal;
mod withhold;

use std::collections::BTreeMap;

use crawl_api::names;
use crawl_api::proxy::{CreateAttempt, Proxy};
use kube::ResourceExt;
use providers::Instance;
use runtime_kit::{Classify, ErrorClass};
use serde_json::{Value, json};

use super::context::Context;
use super::failure::{Error, ProvisioningFailure};
use super::machine::Change;
use super::observed::Observed;
use super::plan::{self, Action};
use super::state::ProxyState;
use super::{built_in, history, instance, instance_credentials, object, own_metadata, secrets};
use crate::brakes::allowance::Withheld;
use crate::spec_hash;

/// The target of log lines. The submodules use it too, so that one filter selects all their lines.
const LOG_TARGET: &str = module_path!();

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
    /// The provider has accepted the delete of the instance, which may still exist for a while.
    DeleteAccepted,
    InstanceGone,
    /// The finalizer stays until the pool has copied the history, which the status now has.
    AwaitsPool,
    /// The object may be gone, so no status is written.
    FinalizerRemoved,
}

/// How a create has failed that the provider had accepted.
#[derive(Clone, Copy, Debug)]
pub(super) enum Ending {
    /// Its operation shows that there never was an instance.
    Refused,
    /// Its instance is gone, and has never passed a probe.
    Early,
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
    /// A failed create that the caller records in the allowances after it has written the status.
    /// Before that, the pass may be repeated and would count it twice.
    pub ending: Option<Ending>,
    /// The resourceVersion of the object after the action.
    pub resource_version: Option<String>,
}

impl ActionResult {
    /// What the action means for the history of the machine.
    pub(super) fn change(&self) -> Change<'_> {
        match (&self.effect, self.ending) {
            (Effect::InstanceFound { instance, .. }, _) => Change::Started(instance),
            (Effect::InstanceGone, Some(Ending::Refused)) => Change::NeverExisted,
            (Effect::InstanceGone | Effect::DeleteAccepted, _) => Change::Ended,
            (Effect::Nothing | Effect::AwaitsPool | Effect::FinalizerRemoved, _) => Change::None,
        }
    }

    /// The result of a pass that has planned no action, because something could not be read.
    pub(super) fn read_failed(proxy: &Proxy, failure: ProvisioningFailure) -> Self {
        Self {
            action: Action::Wait,
            withheld: None,
            effect: Effect::Nothing,
            attempt: None,
            failure: Some(failure),
            ending: None,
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
    let withheld = withhold::reserve_allowance(ctx, proxy, observed, state, planned).err();
    let action = match withheld {
        Some(_) => plan::fallback(state, planned),
        None => planned,
    };
    let mut executor = Executor {
        ctx,
        proxy,
        observed,
        resource_version: proxy.resource_version(),
        attempt: None,
        failure: None,
        ending: None,
    };
    let is_only_logged = withheld.is_some() && ctx.settings.dry_run;
    let mut awaits_pool = false;
    if !is_only_logged
        && let Some(written) = Box::pin(history::write_ahead(ctx, proxy, observed, action)).await?
    {
        awaits_pool = history::awaits_pool(ctx, &written);
        executor.resource_version = written.resource_version();
    }
    let effect = if awaits_pool {
        Effect::AwaitsPool
    } else {
        executor.execute(action).await?
    };
    let Executor {
        attempt,
        failure,
        ending,
        resource_version,
        ..
    } = executor;
    Ok(ActionResult {
        action,
        withheld,
        effect,
        attempt,
        failure,
        ending,
        resource_version,
    })
}

/// Carries out one action, and collects the parts of its [`ActionResult`], which explains the last
/// four fields. Its methods return `Err` only if the API server refuses a write. A failed call to
/// the provider goes into `failure`, because the status has to show it.
struct Executor<'a> {
    ctx: &'a Context,
    proxy: &'a Proxy,
    observed: &'a Observed,
    resource_version: Option<String>,
    attempt: Option<CreateAttempt>,
    failure: Option<ProvisioningFailure>,
    ending: Option<Ending>,
}

impl Executor<'_> {
    async fn execute(&mut self, action: Action) -> Result<Effect, Error> {
        match action {
            Action::AwaitAllowance | Action::AwaitInstance | Action::AwaitDeletion => {
                Ok(Effect::Nothing)
            },
            Action::Wait | Action::Drain(_) => {
                // A deletion in the foreground has deleted the Secrets, which the remaining leases still need.
                if object::is_deleting(self.proxy) && self.proxy.endpoint().is_some() {
                    self.keep_credentials().await;
                }
                Ok(Effect::Nothing)
            },
            Action::AwaitRunning | Action::AwaitRestart => self.record_instance().await,
            Action::PublishEndpoint => {
                if self.proxy.endpoint().is_none() {
                    self.ctx.allowances.record_running(self.proxy);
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
            Action::ClearId => Ok(self.handle_gone_instance().await),
            Action::RemoveFinalizer => self.remove_finalizer().await,
        }
    }

    async fn patch_metadata(&mut self, changes: Value) -> Result<(), Error> {
        let version = self.resource_version.clone();
        self.resource_version = own_metadata::write(self.ctx, self.proxy, version, changes).await?;
        Ok(())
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
        // If the spec asks for no credentials, a built-in template has asked for them.
        let proxy = built_in::with_default_login(self.proxy);
        let Some(name) = proxy.credentials_secret() else {
            return Ok(Effect::Nothing);
        };
        let client = &self.ctx.client;
        let now = self.ctx.clock.now();
        let auth = &self.observed.auth;
        match secrets::write_generated(client, &proxy, &name, auth, now).await {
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

    /// Stores the hash of the request that the spec asks for. A lost hash is first restored from the
    /// instance's tag, so that the next pass can tell whether the instance is outdated.
    async fn store_hash(&mut self) -> Result<Effect, Error> {
        let annotations = self.proxy.annotations();
        let is_lost = !annotations.contains_key(names::ANNOTATION_SPEC_HASH);
        let instance = self.observed.instance.as_ref();
        let restored = instance.filter(|_| is_lost).and_then(instance::tagged_hash);
        let wanted = self.observed.request.as_ref().map(spec_hash::of_request);
        if let Some(hash) = restored.or(wanted) {
            self.write_hash(&hash).await?;
        }
        Ok(Effect::Nothing)
    }
}
