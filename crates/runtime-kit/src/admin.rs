//! The admin endpoints of a process: `/healthz`, `/readyz` and `/metrics`.
//!
//! Each binary builds one [`Health`], to which its parts add checks, and serves it with
//! [`AdminServer`] over plain HTTP. Only loopback clients may use `/metrics` and the routes that a
//! binary adds.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use axum::Router;
use axum::extract::{ConnectInfo, Query, Request, State};
use axum::http::{StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use parking_lot::RwLock;
use prometheus::{Registry, TextEncoder};
use serde::Deserialize;
use tokio_util::sync::CancellationToken;

use crate::error_text::chain;

/// The named checks of `/readyz`. Clones share them.
#[derive(Clone, Default)]
pub struct Health {
    ready: Checks,
    warnings: Checks,
}

type Check = Arc<dyn Fn() -> Result<(), String> + Send + Sync>;

/// A shared list of checks, each with its name.
#[derive(Clone, Default)]
struct Checks(Arc<RwLock<Vec<(String, Check)>>>);

impl Health {
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a check to `/readyz`. Its `Err` says why the process is not ready. The check must be fast.
    pub fn ready_check(
        &self,
        name: impl Into<String>,
        check: impl Fn() -> Result<(), String> + Send + Sync + 'static,
    ) {
        self.ready.add(name.into(), Arc::new(check));
    }

    /// Adds a check that `/readyz` shows but that never makes the process unready. It is for
    /// failures that other replicas have too. The check must be fast.
    pub fn warning(
        &self,
        name: impl Into<String>,
        check: impl Fn() -> Result<(), String> + Send + Sync + 'static,
    ) {
        self.warnings.add(name.into(), Arc::new(check));
    }

    /// Adds a readiness check that the caller sets. It fails with `reason` until [`ReadyFlag::set_ready`] is called.
    pub fn ready_flag(&self, name: impl Into<String>, reason: impl Into<String>) -> ReadyFlag {
        let flag = ReadyFlag {
            state: Arc::new(RwLock::new(Err(reason.into()))),
        };
        let state = Arc::clone(&flag.state);
        self.ready_check(name, move || state.read().clone());
        flag
    }

    /// Runs all readiness checks. `Err` has the names and reasons of those that fail.
    pub fn ready(&self) -> Result<(), Vec<(String, String)>> {
        let failed: Vec<_> = self
            .ready
            .run()
            .into_iter()
            .filter_map(|(name, result)| result.err().map(|reason| (name, reason)))
            .collect();
        if failed.is_empty() {
            Ok(())
        } else {
            Err(failed)
        }
    }
}

impl std::fmt::Debug for Health {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Health").finish_non_exhaustive()
    }
}

impl Checks {
    fn add(&self, name: String, check: Check) {
        self.0.write().push((name, check));
    }

    fn run(&self) -> Vec<(String, Result<(), String>)> {
        let checks = self.0.read().clone();
        checks
            .into_iter()
            .map(|(name, check)| (name, check()))
            .collect()
    }
}

/// A readiness check that is set by its owner. Clones set the same check.
#[derive(Debug, Clone)]
pub struct ReadyFlag {
    state: Arc<RwLock<Result<(), String>>>,
}

impl ReadyFlag {
    pub fn set_ready(&self) {
        *self.state.write() = Ok(());
    }

    pub fn set_unready(&self, reason: impl Into<String>) {
        *self.state.write() = Err(reason.into());
    }
}

/// Why the admin endpoints could not be served.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot listen on admin address {address}: choose a free one")]
    Listen {
        address: SocketAddr,
        #[source]
        source: std::io::Error,
    },
    #[error("admin endpoints stopped")]
    Serve(#[source] std::io::Error),
}

/// The HTTP server of the admin endpoints. Its port is open, but it only answers requests when [`Self::serve`] runs.
#[derive(Debug)]
pub struct AdminServer {
    listener: tokio::net::TcpListener,
    address: SocketAddr,
    router: Router,
}

impl AdminServer {
    /// Listens on `address`. Port 0 chooses a free port.
    pub async fn bind(
        address: SocketAddr,
        health: Health,
        registry: Registry,
    ) -> Result<Self, Error> {
        let listen = |source| Error::Listen { address, source };
        let listener = crate::listen::bind(address).await.map_err(listen)?;
        let address = listener.local_addr().map_err(listen)?;
        Ok(Self {
            listener,
            address,
            router: router(health, registry),
        })
    }

