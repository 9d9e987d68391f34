//! `ProxyUsage` and `PoolUsage`: the daily sums of requests, bytes and cost.
//!
//! `ProxyUsage` shows the sums to the namespace that leases, and `PoolUsage` shows them to the owner of the pools. They are
//! two kinds so that RBAC can grant them separately.
//! They can be read, but not watched.

use std::fmt;
use std::str::FromStr;

use jiff::civil::Date;
use jiff::tz::Offset;
use jiff::{Timestamp, ToSpan};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::CustomResource;
use kube::core::Selector;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::activity::SiteActivity;
use crate::lease::{Holder, LeasePhase, ProxyLease};
use crate::target;

/// For how many days the sums are kept, including today.
pub const KEPT_DAYS: u8 = 35;

/// The name of the `PoolUsage` that has the present leases of other namespaces.
pub const NOW: &str = "now";

/// The day in UTC on which something counts.
pub fn day_of(time: Timestamp) -> Date {
    Offset::UTC.to_datetime(time).date()
}

/// The first day of a period that lasts `days` days and ends with the day of `now`.
pub fn first_day(days: u8, now: Timestamp) -> Date {
    day_of(now).saturating_sub((i32::from(days) - 1).days())
}

/// The day that a `ProxyUsage` describes.
#[derive(CustomResource, Clone, Debug, Default, Deserialize, Serialize, JsonSchema)]
#[kube(
    group = "leases.crawl.example.com",
    version = "v1alpha1",
    kind = "ProxyUsage",
    namespaced,
    status = "UsageStatus",
    doc = "What the leases of this namespace have used on one day, in all pools. It is kept for 35 days.",
    derive = "Default",
    printcolumn(
        name = "Pages",
        json_path = ".status.total.pages",
        type_ = "integer",
        description = "Responses that were no refusal"
    ),
    printcolumn(
        name = "Cost",
        json_path = ".status.total.cost",
        type_ = "string",
        description = "Estimated cost"
    )
)]
pub struct ProxyUsageSpec {
    /// The day in UTC, such as 2026-05-04. It is also the name of the object.
    pub day: String,
}

/// The day that a `PoolUsage` describes.
#[derive(CustomResource, Clone, Debug, Default, Deserialize, Serialize, JsonSchema)]
#[kube(
    group = "leases.crawl.example.com",
    version = "v1alpha1",
    kind = "PoolUsage",
    namespaced,
    status = "UsageStatus",
    doc = "What the leases of all namespaces have used on one day, in the pools of this namespace. It is kept for 35 days. The object with the name now is in no list, and has the leases that other namespaces hold there.",
    derive = "Default",
    printcolumn(
        name = "Pages",
        json_path = ".status.total.pages",
        type_ = "integer",
        description = "Responses that were no refusal"
    ),
    printcolumn(
        name = "Cost",
        json_path = ".status.total.cost",
        type_ = "string",
        description = "Estimated cost"
    )
)]
pub struct PoolUsageSpec {
    /// The day in UTC, such as 2026-05-04. It is also the name of the object.
    pub day: String,
}

/// What lease holders have reported on that day.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
pub struct UsageStatus {
    /// The sum of all rows.
    pub total: UsageTotals,
    /// One row for each leasing namespace, pool and site.
    pub rows: Vec<UsageRow>,
    /// One entry for each leasing namespace, pool and site that has or wants a lease, or has had a report in the last ten minutes.
    /// Only today's object has this field, and only if you ask for it by its name, in the path or in a field selector.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub activity: Option<Vec<SiteActivity>>,
    /// The leases of other namespaces that have a proxy of this one, or wait for one. Only the `PoolUsage` with the name `now` has
    /// this field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leases: Option<Vec<PoolLease>>,
}

/// What the owner of a pool may know of a lease in another namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct PoolLease {
    /// The namespace of the lease.
    pub namespace: String,
    /// Its name.
    pub name: String,
    /// `Bound`, or `Pending` while it waits.
    pub phase: LeasePhase,
    /// The namespace of the pool.
    pub pool_namespace: String,
    /// The pool of its proxy, or the one that it waits for.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pool: Option<String>,
    /// The labels that its proxy must have, as kubectl takes them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub selector: Option<String>,
    /// The registrable domain that it is for.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub site: Option<String>,
    /// The name of its proxy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub proxy: Option<String>,
    /// The host of that proxy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub proxy_host: Option<String>,
    /// The address that sites see, if it is known.
    #[serde(rename = "exitIP", skip_serializing_if = "Option::is_none")]
    pub exit_ip: Option<String>,
    /// Who holds it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub holder: Option<Holder>,
    /// When it got its proxy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub acquired_at: Option<Time>,
    /// When it ends unless it is renewed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires_at: Option<Time>,
}

impl From<ProxyLease> for PoolLease {
    fn from(lease: ProxyLease) -> Self {
        let namespace = lease.metadata.namespace.unwrap_or_default();
        let status = lease.status.unwrap_or_default();
        let (named_namespace, named_pool) = lease
            .spec
            .pool_ref
            .map_or((None, None), |pool| (pool.namespace, Some(pool.name)));
        Self {
            name: lease.metadata.name.unwrap_or_default(),
            phase: status.phase,
            pool_namespace: named_namespace.unwrap_or_else(|| namespace.clone()),
            pool: status.pool.filter(|name| !name.is_empty()).or(named_pool),
            selector: (lease.spec.selector)
                .and_then(|selector| Selector::try_from(selector).ok())
                .map(|selector| selector.to_string())
                .filter(|text| !text.is_empty()),
            site: lease
                .spec
                .target
                .and_then(|text| target::registrable(&text).ok()),
            proxy: status.proxy.map(|proxy| proxy.name),
            proxy_host: status.endpoint.map(|endpoint| endpoint.host),
            exit_ip: status.exit_ip,
            holder: status.holder,
            acquired_at: status.acquired_at,
            expires_at: status.expires_at,
            namespace,
        }
    }
}

