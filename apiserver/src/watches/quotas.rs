//! Watches `ResourceQuota` objects for limits on the number of leases.

use k8s_openapi::api::core::v1::{ResourceQuota, ResourceQuotaSpec};
use kube::api::ObjectMeta;
use runtime_kit::watch::CompleteList;

use super::WatchHandler;
use crate::allocator::quotas::{QUOTA_RESOURCE, QuotaKey};
use crate::cluster::cache::WatchState;
use crate::controllers::ControllerContext;

pub(super) struct QuotaHandler(pub(super) ControllerContext);

impl WatchHandler for QuotaHandler {
    type Object = ResourceQuota;
    type Key = QuotaKey;
    const PLURAL: &'static str = "resourcequotas";
    const UNNEEDED: &'static [&'static str] = &["status"];

    fn key(metadata: &ObjectMeta) -> Option<QuotaKey> {
        Some((
            metadata.namespace.as_deref()?.into(),
            metadata.name.as_deref()?.into(),
        ))
    }

    fn applied(&self, key: &QuotaKey, quota: ResourceQuota) {
        let limit = quota.spec.as_ref().and_then(lease_limit);
        self.0.allocator.observe_quota(key.clone(), limit);
    }

    async fn deleted(&self, key: QuotaKey) {
        self.0.allocator.observe_quota(key, None);
    }

    async fn listed(&self, list: CompleteList<QuotaKey>) {
        self.0.allocator.retain_quotas(&list);
    }

    fn set_state(&self, state: WatchState) {
        self.0.cluster.set_quotas_watch(state);
    }
}

/// How many leases a quota allows; `None` if it does not limit them. As in Kubernetes, a quota with scopes limits no
/// custom objects.
fn lease_limit(spec: &ResourceQuotaSpec) -> Option<usize> {
    let has_scopes = spec
        .scopes
        .as_ref()
        .is_some_and(|scopes| !scopes.is_empty())
        || spec.scope_selector.is_some();
    let hard = spec.hard.as_ref()?.get(QUOTA_RESOURCE)?;
    if has_scopes {
        return None;
    }
    parse_count(&hard.0)
}

/// Parses a whole number in the form in which kube-apiserver stores quantities: 1000 is `1k`.
fn parse_count(quantity: &str) -> Option<usize> {
    let digits = quantity.find(|c: char| !c.is_ascii_digit());
    let (number, suffix) = quantity.split_at(digits.unwrap_or(quantity.len()));
    let (base, exponent) = match suffix {
        "" => (10, 0),
        "k" => (10, 3),
        "M" => (10, 6),
        "G" => (10, 9),
        "T" => (10, 12),
        "P" => (10, 15),
        "E" => (10, 18),
        "Ki" => (1024, 1),
        "Mi" => (1024, 2),
        "Gi" => (1024, 3),
        "Ti" => (1024, 4),
        "Pi" => (1024, 5),
        "Ei" => (1024, 6),
        _ => (10, suffix.strip_prefix(['e', 'E'])?.parse().ok()?),
    };
    let number: usize = number.parse().ok()?;
    Some(number.saturating_mul(usize::saturating_pow(base, exponent)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn quantities_are_read_as_kube_apiserver_stores_them() {
        for (quantity, count) in [
            ("0", Some(0)),
            ("5", Some(5)),
            ("1k", Some(1000)),
            ("2Ki", Some(2048)),
            ("3e2", Some(300)),
            ("9E", Some(9_000_000_000_000_000_000)),
            ("9Ei", Some(9 << 60)),
            ("x", None),
            ("5m", None),
        ] {
            assert_eq!(parse_count(quantity), count, "{quantity}");
        }
    }

    #[test]
    fn a_quota_with_scopes_does_not_limit_leases() {
        let limit = |spec| {
            let spec: ResourceQuotaSpec = serde_json::from_value(spec).unwrap();
            lease_limit(&spec)
        };
        let hard = json!({QUOTA_RESOURCE: "5", "pods": "9"});
        assert_eq!(limit(json!({"hard": hard})), Some(5));
        assert_eq!(limit(json!({"hard": {"pods": "9"}})), None);
        let scoped = json!({"hard": hard, "scopes": ["BestEffort"]});
        assert_eq!(limit(scoped), None);
    }
}
