//! The file /etc/hosts of all pods. It has the names of headless Services, as the cluster's DNS would.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::PathBuf;

use k8s_openapi::api::core::v1::{Pod, Service};
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt};

use crate::cluster::Cluster;
use crate::error::{Error, Result};

pub(super) fn file(cluster: &Cluster) -> PathBuf {
    cluster.dir().join("pod-hosts")
}

/// Rewrites the file with a line for each pod of each headless Service.
pub(super) async fn update(cluster: &Cluster, client: &Client, pods: &[Pod]) -> Result<()> {
    let services = Api::<Service>::all(client.clone())
        .list(&ListParams::default())
        .await
        .map_err(Error::api("list the Services"))?;
    let mut text = "127.0.0.1 localhost\n".to_owned();
    for service in services {
        let name = service.name_any();
        let namespace = service.namespace().unwrap_or_default();
        let spec = service.spec.unwrap_or_default();
        let selector = spec.selector.unwrap_or_default();
        // A headless Service has the cluster IP `None`.
        if spec.cluster_ip.as_deref() != Some("None") {
            continue;
        }
        for pod in pods {
            let address = pod
                .status
                .as_ref()
                .and_then(|status| status.pod_ip.as_ref());
            if let Some(address) = address
                && pod.namespace().as_ref() == Some(&namespace)
                && matches_selector(pod.labels(), &selector)
            {
                writeln!(text, "{address} {name}.{namespace}.svc").unwrap_or_default();
            }
        }
    }
    // Written in place, because containers have mounted the file.
    let path = file(cluster);
    if std::fs::read_to_string(&path).is_ok_and(|present| present == text) {
        return Ok(());
    }
    std::fs::write(&path, text).map_err(Error::file("write", &path))
}

fn matches_selector(
    labels: &BTreeMap<String, String>,
    selector: &BTreeMap<String, String>,
) -> bool {
    selector
        .iter()
        .all(|(name, value)| labels.get(name) == Some(value))
}
