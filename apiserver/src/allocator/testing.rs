//! Proxies and pools for tests.

use std::collections::BTreeMap;
use std::sync::Arc;

use crawl_api::endpoint::{Endpoint, Scheme};
use crawl_api::proxy::ExitMode;

use super::disposition::LeaseDisposition;
use super::pool_info::PoolKey;
use super::proxy_info::{Lifecycle, Place, ProxyInfo};

/// A healthy proxy of the pool `fleet/eu` with an exit of its own.
pub fn proxy(name: &str, max_leases: usize) -> ProxyInfo {
    ProxyInfo {
        uid: format!("uid-{name}").into(),
        namespace: "fleet".into(),
        name: name.into(),
        resource_version: 1,
        labels: BTreeMap::from([("geo".to_owned(), "eu".to_owned())]),
        pool: Some(pool()),
        place: Place::default(),
        endpoint: Some(Endpoint {
            scheme: Scheme::Http,
            host: name.to_owned(),
            port: 3128,
        }),
        auth: None,
        exit_ip: None,
        exit_mode: ExitMode::Static,
        healthy: true,
        accepting: Ok(()),
        max_leases,
        latency_bucket: 64,
        flapping: false,
        allowed_targets: Vec::new(),
        denied_targets: Vec::new(),
        probe_target: None,
        disposition: LeaseDisposition::Keep,
        lifecycle: Lifecycle::InService,
    }
}

/// The pool of [`proxy`].
pub fn pool() -> PoolKey {
    PoolKey {
        namespace: Arc::from("fleet"),
        name: Arc::from("eu"),
    }
}
