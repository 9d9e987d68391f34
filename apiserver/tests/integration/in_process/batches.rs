//! Tests batches, in which one request carries several reports and renewals, and reports that are
//! safe to repeat.
//!
//! A *binding* is one grant of a proxy to a lease. A report is safe to repeat if it names its
//! binding and its *sender*: the process, a sequence number, and the running *totals* of all its
//! requests through that binding. The server counts only the growth of the totals. An *offer* is a
//! report with which a crawler offers its exit in exchange for another.

use std::sync::Arc;
use std::time::Duration;

use aggregated_api::store::testing::FaultyStore;
use runtime_kit::SteppedClock;
use serde_json::{Value, json};

use super::binding_log::Log;
use super::sites::{CRAWLER, SITE};
use super::{Caller, Server};
use crate::lease;

const BASE: &str = "/apis/leases.crawl.example.com/v1alpha1/namespaces/crawlers";

/// A lease's name and one of its bindings.
struct BoundLease {
    name: &'static str,
    binding: Value,
}

impl BoundLease {
    fn of(name: &'static str, status: &Value) -> Self {
        let binding = json!({"proxyUID": status["proxy"]["uid"], "token": status["lastToken"]});
        Self { name, binding }
    }

    /// A report for a batch, with this sequence number. Its totals are `pages` pages of 1,000 bytes
    /// each, and the fields of `more` are added to its spec. `inTraffic` says that the report
    /// itself adds no request to them.
    fn item(&self, sequence: u32, pages: u32, more: &Value) -> Value {
        let totals = json!({"ok": pages, "bytes": pages * 1000});
        let sender = json!({"id": "me", "sequence": sequence, "totals": totals});
        let mut spec =
            json!({"result": "OK", "inTraffic": true, "binding": self.binding, "sender": sender});
        for (field, value) in more.as_object().into_iter().flatten() {
            spec[field] = value.clone();
        }
        json!({"name": self.name, "subresource": "report", "body": {"spec": spec}})
    }

    /// A report that only carries the totals.
    fn counts(&self, sequence: u32, pages: u32) -> Value {
        self.item(sequence, pages, &Value::Null)
    }

    /// A report that also offers the exit.
    fn offer(&self, sequence: u32, pages: u32) -> Value {
        self.item(sequence, pages, &json!({"rotation": {}}))
    }

    /// A report with the last totals before the lease is deleted.
    fn last_counts(&self, sequence: u32, pages: u32) -> Value {
        let mut item = self.counts(sequence, pages);
        item["body"]["spec"]["sender"]["last"] = true.into();
        item
    }
}

impl Server {
    /// Creates a lease that may exchange its exit, and returns it with its first binding.
    async fn create_bound(&self, name: &'static str) -> BoundLease {
        let spec =
            json!({"target": SITE, "keepsPace": true, "ttlSeconds": 3600, "crawl": {"id": name}});
        let (code, made) = self.create(&CRAWLER, &lease(name, &spec)).await;
        assert_eq!(code, 201, "{made}");
        BoundLease::of(name, &made["status"])
    }

    async fn batch(&self, caller: &Caller, items: &[Value]) -> (u16, Value) {
        let path = format!("{BASE}/proxyleases/_batch/report");
        let body = json!({"items": items});
        self.call(caller, "POST", &path, "application/json", Some(&body))
            .await
    }

    /// Sends a batch with one item, which must succeed. Returns the status of the report.
    async fn send(&self, item: Value) -> Value {
        let answer = &self.batch(&CRAWLER, &[item]).await.1["items"][0];
        assert_eq!(answer["code"], 201, "{answer}");
        answer["body"]["status"].clone()
    }

    /// The pages that the daily usage has counted. It also checks that each of them came with 1,000
    /// bytes.
    async fn counted_pages(&self) -> u64 {
        let days = self.read(&format!("{BASE}/proxyusages")).await.unwrap();
        let totals = days["items"]
            .as_array()
            .unwrap()
            .iter()
            .map(|day| &day["status"]["total"]);
        totals
            .map(|total| {
                let pages = total["pages"].as_u64().unwrap();
                assert_eq!(total["bytes"], pages * 1000);
                pages
            })
            .sum()
    }

