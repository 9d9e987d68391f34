//! Tests *foreign* bans, which a crawler reports about a pool of another namespace. Their cooldowns
//! also keep the pool's other users away, so one namespace may cause only a few such shared
//! cooldowns in an hour: two, in a pool of ten exits.

use std::time::Duration;

use aggregated_api::store::Op;
use crawl_api::pool::ProxyPool;
use lease_apiserver::allocator::testing;
use serde_json::json;

use super::{Caller, Server};
use crate::lease;

const CRAWLER: Caller = Caller::named("crawler");

impl Server {
    /// Adds the pool `fleet/eu`, whose exits are `203.0.113.<number>`.
    pub(super) fn foreign_pool(&self, numbers: impl Iterator<Item = usize>) {
        let pool = json!({
            "apiVersion": "crawl.example.com/v1alpha1", "kind": "ProxyPool",
            "metadata": {"name": "eu", "namespace": "fleet"},
            "spec": {"replicas": 1, "template": {"spec": {"mode": "External"}}},
        });
        let pool: ProxyPool = serde_json::from_value(pool).unwrap();
        self.context.cluster.insert_pool(testing::pool(), pool);
        for number in numbers {
            let mut proxy = testing::proxy(&number.to_string(), 9);
            proxy.exit_ip = Some(format!("203.0.113.{number}").into());
            self.context.allocator.observe_proxy(proxy);
        }
    }

    /// Leases `exits` exits of that pool, and reports a ban for each. Returns the number of shared
    /// cooldowns afterwards.
    async fn ban_foreign_exits(&self, exits: usize) -> usize {
        let spec =
            json!({"poolRef": {"namespace": "fleet", "name": "eu"}, "target": "shop.example"});
        for _ in 0..exits {
            let (code, made) = self.create(&CRAWLER, &lease("x", &spec)).await;
            assert_eq!(code, 201, "{made}");
            let (_, report) = self
                .report(&CRAWLER, "x", &json!({"result": "Banned"}))
                .await;
            assert_eq!(report["status"]["counted"], true);
            assert_eq!(self.delete(&CRAWLER, "x").await.0, 200);
        }
        self.cooldowns_of_fleet().await
    }

    /// The number of cooldowns in the pool's namespace, which apply to all its users.
    async fn cooldowns_of_fleet(&self) -> usize {
        let path = "/apis/leases.crawl.example.com/v1alpha1/namespaces/fleet/proxycooldowns";
        self.read(path).await.unwrap()["items"]
            .as_array()
            .unwrap()
            .len()
    }
}

#[tokio::test]
async fn the_limit_on_foreign_bans_is_rebuilt_from_cooldowns_alone() {
    let server = Server::start().await;
    server.foreign_pool(0..10);
    assert_eq!(server.ban_foreign_exits(3).await, 2);
    // A store of an earlier release has the cooldowns, but no records of the bans.
    let store = &server.context.store;
    for record in store
        .list("/internal/bans/", None, None, None)
        .await
        .unwrap()
        .records
    {
        store
            .txn(Vec::new(), vec![Op::Delete(record.key)])
            .await
            .unwrap();
    }
    let server = server.restarted(Duration::from_mins(1)).await;
    server.foreign_pool(0..10);
    assert_eq!(server.ban_foreign_exits(2).await, 2);
}

#[tokio::test]
async fn foreign_bans_count_for_an_hour_across_a_restart() {
    // The first two bans use up the limit. 22 minutes later it is still used up, so two further
    // bans cause no shared cooldown. After 61 minutes they do.
    for (downtime_minutes, shared) in [(1, 0), (40, 2)] {
        let server = Server::start().await;
        server.foreign_pool(0..10);
        assert_eq!(server.ban_foreign_exits(2).await, 2);
        server.clock.advance(Duration::from_mins(21));
        let ended = async || (server.cooldowns_of_fleet().await == 0).then_some(());
        server.until("the end of the cooldowns", ended).await;
        let server = server
            .restarted(Duration::from_mins(downtime_minutes))
            .await;
        // These are new exits, because an exit that already counts against the limit may be banned
        // again.
        server.foreign_pool(10..20);
        assert_eq!(server.ban_foreign_exits(2).await, shared);
    }
}

#[tokio::test]
async fn a_proxy_is_not_blocked_by_a_ban_that_its_owner_cannot_see() {
    let server = Server::start().await;
    // The namespace `crawlers` has its own proxy with the same exit IP as the pool's only member.
    server.foreign_pool(7..8);
    server.proxy_with_exit("own", 9, "203.0.113.7");
    assert_eq!(server.ban_foreign_exits(1).await, 1);
    assert!(server.cooldowns().await.is_empty());
    let own = lease("x", &json!({"target": "shop.example"}));
    assert_eq!(server.create(&CRAWLER, &own).await.0, 201);

    let (_, report) = server
        .report(&CRAWLER, "x", &json!({"result": "Banned"}))
        .await;
    assert_eq!(
        report["status"]["counted"], true,
        "it is the first for this owner"
    );
    assert_eq!(server.cooldowns().await.len(), 1);
}
