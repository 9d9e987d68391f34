//! Tests clients of the forwarder that take a *turn* for each request, as docs/reference/protocol.md describes.
//!
//! Such a client asks `/turn` before it sends a request, and reports the response there. The answer names an exit and an action:
//! `Fetch` or `Retry` the page, `Stop`, or `Control`, which is a request for the front page that shows whether the exit works at all.
//! The user name `account-7` is a sticky session, and a *crawl* is the traffic to one site without a session.
//!
//! Unless a test changes it, the pool has three proxies with five slots each, and an exit takes only one lease for the same
//! site.

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::time::Duration;

use crawl_api::lease::LeasePhase;
use futures::future::join_all;
use parking_lot::Mutex;
use runtime_kit::{Clock, SystemClock};
use serde_json::{Value, json};
use tokio::time::timeout;

use super::setup::{ANONYMOUS, Fleet, Forwarder, site};
use crate::support::{TIMEOUT, wait_for};

/// The response of a site that a test plays.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Response {
    Status(u16),
    /// A 429 with `Retry-After: 3600`.
    LimitedForAnHour,
}

const OK: Response = Response::Status(200);
const FORBIDDEN: Response = Response::Status(403);

impl Response {
    /// The fields with which a client reports this response.
    fn report_fields(self) -> String {
        match self {
            Self::Status(status) => format!("httpStatus={status}"),
            Self::LimitedForAnHour => "httpStatus=429&retryAfterSeconds=3600".to_owned(),
        }
    }
}

fn text<'a>(turn: &'a Value, field: &str) -> &'a str {
    turn[field].as_str().unwrap()
}

/// One request that a client has sent for a page.
#[derive(Debug)]
struct SentRequest {
    action: String,
    exit: String,
    response: Response,
}

/// Takes turns for one page until the forwarder says `Stop`, and returns the requests. `respond` plays the site: it gets the
/// action and the exit, and returns a response.
async fn fetch(
    forwarder: &Forwarder,
    user: &str,
    site: SocketAddr,
    respond: impl Fn(&str, &str) -> Response,
) -> Vec<SentRequest> {
    let mut requests = Vec::new();
    let mut turn = forwarder.turn(user, &format!("target={site}")).await;
    while turn["action"] != "Stop" {
        let exit = forwarder.open(text(&turn, "user"), site).await.exit;
        assert_eq!(turn["exitIP"], exit);
        let action = text(&turn, "action").to_owned();
        let response = respond(&action, &exit);
        requests.push(SentRequest {
            action,
            exit,
            response,
        });
        let id = text(&turn, "id");
        // `frontPage=true` says that this client can carry out `Control`. The report names no next page, so the answer is
        // `Stop` when this page has succeeded or failed for good.
        let report = format!("id={id}&{}&frontPage=true", response.report_fields());
        turn = forwarder.turn(user, &report).await;
    }
    requests
}

/// Fetches one page that the site serves, without a session, and returns its exit.
async fn exit_of_one_page(forwarder: &Forwarder, site: SocketAddr) -> String {
    let mut requests = fetch(forwarder, ANONYMOUS, site, |_, _| OK).await;
    requests.remove(0).exit
}

