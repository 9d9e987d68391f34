//! Tests the basic requests to the lease API: creates and their repeats, renewals, reports, expiry, waiting, owners and
//! deletion. The store is in memory, and the clock moves only when a test advances it.
//!
//! A request returns its status code and its body. The *endpoint* of a proxy is its `ProxyEndpoint`, in which the server
//! shows what it knows of that proxy. A lease's `lastToken` is a number that rises with each grant of its proxy.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use aggregated_api::store::testing::FaultyStore;
use runtime_kit::{Clock, SteppedClock};
use serde_json::{Value, json};

use super::{Caller, Server};
use crate::lease;

const CRAWLER: Caller = Caller::named("system:serviceaccount:crawlers:crawler");
const OTHER: Caller = Caller::named("system:serviceaccount:crawlers:other");
/// The resource version with which a proxy is drained. A new proxy has the version 1.
const DRAINED_VERSION: u64 = 7;

/// Waits until a lease has this phase, and returns the lease.
async fn wait_for_phase(server: &Server, name: &str, phase: &str) -> Value {
    let what = format!("{name} to be {phase}");
    let in_phase = async || {
        let lease = server.get(name).await?;
        (lease["status"]["phase"] == phase).then_some(lease)
    };
    server.until(&what, in_phase).await
}

/// Asserts that a response has this status code and this reason.
#[track_caller]
fn assert_error(code: u16, status: &Value, expected_code: u16, expected_reason: &str) {
    assert_eq!(code, expected_code, "{status}");
    assert_eq!(status["reason"], expected_reason, "{status}");
}

#[tokio::test]
async fn a_name_is_an_idempotency_key_for_its_holder_and_spec() {
    let server = Server::start().await;
    server.proxy("a", 5);
    let spec = json!({"target": "shop.example.com"});
    let (code, first) = server.create(&CRAWLER, &lease("shop", &spec)).await;
    assert_eq!(
        (code, &first["status"]["phase"]),
        (201, &json!("Bound")),
        "{first}"
    );

    let (code, again) = server.create(&CRAWLER, &lease("shop", &spec)).await;
    assert_eq!(code, 201, "{again}");
    assert_eq!(again["metadata"]["uid"], first["metadata"]["uid"]);
    let same_site = json!({"target": "https://www.example.com/"});
    let (code, same) = server.create(&CRAWLER, &lease("shop", &same_site)).await;
    assert_eq!(
        code, 201,
        "another spelling of the same target is the same spec: {same}"
    );

    let other_spec = json!({"target": "shop.example.com", "ttlSeconds": 60});
    let (code, refused) = server.create(&CRAWLER, &lease("shop", &other_spec)).await;
    assert_error(code, &refused, 409, "AlreadyExists");
    let text = refused["message"].as_str().unwrap();
    assert!(
        text.ends_with("already exists with spec.ttlSeconds 300 instead of 60"),
        "{text}"
    );
    let (code, refused) = server.create(&OTHER, &lease("shop", &spec)).await;
    assert_error(code, &refused, 409, "AlreadyExists");
    let text = refused["message"].as_str().unwrap();
    assert!(
        text.ends_with("already exists and is held by another user"),
        "{text}"
    );
    assert_eq!(server.active(), 1);

    // An expired lease is replaced.
    server.clock.advance(Duration::from_mins(5));
    wait_for_phase(&server, "shop", "Expired").await;
    let (code, anew) = server.create(&CRAWLER, &lease("shop", &spec)).await;
    assert_eq!(code, 201);
    assert_ne!(anew["metadata"]["uid"], first["metadata"]["uid"]);
    assert_eq!(anew["status"]["phase"], "Bound");
}

#[tokio::test]
async fn a_spec_is_stored_as_the_client_wrote_it() {
    let server = Server::start().await;
    server.proxy("a", 5);
    let spec = json!({"target": "https://www.shop.example.co.uk/a"});
    let (_, made) = server.create(&CRAWLER, &lease("shop", &spec)).await;
    assert_eq!(made["spec"]["target"], spec["target"], "{made}");
    assert_eq!(made["status"]["target"], "example.co.uk");

    // Neither the same manifest nor another spelling of the same target changes anything.
    let (code, same) = server.patch(&CRAWLER, "shop", &json!({"spec": spec})).await;
    assert_eq!((code, &same), (200, &made));
    let other_spelling = json!({"spec": {"target": "example.co.uk"}});
    let (code, same) = server.patch(&CRAWLER, "shop", &other_spelling).await;
    assert_eq!((code, &same), (200, &made));
    let other_site = json!({"spec": {"target": "example.com"}});
    assert_eq!(server.patch(&CRAWLER, "shop", &other_site).await.0, 422);
}

