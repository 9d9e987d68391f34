//! Handles update, patch and apply of a `ProxyCooldown`. Only the metadata and `spec.until` can be changed.

use aggregated_api::error::{ApiError, FieldError};
use aggregated_api::registry::{CommitHook, RequestCtx, TxnExtras, UpdateStrategy};
use aggregated_api::store::Revision;
use async_trait::async_trait;
use crawl_api::conditions::api_time;
use crawl_api::cooldown::{ProxyCooldown, ProxyCooldownSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde::Deserialize;
use serde_json::{Value, json};

use super::CooldownStrategy;
use crate::allocator::Allocator;
use crate::allocator::cooldowns::CooldownKey;
use crate::objects::cooldown_fields;
use crate::resources::{memory_share, metadata_size};

#[async_trait]
impl UpdateStrategy<ProxyCooldown> for CooldownStrategy {
    /// Writes the time as it is stored, so that another spelling of it is no change.
    fn normalize_manifest(&self, manifest: &mut Value) {
        if let Some(until) = manifest.pointer_mut("/spec/until")
            && let Ok(time) = Time::deserialize(&*until)
        {
            *until = json!(api_time(time.0));
        }
    }

    fn prepare(
        &self,
        _: &RequestCtx,
        new: &mut ProxyCooldown,
        _: &ProxyCooldown,
    ) -> Result<(), ApiError> {
        cooldown_fields::prepare(new);
        Ok(())
    }

    fn validate_size(&self, new: &ProxyCooldown, old: &ProxyCooldown) -> Vec<FieldError> {
        metadata_size::validate(&new.metadata, Some(&old.metadata))
    }

    fn validate(
        &self,
        ctx: &RequestCtx,
        new: &ProxyCooldown,
        old: &ProxyCooldown,
    ) -> Vec<FieldError> {
        // Without `..`, so that a new field does not compile before it is compared here.
        let ProxyCooldownSpec {
            exit_ip,
            prefix_length,
            proxy_uid,
            target,
            until,
        } = &new.spec;
        // Another spelling of the same exit or site is no change.
        let detail = "field is immutable: create a cooldown with another name";
        let mut errors = Vec::new();
        if new.spec.canonical_exit_ip() != old.spec.canonical_exit_ip() {
            errors.push(FieldError::invalid("spec.exitIP", exit_ip, detail));
        }
        if *proxy_uid != old.spec.proxy_uid {
            errors.push(FieldError::invalid("spec.proxyUID", proxy_uid, detail));
        }
        if new.spec.domain() != old.spec.domain() {
            errors.push(FieldError::invalid("spec.target", target, detail));
        }
        if *prefix_length != old.spec.prefix_length {
            errors.push(FieldError::invalid(
                "spec.prefixLength",
                prefix_length,
                detail,
            ));
        }
        if *until != old.spec.until {
            errors.extend(cooldown_fields::validate_until(until, ctx.now));
        }
        errors
    }

    async fn plan(
        &self,
        ctx: &RequestCtx,
        new: &ProxyCooldown,
        old: &ProxyCooldown,
    ) -> Result<TxnExtras, ApiError> {
        memory_share::check_update(&self.context, ctx, new, old).await?;
        let has_new_end = new.spec.until != old.spec.until && cooldown_fields::is_in_force(old);
        let cooldown = cooldown_fields::cooldown(new, &*ctx.clock);
        if has_new_end && self.allocator.cooldown(&cooldown.key).is_none() {
            // The cooldown had ended, and begins again.
            self.check_limit_of_exit(&cooldown)?;
        }
        Ok(if ctx.dry_run {
            TxnExtras::default()
        } else if has_new_end {
            TxnExtras::with_hook(self.allocator.move_cooldown_end(cooldown))
        } else {
            TxnExtras::with_hook(DeleteIfEnded(self.allocator.clone(), cooldown.key))
        })
    }
}

/// Lets the controller check after an update whether the object must be deleted. The update may have removed the
/// reason for which an ended cooldown [is kept](cooldown_fields::is_kept_after_end).
struct DeleteIfEnded(Allocator, CooldownKey);

impl CommitHook for DeleteIfEnded {
    fn committed(self: Box<Self>, _: Revision) {
        let Self(allocator, key) = *self;
        allocator.retry_cooldown(key);
    }
}
