//! `ProxyPool`: a number of identical Proxies, its members.
//!
//! A *placement* is a zone, provider or machine type in which members may run. A member is
//! *surplus* if the pool has shrunk and waits for its leases to end.

mod parts;
mod status;

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, OwnerReference};
use kube::core::ParseExpressionError;
use kube::{CustomResource, KubeSchema, Resource};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub use self::parts::{
    AllowedNamespaces, ExternalMembers, ListSecretRef, ListSource, PoolLimits, PoolPlacement,
    PoolStrategy, ProxyTemplate, TemplateMetadata,
};
pub use self::status::{FailedBoots, FailedPlacement, ProxyPoolStatus};
use crate::ban_replacement::ReplaceBanned;
use crate::progress::NOT_OBSERVED;
use crate::proxy::Proxy;
use crate::replace_request::{MAX_REQUESTS, ReplaceRequest};
use crate::usage::Money;
use crate::{conditions, names};

/// The default `healthyIntervalSeconds` of External members whose traffic has a price. 1,000 idle
/// proxies then need about 85 MB a day.
pub const PRICED_HEALTHY_INTERVAL_SECONDS: u32 = 7200;

/// Which of the free proxies a lease gets.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum LeasePolicy {
    /// The one with the fewest leases.
    #[default]
    LeastLoaded,
    /// The one with the most leases that has a free slot, so that others stay without leases.
    Pack,
}

/// How a pool chooses among its placements.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum PlacementPolicy {
    /// A new member goes to the first placement that has capacity.
    #[default]
    Ordered,
    /// Each placement gets a share of the members, by its weight.
    Spread,
}

