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
use serde_json::json;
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
    let now = SystemClock::new().now().as_second();
    let series = |value: &dyn ToString| json!([{"metric": {}, "value": [now, value.to_string()]}]);
    // In the form, `%28` is an opening parenthesis.
    let asks_for_freshness = form.contains("timestamp%28");
    let asks_for_coverage = form.contains("avg%28up");
    let result = match answer {
        QueryAnswer::Value(_) if asks_for_freshness => series(&now),
        QueryAnswer::Value(_) if asks_for_coverage => series(&1),
        QueryAnswer::Value(value) => series(&value),
        QueryAnswer::Raw(status, body) => return (StatusCode::from_u16(status).unwrap(), body),
        QueryAnswer::Strict { tenant, .. }
            if headers
                .get("X-Scope-OrgID")
                .is_none_or(|found| found != tenant) =>
        {
            return (StatusCode::UNAUTHORIZED, "no org id\n".into());
        },
        QueryAnswer::Strict { .. } if form.contains("partial_response") => {
            let message = "Invalid JSON payload received. Unknown name \"partial_response\"";
            let body =
                json!({"error": {"code": 400, "message": message, "status": "INVALID_ARGUMENT"}});
            return (StatusCode::BAD_REQUEST, body.to_string());
        },
        QueryAnswer::Strict { load, .. } => series(&load),
        QueryAnswer::Empty => json!([]),
        QueryAnswer::Error(status) => {
            let status = StatusCode::from_u16(status).unwrap();
            return (status, "<html>no</html>".into());
        },
        QueryAnswer::Hang | QueryAnswer::Wait => {
            tokio::time::sleep(Duration::from_hours(1)).await;
            json!([])
        },
    };
    let body = json!({"status": "success", "data": {"resultType": "vector", "result": result}});
    (StatusCode::OK, body.to_string())
}
