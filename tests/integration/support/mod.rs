//! Shared control planes, and helpers that create objects and wait for conditions.

mod bans;
pub(crate) mod crawler;
mod environment;
#[path = "../../../benches/common/external_metrics.rs"]
pub(crate) mod external_metrics;
pub(crate) mod fake_cloud;
pub(crate) mod fake_digitalocean;
pub(crate) mod fake_ec2;
pub(crate) mod fake_gce;
pub(crate) mod fake_hetzner;
pub(crate) mod installed;
pub(crate) mod isolated_network;
pub(crate) mod maxmind;
pub(crate) mod metrics_server;
pub(crate) mod name_server;
mod objects;
pub(crate) mod proxy_server;
pub(crate) mod serving;

use std::fmt::Debug;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use crawl_api::lease::{LEASE_GROUP, LEASE_VERSION};
use crawl_api::proxy_endpoint::ProxyEndpoint;
use devcluster::{Cluster, Options, Process};
use futures::StreamExt;
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::Namespace;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::api::{ListParams, ObjectMeta, Patch, PatchParams, PostParams};
use kube::runtime::WatchStreamExt;
use kube::runtime::watcher::watch_object;
use kube::{Api, Client, CustomResourceExt, Resource};
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::sync::OnceCell;
use tokio::time::timeout;

pub(crate) use self::bans::ban_member;
pub(crate) use self::environment::{Cloud, Environment, Operator, echo};
pub(crate) use self::objects::{
    deleted, pool_spec, provider_id, proxy, ready, reason, replaced, uid_label, zone_and_id,
};

/// Timeout for operations that usually take seconds.
pub(crate) const TIMEOUT: Duration = Duration::from_mins(1);

/// Name of the operator's namespace and of its ServiceAccount.
pub(crate) const OPERATOR: &str = "proxy-operator";

pub(crate) fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// The control plane that most tests share. It is never dropped. A helper process of devcluster
/// stops it when this process ends.
pub(crate) async fn cluster() -> &'static Cluster {
    static CLUSTER: OnceCell<Cluster> = OnceCell::const_new();
    CLUSTER.get_or_init(start_cluster).await
}

/// A shared control plane with lease-apiserver.
pub(crate) async fn cluster_with_lease_apiserver() -> &'static Cluster {
    static CLUSTER: OnceCell<(Cluster, Process)> = OnceCell::const_new();
    let start = async || {
        let cluster = start_cluster().await;
        let lease_apiserver = start_lease_apiserver(&cluster).await;
        (cluster, lease_apiserver)
    };
    let (cluster, _) = CLUSTER.get_or_init(start).await;
    cluster
}

/// A shared control plane without lease-apiserver. ProxyEndpoints are custom resources, and the tests
/// write them.
pub(crate) async fn cluster_with_custom_lease_api() -> &'static Cluster {
    static CLUSTER: OnceCell<Cluster> = OnceCell::const_new();
    let start = async || {
        let cluster = start_cluster().await;
        let client = cluster.client().await.unwrap();
        let definitions: Api<CustomResourceDefinition> = Api::all(client.clone());
        create(&definitions, &ProxyEndpoint::crd()).await;
        let endpoints: Api<ProxyEndpoint> = Api::all(client);
        wait_for("the lease API", async || {
            let list = endpoints.list(&ListParams::default()).await;
            list.ok().map(drop)
        })
        .await;
        cluster
    };
    CLUSTER.get_or_init(start).await
}

/// Starts a control plane that is not shared.
pub(crate) async fn start_cluster() -> Cluster {
    start_cluster_with(Options::default()).await
}

pub(crate) async fn start_cluster_with(options: Options) -> Cluster {
    let cluster = Cluster::start(options).await.unwrap();
    let client = cluster.client().await.unwrap();
    namespace(&client, OPERATOR).await;
    let files =
        "config/crd,config/rbac/operator.yaml,config/rbac/proxies.yaml,config/rbac/autoscaler.yaml";
    kubectl(&cluster, &["apply", "-f", files]);
    let established = ["wait", "--for=condition=Established", "crd", "--all"];
    kubectl(&cluster, &established);
    cluster
}

