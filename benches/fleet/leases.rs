//! Creates, renews and deletes the leases and `ProxySite` objects of the benchmark `fleet`. The requests go to
//! lease-apiserver directly, with the headers that kube-apiserver would send. The leases belong to pods.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};
use bench_support::connect::{Server, send};
use bench_support::{load, pods};
use bytes::Bytes;
use crawl_api::lease::{LEASE_GROUP, LEASE_VERSION};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use http::{HeaderMap, HeaderValue, Request, StatusCode};
use http_body_util::Full;
use k8s_openapi::api::core::v1::ServiceAccount;
use k8s_openapi::api::rbac::v1::{Role, RoleBinding};
use kube::Api;
use serde_json::{Value, json};

use crate::environment::Environment;
use crate::pool::POOL;
use crate::prepare::{self, NAMESPACE};

/// The number of concurrent requests.
const CLIENTS: usize = 32;
/// The name of the pods' ServiceAccount, and of its role.
const ACCOUNT: &str = "crawler";
/// The placeholder in a body that is replaced with the number of each object.
const NUMBER: &str = "$NUMBER";

/// A batch of `count` objects that differ only in their number.
pub(crate) struct Objects<'a> {
    resource: &'static str,
    /// A template with [`NUMBER`].
    body: String,
    count: usize,
    /// The headers of the users, who create the objects.
    creators: &'a [HeaderMap],
}

/// A batch of objects that exist.
pub(crate) struct Created {
    resource: &'static str,
    /// By the number of each object.
    names: BTreeMap<usize, String>,
}

/// Creates pods whose ServiceAccount may take leases. Returns the headers of each.
pub(crate) async fn create_pods(env: &Environment, count: usize) -> Result<Vec<HeaderMap>> {
    let metadata = json!({"name": ACCOUNT});
    let role = json!({
        "metadata": metadata,
        "rules": [{"apiGroups": [LEASE_GROUP], "resources": ["proxyleases", "proxyleases/renew"], "verbs": ["create"]}],
    });
    let binding = json!({
        "metadata": metadata,
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": ACCOUNT},
        "subjects": [{"kind": "ServiceAccount", "namespace": NAMESPACE, "name": ACCOUNT}],
    });
    let client = || env.client.clone();
    let accounts = Api::<ServiceAccount>::namespaced(client(), NAMESPACE);
    prepare::create(&Api::<Role>::namespaced(client(), NAMESPACE), role).await?;
    prepare::create(
        &Api::<RoleBinding>::namespaced(client(), NAMESPACE),
        binding,
    )
    .await?;
    prepare::create(&accounts, json!({"metadata": metadata})).await?;
    let account = accounts.get(ACCOUNT).await?;
    pods::create(&env.client, &account, count).await
}

pub(crate) fn administrator() -> HeaderMap {
    let mut headers = HeaderMap::new();
    headers.insert("x-remote-user", HeaderValue::from_static("bench:admin"));
    headers.insert("x-remote-group", HeaderValue::from_static("system:masters"));
    headers
}

impl<'a> Objects<'a> {
    pub(crate) fn leases_of_one_site(count: usize, pods: &'a [HeaderMap]) -> Self {
        let spec =
            json!({"poolRef": {"name": POOL}, "target": "shop.example.com", "ttlSeconds": 3600});
        Self::leases(&spec, count, pods)
    }

    pub(crate) fn sites(count: usize, creators: &'a [HeaderMap]) -> Self {
        let spec = json!({"maxRequestsPerSecond": 20});
        Self {
            resource: "proxysites",
            body: body("ProxySite", &json!({"name": site()}), &spec),
            count,
            creators,
        }
    }

    /// One lease for each of [`Objects::sites`].
    pub(crate) fn leases_of_sites(count: usize, pods: &'a [HeaderMap]) -> Self {
        let spec = json!({"poolRef": {"name": POOL}, "target": site(), "ttlSeconds": 3600, "keepsPace": true});
        Self::leases(&spec, count, pods)
    }

