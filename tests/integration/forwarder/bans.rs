//! Tests how the forwarder changes exits: when a client reports a ban, when it asks for a rotation, and when somebody else
//! starts a cooldown. The user name `account-7` is a sticky session. An exit that *rests* is in cooldown.
//!
//! Unless a test changes it, the pool has three proxies with five slots each, and an exit takes only one lease for the same
//! site. A post to `/report` without a `result` reports a ban.

use futures::future::join_all;
use kube::ResourceExt;

use super::setup::{ANONYMOUS, Fleet, Tunnel, site};

/// A session that visits two sites is banned by one of them, on each of the three exits in turn. Each ban starts one
/// cooldown, for that site only, and moves the whole session to another exit until none is left.
#[tokio::test(flavor = "multi_thread")]
async fn a_ban_closes_the_tunnels_to_its_site_and_rests_one_exit_however_often_it_is_reported() {
    let fleet = Fleet::start("forwarder-bans", |_| {}).await;
    let shop = site(1).await;
    let other = site(2).await;
    let forwarder = fleet.forwarder(&[]).await;
    let user = "account-7";
    let mut to_shop = forwarder.open(user, shop).await;
    let mut to_other = forwarder.open(user, other).await;
    // The session has visited two sites, so a report has to say which one it means.
    let unclear = forwarder.post(user, "/report").await.unwrap_err();
    assert!(unclear.contains("name the site in target="), "{unclear}");

    // Five parallel requests and a late one report the first ban. All six must be taken for the same ban.
    let report = format!("/report?target={}&httpStatus=403", shop.ip());
    for result in join_all((0..5).map(|_| forwarder.post(user, &report))).await {
        result.unwrap();
    }
    to_shop.wait_until_closed().await;
    assert!(to_other.works().await);
    let mut second = forwarder.open(user, shop).await;
    assert_ne!(second.exit, to_shop.exit);
    assert_eq!(forwarder.open(user, other).await.exit, second.exit);
    forwarder
        .post(user, &format!("{report}&exit={}", to_shop.exit))
        .await
        .unwrap();
    assert!(second.works().await, "a late report is about the old exit");
    let columns =
        "-o=jsonpath={range .items[*]}{.spec.exitIP} {.spec.target} {.status.reason};{end}";
    let cooldowns = fleet.kubectl(&["get", "proxycooldowns", columns]);
    assert_eq!(cooldowns, format!("{} {} Banned;", to_shop.exit, shop.ip()));

    // The session keeps its new exit, also in another process, which learns of the next ban.
    let elsewhere = fleet.forwarder(&[]).await;
    let mut same = elsewhere.open(user, shop).await;
    assert_eq!(same.exit, second.exit);
    forwarder.post(user, &report).await.unwrap();
    same.wait_until_closed().await;
    let third = elsewhere.open(user, shop).await.exit;
    assert_ne!(third, second.exit);
    assert_ne!(third, to_shop.exit);

    // After the third ban all exits are in cooldown for the shop, so even an anonymous client is refused.
    elsewhere.post(user, &report).await.unwrap();
    let head = elsewhere
        .assert_refuses(ANONYMOUS, shop, "NoProxyAvailable InCooldown")
        .await;
    let retry_after = head
        .lines()
        .find_map(|line| line.strip_prefix("Retry-After: "));
    assert!(retry_after.unwrap().parse::<u32>().unwrap() > 60, "{head}");
}

/// If the forwarder answered first, a client's retry could go into a tunnel that is about to close.
#[tokio::test(flavor = "multi_thread")]
async fn the_tunnels_are_closed_before_a_report_or_a_rotation_is_answered() {
    let fleet = Fleet::start("forwarder-closes-first", |_| {}).await;
    let forwarder = fleet.forwarder(&[]).await;
    let shop = site(1).await;
    let user = format!("session=a,site={}", shop.ip());
    for path in ["/rotate", "/report"] {
        let mut tunnels = Vec::new();
        for _ in 0..80 {
            tunnels.push(forwarder.open(&user, shop).await);
        }
        forwarder.post(&user, path).await.unwrap();
        // `was_closed` does not wait, so a tunnel that the forwarder is only about to close fails this check.
        assert!(tunnels.into_iter().rev().all(Tunnel::was_closed), "{path}");
    }
}