#[tokio::test]
async fn a_create_with_generated_name_can_be_repeated_with_its_request_id() {
    let server = Server::start().await;
    server.proxy("a", 5);
    let generated = |id: &str, ttl: u32| {
        let mut lease = lease("", &json!({"requestID": id, "ttlSeconds": ttl}));
        lease["metadata"] = json!({"generateName": "shop-"});
        lease
    };
    let (code, first) = server.create(&CRAWLER, &generated("r1", 60)).await;
    assert_eq!(code, 201, "{first}");
    let (_, again) = server.create(&CRAWLER, &generated("r1", 60)).await;
    assert_eq!(again["metadata"]["name"], first["metadata"]["name"]);
    let (_, other) = server.create(&CRAWLER, &generated("r2", 60)).await;
    assert_ne!(other["metadata"]["name"], first["metadata"]["name"]);
    let (code, reused) = server.create(&CRAWLER, &generated("r1", 61)).await;
    assert_error(code, &reused, 409, "RequestIDReused");
    let text = reused["message"].as_str().unwrap();
    assert!(
        text.contains("\"r1\" was used with another spec")
            && text.contains("has spec.ttlSeconds 60 instead of 61"),
        "{text}"
    );
    // A requestID belongs to its user, and ends with its lease.
    let (_, foreign) = server.create(&OTHER, &generated("r1", 60)).await;
    assert_ne!(foreign["metadata"]["name"], first["metadata"]["name"]);
    assert_eq!(server.active(), 3);

    let name = first["metadata"]["name"].as_str().unwrap();
    assert_eq!(server.delete(&CRAWLER, name).await.0, 200);
    let (_, anew) = server.create(&CRAWLER, &generated("r1", 60)).await;
    assert_ne!(anew["metadata"]["uid"], first["metadata"]["uid"]);
}

/// A server with two proxies, whose disk can stall.
async fn start_on_a_faulty_store() -> (Server, Arc<FaultyStore>) {
    let store = FaultyStore::in_memory().unwrap();
    let shared = Arc::<FaultyStore>::clone(&store);
    let server = Server::start_on(shared, SteppedClock::default()).await;
    server.proxy("a", 5);
    server.proxy("b", 5);
    (server, store)
}

#[tokio::test]
async fn a_client_that_repeats_a_create_after_a_timeout_gets_the_first_lease() {
    let (server, store) = start_on_a_faulty_store().await;
    let mut generated = lease("", &json!({"requestID": "r1"}));
    generated["metadata"] = json!({"generateName": "shop-"});
    let named = lease("shop", &json!({}));
    for (earlier_leases, body) in [generated, named].iter().enumerate() {
        // The client gives up on its first create while the store stalls.
        let stall = store.stall().await;
        let submitted = server.until("the grant", async || {
            (server.active() == earlier_leases + 1).then_some(())
        });
        tokio::select! {
            (_, answer) = server.create(&CRAWLER, body) => panic!("the disk stalls: {answer}"),
            () = submitted => {},
        }
        let repeat = server.create(&CRAWLER, body);
        let end_stall = async {
            tokio::task::yield_now().await;
            drop(stall);
        };
        let ((code, repeated), ()) = tokio::join!(repeat, end_stall);
        assert_eq!(code, 201, "{repeated}");
        let leases = server.list().await;
        assert_eq!(leases.len(), earlier_leases + 1, "{leases:?}");
        assert_eq!(server.active(), earlier_leases + 1);
    }
}

#[tokio::test]
async fn a_create_can_be_repeated_with_its_request_id_after_the_stores_response_was_lost() {
    // The store writes the lease, but its client gets an error. The repeat must find that lease, whether it has a proxy
    // or waits because the proxies are drained.
    for (is_drained, wait) in [(false, 0), (true, 60)] {
        let (server, store) = start_on_a_faulty_store().await;
        for name in ["a", "b"] {
            if is_drained {
                server.drain(name, DRAINED_VERSION);
            }
            let shown = async || {
                let endpoint = server.endpoint(name).await?;
                let should_accept = !is_drained;
                (endpoint["status"]["accepting"] == should_accept).then_some(())
            };
            server.until("the endpoint", shown).await;
        }
        let mut body = lease("", &json!({"requestID": "r1", "waitSeconds": wait}));
        body["metadata"] = json!({"generateName": "shop-"});
        store.set_loses_responses(true);
        let (code, lost) = server.create(&CRAWLER, &body).await;
        assert_error(code, &lost, 500, "ServerTimeout");
        store.set_loses_responses(false);
        // Controllers retry after a delay.
        server.clock.advance(Duration::from_secs(1));
        let (code, repeated) = server.create(&CRAWLER, &body).await;
        assert_eq!(code, 201, "{repeated}");
        let leases = server.list().await;
        assert_eq!(leases.len(), 1, "{leases:?}");
    }
}

