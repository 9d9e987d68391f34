//! Handles the create of a `ProxyLease`: the lease gets a proxy from the [`allocator`](crate::allocator), waits for one,
//! or is denied.
//!
//! aggregated-api first lets the strategy prepare and [validate](super::spec_validation) the lease, and calls `plan`
//! last. It then stores the lease and the proxy's record of grants in one transaction.
//!
//! A create whose lease exists already goes to [`repeated_create`](super::repeated_create).

use std::hash::{DefaultHasher, Hash, Hasher};

use aggregated_api::error::{ApiError, FieldError};
use aggregated_api::registry::{CreatePlan, CreateStrategy, RequestCtx};
use async_trait::async_trait;
use crawl_api::lease::{Holder, ProxyLease, has_random_id};
use serde_json::json;

use super::credentials::create_response;
use super::holder::set_holder;
use super::size_limit::validate_size;
use super::{LeaseStrategy, invalid, not_listed};
use crate::allocator::constraints::LeaseConstraints;
use crate::allocator::denied_leases::AttemptId;
use crate::allocator::lease::NewLease;
use crate::allocator::{Decision, GrantOutcome, joined};
use crate::cluster::cache::WatchState;
use crate::objects::lease::{fields, outage, status};
use crate::objects::target_domain;

/// How often one create asks the allocator for a slot before it fails with a conflict. It has to ask again if an earlier lease
/// of the same name has just been deleted, and the allocator does not know that yet.
const MAX_GRANT_ATTEMPTS: usize = 64;

fn has_generated_name(lease: &ProxyLease) -> bool {
    let base = lease.metadata.generate_name.as_deref();
    base.is_some_and(|base| !base.is_empty())
}

/// An ID that is the same in all attempts of a user to create one lease, so that repeated denials count as one wanted
/// lease. It comes from the name, the session or the requestID, and otherwise from the target. Leases with different
/// selectors are different leases.
fn attempt_id(lease: &ProxyLease, holder: &Holder) -> AttemptId {
    let metadata = &lease.metadata;
    let spec = &lease.spec;
    // A generated name or a random ID differs in each attempt, so it identifies nothing.
    let is_generated = has_generated_name(lease);
    let is_random = has_random_id(metadata);
    let identity = if let Some(name) = &metadata.name
        && !is_generated
        && !is_random
    {
        ("name", Some(name.clone()))
    } else if let Some(session) = &spec.session {
        ("session", Some(session.clone()))
    } else if let Some(id) = &spec.request_id
        && !is_random
    {
        ("requestID", Some(id.clone()))
    } else {
        ("target", target_domain::of(spec))
    };
    let pod_or_user = holder.pod_uid.as_deref().unwrap_or(&holder.username);
    let mut hasher = DefaultHasher::new();
    (&metadata.namespace, pod_or_user, identity).hash(&mut hasher);
    json!(spec.selector).to_string().hash(&mut hasher);
    hasher.finish()
}

#[async_trait]
impl CreateStrategy<ProxyLease> for LeaseStrategy {
    fn prepare(&self, _: &RequestCtx, lease: &mut ProxyLease) -> Result<(), ApiError> {
        lease.status = None;
        if let Some(target) = &lease.spec.target
            && let Err(error) = crawl_api::target::host(target)
        {
            let field = FieldError::invalid("spec.target", target, &error.to_string());
            return Err(invalid(lease, &[field]));
        }
        Ok(())
    }

    fn validate_size(&self, lease: &ProxyLease) -> Vec<FieldError> {
        validate_size(lease, None)
    }

    fn validate(&self, ctx: &RequestCtx, lease: &ProxyLease) -> Vec<FieldError> {
        self.validate_new_lease(ctx, lease)
    }

    /// Completes the lease as admission policies see it: without a proxy yet, but with its holder and the domain of
    /// its target.
    fn complete_for_admission(&self, ctx: &RequestCtx, lease: &mut ProxyLease) {
        let holder = set_holder(&ctx.user, lease);
        status::set_pending(lease, holder, ctx.now);
    }

    /// Decides what the create writes. `existing` is the stored lease of the same name. Permissions, owners, and the
    /// space in the store and in memory are checked before a slot is taken.
    async fn plan(
        &self,
        ctx: &RequestCtx,
        mut lease: ProxyLease,
        existing: Option<ProxyLease>,
    ) -> Result<CreatePlan<ProxyLease>, ApiError> {
        let existing = match existing {
            Some(existing) => Some(existing),
            None => self.lease_of_same_request(ctx, &lease).await?,
        };
        if let Some(existing) = existing {
            return Box::pin(self.repeat_create(ctx, lease, existing)).await;
        }
        let constraints = self.constraints(ctx, &mut lease).await?;
        let holder = self.assign_holder(&ctx.user, &mut lease).await?;
        self.space.check().await?;
        self.check_memory(ctx, &lease).await?;
        if ctx.dry_run {
            return self.preview(ctx, lease, &constraints, holder).await;
        }
        Box::pin(self.grant(ctx, lease, &constraints, holder)).await
    }
}