/// The desired state of a pool.
#[derive(CustomResource, KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[kube(
    group = "crawl.example.com",
    version = "v1alpha1",
    kind = "ProxyPool",
    plural = "proxypools",
    namespaced,
    status = "ProxyPoolStatus",
    shortname = "pxp",
    category = "crawl",
    derive = "PartialEq",
    cel,
    doc = "A number of identical Proxies.",
    printcolumn(
        name = "Desired",
        type_ = "integer",
        json_path = ".status.desiredReplicas",
        description = "Desired members"
    ),
    printcolumn(
        name = "Current",
        type_ = "integer",
        json_path = ".status.replicas",
        description = "Members that exist"
    ),
    printcolumn(
        name = "Updated",
        type_ = "integer",
        json_path = ".status.updatedReplicas",
        description = "Members that the pool has no reason to replace"
    ),
    printcolumn(
        name = "Ready",
        type_ = "integer",
        json_path = ".status.readyReplicas",
        description = "Members that can be leased"
    ),
    printcolumn(
        name = "Age",
        type_ = "date",
        json_path = ".metadata.creationTimestamp",
        description = "Time since the object was created"
    ),
    printcolumn(
        name = "Surplus",
        type_ = "integer",
        json_path = ".status.surplusReplicas",
        description = "Further members, which go when their leases have ended",
        priority = 1
    ),
    printcolumn(
        name = "Policy",
        type_ = "string",
        json_path = ".spec.leasePolicy",
        description = "Which free proxy a lease gets",
        priority = 1
    ),
    printcolumn(
        name = "Reason",
        type_ = "string",
        json_path = ".status.conditions[?(@.type==\"Ready\")].reason",
        description = "Why the pool is ready or not",
        priority = 1
    ),
    printcolumn(
        name = "Price",
        type_ = "string",
        json_path = ".status.pricePerHour",
        description = "What all members cost per hour",
        priority = 1
    ),
    validation = Rule::new("size(self.metadata.name) <= 57")
        .message("the name of a pool has at most 57 characters: it is a label of its members, and their names are longer"),
    validation = Rule::new("!has(self.spec.fallbackPools) || !(self.metadata.name in self.spec.fallbackPools)")
        .message("a pool cannot fall back to itself: remove its own name from fallbackPools")
        .field_path(".spec.fallbackPools"),
    scale(
        spec_replicas_path = ".spec.replicas",
        status_replicas_path = ".status.replicas",
        label_selector_path = ".status.selector"
    )
)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("self.template.spec.mode != 'External' || has(self.template.spec.endpoint) || has(self.external)")
        .message("endpoint is required when mode is External: say where the proxy listens, or leave it out and name a list of endpoints in spec.external.listFrom")
        .reason(Reason::FieldValueRequired)
        .field_path(".template.spec.endpoint"),
    validation = Rule::new("!has(self.external) || self.template.spec.mode == 'External'")
        .message("external.listFrom needs a template for endpoints that somebody else runs: set template.spec.mode to External")
        .field_path(".template.spec.mode"),
    validation = Rule::new("!has(self.external) || !has(self.template.spec.endpoint)")
        .message("template.spec.endpoint is forbidden with external.listFrom: each line of the list has the endpoint of a member")
        .reason(Reason::FieldValueForbidden)
        .field_path(".template.spec.endpoint"),
    validation = Rule::new("!has(self.external) || !has(self.template.spec.auth) || !(has(self.template.spec.auth.secretRef) || self.template.spec.auth.generate)")
        .message("template.spec.auth is forbidden with external.listFrom, except for its allowedCIDRs: each line of the list has the credentials of a member")
        .reason(Reason::FieldValueForbidden)
        .field_path(".template.spec.auth"),
    validation = Rule::new("!has(self.external) || self.replicas == 1 || !has(self.replicas)")
        .message("a pool with external.listFrom has one member for each line of the list and cannot be scaled: leave replicas out, and add or remove lines")
        .field_path(".replicas"),
    validation = Rule::new("!has(self.external) || !(has(self.maxAgeSeconds) || has(self.placements) || has(self.limits))")
        .message("maxAgeSeconds, placements and limits are forbidden with external.listFrom: they are for members that the operator creates at a provider")
        .reason(Reason::FieldValueForbidden)
        .field_path(".external"),
    validation = Rule::new("!has(self.surplusTimeoutSeconds) || !has(self.external)")
        .message("surplusTimeoutSeconds is forbidden with external.listFrom: such a pool is never scaled down, and the member of a removed line drains within drainTimeoutSeconds")
        .reason(Reason::FieldValueForbidden)
        .field_path(".surplusTimeoutSeconds"),
    validation = Rule::new("!has(self.usePaidTime) || !self.usePaidTime || self.template.spec.mode != 'External'")
        .message("usePaidTime needs machines that the operator creates, and this pool has none: remove it")
        .reason(Reason::FieldValueForbidden)
        .field_path(".usePaidTime"),
    validation = Rule::new("self.template.spec.mode != 'External' || !has(self.placements) || self.placements.all(p, !has(p.provider))")
        .message("a placement cannot name a provider when mode is External: nothing is created")
        .reason(Reason::FieldValueForbidden)
        .field_path(".placements"),
    validation = Rule::new("self.template.spec.mode != 'External' || !has(self.placements) || self.placements.all(p, !has(p.machineType))")
        .message("a placement cannot name a machineType when mode is External: nothing is created, so remove it")
        .reason(Reason::FieldValueForbidden)
        .field_path(".placements"),
    validation = Rule::new("!has(self.replaceBanned) || self.template.spec.mode != 'External'")
        .message("replaceBanned needs machines that the operator creates, and this pool has none: remove it, and get new addresses from whoever runs the proxies")
        .reason(Reason::FieldValueForbidden)
        .field_path(".replaceBanned"),
    validation = Rule::new("!has(self.replaceRequests) || self.template.spec.mode != 'External'")
        .message("replaceRequests needs machines that the operator creates, and this pool has none: remove it, and get new addresses from whoever runs the proxies")
        .reason(Reason::FieldValueForbidden)
        .field_path(".replaceRequests"),
    validation = Rule::new("!has(self.placementPolicy) || self.placementPolicy != 'Spread' || (has(self.placements) && size(self.placements) > 0)")
        .message("placementPolicy Spread needs placements: list the zones or providers to spread the members over")
        .reason(Reason::FieldValueRequired)
        .field_path(".placements"),
    validation = Rule::new("(has(self.placementPolicy) && self.placementPolicy == 'Spread') || !has(self.placements) || self.placements.all(p, !has(p.weight))")
        .message("weights count only in a spread: set placementPolicy to Spread, or remove the weights to keep an order of preference")
        .field_path(".placementPolicy"),
    validation = Rule::new("!has(self.ipv6PrefixLength) || self.ipv6PrefixLength in [64, 128]")
        .message("ipv6PrefixLength must be 64, which counts a whole /64 as one exit, or 128, which counts each address")
        .field_path(".ipv6PrefixLength"),
    validation = Rule::new("!has(self.fallbackPools) || self.fallbackPools.all(a, a.matches('^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$'))")
        .message("fallbackPools can name only pools of the same namespace: write each name in lower case, and without a namespace")
        .field_path(".fallbackPools"),
    validation = Rule::new("!has(self.fallbackPools) || self.fallbackPools.all(a, self.fallbackPools.exists_one(b, a == b))")
        .message("fallbackPools names a pool twice: list each pool once, the cheapest first")
        .field_path(".fallbackPools"),
    validation = Rule::new("!has(self.pricePerGB) || self.pricePerGB.matches('^[0-9]{1,9}([.][0-9]{1,6})?$')")
        .message("pricePerGB must be a number from 0 with at most 9 digits before the point and 6 after it: write it like '4.00', without a currency")
        .field_path(".pricePerGB"),
    validation = Rule::new("!has(self.budgetPerDay) || self.budgetPerDay.matches('^[0-9]{1,9}([.][0-9]{1,6})?$')")
        .message("budgetPerDay must be a number above 0 with at most 9 digits before the point and 6 after it: write it like '20', without a currency")
        .field_path(".budgetPerDay"),
    validation = Rule::new("!has(self.budgetPerDay) || !self.budgetPerDay.matches('^[0.]+$')")
        .message("budgetPerDay cannot be 0: leave it out for no limit, or stop new leases with kubectl px cordon --pool")
        .field_path(".budgetPerDay"),
    validation = Rule::new("!has(self.budgetPerDay) || (has(self.pricePerGB) && self.pricePerGB.matches('[1-9]'))")
        .message("budgetPerDay needs a pricePerGB above 0, because free traffic never uses it up: set the price, or remove the budget")
        .reason(Reason::FieldValueRequired)
        .field_path(".pricePerGB"),
    validation = Rule::new("self.template.spec.exit.mode != 'Session' || has(self.external) || (has(self.template.spec.auth) && has(self.template.spec.auth.secretRef))")
        .message("auth.secretRef is required when exit.mode is Session: it has the password that belongs to the user name with the session")
        .reason(Reason::FieldValueRequired)
        .field_path(".template.spec.auth")
)]
pub struct ProxyPoolSpec {
    /// How many members the pool has. Leave it out with `external.listFrom`: there each line of the list
    /// is a member, and the pool cannot be scaled. Default: the pool's present size, or 1 for a new pool.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = 100_000))]
    pub replicas: Option<i32>,
    /// The template of the members. A change that needs other instances replaces the members, as
    /// `strategy` says. Any other change is written into the existing members.
    pub template: ProxyTemplate,
    /// Members that somebody else runs, such as the proxies of a vendor.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub external: Option<ExternalMembers>,
    /// How members are replaced: when the template or one of its Secrets changes, when they are too old, or on request.
    #[serde(default)]
    pub strategy: PoolStrategy,
    /// The maximum age of a member, in seconds. Members are replaced up to a tenth earlier, so that
    /// those of the same age are not replaced together. Default: no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 600, max = 31_536_000))]
    pub max_age_seconds: Option<u32>,
    /// How long leases may keep a member that the pool no longer needs, in seconds. They are then revoked, and the member
    /// is deleted. With `usePaidTime`, that waits until shortly before the paid hour ends. Default: no limit, so a pool that shrinks revokes no lease.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = 31_536_000))]
    pub surplus_timeout_seconds: Option<u32>,
    /// Keeps a member that the pool no longer needs until shortly before the hour that is paid for ends, and takes it back
    /// instead of buying another machine. This concerns only machines whose cloud bills whole hours, as their
    /// `status.billing` shows. With false, an idle surplus member is deleted at once. Default: true.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub use_paid_time: Option<bool>,
    /// Replaces members whose address a site has banned, as `strategy` says. Write `{}` for the defaults. Only bans that
    /// were reported from the pool's own namespace, or from one in `trustedNamespaces`, count.
    /// Unless `limits.createsPerHour` is set, the limit for an hour is
    /// `replicas` replacements, or three in a smaller pool. Default: banned members stay.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replace_banned: Option<ReplaceBanned>,
    /// With 64, all IPv6 addresses of one /64 count as one exit for cooldowns, `maxLeasesPerTarget` and the pace. Default:
    /// 128, so each address is an exit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ipv6_prefix_length: Option<u8>,
    /// Other namespaces that may lease from this pool. Its own namespace always may.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allowed_namespaces: Option<AllowedNamespaces>,
    /// Which of the free proxies a lease gets: LeastLoaded (the one with the fewest leases) or
    /// Pack (the one with the most that has a free slot).
    #[serde(default)]
    pub lease_policy: LeasePolicy,
    /// How many leases for the same target domain may share one exit IP.
    #[serde(default = "default_max_leases_per_target")]
    #[schemars(range(min = 1, max = 100_000))]
    pub max_leases_per_target: i32,
    /// Where members run. `placementPolicy` says which placement a new member gets, among those that have capacity and are
    /// not paused. Default: where the template says.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32))]
    pub placements: Vec<PoolPlacement>,
    /// How the pool chooses among `placements`: Ordered (the first one, so the list is an order of preference) or Spread
    /// (evenly, or by their weights). A change moves no running member. Default: Ordered.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub placement_policy: Option<PlacementPolicy>,
    /// Requests to give members new machines, as `strategy` says. Each new token replaces the selected members once, and
    /// removing a request cancels it. `kubectl px replace` adds one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = MAX_REQUESTS))]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["token".into()]))]
    pub replace_requests: Vec<ReplaceRequest>,
    /// Limits on the number, the price and the creation of members.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limits: Option<PoolLimits>,
    /// Other pools of this namespace, the cheapest first. While a site refuses this pool, its leases get the next one
    /// that their holder may lease. Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 4), inner(length(max = 57)))]
    pub fallback_pools: Vec<String>,
    /// What 1,000,000,000 bytes cost, sent or received: a decimal number in quotes, such as "4.00". All prices have the
    /// same currency. With a price, healthy External members are probed only every two hours, unless the template sets
    /// `healthCheck.healthyIntervalSeconds`. Default: 0.
    #[serde(
        default,
        rename = "pricePerGB",
        skip_serializing_if = "Option::is_none"
    )]
    #[schemars(length(max = 16))]
    pub price_per_gb: Option<String>,
    /// What each leasing namespace may spend on this pool's traffic in a day (UTC): a decimal number in quotes, such as
    /// "20". Its leases then wait for the next day. This needs `pricePerGB`. Default: no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 16))]
    pub budget_per_day: Option<String>,
}

