//! Tests what a client that uses `/turn` causes, with a lease API in memory. No connection is opened.
//!
//! Such a client asks for a *turn* before each request, and reports the response. The forwarder then says whether to retry
//! or to wait.

use std::convert::Infallible;

use http::{Method, Request, Response};
use jiff::Timestamp;
use kube::client::Body;
use runtime_kit::{Clock, SteppedClock, SystemClock};
use tokio::sync::mpsc;

use super::*;
use crate::debug_log::{assert_has_line, capture};
use crate::log::Log;
use crate::monitor::Monitor;
use crate::{Config, fleet, turn_request};

const PASSWORD: &str = "password-of-proxy";
const SESSION: &str = "name-of-session";

/// Grants each lease as `px-1` on the same proxy, and forbids everything else. The bodies go to `sent`.
async fn answer_as_api(
    request: Request<Body>,
    sent: mpsc::UnboundedSender<String>,
) -> Result<Response<Body>, Infallible> {
    let is_create =
        request.method() == Method::POST && request.uri().path().ends_with("/proxyleases");
    let bytes = request.into_body().collect_bytes().await.unwrap();
    drop(sent.send(String::from_utf8(bytes.to_vec()).unwrap()));
    let (code, body) = if is_create {
        let mut lease: Value = serde_json::from_slice(&bytes).unwrap();
        lease["metadata"]["name"] = "px-1".into();
        lease["status"] = json!({
            "phase": "Bound",
            "lastToken": 1,
            "exitIP": "192.0.2.1",
            "proxyURL": format!("http://user:{PASSWORD}@127.0.0.1:1"),
            "proxy": {"namespace": "crawlers", "name": "eu-1", "uid": "u"},
        });
        (201, lease)
    } else {
        (403, json!({"kind": "Status", "code": 403}))
    };
    let body = Body::from(body.to_string().into_bytes());
    Ok(Response::builder().status(code).body(body).unwrap())
}

/// Starts a forwarder, and returns it with the bodies of its requests to the API.
fn start(clock: Arc<dyn Clock>) -> (Arc<Fleet>, mpsc::UnboundedReceiver<String>) {
    let (sent, bodies) = mpsc::unbounded_channel();
    let api = tower::service_fn(move |request| answer_as_api(request, sent.clone()));
    let fleet = Arc::new(Fleet::new(
        Config::new(None).unwrap(),
        kube::Client::new(api, "crawlers"),
        "crawlers",
        Arc::clone(&clock),
        Arc::new(Log::new(Arc::new(|_: &str| {}), Arc::clone(&clock))),
        Monitor::new(None, None, clock),
    ));
    tokio::spawn(fleet::run(Arc::clone(&fleet)));
    (fleet, bodies)
}

/// Reports the status 500 for each turn of one page, until the page has to wait.
async fn fail_until_page_waits() {
    // The clock stands still, so the retry cannot become due before the page has waited.
    let (fleet, _) = start(Arc::new(SteppedClock::new(Timestamp::UNIX_EPOCH)));
    let mut request = TurnRequest {
        next: Some(Destination::new("www.shop.example", 443).unwrap()),
        can_wait: true,
        ..TurnRequest::default()
    };
    loop {
        let selection = Selection {
            session: Some(SESSION.to_owned()),
            ..Selection::default()
        };
        let caller = Caller { selection, port: 1 };
        let answer = next_turn(&fleet, caller, request.clone()).await.unwrap();
        if answer["action"] == "Wait" {
            return;
        }
        request.id = Some(answer["id"].as_str().unwrap().to_owned());
        request.response = turn_request::Response {
            result: Some(ReportResult::Error),
            status: Some(500),
            ..turn_request::Response::default()
        };
    }
}

#[test]
fn the_debug_log_says_why_a_page_is_retried_and_waits_and_has_no_secret() {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build();
    let log = capture(|| runtime.unwrap().block_on(Box::pin(fail_until_page_waits())));
    let site = "site=shop.example";
    let lease = "lease=px-1";
    assert_has_line(
        &log,
        &[
            "a connection waits, because no lease may carry it yet",
            site,
        ],
    );
    assert_has_line(&log, &["has got a lease", lease, site, "proxy=eu-1"]);
    assert_has_line(
        &log,
        &[
            "retries the page at once, because it has failed once",
            lease,
            site,
            "status=500",
        ],
    );
    assert_has_line(
        &log,
        &[
            "retries the page after 1.0s, because the host keeps failing",
            lease,
            site,
        ],
    );
    assert_has_line(
        &log,
        &["a page waits, because its retry is not due yet", site],
    );
    assert!(!log.contains(PASSWORD) && !log.contains(SESSION), "{log}");
}

async fn post(
    fleet: &Arc<Fleet>,
    session: Option<&str>,
    request: TurnRequest,
) -> Result<Value, ForwarderRefusal> {
    let selection = Selection {
        session: session.map(str::to_owned),
        ..Selection::default()
    };
    next_turn(fleet, Caller { selection, port: 1 }, request).await
}

fn ask_for_turn() -> TurnRequest {
    TurnRequest {
        next: Some(Destination::new("shop.example", 443).unwrap()),
        ..TurnRequest::default()
    }
}

fn about(turn: &Value, status: Option<u16>) -> TurnRequest {
    TurnRequest {
        id: Some(turn["id"].as_str().unwrap().to_owned()),
        response: turn_request::Response {
            result: status.map(turn_request::result_of),
            status,
            ..turn_request::Response::default()
        },
        ..TurnRequest::default()
    }
}

#[tokio::test]
async fn the_server_may_move_a_session_only_if_its_client_cannot_compare_exits() {
    for can_compare in [false, true] {
        let (fleet, mut bodies) = start(SystemClock::shared());
        let turn = post(&fleet, Some(SESSION), ask_for_turn()).await.unwrap();
        let mut report = about(&turn, Some(429));
        report.can_wait = true;
        report.response.can_send_control = can_compare;
        post(&fleet, Some(SESSION), report).await.unwrap();
        let refusal = loop {
            let body = bodies.recv().await.unwrap();
            if body.contains("RateLimited") {
                break body;
            }
        };
        assert_eq!(refusal.contains(r#""mayMove":true"#), !can_compare);
    }
}

#[tokio::test(start_paused = true)]
async fn the_failure_of_a_slow_request_counts_if_its_client_has_said_that_it_is_running() {
    for says_so in [false, true] {
        let (fleet, _) = start(Arc::new(SteppedClock::new(Timestamp::UNIX_EPOCH)));
        let turn = post(&fleet, None, ask_for_turn()).await.unwrap();
        for _ in 0..5 {
            tokio::time::sleep(Duration::from_mins(1)).await;
            if says_so {
                let running = TurnRequest {
                    is_running: true,
                    ..about(&turn, None)
                };
                post(&fleet, None, running).await.unwrap();
            }
        }
        let mut report = about(&turn, Some(500));
        report.response.is_last_attempt = true;
        let answer = post(&fleet, None, report).await;
        let message = answer.map(|it| it["message"].clone()).map_err(|it| it.kind);
        if says_so {
            assert_eq!(message, Ok("the site answers 500".into()));
        } else {
            assert_eq!(message, Err(RefusalKind::UnknownTurn));
        }
        assert!(fleet.table.lock().turns.is_empty());
    }
}
