//! Handles the create of a `ProxyLease`: the lease gets a proxy from the [`allocator`](crate::allocator), waits for one,
//! or is denied.
//!
//! aggregated-api then stores the lease and the proxy's record of grants in one transaction.

use std::hash::{DefaultHasher, Hash, Hasher};

use aggregated_api::error::{ApiError, FieldError};
use aggregated_api::registry::{CreatePlan, CreateStrategy, RequestCtx};
use async_trait::async_trait;
use crawl_api::endpoint::Scheme;
use crawl_api::lease::{
    Holder, ProxyLease, ProxyLeaseSpec, REASON_NO_PROXY_AVAILABLE, denial, has_random_id,
};
use crawl_api::names::GROUP;
use http::StatusCode;
use kube::ResourceExt;

use super::credentials::create_response;
use super::holder::{set_holder, token_pod, validate_owners};
use super::size_limit::validate_size;
use super::{LeaseStrategy, invalid, not_listed, pace, rotation};
use crate::allocator::constraints::{Candidates, LeaseConstraints};
use crate::allocator::denied_leases::AttemptId;
use crate::allocator::lease::NewLease;
use crate::allocator::proxy_info::ProxyInfo;
use crate::allocator::quotas::ExceededQuota;
use crate::allocator::{Decision, Denial, GrantOutcome, joined};
use crate::cluster::cache::WatchState;
use crate::objects::lease::{MAX_POD_TTL, MAX_TTL, MIN_TTL, fields, status};
use crate::objects::target_domain;
use crate::resources::references;

/// `Retry-After` while the custom resources are not installed.
const RETRY_NOT_INSTALLED_SECONDS: u32 = 10;
/// How often one create asks the allocator for a slot before it fails with a conflict. It has to ask again if an earlier lease
/// of the same name has just been deleted, and the allocator does not know that yet.
const MAX_GRANT_ATTEMPTS: usize = 64;
/// Longest list of denied hosts in a warning.
const MAX_HOSTS_LENGTH: usize = 120;

fn has_generated_name(lease: &ProxyLease) -> bool {
    let base = lease.metadata.generate_name.as_deref();
    base.is_some_and(|base| !base.is_empty())
}

/// An ID that is the same in all attempts of a user to create one lease, so that repeated denials count as one wanted
/// lease. It comes from the name, the session or the requestID, and otherwise from the target.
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
        let spec = &lease.spec;
        let mut errors = validate_owners(lease);
        errors.extend(self.validate_ttl(ctx, lease));
        errors.extend(references::validate_candidates(spec));
        if spec.pool_ref.is_some() && spec.selector.is_some() {
            let detail = "poolRef and selector exclude each other: name a pool or labels";
            errors.push(FieldError::forbidden("spec.selector", detail));
        }
        if let Some(selector) = &spec.selector
            && let Err(error) = Candidates::labels(&ctx.namespace, selector)
        {
            errors.push(FieldError::invalid("spec.selector", selector, &error));
        }
        errors.extend(validate_session(spec));
        errors.extend(pace::validate_spec(spec));
        errors.extend(rotation::validate_spec(spec));
        errors.extend(validate_schemes(spec));
        errors
    }

    /// Completes the lease as admission policies see it: without a proxy yet, but with its holder and the domain of
    /// its target.
    fn complete_for_admission(&self, ctx: &RequestCtx, lease: &mut ProxyLease) {
        let holder = set_holder(&ctx.user, lease);
        status::set_pending(lease, holder, ctx.now);
    }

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
        if ctx.dry_run {
            return self.preview(ctx, lease, &constraints, holder).await;
        }
        Box::pin(self.grant(ctx, lease, &constraints, holder)).await
    }
}

/// Refuses a scheme that is listed twice.
fn validate_schemes(spec: &ProxyLeaseSpec) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let mut seen: Vec<Scheme> = Vec::new();
    for (index, scheme) in spec.schemes.iter().enumerate() {
        if seen.contains(scheme) {
            let field = format!("spec.schemes[{index}]");
            errors.push(FieldError::invalid(field, scheme, "is a duplicate"));
        }
        seen.push(*scheme);
    }
    errors
}

