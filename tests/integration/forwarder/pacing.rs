//! Tests how the forwarder throttles: for sites that limit the rate of their clients, under a ceiling, and for a blocked site.
//!
//! In a user name, `session=a` or a plain name such as `account-7` is a sticky session, and `site=…` names the lease's site.
//!
//! After a report of a rate limit, an exit either *pauses*, which is a short wait in the forwarder, or gets a cooldown,
//! which makes its lease move to another exit.

use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use axum::extract::ConnectInfo;
use axum::response::IntoResponse;
use futures::future::join_all;
use http::StatusCode;
use parking_lot::Mutex;
use runtime_kit::{Clock, SystemClock};
use serde_json::json;
use tokio::net::TcpListener;
use tokio::time::timeout;

use super::setup::{ANONYMOUS, Fleet, Forwarder, site};
use crate::support::{TIMEOUT, wait_for};

/// The requests per second that a limited site allows each address. A burst may have the same size.
const ALLOWED_RATE: f64 = 4.0;
/// A crawl fits a site's limit when the site has accepted this many requests since its last refusal.
const ACCEPTED_IN_A_ROW: usize = 40;

/// The token bucket of one address.
struct Bucket {
    tokens: f64,
    /// In seconds of the limiter's clock.
    refilled_at: f64,
}

/// Decides which requests a limited site accepts.
#[derive(Default)]
struct Limiter {
    clock: SystemClock,
    buckets: HashMap<IpAddr, Bucket>,
    /// It is `None` before the first refusal. The site has to count this, because the forwarder hides
    /// most refusals from its client.
    accepted_since_refusal: Option<usize>,
}

impl Limiter {
    /// Takes a token from the client's bucket, and returns whether there was one.
    fn try_admit(&mut self, client: IpAddr) -> bool {
        let now = self.clock.elapsed().as_secs_f64();
        let full = Bucket {
            tokens: ALLOWED_RATE,
            refilled_at: now,
        };
        let bucket = self.buckets.entry(client).or_insert(full);
        let new_tokens = (now - bucket.refilled_at) * ALLOWED_RATE;
        bucket.tokens = ALLOWED_RATE.min(bucket.tokens + new_tokens);
        bucket.refilled_at = now;
        if bucket.tokens < 1.0 {
            self.accepted_since_refusal = Some(0);
            return false;
        }
        bucket.tokens -= 1.0;
        if let Some(accepted) = &mut self.accepted_since_refusal {
            *accepted += 1;
        }
        true
    }
}

struct LimitedSite {
    address: SocketAddr,
    limiter: Arc<Mutex<Limiter>>,
}

impl LimitedSite {
    /// Whether a crawl has run into the limit, and has since stayed below it.
    fn has_settled(&self) -> bool {
        let accepted = self.limiter.lock().accepted_since_refusal;
        accepted.is_some_and(|count| count >= ACCEPTED_IN_A_ROW)
    }
}

/// Starts a web server that answers with 429 above [`ALLOWED_RATE`].
async fn limited_site(number: u8) -> LimitedSite {
    let listener = TcpListener::bind((Ipv4Addr::new(127, 0, 9, number), 0))
        .await
        .unwrap();
    let address = listener.local_addr().unwrap();
    let limiter = Arc::new(Mutex::new(Limiter::default()));
    let site = LimitedSite {
        address,
        limiter: Arc::clone(&limiter),
    };
    let respond = async move |ConnectInfo(client): ConnectInfo<SocketAddr>| {
        let is_admitted = limiter.lock().try_admit(client.ip());
        if is_admitted {
            StatusCode::OK.into_response()
        } else {
            (StatusCode::TOO_MANY_REQUESTS, [("Retry-After", "1")]).into_response()
        }
    };
    let router = axum::Router::new().fallback(respond);
    let service = router.into_make_service_with_connect_info::<SocketAddr>();
    tokio::spawn(async move { axum::serve(listener, service).await });
    site
}

/// Crawls with six requests at a time, until the site has settled and the crawl has used `wanted_exits` exits.
async fn crawl_until_it_fits(
    forwarder: &Forwarder,
    user: &str,
    site: &LimitedSite,
    wanted_exits: usize,
) {
    let exits = Mutex::new(HashSet::new());
    let work = async || {
        while !site.has_settled() || exits.lock().len() < wanted_exits {
            let head = forwarder.get(user, site.address).await;
            assert!(
                head.starts_with("HTTP/1.1 200") || head.starts_with("HTTP/1.1 429"),
                "{head}"
            );
            let mut lines = head.lines();
            let exit = lines.find_map(|line| line.strip_prefix("Px-Exit-Ip: "));
            exits.lock().insert(exit.unwrap().to_owned());
        }
    };
    let crawl = join_all((0..6).map(|_| work()));
    // Learning the rate takes about a minute, and twice as long on busy cores.
    timeout(5 * TIMEOUT, crawl).await.unwrap();
    assert_eq!(exits.lock().len(), wanted_exits);
}

