//! The runs of the model-based test, in which a driver takes random steps and compares every
//! response with its own record of the store. They cover both stores, with servers in this process
//! and in processes that are killed.

use std::sync::Arc;

use aggregated_api::registry::HistoryLimits;
use aggregated_api::store::Store;
use aggregated_api::store::redb::{Options, RedbStore};
use serde_json::json;

use crate::client::Client;
use crate::common::Server;
use crate::driver::Driver;
use crate::etcd::Etcd;
use crate::model::version;
use crate::replicas::Replicas;
use crate::writes::collection;

fn setting(name: &str, default: u64) -> u64 {
    std::env::var_os(name).map_or(default, |value| {
        value.to_str().unwrap().parse().expect("a number")
    })
}

/// Takes `steps` random steps. The driver counts what happens by name, and the run fails if one of
/// the names in `required` is missing.
async fn run(replicas: Replicas, seed: u64, steps: u64, required: &[&str]) {
    let seed = setting("STATEFUL_SEED", seed);
    let steps = setting("STATEFUL_STEPS", steps);
    println!("STATEFUL_SEED={seed} STATEFUL_STEPS={steps}");
    let mut driver = Driver::new(seed, replicas).await;
    for _ in 0..steps {
        driver.step().await;
    }
    driver.finish().await;
    println!("{:?}", driver.counts());
    for event in required {
        assert!(
            driver.counts().contains_key(event),
            "no {event} in this run"
        );
    }
}

/// The names, as the driver counts them, of what must happen at least once in every run.
const ALWAYS_REQUIRED: [&str; 14] = [
    "created",
    "modified",
    "deleted",
    "collections deleted",
    "events",
    "watches from a revision",
    "watches with initial events and a bookmark",
    "watches with initial events",
    "watches resumed",
    "lists",
    "exact lists",
    "pages",
    "lists in pages",
    "restarts",
];

fn store_in_memory() -> Arc<dyn Store> {
    Arc::new(RedbStore::in_memory(Options::default()).unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_server() {
    let replicas = Replicas::in_process(vec![store_in_memory()], HistoryLimits::default()).await;
    let mut required = ALWAYS_REQUIRED.to_vec();
    required.extend(["bookmarks", "streams ended", "compactions"]);
    let seed = 1;
    let steps = 700;
    run(replicas, seed, steps, &required).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "group: slow"]
async fn two_servers_with_one_store_and_a_short_history() {
    let store = store_in_memory();
    let limits = HistoryLimits {
        changes: 20,
        ..HistoryLimits::default()
    };
    let replicas = Replicas::in_process(vec![Arc::clone(&store), store], limits).await;
    let mut required = ALWAYS_REQUIRED.to_vec();
    required.extend(["bookmarks", "streams ended", "compactions", "expired"]);
    let seed = 2;
    let steps = 700;
    run(replicas, seed, steps, &required).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "group: slow"]
async fn a_killed_process_with_a_redb_file() {
    let folder = tempfile::tempdir().unwrap();
    let store_url = format!("redb:{}", folder.path().join("db").display());
    let replicas = Replicas::processes(store_url, 1).await;
    let mut required = ALWAYS_REQUIRED.to_vec();
    required.extend(["kills during a write", "lost responses"]);
    let seed = 3;
    let steps = 300;
    run(replicas, seed, steps, &required).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "group: slow"]
async fn two_killed_processes_with_etcd() {
    let etcd = Etcd::start(&[]).await;
    let replicas = Replicas::processes(format!("etcd:{}", etcd.url(0)), 2).await;
    let mut required = ALWAYS_REQUIRED.to_vec();
    required.extend(["kills during a write", "lost responses"]);
    let seed = 4;
    let steps = 250;
    run(replicas, seed, steps, &required).await;
}

/// A server that started after a deletion cannot list the deleted object at an older revision.
#[tokio::test]
async fn a_list_at_a_compacted_revision_fails() {
    let store = store_in_memory();
    let server = Server::on(Arc::clone(&store)).await;
    server.create("a", json!({})).await;
    let revision_with_b = version(&server.create("b", json!({})).await).unwrap();
    let path = format!("{}/b", collection(Some("ns")));
    assert_eq!(server.call("DELETE", &path, None).await.0, 200);
    for n in 0..3 {
        server.create(&format!("later-{n}"), json!({})).await;
    }
    let exact = format!(
        "{}?resourceVersion={revision_with_b}&resourceVersionMatch=Exact",
        collection(None)
    );
    let (status, list) = server.call("GET", &exact, None).await;
    assert_eq!(status, 200);
    assert_eq!(list["items"].as_array().unwrap().len(), 2);

    let latest = store.revision();
    for name in ["a", "later-0", "later-1", "later-2"] {
        let path = format!("{}/{name}", collection(Some("ns")));
        assert_eq!(server.call("DELETE", &path, None).await.0, 200);
    }
    store.compact(latest).await.unwrap();
    let started = Client::InProcess(Arc::new(Server::on(store).await));
    let (status, gone) = started.call("GET", &exact, None).await.unwrap();
    assert_eq!((status, &gone["reason"]), (410, &json!("Expired")));
}
