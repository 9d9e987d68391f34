//! Creates the pool of the benchmark `fleet`. Its members are either machines that the operator creates at
//! mock-cloud, or external proxies from a vendor's list.

use std::fmt::Write as _;

use anyhow::{Context as _, Result};
use crawl_api::names::{LABEL_CLOUD_INIT, LABEL_PROXY_LIST};
use crawl_api::pool::{ProxyPool, ProxyPoolStatus};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::api::rbac::v1::RoleBinding;
use kube::Api;
use mock_cloud::Settings;
use mock_cloud::model::{CreateInstance, Labels, ListInstances, ProxyAuth};
use serde_json::{Value, json};

use crate::environment::Environment;
use crate::flags::{Plan, Pool};
use crate::prepare::{self, NAMESPACE, OPERATOR};

pub(crate) const POOL: &str = "eu";
/// Number of concurrent calls of mock-cloud.
pub(crate) const CALLERS: usize = 16;
const SAMPLE_POOL: &str = include_str!("../../config/samples/proxypool.yaml");
const CLOUD_INIT: &str = include_str!("../../config/cloud-init/squid-per-lease.yaml");
const CLOUD_INIT_SECRET: &str = "squid-per-lease";
const LIST_SECRET: &str = "vendor";
const USERNAME: &str = "customer";

pub(crate) async fn status(env: &Environment) -> Result<ProxyPoolStatus> {
    let pool = env.pools().get_status(POOL).await?;
    Ok(pool.status.unwrap_or_default())
}

/// The number of the pool's proxies that are Ready.
pub(crate) async fn ready(env: &Environment) -> Result<usize> {
    Ok(status(env).await?.ready_replicas.try_into()?)
}

/// Creates the Secret that the pool refers to, and lets the operator use the Secrets of the namespace.
pub(crate) async fn create_secret(env: &Environment, plan: &Plan<'_>) -> Result<()> {
    let secret = match plan.pool {
        Pool::Managed => json!({
            "metadata": {"name": CLOUD_INIT_SECRET, "labels": {LABEL_CLOUD_INIT: "true"}},
            "stringData": {"cloud-init": CLOUD_INIT},
        }),
        Pool::List => json!({
            "metadata": {"name": LIST_SECRET, "labels": {LABEL_PROXY_LIST: "true"}},
            "stringData": {"proxies": start_list(env, plan.proxies()).await?},
        }),
    };
    let secrets = Api::<Secret>::namespaced(env.client.clone(), NAMESPACE);
    prepare::create(&secrets, secret).await?;
    let role = "proxy-operator-secrets";
    let binding = json!({
        "metadata": {"name": role},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": role},
        "subjects": [{"kind": "ServiceAccount", "namespace": OPERATOR, "name": OPERATOR}],
    });
    let bindings = Api::<RoleBinding>::namespaced(env.client.clone(), NAMESPACE);
    prepare::create(&bindings, binding).await
}

/// Creates the pool, which needs [`create_secret`] first.
pub(crate) async fn create(env: &Environment, plan: &Plan<'_>) -> Result<()> {
    // The phase with many sites adds one lease for each proxy.
    let max_leases = plan.leases_per_proxy() + 1;
    let mut spec = match plan.pool {
        Pool::Managed => json!({"replicas": plan.proxies(), "template": sample_template()?}),
        Pool::List => json!({
            "external": {"listFrom": {"secretRef": {"name": LIST_SECRET}}},
            "template": {"spec": {"mode": "External"}},
        }),
    };
    let changes = json!({
        "maxLeasesPerTarget": max_leases,
        "template": {"spec": {
            "maxLeases": max_leases,
            "healthCheck": {
                "intervalSeconds": plan.interval().as_secs(),
                "timeoutSeconds": plan.timeout().as_secs(),
            },
        }},
    });
    json_patch::merge(&mut spec, &changes);
    let pool = json!({
        "apiVersion": "crawl.example.com/v1alpha1",
        "kind": "ProxyPool",
        "metadata": {"name": POOL},
        "spec": spec,
    });
    prepare::create(&env.pools(), pool).await
}

/// The template of the sample pool, with the cloud-init that it needs on a real cloud.
fn sample_template() -> Result<Value> {
    let sample: ProxyPool = serde_saphyr::from_str(SAMPLE_POOL)?;
    let mut template = serde_json::to_value(sample.spec.template)?;
    let cloud_init = json!({"spec": {"cloudInit": {"secretRef": {"name": CLOUD_INIT_SECRET}}}});
    json_patch::merge(&mut template, &cloud_init);
    Ok(template)
}

/// Starts proxies at mock-cloud, as a vendor would, and returns their list.
async fn start_list(env: &Environment, count: usize) -> Result<String> {
    let at_once = Settings {
        provision_delay_milliseconds: 0,
        ..Settings::default()
    };
    env.cloud.set_settings(&at_once).await?;
    let start = async |number| {
        let name = format!("vendor-{number}");
        let request = CreateInstance {
            auth: Some(ProxyAuth {
                username: USERNAME.to_owned(),
                password: password(&name),
            }),
            name,
            labels: Labels::new(),
            metadata: Labels::new(),
            cloud_init: None,
            port: 3128,
            lease_key: None,
        };
        env.cloud.create("vendor", &request).await.map(drop)
    };
    stream::iter(0..count)
        .map(start)
        .buffer_unordered(CALLERS)
        .try_collect::<()>()
        .await?;
    let mut list = String::new();
    for instance in env.cloud.list(&ListInstances::default()).await? {
        let ip = instance.ip.context("a proxy of the list does not run")?;
        let port = instance.port;
        let password = password(&instance.name);
        writeln!(list, "{ip}:{port}:{USERNAME}:{password}")?;
    }
    Ok(list)
}

fn password(instance: &str) -> String {
    format!("secret-{instance}")
}
