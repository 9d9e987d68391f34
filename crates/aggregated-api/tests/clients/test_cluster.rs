//! The [`TestCluster`] of the tests with real clients. It is a control plane with our version of
//! Kubernetes' sample-apiserver, whose objects are called flunders. That server runs in this process,
//! and a test can restart it and compact its history.

use std::path::Path;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use aggregated_api::server::{ServerConfig, ServerError};
use aggregated_api::store::redb::{self, RedbStore};
use aggregated_api::store::{Op, Store};
use bytes::Bytes;
use devcluster::{Cluster, Options, SAMPLE_GROUP, SAMPLE_VERSIONS, wait_for};
use k8s_openapi::api::core::v1::{Namespace, ServiceAccount};
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, PostParams};
use kube::{Api, Client};
use runtime_kit::tls::{KeyPairFiles, ReloadingCertificate, install_default_provider};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::runtime::Runtime;
use tokio::sync::{Mutex, OnceCell};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::wardle::kinds::V1ALPHA1;
use crate::wardle::server::sample_server;

/// The time limit of a wait. Only a broken server or controller reaches it.
pub(crate) const TIMEOUT: Duration = Duration::from_mins(8);

/// The runtime of all tests. They share one, because the server and the clients of the shared cluster
/// live in it.
static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
    install_default_provider();
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .unwrap()
});

/// Runs a test on the shared runtime.
pub(crate) fn run(test: impl Future<Output = ()>) {
    RUNTIME.block_on(test);
}

/// The cluster for the tests that do not restart the server. It is never dropped, and ends with this
/// process.
pub(crate) async fn shared() -> &'static TestCluster {
    static CLUSTER: OnceCell<TestCluster> = OnceCell::const_new();
    CLUSTER
        .get_or_init(|| TestCluster::start(Options::default()))
        .await
}

/// The server while it runs.
struct Running {
    stop: CancellationToken,
    /// Completes when the server has stopped.
    task: JoinHandle<Result<(), ServerError>>,
}

/// A control plane and the server.
pub(crate) struct TestCluster {
    pub(crate) control_plane: Cluster,
    pub(crate) client: Client,
    store: Arc<dyn Store>,
    port: u16,
    serving: KeyPairFiles,
    running: Mutex<Running>,
}

impl TestCluster {
    /// Starts the control plane and the server, and waits until kube-apiserver forwards to it.
    pub(crate) async fn start(options: Options) -> Self {
        let cluster = Cluster::start(options).await.unwrap();
        let client = cluster.client().await.unwrap();
        let port = cluster.free_port().unwrap();
        let [older, newer] = SAMPLE_VERSIONS;
        cluster
            .register_apiservice(SAMPLE_GROUP, older, port)
            .await
            .unwrap();
        let registered = cluster
            .register_apiservice(SAMPLE_GROUP, newer, port)
            .await
            .unwrap();
        let serving = KeyPairFiles {
            certificate: registered.files.cert,
            key: registered.files.key,
        };
        let store = compacted_store().await;
        let running = serve(&client, &store, port, &serving).await;
        let cluster = Self {
            control_plane: cluster,
            client,
            store,
            port,
            serving,
            running: Mutex::new(running),
        };
        cluster.available().await;
        cluster
    }

    /// Waits until the aggregator passes requests on.
    pub(crate) async fn available(&self) {
        for version in SAMPLE_VERSIONS {
            self.control_plane
                .wait_apiservice_available(SAMPLE_GROUP, version)
                .await
                .unwrap();
        }
    }

    /// Stops the server and starts another one on the same store, as an upgrade would. It awaits
    /// `between` while no server runs.
    pub(crate) async fn restart(&self, between: impl Future<Output = ()>) {
        let mut running = self.running.lock().await;
        let Running { stop, task } = &mut *running;
        stop.cancel();
        task.await.unwrap().unwrap();
        between.await;
        *running = serve(&self.client, &self.store, self.port, &self.serving).await;
    }

    /// Drops the whole history of the store, so that no watch can resume from an earlier revision.
    pub(crate) async fn compact(&self) {
        self.store.compact(self.store.revision()).await.unwrap();
    }

    /// Makes a namespace, and waits for its ServiceAccount.
    pub(crate) async fn namespace(&self, name: &str) {
        let object = serde_json::from_value(json!({"metadata": {"name": name}})).unwrap();
        let namespaces: Api<Namespace> = Api::all(self.client.clone());
        namespaces
            .create(&PostParams::default(), &object)
            .await
            .unwrap();
        let accounts: Api<ServiceAccount> = Api::namespaced(self.client.clone(), name);
        wait_for("the default ServiceAccount", TIMEOUT, async || {
            Ok(accounts.get_opt("default").await.ok().flatten())
        })
        .await
        .unwrap();
    }

    /// The flunders of a namespace.
    pub(crate) fn flunders(&self, namespace: &str) -> Api<DynamicObject> {
        Api::namespaced_with(self.client.clone(), namespace, &flunders())
    }
}

/// Describes the resource `flunders` to kube.
pub(crate) fn flunders() -> ApiResource {
    let kind = GroupVersionKind::gvk(SAMPLE_GROUP, V1ALPHA1, "Flunder");
    ApiResource::from_gvk_with_plural(&kind, "flunders")
}

/// Builds a flunder from the fields in `value`.
pub(crate) fn flunder(value: &Value) -> DynamicObject {
    let mut object = json!({
        "apiVersion": format!("{SAMPLE_GROUP}/{V1ALPHA1}"), "kind": "Flunder",
    });
    json_patch::merge(&mut object, value);
    serde_json::from_value(object).unwrap()
}

/// The path of a file in `tests/clients`.
pub(crate) fn file(name: &str) -> std::path::PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/clients")
        .join(name)
}

/// A store whose first revisions are compacted, like any store that has been in use for a while.
async fn compacted_store() -> Arc<dyn Store> {
    let store = RedbStore::in_memory(redb::Options::default()).unwrap();
    for _ in 0..10 {
        let op = Op::Put("/internal/past".into(), Bytes::from_static(b"x"));
        store.txn(Vec::new(), vec![op]).await.unwrap();
    }
    store.compact(store.revision()).await.unwrap();
    Arc::new(store)
}

/// Starts the sample server on `port`, with the certificate in `serving`.
async fn serve(
    client: &Client,
    store: &Arc<dyn Store>,
    port: u16,
    serving: &KeyPairFiles,
) -> Running {
    let stop = CancellationToken::new();
    let config = ServerConfig::new(
        client.clone(),
        Arc::clone(store),
        TcpListener::bind(("127.0.0.1", port)).await.unwrap(),
        ReloadingCertificate::load(serving.clone()).await.unwrap(),
    );
    let server = sample_server(config).await.unwrap();
    let task = tokio::spawn(server.run(stop.clone().cancelled_owned()));
    Running { stop, task }
}
