//! The actions that give a Proxy its instance: creating one, or taking over one that was found.
//!
//! The operator may be killed at any point, so a create has this order:
//! 1. Check that the provider's rate limit allows it.
//! 2. Copy the credentials that the instance will get.
//! 3. If the provider's names are not unique, store the [`attempt`] in the status.
//! 4. Send the create.
//! 5. Store the hash of its request. The caller then writes the instance's ID into the status.

use controller_kit::post_params;
use crawl_api::conditions;
use crawl_api::proxy::{CreateAttempt, Proxy};
use kube::{Api, ResourceExt};
use providers::{Created, InstanceRequest, Provider};
use runtime_kit::{Classify, ErrorClass};

use super::{Effect, Executor, LOG_TARGET};
use crate::brakes::failed_creates::CreateFailure;
use crate::proxy::failure::{Error, ProvisioningFailure};
use crate::proxy::in_memory_state::Creates;
use crate::proxy::instance_credentials::{self, InstanceCredentials};
use crate::proxy::{attempt, instance};
use crate::spec_hash;

impl Executor<'_> {
    /// Creates the instance, and records the result in the allowances. If the provider fails, the
    /// error is put into `self.failure`.
    pub(super) async fn create(&mut self) -> Result<Effect, Error> {
        let (Some(request), Some(provider)) =
            (&self.observed.request, self.ctx.provider_of(self.proxy))
        else {
            return Ok(Effect::Nothing);
        };
        let uid = self.proxy.uid().unwrap_or_default();
        // Creates queue for the provider's rate limit. Whether it is this Proxy's appointment is checked
        // first, or each Proxy that waits would store an attempt in its status again and again.
        if let Err(error) = provider.check_appointment_to_create(&uid, self.observed.has_searched) {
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
        self.ctx.allowances.record_created(self.proxy);
        if let Some(warning) = provider.warning(request) {
            tracing::warn!(target: LOG_TARGET, warning, "the new instance will probably not work");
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

    /// Records a failed create in the allowances and in `self.failure`.
    fn record_failed_create(&mut self, error: providers::Error) {
        let failure = ProvisioningFailure::from(error);
        self.ctx.allowances.record_create_failure(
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
        // This is recorded before the call, because the pass may be cancelled during it.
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
        // Only after a transient error is it unknown whether the create has made an instance.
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
        // A new attempt is always pending, so this is false only if the field was dropped.
        Ok(attempt::is_pending(&written))
    }

    /// Takes over an instance that was found by its tags.
    pub(super) async fn store_id(&mut self) -> Result<Effect, Error> {
        let Some(instance) = &self.observed.instance else {
            return Ok(Effect::Nothing);
        };
        self.ctx.allowances.record_created(self.proxy);
        if let Some(hash) = instance::tagged_hash(instance) {
            self.write_hash(&hash).await?;
        }
        Ok(Effect::InstanceFound {
            instance: Box::new(instance.clone()),
            operation: None,
        })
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