#[tokio::test]
async fn of_sixty_four_concurrent_creates_thirty_get_the_thirty_slots() {
    let server = Server::start().await;
    for name in ["a", "b", "c"] {
        server.proxy(name, 10);
    }
    let creates = (0..64).map(|number| {
        let server = server.clone();
        tokio::spawn(async move {
            server
                .create(&CRAWLER, &lease(&format!("lease-{number}"), &json!({})))
                .await
        })
    });
    let mut tokens = BTreeSet::new();
    let mut denied = 0;
    for create in creates.collect::<Vec<_>>() {
        let (code, body) = create.await.unwrap();
        if code == 201 {
            let proxy = body["status"]["proxy"]["name"].as_str().unwrap().to_owned();
            let token = body["status"]["lastToken"].as_i64().unwrap();
            assert!(tokens.insert((proxy, token)), "one token, one grant");
        } else {
            assert_eq!(body["reason"], "NoProxyAvailable", "{body}");
            denied += 1;
        }
    }
    assert_eq!(tokens.len(), 30);
    assert_eq!(denied, 34);
    assert_eq!(server.active(), 30);
}

#[tokio::test]
async fn cancelled_requests_leave_no_slot_without_a_lease_and_no_lease_without_a_slot() {
    let server = Server::start().await;
    server.proxy("a", 40);
    for number in 0..40_u32 {
        let body = lease(&format!("lease-{number}"), &json!({}));
        let create = server.create(&CRAWLER, &body);
        // The request is cancelled after a different number of polls each time.
        let mut create = Box::pin(create);
        for _ in 0..=number % 8 {
            if futures::poll!(&mut create).is_ready() {
                break;
            }
            tokio::task::yield_now().await;
        }
        drop(create);
    }
    server
        .until("memory and store to agree", async || {
            let stored = server.list().await.len();
            (stored == server.active()).then_some(())
        })
        .await;
    // All slots can still be leased.
    for lease in server.list().await {
        let name = lease["metadata"]["name"].as_str().unwrap();
        assert_eq!(server.delete(&CRAWLER, name).await.0, 200);
    }
    for number in 0..40 {
        let (code, body) = server
            .create(&CRAWLER, &lease(&format!("new-{number}"), &json!({})))
            .await;
        assert_eq!(code, 201, "{body}");
    }
}

/// 64 clients create and delete leases while their only proxy is drained. The store numbers all writes with rising
/// revisions, so each lease must have been created at a lower one than the endpoint that shows the drain.
#[tokio::test]
#[ignore = "group: slow"]
async fn nothing_is_granted_after_the_endpoint_shows_that_a_proxy_does_not_accept_leases() {
    for round in 0..5_u32 {
        let server = Server::start().await;
        server.proxy("a", 64);
        let is_published = Arc::new(AtomicBool::new(false));
        let clients: Vec<_> = (0..64)
            .map(|client| {
                let server = server.clone();
                let is_published = Arc::clone(&is_published);
                tokio::spawn(async move {
                    for number in 0..20 {
                        // Each client tries once more after the endpoint has shown the drain.
                        let is_last = is_published.load(Ordering::SeqCst);
                        let name = format!("lease-{client}-{number}");
                        let (code, _) = server.create(&CRAWLER, &lease(&name, &json!({}))).await;
                        if code == 201 && number % 2 == 0 {
                            server.delete(&CRAWLER, &name).await;
                        }
                        if is_last {
                            break;
                        }
                    }
                })
            })
            .collect();
        // In each round, the drain begins at another point among the creates.
        for _ in 0..round * 40 {
            tokio::task::yield_now().await;
        }
        server.drain("a", DRAINED_VERSION);
        let refusing = server
            .until("the endpoint to show the drain", async || {
                let endpoint = server.endpoint("a").await?;
                (endpoint["status"]["accepting"] == false).then_some(endpoint)
            })
            .await;
        assert_eq!(
            refusing["status"]["observedProxyResourceVersion"],
            DRAINED_VERSION.to_string()
        );
        let drain_revision: u64 = revision(&refusing);
        is_published.store(true, Ordering::SeqCst);
        for client in clients {
            client.await.unwrap();
        }
        for (created, name) in server.created().await {
            assert!(
                created < drain_revision,
                "{name} was granted at {created}, after {drain_revision}"
            );
        }
        server
            .until("the endpoint to count what is left", async || {
                let endpoint = server.endpoint("a").await?;
                let left = server.list().await.len();
                (endpoint["status"]["active"] == json!(left)).then_some(())
            })
            .await;
    }
}

fn revision(object: &Value) -> u64 {
    object["metadata"]["resourceVersion"]
        .as_str()
        .unwrap()
        .parse()
        .unwrap()
}

#[tokio::test]
async fn the_endpoint_counts_the_first_lease_at_once_and_the_next_within_five_seconds() {
    let server = Server::start().await;
    server.proxy("a", 10);
    let wait_for_count = async |active: u32| {
        server
            .until("the endpoint to count the leases", async || {
                let endpoint = server.endpoint("a").await?;
                (endpoint["status"]["active"] == active).then_some(())
            })
            .await;
    };
    wait_for_count(0).await;
    server.clock.advance(Duration::from_secs(5));
    // The clock does not move, so this does not wait for the interval.
    server.create(&CRAWLER, &lease("first", &json!({}))).await;
    wait_for_count(1).await;
    for name in ["second", "third"] {
        server.create(&CRAWLER, &lease(name, &json!({}))).await;
    }
    server.clock.advance(Duration::from_secs(5));
    wait_for_count(3).await;
}

