//! Tests that the server still understands what release 0.5.0 first stored: the running totals of
//! requests that each client has reported, and the exits that were banned, which leases get last
//! even after their cooldowns.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::json;

use super::{CRAWLER, Caller, Fixture, Server, USAGES, stores_since};
use crate::lease;

/// The stores of that release and of later ones in `tests/stores`.
async fn counted_pages(server: &Server) -> u64 {
    let usages = server.read(USAGES).await.unwrap();
    usages["items"]
        .as_array()
        .unwrap()
        .iter()
        .map(|day| day["status"]["total"]["pages"].as_u64().unwrap())
        .sum()
}

#[tokio::test]
async fn totals_that_an_earlier_release_has_counted_do_not_count_again() {
    let manager = Caller::named("manager");
    for name in stores_since("9b033be1") {
        let fixture = Fixture::unpack(name);
        let server = fixture.start().await;
        let before = counted_pages(&server).await;
        let status = &server.get("lease-13").await.unwrap()["status"];
        let binding = json!({"proxyUID": status["proxy"]["uid"], "token": status["lastToken"]});
        // The first report repeats the last one that the release has got.
        for (sequence, pages, added) in [(1, 40, 0), (2, 45, 5)] {
            let sender = json!({"id": "worker", "sequence": sequence, "totals": {"ok": pages}});
            let report =
                json!({"result": "OK", "inTraffic": true, "binding": binding, "sender": sender});
            let (code, answer) = server.report(&manager, "lease-13", &report).await;
            assert_eq!(code, 201, "{name}: {answer}");
            assert_eq!(counted_pages(&server).await, before + added, "{name}");
        }
    }
}

#[tokio::test]
async fn exits_that_were_banned_under_an_earlier_release_come_last_after_their_cooldowns() {
    const SITE: &str = "remembered.example";
    for name in stores_since("9b033be1") {
        let fixture = Fixture::unpack(name);
        let banned: BTreeSet<_> = fixture
            .served("ProxyCooldown")
            .into_iter()
            .filter(|cooldown| cooldown["spec"]["target"] == SITE)
            .map(|cooldown| cooldown["spec"]["exitIP"].to_string())
            .collect();
        assert_eq!(banned.len(), 2, "{name}");

        let server = fixture.start().await;
        server.clock.advance(Duration::from_hours(7 * 24));
        // After a week, only the four cooldowns that last until 2100 are left.
        let ended = async || {
            let is_over = server.active() == 0 && server.cooldowns().await.len() == 4;
            is_over.then_some(())
        };
        server
            .until("the end of the leases and of the reported cooldowns", ended)
            .await;
        // Each of the five exits serves one lease for the site, and the two banned ones come last.
        let mut today = String::new();
        for number in 0..5 {
            let new = lease(&format!("new-{number}"), &json!({"target": SITE}));
            let (code, new) = server.create(&CRAWLER, &new).await;
            assert_eq!(code, 201, "{name}: {new}");
            let was_banned = banned.contains(&new["status"]["exitIP"].to_string());
            assert_eq!(was_banned, number >= 3, "{name}: {new}");
            let time = new["metadata"]["creationTimestamp"].as_str().unwrap();
            today = crawl_api::usage::day_of(time.parse().unwrap()).to_string();
        }
        let usage = server.read(&format!("{USAGES}/{today}")).await.unwrap();
        let activity = usage["status"]["activity"]
            .as_array()
            .unwrap()
            .iter()
            .find(|it| it["site"] == SITE)
            .unwrap();
        assert_eq!(activity["bannedProxies"], 2, "{name}: {activity}");
    }
}
