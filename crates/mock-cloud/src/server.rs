//! Serves the mock cloud's HTTP API. The paths below `/v1/` are those of a cloud, and those below `/admin/` are for
//! tests.

use std::{io, net::SocketAddr, sync::Arc};

use axum::{
    Json, Router,
    extract::{DefaultBodyLimit, Path, Query, Request, State as Shared},
    http::{HeaderValue, StatusCode, header},
    response::{IntoResponse, Response},
    routing::{get, post, put},
};
use bytes::Bytes;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use runtime_kit::{Clock, chain};
use serde::de::DeserializeOwned;
use tokio::{net::TcpListener, task::JoinHandle};
use tokio_util::{
    sync::{CancellationToken, DropGuard},
    task::TaskTracker,
};
use tower::ServiceExt;

use crate::{
    client::Client,
    cloud::{CallOutcome, Cloud, Config},
    disk,
    faults::{Behaviour, FaultRule},
    model::{CreateInstance, ErrorAnswer, ErrorBody, ErrorCode, Labels, ListInstances},
    state::Settings,
};

const MAX_BODY: usize = 1024 * 1024;
/// Delay after a failed `accept`, for example if the process has no free file descriptors.
const ACCEPT_PAUSE: std::time::Duration = std::time::Duration::from_millis(100);

/// A cloud in this process. It stops when this is dropped; [`Running::stop`] also waits for the
/// end.
#[derive(Debug)]
pub struct Running {
    pub address: SocketAddr,
    pub cloud: Arc<Cloud>,
    serving: JoinHandle<()>,
    stop: DropGuard,
}

impl Running {
    pub fn client(&self) -> Client {
        Client::new(self.address)
    }

