//! Builds the minimal server that this crate's README shows, and tests it with kubectl on a real
//! control plane.

use std::sync::Arc;

use aggregated_api::registry::Resource;
use aggregated_api::server::{Server, ServerConfig};
use aggregated_api::store::redb::{Options, RedbStore};
use devcluster::Cluster;
use runtime_kit::tls::{KeyPairFiles, ReloadingCertificate, install_default_provider};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

#[derive(kube::CustomResource, Clone, Debug, Deserialize, Serialize, JsonSchema)]
#[kube(group = "example.com", version = "v1", kind = "Ticket", namespaced)]
struct TicketSpec {
    #[schemars(range(min = 1))]
    seats: u8,
}

/// Runs a command of kubectl that must succeed, and returns its output.
fn kubectl(cluster: &Cluster, args: &[&str]) -> String {
    run_kubectl(cluster, true, args)
}

/// Runs a command of kubectl that must fail, and returns its output.
fn kubectl_fails(cluster: &Cluster, args: &[&str]) -> String {
    run_kubectl(cluster, false, args)
}

fn run_kubectl(cluster: &Cluster, succeeds: bool, args: &[&str]) -> String {
    let output = tokio::task::block_in_place(|| cluster.kubectl(args)).unwrap();
    let text = [output.stdout, output.stderr].concat();
    let text = String::from_utf8(text).unwrap();
    assert_eq!(output.status.success(), succeeds, "{args:?}: {text}");
    text
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: conformance; needs: pinned-kubernetes"]
async fn kubectl_creates_reads_changes_and_deletes_objects_of_a_minimal_server() {
    install_default_provider();
    let cluster = Cluster::start(devcluster::Options::default())
        .await
        .unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let registered = cluster.register_apiservice("example.com", "v1", port);
    let files = registered.await.unwrap().files;
    let files = KeyPairFiles {
        certificate: files.cert,
        key: files.key,
    };
    let client = cluster.client().await.unwrap();
    let store = Arc::new(RedbStore::in_memory(Options::default()).unwrap());
    let certificate = ReloadingCertificate::load(files).await.unwrap();
    let config = ServerConfig::new(client, store, listener, certificate);
    let stop = CancellationToken::new();
    let shutdown = stop.clone().cancelled_owned();

    let server = Server::start(config).await.unwrap();
    let tickets = server.collection::<Ticket>().unwrap();
    let running = tokio::spawn(
        server
            .resource(Resource::crud(tickets.clone()))
            .run(shutdown),
    );

    let available = cluster.wait_apiservice_available("example.com", "v1");
    available.await.unwrap();
    let manifest = |seats| {
        let path = cluster.dir().join("ticket.yaml");
        let text = format!(
            "apiVersion: example.com/v1\nkind: Ticket\nmetadata: {{name: a}}\nspec: {{seats: {seats}}}\n"
        );
        std::fs::write(&path, text).unwrap();
        path.to_str().unwrap().to_owned()
    };
    let refused = kubectl_fails(&cluster, &["create", "-f", &manifest(0)]);
    assert!(refused.contains("spec.seats"), "{refused}");
    kubectl(&cluster, &["create", "-f", &manifest(2)]);
    let exists = kubectl_fails(&cluster, &["create", "-f", &manifest(2)]);
    assert!(exists.contains("AlreadyExists"), "{exists}");
    let patch = r#"{"spec": {"seats": 3}}"#;
    let patch = ["patch", "tickets", "a", "--type=merge", "--patch", patch];
    kubectl(&cluster, &patch);
    let table = kubectl(&cluster, &["get", "tickets"]);
    assert!(table.starts_with("NAME"), "{table}");
    let seats = tickets.get("default", "a").map(|ticket| ticket.spec.seats);
    assert_eq!(seats, Some(3));
    kubectl(&cluster, &["delete", "ticket", "a"]);
    assert!(tickets.list().is_empty());

    stop.cancel();
    running.await.unwrap().unwrap();
}