impl LeaseStrategy {
    /// Asks the allocator for a slot, and plans the write of the lease as bound or waiting.
    async fn grant(
        &self,
        ctx: &RequestCtx,
        mut lease: ProxyLease,
        constraints: &LeaseConstraints,
        holder: Holder,
    ) -> Result<CreatePlan<ProxyLease>, ApiError> {
        let new = self.new_lease(ctx, &lease, &holder);
        let attempt = attempt_id(&lease, &holder);
        for _ in 0..MAX_GRANT_ATTEMPTS {
            let (extras, response) = match self.allocator.grant(constraints, &new).await? {
                GrantOutcome::Granted(slot, extras) => {
                    self.allocator.remove_denied(attempt, constraints);
                    self.warn_of_wide_target(ctx, constraints, &slot.proxy);
                    status::set_granted(&mut lease, &slot, holder, ctx.now);
                    outage::update(&mut lease, &self.cluster);
                    (extras, create_response(&lease, &slot.proxy))
                },
                GrantOutcome::Waits(extras) => {
                    self.allocator.remove_denied(attempt, constraints);
                    if let Some(selector) = &constraints.selector
                        && self.allocator.matches_no_member(constraints)
                    {
                        ctx.warn(format!(
                            "no proxy {} matches the selector {selector}, so this lease waits until one gets these \
                             labels: kubectl px pool list shows those that they have",
                            constraints.candidates
                        ));
                    }
                    status::set_pending(&mut lease, holder, ctx.now);
                    (extras, None)
                },
                GrantOutcome::Denied(denial) => {
                    // The lease counts in the demand of its pool, until a later attempt removes it above.
                    self.allocator.add_denied(attempt, constraints, &denial);
                    return Err(self.denial_error(ctx, &lease, constraints, &denial));
                },
                GrantOutcome::QuotaExceeded(exceeded) => {
                    return Err(self.quota_error(ctx, &lease, &exceeded));
                },
                GrantOutcome::Exists(name) => {
                    if has_generated_name(&lease) && name == new.key.name {
                        // Two different creates got the same generated name.
                        return Err(ApiError::already_exists(self.resource(), &name));
                    }
                    if let Some(first) = self.leases.get_latest(&ctx.namespace, &name).await? {
                        return Box::pin(self.repeat_create(ctx, lease, first)).await;
                    }
                    // The existing lease was just deleted, and the allocator does not know it yet.
                    tokio::task::yield_now().await;
                    continue;
                },
            };
            self.warn_of_ceiling(ctx, &lease);
            // This hook runs first, so that the holder's identity is known before a waiting lease gets a slot.
            let identity = self.context.access.add(new.key, &lease, &ctx.user);
            return Ok(CreatePlan::Write {
                object: lease,
                extras: joined(identity, extras),
                response,
            });
        }
        let why = "a lease of this name has just ended; try again";
        Err(ApiError::conflict(self.resource(), &new.key.name, why))
    }

    /// Which proxies the lease accepts now. Also sets `status.fallbackPools`. Fails if the user may not lease from its pool.
    pub(super) async fn constraints(
        &self,
        ctx: &RequestCtx,
        lease: &mut ProxyLease,
    ) -> Result<LeaseConstraints, ApiError> {
        self.check_watched(lease, &ctx.namespace)?;
        match self.cluster.proxies_and_pools_watch() {
            WatchState::Synced => {},
            WatchState::NotInstalled => return Err(self.not_installed(ctx, lease)),
            WatchState::Starting => return Err(not_listed("proxies")),
        }
        if !self.cluster.has_synced_quotas() {
            return Err(not_listed("ResourceQuotas"));
        }
        if let Some(pool) = &lease.spec.pool_ref {
            self.check_pool_access(ctx, lease, pool).await?;
        }
        lease.status.get_or_insert_default().fallback_pools =
            self.fallback_pools(ctx, lease).await?;
        let constraints = status::constraints(&ctx.namespace, lease).map_err(|error| {
            let selector = &lease.spec.selector;
            let field = FieldError::invalid("spec.selector", selector, &error);
            invalid(lease, &[field])
        })?;
        Ok(match self.allocator.choose_pool(&constraints) {
            Some(pool) => constraints.in_pool(&pool),
            None => constraints,
        })
    }

    /// Plans a dry run: it answers like [`Self::grant`], but takes no slot.
    async fn preview(
        &self,
        ctx: &RequestCtx,
        mut lease: ProxyLease,
        constraints: &LeaseConstraints,
        holder: Holder,
    ) -> Result<CreatePlan<ProxyLease>, ApiError> {
        let new = self.new_lease(ctx, &lease, &holder);
        match self.allocator.preview(constraints, &new).await? {
            Ok(Decision::Granted((proxy, session))) => {
                self.warn_of_wide_target(ctx, constraints, &proxy);
                status::set_bound(&mut lease, &proxy, None, holder, ctx.now);
                status::set_session(&mut lease, &session, ctx.now);
            },
            Ok(Decision::Waits) => status::set_pending(&mut lease, holder, ctx.now),
            Ok(Decision::QuotaExceeded(exceeded)) => {
                return Err(self.quota_error(ctx, &lease, &exceeded));
            },
            Err(denial) => return Err(self.denial_error(ctx, &lease, constraints, &denial)),
        }
        self.warn_of_ceiling(ctx, &lease);
        Ok(CreatePlan::write(lease))
    }

    /// Describes a lease to the allocator, which needs this to grant it and to check its quotas.
    pub(super) fn new_lease(
        &self,
        ctx: &RequestCtx,
        lease: &ProxyLease,
        holder: &Holder,
    ) -> NewLease {
        NewLease {
            key: fields::key(lease),
            ttl: fields::ttl(&lease.spec),
            pod_uid: holder.pod_uid.as_deref().map(Into::into),
            request: fields::request_key(lease, &ctx.user.name),
            // Leases that finalizers keep after their deletion, now or soon. They have a quota of their own.
            terminating: self.leases.counts(&ctx.namespace).terminating
                + self.ended_leases.kept(&ctx.namespace),
            wait: fields::max_wait(&lease.spec),
            keeps_pace: fields::keeps_pace(&lease.spec),
        }
    }
}