fn default_max_leases_per_target() -> i32 {
    1
}

impl ProxyPoolSpec {
    /// A spec with this template and the defaults of all other fields.
    pub fn of(template: ProxyTemplate) -> Self {
        Self {
            replicas: None,
            template,
            external: None,
            strategy: PoolStrategy::default(),
            max_age_seconds: None,
            replace_banned: None,
            ipv6_prefix_length: None,
            surplus_timeout_seconds: None,
            use_paid_time: None,
            allowed_namespaces: None,
            lease_policy: LeasePolicy::default(),
            max_leases_per_target: default_max_leases_per_target(),
            placements: Vec::new(),
            placement_policy: None,
            replace_requests: Vec::new(),
            limits: None,
            fallback_pools: Vec::new(),
            price_per_gb: None,
            budget_per_day: None,
        }
    }
}

impl Proxy {
    /// The pool that this Proxy is a member of, by its controller ownerReference.
    pub fn pool(&self) -> Option<&OwnerReference> {
        self.metadata
            .owner_references
            .iter()
            .flatten()
            .find(|owner| {
                let group = owner.api_version.split('/').next();
                let is_pool = owner.kind == ProxyPool::kind(&()) && group == Some(names::GROUP);
                owner.controller == Some(true) && is_pool
            })
    }