    /// Replaces this server with a new one on the same store, and gives it `exits` proxies. As
    /// after a kill, the old one has had no time to save its usage.
    async fn killed(self, exits: usize) -> Self {
        let next = self.restarted(Duration::from_secs(5)).await;
        next.exits(exits);
        next
    }

    /// Asserts the value of a counter for one subresource and status code.
    #[track_caller]
    fn assert_counted(&self, metric: &str, subresource: &str, code: &str, count: u32) {
        let labels = [("subresource", subresource), ("code", code)];
        let counted = self.counted(metric, &labels);
        assert!(
            (counted - f64::from(count)).abs() < 0.1,
            "{metric} {labels:?}: {counted}"
        );
    }

    /// The number of keys with this prefix in the store.
    pub(super) async fn count_keys(&self, prefix: &str) -> usize {
        let listed = self.context.store.list(prefix, None, None, None).await;
        listed.unwrap().records.len()
    }
}

#[tokio::test]
async fn each_item_is_answered_like_its_single_request_and_fails_alone() {
    let server = Server::start().await;
    server.exits(2);
    let own = server.create_bound("own").await;
    let stranger = Caller::named("stranger");
    let (_, foreign) = server
        .create(&stranger, &lease("foreign", &json!({})))
        .await;
    let item = |name: &str, subresource: &str| json!({"name": name, "subresource": subresource});
    let mut dry_run = own.counts(9, 900);
    dry_run["dryRun"] = true.into();
    let items = [
        // These three succeed.
        own.counts(1, 3),
        item("own", "renew"),
        dry_run,
        // These are about a lease of another user (403), or about a missing one (404).
        BoundLease::of("foreign", &foreign["status"]).counts(1, 50),
        item("foreign", "renew"),
        item("missing", "renew"),
        // These have an invalid spec (422).
        own.item(2, 4, &json!({"result": "Fine"})),
        own.item(2, 4, &json!({"binding": null})),
        // These are no valid items of a batch (400).
        item("own", "credentials"),
        item("../own", "renew"),
        json!("text"),
        // The failures before it do not affect the last item.
        own.counts(2, 5),
    ];
    let (code, answer) = server.batch(&CRAWLER, &items).await;
    assert_eq!(code, 201, "{answer}");
    let answers = answer["items"].as_array().unwrap();
    let codes: Vec<_> = answers.iter().map(|answer| &answer["code"]).collect();
    assert_eq!(
        json!(codes),
        json!([201, 201, 201, 403, 403, 404, 422, 422, 400, 400, 400, 201])
    );
    assert_eq!(answers[1]["body"]["status"]["remainingSeconds"], 3600);
    assert_eq!(answers[11]["body"]["status"]["sequence"], 2);
    assert_eq!(answers[11]["body"]["status"]["binding"], own.binding);
    assert_eq!(server.counted_pages().await, 5);
    for (subresource, code, count) in [
        ("report", "201", 3),
        ("renew", "201", 1),
        ("report", "403", 1),
        ("renew", "403", 1),
        ("renew", "404", 1),
        ("report", "422", 2),
        ("", "400", 3),
    ] {
        server.assert_counted("apiserver_batch_items_total", subresource, code, count);
    }
    // The metric of HTTP requests counts the batch once, and none of its items.
    server.assert_counted("apiserver_request_total", "report", "201", 1);
    server.assert_counted("apiserver_request_total", "renew", "403", 0);

    // A batch may have at most 256 items.
    let too_many = vec![item("own", "renew"); 257];
    assert_eq!(server.batch(&CRAWLER, &too_many).await.0, 400);
}

