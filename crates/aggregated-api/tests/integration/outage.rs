//! Tests that an outage of an aggregated server delays the deletion of a namespace, and nothing else.
//! When the server is back, the namespace is deleted together with its objects. These are flunders, the
//! kind of our sample server.

use std::sync::Arc;
use std::time::Duration;

use crate::wardle::kinds::{GROUP, V1ALPHA1};
use crate::wardle::server::sample_server;
use aggregated_api::server::ServerConfig;
use aggregated_api::store::redb::{self, RedbStore};
use aggregated_api::store::{SERVED_PREFIX, Store};
use devcluster::{Cluster, Error, Options, wait_for};
use k8s_openapi::api::core::v1::{ConfigMap, Namespace};
use kube::api::{DeleteParams, DynamicObject, PostParams};
use kube::core::{ApiResource, GroupVersionKind};
use kube::{Api, Client};
use runtime_kit::tls::{KeyPairFiles, ReloadingCertificate};
use serde_json::json;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

/// The longest wait for a condition. It is long, because kube-apiserver reads discovery only every 60
/// seconds, and the namespace controller retries with a growing delay.
const TIMEOUT: Duration = Duration::from_mins(5);

async fn make_namespace(client: &Client, name: &str) {
    let namespace = serde_json::from_value(json!({"metadata": {"name": name}})).unwrap();
    Api::<Namespace>::all(client.clone())
        .create(&PostParams::default(), &namespace)
        .await
        .unwrap();
}

async fn namespace(client: &Client, name: &str) -> Result<Option<Namespace>, Error> {
    Api::all(client.clone())
        .get_opt(name)
        .await
        .map_err(|source| Error::Api {
            action: "get the namespace".to_owned(),
            source: Box::new(source),
        })
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: own-control-plane"]
async fn a_namespace_is_deleted_after_an_outage_of_the_server() {
    runtime_kit::tls::install_default_provider();
    let cluster = Cluster::start(Options::default()).await.unwrap();
    let client = cluster.client().await.unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let registered = cluster
        .register_apiservice(GROUP, V1ALPHA1, address.port())
        .await
        .unwrap();
    let store: Arc<dyn Store> = Arc::new(RedbStore::in_memory(redb::Options::default()).unwrap());
    // Returns the token that stops the server, and its task.
    let start_server = async |listener| {
        let stop = CancellationToken::new();
        let files = KeyPairFiles {
            certificate: registered.files.cert.clone(),
            key: registered.files.key.clone(),
        };
        let certificate = ReloadingCertificate::load(files).await.unwrap();
        let config = ServerConfig::new(client.clone(), store.clone(), listener, certificate);
        let server = sample_server(config).await.unwrap();
        let served = tokio::spawn(server.run(stop.clone().cancelled_owned()));
        (stop, served)
    };
    let (stop, served) = start_server(listener).await;
    cluster
        .wait_apiservice_available(GROUP, V1ALPHA1)
        .await
        .unwrap();
    make_namespace(&client, "going").await;
    let kind = ApiResource::from_gvk(&GroupVersionKind::gvk(GROUP, V1ALPHA1, "Flunder"));
    let flunders: Api<DynamicObject> = Api::namespaced_with(client.clone(), "going", &kind);
    flunders
        .create(&PostParams::default(), &DynamicObject::new("a", &kind))
        .await
        .unwrap();

    // Delete the namespace while the server is down. It stays, and a condition says why.
    stop.cancel();
    served.await.unwrap().unwrap();
    let namespaces: Api<Namespace> = Api::all(client.clone());
    let params = DeleteParams::default();
    namespaces.delete("going", &params).await.unwrap();
    let group_version = format!("{GROUP}/{V1ALPHA1}");
    wait_for(
        "a condition of the namespace to name the group",
        TIMEOUT,
        async || {
            let going = namespace(&client, "going").await?;
            let conditions = going
                .expect("the namespace outlives the outage")
                .status
                .and_then(|status| status.conditions)
                .unwrap_or_default();
            let is_group_named = conditions.iter().any(|condition| {
                condition.type_ == "NamespaceDeletionDiscoveryFailure"
                    && condition.status == "True"
                    && condition
                        .message
                        .as_ref()
                        .is_some_and(|message| message.contains(&group_version))
            });
            Ok(is_group_named.then_some(()))
        },
    )
    .await
    .unwrap();
    // The rest of the cluster keeps working.
    make_namespace(&client, "staying").await;
    let maps: Api<ConfigMap> = Api::namespaced(client.clone(), "staying");
    let map = serde_json::from_value(json!({"metadata": {"name": "a"}})).unwrap();
    maps.create(&PostParams::default(), &map).await.unwrap();
    let kept = store.list(SERVED_PREFIX, None, None, None).await.unwrap();
    assert_eq!(kept.records.len(), 1, "nothing is deleted unseen");

    // Once the server is back, the flunder and the namespace are deleted.
    let (stop, served) = start_server(TcpListener::bind(address).await.unwrap()).await;
    wait_for("the namespace to be gone", TIMEOUT, async || {
        let gone = namespace(&client, "going").await?.is_none();
        Ok(gone.then_some(()))
    })
    .await
    .unwrap();
    let kept = store.list(SERVED_PREFIX, None, None, None).await.unwrap();
    assert_eq!(kept.records.len(), 0, "the flunder went first");
    stop.cancel();
    served.await.unwrap().unwrap();
}
