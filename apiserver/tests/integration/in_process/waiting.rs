//! Tests the race between the end of a lease's wait and the grant of a proxy to that lease.

use serde_json::json;

use super::{Caller, Server};
use crate::lease;

const CRAWLER: Caller = Caller::named("system:serviceaccount:crawlers:crawler");

#[tokio::test]
async fn a_lease_that_gets_a_proxy_at_the_end_of_its_wait_keeps_it() {
    let server = Server::start().await;
    server.proxy("a", 1);
    server.create(&CRAWLER, &lease("x", &json!({}))).await;
    let waits = lease("waits", &json!({"waitSeconds": 30}));
    let (_, pending) = server.create(&CRAWLER, &waits).await;
    let uid = pending["metadata"]["uid"].as_str().unwrap();
    let before = server.context.allocator.lease(uid).unwrap();
    let is_bound = async || {
        let lease = server.get("waits").await.unwrap();
        (lease["status"]["phase"] == "Bound").then_some(())
    };
    server.delete(&CRAWLER, "x").await;
    server.until("the lease to be bound", is_bound).await;
    // The controller acts on its older view, in which the lease still waited. That must not end the
    // lease.
    server.context.expire(&before).await.unwrap();
    assert_eq!(is_bound().await, Some(()));
}
