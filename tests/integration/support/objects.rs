//! Builds Proxies and pools for tests, and reads their status. `ready`, `replaced` and `deleted`
//! are checks for `wait_until`: each gets the object, or `None` if it does not exist, and returns
//! `Some` when the wait is over.

use crawl_api::names;
use crawl_api::pool::{ProxyPoolSpec, ProxyTemplate, TemplateMetadata};
use crawl_api::proxy::{Phase, Proxy, ProxySpec};
use kube::ResourceExt;
use mock_cloud::model::Labels;

/// A Proxy that is probed every second.
pub(crate) fn proxy(name: &str, mut spec: ProxySpec) -> Proxy {
    spec.health_check.interval_seconds = 1;
    spec.health_check.timeout_seconds = 1;
    Proxy::new(name, spec)
}

/// The spec of a pool with mock instances.
pub(crate) fn pool_spec(replicas: i32) -> ProxyPoolSpec {
    let template = ProxyTemplate {
        metadata: TemplateMetadata::default(),
        spec: proxy("template", ProxySpec::managed("local")).spec,
    };
    ProxyPoolSpec {
        replicas: Some(replicas),
        ..ProxyPoolSpec::of(template)
    }
}

pub(crate) fn provider_id(proxy: &Proxy) -> String {
    proxy.status.as_ref().unwrap().provider_id.clone().unwrap()
}

/// Returns the zone and the ID of its instance in mock-cloud.
pub(crate) fn zone_and_id(proxy: &Proxy) -> (String, String) {
    let provider_id = provider_id(proxy);
    let path = provider_id.strip_prefix("mock://").unwrap();
    let (zone, id) = path.split_once('/').unwrap();
    (zone.to_owned(), id.to_owned())
}

/// The label that the instances of a Proxy have.
pub(crate) fn uid_label(proxy: &Proxy) -> Labels {
    Labels::from([(names::TAG_PROXY_UID.to_owned(), proxy.uid().unwrap())])
}

/// Returns the reason of a condition, or an empty text.
pub(crate) fn reason(proxy: &Proxy, condition: &str) -> String {
    proxy
        .condition(condition)
        .map(|condition| condition.reason.clone())
        .unwrap_or_default()
}

/// Returns the Proxy when it is Ready.
pub(crate) fn ready(proxy: Option<&Proxy>) -> Option<Proxy> {
    proxy.filter(|proxy| proxy.phase() == Phase::Ready).cloned()
}

/// Returns the Proxy when it is Ready with another instance than `before`.
pub(crate) fn replaced(before: &Proxy) -> impl Fn(Option<&Proxy>) -> Option<Proxy> {
    let before = provider_id(before);
    move |proxy| ready(proxy).filter(|proxy| provider_id(proxy) != before)
}

/// Returns a value when the object no longer exists.
pub(crate) fn deleted<K>(object: Option<&K>) -> Option<()> {
    object.is_none().then_some(())
}
