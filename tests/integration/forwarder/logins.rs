//! Tests the forwarder with a login for each lease, where the end of a lease also ends its login.
//!
//! tests/e2e/test_forwarder_logins.py has the cases that need the npm package or a laptop's sleep.

use kube::ResourceExt;

use super::setup::{ANONYMOUS, Fleet, site};
use crate::support::wait_for;

async fn fleet_with_logins(namespace: &'static str) -> Fleet {
    Fleet::start(namespace, |pool| {
        pool.template.spec.auth.as_mut().unwrap().per_lease = true;
    })
    .await
}

/// Two clients report that they stream a body, and a third one is done. The lease of the third is the youngest, so when it
/// has been released for being idle, the others would have been too.
#[tokio::test(flavor = "multi_thread")]
async fn a_streamed_body_keeps_its_lease_until_its_end_or_a_drain() {
    let fleet = fleet_with_logins("forwarder-streams").await;
    let forwarder = fleet.forwarder(&["--release-after=1s"]).await;
    let mut pages = Vec::new();
    for (user, is_streaming) in [("account-7", true), (ANONYMOUS, true), ("done", false)] {
        let turn = forwarder.turn(user, "target=shop.example").await;
        let id = turn["id"].as_str().unwrap();
        let report = format!("id={id}&httpStatus=200&stream={is_streaming}");
        pages.push((forwarder.turn(user, &report).await, turn));
    }
    fleet.wait_for_leases(2).await;

    let (answer, _) = &pages[0];
    let end = format!("id={}", answer["id"].as_str().unwrap());
    forwarder.turn("account-7", &end).await;
    fleet.wait_for_leases(1).await;
    assert_eq!(fleet.leases().await[0].spec.session, None);

    let (_, turn) = &pages[1];
    let proxy = fleet.proxy_with(turn["exitIP"].as_str().unwrap()).await;
    fleet
        .px(&["drain", &proxy.name_any(), "--wait", "--timeout=1m"])
        .await;
}

/// The session leaves its exit while a turn is open there. Once the proxy refuses that login, the turn's connections must go
/// through the new lease.
#[tokio::test(flavor = "multi_thread")]
async fn the_connection_of_a_turn_whose_login_has_ended_gets_the_next_lease() {
    let fleet = fleet_with_logins("forwarder-ended-login").await;
    let forwarder = fleet.forwarder(&[]).await;
    let shop = site(1).await;
    let turn = forwarder.turn("account-7", &format!("target={shop}")).await;
    forwarder.post("account-7", "/rotate").await.unwrap();
    let next = forwarder.open("account-7", shop).await;
    assert_ne!(turn["exitIP"], next.exit);
    let user = turn["user"].as_str().unwrap();
    wait_for("the new exit", async || {
        // Until the proxy hears that the login has ended, it opens a tunnel, which the forwarder closes.
        let opened = forwarder.try_open(user, shop).await;
        if let Err(head) = &opened {
            assert!(!head.starts_with("HTTP/"), "{head}");
        }
        opened.ok().filter(|tunnel| tunnel.exit == next.exit)
    })
    .await;
}
