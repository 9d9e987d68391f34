//! Tests requests that a server has to refuse: too many from one user, bodies that never end, objects that take too
//! much space, requests while the store is down, a path with an empty namespace, and a format that the response cannot have.
//!
//! The objects are flunders, a made-up kind. `Server::call` returns the status code and the body.

use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use crate::common::{COLLECTION, Server};
use aggregated_api::registry::HistoryLimits;
use aggregated_api::store::Error;
use aggregated_api::store::redb::{Options, RedbStore};
use aggregated_api::store::testing::FaultyStore;
use axum::body::Body;
use bytes::Bytes;
use http::{Request, Response};
use http_body_util::BodyExt;
use runtime_kit::clock::SteppedClock;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

/// A create by a user who is in no group.
fn post(user: &str, body: Body) -> Request<Body> {
    post_in_group(user, "", body)
}

fn post_in_group(user: &str, groups: &str, body: Body) -> Request<Body> {
    Request::post(COLLECTION)
        .header("x-test-user", user)
        .header("x-test-group", groups)
        .body(body)
        .unwrap()
}

fn flunder(name: &str) -> Body {
    Body::from(json!({"metadata": {"name": name}, "spec": {}}).to_string())
}

async fn text(response: Response<Body>) -> String {
    let body = response.into_body().collect().await.unwrap();
    String::from_utf8(body.to_bytes().to_vec()).unwrap()
}

#[tokio::test]
async fn an_empty_namespace_in_the_path_deletes_nothing() {
    let store = Arc::new(RedbStore::in_memory(Options::default()).unwrap());
    let clock = Arc::new(SteppedClock::default());
    let server = Server::with(store, clock, HistoryLimits::default()).await;
    let created = server.send(post("bob", flunder("a"))).await;
    assert_eq!(created.status(), 201);
    let (before, after) = COLLECTION.split_once("/namespaces/").unwrap();
    let (_namespace, resource) = after.split_once('/').unwrap();
    let delete = Request::delete(format!("{before}/namespaces//{resource}"))
        .header("x-test-user", "bob")
        .body(Body::empty())
        .unwrap();
    let response = server.send(delete).await;
    assert_eq!(response.status(), 400);
    assert!(
        text(response)
            .await
            .contains("Namespace parameter required.")
    );
    let object = Request::get(format!("{COLLECTION}/a"))
        .header("x-test-user", "bob")
        .body(Body::empty())
        .unwrap();
    assert_eq!(server.send(object).await.status(), 200);
}

type BodyChunk = Result<Bytes, Error>;

/// Returns a request body, and the sender that feeds it. The body ends only when that sender is dropped.
fn slow_body() -> (mpsc::Sender<BodyChunk>, Body) {
    let (sender, receiver) = mpsc::channel(1);
    (sender, Body::from_stream(ReceiverStream::new(receiver)))
}

/// Bob begins 400 creates whose bodies never end, which is more than the 200 writes that may be under way. They do not count as
/// writes while their bodies are incomplete, so other creates succeed, even his own. In the end, they time out.
#[tokio::test]
async fn unfinished_request_bodies_do_not_block_other_writes() {
    let clock = SteppedClock::default();
    let store = Arc::new(RedbStore::in_memory(Options::default()).unwrap());
    let limits = HistoryLimits::default();
    let server = Server::with(store, Arc::new(clock.clone()), limits).await;
    let (senders, mut unfinished): (Vec<_>, Vec<_>) = (0..400)
        .map(|_| {
            let (sender, body) = slow_body();
            (sender, Box::pin(server.send(post("bob", body))))
        })
        .unzip();
    for request in &mut unfinished {
        assert!(futures::poll!(request).is_pending());
        tokio::task::yield_now().await;
    }
    for (user, name) in [("alice", "a"), ("bob", "b")] {
        let created = server.send(post(user, flunder(name))).await;
        assert_eq!(created.status(), 201);
    }
    // This is the timeout of a write.
    clock.advance(Duration::from_secs(34));
    for request in unfinished {
        assert_eq!(request.await.status(), 504);
    }
    drop(senders);
}

