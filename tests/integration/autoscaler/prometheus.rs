//! A Prometheus server whose answers a test decides.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::routing::post;
use parking_lot::Mutex;
use runtime_kit::{Clock, SystemClock};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::watch;

/// What the server answers to every query. With `Value`, the queries for freshness and coverage get answers that pass.
#[derive(Clone, Debug)]
pub(super) enum QueryAnswer {
    /// One series with this value, such as `"NaN"`.
    Value(String),
    Empty,
    /// A status code and a body that is not from Prometheus.
    Error(u16),
    /// A status code and a body.
    Raw(u16, String),
    /// Needs this tenant, as Mimir does. Refuses `partial_response`, as Google's managed Prometheus does.
    Strict {
        tenant: &'static str,
        load: f64,
    },
    /// No answer.
    Hang,
    /// The query waits until the test sets another answer, and then gets that answer.
    Wait,
}

impl QueryAnswer {
    pub(super) fn number(value: f64) -> Self {
        Self::Value(value.to_string())
    }
}

#[derive(Clone)]
pub(super) struct Prometheus {
    pub(super) address: SocketAddr,
    answer: watch::Sender<QueryAnswer>,
    queries: Arc<Mutex<Vec<String>>>,
}

impl Prometheus {
    pub(super) async fn start(answer: QueryAnswer) -> Self {
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let prometheus = Self {
            address: listener.local_addr().unwrap(),
            answer: watch::Sender::new(answer),
            queries: Arc::default(),
        };
        let routes = Router::new()
            .route("/api/v1/query", post(respond))
            .with_state(prometheus.clone());
        tokio::spawn(async move { axum::serve(listener, routes).await });
        prometheus
    }

    pub(super) fn set(&self, answer: QueryAnswer) {
        self.answer.send_replace(answer);
    }

    /// The request bodies of all queries so far.
    pub(super) fn queries(&self) -> Vec<String> {
        self.queries.lock().clone()
    }
}

/// Records a query, and responds as the test has decided.
async fn respond(
    State(prometheus): State<Prometheus>,
    headers: HeaderMap,
    form: String,
) -> (StatusCode, String) {
    prometheus.queries.lock().push(form.clone());
    let mut answers = prometheus.answer.subscribe();
    let answer = answers
        .wait_for(|answer| !matches!(answer, QueryAnswer::Wait))
        .await
        .unwrap()
        .clone();
    match answer {
        QueryAnswer::Value(value) => respond_with_value(&form, &value),
        QueryAnswer::Empty => success(&json!([])),
        QueryAnswer::Error(status) => (
            StatusCode::from_u16(status).unwrap(),
            "<html>no</html>".into(),
        ),
        QueryAnswer::Raw(status, body) => (StatusCode::from_u16(status).unwrap(), body),
        QueryAnswer::Strict { tenant, load } => respond_strictly(&headers, &form, tenant, load),
        // `Wait` cannot get here, because it was waited out above.
        QueryAnswer::Hang | QueryAnswer::Wait => {
            tokio::time::sleep(Duration::from_hours(1)).await;
            success(&json!([]))
        },
    }
}

/// Responds with `value`, unless the query checks the data. Then the data is fresh and complete.
fn respond_with_value(form: &str, value: &str) -> (StatusCode, String) {
    // In the form, `%28` is an opening parenthesis.
    let asks_for_freshness = form.contains("timestamp%28");
    let asks_for_coverage = form.contains("avg%28up");
    let now = SystemClock::new().now().as_second();
    if asks_for_freshness {
        one_sample(now, &now.to_string())
    } else if asks_for_coverage {
        one_sample(now, "1")
    } else {
        one_sample(now, value)
    }
}

/// Responds with `load` if the query names this tenant, and has no `partial_response`.
fn respond_strictly(
    headers: &HeaderMap,
    form: &str,
    tenant: &str,
    load: f64,
) -> (StatusCode, String) {
    let names_tenant = headers
        .get("X-Scope-OrgID")
        .is_some_and(|found| found == tenant);
    if !names_tenant {
        return (StatusCode::UNAUTHORIZED, "no org id\n".into());
    }
    if form.contains("partial_response") {
        let message = "Invalid JSON payload received. Unknown name \"partial_response\"";
        let body =
            json!({"error": {"code": 400, "message": message, "status": "INVALID_ARGUMENT"}});
        return (StatusCode::BAD_REQUEST, body.to_string());
    }
    one_sample(SystemClock::new().now().as_second(), &load.to_string())
}

/// A response with one series. `time` is in seconds since 1970.
fn one_sample(time: i64, value: &str) -> (StatusCode, String) {
    success(&json!([{"metric": {}, "value": [time, value]}]))
}

fn success(series: &Value) -> (StatusCode, String) {
    let body = json!({"status": "success", "data": {"resultType": "vector", "result": series}});
    (StatusCode::OK, body.to_string())
}