/// The ttl of the first lease runs out while its create still waits for the store, so there is no object to expire
/// yet. It must expire once it is stored, and later leases must expire as usual.
#[tokio::test]
async fn leases_expire_after_the_disk_stalled_for_longer_than_a_ttl() {
    let (server, store) = start_on_a_faulty_store().await;
    let spec = json!({"ttlSeconds": 10});
    let stall = store.stall().await;
    let first = lease("first", &spec);
    let stall_beyond_ttl = async {
        server
            .until("the grant", async || (server.active() == 1).then_some(()))
            .await;
        server.clock.advance(Duration::from_secs(13));
        // The controller for expiry looks for expired leases meanwhile.
        for _ in 0..100 {
            tokio::task::yield_now().await;
        }
        drop(stall);
    };
    let ((code, made), ()) = tokio::join!(server.create(&CRAWLER, &first), stall_beyond_ttl);
    assert_eq!(code, 201, "{made}");
    wait_for_phase(&server, "first", "Expired").await;

    let (code, made) = server.create(&CRAWLER, &lease("second", &spec)).await;
    assert_eq!(code, 201, "{made}");
    server.clock.advance(Duration::from_secs(10));
    wait_for_phase(&server, "second", "Expired").await;
}

#[tokio::test]
async fn a_lease_that_is_not_renewed_expires_and_is_deleted_a_minute_later() {
    let server = Server::start().await;
    server.proxy("a", 1);
    server
        .create(&CRAWLER, &lease("x", &json!({"ttlSeconds": 60})))
        .await;
    server.clock.advance(Duration::from_secs(59));
    let (code, renewed) = server.renew(&CRAWLER, "x").await;
    assert_eq!(
        (code, &renewed["status"]["remainingSeconds"]),
        (201, &json!(60)),
        "{renewed}"
    );
    server.clock.advance(Duration::from_secs(59));
    assert_eq!(server.get("x").await.unwrap()["status"]["phase"], "Bound");

    let (code, denied) = server.create(&CRAWLER, &lease("y", &json!({}))).await;
    assert_error(code, &denied, 409, "NoProxyAvailable");
    assert_eq!(denied["details"]["retryAfterSeconds"], 1);
    assert_eq!(denied["details"]["kind"], "proxyleases");
    assert_eq!(denied["details"]["causes"][0]["reason"], "AtCapacity");

    // A retry after exactly `retryAfterSeconds` succeeds.
    server.clock.advance(Duration::from_secs(1));
    let (code, granted) = server.create(&CRAWLER, &lease("y", &json!({}))).await;
    assert_eq!(code, 201, "{granted}");
    let expired = server.get("x").await.unwrap();
    assert_eq!(expired["status"]["phase"], "Expired");
    assert_eq!(condition(&expired, "Bound")["reason"], "NotRenewed");
    let (code, refused) = server.renew(&CRAWLER, "x").await;
    assert_error(code, &refused, 409, "LeaseExpired");

    server
        .until("the expired lease to go", async || {
            server.clock.advance(Duration::from_mins(1));
            server.get("x").await.is_none().then_some(())
        })
        .await;
}

/// Waits until the `ProxyEndpoint` shows this time of the last success.
async fn wait_for_success_time(server: &Server, name: &str, at: jiff::Timestamp) {
    server
        .until("the endpoint to show the report", async || {
            let endpoint = server.endpoint(name).await?;
            (endpoint["status"]["lastSuccessReportTime"] == at.to_string()).then_some(())
        })
        .await;
}

#[tokio::test]
async fn a_reported_success_is_shown_by_the_endpoint() {
    let server = Server::start().await;
    server.proxy("a", 1);
    server.create(&CRAWLER, &lease("x", &json!({}))).await;
    let (code, answer) = server
        .report(&CRAWLER, "x", &json!({"result": "OK", "httpStatus": 403}))
        .await;
    assert_eq!(code, 201, "{answer}");
    assert_eq!(answer["kind"], "LeaseReport");
    assert_eq!(answer["metadata"]["name"], "x");
    assert_eq!(answer["spec"]["httpStatus"], 403);
    let reported = server.clock.now();
    server.clock.advance(Duration::from_secs(5));
    wait_for_success_time(&server, "a", reported).await;
    let labels = [("result", "OK"), ("status", "4xx")];
    let requests = server.counted("lease_apiserver_reported_requests_total", &labels);
    assert!((requests - 1.0).abs() < f64::EPSILON, "{requests}");
    assert_eq!(
        server.get("x").await.unwrap()["status"]["renewedAt"],
        Value::Null,
        "a report is no renewal"
    );

    // A new process does not know of the report, and leaves the time as it is.
    let server = server.restarted(Duration::from_secs(5)).await;
    server.proxy("a", 2);
    server
        .until("the endpoint to show the new slots", async || {
            (server.endpoint("a").await?["status"]["max"] == 2).then_some(())
        })
        .await;
    wait_for_success_time(&server, "a", reported).await;
}