#[tokio::test]
async fn only_a_user_whose_bodies_use_half_of_the_memory_is_refused() {
    let server = Server::start().await;
    let mut unfinished = Vec::new();
    // Bob sends unfinished bodies of 2 MiB each until one is refused. Sixteen of them, or 32 MiB,
    // are half of the memory for request bodies.
    let refused = loop {
        let (sender, body) = slow_body();
        let part = Bytes::from(vec![b' '; 2 << 20]);
        sender.try_send(Ok(part)).unwrap();
        let mut request = Box::pin(server.send(post("bob", body)));
        match futures::poll!(&mut request) {
            Poll::Ready(refused) => break refused,
            Poll::Pending => unfinished.push((sender, request)),
        }
        tokio::task::yield_now().await;
    };
    assert_eq!(unfinished.len(), 16);
    assert_eq!(refused.status(), 429);
    assert_eq!(refused.headers()["retry-after"], "1");
    let created = server.send(post("alice", flunder("a"))).await;
    assert_eq!(created.status(), 201);
}

// Responds like k8s.io/apiserver/pkg/server/filters/maxinflight.go. The limit of 200 is that of config.go.
#[tokio::test]
async fn a_user_with_half_of_the_writes_under_way_gets_429_unless_a_master() {
    let store = FaultyStore::in_memory().unwrap();
    let server = Server::on(Arc::<FaultyStore>::clone(&store)).await;
    // While the store is stalled, bob starts 100 writes, which is half of the limit.
    let stalled = store.stall().await;
    let mut writes: Vec<_> = (0..100)
        .map(|n| Box::pin(server.send(post("bob", flunder(&format!("b{n}"))))))
        .collect();
    for write in &mut writes {
        assert!(futures::poll!(write).is_pending());
        tokio::task::yield_now().await;
    }

    let refused = server.send(post("bob", flunder("c"))).await;
    assert_eq!(refused.status(), 429);
    let header = |name: &str| refused.headers()[name].to_str().unwrap().to_owned();
    assert_eq!(header("retry-after"), "1");
    assert_eq!(header("content-type"), "text/plain; charset=utf-8");
    assert_eq!(
        text(refused).await,
        "Too many requests, please try again later.\n"
    );
    // Bob can still read. Other users can write, and so can bob as a member of `system:masters`.
    assert_eq!(server.call("GET", COLLECTION, None).await.0, 200);
    writes.push(Box::pin(server.send(post("alice", flunder("a")))));
    writes.push(Box::pin(server.send(post_in_group(
        "bob",
        "system:masters",
        flunder("m"),
    ))));
    for write in writes.iter_mut().skip(100) {
        assert!(futures::poll!(write).is_pending(), "not refused");
    }

    drop(stalled);
    for write in writes {
        assert_eq!(write.await.status(), 201);
    }
    assert_eq!(server.send(post("bob", flunder("c"))).await.status(), 201);
}

