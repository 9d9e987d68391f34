//! Reads the fields of `ProxyCooldown` objects, and converts between them and the cooldowns of the allocator.

use std::sync::Arc;
use std::time::Duration;

use aggregated_api::error::FieldError;
use crawl_api::ban_replacement::{OwnerBan, TenantBan};
use crawl_api::conditions::api_time;
use crawl_api::cooldown::{
    CooldownReason, PREFIX_LENGTH, ProxyCooldown, ProxyCooldownSpec, ProxyCooldownStatus,
};
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::ResourceExt;
use runtime_kit::clock::Clock;

use crate::allocator::Allocator;
use crate::allocator::ban_history::BanKind;
use crate::allocator::cooldowns::{ALL_TARGETS, Cooldown, CooldownKey, ReportedBan};
use crate::allocator::proxy_info::{UNKNOWN_EXIT, exit_id};

/// The namespace and name of a cooldown. A missing one is empty, but stored objects have both.
pub fn key(cooldown: &ProxyCooldown) -> CooldownKey {
    let part = |text: &Option<String>| Arc::from(text.as_deref().unwrap_or_default());
    CooldownKey {
        namespace: part(&cooldown.metadata.namespace),
        name: part(&cooldown.metadata.name),
    }
}

/// Prepares an object for the store. Exit IP and target stay as the user wrote them, so that GitOps tools find no difference.
pub(crate) fn prepare(cooldown: &mut ProxyCooldown) {
    cooldown.spec.until = api_time(cooldown.spec.until.0);
    cooldown.status.get_or_insert_default().target = cooldown.spec.domain();
}

/// Sets `status.proxyName` of a cooldown in `namespace`, but only for a proxy of the same namespace. Readers of the
/// cooldown must not learn the names of other namespaces' proxies.
pub(crate) fn name_proxy(cooldown: &mut ProxyCooldown, namespace: &str, allocator: &Allocator) {
    let uid = cooldown.spec.proxy_uid.as_deref();
    cooldown.status.get_or_insert_default().proxy_name = uid
        .and_then(|uid| allocator.proxy(uid))
        .filter(|proxy| *proxy.namespace == *namespace)
        .map(|proxy| proxy.name.to_string());
}

pub(crate) fn validate_until(until: &Time, now: Timestamp) -> Option<FieldError> {
    let detail = "must be in the future: choose a later time, or remove the cooldown";
    (until.0 <= now).then(|| FieldError::invalid("spec.until", until, detail))
}

/// Whether the object has not been deleted. A cooldown ends with its deletion, even if finalizers keep the object.
pub(crate) fn is_in_force(cooldown: &ProxyCooldown) -> bool {
    cooldown.metadata.deletion_timestamp.is_none()
}

/// Whether the object stays when the cooldown ends. That is so if a user manages it with server-side apply: after a
/// deletion, Flux or Helm would create it again, and fail because its time has passed.
pub(crate) fn is_kept_after_end(cooldown: &ProxyCooldown) -> bool {
    let reason = cooldown.status.as_ref().map(|status| status.reason);
    let is_applied = cooldown
        .managed_fields()
        .iter()
        .any(|manager| manager.operation.as_deref() == Some("Apply"));
    reason.unwrap_or_default() == CooldownReason::Requested && is_applied
}

/// The exit of a cooldown, as the allocator identifies it.
pub(crate) fn exit(spec: &ProxyCooldownSpec) -> Arc<str> {
    let proxy_uid = spec.proxy_uid.as_deref().unwrap_or_default();
    exit_id(spec.exit().as_deref(), proxy_uid)
}

