//! `ProxyCooldown`: an exit IP that is not leased for a site for some time.
//!
//! lease-apiserver serves this kind, and creates most of the objects itself when lease holders
//! report bans.

use std::net::{IpAddr, Ipv6Addr};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::CustomResource;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::ban_replacement::{OwnerBan, TenantBan};
use crate::target;

/// The length of the IPv6 prefix that can count as one exit.
pub const PREFIX_LENGTH: u8 = 64;

/// The /64 of an IPv6 address, such as `2001:db8::/64`. Returns `None` for any other text, and for IPv4 addresses in IPv6
/// notation.
pub fn prefix_of(exit_ip: &str) -> Option<String> {
    let address: Ipv6Addr = exit_ip.parse().ok()?;
    let prefix_mask = u128::MAX << (128 - PREFIX_LENGTH);
    let network = Ipv6Addr::from_bits(address.to_bits() & prefix_mask);
    let is_ipv4 = address.to_ipv4_mapped().is_some();
    (!is_ipv4).then(|| format!("{network}/{PREFIX_LENGTH}"))
}

/// The values of [`ProxyCooldownSpec::exit`] that cover an exit IP: the address itself, and its /64.
pub fn exits_covering(exit_ip: &str) -> impl Iterator<Item = String> + use<> {
    std::iter::once(exit_ip.to_owned()).chain(prefix_of(exit_ip))
}

/// An exit that is in cooldown for a site.
#[derive(CustomResource, Clone, Debug, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
#[kube(
    group = "leases.crawl.example.com",
    version = "v1alpha1",
    kind = "ProxyCooldown",
    plural = "proxycooldowns",
    singular = "proxycooldown",
    shortname = "pxc",
    category = "crawl",
    namespaced,
    status = "ProxyCooldownStatus",
    doc = "An exit IP that is not leased for a site until a certain time. It is deleted at that time, unless it was applied on the server; delete it earlier to allow leases again.",
    derive = "PartialEq",
    printcolumn(
        name = "ExitIP",
        json_path = ".spec.exitIP",
        type_ = "string",
        description = "Address that the site sees"
    ),
    printcolumn(
        name = "Site",
        json_path = ".spec.target",
        type_ = "string",
        description = "The site; empty for all sites"
    ),
    printcolumn(
        name = "Until",
        json_path = ".spec.until",
        type_ = "string",
        description = "When the exit can be leased for the site again"
    ),
    printcolumn(
        name = "Reason",
        json_path = ".status.reason",
        type_ = "string",
        description = "RateLimited, Banned or Requested"
    ),
    printcolumn(
        name = "Prefix",
        json_path = ".spec.prefixLength",
        type_ = "integer",
        priority = 1,
        description = "64 if the cooldown covers the whole /64 of the address"
    ),
    printcolumn(
        name = "Level",
        json_path = ".status.level",
        type_ = "integer",
        priority = 1,
        description = "How many bans in a row were reported; each doubles the time"
    ),
    printcolumn(
        name = "Reporter",
        json_path = ".status.reporterNamespace",
        type_ = "string",
        priority = 1,
        description = "Namespace of the lease whose holder reported it"
    ),
    printcolumn(
        name = "Age",
        json_path = ".metadata.creationTimestamp",
        type_ = "date",
        description = "Time since the create"
    ),
    printcolumn(
        name = "Proxy",
        json_path = ".status.proxyName",
        type_ = "string",
        description = "Name of the proxy, if its exit IP is unknown"
    )
)]
#[serde(rename_all = "camelCase")]
pub struct ProxyCooldownSpec {
    /// The exit that cools down, by its IP address. Exactly one of exitIP and proxyUID is set.
    #[serde(default, rename = "exitIP", skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 64))]
    pub exit_ip: Option<String>,
    /// With 64, the cooldown covers every address in the /64 of exitIP, which must be an IPv6 address. Default: only exitIP.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prefix_length: Option<u8>,
    /// UID of the proxy whose exit cools down, for proxies whose exit IP is unknown.
    #[serde(default, rename = "proxyUID", skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 64))]
    pub proxy_uid: Option<String>,
    /// The site, as a host name or URL. The cooldown holds for its registrable domain, which status.target shows:
    /// `example.co.uk` for `www.shop.example.co.uk`. Default: all sites.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 2048))]
    pub target: Option<String>,
    /// When the exit can be leased for the site again.
    pub until: Time,
}

