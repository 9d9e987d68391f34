//! Tests the pace of leases, and `ProxySite` objects.
//!
//! A `ProxySite` holds what a user has set for a site, such as a ceiling or a block, and the rate that the server has
//! learned from refusals. A lease with `keepsPace` gets a rate from the server, and reports what it has done at that rate.
//! A refusal *pauses* its exit for some seconds, and only lasting refusals start a cooldown. A request returns its status
//! code and its body.
//!
//! Other test modules also use the helpers at the top of this file.

use std::collections::BTreeMap;
use std::time::Duration;

use lease_apiserver::allocator::testing;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use runtime_kit::Clock;
use serde_json::{Value, json};

use super::{Caller, Server};
use crate::lease;

pub(super) const CRAWLER: Caller = Caller::named("crawler");
pub(super) const SITE: &str = "shop.example";

/// The path of the `ProxySite` objects of a namespace.
fn sites_path(namespace: &str) -> String {
    format!("/apis/leases.crawl.example.com/v1alpha1/namespaces/{namespace}/proxysites")
}

pub(super) fn rate(pace: &Value) -> f64 {
    pace["requestsPerSecond"].as_f64().unwrap()
}

/// The report of a holder that has had `successes` pages in the last second at `pace`, and would
/// send more if it could. `pace` is the last one that the server has given it, or null if it has
/// none.
pub(super) fn paced(result: &str, pace: &Value, successes: u32) -> Value {
    let mut report = json!({"successes": successes, "milliseconds": 1000, "heldBack": true});
    for field in ["serial", "requestsPerSecond"] {
        if !pace[field].is_null() {
            report[field] = pace[field].clone();
        }
    }
    json!({"result": result, "pace": report})
}

impl Server {
    /// Makes sure that the pool `eu` has `number` proxies. They are named `0`, `1` and so on, and have nine slots each.
    pub(super) fn exits(&self, number: usize) {
        for exit in 0..number {
            self.pool_member(&exit.to_string(), 9);
        }
    }

    pub(super) async fn create_site(
        &self,
        namespace: &str,
        name: &str,
        spec: &Value,
    ) -> (u16, Value) {
        let body = json!({"metadata": {"name": name}, "spec": spec});
        let path = sites_path(namespace);
        self.call(&CRAWLER, "POST", &path, "application/json", Some(&body))
            .await
    }

    pub(super) async fn delete_site(&self, namespace: &str) {
        let path = format!("{}/{SITE}", sites_path(namespace));
        let deleted = self.call(&CRAWLER, "DELETE", &path, "application/json", None);
        assert_eq!(deleted.await.0, 200);
    }

    /// Lets time pass until the status of the site has what `check` wants.
    pub(super) async fn site_with(&self, namespace: &str, check: impl Fn(&Value) -> bool) -> Value {
        let path = format!("{}/{SITE}", sites_path(namespace));
        let probe = async || {
            self.clock.advance(Duration::from_millis(100));
            let site = self.read(&path).await?;
            check(&site["status"]).then_some(site)
        };
        self.until("the status of the site", probe).await
    }

    /// Creates a lease that keeps pace, and returns its first pace.
    pub(super) async fn paced_lease(&self, name: &str) -> Value {
        let spec = json!({"target": "www.shop.example", "keepsPace": true, "ttlSeconds": 3600});
        let (code, made) = self.create(&CRAWLER, &lease(name, &spec)).await;
        assert!(code == 201 || code == 200, "{made}");
        made["status"]["pace"].clone()
    }

    /// Sends a report that must succeed, and returns the status of the response.
    pub(super) async fn report_status(&self, name: &str, spec: &Value) -> Value {
        let (code, report) = self.report(&CRAWLER, name, spec).await;
        assert!(code == 201 || code == 200, "{report}");
        report["status"].clone()
    }

    /// Teaches the server that the site accepts five requests a second, and returns the new pace. The leases `a` and `b`
    /// each get ten pages in one second, and are then asked to wait for another second. That makes ten pages in two
    /// seconds for each exit.
    async fn learn_five_a_second(&self) -> Value {
        for name in ["a", "b"] {
            let mut refusal = paced("RateLimited", &Value::Null, 10);
            refusal["retryAfterSeconds"] = 1.into();
            let status = self.report_status(name, &refusal).await;
            assert_eq!(status["pace"]["pauseMilliseconds"], 1000);
        }
        self.clock.advance(Duration::from_secs(1));
        let mut pace = Value::Null;
        for name in ["a", "b"] {
            let success = paced("OK", &Value::Null, 1);
            pace = self.report_status(name, &success).await["pace"].clone();
        }
        pace
    }
}