/// A 403 counts against an exit only if the page then loads through another one. So the shop, which forbids its pages on
/// all exits, gets no refusal in its status, and the site that forbids one exit does.
#[tokio::test(flavor = "multi_thread")]
async fn a_forbidden_page_blames_no_exit_and_a_page_that_comes_elsewhere_does() {
    let fleet = Fleet::start("forwarder-turns-page", |_| {}).await;
    let forwarder = fleet.forwarder(&[]).await;
    let shop = site(1).await;
    let other = site(2).await;
    // After a good page, the site forbids each page on all exits. The first of these takes all six
    // attempts and later ones only two, also for the session, which shares what the crawl has learned.
    exit_of_one_page(&forwarder, shop).await;
    for (user, attempts) in [(ANONYMOUS, 6), (ANONYMOUS, 2), ("account-7", 2)] {
        let forbids = |action: &str, _: &str| if action == "Control" { OK } else { FORBIDDEN };
        let requests = fetch(&forwarder, user, shop, forbids).await;
        let forbidden = requests
            .iter()
            .filter(|request| request.response == FORBIDDEN);
        assert_eq!(forbidden.count(), attempts, "{requests:?}");
        if user != ANONYMOUS {
            let keeps_its_exit = requests
                .iter()
                .all(|request| request.exit == requests[0].exit);
            assert!(keeps_its_exit, "{requests:?}");
        }
    }

    // The other site forbids only one exit.
    let banned = exit_of_one_page(&forwarder, other).await;
    wait_for("a refusal that counts", async || {
        let bans = |_: &str, exit: &str| if exit == banned { FORBIDDEN } else { OK };
        let requests = fetch(&forwarder, ANONYMOUS, other, bans).await;
        assert_eq!(requests.last().unwrap().response, OK);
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
    let limited = exit_of_one_page(&forwarder, shop).await;
    let limits = |_: &str, exit: &str| {
        if exit == limited {
            Response::LimitedForAnHour
        } else {
            OK
        }
    };
    for _ in 0..5 {
        for requests in join_all((0..4).map(|_| fetch(&forwarder, ANONYMOUS, shop, limits))).await {
            assert_eq!(requests.last().unwrap().response, OK, "{requests:?}");
        }
    }
}

/// A site's limit for each exit: one request a second, and a burst of three.
#[derive(Default)]
struct RateLimit {
    clock: SystemClock,
    /// For each exit, the time until which its requests so far have used up the rate.
    used_until: Mutex<HashMap<String, Duration>>,
}

impl RateLimit {
    /// Counts a request and returns true, unless the exit is more than two requests ahead of the rate.
    fn try_admit(&self, exit: &str) -> bool {
        let now = self.clock.elapsed();
        let mut exits = self.used_until.lock();
        let used_until = exits.entry(exit.to_owned()).or_insert(now);
        if *used_until > now + Duration::from_secs(2) {
            return false;
        }
        *used_until = now.max(*used_until) + Duration::from_secs(1);
        true
    }

    fn count_exits(&self) -> usize {
        self.used_until.lock().len()
    }
}

/// Crawls a new site, twelve pages at a time, until the server has learned its rate. Above its
/// [`RateLimit`], the site responds with `refusal`.
async fn crawl_until_rate_is_learned(
    fleet: &Fleet,
    forwarder: &Forwarder,
    site_number: u8,
    user: &str,
    refusal: Response,
) {
    let shop = site(site_number).await;
    let limit = RateLimit::default();
    let respond = |_: &str, exit: &str| if limit.try_admit(exit) { OK } else { refusal };
    while fleet.learned_rate(shop).is_none() {
        for requests in join_all((0..12).map(|_| fetch(forwarder, user, shop, respond))).await {
            let page = requests.iter().rfind(|request| request.action != "Control");
            assert_eq!(page.unwrap().response, OK, "{requests:?}");
        }
    }
    assert_eq!(fleet.site_status(shop, "unpacedLeases"), Some(0.0));
    if user != ANONYMOUS {
        assert_eq!(limit.count_exits(), 1, "a session keeps its exit");
    }
}

/// The forwarder cannot see into tunnels, but these clients report every response. From that the server learns the rate of
/// each site, whether it refuses with 429 or 503, and retries bring every page in the end.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn reports_about_tunnels_teach_a_rate_and_no_page_is_lost() {
    let fleet = Fleet::start("forwarder-turns-rate", |pool| {
        pool.template.spec.max_leases = 4;
    })
    .await;
    let forwarder = fleet.forwarder(&[]).await;
    let crawls = [
        crawl_until_rate_is_learned(&fleet, &forwarder, 1, ANONYMOUS, Response::Status(429)),
        crawl_until_rate_is_learned(&fleet, &forwarder, 2, ANONYMOUS, Response::Status(503)),
        crawl_until_rate_is_learned(&fleet, &forwarder, 3, "account-7", Response::Status(429)),
    ];
    timeout(3 * TIMEOUT, join_all(crawls)).await.unwrap();
    assert_eq!(fleet.cooldowns(), "");
}

/// A session reports a ban and moves while a turn on its old exit is still open. The 403 of that turn arrives late, and
/// must only lead to a retry on the new exit, without blaming it.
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
    // A turn can be reported only once.
    let repeated = forwarder.post(user, &format!("/turn?{report}")).await;
    assert!(repeated.unwrap_err().contains("404 UnknownTurn"));
    // The retry succeeds. The session is still on its new exit, and only the old one is in cooldown.
    let success = format!("id={}&result=OK&target={shop}", text(&retry, "id"));
    let next = forwarder.turn(user, &success).await;
    assert_eq!(text(&next, "action"), "Fetch");
    assert_eq!(next["exit"], retry["exit"]);
    assert!(tunnel.works().await);
    assert_eq!(fleet.cooldowns(), format!("{};", text(&late, "exitIP")));
    // A turn's user name has the form `exit=…`. One that no turn has given out is refused.
    let unknown = forwarder.try_open("exit=px-0.1", shop).await.unwrap_err();
    assert!(unknown.starts_with("HTTP/1.1 404 UnknownExit"), "{unknown}");
}