    /// The zone of the instance, or the requested one before there is an instance.
    pub fn zone(&self) -> Option<&str> {
        let actual = self
            .status
            .as_ref()
            .and_then(|status| status.zone.as_deref());
        actual.or_else(|| self.spec.placement.as_ref()?.zone.as_deref())
    }

    /// The machine type of the instance, or the requested one before there is an instance.
    pub fn machine_type(&self) -> Option<&str> {
        let actual = self
            .status
            .as_ref()
            .and_then(|status| status.machine_type.as_deref());
        actual.or_else(|| self.spec.placement.as_ref()?.machine_type.as_deref())
    }
}

impl ProxyPool {
    /// Whether the operator has written a status. Before that, `status` has only the defaults of the CRD.
    pub fn has_status(&self) -> bool {
        let status = self.status.as_ref();
        status.is_some_and(|status| status.observed_generation != Some(NOT_OBSERVED))
    }

    /// `spec.replicas`. Until the operator has filled in a missing one, this is the size that the
    /// status shows, or 1 for a new pool.
    pub fn replicas(&self) -> i32 {
        let status = self.status.as_ref().filter(|_| self.has_status());
        let shown = status.map(|status| status.desired_replicas);
        self.spec.replicas.or(shown).unwrap_or(1)
    }

    /// `spec.usePaidTime` with its default. Only machines that the operator creates have paid time.
    pub fn uses_paid_time(&self) -> bool {
        self.spec.template.spec.is_managed() && self.spec.use_paid_time.unwrap_or(true)
    }

