//! The number of Proxies by pool and phase, counted in the watch cache at each scrape.

use std::collections::BTreeMap;

use crawl_api::proxy::{Phase, Proxy};
use kube::ResourceExt;
use kube::runtime::reflector::Store;
use parking_lot::Mutex;
use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;
use prometheus::{IntGaugeVec, Opts, Registry};

/// `proxy_operator_proxies{namespace, pool, phase}`.
struct ProxyCount {
    store: Store<Proxy>,
    gauge: IntGaugeVec,
    /// There is one scrape at a time, because each one resets the gauge.
    scrape: Mutex<()>,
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
    registry.register(Box::new(ProxyCount {
        store,
        gauge,
        scrape: Mutex::default(),
    }))
}

/// The labels `namespace` and `pool`.
pub(super) fn pool_labels(proxy: &Proxy) -> (String, String) {
    let pool = proxy.pool().map(|pool| pool.name.clone());
    (
        proxy.namespace().unwrap_or_default(),
        pool.unwrap_or_default(),
    )
}

impl Collector for ProxyCount {
    fn desc(&self) -> Vec<&Desc> {
        self.gauge.desc()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let mut pools = BTreeMap::<(String, String), BTreeMap<Phase, i64>>::new();
        for proxy in self.store.state() {
            let counts = pools
                .entry(pool_labels(&proxy))
                .or_insert_with(|| Phase::ALL.map(|phase| (phase, 0)).into());
            *counts.entry(proxy.phase()).or_default() += 1;
        }
        let _scrape = self.scrape.lock();
        self.gauge.reset();
        for ((namespace, pool), counts) in &pools {
            for (phase, count) in counts {
                let labels = [namespace, pool, phase.as_str()];
                self.gauge.with_label_values(&labels).set(*count);
            }
        }
        self.gauge.collect()
    }
}

#[cfg(test)]
mod tests {
    use crawl_api::pool::ProxyPool;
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
}
