//! Creates leases at lease-apiserver directly, with the headers that kube-apiserver would send.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bench_support::connect::Server;
use bench_support::load::{self, Connections, Load, NAME, Target};
use crawl_api::lease::{LEASE_GROUP, LEASE_VERSION};
use http::{HeaderMap, HeaderValue};
use serde_json::json;

use crate::environment::Environment;
use crate::prepare::NAMESPACE;

pub(crate) const POOL: &str = "eu";
const CLIENTS: usize = 32;
const TIMEOUT: Duration = Duration::from_mins(20);

pub(crate) struct Leases {
    target: Target,
    names: Vec<String>,
}

pub(crate) async fn create(env: &Environment, count: usize) -> Result<Leases> {
    let front_proxy = env.cluster.front_proxy_client();
    let ca = env.cluster.client_ca().pem();
    let mut headers = HeaderMap::new();
    headers.insert("x-remote-user", HeaderValue::from_static("bench:crawler"));
    headers.insert("x-remote-group", HeaderValue::from_static("system:masters"));
    let body = json!({
        "apiVersion": format!("{LEASE_GROUP}/{LEASE_VERSION}"),
        "kind": "ProxyLease",
        "metadata": { "name": NAME },
        "spec": { "poolRef": { "name": POOL }, "target": "shop.example.com", "ttlSeconds": 3600 },
    });
    let target = Target {
        server: Server::new(env.lease_port, ca, Some(front_proxy))?,
        connections: Connections::Shared(1),
        path: format!("/apis/{LEASE_GROUP}/{LEASE_VERSION}/namespaces/{NAMESPACE}/proxyleases"),
        headers,
        identities: Vec::new(),
        body: body.to_string(),
    };
    let load = Load {
        clients: CLIENTS,
        warm_up: Duration::ZERO,
        measured: TIMEOUT,
        limit: count,
        prefix: "l".to_owned(),
    };
    let outcome = load::run(&target, &load, &env.clock).await?;
    outcome.sample.context("cannot create leases")?;
    ensure!(
        outcome.names.len() == count,
        "only {} of {count} leases were created in time",
        outcome.names.len()
    );
    Ok(Leases {
        target,
        names: outcome.names,
    })
}

impl Leases {
    pub(crate) async fn delete(self) -> Result<()> {
        load::clean(&self.target, self.names).await
    }
}
