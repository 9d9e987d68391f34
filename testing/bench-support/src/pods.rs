//! Creates the pods in whose name a benchmark takes leases. Nothing runs in them, because the control plane has no nodes.

use anyhow::{Context as _, Result};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use http::{HeaderMap, HeaderName, HeaderValue};
use k8s_openapi::api::core::v1::{Pod, ServiceAccount};
use kube::api::PostParams;
use kube::{Api, Client, ResourceExt as _};
use serde_json::json;

const NODE_NAME: &str = "ip-10-0-12-34.eu-central-1.compute.internal";
const NODE_UID: &str = "0b5a8f0e-7c1d-4e0a-9d53-2f6a4c8e1b77";
/// The number of pods that are created at the same time.
const WRITERS: usize = 16;

pub fn name(number: usize) -> String {
    format!("crawler-7d9c6b58f4-{number:05}")
}

/// Creates pods of this ServiceAccount. Returns the headers with which kube-apiserver would forward the requests of each,
/// if it ran on a node.
pub async fn create(
    client: &Client,
    account: &ServiceAccount,
    count: usize,
) -> Result<Vec<HeaderMap>> {
    stream::iter(0..count)
        .map(async |number| create_one(client, account, &name(number)).await)
        .buffered(WRITERS)
        .try_collect()
        .await
}

async fn create_one(client: &Client, account: &ServiceAccount, name: &str) -> Result<HeaderMap> {
    let namespace = account.namespace().unwrap_or_default();
    let account_name = account.name_any();
    let pod = json!({
        "metadata": {"name": name},
        "spec": {
            "serviceAccountName": account_name,
            "containers": [{"name": "crawler", "image": "crawler.example.com/crawler"}],
        },
    });
    let pod = Api::<Pod>::namespaced(client.clone(), &namespace)
        .create(&PostParams::default(), &serde_json::from_value(pod)?)
        .await
        .with_context(|| format!("cannot create pod {name}"))?;
    let pod_uid = pod.uid().unwrap_or_default();

    let mut headers = HeaderMap::new();
    let user = format!("system:serviceaccount:{namespace}:{account_name}");
    headers.insert("x-remote-user", user.try_into()?);
    headers.insert(
        "x-remote-uid",
        account.uid().unwrap_or_default().try_into()?,
    );
    for group in [
        "system:serviceaccounts",
        &format!("system:serviceaccounts:{namespace}"),
        "system:authenticated",
    ] {
        headers.append("x-remote-group", HeaderValue::from_str(group)?);
    }
    for (attribute, value) in [
        // The ID of a token is a UUID too, and differs between pods.
        ("credential-id", format!("JTI={pod_uid}").as_str()),
        ("node-name", NODE_NAME),
        ("node-uid", NODE_UID),
        ("pod-name", name),
        ("pod-uid", &pod_uid),
    ] {
        let header = format!("x-remote-extra-authentication.kubernetes.io%2f{attribute}");
        headers.insert(HeaderName::try_from(header)?, HeaderValue::from_str(value)?);
    }
    Ok(headers)
}
