//! Tests the order in which leases get exits. An exit is *bad* for a site if its latest result
//! there was a ban, a failure or slowness, and a bad exit comes last.
//!
//! A *crawl* is a group of leases that one crawler uses for one site. Such a lease can *offer* its
//! exit in exchange for another. If the offer says `canRetry`, the lease may get a bad exit *on
//! trial*, to find out whether that works again. The exits are numbered, and without other reasons
//! a lease gets the lowest number.

use std::time::Duration;

use serde_json::{Value, json};

use super::Server;
use super::sites::{CRAWLER, SITE, paced};
use crate::lease;

const MINUTE: Duration = Duration::from_mins(1);

/// The spec of a lease that belongs to no crawl.
fn single_lease() -> Value {
    json!({"target": SITE, "ttlSeconds": 3600, "waitSeconds": 60})
}

/// The spec of a lease that belongs to a crawl.
fn of_crawl() -> Value {
    let mut spec = single_lease();
    spec["keepsPace"] = true.into();
    spec["crawl"] = json!({"id": "a"});
    spec
}

/// The report that the proxy passes no requests on, with the wish for another one.
fn proxy_failure() -> Value {
    let failure = json!({"owner": "Proxy", "host": SITE, "answer": "502 Bad Gateway"});
    json!({"result": "OK", "failure": failure, "then": "Replace"})
}

/// The offer of an exit after ten pages. The flag `slow` marks the exit as bad, and `canRetry` accepts one on trial.
fn offer(flags: &[&str]) -> Value {
    let mut rotation = json!({});
    for flag in flags {
        rotation[flag] = true.into();
    }
    json!({"result": "OK", "rotation": rotation, "sender": {"totals": {"ok": 10}}})
}

fn exit_number(status: &Value) -> u32 {
    status["proxy"]["name"].as_str().unwrap().parse().unwrap()
}

impl Server {
    /// Adds proxies that are named by numbers. The higher the number, the higher the latency.
    fn add_numbered_exits(&self, exits: u32) {
        for exit in 0..exits {
            let mut proxy = Self::proxy_info(&exit.to_string(), 9);
            proxy.latency_bucket = exit + 1;
            self.context.allocator.observe_proxy(proxy);
        }
    }

    /// Creates a lease, and returns its exit.
    async fn take_exit(&self, name: &str, spec: &Value) -> u32 {
        let (code, made) = self.create(&CRAWLER, &lease(name, spec)).await;
        assert_eq!(code, 201, "{made}");
        exit_number(&made["status"])
    }

    /// The exit that a new lease would get.
    async fn next_exit(&self, namespace: &str, spec: &Value) -> u32 {
        let path = format!(
            "/apis/leases.crawl.example.com/v1alpha1/namespaces/{namespace}/proxyleases?dryRun=All"
        );
        let body = json!({"metadata": {"name": "next"}, "spec": spec});
        let (code, made) = self
            .call(&CRAWLER, "POST", &path, "application/json", Some(&body))
            .await;
        assert_eq!(code, 201, "{made}");
        exit_number(&made["status"])
    }

    /// The exit that the lease `a` has after each of these reports.
    async fn exits_after(&self, reports: &[Value]) -> Vec<u32> {
        let mut exits = Vec::new();
        for report in reports {
            self.report_status("a", report).await;
            let bound = async || {
                self.get("a")
                    .await
                    .filter(|lease| lease["status"]["phase"] == "Bound")
            };
            exits.push(exit_number(&self.until("an exit", bound).await["status"]));
        }
        exits
    }

    /// Gets the first `banned` exits banned, uses the next one with success, and lets 25 hours
    /// pass, so that the cooldowns end.
    async fn crawl_yesterday(&self, banned: u32) {
        for exit in 0..=banned {
            assert_eq!(self.take_exit("a", &of_crawl()).await, exit);
            let result = if exit < banned { "Banned" } else { "OK" };
            self.report_status("a", &json!({"result": result})).await;
            assert_eq!(self.delete(&CRAWLER, "a").await.0, 200);
            // While most exits are in cooldown, leases are granted slowly.
            self.clock.advance(MINUTE);
        }
        self.clock.advance(MINUTE * 60 * 25);
        let ended = async || self.cooldowns().await.is_empty().then_some(());
        self.until("the end of the cooldowns", ended).await;
    }

