//! Tests that the forwarder spreads connections without a sticky session over all exits, and gives exits back when others
//! need them.
//!
//! The pool has three exits, and each takes only one lease for the same site.

use std::collections::BTreeSet;

use futures::future::join_all;

use super::setup::{ANONYMOUS, Fleet, Tunnel, site};
use crate::support::wait_for;

fn count_exits(tunnels: &[Tunnel]) -> usize {
    let exits: BTreeSet<_> = tunnels.iter().map(|tunnel| &tunnel.exit).collect();
    exits.len()
}

/// Parallel tunnels make the first forwarder lease all three exits. It gives one up when a second forwarder waits, sends no
/// new tunnel through that one, and cuts none that is open.
#[tokio::test(flavor = "multi_thread")]
async fn a_crawl_spreads_over_all_exits_and_gives_one_to_a_second_forwarder() {
    let fleet = Fleet::start("forwarder-spreading", |_| {}).await;
    let first = fleet.forwarder(&[]).await;
    let shop = site(1).await;
    let mut tunnels = wait_for("a burst on all exits", async || {
        let tunnels = join_all((0..6).map(|_| first.open(ANONYMOUS, shop))).await;
        (count_exits(&tunnels) == 3).then_some(tunnels)
    })
    .await;

    // The tunnels of the first forwarder stay open, as with keep-alive.
    let second = fleet.forwarder(&[]).await;
    let taken = second.open(ANONYMOUS, shop).await;
    for tunnel in &mut tunnels {
        assert!(tunnel.works().await);
    }
    let later = first.open(ANONYMOUS, shop).await;
    assert_ne!(later.exit, taken.exit);

    // The client has several exits, and names the banned one by the local port of its tunnel.
    first
        .post(ANONYMOUS, &format!("/report?port={}", later.local_port()))
        .await
        .unwrap();
    let banned = fleet.kubectl(&["get", "proxycooldowns", "-o=jsonpath={..exitIP}"]);
    assert_eq!(banned, later.exit);
}

/// With `--rotate`, even a client that names a site takes the exits in turn. Once the forwarder has leased all three, any
/// three tunnels in a row have different exits.
#[tokio::test(flavor = "multi_thread")]
async fn with_rotation_each_connection_gets_the_next_exit() {
    let fleet = Fleet::start("forwarder-each-connection", |_| {}).await;
    let forwarder = fleet.forwarder(&["--rotate"]).await;
    let shop = site(1).await;
    let user = format!("site={}", shop.ip());
    wait_for("all exits", async || {
        forwarder.open(&user, shop).await;
        let tunnels = join_all((0..3).map(|_| forwarder.open(&user, shop))).await;
        (count_exits(&tunnels) == 3).then_some(())
    })
    .await;
    let mut tunnels = Vec::new();
    for _ in 0..9 {
        tunnels.push(forwarder.open(&user, shop).await);
    }
    assert!(tunnels.windows(3).all(|three| count_exits(three) == 3));
}
