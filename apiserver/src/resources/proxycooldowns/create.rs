//! Creates a cooldown that a user asks for. Until the time in its spec, the exit is not leased for the target. That
//! applies to the proxies of the cooldown's namespace, and also to the leases of that namespace.

use std::net::IpAddr;

use aggregated_api::error::{ApiError, FieldError};
use aggregated_api::registry::{CreatePlan, CreateStrategy, RequestCtx, TxnExtras};
use async_trait::async_trait;
use crawl_api::cooldown::{
    PREFIX_LENGTH, ProxyCooldown, ProxyCooldownSpec, ProxyCooldownStatus, prefix_of,
};

use super::CooldownStrategy;
use crate::allocator::cooldowns::{ALL_TARGETS, Cooldown, CooldownKey};
use crate::objects::cooldown_fields;
use crate::objects::target_domain;
use crate::resources::{memory_share, metadata_size, references};

/// The most cooldowns in a namespace.
const MAX_COOLDOWNS: usize = 20_000;
/// The most cooldowns for one exit in a namespace. Reported ones do not count.
const MAX_COOLDOWNS_OF_EXIT: usize = 100;

#[async_trait]
impl CreateStrategy<ProxyCooldown> for CooldownStrategy {
    /// Completes a new cooldown. If it has no name, it gets one from its exit IP and target.
    ///
    /// No GitOps tool can manage an object without a name, so its spec may be changed: exit IP and target get their
    /// canonical form, and the cooldown is widened to the whole /64 if a pool counts that network as one exit.
    fn prepare(&self, ctx: &RequestCtx, cooldown: &mut ProxyCooldown) -> Result<(), ApiError> {
        cooldown.status = Some(ProxyCooldownStatus::default());
        cooldown_fields::prepare(cooldown);
        cooldown_fields::name_proxy(cooldown, &ctx.namespace, &self.allocator);
        let name = &mut cooldown.metadata.name;
        if name.as_deref().unwrap_or_default().is_empty() {
            cooldown.spec.exit_ip = cooldown.spec.canonical_exit_ip();
            cooldown.spec.target = cooldown.spec.domain();
            if self.covers_part_of_exit(&cooldown.spec, &ctx.namespace) {
                cooldown.spec.prefix_length = Some(PREFIX_LENGTH);
            }
            let exit = cooldown_fields::exit(&cooldown.spec);
            let target = cooldown.spec.target.as_deref().unwrap_or(ALL_TARGETS);
            let is_shared = false;
            let key =
                CooldownKey::for_exit(&ctx.namespace.as_str().into(), &exit, target, is_shared);
            *name = Some(key.name.to_string());
        }
        Ok(())
    }

    fn validate_size(&self, cooldown: &ProxyCooldown) -> Vec<FieldError> {
        metadata_size::validate(&cooldown.metadata, None)
    }

    fn validate(&self, ctx: &RequestCtx, cooldown: &ProxyCooldown) -> Vec<FieldError> {
        let spec = &cooldown.spec;
        let mut errors = Vec::new();
        match (&spec.exit_ip, &spec.proxy_uid) {
            (Some(ip), None) if ip.parse::<IpAddr>().is_err() => {
                let detail = "must be an IP address, such as 203.0.113.7";
                errors.push(FieldError::invalid("spec.exitIP", ip, detail));
            },
            (Some(_), None) => {},
            (None, Some(uid)) => {
                errors.extend(references::validate_proxy_uid("spec.proxyUID", uid));
            },
            (None, None) => {
                let detail = "name an exit IP, or a proxy by spec.proxyUID";
                errors.push(FieldError::required("spec.exitIP", detail));
            },
            (Some(_), Some(_)) => {
                let detail = "exitIP and proxyUID exclude each other";
                errors.push(FieldError::forbidden("spec.proxyUID", detail));
            },
        }
        let is_ipv6 = spec.exit_ip.as_deref().and_then(prefix_of).is_some();
        if let Some(length) = spec
            .prefix_length
            .filter(|it| *it != PREFIX_LENGTH || !is_ipv6)
        {
            let detail = "must be 64, with an IPv6 address in spec.exitIP: leave it out for a single address";
            errors.push(FieldError::invalid("spec.prefixLength", &length, detail));
        }
        if let Some(target) = &spec.target
            && let Err(error) = target_domain::registrable(target)
        {
            errors.push(FieldError::invalid(
                "spec.target",
                target,
                &error.to_string(),
            ));
        }
        errors.extend(cooldown_fields::validate_until(&spec.until, ctx.now));
        errors
    }