    /// Stops the API and all proxies, and waits until their ports are closed. Keeps the state.
    pub async fn stop(self) {
        let Self {
            address: _,
            cloud,
            serving,
            stop,
        } = self;
        drop(stop);
        drop(cloud);
        if let Err(error) = serving.await {
            tracing::error!(%error, "the mock cloud has failed");
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("cannot open the mock cloud's state")]
    Open(#[source] disk::Error),
    #[error("cannot listen on {address}")]
    Listen {
        address: SocketAddr,
        #[source]
        source: io::Error,
    },
}

/// Starts a cloud in this process. With port 0, the API listens on any free port.
pub async fn start(
    config: Config,
    address: SocketAddr,
    clock: Arc<dyn Clock>,
) -> Result<Running, StartError> {
    let cloud = Cloud::open(config, clock).map_err(StartError::Open)?;
    let cannot_listen = |source| StartError::Listen { address, source };
    let listener = runtime_kit::listen::bind(address)
        .await
        .map_err(cannot_listen)?;
    let address = listener.local_addr().map_err(cannot_listen)?;
    let stop = CancellationToken::new();
    let serving = tokio::spawn(serve(listener, Arc::clone(&cloud), stop.clone()));
    Ok(Running {
        address,
        cloud,
        serving,
        stop: stop.drop_guard(),
    })
}

/// Serves the API and runs the proxies until `stop`.
pub async fn serve(listener: TcpListener, cloud: Arc<Cloud>, stop: CancellationToken) {
    let api = router(Arc::clone(&cloud));
    let connections = TaskTracker::new();
    let accepting = async {
        loop {
            match listener.accept().await {
                Ok((stream, _)) => {
                    let serving = serve_connection(TokioIo::new(stream), api.clone());
                    let stop = stop.clone();
                    connections.spawn(async move {
                        let _finished = stop.run_until_cancelled(serving).await;
                    });
                },
                Err(error) => {
                    tracing::warn!(%error, "accept failed");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                },
            }
        }
    };
    tokio::join!(cloud.run(stop.clone()), stop.run_until_cancelled(accepting));
    connections.close();
    connections.wait().await;
}

/// Marks an answer that is not sent. The connection is closed instead.
#[derive(Clone, Copy)]
struct Unanswered;

#[derive(Debug, thiserror::Error)]
#[error("the connection drops, as the test asked")]
pub(crate) struct LostReply;

/// Answers one call of the API. Fails if a test has asked that the answer gets lost.
pub(crate) async fn respond(api: Router, request: Request) -> Result<Response, LostReply> {
    let answer = api
        .oneshot(request)
        .await
        .unwrap_or_else(|never| match never {});
    match answer.extensions().get::<Unanswered>() {
        Some(Unanswered) => Err(LostReply),
        None => Ok(answer),
    }
}

async fn serve_connection(stream: TokioIo<tokio::net::TcpStream>, api: Router) {
    let service = service_fn(|request: hyper::Request<hyper::body::Incoming>| {
        respond(api.clone(), request.map(axum::body::Body::new))
    });
    // An idle connection stays open. If a timeout closed it, a client might send its next call just then, and lose it.
    let served = hyper::server::conn::http1::Builder::new()
        .header_read_timeout(None)
        .serve_connection(stream, service)
        .await;
    if let Err(error) = served {
        tracing::debug!(
            error = %chain(&error),
            "API connection ended"
        );
    }
}

pub(crate) fn router(cloud: Arc<Cloud>) -> Router {
    Router::new()
        .route("/healthz", get(async || "ok\n"))
        .route("/v1/zones/{zone}/instances", post(create))
        .route("/v1/zones/{zone}/instances/{key}", get(read).delete(remove))
        .route("/v1/zones/{zone}/instances/{key}/console", get(console))
        .route("/v1/instances", get(list))
        .route("/v1/operations/{id}", get(operation))
        .route("/admin/calls", get(calls))
        .route("/admin/call-counts", get(call_counts))
        .route("/admin/created", get(created))
        .route(
            "/admin/faults",
            get(faults).post(add_fault).delete(clear_faults),
        )
        .route("/admin/settings", put(set_settings))
        .route("/admin/zones/{zone}/instances/{key}/preempt", post(preempt))
        .route(
            "/admin/zones/{zone}/instances/{key}/start",
            post(start_instance),
        )
        .route(
            "/admin/zones/{zone}/instances/{key}/behaviour",
            put(set_behaviour),
        )
        .fallback(async |request: Request| -> Response {
            let message = format!("no {} {}", request.method(), request.uri().path());
            refuse(ErrorBody {
                code: ErrorCode::NotFound,
                message,
            })
        })
        .layer(DefaultBodyLimit::max(MAX_BODY))
        .with_state(cloud)
}

/// The name and the value of each parameter of a query.
type QueryPairs = Query<Vec<(String, String)>>;

async fn create(
    Shared(cloud): Shared<Arc<Cloud>>,
    Path(zone): Path<String>,
    body: Bytes,
) -> Response {
    match parse::<CreateInstance>(&body) {
        Ok(request) => answer(cloud.create(&zone, request).await).await,
        Err(error) => refuse(error),
    }
}

async fn read(
    Shared(cloud): Shared<Arc<Cloud>>,
    Path((zone, key)): Path<(String, String)>,
) -> Response {
    answer(cloud.get(&zone, &key).await).await
}

async fn console(
    Shared(cloud): Shared<Arc<Cloud>>,
    Path((zone, key)): Path<(String, String)>,
) -> Response {
    answer(cloud.console(&zone, &key).await).await
}

async fn remove(
    Shared(cloud): Shared<Arc<Cloud>>,
    Path((zone, key)): Path<(String, String)>,
) -> Response {
    answer(cloud.delete(&zone, &key).await).await
}

async fn list(Shared(cloud): Shared<Arc<Cloud>>, Query(pairs): QueryPairs) -> Response {
    match parse_selection(pairs) {
        Ok(selection) => answer(cloud.list(&selection).await).await,
        Err(error) => refuse(error),
    }
}

async fn operation(Shared(cloud): Shared<Arc<Cloud>>, Path(id): Path<String>) -> Response {
    answer(cloud.operation(&id).await).await
}

async fn calls(Shared(cloud): Shared<Arc<Cloud>>) -> Response {
    Json(cloud.calls()).into_response()
}

async fn call_counts(Shared(cloud): Shared<Arc<Cloud>>) -> Response {
    Json(cloud.call_counts()).into_response()
}

async fn created(Shared(cloud): Shared<Arc<Cloud>>, Query(pairs): QueryPairs) -> Response {
    match parse_selection(pairs) {
        Ok(selection) => Json(cloud.created_instances(&selection.labels)).into_response(),
        Err(error) => refuse(error),
    }
}

async fn faults(Shared(cloud): Shared<Arc<Cloud>>) -> Response {
    Json(cloud.faults()).into_response()
}

async fn add_fault(Shared(cloud): Shared<Arc<Cloud>>, body: Bytes) -> Response {
    let added = match parse::<FaultRule>(&body) {
        Ok(rule) => {
            cloud
                .change(|state, _| {
                    if !rule.fault.fits(rule.op) {
                        return Err(invalid(format!(
                            "fault {:?} applies to creates only, not to {:?}",
                            rule.fault, rule.op
                        )));
                    }
                    state.faults.push(rule);
                    Ok(())
                })
                .await
        },
        Err(error) => Err(error),
    };
    answer(CallOutcome::Answer(added)).await
}

async fn clear_faults(Shared(cloud): Shared<Arc<Cloud>>) -> Response {
    let cleared = cloud.change(|state, _| {
        state.faults.clear();
        Ok(())
    });
    answer(CallOutcome::Answer(cleared.await)).await
}

async fn set_settings(Shared(cloud): Shared<Arc<Cloud>>, body: Bytes) -> Response {
    let set = match parse::<Settings>(&body) {
        Ok(settings) => {
            cloud
                .change(|state, _| {
                    state.settings = settings;
                    Ok(())
                })
                .await
        },
        Err(error) => Err(error),
    };
    answer(CallOutcome::Answer(set)).await
}

async fn preempt(
    Shared(cloud): Shared<Arc<Cloud>>,
    Path((zone, key)): Path<(String, String)>,
) -> Response {
    let preempted = cloud.change(|state, now| state.preempt(now, &zone, &key));
    answer(CallOutcome::Answer(preempted.await)).await
}

async fn start_instance(
    Shared(cloud): Shared<Arc<Cloud>>,
    Path((zone, key)): Path<(String, String)>,
) -> Response {
    let started = cloud.change(|state, now| state.start(now, &zone, &key));
    answer(CallOutcome::Answer(started.await)).await
}

async fn set_behaviour(
    Shared(cloud): Shared<Arc<Cloud>>,
    Path((zone, key)): Path<(String, String)>,
    body: Bytes,
) -> Response {
    let set = match parse::<Behaviour>(&body) {
        Ok(wanted) => {
            cloud
                .change(|state, now| state.set_behaviour(now, &zone, &key, wanted))
                .await
        },
        Err(error) => Err(error),
    };
    answer(CallOutcome::Answer(set)).await
}

/// Reads the zone and the labels from the query of a list.
fn parse_selection(pairs: Vec<(String, String)>) -> Result<ListInstances, ErrorBody> {
    let mut zone = None;
    let mut labels = Labels::new();
    for (name, value) in pairs {
        match (name.as_str(), value.split_once('=')) {
            ("zone", _) => zone = Some(value),
            ("label", Some((label, wanted))) => {
                labels.insert(label.to_owned(), wanted.to_owned());
            },
            _ => {
                return Err(invalid(format!(
                    "unknown query parameter {name}={value:?}; use zone=NAME and label=NAME=VALUE"
                )));
            },
        }
    }
    Ok(ListInstances { zone, labels })
}

fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, ErrorBody> {
    serde_json::from_slice(body).map_err(|error| invalid(format!("invalid body: {error}")))
}

fn invalid(message: String) -> ErrorBody {
    ErrorBody {
        code: ErrorCode::Invalid,
        message,
    }
}

/// Turns the outcome of a call into its response.
async fn answer<T: serde::Serialize>(outcome: CallOutcome<T>) -> Response {
    match outcome {
        CallOutcome::Answer(Ok(value)) => Json(value).into_response(),
        CallOutcome::Answer(Err(error)) => refuse(error),
        CallOutcome::Drop => {
            let mut response = StatusCode::NO_CONTENT.into_response();
            response.extensions_mut().insert(Unanswered);
            response
        },
        CallOutcome::Hang => std::future::pending().await,
    }
}

fn refuse(error: ErrorBody) -> Response {
    let status = StatusCode::from_u16(error.code.status());
    let is_rate_limited = error.code == ErrorCode::RateLimited;
    let mut response = Json(ErrorAnswer { error }).into_response();
    *response.status_mut() = status.unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    if is_rate_limited {
        response
            .headers_mut()
            .insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
    }
    response
}