impl ProxyCooldownSpec {
    /// A cooldown for all sites that ends at this time. It also needs `exit_ip` or `proxy_uid`.
    pub fn new(until: Time) -> Self {
        Self {
            exit_ip: None,
            prefix_length: None,
            proxy_uid: None,
            target: None,
            until,
        }
    }
}

/// Why the exit cools down, and for whom. Set by the server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ProxyCooldownStatus {
    /// Why the exit cools down.
    #[serde(default)]
    pub reason: CooldownReason,
    /// Whether it was reported for everybody who leases the proxies of this object's namespace. Otherwise the exit cools down
    /// for these proxies and also for the leases of this namespace.
    #[serde(default)]
    pub shared: bool,
    /// How many bans (or rate limits) of this exit by this site were reported in a row. Each one doubles the
    /// time that the exit cools down, and each reported success after the cooldown undoes one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub level: Option<i32>,
    /// Namespace of the lease whose holder reported it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reporter_namespace: Option<String>,
    /// Registrable domain of `spec.target`, for which the exit cools down.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    /// Set if a lease of this object's namespace has reported a ban. Such a ban can make a pool replace a member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner_ban: Option<OwnerBan>,
    /// Set if the cooldown is shared and a lease of another namespace has reported a ban. Such a ban can make a pool replace
    /// a member only if the namespace is in the pool's `replaceBanned.trustedNamespaces`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant_ban: Option<TenantBan>,
    /// Name of the proxy that `spec.proxyUID` refers to, if it is in this object's namespace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proxy_name: Option<String>,
}

impl ProxyCooldownSpec {
    /// The addresses that the cooldown covers: an exit IP, or a /64 as [`prefix_of`] writes it. `None` if it names a proxy.
    pub fn exit(&self) -> Option<String> {
        let exit_ip = self.canonical_exit_ip()?;
        let prefix = self.prefix_length.and_then(|_| prefix_of(&exit_ip));
        Some(prefix.unwrap_or(exit_ip))
    }

    /// The registrable domain of the target; `None` for all sites. An invalid target is returned as it is.
    pub fn domain(&self) -> Option<String> {
        let text = self.target.as_ref()?;
        Some(target::registrable(text).unwrap_or_else(|_| text.clone()))
    }

    /// The exit IP in the canonical notation that the status of a Proxy uses. An invalid one is returned as it is.
    pub fn canonical_exit_ip(&self) -> Option<String> {
        let text = self.exit_ip.as_ref()?;
        let ip = text.parse::<IpAddr>();
        Some(ip.map_or_else(|_| text.clone(), |ip| ip.to_string()))
    }
}

/// Why an exit cools down.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Deserialize, Serialize, JsonSchema)]
pub enum CooldownReason {
    /// A user created the cooldown.
    #[default]
    Requested,
    /// The site answered that there were too many requests.
    RateLimited,
    /// The site refused the exit.
    Banned,
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;

    use super::*;

    #[test]
    fn only_ipv6_addresses_have_a_prefix() {
        let prefix = prefix_of("2001:DB8:0:1:ffff:2:3:4");
        assert_eq!(prefix.as_deref(), Some("2001:db8:0:1::/64"));
        for other in ["203.0.113.7", "::ffff:203.0.113.7", "2001:db8::/64", "uid"] {
            assert_eq!(prefix_of(other), None, "{other}");
        }
    }

    #[test]
    fn a_cooldown_covers_other_addresses_only_with_a_prefix_length() {
        let mut spec = ProxyCooldownSpec::new(Time(Timestamp::UNIX_EPOCH));
        spec.exit_ip = Some("2001:db8:0:0::7".into());
        // The addresses are the cooldown's own, another one in the same /64, and one in another /64.
        let covered = |spec: &ProxyCooldownSpec| {
            ["2001:db8::7", "2001:db8::8", "2001:db8:0:1::7"]
                .map(|address| exits_covering(address).any(|exit| Some(exit) == spec.exit()))
        };
        assert_eq!(covered(&spec), [true, false, false]);
        spec.prefix_length = Some(PREFIX_LENGTH);
        assert_eq!(covered(&spec), [true, true, false]);
    }
}
