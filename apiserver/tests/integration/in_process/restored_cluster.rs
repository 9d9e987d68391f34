//! Tests that proxies are still leased after the cluster's etcd was restored from a snapshot, although they
//! then have lower resource versions than before. A lease's token is a number that rises with each grant of
//! its proxy, and it must keep rising.

use std::time::Duration;

use serde_json::json;

use super::{Caller, Server};
use crate::lease;

const CRAWLER: Caller = Caller::named("crawler");

impl Server {
    fn proxy_at_version(&self, resource_version: u64) {
        let mut proxy = Self::proxy_info("a", 5);
        proxy.resource_version = resource_version;
        self.context.allocator.observe_proxy(proxy);
    }

    async fn token_of_new_lease(&self, name: &str) -> u64 {
        let (code, created) = self.create(&CRAWLER, &lease(name, &json!({}))).await;
        assert_eq!(code, 201, "{created}");
        created["status"]["lastToken"].as_u64().unwrap()
    }
}

#[tokio::test]
async fn a_proxy_whose_version_went_back_is_leased_with_and_without_a_restart() {
    let server = Server::start().await;
    server.proxy_at_version(900);
    assert_eq!(server.token_of_new_lease("x").await, 1);

    let server = server.restarted(Duration::from_secs(1)).await;
    server.proxy_at_version(300);
    assert_eq!(server.token_of_new_lease("y").await, 2);

    // This time the version falls from 400 to 200 while the server runs. The lower one still ends
    // the drain.
    server.drain("a", 400);
    server.proxy_at_version(200);
    assert_eq!(server.token_of_new_lease("z").await, 3);
}