#[tokio::test]
async fn a_namespace_cannot_use_more_space_than_is_left_for_others() {
    let store = FaultyStore::in_memory().unwrap();
    store.set_capacity_bytes(64 << 10);
    let server = Server::on(Arc::<FaultyStore>::clone(&store)).await;
    let large = || json!({"metadata": {"annotations": {"a": "x".repeat(8 << 10)}}, "spec": {}});
    let create = async |path: &str, name: &str| {
        let mut flunder = large();
        flunder["metadata"]["name"] = json!(name);
        // The cache counts the stored bytes, and a list waits for the cache.
        server.call("GET", COLLECTION, None).await;
        server.call("POST", path, Some(flunder)).await
    };
    // Objects can use half of the store's 64 KiB, and one namespace half of that. Two flunders of 8
    // KiB use that up.
    for name in ["a", "b"] {
        assert_eq!(create(COLLECTION, name).await.0, 201);
    }
    let (status, refused) = create(COLLECTION, "c").await;
    assert_eq!((status, &refused["reason"]), (403, &json!("Forbidden")));
    let message = refused["message"].as_str().unwrap();
    // The message has the bytes that the namespace uses. That is a little more than 16,384, so only the first digit is checked.
    assert!(message.contains("\"ns\" take 1"), "{message}");
    let repeated = create(COLLECTION, "a").await.0;
    assert_eq!(repeated, 409, "a refused object needs no space");
    let one = format!("{COLLECTION}/a");
    // In the full namespace, an object may shrink but not grow.
    let grown = json!({"metadata": {"annotations": {"b": "x"}}});
    assert_eq!(server.call("PATCH", &one, Some(grown)).await.0, 403);
    let shrunk = json!({"metadata": {"annotations": {"a": "x"}}});
    assert_eq!(server.call("PATCH", &one, Some(shrunk)).await.0, 200);

    // Another namespace still has room, and so has `ns` after a delete.
    let other = COLLECTION.replace("/ns/", "/other/");
    assert_eq!(create(&other, "a").await.0, 201);
    assert_eq!(server.call("DELETE", &one, None).await.0, 200);
    assert_eq!(create(COLLECTION, "c").await.0, 201);
}

// Responds like k8s.io/apiserver/pkg/registry/generic/registry, storage/errors and apimachinery's NewServerTimeout.
#[tokio::test]
async fn an_unavailable_store_is_reported_as_server_timeout() {
    let store = FaultyStore::in_memory().unwrap();
    let server = Server::on(Arc::<FaultyStore>::clone(&store)).await;
    server.create("a", json!({})).await;
    store.set_down(true);
    let one = format!("{COLLECTION}/a");
    let body = || Some(json!({"metadata": {"name": "b"}, "spec": {}}));
    for (method, path, body, operation) in [
        ("GET", COLLECTION, None, "list"),
        ("GET", &one, None, "get"),
        ("POST", COLLECTION, body(), "create"),
        (
            "PATCH",
            &one,
            Some(json!({"metadata": {"labels": {"a": "b"}}})),
            "update",
        ),
        ("DELETE", &one, None, "delete"),
    ] {
        let (status, answer) = server.call(method, path, body).await;
        assert_eq!(status, 500, "{answer}");
        assert_eq!(
            answer,
            json!({
                "kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Failure",
                "message": format!("The {operation} operation against flunders.wardle.example.com could not be completed at this time, please try again."),
                "reason": "ServerTimeout",
                "details": {"name": operation, "group": "wardle.example.com", "kind": "flunders", "retryAfterSeconds": 2},
                "code": 500,
            })
        );
    }
    store.set_down(false);
    assert_eq!(server.call("GET", &one, None).await.0, 200);
}

// Responds like k8s.io/apiserver/pkg/registry/rest/table.go.
/// The response of the subresource `poke` has no metadata, so it cannot be shown as a table. The server must refuse the request
/// before it carries it out, which would write the word into the flunder's status.
#[tokio::test]
async fn a_body_without_metadata_has_no_table() {
    let server = Server::start().await;
    server.create("a", json!({})).await;
    let poke = async |accept: &str| {
        let request = Request::post(format!("{COLLECTION}/a/poke"))
            .header("x-test-user", "bob")
            .header("accept", accept)
            .body(Body::from(json!({"word": "w"}).to_string()))
            .unwrap();
        let response = server.send(request).await;
        let status = response.status().as_u16();
        (
            status,
            serde_json::from_str::<Value>(&text(response).await).unwrap(),
        )
    };
    let (status, refusal) = poke("application/json;as=Table;v=v1;g=meta.k8s.io").await;
    assert_eq!((status, &refusal["reason"]), (406, &json!("NotAcceptable")));
    assert_eq!(
        refusal["message"],
        "the resource flunders.wardle.example.com does not support being converted to a Table"
    );
    let (_, flunder) = server.call("GET", &format!("{COLLECTION}/a"), None).await;
    assert_eq!(
        flunder["status"],
        Value::Null,
        "nothing was done: {flunder}"
    );
    assert_eq!(poke("application/json").await.0, 201);
}