/// What one namespace has used of one pool for one site.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct UsageRow {
    /// The namespace of the leases.
    pub namespace: String,
    /// The namespace of the proxies.
    pub pool_namespace: String,
    /// The name of their pool. It is missing for proxies without a pool.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<String>,
    /// The registrable domain. It is missing for the sum of all other sites, and of leases without a site.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub site: Option<String>,
    /// The sums.
    pub total: UsageTotals,
}

/// Requests by result, their bytes and their cost.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
pub struct UsageTotals {
    /// Responses that were no refusal, whatever their status code.
    #[schemars(with = "i64")]
    pub pages: u64,
    /// Requests that the site has refused, including bans and rate limits.
    #[schemars(with = "i64")]
    pub refusals: u64,
    /// Requests without a response.
    #[schemars(with = "i64")]
    pub errors: u64,
    /// Bytes sent and received.
    #[schemars(with = "i64")]
    pub bytes: u64,
    /// The bytes at the `pricePerGB` that the pool had when they were reported, as a decimal number.
    #[schemars(with = "String")]
    pub cost: Money,
}

impl UsageTotals {
    /// Adds other sums. Each count stops at `i64::MAX`, the largest integer that clients of Kubernetes can read.
    pub fn add(&mut self, other: Self) {
        for (sum, number) in [
            (&mut self.pages, other.pages),
            (&mut self.refusals, other.refusals),
            (&mut self.errors, other.errors),
            (&mut self.bytes, other.bytes),
        ] {
            *sum = sum.saturating_add(number).min(i64::MAX.unsigned_abs());
        }
        self.cost = self.cost.saturating_add(other.cost);
    }

    /// Returns a key for sorting: the cost, then the bytes, and then the number of pages and refusals.
    pub fn rank(&self) -> (Money, u64, u64) {
        (
            self.cost,
            self.bytes,
            self.pages.saturating_add(self.refusals),
        )
    }

    /// What 1,000 pages have cost, including the refusals on the way. It is `None` without pages.
    pub fn cost_per_1000_pages(&self) -> Option<Money> {
        let Money(cost) = self.cost;
        cost.saturating_mul(1000)
            .checked_div(self.pages.into())
            .map(Money)
    }
}

/// An amount of money with 15 decimal places. A price per GB has at most six, so even the cost of one byte is exact.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
#[serde(try_from = "String", into = "String")]
pub struct Money(u128);

/// A text is not an amount of money.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a decimal number such as 4.00")]
pub struct InvalidMoney(String);

impl Money {
    const PLACES: usize = 15;
    /// The stored number for an amount of 1, which is 10 to the power of `PLACES`.
    const UNIT: u128 = 1_000_000_000_000_000;
    const BYTES_PER_GB: u128 = 1_000_000_000;

    /// The cost of `bytes`, if this amount is the price of a GB.
    pub fn for_bytes(self, bytes: u64) -> Self {
        Self((self.0 / Self::BYTES_PER_GB).saturating_mul(bytes.into()))
    }

    /// Adds another amount.
    pub fn saturating_add(self, other: Self) -> Self {
        Self(self.0.saturating_add(other.0))
    }

    /// The approximate amount, for metrics and charts.
    #[expect(
        clippy::as_conversions,
        clippy::cast_precision_loss,
        reason = "the result is approximate"
    )]
    pub fn to_f64(self) -> f64 {
        self.0 as f64 / Self::UNIT as f64
    }
}

impl FromStr for Money {
    type Err = InvalidMoney;

    fn from_str(text: &str) -> Result<Self, InvalidMoney> {
        let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
        let is_valid =
            whole.starts_with(|c: char| c.is_ascii_digit()) && fraction.len() <= Self::PLACES;
        // With the fraction padded to all its places, the digits are the stored number.
        let digits = format!("{whole}{fraction:0<width$}", width = Self::PLACES);
        match digits.parse() {
            Ok(amount) if is_valid => Ok(Self(amount)),
            Ok(_) | Err(_) => Err(InvalidMoney(text.to_owned())),
        }
    }
}

impl fmt::Display for Money {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let whole = self.0 / Self::UNIT;
        let fraction = self.0 % Self::UNIT;
        let text = format!("{whole}.{fraction:0width$}", width = Self::PLACES);
        f.write_str(text.trim_end_matches('0').trim_end_matches('.'))
    }
}

impl TryFrom<String> for Money {
    type Error = InvalidMoney;

    fn try_from(text: String) -> Result<Self, InvalidMoney> {
        text.parse()
    }
}

impl From<Money> for String {
    fn from(amount: Money) -> Self {
        amount.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn costs_are_exact_from_the_smallest_price_to_the_largest() {
        // Each row has a price per GB, a number of bytes, and their cost.
        for (price, bytes, cost) in [
            ("0.000001", 1, "0.000000000000001"),
            ("4.00", 2_500_000_000, "10"),
            ("0", 7, "0"),
            ("999999999.999999", 1_000_000_000_000_000, "999999999999999"),
        ] {
            let found = price.parse::<Money>().unwrap().for_bytes(bytes);
            assert_eq!(found.to_string(), cost);
            assert_eq!(cost.parse(), Ok(found));
        }
        for text in ["", "-1", "+1", ".5", "1e3", "1.2.3", "0.0000000000000001"] {
            assert!(text.parse::<Money>().is_err(), "{text}");
        }
    }
}
