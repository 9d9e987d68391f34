//! Tests clients of the forwarder that take a *turn* for each request, as docs/reference/protocol.md describes.
//!
//! Such a client asks `/turn` before it sends a request, and reports the response there. The answer names an exit and an action:
//! `Fetch` or `Retry` the page, `Stop`, or `Control`, which is a request for another page that shows whether the exit works at all.
//! The user name `account-7` is a sticky session, and a *crawl* is the traffic to one site without a session.

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use runtime_kit::SystemClock;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::setup::{ANONYMOUS, Fleet, Forwarder, site};
use crate::support::{TIMEOUT, wait_for};

/// This status stands for a 429 with `Retry-After: 3600`.
const LIMITED_FOR_AN_HOUR: u16 = 3600;

fn text<'a>(turn: &'a Value, field: &str) -> &'a str {
    turn[field].as_str().unwrap()
}

/// One request that a client has sent for a page.
#[derive(Debug)]
struct SentRequest {
    action: String,
    exit: String,
    status: u16,
}

/// Takes turns for one page until the forwarder says `Stop`, and returns the requests. `respond` plays the site: it gets the
/// action and the exit, and returns a status.
async fn fetch(
    forwarder: &Forwarder,
    user: &str,
    site: SocketAddr,
    respond: impl Fn(&str, &str) -> u16,
) -> Vec<SentRequest> {
    let mut requests = Vec::new();
    let mut turn = forwarder.turn(user, &format!("target={site}")).await;
    while turn["action"] != "Stop" {
        let exit = forwarder.open(text(&turn, "user"), site).await.exit;
        assert_eq!(turn["exitIP"], exit);
        let status = respond(text(&turn, "action"), &exit);
        let action = text(&turn, "action").to_owned();
        requests.push(SentRequest {
            action,
            exit,
            status,
        });
        let reported = if status == LIMITED_FOR_AN_HOUR {
            "429&retryAfterSeconds=3600".to_owned()
        } else {
            status.to_string()
        };
        let report = format!(
            "id={}&httpStatus={reported}&control=true",
            text(&turn, "id")
        );
        turn = forwarder.turn(user, &report).await;
    }
    requests
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forbidden_page_blames_no_exit_and_a_page_that_comes_elsewhere_does() {
    let fleet = Fleet::start("forwarder-turns-page", |_| {}).await;
    let forwarder = fleet.forwarder(&[]).await;
    let shop = site(1).await;
    let other = site(2).await;
    // The site forbids each page on all exits. The first page takes three attempts and later ones
    // only two, also for the session, which shares what the crawl has learned about the host.
    for (user, attempts) in [(ANONYMOUS, 3), (ANONYMOUS, 2), ("account-7", 2)] {
        let forbids = |action: &str, _: &str| if action == "Control" { 200 } else { 403 };
        let requests = fetch(&forwarder, user, shop, forbids).await;
        assert_eq!(
            requests
                .iter()
                .filter(|request| request.status == 403)
                .count(),
            attempts,
            "{requests:?}"
        );
        if user != ANONYMOUS {
            assert!(
                requests
                    .iter()
                    .all(|request| request.exit == requests[0].exit)
            );
        }
    }
    let banned = fetch(&forwarder, ANONYMOUS, other, |_, _| 200)
        .await
        .remove(0)
        .exit;
    wait_for("a refusal that counts", async || {
        let bans = |_: &str, exit: &str| if exit == banned { 403 } else { 200 };
        let requests = fetch(&forwarder, ANONYMOUS, other, bans).await;
        assert_eq!(requests.last().unwrap().status, 200);
        fleet
            .site_status(other, "refusals")
            .filter(|count| *count > 0.0)
    })
    .await;
    assert_eq!(fleet.site_status(shop, "refusals"), None);
    assert_eq!(fleet.cooldowns(), "");
}

/// One exit is told to wait for an hour. If a page waited for that exit, `Forwarder::turn` would
/// time out and fail the test.
#[tokio::test(flavor = "multi_thread")]
async fn a_long_retry_after_of_one_exit_holds_up_no_page() {
    let fleet = Fleet::start("forwarder-turns-hour", |_| {}).await;
    let forwarder = fleet.forwarder(&[]).await;
    let shop = site(1).await;
    let limited = fetch(&forwarder, ANONYMOUS, shop, |_, _| 200)
        .await
        .remove(0)
        .exit;
    let limits = |_: &str, exit: &str| {
        if exit == limited {
            LIMITED_FOR_AN_HOUR
        } else {
            200
        }
    };
    for _ in 0..5 {
        for requests in join_all((0..4).map(|_| fetch(&forwarder, ANONYMOUS, shop, limits))).await {
            assert_eq!(requests.last().unwrap().status, 200, "{requests:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn reports_about_tunnels_teach_a_rate_and_no_page_is_lost() {
    let fleet = Fleet::start("forwarder-turns-rate", |pool| {
        pool.template.spec.max_leases = 4;
    })
    .await;
    let forwarder = fleet.forwarder(&[]).await;
    let clock = SystemClock::shared();
    let crawl = async |(number, user, status): (u8, &str, u16)| {
        let shop = site(number).await;
        let next_allowed = Mutex::new(HashMap::new());
        // One request a second, and a burst of three.
        let limits = |_: &str, exit: &str| {
            let now = clock.elapsed();
            let mut next_allowed = next_allowed.lock();
            let next = next_allowed.entry(exit.to_owned()).or_insert(now);
            if *next > now + Duration::from_secs(2) {
                return status;
            }
            *next = now.max(*next) + Duration::from_secs(1);
            200
        };
        while fleet.learned_rate(shop).is_none() {
            for requests in join_all((0..12).map(|_| fetch(&forwarder, user, shop, limits))).await {
                let page = requests.iter().rfind(|request| request.action != "Control");
                assert_eq!(page.unwrap().status, 200, "{requests:?}");
            }
        }
        assert_eq!(fleet.site_status(shop, "unpacedLeases"), Some(0.0));
        if user != ANONYMOUS {
            assert_eq!(next_allowed.lock().len(), 1, "a session keeps its exit");
        }
    };
    // Each case has the number of its site, the user name, and the status with which the site
    // refuses.
    let cases = [
        (1, ANONYMOUS, 429),
        (2, ANONYMOUS, 503),
        (3, "account-7", 429),
    ];
    timeout(3 * TIMEOUT, join_all(cases.map(crawl)))
        .await
        .unwrap();
    assert_eq!(fleet.cooldowns(), "");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_late_or_repeated_report_leaves_the_next_exit_of_a_session_alone() {
    let fleet = Fleet::start("forwarder-turns-late", |_| {}).await;
    let forwarder = fleet.forwarder(&[]).await;
    let shop = site(1).await;
    let user = "account-7";
    let late = forwarder.turn(user, &format!("target={shop}")).await;
    forwarder.post(user, "/report").await.unwrap();
    let mut tunnel = forwarder.open(user, shop).await;
    let report = format!("id={}&httpStatus=403", text(&late, "id"));
    let retry = forwarder.turn(user, &report).await;
    assert_eq!(text(&retry, "action"), "Retry");
    assert_eq!(text(&retry, "exitIP"), tunnel.exit);
    let repeated = forwarder.post(user, &format!("/turn?{report}")).await;
    assert!(repeated.unwrap_err().contains("404 UnknownTurn"));
    let success = format!("id={}&result=OK&target={shop}", text(&retry, "id"));
    let next = forwarder.turn(user, &success).await;
    assert_eq!(text(&next, "action"), "Fetch");
    assert_eq!(next["exit"], retry["exit"]);
    assert!(tunnel.works().await);
    assert_eq!(fleet.cooldowns(), format!("{};", text(&late, "exitIP")));
    let unknown = forwarder.try_open("exit=px-0.1", shop).await.unwrap_err();
    assert!(unknown.starts_with("HTTP/1.1 404 UnknownExit"), "{unknown}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn a_crawl_rotates_although_its_tunnels_stay_open() {
    let fleet = Fleet::start("forwarder-turns-rotate", |_| {}).await;
    let forwarder = fleet.forwarder(&[]).await;
    let shop = site(1).await;
    let mut tunnels = HashMap::new();
    wait_for("all exits", async || {
        let turn = forwarder.turn(ANONYMOUS, &format!("target={shop}")).await;
        let tunnel = forwarder.open(text(&turn, "user"), shop).await;
        tunnels.entry(tunnel.exit.clone()).or_insert(tunnel);
        forwarder
            .turn(ANONYMOUS, &format!("id={}&result=OK", text(&turn, "id")))
            .await;
        (tunnels.len() == 3).then_some(())
    })
    .await;
    assert_eq!(fleet.leases().await.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn a_second_crawl_gets_half_of_the_exits() {
    let fleet = Fleet::start("forwarder-turns-share", |pool| pool.replicas = 4).await;
    let shop = site(1).await;
    let flags = ["--wait=55s"];
    let first = fleet.forwarder(&flags).await;
    let second = fleet.forwarder(&flags).await;
    let ceiling = json!({"maxRequestsPerSecondPerExit": 2});
    fleet.limit_site(&shop.ip().to_string(), ceiling).await;
    let crawl = |forwarder| {
        join_all((0..10).map(move |_| async move {
            while !fetch(forwarder, ANONYMOUS, shop, |_, _| 200)
                .await
                .is_empty()
            {}
        }))
    };
    // Waits until the crawls hold these numbers of exits.
    let wait_for_shares = async |wanted: &[usize]| {
        wait_for("the shares", async || {
            let mut shares = HashMap::<_, HashSet<_>>::new();
            for lease in fleet.leases().await {
                let status = lease
                    .status
                    .filter(|status| status.phase == crawl_api::lease::LeasePhase::Bound);
                shares
                    .entry(lease.spec.crawl)
                    .or_default()
                    .extend(status.map(|status| status.exit_ip));
            }
            shares
                .values()
                .map(HashSet::len)
                .eq(wanted.iter().copied())
                .then_some(())
        })
        .await;
    };
    let joins = async {
        wait_for_shares(&[4]).await;
        crawl(&second).await
    };
    tokio::select! {
        _ = crawl(&first) => panic!("the first crawl has stopped"),
        _ = joins => panic!("the second crawl has stopped"),
        () = wait_for_shares(&[2, 2]) => {},
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_session_that_has_had_no_page_leaves_its_exit_after_one_403() {
    let fleet = Fleet::start("forwarder-turns-session", |_| {}).await;
    let forwarder = fleet.forwarder(&[]).await;
    let shop = site(1).await;
    let other = site(2).await;
    fetch(&forwarder, "known", other, |_, _| 200).await;
    for (user, moves) in [("known", false), ("new", true)] {
        let turn = forwarder.turn(user, &format!("target={shop}")).await;
        let report = format!("id={}&httpStatus=403", text(&turn, "id"));
        let retry = forwarder.turn(user, &report).await;
        assert_eq!(retry["exitIP"] != turn["exitIP"], moves, "{user}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_hangs_up_waits_for_no_turn() {
    let fleet = Fleet::start("forwarder-turns-hang-up", |_| {}).await;
    let forwarder = fleet.forwarder(&["--release-after=1s"]).await;
    let ceiling = json!({"maxRequestsPerSecond": 0.001});
    fleet.limit_site("shop.example", ceiling).await;
    tokio::select! {
        turn = forwarder.turn(ANONYMOUS, "target=shop.example") => panic!("{turn}"),
        () = fleet.wait_for_leases(1) => {},
    }
    fleet.wait_for_leases(0).await;
}
