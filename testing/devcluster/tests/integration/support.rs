//! The control plane that most tests of `devcluster` share, and helpers that create objects in it.

use std::time::Duration;

use devcluster::{Cluster, Options};
use k8s_openapi::api::core::v1::{Namespace, Pod};
use kube::api::PostParams;
use kube::{Api, Client};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::sync::OnceCell;

/// Timeout for operations that usually take seconds.
pub(crate) const TIMEOUT: Duration = Duration::from_mins(3);

/// Returns the shared control plane. It is never dropped, and ends with this process.
pub(crate) async fn cluster() -> &'static Cluster {
    static CLUSTER: OnceCell<Cluster> = OnceCell::const_new();
    CLUSTER
        .get_or_init(async || Cluster::start(Options::default()).await.unwrap())
        .await
}

pub(crate) async fn create<K>(api: &Api<K>, object: Value) -> K
where
    K: serde::Serialize + DeserializeOwned + Clone + std::fmt::Debug,
{
    api.create(
        &PostParams::default(),
        &serde_json::from_value(object).unwrap(),
    )
    .await
    .unwrap()
}

pub(crate) async fn namespace(client: &Client, name: &str) {
    create(
        &Api::<Namespace>::all(client.clone()),
        json!({ "metadata": { "name": name } }),
    )
    .await;
}

pub(crate) async fn create_pod(client: &Client, namespace: &str, name: &str) {
    let spec = json!({ "containers": [{ "name": "c", "image": "none" }] });
    create(
        &Api::<Pod>::namespaced(client.clone(), namespace),
        json!({ "metadata": { "name": name }, "spec": spec }),
    )
    .await;
}
