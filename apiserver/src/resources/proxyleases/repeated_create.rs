//! Repeated creates. If the same user repeats a create with the same spec, the response has the existing lease.
//!
//! The idempotency key is the name, or `spec.requestID` with a generated name. So a client can retry a create whose
//! response was lost, and a restarted pod gets its lease back.

use std::sync::Arc;

use aggregated_api::error::ApiError;
use aggregated_api::registry::{CreatePlan, RequestCtx, TxnExtras, Written};
use crawl_api::lease::{ProxyLease, REASON_REQUEST_ID_REUSED};
use http::StatusCode;
use kube::ResourceExt;
use serde_json::json;

use super::LeaseStrategy;
use super::delete::DeleteEnded;
use super::holder::{pod_owner, replace_pod_owner, token_pod};
use crate::objects::lease::fields::ChangedField;
use crate::objects::lease::{fields, outage, status};
use crate::objects::target_domain;

/// The most attempts to change the pod of a lease while others change the lease.
const MAX_CONFLICTS: usize = 16;

impl LeaseStrategy {
    /// The lease that an earlier create with the same requestID made.
    pub(super) async fn lease_of_same_request(
        &self,
        ctx: &RequestCtx,
        lease: &ProxyLease,
    ) -> Result<Option<ProxyLease>, ApiError> {
        let request = fields::request_key(lease, &ctx.user.name);
        let Some(name) = request.and_then(|request| self.allocator.lease_of_request(&request))
        else {
            return Ok(None);
        };
        let first = self.leases.get_latest(&ctx.namespace, &name).await?;
        Ok(first.filter(|first| !status::has_ended(first)))
    }

    /// Answers with the existing lease, replaces it if it has ended, or refuses the create.
    pub(super) async fn repeat_create(
        &self,
        ctx: &RequestCtx,
        lease: ProxyLease,
        mut existing: ProxyLease,
    ) -> Result<CreatePlan<ProxyLease>, ApiError> {
        let name = existing.name_any();
        if !status::is_held_by(&existing, &ctx.user.name) {
            return Err(self.already_exists(&name, "and is held by another user"));
        }
        if existing.metadata.deletion_timestamp.is_some() {
            return Err(ApiError::already_exists(self.resource(), &name));
        }
        if let Some(suspension) = self.review_access(ctx, &mut existing).await? {
            return Err(self.suspended(&existing, &suspension));
        }
        if status::has_ended(&existing) {
            // If the holder has lost its access, the pool is checked first. A create that will be refused must not
            // delete the ended lease, whose status explains the loss.
            if let Some(pool) = &lease.spec.pool_ref
                && status::why_access_was_lost(&existing).is_some()
            {
                self.check_pool_access(ctx, &lease, pool).await?;
            }
            return Ok(self.replace_ended(existing));
        }
        let changed = self.differences(ctx, &lease, &existing);
        if !changed.is_empty() {
            return Err(if lease.name_any() == name {
                self.exists_with_other_spec(&name, &changed)
            } else {
                self.request_id_reused(&existing, &changed)
            });
        }
        if ctx.dry_run {
            return Ok(CreatePlan::Existing {
                object: existing,
                response: None,
            });
        }
        let key = fields::key(&existing);
        if self.allocator.lease(&key.uid).is_none() {
            // The allocator must learn of this lease. etcd can store one long after its create has timed out.
            self.allocator.request_resync(key);
        }
        let mut moved = self.move_to_pod(ctx, lease, existing).await?;
        // The stored pace may be higher than the present one.
        self.update_pace(&mut moved);
        // Its pool may have got a budget meanwhile.
        if status::has_proxy(&moved) && !status::is_draining(&moved) {
            outage::update(&mut moved, &self.cluster);
        }
        let mut response = self.repeated_response(&moved).await?;
        if response.is_none() {
            // Without a response of its own, the create would be answered with the stored values.
            response = Some(Box::new(moved.clone()));
        }
        Ok(CreatePlan::Existing {
            object: moved,
            response,
        })
    }

    /// Plans the deletion of an ended lease, so that the new one can have its name.
    fn replace_ended(&self, ended: ProxyLease) -> CreatePlan<ProxyLease> {
        self.past_bindings.add(&ended);
        let extras = TxnExtras::with_hook(DeleteEnded {
            ended_leases: Arc::clone(&self.ended_leases),
            key: fields::key(&ended),
        });
        CreatePlan::Replace { old: ended, extras }
    }