#[tokio::test]
async fn reports_every_second_cause_one_write_every_fifteen_seconds() {
    let server = Server::start().await;
    server.proxy("a", 1);
    let wait_for_count = async |active: u32| {
        server
            .until("the endpoint to count the leases", async || {
                (server.endpoint("a").await?["status"]["active"] == active).then_some(())
            })
            .await;
        server.clock.advance(Duration::from_secs(5));
    };
    wait_for_count(0).await;
    server.create(&CRAWLER, &lease("x", &json!({}))).await;
    wait_for_count(1).await;
    let before = server.endpoint_writes("a").await;
    let begun = server.clock.now();
    for second in 0..60_u64 {
        let (code, _) = server.report(&CRAWLER, "x", &json!({"result": "OK"})).await;
        assert_eq!(code, 201);
        // The endpoint shows the first report of each period of fifteen seconds.
        let step = Duration::from_secs(second / 15 * 15);
        wait_for_success_time(&server, "a", begun + step).await;
        server.clock.advance(Duration::from_secs(1));
    }
    // A minute has four such periods.
    assert_eq!(server.endpoint_writes("a").await - before, 4);
}

#[tokio::test]
async fn traffic_in_renewals_is_counted_and_updates_the_time_of_the_last_success() {
    let server = Server::start().await;
    server.proxy("a", 1);
    server.create(&CRAWLER, &lease("x", &json!({}))).await;
    let counted =
        |labels: &[(&str, &str)]| server.counted("lease_apiserver_reported_requests_total", labels);
    let failed = json!({"spec": {"errors": 3, "bytes": 100}});
    assert_eq!(server.renew_with(&CRAWLER, "x", &failed).await.0, 201);
    server.clock.advance(Duration::from_secs(20));
    let mixed = json!({"spec": {"ok": 40, "errors": 1, "bytes": 900, "refusals": 2}});
    let (code, renewed) = server.renew_with(&CRAWLER, "x", &mixed).await;
    assert_eq!(code, 201, "{renewed}");
    assert_eq!(renewed["spec"], mixed["spec"]);
    assert_eq!(renewed["status"]["remainingSeconds"], 300);
    // Failures do not change the time, so this is the first one that is shown.
    let reported = server.clock.now();
    server.clock.advance(Duration::from_secs(5));
    wait_for_success_time(&server, "a", reported).await;
    let totals = [
        counted(&[("result", "OK")]),
        counted(&[("result", "Error")]),
        server.counted("lease_apiserver_reported_bytes_total", &[]),
    ];
    assert_eq!(totals.map(|total| total.to_string()), ["40", "4", "1000"]);

    for (spec, field) in [
        (json!({"ok": -1}), "spec.ok"),
        (json!({"errors": 1_000_000_001}), "spec.errors"),
        (json!({"bytes": "many"}), "spec.bytes"),
    ] {
        let (code, refused) = server
            .renew_with(&CRAWLER, "x", &json!({"spec": spec}))
            .await;
        assert_error(code, &refused, 422, "Invalid");
        assert_eq!(refused["details"]["causes"][0]["field"], field);
    }
}