/// Refuses fields that have no effect without a session.
fn validate_session(spec: &ProxyLeaseSpec) -> Vec<FieldError> {
    if spec.session.is_some() {
        return Vec::new();
    }
    let fields = [
        ("spec.sessionTTLSeconds", spec.session_ttl_seconds.is_some()),
        ("spec.sessionPolicy", spec.session_policy.is_some()),
        ("spec.sessionWaits", spec.session_waits.is_some()),
    ];
    fields
        .into_iter()
        .filter(|(_, is_given)| *is_given)
        .map(|(field, _)| FieldError::forbidden(field, "needs spec.session"))
        .collect()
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
                    (extras, create_response(&lease, &slot.proxy))
                },
                GrantOutcome::Waits(extras) => {
                    self.allocator.remove_denied(attempt, constraints);
                    status::set_pending(&mut lease, holder, ctx.now);
                    (extras, None)
                },
                GrantOutcome::Denied(denial) => {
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
            let identity = self.context.access.add(&lease, &ctx.user);
            return Ok(CreatePlan::Write {
                object: lease,
                extras: joined(identity, extras),
                response,
            });
        }
        let why = "a lease of this name has just ended; try again";
        Err(ApiError::conflict(self.resource(), &new.key.name, why))
    }

    fn validate_ttl(&self, ctx: &RequestCtx, lease: &ProxyLease) -> Option<FieldError> {
        let is_pod = token_pod(&ctx.user).is_some();
        let max_of_user = if is_pod { MAX_POD_TTL } else { MAX_TTL };
        let max = max_of_user.min(self.max_ttl);
        let ttl = fields::ttl(&lease.spec);
        if (MIN_TTL..=max).contains(&ttl) {
            return None;
        }
        let mut detail = format!(
            "must be between {} and {}",
            MIN_TTL.as_secs(),
            max.as_secs()
        );
        if !is_pod && self.max_ttl > MAX_TTL {
            let max_of_pods = MAX_POD_TTL.min(self.max_ttl).as_secs();
            detail =
                format!("{detail}, or up to {max_of_pods} with a token that is bound to a pod");
        }
        let given = &lease.spec.ttl_seconds;
        Some(FieldError::invalid("spec.ttlSeconds", given, &detail))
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

    /// Counts a denial in the metrics. Dry runs do not count, because `kubectl px doctor`, the dashboard and waiting
    /// crawlers use them only to ask for the reason.
    fn count_denial(&self, ctx: &RequestCtx, reason: &str) {
        if !ctx.dry_run {
            self.metrics.count_denial(reason);
        }
    }

    fn not_installed(&self, ctx: &RequestCtx, lease: &ProxyLease) -> ApiError {
        self.count_denial(ctx, "NotInstalled");
        let text = format!(
            "the CustomResourceDefinitions proxies.{GROUP} and proxypools.{GROUP} are not installed in this cluster"
        );
        let message = format!("no proxy can be leased: {text}");
        ApiError::new(StatusCode::CONFLICT, REASON_NO_PROXY_AVAILABLE, message)
            .regarding(self.resource(), &lease.name_any())
            .retry_after(RETRY_NOT_INSTALLED_SECONDS)
            .cause("CRDsNotInstalled", text, "")
    }

    /// The result of a dry run.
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

    /// Warns if the lease may reach hosts that its proxy must avoid, or that have put its exit in cooldown. The
    /// server sees only the target of a lease and none of its requests, so it cannot prevent that for a lease without
    /// a target, or for a whole domain.
    fn warn_of_wide_target(
        &self,
        ctx: &RequestCtx,
        constraints: &LeaseConstraints,
        proxy: &ProxyInfo,
    ) {
        let host = constraints.target.as_deref();
        let denied = proxy.denied_within(host);
        if !denied.is_empty() {
            let denied = runtime_kit::shortened(&denied.join(", "), MAX_HOSTS_LENGTH);
            ctx.warn(format!(
                "this proxy must not be used for {denied} (deniedTargets): name the host that you crawl in spec.target"
            ));
        }
        let invalid = proxy.invalid_targets();
        if !invalid.is_empty() {
            let invalid = runtime_kit::shortened(&invalid.join("; "), MAX_HOSTS_LENGTH);
            ctx.warn(format!(
                "entries of allowedTargets or deniedTargets of the proxy {} match nothing: {invalid}. Write one host name \
                 or IP address in each",
                proxy.name
            ));
        }
        if host.is_none() && self.allocator.has_cooldown(proxy, &constraints.namespace) {
            ctx.warn("this exit is in cooldown for some sites: name yours with --site, or in spec.target, to get an exit that it accepts");
        }
    }

    pub(super) fn quota_error(
        &self,
        ctx: &RequestCtx,
        lease: &ProxyLease,
        exceeded: &ExceededQuota,
    ) -> ApiError {
        self.count_denial(ctx, denial::QUOTA_EXCEEDED);
        let why = exceeded.to_string();
        let error = ApiError::forbidden(self.resource(), &lease.name_any(), &why);
        match exceeded {
            ExceededQuota::Leases { .. } => error.cause(denial::QUOTA_EXCEEDED, why, ""),
            // These errors get no cause. It would tell clients to release a lease, which does not help with these quotas.
            ExceededQuota::Finalizers { .. } | ExceededQuota::Selectors => error,
        }
    }

    fn denial_error(
        &self,
        ctx: &RequestCtx,
        lease: &ProxyLease,
        constraints: &LeaseConstraints,
        denial: &Denial,
    ) -> ApiError {
        self.count_denial(ctx, denial.main_reason());
        let now = ctx.clock.elapsed();
        denial.to_error(self.resource(), &lease.name_any(), constraints, now)
    }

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
            terminating: self.leases.counts(&ctx.namespace).terminating
                + self.ended_leases.kept(&ctx.namespace),
            wait: fields::max_wait(&lease.spec),
            keeps_pace: fields::keeps_pace(&lease.spec),
        }
    }
}
