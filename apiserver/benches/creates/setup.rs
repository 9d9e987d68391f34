//! Creates objects for the measurements: pods with their role, a CRD to compare with, and a pool of proxies.
//!
//! The proxies are External, and have a password and the status that the operator writes after successful probes. Nothing
//! connects to them.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result};
use bench_support::pods;
use crawl_api::lease::ProxyLease;
use crawl_api::names::ANNOTATION_ALLOWED_HOSTS;
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::Proxy;
use devcluster::{Cluster, wait_for};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use http::HeaderMap;
use k8s_openapi::api::core::v1::{Namespace, Secret, ServiceAccount};
use k8s_openapi::api::rbac::v1::{ClusterRole, ClusterRoleBinding};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::api::{Patch, PatchParams, PostParams};
use kube::{Api, Client, CustomResourceExt as _, Resource, ResourceExt as _};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

/// Namespace of everything that is measured.
pub(crate) const NAMESPACE: &str = "bench";
/// The ServiceAccount all clients use.
const ACCOUNT: &str = "crawler";
/// The number of pods. Only the run with many users uses more than the first.
const PODS: usize = 1000;
/// The name of the clients' role.
const CRAWLERS: &str = "bench:crawlers";
/// Pool that leases are taken from.
pub(crate) const POOL: &str = "eu";
/// Group of the CRD to compare with.
pub(crate) const CRD_GROUP: &str = "crd.bench.example.com";

/// The Secret with the password of the proxies.
const PASSWORD: &str = "vendor";
const TIMEOUT: Duration = Duration::from_mins(1);
/// The number of proxies that are created at the same time.
const WRITERS: usize = 16;

/// Creates the namespace and the ServiceAccount of the clients, and lets them create, read and delete objects in these
/// API groups.
pub(crate) async fn create_caller(client: &Client, groups: &[&str]) -> Result<()> {
    let namespaces = Api::<Namespace>::all(client.clone());
    apply(
        &namespaces,
        NAMESPACE,
        json!({ "apiVersion": "v1", "kind": "Namespace" }),
    )
    .await?;
    let accounts = Api::<ServiceAccount>::namespaced(client.clone(), NAMESPACE);
    apply(
        &accounts,
        ACCOUNT,
        json!({ "apiVersion": "v1", "kind": "ServiceAccount" }),
    )
    .await?;
    let role = json!({
        "apiVersion": "rbac.authorization.k8s.io/v1",
        "kind": "ClusterRole",
        "rules": [{ "apiGroups": groups, "resources": ["*"], "verbs": ["create", "get", "list", "delete"] }],
    });
    apply(&Api::<ClusterRole>::all(client.clone()), CRAWLERS, role).await?;
    let binding = json!({
        "apiVersion": "rbac.authorization.k8s.io/v1",
        "kind": "ClusterRoleBinding",
        "roleRef": { "apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": CRAWLERS },
        "subjects": [{ "kind": "ServiceAccount", "namespace": NAMESPACE, "name": ACCOUNT }],
    });
    apply(
        &Api::<ClusterRoleBinding>::all(client.clone()),
        CRAWLERS,
        binding,
    )
    .await
}

/// Installs the project's CRDs, and one for comparison that has the schema of a lease in another group.
pub(crate) async fn install_definitions(client: &Client) -> Result<()> {
    let mut comparison_crd = ProxyLease::crd();
    CRD_GROUP.clone_into(&mut comparison_crd.spec.group);
    comparison_crd.metadata.name =
        Some(format!("{}.{CRD_GROUP}", comparison_crd.spec.names.plural));
    // Short names and categories would conflict with those of the lease API.
    comparison_crd.spec.names.short_names = None;
    comparison_crd.spec.names.categories = None;
    let definitions = Api::<CustomResourceDefinition>::all(client.clone());
    let mut all = crawl_api::crds::crds();
    all.push(comparison_crd);
    for definition in &all {
        let name = definition.name_any();
        apply(&definitions, &name, serde_json::to_value(definition)?).await?;
        wait_for(&format!("CRD {name} to be served"), TIMEOUT, async || {
            let found = definitions
                .get(&name)
                .await
                .map_err(api_error("read a CRD"))?;
            let conditions = found
                .status
                .and_then(|status| status.conditions)
                .unwrap_or_default();
            Ok(conditions.iter().any(is_established).then_some(()))
        })
        .await?;
    }
    Ok(())
}

fn is_established(
    condition: &k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinitionCondition,
) -> bool {
    condition.type_ == "Established" && condition.status == "True"
}

/// Creates a pool and its members, ready to be leased.
pub(crate) async fn create_fleet(client: &Client, proxies: usize, max_leases: u16) -> Result<()> {
    let pools = Api::<ProxyPool>::namespaced(client.clone(), NAMESPACE);
    let spec = |host: &str| {
        json!({
            "mode": "External",
            "endpoint": { "scheme": "http", "host": host, "port": 9 },
            "auth": { "secretRef": { "name": PASSWORD } },
            "maxLeases": max_leases,
            // proxy-operator sends no probes during the benchmark.
            "healthCheck": {
                "probeUrl": "http://127.0.0.1:9/",
                "intervalSeconds": 86_400,
                "failureThreshold": 100,
            },
        })
    };
    let pool = json!({
        "apiVersion": "crawl.example.com/v1alpha1",
        "kind": "ProxyPool",
        "metadata": { "name": POOL },
        "spec": {
            "replicas": proxies,
            "template": { "spec": spec("127.0.0.1") },
            "maxLeasesPerTarget": max_leases,
        },
    });
    let pool: ProxyPool = pools
        .create(&PostParams::default(), &serde_json::from_value(pool)?)
        .await
        .context("cannot create the pool")?;
    let owner = pool
        .controller_owner_ref(&())
        .context("the pool has no uid")?;
    let password = create_password(client).await?;
    let api = Api::<Proxy>::namespaced(client.clone(), NAMESPACE);
    stream::iter(0..proxies)
        .map(|number| {
            let object = json!({
                "apiVersion": "crawl.example.com/v1alpha1",
                "kind": "Proxy",
                "metadata": {
                    "name": format!("{POOL}-{number:05}"),
                    "labels": { "crawl.example.com/pool": POOL, "geo": "eu" },
                    "ownerReferences": [&owner],
                },
                "spec": spec("127.0.0.1"),
            });
            create_proxy(api.clone(), object, number, &password)
        })
        .buffer_unordered(WRITERS)
        .try_collect()
        .await
}