/// Runs kubectl as the administrator, in the folder of the repository.
pub(crate) fn kubectl(cluster: &Cluster, args: &[&str]) -> String {
    let (ok, text) = try_kubectl(cluster, args);
    assert!(ok, "kubectl {args:?}: {text}");
    text
}

/// Returns whether kubectl succeeded, and its output.
pub(crate) fn try_kubectl(cluster: &Cluster, args: &[&str]) -> (bool, String) {
    let output = Command::new(cluster.kubectl_path().unwrap())
        .current_dir(repository())
        .env("KUBECONFIG", cluster.kubeconfig_path())
        .env("KUBECACHEDIR", cluster.dir().join("kubectl-cache"))
        .args(args)
        .output()
        .unwrap();
    let text = [output.stdout, output.stderr].concat();
    (
        output.status.success(),
        String::from_utf8_lossy(&text).into_owned(),
    )
}

pub(crate) async fn create<K>(api: &Api<K>, object: &K) -> K
where
    K: Serialize + DeserializeOwned + Clone + Debug,
{
    api.create(&PostParams::default(), object).await.unwrap()
}

pub(crate) async fn patch<K>(api: &Api<K>, name: &str, change: Value)
where
    K: DeserializeOwned + Clone + Debug,
{
    let params = PatchParams::default();
    let patched = api.patch(name, &params, &Patch::Merge(change)).await;
    patched.unwrap();
}

pub(crate) async fn namespace(client: &Client, name: &str) {
    let metadata = ObjectMeta {
        name: Some(name.into()),
        ..ObjectMeta::default()
    };
    let object = Namespace {
        metadata,
        ..Namespace::default()
    };
    create(&Api::<Namespace>::all(client.clone()), &object).await;
}

/// Polls until `check` returns a value.
pub(crate) async fn wait_for<T>(what: &str, mut check: impl AsyncFnMut() -> Option<T>) -> T {
    let found = devcluster::wait_for(what, TIMEOUT, async || Ok(check().await)).await;
    found.unwrap()
}

/// Watches an object until `check` returns a value for it. `check` gets every state of the object,
/// even a short one, and `None` if the object does not exist.
#[expect(
    clippy::disallowed_methods,
    reason = "a test should fail if its object is unreadable"
)]
pub(crate) async fn wait_until<K, T>(
    api: &Api<K>,
    name: &str,
    what: &str,
    check: impl Fn(Option<&K>) -> Option<T>,
) -> T
where
    K: Resource + DeserializeOwned + Clone + Debug + Send + 'static,
{
    let mut last = None;
    let mut changes = pin!(watch_object(api.clone(), name).default_backoff());
    let waiting = async {
        while let Some(change) = changes.next().await {
            // After an error, the watch retries by itself.
            if let Ok(object) = &change {
                let found = check(object.as_ref());
                if found.is_some() {
                    return found;
                }
            }
            last = Some(change);
        }
        None
    };
    let found = timeout(TIMEOUT, waiting).await.ok().flatten();
    found.unwrap_or_else(|| panic!("not within {TIMEOUT:?}: {what}; last seen: {last:#?}"))
}

fn replicas_of(deployment: &Deployment) -> Option<u32> {
    let replicas = deployment.spec.as_ref()?.replicas?;
    u32::try_from(replicas).ok()
}