    /// `spec.pricePerGB`, unless traffic is free.
    pub fn traffic_price(&self) -> Option<Money> {
        let price = self.spec.price_per_gb.as_ref()?.parse().ok();
        price.filter(|price| *price > Money::default())
    }

    /// The template as members get it, with the defaults that depend on other fields of the pool.
    pub fn member_template(&self) -> ProxyTemplate {
        let mut template = self.spec.template.clone();
        let are_probes_charged = !template.spec.is_managed() && self.traffic_price().is_some();
        let check = &mut template.spec.health_check;
        if are_probes_charged && check.interval_seconds < PRICED_HEALTHY_INTERVAL_SECONDS {
            check
                .healthy_interval_seconds
                .get_or_insert(PRICED_HEALTHY_INTERVAL_SECONDS);
        }
        template
    }

    /// The Secret with the list of endpoints, if the members come from one.
    pub fn list_secret(&self) -> Option<&ListSecretRef> {
        let external = self.spec.external.as_ref()?;
        Some(&external.list_from.secret_ref)
    }

    /// A condition of the status.
    pub fn condition(&self, type_: &str) -> Option<&Condition> {
        conditions::find(&self.status.as_ref()?.conditions, type_)
    }

    /// Whether `spec.allowedNamespaces` has a selector, or names a namespace other than the pool's own.
    pub fn allows_other_namespaces(&self) -> bool {
        let own = self.metadata.namespace.as_ref();
        let allowed = self.spec.allowed_namespaces.as_ref();
        allowed.is_some_and(|AllowedNamespaces { names, selector }| {
            selector.is_some() || names.iter().any(|name| Some(name) != own)
        })
    }