/// After two bans the server grants the site's remaining exit only once in a minute. The session must get that grant with
/// the lease that it already has, and each new tunnel must name the exit that the session has left. A second process of the
/// session needs no further grant to join it there.
#[tokio::test(flavor = "multi_thread")]
async fn after_a_second_ban_the_session_gets_the_third_exit() {
    let fleet = Fleet::start("forwarder-second-ban", |_| {}).await;
    let forwarder = fleet.forwarder(&[]).await;
    let shop = site(1).await;
    let user = format!("session=a,site={}", shop.ip());
    let mut exits = vec![forwarder.open(&user, shop).await.exit];
    for _ in 0..2 {
        forwarder.post(&user, "/report").await.unwrap();
        let tunnel = forwarder.open(&user, shop).await;
        assert_eq!(tunnel.moved_from.as_ref(), exits.last());
        assert!(!exits.contains(&tunnel.exit));
        exits.push(tunnel.exit);
    }
    assert_eq!(fleet.leases().await.len(), 1);
    let elsewhere = fleet.forwarder(&[]).await;
    assert_eq!(elsewhere.open(&user, shop).await.exit, exits[2]);
}

/// `/rotate` closes the tunnels of an exit as a ban does, but it blames nobody, so no cooldown starts.
#[tokio::test(flavor = "multi_thread")]
async fn rotation_changes_the_exit_and_rests_none() {
    let fleet = Fleet::start("forwarder-rotation", |pool| pool.replicas = Some(2)).await;
    let forwarder = fleet.forwarder(&[]).await;
    let shop = site(1).await;
    let mut first = forwarder.open("site=shop.example.com", shop).await;
    forwarder
        .post("site=shop.example.com", "/rotate")
        .await
        .unwrap();
    first.wait_until_closed().await;
    assert_ne!(
        forwarder.open("site=shop.example.com", shop).await.exit,
        first.exit
    );
    assert_eq!(fleet.kubectl(&["get", "proxycooldowns", "-o=name"]), "");

    // An anonymous client with an open tunnel gets a second lease for its site. Then it has to say which exit it means.
    let mut first = forwarder.open(ANONYMOUS, shop).await;
    let mut second = forwarder
        .wait_for_other_exit(ANONYMOUS, shop, &first.exit)
        .await;
    let rotate = format!("/rotate?target={}", shop.ip());
    let unclear = forwarder.post(ANONYMOUS, &rotate).await.unwrap_err();
    assert!(unclear.contains("several exits"), "{unclear}");
    forwarder
        .post(ANONYMOUS, &format!("{rotate}&exit={}", first.exit))
        .await
        .unwrap();
    first.wait_until_closed().await;
    assert!(second.works().await);
}

/// An administrator starts a cooldown for an exit that is in use. Each kind of client then gets another exit for new
/// tunnels to that site, but its open tunnel keeps working.
#[tokio::test(flavor = "multi_thread")]
async fn a_cooldown_moves_new_connections_to_its_site_and_no_others() {
    let fleet = Fleet::start("forwarder-cooldowns", |_| {}).await;
    let forwarder = fleet.forwarder(&[]).await;
    let unaffected = site(9).await;
    // Each client has a site of its own, so that the cooldowns do not add up. `127.0.9.2` is the address of site 2.
    for (number, user) in [(1, "account-7"), (2, "site=127.0.9.2"), (3, ANONYMOUS)] {
        let shop = site(number).await;
        let mut open = forwarder.open(user, shop).await;
        let proxy = fleet.proxy_with(&open.exit).await.name_any();
        let target = shop.ip().to_string();
        fleet
            .px(&["cool", &proxy, "--site", &target, "--for=1h"])
            .await;
        forwarder.wait_for_other_exit(user, shop, &open.exit).await;
        assert!(open.works().await);
        if user == "account-7" {
            // The session has left its exit only for the site with the cooldown.
            assert_eq!(forwarder.open(user, unaffected).await.exit, open.exit);
        }
    }
}