/// A client that takes turns says when each request has ended, so its open tunnels do not hold the lease on an exit. One
/// lease therefore visits all three exits.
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

/// Fetches pages with ten workers. A worker ends only if a page is stopped before its first request.
async fn crawl_until_stopped(forwarder: &Forwarder, site: SocketAddr) {
    let work = async || loop {
        let requests = fetch(forwarder, ANONYMOUS, site, |_, _| OK).await;
        if requests.is_empty() {
            break;
        }
    };
    join_all((0..10).map(|_| work())).await;
}

/// Returns how many exits each crawl holds. A crawl whose leases all wait counts with none.
async fn shares(fleet: &Fleet) -> Vec<usize> {
    let mut exits_by_crawl = HashMap::<_, HashSet<_>>::new();
    for lease in fleet.leases().await {
        let exits = exits_by_crawl.entry(lease.spec.crawl).or_default();
        let bound = lease
            .status
            .filter(|status| status.phase == LeasePhase::Bound);
        if let Some(status) = bound {
            exits.insert(status.exit_ip);
        }
    }
    exits_by_crawl.values().map(HashSet::len).collect()
}

async fn wait_for_shares(fleet: &Fleet, wanted: &[usize]) {
    wait_for("the shares", async || {
        (shares(fleet).await == wanted).then_some(())
    })
    .await;
}

/// Under the ceiling, each crawl wants all four exits. The first has them, and must give up two when the second begins.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn a_second_crawl_gets_half_of_the_exits() {
    let fleet = Fleet::start("forwarder-turns-share", |pool| pool.replicas = Some(4)).await;
    let shop = site(1).await;
    let flags = ["--wait=55s"];
    let first = fleet.forwarder(&flags).await;
    let second = fleet.forwarder(&flags).await;
    let ceiling = json!({"maxRequestsPerSecondPerExit": 2});
    fleet.limit_site(&shop.ip().to_string(), ceiling).await;
    let second_crawl = async {
        // It begins when the first crawl holds all four exits.
        wait_for_shares(&fleet, &[4]).await;
        crawl_until_stopped(&second, shop).await;
    };
    tokio::select! {
        () = crawl_until_stopped(&first, shop) => panic!("the first crawl has stopped"),
        () = second_crawl => panic!("the second crawl has stopped"),
        () = wait_for_shares(&fleet, &[2, 2]) => {},
    }
}

/// The session `known` has loaded a page through its exit, so it may have a login there, and one 403 does not move it. The
/// session `new` has nothing to lose, so its retry gets another exit.
#[tokio::test(flavor = "multi_thread")]
async fn only_a_session_that_has_had_no_page_leaves_its_exit_after_one_403() {
    let fleet = Fleet::start("forwarder-turns-session", |_| {}).await;
    let forwarder = fleet.forwarder(&[]).await;
    let shop = site(1).await;
    let other = site(2).await;
    fetch(&forwarder, "known", other, |_, _| OK).await;
    for (user, moves) in [("known", false), ("new", true)] {
        let turn = forwarder.turn(user, &format!("target={shop}")).await;
        let report = format!("id={}&httpStatus=403", text(&turn, "id"));
        let retry = forwarder.turn(user, &report).await;
        assert_eq!(retry["exitIP"] != turn["exitIP"], moves, "{user}");
    }
}

/// Under this ceiling, no turn comes during the test. The client hangs up as soon as its lease exists, because `select!`
/// drops the request. The lease is released only if the forwarder then stops waiting for that turn.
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