/// Creates a proxy, and writes the status of a healthy one. `number` decides its exit IP.
async fn create_proxy(
    api: Api<Proxy>,
    object: Value,
    number: usize,
    password: &Value,
) -> Result<()> {
    let created = api
        .create(&PostParams::default(), &serde_json::from_value(object)?)
        .await
        .context("cannot create a Proxy")?;
    let name = created.name_any();
    let mut object = serde_json::to_value(&created)?;
    let generation = created.metadata.generation;
    let condition = |kind: &str, reason: &str| {
        json!({
            "type": kind, "status": "True", "reason": reason, "message": "",
            "observedGeneration": generation, "lastTransitionTime": "2026-01-01T00:00:00Z",
        })
    };
    // Each proxy has its own exit IP. The ranges for documentation are too small for that, so it is a private one.
    let exit = format!(
        "10.{}.{}.{}",
        number >> 16 & 255,
        number >> 8 & 255,
        number & 255
    );
    let status = json!({
        "phase": "Ready",
        "endpoint": created.spec.endpoint,
        "credentialsSecret": password,
        "exitIP": exit,
        "latencyMilliseconds": 40,
        "observedGeneration": generation,
        "conditions": [
            condition("Provisioned", "ExternalEndpoint"),
            condition("Healthy", "ProbeSucceeded"),
            condition("Ready", "Ready"),
        ],
    });
    let fields = object.as_object_mut().context("a Proxy is an object")?;
    fields.insert("status".to_owned(), status);
    api.replace_status(
        &name,
        &PostParams::default(),
        &serde_json::from_value(object)?,
    )
    .await
    .with_context(|| format!("cannot write the status of {name}"))?;
    Ok(())
}

/// Creates the pods of the clients. Returns the headers with which kube-apiserver would forward the requests of each.
pub(crate) async fn create_pods(client: &Client) -> Result<Vec<HeaderMap>> {
    let account = Api::<ServiceAccount>::namespaced(client.clone(), NAMESPACE)
        .get(ACCOUNT)
        .await
        .context("cannot read the ServiceAccount")?;
    pods::create(client, &account, PODS).await
}

/// Creates the Secret with the password of all proxies. Returns what their status says about it.
async fn create_password(client: &Client) -> Result<Value> {
    let secret = json!({
        "metadata": { "name": PASSWORD, "annotations": { ANNOTATION_ALLOWED_HOSTS: "127.0.0.1" } },
        "stringData": { "username": "customer", "password": "made-up-password-of-32-letters-x" },
    });
    let created = Api::<Secret>::namespaced(client.clone(), NAMESPACE)
        .create(&PostParams::default(), &serde_json::from_value(secret)?)
        .await
        .context("cannot create the password of the proxies")?;
    Ok(json!({ "name": PASSWORD, "resourceVersion": created.resource_version() }))
}

/// Waits until lease-apiserver shows that every proxy of the pool accepts leases.
pub(crate) async fn wait_for_endpoints(cluster: &Cluster, proxies: usize) -> Result<()> {
    let api = Api::<crawl_api::proxy_endpoint::ProxyEndpoint>::namespaced(
        cluster.client().await?,
        NAMESPACE,
    );
    // The number of proxies that accept leases, and of those that do not. A timeout shows both.
    let mut counts = BTreeMap::new();
    let waited = wait_for("lease-apiserver to know the fleet", TIMEOUT, async || {
        cluster.check_running()?;
        let listed = api
            .list(&kube::api::ListParams::default())
            .await
            .map_err(api_error("list proxyendpoints"))?;
        counts.clear();
        for endpoint in listed {
            let accepting = endpoint.status.is_some_and(|status| status.accepting);
            *counts.entry(accepting).or_insert(0_usize) += 1;
        }
        Ok((counts.get(&true) == Some(&proxies)).then_some(()))
    });
    waited
        .await
        .with_context(|| format!("of {proxies}: {counts:?}"))
}

fn api_error(action: &'static str) -> impl FnOnce(kube::Error) -> devcluster::Error {
    move |source| devcluster::Error::Api {
        action: action.to_owned(),
        source: Box::new(source),
    }
}

/// Writes `object` under `name` with server-side apply.
async fn apply<K>(api: &Api<K>, name: &str, mut object: Value) -> Result<()>
where
    K: Resource + Clone + DeserializeOwned + Serialize + std::fmt::Debug,
{
    let fields = object.as_object_mut().context("not an object")?;
    fields.insert("metadata".to_owned(), json!({ "name": name }));
    api.patch(
        name,
        &PatchParams::apply("bench").force(),
        &Patch::Apply(object),
    )
    .await
    .with_context(|| format!("cannot apply {name}"))
    .map(drop)
}