    async fn plan(
        &self,
        ctx: &RequestCtx,
        object: ProxyCooldown,
        existing: Option<ProxyCooldown>,
    ) -> Result<CreatePlan<ProxyCooldown>, ApiError> {
        // If the name is taken, the server refuses the create.
        if existing.is_some() {
            return Ok(CreatePlan::write(object));
        }
        let cooldown = cooldown_fields::cooldown(&object, &*ctx.clock);
        self.check_limits(&cooldown)?;
        memory_share::check_create(&self.context, ctx, &object).await?;
        if let Some(uid) = &object.spec.proxy_uid
            && self.allocator.proxy(uid).is_none()
        {
            ctx.warn("no proxy has the UID in spec.proxyUID, so this cooldown has no effect: use the metadata.uid of the Proxy");
        }
        if self.covers_part_of_exit(&object.spec, &ctx.namespace) {
            ctx.warn("this cooldown covers one address, but its pool counts the whole /64 as one exit: set spec.prefixLength to 64 to cover all of it");
        }
        if ctx.dry_run {
            return Ok(CreatePlan::write(object));
        }
        let extras = TxnExtras::with_hook(self.allocator.start_cooldown(cooldown));
        Ok(CreatePlan::Write {
            object,
            extras,
            response: None,
        })
    }
}

impl CooldownStrategy {
    /// Whether the cooldown is for a single address whose pool counts a /64 as one exit.
    fn covers_part_of_exit(&self, spec: &ProxyCooldownSpec, namespace: &str) -> bool {
        let address = spec
            .canonical_exit_ip()
            .filter(|_| spec.prefix_length.is_none());
        address.is_some_and(|address| self.allocator.counts_prefix_of(&address, namespace))
    }

    /// Fails if the namespace has too many cooldowns, in all or for this exit. The limits exist because all cooldowns
    /// are in memory, and those of an exit are looked at whenever one of its proxies is leased.
    fn check_limits(&self, cooldown: &Cooldown) -> Result<(), ApiError> {
        let CooldownKey { namespace, name } = &cooldown.key;
        let number = self.cooldowns.counts(namespace).all;
        if number >= MAX_COOLDOWNS {
            let why = format!(
                "namespace {namespace:?} has {number} cooldowns, which is the limit: delete some, or forbid a site for all exits with a ProxySite"
            );
            return Err(ApiError::forbidden(self.cooldowns.resource(), name, &why));
        }
        self.check_limit_of_exit(cooldown)
    }

    pub(super) fn check_limit_of_exit(&self, cooldown: &Cooldown) -> Result<(), ApiError> {
        let CooldownKey { namespace, name } = &cooldown.key;
        let of_exit = self
            .allocator
            .requested_cooldowns(&cooldown.exit, namespace);
        // The error proposes a cooldown for all targets, so one such cooldown is allowed beyond the limit.
        let is_for_all = &*cooldown.target == ALL_TARGETS;
        let limit = if is_for_all {
            MAX_COOLDOWNS_OF_EXIT + 1
        } else {
            MAX_COOLDOWNS_OF_EXIT
        };
        if of_exit < limit {
            return Ok(());
        }
        let why = format!(
            "namespace {namespace:?} has {of_exit} cooldowns for this exit, which is the limit: create one without \
             spec.target instead"
        );
        Err(ApiError::forbidden(self.cooldowns.resource(), name, &why))
    }
}
