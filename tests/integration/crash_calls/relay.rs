//! Relays between the operator and the API server or cloud. They recognise each call, and stop at
//! the one at which the operator must be killed.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use http::{Method, Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use kube::client::Body;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::Notify;

use crate::support::{self, Environment};

/// A step in the life of a Proxy, during which the operator is killed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stage {
    Create,
    Replace,
    Delete,
    /// Creates the Proxy, and deletes it while no operator runs.
    CreateAndDelete,
}

/// The number of the cloud's set of faults, and the stage that runs with them.
type Scenario = (usize, Stage);

/// Whether the operator is killed before or after the call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum When {
    Before,
    After,
}

/// The calls at which operators were killed. All operators of a test share it.
#[derive(Debug, Default)]
pub(crate) struct Coverage(Mutex<BTreeMap<Scenario, BTreeMap<String, Kills>>>);

#[derive(Debug, Default)]
struct Kills {
    /// True if operators make this call even if none was killed.
    is_regular: bool,
    /// The sides of this call on which an operator has been killed.
    sides: BTreeSet<When>,
}

impl Coverage {
    /// Records a call, and decides whether to kill the operator. `is_recovery` means that an
    /// operator was already killed in this stage. Its successor is killed only at calls that are
    /// not part of a regular run, so that the recovery can end.
    fn record(&self, scenario: Scenario, call: &str, is_recovery: bool) -> Option<When> {
        let mut scenarios = self.0.lock().unwrap();
        let calls = scenarios.entry(scenario).or_default();
        let kills = calls.entry(call.to_owned()).or_default();
        kills.is_regular |= !is_recovery;
        if is_recovery && kills.is_regular {
            return None;
        }
        let untried = [When::Before, When::After]
            .into_iter()
            .find(|when| !kills.sides.contains(when))?;
        kills.sides.insert(untried);
        Some(untried)
    }

    /// Whether operators were killed on both sides of this call, with the cloud's first set of faults.
    pub(crate) fn was_killed_before_and_after(&self, stage: Stage, call: &str) -> bool {
        let scenario: Scenario = (0, stage);
        let scenarios = self.0.lock().unwrap();
        let kills = scenarios.get(&scenario).and_then(|calls| calls.get(call));
        kills.is_some_and(|kills| kills.sides.len() == 2)
    }
}

/// State that the relays of an operator share.
pub(crate) struct Relays {
    coverage: Arc<Coverage>,
    state: Mutex<State>,
    /// Signals that the operator must be killed now.
    pub(crate) kill: Notify,
}

#[derive(Default)]
struct State {
    /// `None`: do not kill the operator.
    scenario: Option<Scenario>,
    kills: Vec<(String, When)>,
    must_kill: bool,
    /// The last written status of each object, without the fields that depend on probes.
    written: BTreeMap<String, Value>,
}

impl Relays {
    pub(crate) fn new(coverage: &Arc<Coverage>) -> Self {
        Self {
            coverage: Arc::clone(coverage),
            state: Mutex::default(),
            kill: Notify::new(),
        }
    }

    /// Sets the scenario in which the following calls are recorded. With `None`, the operator is
    /// not killed.
    pub(crate) fn begin(&self, scenario: Option<Scenario>) {
        let mut state = self.state.lock().unwrap();
        state.scenario = scenario;
        if scenario.is_some() {
            state.kills.clear();
        }
    }

    /// Call this before another operator starts.
    pub(crate) fn restart(&self) {
        self.state.lock().unwrap().must_kill = false;
    }

    pub(crate) fn must_kill(&self) -> bool {
        self.state.lock().unwrap().must_kill
    }

    pub(crate) fn was_killed(&self) -> bool {
        !self.state.lock().unwrap().kills.is_empty()
    }

    /// Describes where the operator was killed.
    pub(crate) fn describe_kills(&self) -> String {
        format!("killed at {:?}", self.state.lock().unwrap().kills)
    }

