//! Tests that a lease outlasts an outage of the lease API, and nothing else.
//! testing/outage-cases.json describes the format of its cases. The Python client passes them too.

use std::sync::Arc;
use std::time::Duration;

use crawl_api::rotation::RotationRequest;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::server::Server;
use super::{bytes, counted, hold};
use crate::keeper::term::Term;
use crate::{Error, HeldLease, LeaseClient, Notice};

const HOUR: Duration = Duration::from_hours(1);
const TTL: Duration = Duration::from_mins(5);

fn cases() -> Value {
    serde_json::from_str(include_str!("../../../../testing/outage-cases.json")).unwrap()
}

fn start_server() -> Server {
    let server = Server::default();
    server.state().outage_seconds = Some(3600);
    server
}

fn fail_with(server: &Server, name: &str) {
    server.state().failure = Some(cases()["answers"][name].clone());
}

async fn error_of(name: &str) -> Error {
    let server = Server::default();
    fail_with(&server, name);
    server.client().renew("a", None).await.unwrap_err()
}

async fn hold_for(client: &LeaseClient, ttl_seconds: u32) -> HeldLease {
    let spec = serde_json::from_value(json!({"ttlSeconds": ttl_seconds})).unwrap();
    client.hold(spec).await.unwrap()
}

fn has_proxy(lease: &HeldLease) -> bool {
    lease.watch().borrow().grant().is_some()
}

#[tokio::test(start_paused = true)]
async fn answers_are_sorted_as_the_shared_cases_say() {
    for (name, answer) in cases()["answers"].as_object().unwrap() {
        let error = error_of(name).await;
        assert_eq!(answer["unavailable"], error.is_unavailable(), "{name}");
        assert_eq!(answer["mayBeServed"], !error.was_not_served(), "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn terms_end_as_the_shared_cases_say() {
    let seconds = |value: &Value| Duration::from_secs(value.as_u64().unwrap());
    for case in cases()["terms"].as_array().unwrap() {
        let outage_seconds = serde_json::from_value(case["outageSeconds"].clone()).unwrap();
        let mut term = Term::new(TTL, outage_seconds);
        for failure in case["failures"].as_array().unwrap() {
            let error = error_of(failure[1].as_str().unwrap()).await;
            term.note_failure(&error, seconds(&failure[0]));
        }
        assert_eq!(term.end(), seconds(&case["end"]), "{}", case["name"]);
    }
}

#[tokio::test(start_paused = true)]
async fn leases_outlast_an_outage_which_is_told_once_and_whose_traffic_counts() {
    for failure in ["marked", "starting", "store down", "store full"] {
        let server = start_server();
        let notices = Arc::new(Mutex::new(Vec::new()));
        let sink = Arc::clone(&notices);
        let client = server.client().on_notice(move |it| sink.lock().push(it));
        let short = hold_for(&client, 10).await;
        let long = hold_for(&client, 300).await;
        fail_with(&server, failure);
        long.count(bytes(7));
        sleep(3 * TTL).await;
        assert!(has_proxy(&short) && has_proxy(&long), "{failure}");
        assert!(!long.is_in_contact(), "{failure}");
        server.state().failure = None;
        sleep(3 * TTL).await;
        assert!(has_proxy(&short) && has_proxy(&long), "{failure}");
        assert_eq!(counted(&server), [7], "{failure}");
        let notices = notices.lock();
        assert!(
            matches!(notices[..], [Notice::Outage { .. }, Notice::OutageEnded]),
            "{notices:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn an_outage_adds_its_outage_seconds_and_no_more() {
    for (outage_seconds, added) in [(Some(3600), HOUR), (None, Duration::ZERO)] {
        let server = Server::default();
        server.state().outage_seconds = outage_seconds;
        let began = Instant::now();
        let lease = hold(&server.client()).await;
        fail_with(&server, "marked");
        lease.lost().await;
        assert_eq!(began.elapsed().as_secs(), (TTL + added).as_secs());
    }
}

#[tokio::test(start_paused = true)]
async fn a_renewal_takes_the_outage_seconds_away() {
    let server = start_server();
    let lease = hold(&server.client()).await;
    server.state().outage_seconds = None;
    server.wait_until(|it| it.renewals > 0).await;
    fail_with(&server, "marked");
    sleep(TTL + Duration::from_secs(1)).await;
    assert!(!has_proxy(&lease));
}

#[tokio::test(start_paused = true)]
async fn other_errors_extend_nothing_even_after_an_outage() {
    for failure in [
        "unauthorized",
        "forbidden",
        "busy",
        "no APIService",
        "balancer",
    ] {
        let server = start_server();
        let lease = hold(&server.client()).await;
        fail_with(&server, "marked");
        sleep(2 * TTL).await;
        assert!(has_proxy(&lease), "{failure}");
        fail_with(&server, failure);
        sleep(TTL).await;
        assert!(!has_proxy(&lease), "{failure}");
    }
}

/// The outage is so short that no renewal is due in it.
#[tokio::test(start_paused = true)]
async fn the_end_of_an_outage_renews_all_leases_in_a_batch() {
    let server = start_server();
    let client = server.client();
    let leases = [hold(&client).await, hold(&client).await];
    fail_with(&server, "marked");
    leases[0].count(bytes(1));
    sleep(Duration::from_secs(10)).await;
    server.state().failure = None;
    sleep(Duration::from_secs(20)).await;
    assert_eq!(server.state().renewals, 2);
    assert_eq!(server.state().count("renew"), 0);
}

#[tokio::test(start_paused = true)]
async fn the_traffic_of_a_lease_that_is_released_in_a_long_outage_counts() {
    let server = start_server();
    let client = server.client();
    let lease = hold(&client).await;
    fail_with(&server, "marked");
    lease.count(bytes(7));
    lease.release().await;
    sleep(HOUR / 2).await;
    server.state().failure = None;
    server.wait_until(|it| it.count("last") > 0).await;
    assert_eq!(counted(&server), [7]);
}

#[tokio::test(start_paused = true)]
async fn a_lease_has_its_share_of_a_ceiling_in_an_outage_that_begins_with_an_offer() {
    for failure in ["refused", "cut"] {
        let server = start_server();
        let lease = hold(&server.client()).await;
        let grant = lease.proxy().await.unwrap();
        let pacer = grant.pacer().unwrap();
        pacer.ask_for_pace();
        while pacer.outlook().is_none() {
            pacer.changes().changed().await.unwrap();
        }
        fail_with(&server, failure);
        let offered = lease.offer_exit(&grant, RotationRequest::default()).await;
        assert!(offered.is_err(), "{failure}");
        let next = tokio::time::timeout(TTL, lease.proxy()).await;
        assert!(matches!(next, Ok(Ok(_))), "{failure}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_refused_login_ends_the_lease_in_an_outage() {
    let server = start_server();
    let lease = hold(&server.client()).await;
    let url = "http://1.u.signature:secret@203.0.113.7:3128";
    let grant = lease.proxy().await.unwrap().with_url(url).unwrap();
    let state = crate::LeaseState::Bound(Arc::new(grant.clone()));
    lease.keeper.update(|_| Some(state));
    fail_with(&server, "marked");
    let refreshed = lease.refresh_credentials(&grant).await;
    assert!(
        matches!(refreshed, Err(Error::Lost { .. })),
        "{refreshed:?}"
    );
}
