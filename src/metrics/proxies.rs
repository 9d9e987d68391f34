//! Metrics for the number of Proxies by pool and phase, and for conditions. Each scrape reads them
//! from the watch caches.

use std::collections::BTreeMap;

use crawl_api::conditions;
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::{Phase, Proxy};
use kube::ResourceExt;
use kube::runtime::reflector::Store;
use parking_lot::Mutex;
use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;
use prometheus::{IntGaugeVec, Opts, Registry};

/// A gauge that has only the series that `fill` sets at each scrape.
struct Snapshot<F> {
    gauge: IntGaugeVec,
    /// Sets the series. The lock allows one scrape at a time, because each one resets the gauge.
    fill: Mutex<F>,
}

impl<F: Fn(&IntGaugeVec) + Send> Collector for Snapshot<F> {
    fn desc(&self) -> Vec<&Desc> {
        self.gauge.desc()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let fill = self.fill.lock();
        self.gauge.reset();
        fill(&self.gauge);
        self.gauge.collect()
    }
}

pub fn register_proxy_count(
    registry: &Registry,
    store: Store<Proxy>,
) -> Result<(), prometheus::Error> {
    let options = Opts::new(
        "proxy_operator_proxies",
        "Proxy objects by pool and phase. The pool of a single Proxy is empty.",
    );
    let gauge = IntGaugeVec::new(options, &["namespace", "pool", "phase"])?;
    let fill = Mutex::new(move |gauge: &IntGaugeVec| {
        let mut pools = BTreeMap::<(String, String), BTreeMap<Phase, i64>>::new();
        for proxy in store.state() {
            let counts = pools
                .entry(pool_labels(&proxy))
                .or_insert_with(|| Phase::ALL.map(|phase| (phase, 0)).into());
            *counts.entry(proxy.phase()).or_default() += 1;
        }
        for ((namespace, pool), counts) in &pools {
            for (phase, count) in counts {
                let labels = [namespace, pool, phase.as_str()];
                gauge.with_label_values(&labels).set(*count);
            }
        }
    });
    registry.register(Box::new(Snapshot { gauge, fill }))
}

/// The conditions of proxies that have an alert.
const WARNING_CONDITIONS: [&str; 2] = [conditions::OPEN, conditions::LOGINS_OUTDATED];

pub(crate) fn register_proxy_warnings(
    registry: &Registry,
    store: Store<Proxy>,
) -> Result<(), prometheus::Error> {
    let options = Opts::new(
        "proxy_operator_pool_proxies_with_condition",
        "Proxies of a pool that have the condition Open or LoginsOutdated.",
    );
    let gauge = IntGaugeVec::new(options, &["namespace", "pool", "condition"])?;
    let fill = Mutex::new(move |gauge: &IntGaugeVec| {
        for proxy in store.state() {
            let (namespace, pool) = pool_labels(&proxy);
            for condition in WARNING_CONDITIONS {
                let count = gauge.with_label_values(&[&namespace, &pool, condition]);
                // The series exists even if no proxy has the condition.
                if proxy.condition(condition).is_some() {
                    count.inc();
                }
            }
        }
    });
    registry.register(Box::new(Snapshot { gauge, fill }))
}

pub(crate) fn register_pool_conditions(
    registry: &Registry,
    store: Store<ProxyPool>,
) -> Result<(), prometheus::Error> {
    let options = Opts::new(
        "proxy_operator_pool_condition",
        "The conditions of a pool: 1 for True, 0 for False.",
    );
    let gauge = IntGaugeVec::new(options, &["namespace", "pool", "condition", "reason"])?;
    let fill = Mutex::new(move |gauge: &IntGaugeVec| {
        for pool in store.state() {
            let namespace = pool.namespace().unwrap_or_default();
            let name = pool.name_any();
            for condition in pool.status.iter().flat_map(|status| &status.conditions) {
                let labels = [&namespace, &name, &condition.type_, &condition.reason];
                let is_true = condition.status == "True";
                gauge.with_label_values(&labels).set(is_true.into());
            }
        }
    });
    registry.register(Box::new(Snapshot { gauge, fill }))
}

/// The labels `namespace` and `pool`.
pub(super) fn pool_labels(proxy: &Proxy) -> (String, String) {
    let pool = proxy.pool().map(|pool| pool.name.clone());
    (
        proxy.namespace().unwrap_or_default(),
        pool.unwrap_or_default(),
    )
}

#[cfg(test)]
mod tests {
    use crawl_api::proxy::ProxySpec;
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
    use kube::Resource;
    use kube::runtime::{reflector, watcher};

    use super::*;

    #[test]
    fn each_scrape_counts_the_proxies_by_pool_and_phase() {
        let (reader, mut writer) = reflector::store();
        let registry = Registry::new();
        register_proxy_count(&registry, reader).unwrap();
        let scrape = || {
            prometheus::TextEncoder::new()
                .encode_to_string(&registry.gather())
                .unwrap()
        };
        let mut single = Proxy::new("p", ProxySpec::managed("local"));
        single.metadata.namespace = Some("a".into());
        single.status.get_or_insert_default().phase = Phase::Ready;
        let mut member = single.clone();
        member.metadata.name = Some("eu-1".into());
        member.metadata.owner_references = Some(vec![OwnerReference {
            api_version: ProxyPool::api_version(&()).into(),
            kind: ProxyPool::kind(&()).into(),
            name: "eu".into(),
            controller: Some(true),
            ..OwnerReference::default()
        }]);
        for proxy in [&single, &member] {
            writer.apply_watcher_event(&watcher::Event::Apply(proxy.clone()));
        }
        let text = scrape();
        for line in [
            r#"proxy_operator_proxies{namespace="a",phase="Ready",pool=""} 1"#,
            r#"proxy_operator_proxies{namespace="a",phase="Ready",pool="eu"} 1"#,
            r#"proxy_operator_proxies{namespace="a",phase="Draining",pool="eu"} 0"#,
        ] {
            assert!(text.lines().any(|each| each == line), "{line} in {text}");
        }

        writer.apply_watcher_event(&watcher::Event::Delete(member));
        assert!(!scrape().contains("eu"));
    }

    #[test]
    fn a_condition_of_a_pool_has_only_the_series_of_its_present_reason() {
        let (reader, mut writer) = reflector::store();
        let registry = Registry::new();
        register_pool_conditions(&registry, reader).unwrap();
        for (status, reason, value) in [("False", "ListTooLong", 0), ("True", "ListRead", 1)] {
            let pool = serde_json::json!({
                "metadata": {"namespace": "a", "name": "eu"},
                "spec": {"template": {"spec": {}}},
                "status": {"conditions": [{
                    "type": "ListValid", "status": status, "reason": reason, "message": "",
                    "lastTransitionTime": "2030-01-01T00:00:00Z",
                }]},
            });
            let pool = serde_json::from_value(pool).unwrap();
            writer.apply_watcher_event(&watcher::Event::Apply(pool));
            let text = prometheus::TextEncoder::new()
                .encode_to_string(&registry.gather())
                .unwrap();
            let series: Vec<_> = text.lines().filter(|line| !line.starts_with('#')).collect();
            let labels =
                format!(r#"condition="ListValid",namespace="a",pool="eu",reason="{reason}""#);
            assert_eq!(
                series,
                [format!("proxy_operator_pool_condition{{{labels}}} {value}")]
            );
        }
    }
}