#[tokio::test]
async fn a_refusal_pauses_the_exit_and_the_learned_rate_survives_a_restart() {
    let server = Server::start().await;
    server.exits(3);
    for name in ["a", "b"] {
        assert_eq!(server.paced_lease(name).await, Value::Null);
    }
    assert_eq!(
        server.read(&sites_path("crawlers")).await.unwrap()["items"],
        json!([])
    );

    let pace = server.learn_five_a_second().await;
    assert_eq!(pace["limitedBy"], "SitePerExit");
    assert!((4.5..=5.0).contains(&rate(&pace)), "{pace}");
    assert!(server.cooldowns().await.is_empty());
    let has_rate = |status: &Value| status["learnedFor"] == "EachExit";
    let site = server.site_with("crawlers", has_rate).await;
    assert_eq!(site["status"]["refusals"], 2);
    let host = &site["status"]["hosts"][0];
    assert_eq!(host["name"], "www.shop.example");
    assert_eq!(host["lastChangeCause"], "Refused");

    let server = server.restarted(Duration::from_hours(1)).await;
    server.exits(3);
    let later = server.paced_lease("c").await;
    assert!((rate(&later) - rate(&pace)).abs() < 0.01, "{later}");

    server.delete_site("crawlers").await;
    // The learned rate is forgotten with its `ProxySite`.
    let status = server.report_status("c", &paced("OK", &later, 4)).await;
    assert_eq!(status["pace"], Value::Null);
}

#[tokio::test]
async fn a_site_is_forgotten_a_week_after_its_last_refusal() {
    let server = Server::start().await;
    server.exits(2);
    for name in ["a", "b"] {
        server.paced_lease(name).await;
    }
    server.learn_five_a_second().await;
    let has_rate = |status: &Value| status["learnedFor"] == "EachExit";
    server.site_with("crawlers", has_rate).await;
    let server = server.restarted(Duration::from_hours(8 * 24)).await;
    let path = format!("{}/{SITE}", sites_path("crawlers"));
    let is_gone = async || server.read(&path).await.is_none().then_some(());
    server.until("the end of the site", is_gone).await;
}

#[tokio::test]
async fn a_report_without_a_pace_starts_a_cooldown_as_in_earlier_releases() {
    let server = Server::start().await;
    server.exits(1);
    server.paced_lease("a").await;
    let report = json!({"result": "RateLimited", "retryAfterSeconds": 1});
    let status = server.report_status("a", &report).await;
    assert!(status["restUntil"].is_string(), "{status}");
    assert_eq!(server.cooldowns().await.len(), 1);
}

#[tokio::test]
async fn refusals_that_outlast_the_pauses_start_a_cooldown_only_if_other_exits_work() {
    const PAUSE_SECONDS: [u64; 13] = [1, 2, 4, 8, 16, 16, 16, 16, 16, 16, 16, 16, 16];
    // If another exit works, a cooldown takes the place of the twelfth pause.
    for (other_exit_works, pause_count) in [(true, 11), (false, PAUSE_SECONDS.len())] {
        let server = Server::start().await;
        server.exits(2);
        for name in ["a", "b"] {
            server.paced_lease(name).await;
        }
        let mut pauses = Vec::new();
        while pauses.len() < PAUSE_SECONDS.len() {
            let refusal = paced("RateLimited", &Value::Null, 0);
            let status = server.report_status("a", &refusal).await;
            if status["restUntil"].is_string() {
                break;
            }
            let pause = status["pace"]["pauseMilliseconds"].as_u64().unwrap();
            pauses.push(pause / 1000);
            server.clock.advance(Duration::from_millis(pause + 1));
            let other = paced("OK", &Value::Null, other_exit_works.into());
            server.report_status("b", &other).await;
        }
        assert_eq!(pauses, PAUSE_SECONDS[..pause_count]);
        assert_eq!(
            server.cooldowns().await.len(),
            usize::from(other_exit_works)
        );
    }
}

/// The report of a 403 for a page that has then come through another exit. The lease is willing to move.
fn forbidden() -> Value {
    let mut report = paced("RateLimited", &Value::Null, 0);
    report["httpStatus"] = 403.into();
    report["pace"]["evidence"] = json!({"unexplained": true, "otherExitWorked": true});
    report["pace"]["mayMove"] = true.into();
    report
}

