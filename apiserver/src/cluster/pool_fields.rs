//! The fields of a `ProxyPool` that leases need. Only these are decoded, so that an unreadable template stops no lease.

use crawl_api::ban_replacement::ReplaceBanned;
use crawl_api::pool::{
    AllowedNamespaces, LeasePolicy, PlacementPolicy, PoolPlacement, ProxyPool, ProxyPoolSpec,
    ProxyPoolStatus, ProxyTemplate, TemplateMetadata,
};
use crawl_api::proxy::ProxySpec;
use kube::Resource;
use kube::api::ObjectMeta;
use serde::Deserialize;

#[derive(Clone, Debug, Deserialize, Resource)]
#[resource(inherit = ProxyPool)]
pub(crate) struct PoolFields {
    metadata: ObjectMeta,
    spec: SpecFields,
    status: Option<StatusFields>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct SpecFields {
    allowed_namespaces: Option<AllowedNamespaces>,
    #[serde(default)]
    lease_policy: LeasePolicy,
    max_leases_per_target: Option<i32>,
    replace_banned: Option<ReplaceBanned>,
    ipv6_prefix_length: Option<u8>,
    #[serde(default)]
    fallback_pools: Vec<String>,
    #[serde(rename = "pricePerGB")]
    price_per_gb: Option<String>,
    budget_per_day: Option<String>,
    #[serde(default)]
    template: TemplateFields,
    #[serde(default)]
    placements: Vec<PoolPlacement>,
    placement_policy: Option<PlacementPolicy>,
}

#[derive(Clone, Debug, Default, Deserialize)]
struct TemplateFields {
    #[serde(default)]
    metadata: TemplateMetadata,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct StatusFields {
    #[serde(default)]
    grows_for_cooldowns: bool,
}

impl PoolFields {
    /// Returns a pool with these fields. Its other fields have defaults, and its template has only metadata.
    pub(crate) fn into_pool(self) -> ProxyPool {
        let Self {
            metadata,
            spec,
            status,
        } = self;
        let defaults = ProxyPoolSpec::of(ProxyTemplate {
            metadata: spec.template.metadata,
            spec: ProxySpec::managed(""),
        });
        ProxyPool {
            metadata,
            spec: ProxyPoolSpec {
                allowed_namespaces: spec.allowed_namespaces,
                lease_policy: spec.lease_policy,
                replace_banned: spec.replace_banned,
                ipv6_prefix_length: spec.ipv6_prefix_length,
                fallback_pools: spec.fallback_pools,
                price_per_gb: spec.price_per_gb,
                budget_per_day: spec.budget_per_day,
                placements: spec.placements,
                placement_policy: spec.placement_policy,
                max_leases_per_target: spec
                    .max_leases_per_target
                    .unwrap_or(defaults.max_leases_per_target),
                ..defaults
            },
            status: status.map(|status| ProxyPoolStatus {
                grows_for_cooldowns: status.grows_for_cooldowns,
                ..ProxyPoolStatus::default()
            }),
        }
    }
}