/// Converts a `ProxyCooldown` into the allocator's form, whose times are monotonic.
pub fn cooldown(object: &ProxyCooldown, clock: &dyn Clock) -> Cooldown {
    let monotonic = |time: &Time| {
        let left = Duration::try_from(time.0.duration_since(clock.now()));
        clock.elapsed() + left.unwrap_or_default()
    };
    let status = object.status.clone().unwrap_or_default();
    let refusal = match status.reason {
        CooldownReason::Requested => None,
        CooldownReason::RateLimited => Some(BanKind::RateLimited),
        CooldownReason::Banned => Some(BanKind::Banned),
    };
    let level = status.level.and_then(|level| u32::try_from(level).ok());
    Cooldown {
        key: key(object),
        exit: exit(&object.spec),
        target: object
            .spec
            .domain()
            .as_deref()
            .unwrap_or(ALL_TARGETS)
            .into(),
        ends_at: monotonic(&object.spec.until),
        shared: status.shared,
        cause: refusal.zip(level),
        reporter: status.reporter_namespace.map(Into::into),
        owner_ban: status.owner_ban.map(|ban| ReportedBan {
            ends_at: monotonic(&ban.until),
            proxy_uid: ban.proxy_uid.into(),
            refused_at_once: ban.refused_at_once,
        }),
        tenant_ban: status.tenant_ban.map(|ban| {
            let reported = ReportedBan {
                ends_at: monotonic(&ban.until),
                proxy_uid: ban.proxy_uid.into(),
                refused_at_once: ban.refused_at_once,
            };
            (ban.namespace.into(), reported)
        }),
    }
}

/// Converts a cooldown of the allocator into a `ProxyCooldown`.
pub fn object(cooldown: &Cooldown, clock: &dyn Clock) -> ProxyCooldown {
    // The allocator names an exit by its address, by its IPv6 network, or else by `UNKNOWN_EXIT` and the proxy's uid.
    let proxy_uid = cooldown.exit.strip_prefix(UNKNOWN_EXIT);
    let target = Some(&*cooldown.target).filter(|target| *target != ALL_TARGETS);
    let network = cooldown.exit.strip_suffix(&format!("/{PREFIX_LENGTH}"));
    let spec = ProxyCooldownSpec {
        exit_ip: proxy_uid
            .is_none()
            .then(|| network.unwrap_or(&cooldown.exit).to_owned()),
        prefix_length: network.map(|_| PREFIX_LENGTH),
        proxy_uid: proxy_uid.map(Into::into),
        target: target.map(Into::into),
        until: wall_time(cooldown.ends_at, clock),
    };
    let mut object = ProxyCooldown::new(&cooldown.key.name, spec);
    object.metadata.namespace = Some(cooldown.key.namespace.to_string());
    object.status = Some(ProxyCooldownStatus {
        reason: match cooldown.cause {
            None => CooldownReason::Requested,
            Some((BanKind::RateLimited, _)) => CooldownReason::RateLimited,
            Some((BanKind::Banned, _)) => CooldownReason::Banned,
        },
        shared: cooldown.shared,
        level: cooldown
            .cause
            .and_then(|(_, level)| i32::try_from(level).ok()),
        reporter_namespace: cooldown.reporter.as_ref().map(ToString::to_string),
        target: target.map(Into::into),
        owner_ban: cooldown.owner_ban.as_ref().map(|ban| {
            let until = wall_time(ban.ends_at, clock);
            let mut shown = OwnerBan::new(ban.proxy_uid.to_string(), until);
            shown.refused_at_once = ban.refused_at_once;
            shown
        }),
        tenant_ban: cooldown.tenant_ban.as_ref().map(|(namespace, ban)| {
            let until = wall_time(ban.ends_at, clock);
            let mut shown = TenantBan::new(namespace.to_string(), ban.proxy_uid.to_string(), until);
            shown.refused_at_once = ban.refused_at_once;
            shown
        }),
        proxy_name: None,
    });
    object
}

/// Converts a monotonic time into one of the wall clock, rounded up to whole seconds.
pub fn wall_time(at: Duration, clock: &dyn Clock) -> Time {
    let left = at.saturating_sub(clock.elapsed()) + Duration::from_millis(999);
    let time = clock.now().checked_add(left).unwrap_or(Timestamp::MAX);
    api_time(time)
}
