//! Creates and deletes the leases and `ProxySite` objects of the benchmark `fleet`. The requests go to
//! lease-apiserver directly, with the headers that kube-apiserver would send.

use anyhow::{Context as _, Result};
use bench_support::connect::{Server, send};
use crawl_api::lease::{LEASE_GROUP, LEASE_VERSION};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use http::{Method, Request, StatusCode};
use http_body_util::Full;
use serde_json::{Value, json};

use crate::environment::Environment;
use crate::pool::POOL;
use crate::prepare::NAMESPACE;

/// The number of concurrent requests.
const CLIENTS: usize = 32;
/// The placeholder in a name or a body that is replaced with the number of each object.
const NUMBER: &str = "$NUMBER";

/// A batch of `count` objects that differ only in their number. `name` and `body` are templates with [`NUMBER`].
pub(crate) struct Objects {
    resource: &'static str,
    name: String,
    body: String,
    count: usize,
}

impl Objects {
    pub(crate) fn leases_of_one_site(count: usize) -> Self {
        let spec =
            json!({"poolRef": {"name": POOL}, "target": "shop.example.com", "ttlSeconds": 3600});
        Self::new(
            "proxyleases",
            "ProxyLease",
            format!("shop-{NUMBER}"),
            &spec,
            count,
        )
    }

    pub(crate) fn sites(count: usize) -> Self {
        let spec = json!({"maxRequestsPerSecond": 20});
        Self::new("proxysites", "ProxySite", site(), &spec, count)
    }

    /// One lease for each of [`Objects::sites`].
    pub(crate) fn leases_of_sites(count: usize) -> Self {
        let spec = json!({"poolRef": {"name": POOL}, "target": site(), "ttlSeconds": 3600, "keepsPace": true});
        Self::new(
            "proxyleases",
            "ProxyLease",
            format!("site-{NUMBER}"),
            &spec,
            count,
        )
    }

    fn new(resource: &'static str, kind: &str, name: String, spec: &Value, count: usize) -> Self {
        let body = json!({
            "apiVersion": format!("{LEASE_GROUP}/{LEASE_VERSION}"),
            "kind": kind,
            "metadata": {"name": name},
            "spec": spec,
        });
        Self {
            resource,
            name,
            body: body.to_string(),
            count,
        }
    }

    pub(crate) async fn create(&self, env: &Environment) -> Result<()> {
        let sent = self.send_all(env, Method::POST, "", &self.body).await;
        sent.with_context(|| format!("cannot create {}", self.resource))
    }

    pub(crate) async fn delete(&self, env: &Environment) -> Result<()> {
        let path = format!("/{}", self.name);
        let sent = self.send_all(env, Method::DELETE, &path, "").await;
        sent.with_context(|| format!("cannot delete {}", self.resource))
    }

    /// Sends one request for each object. `path` is appended to the URL of the collection.
    async fn send_all(
        &self,
        env: &Environment,
        method: Method,
        path: &str,
        body: &str,
    ) -> Result<()> {
        let port = env.lease_port;
        let resource = self.resource;
        let ca = env.cluster.client_ca().pem();
        let server = Server::new(port, ca, Some(env.cluster.front_proxy_client()))?;
        let sender = server.connect().await?;
        let url = format!(
            "https://localhost:{port}/apis/{LEASE_GROUP}/{LEASE_VERSION}/namespaces/{NAMESPACE}/{resource}{path}"
        );
        let send_one = async |number: usize| {
            let number = number.to_string();
            let request = Request::builder()
                .method(&method)
                .uri(url.replace(NUMBER, &number))
                .header("content-type", "application/json")
                .header("x-remote-user", "bench:crawler")
                .header("x-remote-group", "system:masters")
                .body(Full::from(body.replace(NUMBER, &number)))?;
            let good = [StatusCode::OK, StatusCode::CREATED, StatusCode::ACCEPTED];
            send(&mut sender.clone(), request, &good).await.map(drop)
        };
        stream::iter(0..self.count)
            .map(send_one)
            .buffer_unordered(CLIENTS)
            .try_collect()
            .await
    }
}

fn site() -> String {
    format!("site-{NUMBER}.example")
}
