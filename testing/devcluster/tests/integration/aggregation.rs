//! Tests of aggregated APIs. They have their own control plane, because an unavailable API delays
//! the deletion of namespaces.

use std::time::Duration;

use devcluster::{Cluster, Options, wait_for};
use kube::Api;
use kube::api::{DynamicObject, ListParams};
use kube::core::{ApiResource, GroupVersionKind};
use serde_json::json;
use tokio::sync::OnceCell;

use crate::stub;
use crate::support::{TIMEOUT, create, create_pod, namespace};

/// Returns the control plane of these tests. It is never dropped, and ends with this process.
async fn cluster() -> &'static Cluster {
    static CLUSTER: OnceCell<Cluster> = OnceCell::const_new();
    CLUSTER
        .get_or_init(async || Cluster::start(Options::default()).await.unwrap())
        .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: own-control-plane"]
async fn an_aggregated_api_gets_requests_with_the_users_identity() {
    const GROUP: &str = "stub.example.com";
    let cluster = cluster().await;
    let client = cluster.client().await.unwrap();
    namespace(&client, "aggregated").await;
    create_pod(&client, "aggregated", "crawler-0").await;
    let port = cluster.free_port().unwrap();
    let registered = cluster
        .register_apiservice(GROUP, "v1", port)
        .await
        .unwrap();
    stub::serve_stub(GROUP, "v1", port, &registered.serving).await;
    cluster
        .wait_apiservice_available(GROUP, "v1")
        .await
        .unwrap();

    let path = format!("/apis/{GROUP}/v1/whoami");
    let get = || http::Request::get(&path).body(Vec::new()).unwrap();
    let kubeconfig = cluster
        .pod_kubeconfig("aggregated", "crawler-0")
        .await
        .unwrap();
    let crawler = devcluster::client_for(&kubeconfig).await.unwrap();
    let refused = crawler.request_text(get()).await;
    assert!(matches!(refused, Err(kube::Error::Api(status)) if status.code == 403));
    let role = [
        "create",
        "clusterrole",
        "whoami",
        "--verb=list",
        "--resource=whoami.stub.example.com",
    ];
    let binding = [
        "create",
        "clusterrolebinding",
        "whoami",
        "--clusterrole=whoami",
        "--serviceaccount=aggregated:default",
    ];
    for args in [&role[..], &binding[..]] {
        let output = cluster.kubectl(args).unwrap();
        assert!(output.status.success(), "{output:?}");
    }
    let headers = wait_for("the role to take effect", TIMEOUT, async || {
        Ok(crawler.request_text(get()).await.ok())
    })
    .await
    .unwrap();
    assert!(
        headers.contains("system:serviceaccount:aggregated:default"),
        "{headers}"
    );
    assert!(headers.contains("crawler-0"), "{headers}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: own-control-plane"]
async fn an_unavailable_api_is_reported_with_the_reason_of_the_aggregator() {
    let cluster = cluster().await;
    let port = cluster.free_port().unwrap();
    cluster
        .register_apiservice("nobody.example.com", "v1", port)
        .await
        .unwrap();
    wait_for("the reason in the error", TIMEOUT, async || {
        let waited = cluster
            .wait_apiservice_available_within("nobody.example.com", "v1", Duration::from_secs(1))
            .await;
        let error = waited.unwrap_err().to_string();
        Ok(error.contains("connection refused").then_some(()))
    })
    .await
    .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: conformance; needs: pinned-kubernetes, sample-apiserver"]
async fn the_go_sample_apiserver_serves_its_group_through_the_aggregator() {
    let cluster = cluster().await;
    let sample = devcluster::sample_apiserver(cluster).await.unwrap();
    let client = cluster.client().await.unwrap();
    let kind = ApiResource::from_gvk(&GroupVersionKind::gvk(
        devcluster::SAMPLE_GROUP,
        "v1beta1",
        "Flunder",
    ));
    let flunders: Api<DynamicObject> = Api::namespaced_with(client, "default", &kind);
    let flunder = json!({
        "apiVersion": "wardle.example.com/v1beta1",
        "kind": "Flunder",
        "metadata": { "name": "f" },
        "spec": {},
    });
    create(&flunders, flunder).await;
    assert_eq!(
        flunders
            .list(&ListParams::default())
            .await
            .unwrap()
            .items
            .len(),
        1
    );
    sample.process.terminate().await.unwrap();
}
