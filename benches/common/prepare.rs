//! Prepares the new cluster of a benchmark: it creates the CRDs, the roles and the namespaces that
//! the operator needs.

use std::fmt::Debug;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use devcluster::Cluster;
use k8s_openapi::api::core::v1::Namespace;
use kube::api::PostParams;
use kube::{Api, Client, Resource};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

pub(crate) const NAMESPACE: &str = "bench";
/// Name of the operator's namespace and of its ServiceAccount.
pub(crate) const OPERATOR: &str = "proxy-operator";

/// Creates CRDs, roles and namespaces.
pub(crate) async fn prepare(cluster: &Cluster) -> Result<Client> {
    let client = cluster.client().await?;
    for name in [NAMESPACE, OPERATOR] {
        create_namespace(&client, name).await?;
    }
    let files =
        "config/crd,config/rbac/operator.yaml,config/rbac/proxies.yaml,config/rbac/autoscaler.yaml";
    for args in [
        &["apply", "-f", files][..],
        &["wait", "--for=condition=Established", "crd", "--all"],
    ] {
        let output = Command::new(cluster.kubectl_path()?)
            .current_dir(env!("CARGO_MANIFEST_DIR"))
            .env("KUBECONFIG", cluster.kubeconfig_path())
            .env("KUBECACHEDIR", cluster.dir().join("kubectl-cache"))
            .args(args)
            .output()?;
        let message = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "kubectl {args:?}: {message}");
    }
    Ok(client)
}

pub(crate) async fn create_namespace(client: &Client, name: &str) -> Result<()> {
    let namespaces: Api<Namespace> = Api::all(client.clone());
    create(&namespaces, json!({"metadata": {"name": name}})).await
}

pub(crate) async fn create<K>(api: &Api<K>, object: Value) -> Result<()>
where
    K: Resource + Clone + Debug + DeserializeOwned + Serialize,
{
    let object = serde_json::from_value(object)?;
    let created = api.create(&PostParams::default(), &object).await;
    created.with_context(|| format!("cannot create an object in {}", api.resource_url()))?;
    Ok(())
}