#[tokio::test]
async fn only_the_holder_of_a_bound_lease_can_report_and_only_known_results() {
    let server = Server::start().await;
    server.proxy("a", 1);
    let ok = json!({"result": "OK"});
    assert_eq!(server.report(&CRAWLER, "x", &ok).await.0, 404);
    let short = json!({"ttlSeconds": 60});
    server.create(&CRAWLER, &lease("x", &short)).await;
    let waits = json!({"waitSeconds": 300});
    server.create(&CRAWLER, &lease("waits", &waits)).await;

    let (code, refused) = server.report(&OTHER, "x", &ok).await;
    assert_error(code, &refused, 403, "Forbidden");
    let text = refused["message"].as_str().unwrap();
    assert!(text.contains("cannot report on") && text.contains("manage"));
    let (code, refused) = server.report(&CRAWLER, "waits", &ok).await;
    assert_error(code, &refused, 409, "LeasePending");

    for unknown in ["Blocked", "ok"] {
        let (code, refused) = server
            .report(&CRAWLER, "x", &json!({"result": unknown}))
            .await;
        assert_eq!(code, 422, "{refused}");
        let text = refused["message"].as_str().unwrap();
        let supported = "spec.result: Unsupported value: ";
        assert!(
            text.contains(supported)
                && text.contains(r#"supported values: "OK", "RateLimited", "Banned", "Error""#),
            "{text}"
        );
    }
    for (spec, field) in [
        (json!({}), "spec.result"),
        (json!({"result": "OK", "httpStatus": 99}), "spec.httpStatus"),
        (
            json!({"result": "OK", "httpStatus": 600}),
            "spec.httpStatus",
        ),
    ] {
        let (code, refused) = server.report(&CRAWLER, "x", &spec).await;
        assert_eq!(code, 422, "{refused}");
        assert_eq!(refused["details"]["causes"][0]["field"], field);
    }

    // Neither a dry run nor a failure counts as a success.
    assert_eq!(server.report(&CRAWLER, "x?dryRun=All", &ok).await.0, 201);
    let error = json!({"result": "Error"});
    assert_eq!(server.report(&CRAWLER, "x", &error).await.0, 201);
    server.clock.advance(Duration::from_secs(20));
    let manager = Caller::named("manager");
    assert_eq!(server.report(&manager, "x", &ok).await.0, 201);
    let reported = server.clock.now();
    server.clock.advance(Duration::from_secs(5));
    wait_for_success_time(&server, "a", reported).await;
    let counted = |result| {
        server.counted(
            "lease_apiserver_reported_requests_total",
            &[("result", result)],
        )
    };
    assert_eq!(
        [counted("OK"), counted("Error")].map(|total| total.to_string()),
        ["1", "1"]
    );

    // A report still counts shortly after its lease has expired.
    server.clock.advance(Duration::from_secs(40));
    wait_for_phase(&server, "x", "Expired").await;
    let (code, late) = server.report(&CRAWLER, "x", &ok).await;
    assert_eq!((code, &late["status"]["counted"]), (201, &json!(true)));
}

/// The condition of a lease that has this type. It is null if there is none.
fn condition(lease: &Value, type_: &str) -> Value {
    let conditions = lease["status"]["conditions"].as_array().unwrap();
    conditions
        .iter()
        .find(|condition| condition["type"] == type_)
        .cloned()
        .unwrap_or_default()
}

#[tokio::test]
async fn a_waiting_lease_is_bound_when_a_slot_becomes_free_or_expires() {
    let server = Server::start().await;
    server.proxy("a", 1);
    server.create(&CRAWLER, &lease("x", &json!({}))).await;
    let waits = |name: &str| lease(name, &json!({"waitSeconds": 30}));
    for name in ["first", "second"] {
        let (code, pending) = server.create(&CRAWLER, &waits(name)).await;
        assert_eq!(
            (code, &pending["status"]["phase"]),
            (201, &json!("Pending"))
        );
        assert_eq!(condition(&pending, "Bound")["reason"], "Waiting");
    }
    let (code, refused) = server.renew(&CRAWLER, "first").await;
    assert_error(code, &refused, 409, "LeasePending");

    server.delete(&CRAWLER, "x").await;
    let bound = wait_for_phase(&server, "first", "Bound").await;
    assert_eq!(condition(&bound, "Bound")["status"], "True");
    assert_eq!(bound["status"]["lastToken"], 2);
    assert_eq!(
        server.get("second").await.unwrap()["status"]["phase"],
        "Pending"
    );

    server.clock.advance(Duration::from_secs(30));
    let over = wait_for_phase(&server, "second", "Expired").await;
    assert_eq!(condition(&over, "Bound")["reason"], "WaitTimedOut");
    assert_eq!(
        server.get("first").await.unwrap()["status"]["phase"],
        "Bound"
    );
}

#[tokio::test]
async fn only_the_holder_and_users_with_the_verb_manage_can_change_a_lease() {
    let server = Server::start().await;
    server.proxy("a", 5);
    server.create(&CRAWLER, &lease("x", &json!({}))).await;
    let (code, refused) = server.delete(&OTHER, "x").await;
    assert_error(code, &refused, 403, "Forbidden");
    assert!(
        refused["message"].as_str().unwrap().contains("manage"),
        "{refused}"
    );
    assert_eq!(server.renew(&OTHER, "x").await.0, 403);
    let label = json!({"metadata": {"labels": {"a": "b"}}});
    assert_eq!(server.patch(&OTHER, "x", &label).await.0, 403);
    assert_eq!(server.patch(&CRAWLER, "x", &label).await.0, 200);
    let manager = Caller::named("manager");
    assert_eq!(server.patch(&manager, "x", &label).await.0, 200);
    let collector = Caller::named("system:serviceaccount:kube-system:generic-garbage-collector");
    assert_eq!(server.delete(&collector, "x").await.0, 200);
}

#[tokio::test]
async fn an_expired_lease_with_finalizers_is_marked_as_deleted() {
    let server = Server::start().await;
    server.proxy("a", 1);
    let mut kept = lease("x", &json!({"ttlSeconds": 60}));
    kept["metadata"]["finalizers"] = json!(["example.com/audit"]);
    server.create(&CRAWLER, &kept).await;
    // An expired lease is kept for a minute. That timer starts just after its status is written, so the clock keeps moving.
    let marked = server
        .until("the lease to be marked", async || {
            server.clock.advance(Duration::from_secs(10));
            let lease = server.get("x").await.unwrap();
            let is_marked = lease["metadata"]["deletionTimestamp"].is_string();
            is_marked.then_some(lease)
        })
        .await;
    assert_eq!(marked["status"]["phase"], "Expired");
    let without = json!({"metadata": {"finalizers": null}});
    assert_eq!(server.patch(&CRAWLER, "x", &without).await.0, 200);
    assert!(server.get("x").await.is_none());
}

#[tokio::test]
async fn a_lease_that_is_being_deleted_holds_no_slot() {
    let server = Server::start().await;
    server.proxy("a", 1);
    let mut held = lease("x", &json!({}));
    held["metadata"]["finalizers"] = json!(["example.com/audit"]);
    server.create(&CRAWLER, &held).await;
    assert_eq!(server.delete(&CRAWLER, "x").await.0, 200);
    assert!(server.get("x").await.unwrap()["metadata"]["deletionTimestamp"].is_string());
    assert_eq!(server.active(), 0);
    let released = wait_for_phase(&server, "x", "Revoked").await;
    assert_eq!(condition(&released, "Bound")["status"], "False");
    assert_eq!(condition(&released, "Bound")["reason"], "Released");
    assert_eq!(
        server.create(&CRAWLER, &lease("y", &json!({}))).await.0,
        201
    );
    assert_eq!(server.renew(&CRAWLER, "x").await.0, 409);
    let done = json!({"metadata": {"finalizers": null}});
    assert_eq!(server.patch(&CRAWLER, "x", &done).await.0, 200);
    assert!(server.get("x").await.is_none());
    assert_eq!(server.active(), 1);
}

#[tokio::test]
async fn clients_cannot_set_the_status_and_a_dry_run_takes_no_slot() {
    let server = Server::start().await;
    server.proxy("a", 1);
    let mut forged = lease("x", &json!({}));
    forged["status"] = json!({"phase": "Bound", "exitIP": "192.0.2.1"});
    let (code, dry) = server.create_at(&CRAWLER, &forged, "?dryRun=All").await;
    assert_eq!(
        (code, &dry["status"]["phase"]),
        (201, &json!("Bound")),
        "{dry}"
    );
    assert_eq!(dry["status"]["lastToken"], Value::Null);
    assert_eq!(server.active(), 0);
    let (_, created) = server.create(&CRAWLER, &forged).await;
    assert_ne!(created["status"]["exitIP"], "192.0.2.1");
    assert_eq!(
        server
            .create_at(&CRAWLER, &lease("y", &json!({})), "?dryRun=All")
            .await
            .0,
        409
    );
    let (code, _) = server
        .patch(&CRAWLER, "x", &json!({"status": {"phase": "Expired"}}))
        .await;
    assert_eq!(code, 200);
    assert_eq!(server.get("x").await.unwrap()["status"]["phase"], "Bound");
}

#[tokio::test]
async fn a_pod_owns_its_lease_and_a_restarted_pod_takes_it_over() {
    let server = Server::start().await;
    server.proxy("a", 5);
    server.pod("worker-0", "uid-0");
    server.pod("worker-0b", "uid-1");
    let first = CRAWLER.in_pod("worker-0", "uid-0");
    let spec = json!({"ttlSeconds": 86400});
    let (code, mine) = server.create(&first, &lease("x", &spec)).await;
    assert_eq!(code, 201, "{mine}");
    assert_eq!(
        mine["metadata"]["ownerReferences"],
        json!([
            {"apiVersion": "v1", "kind": "Pod", "name": "worker-0", "uid": "uid-0"}
        ])
    );
    let second = CRAWLER.in_pod("worker-0b", "uid-1");
    let (code, taken) = server.create(&second, &lease("x", &spec)).await;
    assert_eq!(code, 201, "{taken}");
    assert_eq!(taken["metadata"]["uid"], mine["metadata"]["uid"]);
    assert_eq!(taken["status"]["holder"]["podUID"], "uid-1");
    assert_eq!(taken["metadata"]["ownerReferences"][0]["uid"], "uid-1");
    assert_eq!(server.active(), 1);

    // The token of a pod that does not exist gets no lease.
    let gone = CRAWLER.in_pod("worker-9", "uid-9");
    let (code, refused) = server.create(&gone, &lease("y", &json!({}))).await;
    assert_eq!(code, 403, "{refused}");

    // A dispatcher can lease for a worker. The pod must exist.
    let mut for_worker = lease("z", &json!({}));
    let owner = |uid: &str| {
        json!([
            {"apiVersion": "v1", "kind": "Pod", "name": "worker-0", "uid": uid}
        ])
    };
    for_worker["metadata"]["ownerReferences"] = owner("uid-0");
    let (code, leased) = server.create(&OTHER, &for_worker).await;
    assert_eq!(
        (code, &leased["status"]["holder"]["podUID"]),
        (201, &json!("uid-0"))
    );
    for_worker["metadata"] = json!({"name": "w", "ownerReferences": owner("uid-7")});
    let (code, refused) = server.create(&OTHER, &for_worker).await;
    assert_eq!(code, 422);
    assert_eq!(
        refused["details"]["causes"][0]["field"],
        "metadata.ownerReferences[0]"
    );
}

#[tokio::test]
async fn missing_owners_and_second_pods_are_refused() {
    let server = Server::start().await;
    server.proxy("a", 5);
    server.pod("worker-0", "uid-0");
    server.pod("worker-1", "uid-1");
    let owner = |api_version: &str, kind: &str, name: &str, uid: &str| json!({"apiVersion": api_version, "kind": kind, "name": name, "uid": uid});
    let pod = owner("v1", "Pod", "worker-0", "uid-0");
    let second = owner("v1", "Pod", "worker-1", "uid-1");
    let ours = "crawl.example.com/v1alpha1";
    let pool = owner(ours, "ProxyPool", "eu", "uid-eu");
    let elsewhere = owner(ours, "ProxyPool", "us", "uid-us");
    let refused = [
        (
            json!([&pool, elsewhere]),
            "does not exist in the namespace of the lease",
        ),
        (json!([&pod, second]), "only one owner may be a pod"),
    ];
    let assert_refused = |(code, answer): (u16, Value), why: &str| {
        assert_eq!(code, 422, "{answer}");
        let cause = &answer["details"]["causes"][0];
        assert_eq!(cause["field"], "metadata.ownerReferences[1]", "{answer}");
        assert!(cause["message"].as_str().unwrap().contains(why), "{answer}");
    };

    let mut owned = lease("x", &json!({}));
    for (owners, why) in &refused {
        owned["metadata"]["ownerReferences"] = owners.clone();
        assert_refused(server.create(&CRAWLER, &owned).await, why);
    }
    assert_eq!(server.active(), 0);
    owned["metadata"]["ownerReferences"] = json!([pod, pool]);
    assert_eq!(server.create(&CRAWLER, &owned).await.0, 201);
    for (owners, why) in &refused {
        let patch = json!({"metadata": {"ownerReferences": owners}});
        assert_refused(server.patch(&CRAWLER, "x", &patch).await, why);
    }
}

#[tokio::test]
async fn after_a_restart_expires_at_has_the_new_end() {
    let server = Server::start().await;
    server.proxy("a", 5);
    let hour = json!({"ttlSeconds": 3600});
    server.create(&CRAWLER, &lease("bare", &json!({}))).await;
    server.create(&CRAWLER, &lease("renewed", &hour)).await;
    server.create(&CRAWLER, &lease("drained", &hour)).await;
    server.clock.advance(Duration::from_secs(10));
    assert_eq!(server.renew(&CRAWLER, "renewed").await.0, 201);
    let token = server.get("bare").await.unwrap()["status"]["lastToken"].clone();

    let server = server.restarted(Duration::from_mins(10)).await;
    let wait_for_end = async |name: &str, seconds: i64| {
        let end = server.clock.now() + jiff::SignedDuration::from_secs(seconds);
        server
            .until("the lease to show its end", async || {
                let lease = server.get(name).await?;
                (lease["status"]["expiresAt"] == end.to_string()).then_some(lease)
            })
            .await
    };
    // Each lease gets its full ttl again. The default is 300 seconds.
    let bare = wait_for_end("bare", 300).await;
    assert_eq!(bare["status"]["phase"], "Bound");
    assert_eq!(bare["status"]["lastToken"], token);
    wait_for_end("renewed", 3600).await;
    wait_for_end("drained", 3600).await;
    // A drain shortens the long lease to its deadline of 15 minutes. The short lease keeps its
    // earlier end.
    server.drain("a", DRAINED_VERSION);
    wait_for_end("drained", 900).await;
    wait_for_end("bare", 300).await;
}

#[tokio::test]
async fn a_lease_that_is_too_large_is_refused_with_the_limit() {
    let server = Server::start().await;
    server.proxy("a", 5);
    let annotations = json!({"metadata": {"annotations": {"a": "x".repeat(20_000)}}});
    let mut large = lease("large", &json!({}));
    large["metadata"]["annotations"] = annotations["metadata"]["annotations"].clone();
    let small = lease("small", &json!({}));
    assert_eq!(server.create(&CRAWLER, &small).await.0, 201);
    for (code, refused) in [
        server.create(&CRAWLER, &large).await,
        server.patch(&CRAWLER, "small", &annotations).await,
    ] {
        assert_eq!(code, 422, "{refused}");
        let message = refused["message"].as_str().unwrap();
        assert!(
            message.ends_with("metadata: Too long: may not be more than 16384 bytes"),
            "{message}"
        );
    }
    assert_eq!(server.active(), 1);
}