/// The first 403 only pauses the exit. The same refusal two minutes later makes it a ban: the lease loses its proxy,
/// and the cooldown counts as a ban of the pool's owner.
#[tokio::test]
async fn a_403_that_outlasts_the_pauses_is_a_ban_like_a_reported_one() {
    let server = Server::start().await;
    server.exits(1);
    server.paced_lease("a").await;
    assert_eq!(
        server.report_status("a", &forbidden()).await["phase"],
        "Bound"
    );
    server.clock.advance(Duration::from_mins(2));
    let status = server.report_status("a", &forbidden()).await;
    assert_eq!(status["phase"], "Pending");
    // `restUntil` is the end of the cooldown, which lasts 10 to 20 minutes after a first ban.
    let until: jiff::Timestamp = status["restUntil"].as_str().unwrap().parse().unwrap();
    let minutes = until.duration_since(server.clock.now()).as_mins();
    assert!((9..=20).contains(&minutes), "{minutes}");
    let path = sites_path("crawlers").replace("proxysites", "proxycooldowns");
    let cooldown = server.read(&path).await.unwrap()["items"][0].clone();
    assert!(cooldown["status"]["ownerBan"].is_object(), "{cooldown}");
}

#[tokio::test]
async fn a_lease_that_is_refused_again_takes_a_free_exit_unless_it_has_a_session() {
    // `moves` says whether the second refusal moves the lease to another exit.
    for (exits, session, moves) in [(2, None, true), (1, None, false), (2, Some("me"), false)] {
        let server = Server::start().await;
        server.exits(exits);
        let spec = json!({"target": SITE, "keepsPace": true, "session": session});
        let (_, made) = server.create(&CRAWLER, &lease("a", &spec)).await;
        assert_eq!(
            server.report_status("a", &forbidden()).await["phase"],
            "Bound"
        );
        server.clock.advance(Duration::from_secs(1));
        let status = server.report_status("a", &forbidden()).await;
        assert_eq!(status["phase"] == "Pending", moves, "{status}");
        let bound = async || {
            server
                .get("a")
                .await
                .filter(|lease| lease["status"]["phase"] == "Bound")
        };
        let bound = server.until("an exit", bound).await;
        assert_eq!(bound["status"]["proxy"] != made["status"]["proxy"], moves);
        assert!(server.cooldowns().await.is_empty());
    }
}

#[tokio::test]
async fn nonsense_is_refused_by_the_name_of_its_field() {
    let server = Server::start().await;
    server.exits(1);
    for (name, spec, expected) in [
        (
            SITE,
            json!({"maxRequestsPerSecond": -1}),
            "spec.maxRequestsPerSecond",
        ),
        (SITE, json!({"maxRequestsPerSecond": 0}), "spec.blocked"),
        (
            SITE,
            json!({"maxRequestsPerSecondPerExit": 1e9}),
            "spec.maxRequestsPerSecondPerExit",
        ),
        (
            SITE,
            json!({"maxRequestsPerSecond": "5/s"}),
            "spec.maxRequestsPerSecond",
        ),
        ("www.shop.example", json!({}), "must be shop.example"),
    ] {
        let (code, error) = server.create_site("crawlers", name, &spec).await;
        assert!(code == 422 || code == 400, "{error}");
        assert!(
            error["message"].as_str().unwrap().contains(expected),
            "{error}"
        );
    }
    let without_site = lease("a", &json!({"keepsPace": true}));
    let (code, error) = server.create(&CRAWLER, &without_site).await;
    assert_eq!(
        (code, &error["details"]["causes"][0]["field"]),
        (422, &json!("spec.keepsPace"))
    );

    let unpaced = lease("a", &json!({"target": SITE}));
    assert_eq!(server.create(&CRAWLER, &unpaced).await.0, 201);
    let report = paced("OK", &Value::Null, 1);
    let (code, error) = server.report(&CRAWLER, "a", &report).await;
    assert_eq!(
        (code, &error["details"]["causes"][0]["field"]),
        (422, &json!("spec.pace"))
    );
}

