//! Tests watches that start at a revision which the server no longer has in memory, so that it must read the history
//! from its store. The test runs with redb and with etcd.

use std::sync::Arc;

use crate::common::{COLLECTION, Server};
use crate::etcd::Etcd;
use aggregated_api::registry::HistoryLimits;
use aggregated_api::store::Store;
use aggregated_api::store::redb::{Options, RedbStore};
use runtime_kit::clock::SystemClock;
use serde_json::{Value, json};

fn version(object: &Value) -> u64 {
    let text = object["metadata"]["resourceVersion"].as_str();
    text.and_then(|text| text.parse().ok()).unwrap()
}

/// Type, name and version of an event.
type Received = (String, String, u64);

/// The next events of a watch.
async fn next_events(server: &Server, query: &str, count: usize) -> Vec<Received> {
    let path = format!("{COLLECTION}?watch=true&{query}");
    let mut events = server.watch(&path, "application/json").await;
    let mut received = Vec::new();
    for _ in 0..count {
        let event = events.next().await.unwrap();
        let object = &event["object"];
        received.push((
            event["type"].as_str().unwrap().to_owned(),
            object["metadata"]["name"]
                .as_str()
                .unwrap_or_default()
                .to_owned(),
            version(object),
        ));
    }
    received
}

/// A watch starts with changes from the store that the server no longer has in memory, and continues with new changes.
async fn a_watch_begins_before_the_history_in_memory(store: Arc<dyn Store>) {
    // The server keeps only the last two changes in memory.
    let limits = HistoryLimits {
        changes: 2,
        bytes: usize::MAX,
    };
    let server = Server::with(Arc::clone(&store), SystemClock::shared(), limits).await;
    let label = |value: &str| json!({"metadata": {"labels": {"app": value}}});
    let patch = async |name: &str, body: Value| {
        let path = format!("{COLLECTION}/{name}");
        let (status, body) = server.call("PATCH", &path, Some(body)).await;
        assert_eq!(status, 200, "{body}");
        version(&body)
    };
    // Each of these is the resource version of a change. The object `a` leaves the selector `app=x`, and enters it
    // again.
    let before = version(&server.create("before", json!({})).await);
    let added = version(&server.create("a", label("x")).await);
    let left = patch("a", label("y")).await;
    let entered = patch("a", label("x")).await;
    let other = version(&server.create("b", label("y")).await);
    let (status, _) = server
        .call("DELETE", &format!("{COLLECTION}/a"), None)
        .await;
    assert_eq!(status, 200);
    let (_, list) = server.call("GET", COLLECTION, None).await;
    let deleted = version(&list);
    let last = version(&server.create("c", label("x")).await);
    let event = |kind: &str, name: &str, version| (kind.to_owned(), name.to_owned(), version);

    assert_eq!(
        next_events(&server, &format!("resourceVersion={before}"), 6).await,
        [
            event("ADDED", "a", added),
            event("MODIFIED", "a", left),
            event("MODIFIED", "a", entered),
            event("ADDED", "b", other),
            event("DELETED", "a", deleted),
            event("ADDED", "c", last),
        ]
    );
    assert_eq!(
        next_events(
            &server,
            &format!("resourceVersion={before}&labelSelector=app%3Dx"),
            5
        )
        .await,
        [
            event("ADDED", "a", added),
            event("DELETED", "a", left),
            event("ADDED", "a", entered),
            event("DELETED", "a", deleted),
            event("ADDED", "c", last),
        ]
    );

    // A watch that has caught up continues with new changes.
    let path = format!("{COLLECTION}?watch=true&resourceVersion={other}");
    let mut events = server.watch(&path, "application/json").await;
    assert_eq!(events.next_summary().await, "DELETED a");
    assert_eq!(events.next_summary().await, "ADDED c");
    for name in ["d", "e", "f"] {
        server.create(name, json!({})).await;
        assert_eq!(events.next_summary().await, format!("ADDED {name}"));
    }

    // After a compaction, only watches from the compacted revision on can start.
    store.compact(deleted).await.unwrap();
    let path = format!("{COLLECTION}?watch=true&resourceVersion={before}");
    let mut events = server.watch(&path, "application/json").await;
    let refused = events.next().await.unwrap();
    assert_eq!(refused["type"], "ERROR", "{refused}");
    let status = &refused["object"];
    assert_eq!(status["code"], 410);
    assert_eq!(status["reason"], "Expired");
    let message = status["message"].as_str().unwrap();
    assert!(
        message.starts_with(&format!("too old resource version: {before} (")),
        "{message}"
    );
    assert!(events.next().await.is_none(), "an error ends the watch");
    assert_eq!(
        next_events(&server, &format!("resourceVersion={deleted}"), 1).await,
        [event("ADDED", "c", last)]
    );
}

#[tokio::test]
async fn a_watch_reads_older_history_from_redb() {
    let store = RedbStore::in_memory(Options::default()).unwrap();
    a_watch_begins_before_the_history_in_memory(Arc::new(store)).await;
}

#[tokio::test]
async fn a_watch_reads_older_history_from_etcd() {
    let etcd = Etcd::start(&[]).await;
    let store = etcd.connect("/wardle").await;
    a_watch_begins_before_the_history_in_memory(Arc::new(store)).await;
}