    /// Adds routes. Only loopback clients may use them.
    #[must_use]
    pub fn with(self, routes: Router) -> Self {
        Self {
            router: self.router.merge(restrict_to_loopback(routes)),
            ..self
        }
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Serves until `shutdown`.
    pub async fn serve(self, shutdown: CancellationToken) -> Result<(), Error> {
        let service = self
            .router
            .into_make_service_with_connect_info::<SocketAddr>();
        axum::serve(self.listener, service)
            .with_graceful_shutdown(shutdown.cancelled_owned())
            .await
            .map_err(Error::Serve)
    }
}

/// Returns the admin routes, for a process that adds them to a server of its own. That server must provide
/// `ConnectInfo<SocketAddr>`, or `/metrics` refuses every client.
pub fn router(health: Health, registry: Registry) -> Router {
    Router::new()
        .route("/healthz", get(healthz))
        .route("/livez", get(healthz))
        .route("/readyz", get(readyz))
        .with_state(health)
        .merge(restrict_to_loopback(
            Router::new()
                .route("/metrics", get(metrics))
                .with_state(registry),
        ))
}

fn restrict_to_loopback(routes: Router) -> Router {
    routes.route_layer(middleware::from_fn(only_loopback))
}

async fn only_loopback(request: Request, next: Next) -> Response {
    let peer = request.extensions().get::<ConnectInfo<SocketAddr>>();
    if peer.is_some_and(|ConnectInfo(peer)| is_loopback(peer.ip())) {
        return next.run(request).await;
    }
    let message = "only loopback clients may use this\n";
    (StatusCode::FORBIDDEN, message).into_response()
}

#[derive(Debug, Deserialize)]
struct CheckQuery {
    verbose: Option<String>,
}

/// Always succeeds: a process that can answer is alive.
async fn healthz(Query(query): Query<CheckQuery>) -> Response {
    render_checks("healthz", &[], &[], query.verbose.is_some())
}

async fn readyz(State(health): State<Health>, Query(query): Query<CheckQuery>) -> Response {
    let ready = health.ready.run();
    let warnings = health.warnings.run();
    render_checks("readyz", &ready, &warnings, query.verbose.is_some())
}

/// The name and the result of each check.
type Results = [(String, Result<(), String>)];

/// Builds the response to a health request. Uses the format of Kubernetes components: `ok`, or one line for each check if
/// one fails or with `?verbose`.
fn render_checks(endpoint: &str, checks: &Results, warnings: &Results, verbose: bool) -> Response {
    let passes = |results: &Results| results.iter().all(|(_, result)| result.is_ok());
    let passed = passes(checks);
    if passed && passes(warnings) && !verbose {
        return (StatusCode::OK, "ok").into_response();
    }
    let line = |mark: &str, (name, result): &(String, Result<(), String>)| match result {
        Ok(()) => format!("[+]{name} ok\n"),
        Err(reason) => format!("[{mark}]{name} failed: {reason}\n"),
    };
    let lines = checks
        .iter()
        .map(|check| line("-", check))
        .chain(warnings.iter().map(|warning| line("!", warning)));
    let (code, verdict) = if passed {
        (StatusCode::OK, "passed")
    } else {
        (StatusCode::INTERNAL_SERVER_ERROR, "failed")
    };
    let body: String = lines
        .chain([format!("{endpoint} check {verdict}\n")])
        .collect();
    (code, body).into_response()
}

async fn metrics(State(registry): State<Registry>) -> Response {
    render_metrics(registry).await
}

/// Returns the metrics in the text format. Scrapes run one at a time and on a thread of their own, so that slow ones do
/// not hold up other requests.
///
/// # Errors
/// A metric cannot be encoded, or a collector has panicked.
pub async fn metrics_text(registry: Registry) -> prometheus::Result<String> {
    static ONE_AT_A_TIME: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
    let guard = ONE_AT_A_TIME.lock().await;
    let scrape = tokio::task::spawn_blocking(move || {
        let _guard = guard;
        TextEncoder::new().encode_to_string(&registry.gather())
    });
    scrape.await.map_err(std::io::Error::from)?
}

pub(crate) async fn render_metrics(registry: Registry) -> Response {
    match metrics_text(registry).await {
        Ok(text) => (
            [(
                header::CONTENT_TYPE,
                "text/plain; version=0.0.4; charset=utf-8",
            )],
            text,
        )
            .into_response(),
        Err(error) => {
            tracing::warn!(
                error = %chain(&error),
                "cannot encode metrics"
            );
            (
                StatusCode::INTERNAL_SERVER_ERROR,
                "metrics cannot be encoded, see the log\n",
            )
                .into_response()
        },
    }
}

fn is_loopback(ip: IpAddr) -> bool {
    ip.to_canonical().is_loopback()
}

#[cfg(test)]
mod tests {
    use http_body_util::{BodyExt, Empty};
    use hyper::body::Bytes;
    use hyper_util::client::legacy::Client;
    use hyper_util::rt::TokioExecutor;