    /// Whether a namespace may lease from this pool: its own, and those of `spec.allowedNamespaces`.
    ///
    /// # Errors
    /// The selector has an unknown operator.
    pub fn allows_namespace(
        &self,
        name: &str,
        labels: &BTreeMap<String, String>,
    ) -> Result<bool, ParseExpressionError> {
        if self.metadata.namespace.as_deref() == Some(name) {
            return Ok(true);
        }
        match &self.spec.allowed_namespaces {
            Some(allowed) => allowed.contains(name, labels),
            None => Ok(false),
        }
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
    use serde_json::json;

    use super::*;
    use crate::proxy::ProxySpec;

    /// A pool in the namespace `fleet`.
    fn pool(allowed: Option<AllowedNamespaces>) -> ProxyPool {
        let template = ProxyTemplate {
            metadata: TemplateMetadata::default(),
            spec: ProxySpec::managed("local"),
        };
        let mut pool = ProxyPool::new(
            "eu",
            ProxyPoolSpec {
                allowed_namespaces: allowed,
                ..ProxyPoolSpec::of(template)
            },
        );
        pool.metadata.namespace = Some("fleet".into());
        pool
    }

    fn labels(team: &str) -> BTreeMap<String, String> {
        BTreeMap::from([("team".into(), team.into())])
    }

    #[test]
    fn by_default_only_the_pools_own_namespace_is_allowed() {
        let closed = pool(None);
        assert!(closed.allows_namespace("fleet", &BTreeMap::new()).unwrap());
        assert!(
            !closed
                .allows_namespace("crawlers", &BTreeMap::new())
                .unwrap()
        );
    }

    #[test]
    fn namespaces_are_allowed_by_name_by_wildcard_and_by_label() {
        let by_name = AllowedNamespaces {
            names: vec!["crawlers".into()],
            selector: None,
        };
        assert!(
            pool(Some(by_name.clone()))
                .allows_namespace("crawlers", &labels("x"))
                .unwrap()
        );
        assert!(
            !pool(Some(by_name))
                .allows_namespace("others", &labels("x"))
                .unwrap()
        );

        let wildcard = AllowedNamespaces {
            names: vec!["*".into()],
            selector: None,
        };
        assert!(
            pool(Some(wildcard))
                .allows_namespace("others", &labels("x"))
                .unwrap()
        );

        let selector = LabelSelector {
            match_labels: Some(labels("crawl")),
            ..LabelSelector::default()
        };
        let by_label = pool(Some(AllowedNamespaces {
            names: vec![],
            selector: Some(selector),
        }));
        assert!(
            by_label
                .allows_namespace("others", &labels("crawl"))
                .unwrap()
        );
        assert!(!by_label.allows_namespace("others", &labels("x")).unwrap());
    }

    #[test]
    fn only_external_members_with_a_price_are_probed_rarely_by_default() {
        for (mode, price, check, expected) in [
            ("External", json!("0.50"), json!({}), Some(7200)),
            ("External", json!("0.00"), json!({}), None),
            ("External", json!(null), json!({}), None),
            ("Managed", json!("4"), json!({}), None),
            (
                "External",
                json!("4"),
                json!({"healthyIntervalSeconds": 30}),
                Some(30),
            ),
            (
                "External",
                json!("4"),
                json!({"intervalSeconds": 9000}),
                None,
            ),
        ] {
            let template = json!({"spec": {"mode": mode, "healthCheck": check}});
            let spec = json!({"pricePerGB": price, "template": template});
            let pool = ProxyPool::new("eu", serde_json::from_value(spec.clone()).unwrap());
            let check = pool.member_template().spec.health_check;
            assert_eq!(check.healthy_interval_seconds, expected, "{spec}");
        }
    }

    #[test]
    fn omitted_fields_of_a_pool_take_their_defaults() {
        let spec: ProxyPoolSpec = serde_json::from_value(json!({
            "template": {"spec": {"provider": "local"}}
        }))
        .unwrap();
        let pool = ProxyPool::new("eu", spec.clone());
        assert_eq!(pool.replicas(), 1);
        assert!(pool.uses_paid_time());
        assert_eq!(spec.max_leases_per_target, 1);
        assert_eq!(spec.lease_policy, LeasePolicy::LeastLoaded);
        assert_eq!(spec.strategy, PoolStrategy::default());
        assert_eq!(spec, ProxyPoolSpec::of(spec.template.clone()));
        assert_eq!(spec.template.spec, ProxySpec::managed("local"));
    }
}
