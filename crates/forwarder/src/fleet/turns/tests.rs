//! Tests the debug log of a client that uses `/turn`, with a lease API in memory. No connection is opened.
//!
//! Such a client asks for a *turn* before each request, and reports the response. The forwarder then says whether to retry
//! or to wait.

use std::convert::Infallible;

use http::{Method, Request, Response};
use jiff::Timestamp;
use kube::client::Body;
use runtime_kit::{Clock, SteppedClock};

use super::*;
use crate::debug_log::{assert_has_line, capture};
use crate::log::Log;
use crate::monitor::Monitor;
use crate::{Config, fleet, turn_request};

const PASSWORD: &str = "password-of-proxy";
const SESSION: &str = "name-of-session";

/// Grants each lease as `px-1` on the same proxy, and forbids everything else.
async fn answer_as_api(request: Request<Body>) -> Result<Response<Body>, Infallible> {
    let is_create =
        request.method() == Method::POST && request.uri().path().ends_with("/proxyleases");
    let (code, body) = if is_create {
        let bytes = request.into_body().collect_bytes().await.unwrap();
        let mut lease: Value = serde_json::from_slice(&bytes).unwrap();
        lease["metadata"]["name"] = "px-1".into();
        lease["status"] = json!({
            "phase": "Bound",
            "lastToken": 1,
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

/// Reports the status 500 for each turn of one page, until the page has to wait.
async fn fail_until_page_waits() {
    // The clock stands still, so the retry cannot become due before the page has waited.
    let clock: Arc<dyn Clock> = Arc::new(SteppedClock::new(Timestamp::UNIX_EPOCH));
    let fleet = Arc::new(Fleet::new(
        Config::new(None).unwrap(),
        kube::Client::new(tower::service_fn(answer_as_api), "crawlers"),
        "crawlers",
        Arc::clone(&clock),
        Arc::new(Log::new(Arc::new(|_: &str| {}), Arc::clone(&clock))),
        Monitor::new(None, None, clock),
    ));
    tokio::spawn(fleet::run(Arc::clone(&fleet)));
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