#[tokio::test]
async fn a_dry_run_beside_the_items_is_refused_and_one_in_the_url_changes_nothing() {
    let server = Server::start().await;
    server.exits(1);
    let item = server.create_bound("a").await.counts(1, 3);
    let post = async |query: &str, body: Value| {
        let path = format!("{BASE}/proxyleases/_batch/report{query}");
        let sent = server.call(&CRAWLER, "POST", &path, "application/json", Some(&body));
        sent.await
    };
    let (code, refused) = post("", json!({"dryRun": true, "items": [item]})).await;
    assert_eq!(code, 400, "{refused}");
    let message = refused["message"].as_str().unwrap();
    assert!(message.contains("unknown field \"dryRun\""), "{message}");
    let typed = json!({"apiVersion": "v1", "kind": "List", "metadata": {}, "items": [item]});
    let (_, answer) = post("?dryRun=All", typed).await;
    assert_eq!(answer["items"][0]["code"], 201, "{answer}");
    assert_eq!(server.counted_pages().await, 0);
}

#[tokio::test]
async fn only_the_growth_of_each_senders_totals_counts_and_causes_no_write() {
    let server = Server::start().await;
    server.exits(1);
    let bound = server.create_bound("a").await;
    let version = async || server.get("a").await.unwrap()["metadata"]["resourceVersion"].clone();
    let before = version().await;
    // The reports are repeated and out of order. Only their highest total of 11 pages counts, and
    // the increments that clients of 0.8.0 send beside the totals are ignored.
    for (sequence, pages) in [(1, 3), (1, 3), (3, 10), (2, 7), (3, 11)] {
        let increments = json!({"traffic": {"ok": 99}, "pace": {"successes": 1}});
        server.send(bound.item(sequence, pages, &increments)).await;
    }
    let mut of_another_process = bound.counts(1, 2);
    of_another_process["body"]["spec"]["sender"]["id"] = "other".into();
    server.send(of_another_process).await;
    assert_eq!(server.counted_pages().await, 11 + 2);
    assert_eq!(version().await, before);
    assert_eq!(server.count_keys("/internal/usage").await, 0);
}

#[tokio::test]
async fn a_repeated_refusal_counts_once_even_if_its_cooldown_could_not_be_stored() {
    let store = FaultyStore::in_memory().unwrap();
    let server = Server::start_on(Arc::<FaultyStore>::clone(&store), SteppedClock::default()).await;
    server.exits(2);
    let log = Log::of(&server);
    let bound = server.create_bound("a").await;
    // The same refusal arrives three times, and its pause does not grow beyond the first second.
    let refusal = bound.item(1, 0, &json!({"result": "RateLimited", "pace": {}}));
    for _ in 0..3 {
        let pace = &server.send(refusal.clone()).await["pace"];
        assert!(pace["pauseMilliseconds"].as_u64() <= Some(1000), "{pace}");
        server.clock.advance(Duration::from_secs(2));
    }
    // The store's response to the ban is lost, so the client repeats that report too.
    let ban = bound.item(2, 0, &json!({"result": "Banned", "then": "Release"}));
    store.set_loses_responses(true);
    let (_, failed) = server.batch(&CRAWLER, std::slice::from_ref(&ban)).await;
    assert!(failed["items"][0]["code"].as_u64() >= Some(500), "{failed}");
    let code = failed["items"][0]["code"].to_string();
    server.assert_counted("apiserver_batch_items_total", "report", &code, 1);
    store.set_loses_responses(false);
    server.send(bound.counts(3, 0)).await;
    for _ in 0..2 {
        let status = server.send(ban.clone()).await;
        assert!(status["restUntil"].is_string(), "{status}");
        assert!(status["binding"].is_null(), "{status}");
    }
    // Both the binding's line in the log and the proxy's metrics count each repeated report once.
    let counted = ["rate_limited", "banned"].map(|field| log.lines()[0][field].clone());
    assert_eq!(json!(counted), json!([1, 1]));
    let metrics = server
        .read("/apis/leases.crawl.example.com/v1alpha1/proxymetrics")
        .await
        .unwrap();
    let bans = metrics["items"]
        .as_array()
        .unwrap()
        .iter()
        .filter_map(|proxy| proxy["status"]["total"]["banned"].as_u64());
    assert_eq!(bans.sum::<u64>(), 1);
}