    /// Waits until the store has exactly this number of records of banned exits.
    async fn wait_for_stored_bans(&self, bans: usize) {
        let stored = async || {
            let list = self
                .context
                .store
                .list("/internal/bad-exits/", None, None, None);
            (list.await.unwrap().records.len() == bans).then_some(())
        };
        self.until("the records of the bans", stored).await;
    }
}

#[tokio::test]
async fn banned_exits_come_last_after_their_cooldowns_and_after_a_restart() {
    let server = Server::start().await;
    server.add_numbered_exits(4);
    // Exits 0 to 2 were banned, so exit 3 comes first, but only for this site.
    server.crawl_yesterday(3).await;
    for spec in [single_lease(), of_crawl()] {
        assert_eq!(server.next_exit("crawlers", &spec).await, 3);
    }
    let other_site = json!({"target": "other.example"});
    assert_eq!(server.next_exit("crawlers", &other_site).await, 0);
    server.wait_for_stored_bans(3).await;

    // The bans outlast a restart.
    let server = server.restarted(MINUTE * 60 * 24).await;
    server.add_numbered_exits(4);
    assert_eq!(server.take_exit("a", &of_crawl()).await, 3);
    // The lease keeps its exit, and gets none of the banned ones on trial.
    assert_eq!(server.exits_after(&[offer(&["canRetry"])]).await, [3]);
    // Exit 3 is taken, so `b` gets a banned exit. Its success there makes the server forget that
    // ban.
    let banned = server.take_exit("b", &single_lease()).await;
    server.report_status("b", &json!({"result": "OK"})).await;
    server.wait_for_stored_bans(2).await;
    server.delete(&CRAWLER, "b").await;
    assert_eq!(server.next_exit("crawlers", &single_lease()).await, banned);

    // After eight days, all bans are forgotten.
    let server = server.restarted(MINUTE * 60 * 24 * 8).await;
    server.add_numbered_exits(4);
    assert_eq!(server.next_exit("crawlers", &single_lease()).await, 0);
    server.wait_for_stored_bans(0).await;
}

#[tokio::test]
async fn a_refusal_that_no_cooldown_has_followed_is_remembered_unless_it_looks_like_a_rate_limit() {
    // Each row has the pages that exit 0 got before its refusal, and the exit of the next lease. A
    // refusal after some pages looks like a rate limit, so exit 0 then still comes first.
    for (earlier_pages, next) in [(0, 1), (5, 0)] {
        let server = Server::start().await;
        server.add_numbered_exits(2);
        server.take_exit("a", &of_crawl()).await;
        let mut refusal = paced("RateLimited", &Value::Null, earlier_pages);
        refusal["httpStatus"] = 403.into();
        refusal["pace"]["evidence"] = json!({"unexplained": true});
        server.report_status("a", &refusal).await;
        server.delete(&CRAWLER, "a").await;
        server.clock.advance(MINUTE * 60 * 2);
        let forgotten = async || {
            server
                .context
                .allocator
                .site_states()
                .is_empty()
                .then_some(())
        };
        server.until("the end of the pause", forgotten).await;
        assert_eq!(server.next_exit("crawlers", &single_lease()).await, next);
    }
}

#[tokio::test]
async fn deleting_the_cooldown_or_the_site_forgets_a_ban() {
    let server = Server::start().await;
    server.add_numbered_exits(4);
    // Exit 0 was banned yesterday, and exit 1 is banned today.
    server.crawl_yesterday(1).await;
    assert_eq!(server.take_exit("a", &single_lease()).await, 1);
    server
        .report_status("a", &json!({"result": "Banned", "then": "Release"}))
        .await;
    let name = server.cooldowns().await[0]["metadata"]["name"].clone();
    server
        .delete_cooldown(&CRAWLER, name.as_str().unwrap())
        .await;
    assert_eq!(server.next_exit("crawlers", &single_lease()).await, 1);
    // Deleting the cooldown has cleared only exit 1. Deleting the `ProxySite` clears exit 0 too.
    server.create_site("crawlers", SITE, &json!({})).await;
    server.delete_site("crawlers").await;
    assert_eq!(server.next_exit("crawlers", &single_lease()).await, 0);
}