    use super::*;

    async fn get(address: SocketAddr, path: &str) -> (u16, String) {
        let client = Client::builder(TokioExecutor::new()).build_http::<Empty<Bytes>>();
        let uri = format!("http://{address}{path}").parse().expect("a URI");
        let response = client.get(uri).await.expect("an answer");
        let code = response.status().as_u16();
        let body = response
            .into_body()
            .collect()
            .await
            .expect("a body")
            .to_bytes();
        (code, String::from_utf8(body.to_vec()).expect("text"))
    }

    async fn serve(health: Health, registry: Registry) -> (SocketAddr, CancellationToken) {
        let loopback = SocketAddr::from(([127, 0, 0, 1], 0));
        let server = AdminServer::bind(loopback, health, registry)
            .await
            .expect("a free port");
        let address = server.address();
        let stop = CancellationToken::new();
        drop(tokio::spawn(server.serve(stop.clone())));
        (address, stop)
    }

    #[tokio::test]
    async fn other_requests_are_answered_during_a_slow_scrape() {
        let (started, mut has_started) = tokio::sync::mpsc::unbounded_channel();
        let (answered, was_answered) = std::sync::mpsc::channel();
        let was_answered = parking_lot::Mutex::new(was_answered);
        // The gauge blocks the scrape until the test sends its value.
        let wait = move || {
            started.send(()).unwrap();
            let limit = std::time::Duration::from_secs(50);
            was_answered.lock().recv_timeout(limit).unwrap_or(0.0)
        };
        let gauge = prometheus::PullingGauge::new("answered", "help", Box::new(wait)).unwrap();
        let registry = Registry::new();
        registry.register(Box::new(gauge)).unwrap();
        let (address, _stop) = serve(Health::new(), registry).await;

        let scrape = tokio::spawn(get(address, "/metrics"));
        has_started.recv().await.unwrap();
        let (code, _) = get(address, "/healthz").await;
        assert_eq!(code, 200);
        answered.send(1.0).unwrap();
        let (_, text) = scrape.await.unwrap();
        assert!(text.contains("answered 1"), "{text}");
    }

    #[tokio::test]
    async fn readyz_fails_with_the_reason_until_the_flag_is_set() {
        let health = Health::new();
        health.ready_check("store", || Ok(()));
        let flag = health.ready_flag("cache", "waiting for the first list");
        let (address, _stop) = serve(health, Registry::new()).await;

        assert_eq!(get(address, "/healthz").await, (200, "ok".to_owned()));
        let (code, body) = get(address, "/readyz").await;
        assert_eq!(code, 500);
        assert_eq!(
            body,
            "[+]store ok\n[-]cache failed: waiting for the first list\nreadyz check failed\n"
        );
        flag.set_ready();
        assert_eq!(get(address, "/readyz").await, (200, "ok".to_owned()));
        let (_, verbose) = get(address, "/readyz?verbose").await;
        assert_eq!(verbose, "[+]store ok\n[+]cache ok\nreadyz check passed\n");
    }

    #[tokio::test]
    async fn a_warning_does_not_make_the_process_unready() {
        let health = Health::new();
        health.ready_check("store", || Ok(()));
        health.warning("space", || Err("the store is full".to_owned()));
        let (address, _stop) = serve(health, Registry::new()).await;
        let shown = "[+]store ok\n[!]space failed: the store is full\nreadyz check passed\n";
        assert_eq!(get(address, "/readyz").await, (200, shown.to_owned()));
        assert_eq!(get(address, "/healthz").await, (200, "ok".to_owned()));
    }

    #[tokio::test]
    async fn metrics_come_from_the_registry_passed_in() {
        let registry = Registry::new();
        let counter = prometheus::IntCounter::new("probes_total", "Probes.").expect("a counter");
        registry
            .register(Box::new(counter.clone()))
            .expect("a free name");
        counter.inc();
        let (address, _stop) = serve(Health::new(), registry).await;
        let (code, body) = get(address, "/metrics").await;
        assert_eq!(code, 200);
        assert!(body.contains("probes_total 1"), "{body}");
    }

    #[tokio::test]
    async fn the_error_about_a_port_in_use_has_the_address() {
        let taken = tokio::net::TcpListener::bind("127.0.0.1:0")
            .await
            .expect("a port");
        let address = taken.local_addr().expect("an address");
        let error = AdminServer::bind(address, Health::new(), Registry::new())
            .await
            .expect_err("the port is taken");
        assert!(error.to_string().contains(&address.to_string()));
    }
}