#[tokio::test]
async fn a_repeated_offer_exchanges_once_and_learns_of_the_new_exit_also_after_a_kill() {
    let server = Server::start().await;
    server.exits(3);
    let bound = server.create_bound("a").await;
    let (first, second) = tokio::join!(
        server.send(bound.offer(1, 4)),
        server.send(bound.offer(1, 4))
    );
    assert_eq!(first["rotation"]["outcome"], "Exchanged");
    assert_ne!(first["binding"], bound.binding);
    assert_eq!(second["rotation"]["lease"], first["rotation"]["lease"]);

    // An offer with a new sequence number is no repeat. It names the binding that has ended, so it is ignored.
    assert!(server.send(bound.offer(2, 4)).await["rotation"].is_null());

    // After a kill, a repeat of the first offer still learns the new binding, and exchanges
    // nothing.
    let server = server.killed(3).await;
    let third = server.send(bound.offer(1, 4)).await;
    assert_eq!(third["binding"], first["binding"]);
    assert!(third["rotation"].is_null(), "{third}");
    assert_eq!(server.counted_pages().await, 4);
}

#[tokio::test]
async fn a_late_copy_of_an_offer_that_was_declined_exchanges_nothing() {
    let server = Server::start().await;
    server.exits(1);
    let bound = server.create_bound("a").await;
    assert_eq!(
        server.send(bound.offer(1, 0)).await["rotation"]["outcome"],
        "Kept"
    );
    // Another exit is free from here on, but only an offer with a new sequence number gets it.
    server.exits(2);
    assert_eq!(
        server.send(bound.offer(1, 0)).await["rotation"]["outcome"],
        "Kept"
    );
    server.send(bound.counts(2, 0)).await;
    assert_eq!(
        server.send(bound.offer(1, 0)).await["binding"],
        bound.binding
    );
    assert_eq!(
        server.send(bound.offer(3, 0)).await["rotation"]["outcome"],
        "Exchanged"
    );
}

#[tokio::test]
async fn kills_neither_lose_nor_double_the_totals_of_open_and_ended_bindings() {
    let server = Server::start().await;
    server.exits(5);
    let open = server.create_bound("a").await;
    let rotating = server.create_bound("b").await;
    let released = server.create_bound("c").await;
    for bound in [&open, &rotating, &released] {
        server.send(bound.counts(1, 1)).await;
    }
    // Only the first page of each lease is saved. Then `a` keeps its binding, `b` exchanges one and releases the
    // next, and `c` sends its last totals.
    server.context.usage.save_at_stop().await;
    server.send(open.counts(2, 10)).await;
    let next = server.send(rotating.offer(2, 200)).await;
    let next = BoundLease::of("b", &next["rotation"]["lease"]);
    server
        .send(next.item(1, 3000, &json!({"then": "Release"})))
        .await;
    server.send(released.last_counts(2, 40_000)).await;

    // Each binding has reported another digit of 43,210, so the sum shows which one was lost or
    // doubled.
    // After each kill, two of them repeat their totals, as their clients would.
    let mut server = server;
    for _ in 0..3 {
        server = server.killed(5).await;
        server.send(open.counts(2, 10)).await;
        server.send(next.counts(2, 3000)).await;
        server.delete(&CRAWLER, "c").await;
        assert_eq!(server.counted_pages().await, 43_210);
        server.clock.advance(Duration::from_secs(4));
        // An end record has the last totals of a binding that has ended. The server deletes it
        // later.
        let is_tidy =
            async || (server.count_keys("/internal/usage-ends/").await == 0).then_some(());
        server.until("the end records to go", is_tidy).await;
    }
}