#[tokio::test]
async fn the_results_of_one_namespace_do_not_change_the_order_for_another() {
    let server = Server::start().await;
    server.foreign_pool(0..3);
    let mut spec = single_lease();
    spec["poolRef"] = json!({"namespace": "fleet", "name": "eu"});
    assert_eq!(server.take_exit("a", &spec).await, 0);
    server
        .report_status("a", &json!({"result": "Banned", "then": "Release"}))
        .await;
    // Exit 0 is in its cooldown, so the next leases get the other two.
    assert_eq!(server.take_exit("b", &spec).await, 1);
    server.delete(&CRAWLER, "b").await;
    assert_eq!(server.take_exit("c", &spec).await, 2);
    server.delete(&CRAWLER, "c").await;
    // After its cooldown, exit 0 is bad only for the namespace that has reported the ban.
    server.clock.advance(MINUTE * 21);
    assert_eq!(server.next_exit("crawlers", &spec).await, 1);
    assert_eq!(server.next_exit("fleet", &spec).await, 0);
}

#[tokio::test]
async fn a_lease_returns_to_a_replaced_exit_only_after_it_has_had_all_others() {
    let replace = json!({"result": "OK", "then": "Replace"});
    for report in [replace, proxy_failure()] {
        for session in [Value::Null, "account".into()] {
            let server = Server::start().await;
            server.add_numbered_exits(3);
            let mut spec = single_lease();
            spec["session"] = session;
            assert_eq!(server.take_exit("a", &spec).await, 0);
            let exits = server.exits_after(&vec![report.clone(); 5]).await;
            assert_eq!(exits, [1, 2, 0, 1, 2], "{spec} {report}");
        }
    }
}

#[tokio::test]
async fn a_slow_exit_is_tried_once_a_minute_by_a_crawl_that_can_retry() {
    let server = Server::start().await;
    server.add_numbered_exits(4);
    server.take_exit("a", &of_crawl()).await;
    let slow = offer(&["slow"]);
    let quick = offer(&[]);
    let can_retry = offer(&["canRetry"]);
    // Exits 0 and 1 are slow, so the lease alternates between 2 and 3.
    let reports = [
        slow.clone(),
        slow.clone(),
        can_retry.clone(),
        can_retry.clone(),
    ];
    assert_eq!(server.exits_after(&reports).await, [1, 2, 3, 2]);

    server.clock.advance(MINUTE);
    // A minute later, an offer with `canRetry` gets exit 0 on trial. It is still slow.
    let page = json!({"result": "OK"});
    let reports = [
        quick.clone(),
        can_retry.clone(),
        page,
        slow,
        can_retry.clone(),
    ];
    assert_eq!(server.exits_after(&reports).await, [3, 0, 0, 2, 3]);

    // After another minute, exit 1 is on trial and turns out to be quick. So the trial of exit 0
    // follows at once, and then all four exits take turns.
    server.clock.advance(MINUTE);
    let reports = [
        can_retry.clone(),
        quick.clone(),
        can_retry,
        quick.clone(),
        quick.clone(),
        quick,
    ];
    assert_eq!(server.exits_after(&reports).await, [1, 2, 0, 3, 1, 2]);
}

#[tokio::test]
async fn a_crawl_that_cannot_retry_keeps_its_exit_if_only_bad_ones_are_free() {
    let server = Server::start().await;
    server.add_numbered_exits(2);
    server.take_exit("a", &of_crawl()).await;
    assert_eq!(
        server.exits_after(&[proxy_failure(), offer(&[])]).await,
        [1, 1]
    );
    server.clock.advance(MINUTE);
    // Exit 0 has failed. Even a minute later, only an offer with `canRetry` gets it.
    let offers = [offer(&[]), offer(&["canRetry"])];
    assert_eq!(server.exits_after(&offers).await, [1, 0]);
}

