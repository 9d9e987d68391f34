//! The actions at the end of an instance: deleting it, forgetting one that is gone, and removing
//! the finalizer of its Proxy. Each takes a *pass* of its own, which is one reconciliation.
//!
//! The *allowances* limit creates and replacements, and are told about lost instances and failed creates.

use crawl_api::proxy::{DeletionPolicy, Proxy, TerminationCause};
use crawl_api::{conditions, names};
use kube::ResourceExt;
use providers::{GoneCause, Provider};
use runtime_kit::{Classify, ErrorClass};
use serde_json::json;

use super::{Effect, Ending, Executor, LOG_TARGET};
use crate::instance_facts;
use crate::proxy::context::Context;
use crate::proxy::failure::{Error, ProvisioningFailure};
use crate::proxy::in_memory_state::Creates;
use crate::proxy::{boot, naming, object};

impl Executor<'_> {
    /// Deletes the instance, unless the provider has just accepted such a request.
    pub(super) async fn delete(&mut self) -> Effect {
        let in_memory = &self.ctx.in_memory;
        let clock = &self.ctx.clock;
        let is_visible = self.observed.instance.is_some();
        let is_sent = in_memory.awaits_deletion(self.proxy, is_visible, clock.elapsed());
        if is_sent {
            return Effect::DeleteAccepted;
        }
        if self.ctx.settings.dry_run {
            return Effect::Nothing;
        }
        // The id comes from the status, because the provider may not show the instance yet.
        let id = object::provider_id(self.proxy);
        if let (Some(id), Some(provider)) = (id, self.ctx.provider_of(self.proxy)) {
            match provider.delete(id).await {
                Ok(()) => {
                    in_memory.record_delete(self.proxy, id, is_visible, clock.elapsed());
                    return Effect::DeleteAccepted;
                },
                Err(error) => self.failure = Some(error.into()),
            }
        }
        Effect::Nothing
    }

    /// Records why an instance is gone: somebody else may have deleted it, or its create may have
    /// failed. The allowances count both. `Effect::InstanceGone` then removes its id from the status.
    pub(super) async fn handle_gone_instance(&mut self) -> Effect {
        let cause = instance_facts::termination_cause(self.proxy);
        if self.was_deleted_by_others() || cause == Some(TerminationCause::InstanceLost) {
            self.ctx
                .allowances
                .record_lost(self.proxy, &*self.ctx.clock);
        }
        self.failure = self.read_operation_error().await;
        self.ctx
            .allowances
            .record_gone(self.proxy, self.ctx.clock.elapsed());
        let class = self.failure.as_ref().map(|failure| failure.class);
        let creates = if class == Some(ErrorClass::Quota) {
            // This create has made no instance, so later passes may rely on the list of all
            // instances. `NoneAccepted` would claim too much, because earlier creates may have made one.
            Creates::Inherited
        } else {
            // The instance may just have been missing from an answer, so later passes must search for it.
            Creates::Sent
        };
        self.ctx.in_memory.set_creates(self.proxy, creates);
        self.ending = if self.failure.is_some() {
            Some(Ending::Refused)
        } else {
            boot::has_ended_early(self.proxy, self.observed).then_some(Ending::Early)
        };
        Effect::InstanceGone
    }

    /// Whether the instance has vanished, although the operator has not deleted it and the cloud has
    /// not reclaimed it as a spot instance.
    fn was_deleted_by_others(&self) -> bool {
        // The operator sets Provisioned to False when it deletes an instance.
        let provisioned = self.proxy.condition(conditions::PROVISIONED);
        let should_exist = provisioned.is_some_and(|condition| condition.status == "True")
            || instance_facts::is_down(self.proxy);
        let was_reclaimed = self.observed.gone == Some(GoneCause::Reclaimed);
        should_exist && !was_reclaimed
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
                tracing::debug!(target: LOG_TARGET, operation, error, "cannot read an operation");
                None
            },
        }
    }

    /// Lets the deletion of the Proxy finish. With `deletionPolicy: Abandon`, it first records the
    /// instance that stays at the provider.
    pub(super) async fn remove_finalizer(&mut self) -> Result<Effect, Error> {
        let abandoned = self.proxy.spec.deletion_policy == DeletionPolicy::Abandon;
        if !abandoned {
            self.ctx.allowances.cancel_create(self.proxy);
        }
        if !instance_facts::has_finalizer(self.proxy) {
            return Ok(Effect::FinalizerRemoved);
        }
        // The record comes first, because without the finalizer no pass could repeat it.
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
        // A pool may delete a member as soon as its instance is stopped. `handle_gone_instance` does not run for a
        // deleted Proxy, so the failed create is counted here.
        if boot::had_ended_early_when_deleted(self.proxy, self.observed) {
            let clock = &*self.ctx.clock;
            self.ctx.allowances.record_early_end(self.proxy, clock);
        }
        Ok(Effect::FinalizerRemoved)
    }

    /// Reports the instance that stays at the provider in the log, in the record of abandoned
    /// instances, and in an event.
    async fn record_abandoned_instance(&self) -> Result<(), Error> {
        let left = describe_abandoned(self.ctx, self.proxy);
        tracing::warn!(target: LOG_TARGET, left, "the instance stays at the provider");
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