/// The log has a line for each binding that ends. Its counts are complete if the client has marked its totals as the
/// last ones (`whole`), or has sent them with the offer that ended the binding (`rotated`). They are not if the
/// lease is deleted after ordinary totals (`cut`), or if the lease has the label of a client that sends totals, and
/// none have come (`silent`).
#[tokio::test]
async fn the_log_says_if_the_last_totals_have_not_come() {
    let server = Server::start().await;
    server.exits(5);
    let log = Log::of(&server);
    let whole = server.create_bound("whole").await;
    let cut = server.create_bound("cut").await;
    let rotated = server.create_bound("rotated").await;
    let mut silent = lease("silent", &json!({}));
    silent["metadata"]["labels"] = json!({"crawl.example.com/client": "me"});
    server.create(&CRAWLER, &silent).await;
    server.send(whole.last_counts(1, 2)).await;
    server.send(cut.counts(1, 3)).await;
    server.send(rotated.offer(1, 4)).await;
    for name in ["whole", "cut", "silent"] {
        server.delete(&CRAWLER, name).await;
    }
    let lines: Vec<_> = log
        .lines()
        .into_iter()
        .map(|line| json!([line["lease"], line["ok"], line["counts_incomplete"]]))
        .collect();
    let expected = json!([
        ["rotated", 4, false],
        ["whole", 2, false],
        ["cut", 3, true],
        ["silent", 0, true]
    ]);
    assert_eq!(json!(lines), expected);
}

#[tokio::test]
async fn error_pages_stay_pages_and_count_once_also_after_a_kill() {
    let mut server = Server::start().await;
    server.exits(1);
    let bound = server.create_bound("a").await;
    // Each server gets two reports and a repeat, and is then killed. 40 of every 100 pages are
    // error pages. 1970-01-02 is the day on which the test's clock starts.
    for sequences in [[1, 2, 2], [3, 4, 4]] {
        for sequence in sequences {
            let mut item = bound.counts(sequence, 100 * sequence);
            let totals = &mut item["body"]["spec"]["sender"]["totals"];
            totals["errorPages"] = json!(40 * sequence);
            totals["errorStatus"] = json!(418);
            server.clock.advance(Duration::from_secs(5));
            server.send(item).await;
        }
        let path = format!("{BASE}/proxyusages?fieldSelector=metadata.name%3D1970-01-02");
        let found = &server.read(&path).await.unwrap()["items"][0]["status"]["activity"][0];
        let errors = found["errorPagesPerSecond"].as_f64().unwrap();
        let pages = found["pagesPerSecond"].as_f64().unwrap();
        assert!((errors / pages - 0.4).abs() < 0.01, "{found}");
        assert_eq!(found["errorStatuses"], json!(["418"]));
        assert_eq!(server.counted_pages().await, u64::from(100 * sequences[2]));
        server = server.killed(1).await;
    }
}

#[tokio::test]
async fn the_present_rate_of_a_site_is_right_while_its_lease_rotates() {
    let server = Server::start().await;
    server.exits(3);
    server
        .create_site(
            "crawlers",
            SITE,
            &json!({"maxRequestsPerSecondPerExit": 10}),
        )
        .await;
    let present_rate = || {
        let states = server.context.allocator.site_states();
        let (_, state) = &states[0];
        state.present_rate
    };
    let mut bound = server.create_bound("a").await;
    // Twenty pages in five seconds are four a second.
    let offer = json!({"rotation": {}, "pace": {"successes": 20, "milliseconds": 5000}});
    for _ in 0..15 {
        server.clock.advance(Duration::from_secs(5));
        let answer = server.send(bound.item(1, 20, &offer)).await;
        bound = BoundLease::of("a", &answer["rotation"]["lease"]);
        let rate = present_rate();
        assert!((rate - 4.0).abs() < 0.01, "{rate}");
    }
    server.clock.advance(Duration::from_secs(30));
    assert!(present_rate() <= 0.0);
}