    fn leases(spec: &Value, count: usize, pods: &'a [HeaderMap]) -> Self {
        Self {
            resource: "proxyleases",
            body: body("ProxyLease", &json!({"generateName": "crawler-"}), spec),
            count,
            creators: pods,
        }
    }

    pub(crate) async fn create(&self, env: &Environment) -> Result<Created> {
        let sender = server(env)?.connect().await?;
        let url = url(env, self.resource);
        let create = async |(number, creator): (usize, &HeaderMap)| {
            let body = self.body.replace(NUMBER, &number.to_string());
            let request = post(&url, body, creator)?;
            let answer = send(&mut sender.clone(), request, &[StatusCode::CREATED]).await?;
            anyhow::Ok((number, load::name_in(&answer)?))
        };
        let names = stream::iter((0..self.count).zip(spread(self.creators, self.count)))
            .map(create)
            .buffer_unordered(CLIENTS)
            .try_collect()
            .await
            .with_context(|| format!("cannot create {}", self.resource))?;
        Ok(Created {
            resource: self.resource,
            names,
        })
    }
}

impl Created {
    /// Renews each lease in the name of its holder. `pods` are those that have created them.
    pub(crate) async fn renew(&self, env: &Environment, pods: &[HeaderMap]) -> Result<()> {
        let sender = server(env)?.connect().await?;
        let url = url(env, self.resource);
        let renew = async |(name, pod): (&String, &HeaderMap)| {
            let request = post(&format!("{url}/{name}/renew"), "{}".to_owned(), pod)?;
            let good = [StatusCode::OK, StatusCode::CREATED];
            send(&mut sender.clone(), request, &good).await.map(drop)
        };
        stream::iter(self.names.values().zip(spread(pods, self.names.len())))
            .map(renew)
            .buffer_unordered(CLIENTS)
            .try_collect()
            .await
            .context("cannot renew the leases")
    }

    pub(crate) async fn delete(&self, env: &Environment) -> Result<()> {
        let sender = server(env)?.connect().await?;
        let url = url(env, self.resource);
        let delete = async |name: &String| {
            let mut request = Request::delete(format!("{url}/{name}")).body(Full::default())?;
            *request.headers_mut() = administrator();
            let good = [StatusCode::OK, StatusCode::ACCEPTED];
            send(&mut sender.clone(), request, &good).await.map(drop)
        };
        stream::iter(self.names.values())
            .map(delete)
            .buffer_unordered(CLIENTS)
            .try_collect()
            .await
            .with_context(|| format!("cannot delete {}", self.resource))
    }
}

/// Returns the user of each of `count` requests. Those of one user follow each other, like those of a crawler that starts.
fn spread(users: &[HeaderMap], count: usize) -> impl Iterator<Item = &HeaderMap> {
    (0..count).filter_map(move |number| users.get(number * users.len() / count))
}

fn post(url: &str, body: String, user: &HeaderMap) -> Result<Request<Full<Bytes>>> {
    let mut request = Request::post(url)
        .header("content-type", "application/json")
        .body(Full::from(body))?;
    request.headers_mut().extend(user.clone());
    Ok(request)
}

fn body(kind: &str, metadata: &Value, spec: &Value) -> String {
    let api_version = format!("{LEASE_GROUP}/{LEASE_VERSION}");
    json!({"apiVersion": api_version, "kind": kind, "metadata": metadata, "spec": spec}).to_string()
}

fn server(env: &Environment) -> Result<Server> {
    let ca = env.cluster.client_ca().pem();
    Server::new(env.lease_port, ca, Some(env.cluster.front_proxy_client()))
}

fn url(env: &Environment, resource: &str) -> String {
    let port = env.lease_port;
    format!(
        "https://localhost:{port}/apis/{LEASE_GROUP}/{LEASE_VERSION}/namespaces/{NAMESPACE}/{resource}"
    )
}

fn site() -> String {
    format!("site-{NUMBER}.example")
}