#[tokio::test]
async fn a_block_revokes_leases_and_covers_later_exits_until_it_is_deleted() {
    let server = Server::start().await;
    server.exits(1);
    let spec = json!({"target": "www.shop.example", "ttlSeconds": 3600});
    assert_eq!(server.create(&CRAWLER, &lease("a", &spec)).await.0, 201);
    let block = json!({"blocked": true});
    assert_eq!(server.create_site("crawlers", SITE, &block).await.0, 201);
    let is_revoked = async || {
        server.clock.advance(Duration::from_millis(100));
        let phase = server.get("a").await?["status"]["phase"].clone();
        (phase == "Revoked").then_some(())
    };
    server.until("the end of the lease", is_revoked).await;

    let server = server.restarted(Duration::from_secs(1)).await;
    server.exits(3);
    let (code, error) = server.create(&CRAWLER, &lease("b", &spec)).await;
    assert_eq!(
        (code, &error["details"]["causes"][0]["reason"]),
        (409, &json!("SiteBlocked"))
    );
    let other_site = lease("c", &json!({"target": "other.example"}));
    assert_eq!(server.create(&CRAWLER, &other_site).await.0, 201);

    // A block denies even a lease that is willing to wait.
    let patient = lease("d", &json!({"target": SITE, "waitSeconds": 600}));
    assert_eq!(server.create(&CRAWLER, &patient).await.0, 409);
    server.delete_site("crawlers").await;
    assert_eq!(server.create(&CRAWLER, &patient).await.0, 201);
}

#[tokio::test]
async fn the_owner_binds_a_tenant_but_a_tenant_slows_down_only_itself() {
    let server = Server::start().await;
    // The namespace `fleet` owns the pool, and `crawlers` is its tenant. The owner's ceiling
    // applies to the tenant, and the block of an unrelated namespace does not.
    server.foreign_pool(0..3);
    let ceiling = json!({"maxRequestsPerSecondPerExit": 8});
    assert_eq!(server.create_site("fleet", SITE, &ceiling).await.0, 201);
    let unrelated = json!({"blocked": true});
    assert_eq!(server.create_site("others", SITE, &unrelated).await.0, 201);
    let pool = json!({"namespace": "fleet", "name": &*testing::pool().name});
    let spec = json!({"poolRef": pool, "target": SITE, "keepsPace": true, "ttlSeconds": 3600});
    for name in ["a", "b"] {
        let (_, made) = server.create(&CRAWLER, &lease(name, &spec)).await;
        assert_eq!(
            made["status"]["pace"]["limitedBy"], "CeilingPerExit",
            "{made}"
        );
    }
    assert!(rate(&server.learn_five_a_second().await) <= 5.0);
    let has_rate = |status: &Value| status["learnedFor"] == "EachExit";
    server.site_with("crawlers", has_rate).await;
    let of_owner = server
        .site_with("fleet", |status| status["refusals"] == 2)
        .await;
    assert_eq!(of_owner["status"]["learnedFor"], Value::Null);

    // The rate that the tenant has learned does not slow down the owner's own lease.
    let mut own = lease("c", &spec);
    own["metadata"]["namespace"] = "fleet".into();
    let path = sites_path("fleet").replace("proxysites", "proxyleases");
    let created = server.call(&CRAWLER, "POST", &path, "application/json", Some(&own));
    let (_, made) = created.await;
    assert_eq!(made["status"]["pace"]["requestsPerSecond"], 8.0, "{made}");
}

#[tokio::test]
async fn a_ceiling_is_no_reason_for_more_proxies_but_a_limit_for_each_exit_is() {
    // Four leases want three exits. Each row has the field of the ceiling, the waiting leases that
    // count for scaling, and those that more exits would not help.
    for (field, waiting, at_limit) in [
        ("maxRequestsPerSecond", 0, json!(1)),
        ("maxRequestsPerSecondPerExit", 1, Value::Null),
    ] {
        let server = Server::start().await;
        server.pool("eu");
        server.exits(3);
        server
            .create_site("crawlers", SITE, &json!({field: 2}))
            .await;
        let spec = json!({"poolRef": {"name": "eu"}, "target": SITE, "keepsPace": true, "waitSeconds": 60});
        let (_, first) = server.create(&CRAWLER, &lease("a", &spec)).await;
        for name in ["b", "c", "d"] {
            assert_eq!(server.create(&CRAWLER, &lease(name, &spec)).await.0, 201);
        }
        // The first holder gives up two thirds of a ceiling, and the others have not fetched their shares yet.
        let report = paced("OK", &first["status"]["pace"], 2);
        server.report_status("a", &report).await;
        let path = sites_path("crawlers").replace("proxysites", "leasedemands/eu");
        let demand = server.read(&path).await.unwrap()["status"].clone();
        assert_eq!(demand["waiting"], 1);
        assert_eq!(demand["forScaling"]["waiting"], waiting, "{demand}");
        assert_eq!(demand["atSiteLimit"], at_limit);
    }
}