    /// Remembers a written status, and returns whether the operator may be killed at that write. It
    /// may not if only the results of probes have changed, because probes come at random times.
    fn record_status(&self, path: &str, body: &[u8]) -> bool {
        let body: Value = serde_json::from_slice(body).unwrap_or_default();
        let status = &body["status"];
        let written = json!([
            conditions(status),
            status["providerID"],
            status["operation"],
            status["createAttempt"],
            status["endpoint"],
            status["drainVersion"],
            status["observedGeneration"],
        ]);
        let mut state = self.state.lock().unwrap();
        let before = state.written.insert(path.to_owned(), written.clone());
        before != Some(written)
    }

    /// Records a call. Returns when the operator must be killed.
    fn record(&self, call: &str) -> Option<When> {
        let mut state = self.state.lock().unwrap();
        let scenario = state.scenario.filter(|_| !state.must_kill)?;
        let is_recovery = !state.kills.is_empty();
        let when = self.coverage.record(scenario, call, is_recovery)?;
        state.kills.push((call.to_owned(), when));
        state.must_kill = true;
        Some(when)
    }

    /// Forwards a call with `send`, or has the operator killed.
    async fn relay<T>(&self, call: Option<String>, send: impl Future<Output = T>) -> T {
        match call.and_then(|call| self.record(&call)) {
            None => send.await,
            Some(when) => {
                if when == When::After {
                    send.await;
                }
                self.kill.notify_one();
                std::future::pending().await
            },
        }
    }
}

/// Returns type and reason of the conditions that do not depend on probes.
fn conditions(status: &Value) -> BTreeMap<String, String> {
    let conditions = status["conditions"].as_array();
    let list = conditions.into_iter().flatten().map(|condition| {
        let text = |key: &str| condition[key].as_str().unwrap_or_default().to_owned();
        (text("type"), text("reason"))
    });
    let compared = ["Provisioned", "Drained", "Withheld"];
    list.filter(|(type_, _)| compared.contains(&type_.as_str()))
        .collect()
}

/// Returns a description of a call to the API server, or `None` for watches and for calls that the
/// operator makes only at its start.
fn describe_kubernetes_call(
    method: &Method,
    path: &str,
    query: &str,
    body: &[u8],
) -> Option<String> {
    let body: Value = serde_json::from_slice(body).unwrap_or_default();
    let parts: Vec<_> = path.trim_matches('/').split('/').collect();
    // The path of one object has seven parts: apis/GROUP/VERSION/namespaces/NAMESPACE/RESOURCE/NAME.
    let is_list = *method == Method::GET && parts.len() < 7;
    let is_list_or_watch = is_list || query.contains("watch=");
    let kind = if let Some(start) = parts.iter().position(|part| *part == "namespaces") {
        let rest: Vec<_> = parts.iter().skip(start + 2).enumerate().collect();
        // Every second part of the path is a name, which differs between objects.
        let kinds = rest.iter().filter(|(index, _)| index % 2 == 0);
        kinds.map(|(_, part)| **part).collect::<Vec<_>>().join("/")
    } else {
        (*parts.get(3)?).to_owned()
    };
    if kind.is_empty() || (is_list_or_watch && kind != "apiservices") {
        return None;
    }
    let detail = match (method.as_str(), kind.as_str()) {
        ("PUT", "proxies/status") => {
            let list = conditions(&body["status"]);
            let text = list
                .iter()
                .map(|(type_, reason)| format!("{type_}/{reason}"));
            let is_pending = body["status"]["createAttempt"]["pending"] == true;
            let text = text.chain(is_pending.then(|| "pending".to_owned()));
            text.collect::<Vec<_>>().join(" ")
        },
        ("PATCH", "proxies") => {
            let metadata = &body["metadata"];
            match metadata["finalizers"].as_array() {
                Some(list) => format!("{} finalizers", list.len()),
                None => "annotations".into(),
            }
        },
        ("POST" | "PATCH", "events") => return None, // nothing depends on them
        _ => String::new(),
    };
    Some(
        format!("kubernetes {method} {kind} {detail}")
            .trim_end()
            .to_owned(),
    )
}

