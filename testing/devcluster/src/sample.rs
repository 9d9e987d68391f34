//! Runs Kubernetes' own example of an aggregated API server, the Go sample-apiserver. Benchmarks
//! and conformance tests compare our servers with it.

use k8s_openapi::api::rbac::v1::{ClusterRole, ClusterRoleBinding, RoleBinding};
use kube::api::{Patch, PatchParams};
use kube::{Api, Client, Resource};
use serde::de::DeserializeOwned;
use serde_json::json;

use crate::aggregation::Registered;
use crate::binaries::Binary;
use crate::cluster::{self, Cluster};
use crate::error::{Error, Result};
use crate::kubeconfig::Credential;
use crate::process::Process;

pub const SAMPLE_GROUP: &str = "wardle.example.com";
pub const SAMPLE_VERSIONS: [&str; 2] = ["v1alpha1", "v1beta1"];

const USER: &str = "sample-apiserver";

#[derive(Debug)]
pub struct SampleApiserver {
    pub process: Process,
    /// For requests without the aggregator. Use [`Cluster::front_proxy_client`] and
    /// [`Registered::ca`].
    pub url: String,
    /// Registration of `v1beta1`.
    pub registered: Registered,
}

/// Starts sample-apiserver on the etcd of `cluster`, and waits until both versions of
/// [`SAMPLE_GROUP`] are available.
pub async fn sample_apiserver(cluster: &Cluster) -> Result<SampleApiserver> {
    let binaries = cluster::ensure(vec![Binary::SampleApiserver]).await?;
    let program = binaries
        .get(Binary::SampleApiserver)
        .ok_or_else(|| Error::Spawn {
            name: USER.to_owned(),
            source: std::io::ErrorKind::NotFound.into(),
        })?;
    grant_roles(&cluster.client().await?).await?;
    let identity = cluster.client_ca().client(USER, &[])?;
    let kubeconfig = cluster.write_kubeconfig(
        "sample-apiserver.kubeconfig",
        USER,
        &Credential::Certificate(&identity),
        "default",
    )?;
    let port = cluster.free_port()?;
    let [first, second] = SAMPLE_VERSIONS;
    cluster
        .register_apiservice(SAMPLE_GROUP, first, port)
        .await?;
    let registered = cluster
        .register_apiservice(SAMPLE_GROUP, second, port)
        .await?;

    let mut command = std::process::Command::new(program);
    for flag in [
        "kubeconfig",
        "authentication-kubeconfig",
        "authorization-kubeconfig",
    ] {
        command.arg(format!("--{flag}")).arg(&kubeconfig);
    }
    command
        .arg(format!("--etcd-servers={}", cluster.etcd_url()))
        .arg(format!("--etcd-prefix=/registry/{SAMPLE_GROUP}"))
        .arg("--bind-address=127.0.0.1")
        .arg(format!("--secure-port={port}"))
        .arg("--tls-cert-file")
        .arg(&registered.files.cert)
        .arg("--tls-private-key-file")
        .arg(&registered.files.key);
    let process = cluster.spawn("sample-apiserver", command)?;
    for version in SAMPLE_VERSIONS {
        let available = cluster
            .wait_apiservice_available(SAMPLE_GROUP, version)
            .await;
        process.check_running()?;
        available?;
    }
    Ok(SampleApiserver {
        process,
        url: format!("https://localhost:{port}"),
        registered,
    })
}

/// Allows sample-apiserver to delegate authentication and authorization, and to read what its
/// admission plugins need.
async fn grant_roles(client: &Client) -> Result<()> {
    let reads = |group: &str, resources: &[&str]| json!({ "apiGroups": [group], "resources": resources, "verbs": ["get", "list", "watch"] });
    let own_role = json!({
        "apiVersion": "rbac.authorization.k8s.io/v1",
        "kind": "ClusterRole",
        "metadata": { "name": USER },
        "rules": [
            reads("", &["namespaces"]),
            reads("admissionregistration.k8s.io", &["*"]),
            reads("flowcontrol.apiserver.k8s.io", &["*"]),
        ],
    });
    apply(&Api::<ClusterRole>::all(client.clone()), USER, own_role).await?;

    let cluster_bindings: Api<ClusterRoleBinding> = Api::all(client.clone());
    let own_binding = binding(USER, "ClusterRole", USER);
    apply(&cluster_bindings, USER, own_binding).await?;
    let delegator_name = format!("{USER}:auth-delegator");
    let delegator = binding(&delegator_name, "ClusterRole", "system:auth-delegator");
    apply(&cluster_bindings, &delegator_name, delegator).await?;

    let system_bindings: Api<RoleBinding> = Api::namespaced(client.clone(), "kube-system");
    let reader = binding(USER, "Role", "extension-apiserver-authentication-reader");
    apply(&system_bindings, USER, reader).await
}

/// The binding `name`, which gives sample-apiserver a role. `role_kind` is `Role` or `ClusterRole`.
fn binding(name: &str, role_kind: &str, role_name: &str) -> serde_json::Value {
    json!({
        "apiVersion": "rbac.authorization.k8s.io/v1",
        "kind": format!("{role_kind}Binding"),
        "metadata": { "name": name },
        "subjects": [{ "apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": USER }],
        "roleRef": { "apiGroup": "rbac.authorization.k8s.io", "kind": role_kind, "name": role_name },
    })
}

async fn apply<K>(api: &Api<K>, name: &str, object: serde_json::Value) -> Result<()>
where
    K: Resource + Clone + DeserializeOwned + std::fmt::Debug,
{
    api.patch(
        name,
        &PatchParams::apply("devcluster").force(),
        &Patch::Apply(object),
    )
    .await
    .map(drop)
    .map_err(Error::api(format!("apply {name}")))
}