#[tokio::test]
async fn a_lease_shows_that_its_exit_is_on_trial_and_can_leave_it_unused() {
    let server = Server::start().await;
    server.add_numbered_exits(3);
    server.take_exit("a", &of_crawl()).await;
    server.exits_after(&[proxy_failure()]).await;
    let can_retry = offer(&["canRetry"]);
    let unused = json!({"result": "OK", "rotation": {}});
    // Exit 0 has failed, and a minute passes after each report. The offer `unused` has no traffic,
    // so exit 0 stays bad, and is on trial again later.
    for (report, is_trial) in [
        (&can_retry, false),
        (&can_retry, true),
        (&unused, false),
        (&can_retry, true),
    ] {
        let next = &server.report_status("a", report).await["rotation"]["lease"];
        assert_eq!(exit_number(next) == 0, is_trial, "{next}");
        assert_eq!(next["onTrial"] == true, is_trial, "{next}");
        server.clock.advance(MINUTE);
    }
}

#[tokio::test]
async fn a_crawl_that_waits_for_a_rate_uses_slow_exits() {
    let server = Server::start().await;
    server.add_numbered_exits(3);
    // Each exit may send one request every eight seconds.
    let ceiling = json!({"maxRequestsPerSecondPerExit": 0.125});
    server.take_exit("a", &of_crawl()).await;
    server.create_site("crawlers", SITE, &ceiling).await;
    assert_eq!(
        server.exits_after(&[offer(&["slow"]), offer(&[])]).await,
        [1, 2]
    );
    // The ceiling allows no request yet through the two exits that the lease has just left, so it keeps exit 2.
    let kept = &server.report_status("a", &offer(&[])).await["rotation"];
    assert_eq!(kept["outcome"], "Kept");
    assert_eq!(kept["freeExits"], 2);

    // Eight seconds later, an ordinary offer gets the good exit 1. The next offer says that the rate holds the crawl
    // back. It gets the slow exit 0, which is ready, whereas exit 2 has just been used.
    server.clock.advance(Duration::from_secs(8));
    let mut waiting = paced("OK", &Value::Null, 1);
    waiting["rotation"] = json!({});
    assert_eq!(server.exits_after(&[offer(&[]), waiting]).await, [1, 0]);
}

#[tokio::test]
async fn an_outage_of_the_vendor_does_not_make_all_its_exits_bad() {
    let server = Server::start().await;
    server.add_numbered_exits(5);
    server.take_exit("a", &of_crawl()).await;
    assert_eq!(
        server.exits_after(&vec![proxy_failure(); 4]).await,
        [1, 2, 3, 4]
    );
    // Exits 0 to 3 have failed without a page between them. That looks like an outage, so a minute later
    // the lease uses exits 1 to 3 again, and avoids only the first one that failed.
    server.clock.advance(MINUTE);
    assert_eq!(
        server.exits_after(&vec![offer(&[]); 5]).await,
        [1, 2, 3, 4, 1]
    );
}

#[tokio::test]
async fn after_three_bad_exits_in_a_row_a_crawl_returns_to_one_that_has_worked() {
    let server = Server::start().await;
    server.add_numbered_exits(9);
    server.take_exit("a", &of_crawl()).await;
    // Exit 0 fails, exit 1 works, and exits 2 to 4 fail. The lease then returns to 1 instead of
    // trying 5.
    let mut reports = vec![proxy_failure(); 5];
    reports[1] = offer(&[]);
    assert_eq!(server.exits_after(&reports).await, [1, 2, 3, 4, 1]);
}

#[tokio::test]
async fn a_crawl_gets_a_replaced_exit_again_at_once_only_until_its_host_has_worked() {
    let server = Server::start().await;
    server.add_numbered_exits(1);
    server.take_exit("a", &of_crawl()).await;
    let replace = json!({"result": "OK", "inTraffic": true, "then": "Replace"});
    assert_eq!(
        server.exits_after(std::slice::from_ref(&replace)).await,
        [0]
    );

    // After a page, the only exit is unavailable for a short time.
    server.report_status("a", &json!({"result": "OK"})).await;
    server.report_status("a", &replace).await;
    assert_eq!(server.delete(&CRAWLER, "a").await.0, 200);
    let next = lease("b", &json!({"target": SITE}));
    assert_ne!(server.create(&CRAWLER, &next).await.0, 201);
    server.clock.advance(MINUTE);
    assert_eq!(server.create(&CRAWLER, &next).await.0, 201);
}