/// Records each number of replicas that the spec of a Deployment has from now on.
#[expect(
    clippy::disallowed_methods,
    reason = "the test writes these objects itself"
)]
pub(crate) fn record_replicas(deployments: Api<Deployment>, name: &str) -> Arc<Mutex<Vec<u32>>> {
    let name = name.to_owned();
    let counts = Arc::new(Mutex::new(Vec::<u32>::new()));
    let recorded = Arc::clone(&counts);
    tokio::spawn(async move {
        let mut states = pin!(watch_object(deployments, &name));
        while let Some(state) = states.next().await {
            // When the test ends, each attempt fails at once. The runtime can only stop tasks that yield.
            tokio::task::yield_now().await;
            let Ok(Some(deployment)) = state else {
                continue;
            };
            let Some(count) = replicas_of(&deployment) else {
                continue;
            };
            let mut recorded = recorded.lock();
            if recorded.last() != Some(&count) {
                recorded.push(count);
            }
        }
    });
    counts
}

/// Returns the path of a program of this workspace. An example is `examples/NAME`.
///
/// Cargo does not build the programs of other packages for a test, so this builds them. It builds
/// all of them, because dependencies would be compiled again with other features.
pub(crate) async fn program(name: &str) -> PathBuf {
    static BUILT: OnceCell<()> = OnceCell::const_new();
    let build = async || {
        let built = tokio::process::Command::new(env!("CARGO"))
            .current_dir(repository())
            .args([
                "build",
                "--quiet",
                "--locked",
                "--workspace",
                "--bins",
                "--examples",
            ])
            .status();
        assert!(built.await.unwrap().success(), "{name} cannot be built");
    };
    // `make test` sets this variable.
    if std::env::var_os("TEST_PROGRAMS_ARE_BUILT").is_none() {
        BUILT.get_or_init(build).await;
    }
    Path::new(env!("CARGO_BIN_EXE_proxy-operator")).with_file_name(name)
}

/// Starts lease-apiserver and registers it.
async fn start_lease_apiserver(cluster: &Cluster) -> Process {
    start_lease_apiserver_with(cluster, "lease-apiserver", "memory").await
}

/// Gives lease-apiserver its roles, and starts it.
///
/// `name` is that of the process and its log. `store` is the value of `--store`.
pub(crate) async fn start_lease_apiserver_with(
    cluster: &Cluster,
    name: &str,
    store: &str,
) -> Process {
    kubectl(
        cluster,
        &["apply", "-f", "config/rbac/lease-apiserver.yaml"],
    );
    serve_leases(cluster, name, &["--store", store]).await
}

/// Starts lease-apiserver with the roles that the cluster has, and registers it. `flags` must have `--store`.
pub(crate) async fn serve_leases(cluster: &Cluster, name: &str, flags: &[&str]) -> Process {
    let port = cluster.free_port().unwrap();
    let registered = cluster
        .register_apiservice(LEASE_GROUP, LEASE_VERSION, port)
        .await
        .unwrap();
    let kubeconfig = cluster
        .service_account_kubeconfig(OPERATOR, "lease-apiserver")
        .await
        .unwrap();
    let mut command = Command::new(program("lease-apiserver").await);
    command
        .args([
            "--bind-address",
            "127.0.0.1",
            "--secure-port",
            &port.to_string(),
        ])
        .args(flags)
        .arg("--admin-address")
        .arg(format!("127.0.0.1:{}", cluster.free_port().unwrap()))
        .arg("--tls-cert-file")
        .arg(&registered.files.cert)
        .arg("--tls-private-key-file")
        .arg(&registered.files.key)
        .arg("--kubeconfig")
        .arg(kubeconfig);
    let process = cluster.spawn(name, command).unwrap();
    cluster
        .wait_apiservice_available(LEASE_GROUP, LEASE_VERSION)
        .await
        .unwrap();
    process
}

/// Lets the operator keep the Lease of its leader election in this namespace.
pub(crate) fn allow_leader_election(cluster: &Cluster, namespace: &str) {
    for command in [
        "create role leader-election --verb=get,create,update --resource=leases.coordination.k8s.io",
        "create rolebinding leader-election --role=leader-election --serviceaccount=proxy-operator:proxy-operator",
    ] {
        let mut args = vec!["-n", namespace];
        args.extend(command.split(' '));
        kubectl(cluster, &args);
    }
}