#[tokio::test]
async fn leases_that_keep_no_pace_get_a_warning_and_are_counted_in_the_status() {
    let server = Server::start().await;
    server.exits(2);
    let ceiling = json!({"maxRequestsPerSecond": 5});
    server.create_site("crawlers", SITE, &ceiling).await;
    for keeps_pace in [false, true] {
        let spec = json!({"target": SITE, "keepsPace": keeps_pace});
        let warnings = server.warnings_of_create(&spec).await;
        assert_eq!(
            warnings.contains("has a ceiling"),
            !keeps_pace,
            "{warnings}"
        );
    }
    let (_, made) = server
        .create(&CRAWLER, &lease("a", &json!({"target": SITE})))
        .await;
    assert_eq!(made["status"]["pace"], Value::Null);
    assert_eq!(server.paced_lease("b").await["requestsPerSecond"], 5.0);
    let site = server
        .site_with("crawlers", |status| status["leases"] == 2)
        .await;
    assert_eq!(site["status"]["unpacedLeases"], 1);
}

/// A simulated holder of a lease.
#[derive(Debug)]
struct Holder {
    /// The last pace that has reached it.
    pace: Value,
    is_alive: bool,
}

/// What happens to a holder in one step of the simulation.
enum Event {
    Kill,
    RestartServer,
    DeleteLease,
    Report { successes: u32 },
    Nothing,
}

impl Holder {
    /// The event for a random `draw` below 20. Only even steps restart the server, which makes that rarer.
    fn event(&self, draw: i32, step: i32) -> Event {
        match draw {
            0 => Event::Kill,
            1 if step % 2 == 0 => Event::RestartServer,
            2 => Event::DeleteLease,
            _ if self.is_alive => Event::Report {
                successes: if draw < 6 { 0 } else { 20 },
            },
            // The lease of a killed holder is deleted sooner than that of a living one.
            3..10 => Event::DeleteLease,
            _ => Event::Nothing,
        }
    }
}

/// Holders join, are killed, lose responses and change their need, and the server restarts. A killed holder counts as if it
/// went on at its rate until its lease is deleted.
#[tokio::test]
#[ignore = "group: slow"]
async fn the_rates_that_holders_keep_never_add_up_to_more_than_the_ceiling() {
    const CEILING: f64 = 12.0;
    for seed in 0..3 {
        let mut random = StdRng::seed_from_u64(seed);
        let mut server = Server::start().await;
        server.exits(8);
        let ceiling = json!({"maxRequestsPerSecond": CEILING});
        server.create_site("crawlers", SITE, &ceiling).await;
        let mut holders: BTreeMap<String, Holder> = BTreeMap::new();
        for step in 0..250 {
            let name = format!("lease-{}", random.random_range(0..8));
            let draw = random.random_range(0..20);
            if let Some(holder) = holders.get_mut(&name) {
                match holder.event(draw, step) {
                    Event::Kill => holder.is_alive = false,
                    Event::RestartServer => {
                        server = server.restarted(Duration::from_secs(1)).await;
                        server.exits(8);
                    },
                    Event::DeleteLease => {
                        assert_eq!(server.delete(&CRAWLER, &name).await.0, 200);
                        holders.remove(&name);
                    },
                    Event::Report { successes } => {
                        let report = paced("OK", &holder.pace, successes);
                        let status = server.report_status(&name, &report).await;
                        let response_arrives = random.random_bool(0.8);
                        if response_arrives {
                            holder.pace = status["pace"].clone();
                        }
                    },
                    Event::Nothing => {},
                }
            } else {
                let pace = server.paced_lease(&name).await;
                let newcomer = Holder {
                    pace,
                    is_alive: true,
                };
                holders.insert(name, newcomer);
            }
            let total: f64 = holders.values().map(|holder| rate(&holder.pace)).sum();
            assert!(
                total <= CEILING + 1e-6,
                "seed {seed}, step {step}: {holders:?}"
            );
        }

        // Without further trouble, the living holders arrive at equal shares.
        for (name, _) in holders.extract_if(.., |_, holder| !holder.is_alive) {
            server.delete(&CRAWLER, &name).await;
        }
        for _ in 0..4 {
            for (name, holder) in &mut holders {
                let report = paced("OK", &holder.pace, 20);
                holder.pace = server.report_status(name, &report).await["pace"].clone();
            }
        }
        let equal = CEILING / f64::from(u8::try_from(holders.len()).unwrap());
        let is_equal = |holder: &Holder| (rate(&holder.pace) - equal).abs() < 0.001;
        assert!(holders.values().all(is_equal), "seed {seed}: {holders:?}");
    }
}
