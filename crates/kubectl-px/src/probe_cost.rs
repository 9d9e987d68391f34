//! Estimates what the probes of a pool cost in a day, for `pool create`, `doctor`, `top` and the
//! dashboard.

use crawl_api::conditions::HEALTHY;
use crawl_api::pool::{PRICED_HEALTHY_INTERVAL_SECONDS, ProxyPool};
use crawl_api::proxy::{HealthCheck, Proxy};
use crawl_api::usage::Money;
use kube::ResourceExt;
use runtime_kit::shell;
use serde_json::json;

use crate::finding::{Finding, Level, Remedy};
use crate::numbers::{decimal_bytes, decimal_money};
use crate::terminal::print_to_stderr;

/// The assumed size of a probe over HTTPS until the operator has measured it: a TLS handshake with
/// a usual chain of certificates.
const HTTPS_BYTES: u64 = 5000;
/// The assumed size of a probe over plain HTTP.
const HTTP_BYTES: u64 = 500;
/// The daily traffic of probes that counts as much. From this on, the doctor warns if they could be
/// rarer, and even a pool without a price gets that advice.
const MANY_BYTES: u64 = 100_000_000;
const DAY_SECONDS: u64 = 86_400;

pub(crate) fn has_price(pool: &ProxyPool) -> bool {
    pool.traffic_price().is_some()
}

/// The traffic that the probes of a pool cause.
pub(crate) struct ProbeCost<'a> {
    pool: &'a ProxyPool,
    /// The bytes of one day.
    bytes: u64,
}

impl<'a> ProbeCost<'a> {
    /// Estimates the traffic of a pool from its members among `proxies`. If it has fewer members
    /// than `size`, the missing ones count as healthy.
    pub(crate) fn new(pool: &'a ProxyPool, proxies: &[Proxy], size: usize) -> Self {
        let name = pool.name_any();
        let mut daily: Vec<_> = proxies
            .iter()
            .filter(|proxy| proxy.metadata.namespace == pool.metadata.namespace)
            .filter(|proxy| proxy.pool().is_some_and(|owner| owner.name == name))
            .map(|member| {
                let measured = member.status.as_ref().and_then(|status| status.probe_bytes);
                let healthy = member.condition(HEALTHY);
                let fails = healthy.is_some_and(|healthy| healthy.status == "False");
                daily_bytes(&member.spec.health_check, measured, fails)
            })
            .collect();
        let of_new_member = daily_bytes(&pool.member_template().spec.health_check, None, false);
        daily.resize(size.max(daily.len()), of_new_member);
        let bytes = daily.into_iter().fold(0, u64::saturating_add);
        Self { pool, bytes }
    }

    pub(crate) fn finding(&self) -> Finding {
        let remedy = self.remedy();
        let is_wasteful = remedy.is_some() && self.bytes >= MANY_BYTES;
        let level = if is_wasteful {
            Level::Warn
        } else {
            Level::Note
        };
        Finding {
            remedy,
            ..Finding::new(level, "probes", format!("the {}", self.describe()))
        }
    }

    pub(crate) fn print(&self) {
        print_to_stderr(&format!("The {}.", self.describe()));
        if let Some(remedy) = self.remedy() {
            print_to_stderr(&format!("If you pay for this traffic, {remedy}"));
        }
    }

    /// What the probes cost a day, if the pool has a price.
    pub(crate) fn per_day(&self) -> Option<Money> {
        Some(self.pool.traffic_price()?.for_bytes(self.bytes))
    }

    fn describe(&self) -> String {
        let cost = self.per_day().map(decimal_money);
        format!(
            "probes of pool {} use about {} a day{}",
            self.pool.name_any(),
            decimal_bytes(self.bytes),
            cost.map(|cost| format!(", which costs {cost}"))
                .unwrap_or_default()
        )
    }

    /// The command that makes the probes of healthy proxies rarer, if that is possible and
    /// worthwhile.
    fn remedy(&self) -> Option<Remedy> {
        let check = self.pool.member_template().spec.health_check;
        let could_be_rarer = check.healthy_interval_seconds.is_none()
            && check.interval_seconds < PRICED_HEALTHY_INTERVAL_SECONDS;
        let matters = has_price(self.pool) || self.bytes >= MANY_BYTES;
        if !could_be_rarer || !matters {
            return None;
        }
        let rarer = json!({"healthyIntervalSeconds": PRICED_HEALTHY_INTERVAL_SECONDS});
        let patch = json!({"spec": {"template": {"spec": {"healthCheck": rarer}}}});
        let name = self.pool.name_any();
        let namespace = self
            .pool
            .namespace()
            .map(|namespace| format!(" -n {namespace}"))
            .unwrap_or_default();
        Some(Remedy::run(
            "probe healthy proxies only every two hours, and after errors",
            format!(
                "kubectl patch proxypool {name}{namespace} --type merge -p {}",
                shell::word(&patch.to_string())
            ),
        ))
    }
}

/// The bytes that the probes of one proxy use in a day. `measured` is the size of its last probe. A
/// proxy that `fails` is probed at the usual interval, even if healthy ones are probed rarely.
fn daily_bytes(check: &HealthCheck, measured: Option<i64>, fails: bool) -> u64 {
    let has_tls = check
        .probe_urls()
        .iter()
        .any(|url| url.starts_with("https:"));
    let usual = if has_tls { HTTPS_BYTES } else { HTTP_BYTES };
    let bytes = measured
        .and_then(|size| size.try_into().ok())
        .unwrap_or(usual);
    let rare = check.healthy_interval_seconds.filter(|_| !fails);
    let seconds = rare.unwrap_or(check.interval_seconds).max(1);
    bytes.saturating_mul(DAY_SECONDS) / u64::from(seconds)
}

/// The doctor's findings for the pools that have a price.
pub(crate) fn check_probe_costs(pools: &[ProxyPool], proxies: &[Proxy]) -> Vec<Finding> {
    let priced = pools.iter().filter(|pool| has_price(pool));
    priced
        .map(|pool| ProbeCost::new(pool, proxies, 0).finding())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The finding for a pool of 1,000 proxies in this mode, whose traffic costs 4.00 a GB.
    fn finding(mode: &str) -> Finding {
        let template = json!({"spec": {"mode": mode}});
        let spec = json!({"pricePerGB": "4.00", "template": template});
        let pool = json!({"metadata": {"name": "vendor"}, "spec": spec});
        ProbeCost::new(&serde_json::from_value(pool).unwrap(), &[], 1000).finding()
    }

    #[test]
    fn the_doctor_warns_of_expensive_probes_until_they_are_rare() {
        // Each proxy gets 2,880 probes of 5 kB a day, or only 12 at the rare interval.
        let usual = finding("Managed");
        let text = "14.40GB a day, which costs 57.60";
        assert!(usual.message.ends_with(text), "{usual:?}");
        assert_eq!(usual.level, Level::Warn);
        assert!(usual.remedy.is_some());
        let rare = finding("External");
        assert!(rare.message.ends_with("costs 0.24"), "{rare:?}");
        assert_eq!((rare.level, rare.remedy), (Level::Note, None));
    }

    #[test]
    fn a_failing_proxy_counts_with_the_usual_interval() {
        let check = HealthCheck {
            healthy_interval_seconds: Some(3600),
            ..HealthCheck::default()
        };
        // A day has 24 probes at an interval of an hour, and 2,880 at the default of 30 seconds.
        for (fails, probes) in [(false, 24), (true, 2880)] {
            assert_eq!(daily_bytes(&check, Some(100), fails), probes * 100);
        }
    }
}