/// The forwarder sees the 429s of plain HTTP by itself. It must slow down until the site accepts the requests, learn a rate
/// near the true one, and start no cooldown.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn plain_http_settles_at_the_rate_of_the_site_on_all_exits_and_a_session_stays() {
    let fleet = Fleet::start("forwarder-pace", |pool| pool.replicas = Some(5)).await;
    let forwarder = fleet.forwarder(&[]).await;
    let shop = limited_site(1).await;
    let other = limited_site(2).await;
    let account = format!("session=a,site={}", other.address.ip());
    // The crawl without a session uses all five exits, and the session only one.
    tokio::join!(
        crawl_until_it_fits(&forwarder, ANONYMOUS, &shop, 5),
        crawl_until_it_fits(&forwarder, &account, &other, 1)
    );
    assert_eq!(fleet.cooldowns(), "");
    let learned = wait_for("a learned rate", async || fleet.learned_rate(shop.address)).await;
    assert!(learned < 2.0 * ALLOWED_RATE, "{learned}");
}

/// A rate limit that a client reports only pauses the exit, so the session stays there. No rate is learned, because the
/// forwarder cannot count the requests inside a tunnel.
#[tokio::test(flavor = "multi_thread")]
async fn a_report_about_a_tunnel_pauses_its_exit_and_teaches_no_rate() {
    let fleet = Fleet::start("forwarder-pace-report", |_| {}).await;
    let forwarder = fleet.forwarder(&[]).await;
    let shop = site(1).await;
    let other = site(2).await;
    let user = format!("session=a,site={}", shop.ip());
    let mut to_other = forwarder.open(&user, other).await;
    let report = "/report?result=RateLimited&httpStatus=429";
    for _ in 0..2 {
        let mut tunnel = forwarder.open(&user, shop).await;
        assert_eq!(tunnel.exit, to_other.exit);
        for result in join_all((0..3).map(|_| forwarder.post(&user, report))).await {
            result.unwrap();
        }
        assert!(tunnel.works().await, "a pause cuts no response");
    }
    assert!(to_other.works().await);
    assert_eq!(fleet.cooldowns(), "");
    assert_eq!(fleet.learned_rate(shop), None);

    // An hour is too long for a pause, so this report starts a cooldown, and the session moves.
    forwarder.open(&user, shop).await;
    let for_an_hour = format!("{report}&retryAfterSeconds=3600");
    forwarder.post(&user, &for_an_hour).await.unwrap();
    assert_ne!(forwarder.open(&user, shop).await.exit, to_other.exit);
    assert_eq!(fleet.cooldowns(), format!("{};", to_other.exit));
}

/// Only a lease that keeps the pace of a site can pause. With `--no-pace`, or if the lease names no site, a reported rate
/// limit starts a cooldown instead, and the next tunnel has another exit.
#[tokio::test(flavor = "multi_thread")]
async fn without_pace_or_without_a_site_a_report_starts_a_cooldown() {
    let fleet = Fleet::start("forwarder-no-pace", |_| {}).await;
    // Each case has the number of its site, the forwarder's flags and the user name.
    let cases = [
        (1, &["--no-pace"][..], "site=127.0.9.1"),
        (2, &[], "account-7"),
    ];
    for (earlier_cases, (number, flags, user)) in cases.into_iter().enumerate() {
        let forwarder = fleet.forwarder(flags).await;
        let shop = site(number).await;
        let first = forwarder.open(user, shop).await.exit;
        let report = forwarder.post(user, "/report?result=RateLimited");
        report.await.unwrap();
        assert_ne!(forwarder.open(user, shop).await.exit, first);
        // Each case has added one cooldown.
        assert_eq!(fleet.cooldowns().matches(';').count(), earlier_cases + 1);
    }
}

/// The ceiling allows one request in 100 seconds, and the connection may not wait. It gets a lease but no turn, so the
/// refusal names the pace, and the command that shows the ceiling.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn a_connection_that_gets_no_turn_under_a_ceiling_is_told_so() {
    let fleet = Fleet::start("forwarder-ceiling", |_| {}).await;
    let forwarder = fleet.forwarder(&["--wait=0"]).await;
    let shop = site(1).await;
    let ceiling = json!({"maxRequestsPerSecond": 0.01});
    fleet.limit_site(&shop.ip().to_string(), ceiling).await;
    let head = forwarder
        .assert_refuses(ANONYMOUS, shop, "PaceExceeded")
        .await;
    assert!(head.contains("kubectl get proxysites"), "{head}");
    assert_eq!(fleet.leases().await.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_block_closes_the_tunnels_to_its_site_and_refuses_new_ones() {
    let fleet = Fleet::start("forwarder-block", |_| {}).await;
    let forwarder = fleet.forwarder(&[]).await;
    let shop = site(1).await;
    let other = site(2).await;
    let mut to_shop = forwarder.open(ANONYMOUS, shop).await;
    let mut to_other = forwarder.open(ANONYMOUS, other).await;
    let name = shop.ip().to_string();
    fleet.limit_site(&name, json!({"blocked": true})).await;
    to_shop.wait_until_closed().await;
    for user in [ANONYMOUS, &format!("session=a,site={name}")] {
        let reason = "NoProxyAvailable SiteBlocked";
        let head = forwarder.assert_refuses(user, shop, reason).await;
        assert!(head.contains("kubectl get proxysites"), "{head}");
    }
    assert!(to_other.works().await);
}