async fn read(request: Request<Incoming>) -> (http::request::Parts, Bytes) {
    let (parts, body) = request.into_parts();
    let body = body
        .collect()
        .await
        .map(http_body_util::Collected::to_bytes);
    (parts, body.unwrap_or_default())
}

async fn serve<A, F>(answer: A) -> SocketAddr
where
    A: Fn(http::request::Parts, Bytes) -> F + Clone + Send + Sync + 'static,
    F: Future<Output = Response<Body>> + Send + 'static,
{
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        loop {
            let (stream, _) = listener.accept().await.unwrap();
            let answer = answer.clone();
            tokio::spawn(async move {
                let service = service_fn(move |request| {
                    let answer = answer.clone();
                    async move {
                        let (parts, body) = read(request).await;
                        Ok::<_, Infallible>(answer(parts, body).await)
                    }
                });
                let http = hyper_util::server::conn::auto::Builder::new(TokioExecutor::new());
                // The operator at the other end is killed regularly.
                let _broken = http.serve_connection(TokioIo::new(stream), service).await;
            });
        }
    });
    address
}

fn bad_gateway(error: impl std::fmt::Display) -> Response<Body> {
    Response::builder()
        .status(502)
        .body(Body::from(error.to_string().into_bytes()))
        .unwrap()
}

/// Forwards requests to the API server with the operator's credentials.
pub(crate) async fn relay_kubernetes(env: &Environment, relays: &Arc<Relays>) -> SocketAddr {
    let account = env
        .cluster
        .service_account_kubeconfig(support::OPERATOR, support::OPERATOR)
        .await
        .unwrap();
    let client = devcluster::client_for(&account).await.unwrap();
    let relays = Arc::clone(relays);
    serve(move |parts, body| {
        let client = client.clone();
        let relays = Arc::clone(&relays);
        async move {
            let uri = parts.uri.clone();
            let query = uri.query().unwrap_or_default();
            let mut is_step = true;
            if parts.method == Method::PUT && uri.path().ends_with("/status") {
                is_step = relays.record_status(uri.path(), &body);
            }
            let call = if is_step {
                describe_kubernetes_call(&parts.method, uri.path(), query, &body)
            } else {
                None
            };
            let mut request = Request::builder().method(parts.method).uri(uri);
            for (name, value) in &parts.headers {
                if name != http::header::HOST && name != http::header::CONTENT_LENGTH {
                    request = request.header(name, value);
                }
            }
            let request = request.body(Body::from(body.to_vec())).unwrap();
            let sent = relays.relay(call, client.send(request)).await;
            sent.unwrap_or_else(bad_gateway)
        }
    })
    .await
}

/// Forwards requests to the cloud at `address`.
pub(crate) async fn relay_cloud(
    address: SocketAddr,
    describe: fn(&Method, &str, &[u8]) -> Option<String>,
    relays: &Arc<Relays>,
) -> SocketAddr {
    let relays = Arc::clone(relays);
    let client = hyper_util::client::legacy::Client::builder(TokioExecutor::new())
        .build_http::<Full<Bytes>>();
    serve(move |parts, body| {
        let client = client.clone();
        let relays = Arc::clone(&relays);
        async move {
            let path = parts.uri.path_and_query().unwrap().as_str();
            let call = describe(&parts.method, parts.uri.path(), &body);
            let mut request = Request::builder()
                .method(parts.method.clone())
                .uri(format!("http://{address}{path}"));
            for (name, value) in &parts.headers {
                if name != http::header::HOST && name != http::header::CONTENT_LENGTH {
                    request = request.header(name, value);
                }
            }
            let request = request.body(Full::from(body)).unwrap();
            let send = async {
                let answer = client.request(request).await.map_err(|e| e.to_string())?;
                let (head, body) = answer.into_parts();
                let body = body.collect().await.map_err(|e| e.to_string())?.to_bytes();
                Ok::<_, String>(Response::from_parts(head, Body::from(body.to_vec())))
            };
            let sent = relays.relay(call, send).await;
            sent.unwrap_or_else(bad_gateway)
        }
    })
    .await
}