    /// The fields of the spec that keep a create from being a repeat of the one that made `existing`.
    fn differences(
        &self,
        ctx: &RequestCtx,
        lease: &ProxyLease,
        existing: &ProxyLease,
    ) -> Vec<ChangedField> {
        let mut changed = fields::changed_fields(&ctx.namespace, &lease.spec, &existing.spec);
        // `keepsPace` may differ, so that a worker gets its lease back after an upgrade of its client. The response
        // shows which value the lease has.
        changed.retain(|field| field.path != fields::KEEPS_PACE);
        if changed.is_empty() {
            changed.extend(self.excluded_host(lease, existing));
        }
        changed
    }

    /// Reports `spec.target` as changed if the repeat names another host of the same site, and the target lists of
    /// the leased proxy exclude that host. Otherwise all hosts of a site are the same target.
    fn excluded_host(&self, lease: &ProxyLease, existing: &ProxyLease) -> Option<ChangedField> {
        let host = target_domain::host_of(&lease.spec);
        if host == target_domain::host_of(&existing.spec) {
            return None;
        }
        let proxy = self.allocator.proxy(&existing.binding()?.proxy_uid)?;
        if proxy.allows_target(host.as_deref()) {
            return None;
        }
        Some(ChangedField {
            path: "spec.target",
            old: json!(existing.spec.target),
            new: json!(lease.spec.target),
        })
    }

    fn exists_with_other_spec(&self, name: &str, changed: &[ChangedField]) -> ApiError {
        let error = self.already_exists(name, &format!("with {}", join(changed)));
        changed.iter().fold(error, |error, field| {
            let message = "differs from the existing lease";
            error.cause("FieldValueInvalid", message, field.path)
        })
    }

    /// The error for a name that is taken. `detail` says why the create does not repeat the one that made the lease.
    fn already_exists(&self, name: &str, detail: &str) -> ApiError {
        let message = format!("{} {name:?} already exists {detail}", self.resource());
        ApiError::new(StatusCode::CONFLICT, "AlreadyExists", message)
            .regarding(self.resource(), name)
    }

    /// The error for a requestID that was used with another spec. Its reason is not `AlreadyExists`, because clients
    /// would retry with other generated names without end.
    fn request_id_reused(&self, first: &ProxyLease, changed: &[ChangedField]) -> ApiError {
        let name = first.name_any();
        let id = first.spec.request_id.as_deref().unwrap_or_default();
        let message = format!(
            "requestID {id:?} was used with another spec: lease {name:?} has {}; choose another requestID, or \
             repeat the spec",
            join(changed)
        );
        ApiError::new(StatusCode::CONFLICT, REASON_REQUEST_ID_REUSED, message)
            .regarding(self.resource(), &name)
            .cause(
                "FieldValueDuplicate",
                "was used with another spec",
                "spec.requestID",
            )
    }

    /// Makes the lease end with the pod that repeats the create, if that is another one, as after a restart.
    async fn move_to_pod(
        &self,
        ctx: &RequestCtx,
        mut lease: ProxyLease,
        mut existing: ProxyLease,
    ) -> Result<ProxyLease, ApiError> {
        let key = fields::key(&existing);
        let pod = pod_owner(&lease)
            .map(|owner| owner.uid.clone())
            .or_else(|| token_pod(&ctx.user).map(|pod| pod.uid.to_owned()));
        for _ in 0..MAX_CONFLICTS {
            let current = status::holder(&existing).and_then(|holder| holder.pod_uid.as_ref());
            if pod.is_none() || pod.as_ref() == current {
                return Ok(existing);
            }
            let holder = self.assign_holder(&ctx.user, &mut lease).await?;
            let extras = self
                .allocator
                .move_to_pod(&key, holder.pod_uid.as_deref())
                .map_err(|exceeded| self.quota_error(ctx, &lease, &exceeded))?;
            let mut moved = existing;
            replace_pod_owner(&mut moved, &lease);
            if let Some(status) = &mut moved.status {
                status.holder = Some(holder);
            }
            if let Written::Committed(stored) = self.leases.replace(moved, extras).await? {
                // The response is read from the cache, so this waits until the cache has the change.
                drop(self.leases.get_latest(&key.namespace, &key.name).await?);
                return Ok(stored);
            }
            let latest = self
                .leases
                .get_latest(&key.namespace, &key.name)
                .await?
                .filter(|latest| {
                    latest.metadata.uid.as_deref() == Some(&*key.uid) && !status::has_ended(latest)
                });
            existing = latest.ok_or_else(|| {
                let why = "the lease has just ended; try again";
                ApiError::conflict(self.resource(), &key.name, why)
            })?;
        }
        Err(ApiError::modified(self.resource(), &key.name))
    }
}

fn join(changed: &[ChangedField]) -> String {
    let fields: Vec<_> = changed.iter().map(ToString::to_string).collect();
    fields.join(", ")
}
