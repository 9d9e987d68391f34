//! The HTTP relays through which the crash test's operators reach the API server and the cloud.
//!
//! The test kills an operator once before and once after each kind of call. A relay gives each call a description, such as
//! `cloud POST instance`, and asks the `Coverage` whether one of these two kills is still missing. If so, the relay signals
//! that to the test and never answers the call.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use http::request::{Builder, Parts};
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
    /// Creates the Proxy, and deletes it while no operator runs. If no operator is killed, it is
    /// deleted once its instance runs.
    CreateAndDelete,
}

/// A stage, and the number of the set of faults that the cloud has meanwhile.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Scenario {
    pub(crate) fault_set: usize,
    pub(crate) stage: Stage,
}

/// Whether the operator is killed before or after the call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum When {
    Before,
    After,
}

/// The calls at which operators were killed, by scenario and by the call's description. All
/// operators of a test share it.
#[derive(Debug, Default)]
pub(crate) struct Coverage(Mutex<BTreeMap<Scenario, BTreeMap<String, Kills>>>);

/// What is known about one call in one scenario.
#[derive(Debug, Default)]
struct Kills {
    /// True if operators make this call even if none was killed.
    is_regular: bool,
    /// The sides of this call on which an operator has been killed.
    sides: BTreeSet<When>,
}

impl Coverage {
    /// Reserves the next missing kill at this call, if there is one.
    ///
    /// `is_recovery` means that an operator was already killed in this stage. Its successor is
    /// killed only at calls that are not part of a regular run, so that the recovery can end.
    fn claim_kill(&self, scenario: Scenario, call: &str, is_recovery: bool) -> Option<When> {
        let mut scenarios = self.0.lock().unwrap();
        let calls = scenarios.entry(scenario).or_default();
        let kills = calls.entry(call.to_owned()).or_default();
        if !is_recovery {
            kills.is_regular = true;
        } else if kills.is_regular {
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
        let scenario = Scenario {
            fault_set: 0,
            stage,
        };
        let scenarios = self.0.lock().unwrap();
        let kills = scenarios.get(&scenario).and_then(|calls| calls.get(call));
        kills.is_some_and(|kills| kills.sides.len() == 2)
    }
}

/// What the two relays of an operator share. They are in one of three states:
///
/// - Without a scenario, they only forward. So it is at first, and after `stop_killing`.
/// - After `begin`, they look for a call at which a kill is missing.
/// - When they have found one, a kill is requested, and they only forward until `clear_kill_request`.
pub(crate) struct Relays {
    coverage: Arc<Coverage>,
    state: Mutex<State>,
    /// Signals that the operator must be killed now. For a kill after a call, this comes later than
    /// `is_kill_requested`, because the call is forwarded in between.
    pub(crate) kill: Notify,
}

#[derive(Default)]
struct State {
    scenario: Option<Scenario>,
    /// The calls at which operators were killed since `begin`.
    kills: Vec<(String, When)>,
    is_kill_requested: bool,
    /// The last written status of each object by its path, without the fields that depend on probes.
    last_statuses: BTreeMap<String, Value>,
}

impl Relays {
    pub(crate) fn new(coverage: &Arc<Coverage>) -> Self {
        Self {
            coverage: Arc::clone(coverage),
            state: Mutex::default(),
            kill: Notify::new(),
        }
    }

    /// Begins a stage, in which operators are killed at the calls that the scenario still lacks.
    pub(crate) fn begin(&self, scenario: Scenario) {
        let mut state = self.state.lock().unwrap();
        state.scenario = Some(scenario);
        state.kills.clear();
    }

    /// Lets all further calls of this stage pass.
    pub(crate) fn stop_killing(&self) {
        self.state.lock().unwrap().scenario = None;
    }

    /// Call this before another operator starts.
    pub(crate) fn clear_kill_request(&self) {
        self.state.lock().unwrap().is_kill_requested = false;
    }

    pub(crate) fn is_kill_requested(&self) -> bool {
        self.state.lock().unwrap().is_kill_requested
    }

    /// Whether an operator was killed in this stage.
    pub(crate) fn was_killed(&self) -> bool {
        !self.state.lock().unwrap().kills.is_empty()
    }

    /// Describes where the operator was killed.
    pub(crate) fn describe_kills(&self) -> String {
        format!("killed at {:?}", self.state.lock().unwrap().kills)
    }

    /// Remembers a written status, and returns whether more than the results of probes has changed.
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
        let before = state.last_statuses.insert(path.to_owned(), written.clone());
        before != Some(written)
    }

    /// Requests a kill at this call if one is missing, and returns on which side of the call.
    fn request_kill_if_missing(&self, call: &str) -> Option<When> {
        let mut state = self.state.lock().unwrap();
        if state.is_kill_requested {
            return None;
        }
        let scenario = state.scenario?;
        let is_recovery = !state.kills.is_empty();
        let when = self.coverage.claim_kill(scenario, call, is_recovery)?;
        state.kills.push((call.to_owned(), when));
        state.is_kill_requested = true;
        Some(when)
    }

    /// Forwards a call with `send`, or has the operator killed and never returns. A call without a
    /// description is always forwarded.
    async fn relay<T>(&self, call: Option<String>, send: impl Future<Output = T>) -> T {
        let kill = call.and_then(|call| self.request_kill_if_missing(&call));
        let Some(when) = kill else {
            return send.await;
        };
        if when == When::After {
            send.await;
        }
        self.kill.notify_one();
        std::future::pending().await
    }

    /// Describes a call to the API server, and remembers the status that it writes. A write of only
    /// the results of probes gets no description, because probes come at random times.
    fn record_and_describe(&self, head: &Parts, body: &[u8]) -> Option<String> {
        let path = head.uri.path();
        let writes_status = head.method == Method::PUT && path.ends_with("/status");
        if writes_status {
            let has_changed = self.record_status(path, body);
            if !has_changed {
                return None;
            }
        }
        let query = head.uri.query().unwrap_or_default();
        describe_kubernetes_call(&head.method, path, query, body)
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

/// Returns a description of a call to the API server. Calls with the same description count as the
/// same call.
///
/// Returns `None` for the calls at which no operator is killed: lists, watches, writes of events,
/// and paths that name no resource.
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
    let resource = resource_of(&parts).filter(|resource| !resource.is_empty())?;
    // An APIService has no namespace, so the path of a single one is as short as that of a list.
    if is_list_or_watch && resource != "apiservices" {
        return None;
    }
    let detail = match (method.as_str(), resource.as_str()) {
        ("PUT", "proxies/status") => describe_status(&body["status"]),
        ("PATCH", "proxies") => match body["metadata"]["finalizers"].as_array() {
            Some(finalizers) => format!("{} finalizers", finalizers.len()),
            None => "annotations".into(),
        },
        ("POST" | "PATCH", "events") => return None, // nothing depends on them
        _ => String::new(),
    };
    let description = format!("kubernetes {method} {resource} {detail}");
    Some(description.trim_end().to_owned())
}

/// Returns the resource and the subresource in the parts of a path, such as `proxies/status`. The
/// text is empty if the path ends at a namespace.
fn resource_of(parts: &[&str]) -> Option<String> {
    let Some(namespaces) = parts.iter().position(|part| *part == "namespaces") else {
        // The path is apis/GROUP/VERSION/RESOURCE.
        return parts.get(3).map(|resource| (*resource).to_owned());
    };
    // RESOURCE/NAME/SUBRESOURCE follows the namespace. The name differs between objects, so it is left out.
    let after_namespace = parts.iter().copied().skip(namespaces + 2);
    let without_name: Vec<&str> = after_namespace.step_by(2).collect();
    Some(without_name.join("/"))
}

/// Describes a Proxy's status by its conditions, each as `TYPE/REASON`, and by whether a create is pending.
fn describe_status(status: &Value) -> String {
    let mut words: Vec<String> = conditions(status)
        .iter()
        .map(|(type_, reason)| format!("{type_}/{reason}"))
        .collect();
    if status["createAttempt"]["pending"] == true {
        words.push("pending".to_owned());
    }
    words.join(" ")
}

/// Starts a request to `uri` with the method and the headers of one that a relay has received.
fn copy_head(head: &Parts, uri: &str) -> Builder {
    let mut request = Request::builder().method(head.method.clone()).uri(uri);
    for (name, value) in &head.headers {
        if name != http::header::HOST && name != http::header::CONTENT_LENGTH {
            request = request.header(name, value);
        }
    }
    request
}

/// Returns the head and the whole body of a request.
async fn read(request: Request<Incoming>) -> (Parts, Bytes) {
    let (parts, body) = request.into_parts();
    let body = body
        .collect()
        .await
        .map(http_body_util::Collected::to_bytes);
    (parts, body.unwrap_or_default())
}

/// Starts an HTTP server that responds with `answer`, and returns its address.
async fn serve<A, F>(answer: A) -> SocketAddr
where
    A: Fn(Parts, Bytes) -> F + Clone + Send + Sync + 'static,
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
            let call = relays.record_and_describe(&parts, &body);
            let request = copy_head(&parts, &parts.uri.to_string())
                .body(Body::from(body.to_vec()))
                .unwrap();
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
            let request = copy_head(&parts, &format!("http://{address}{path}"))
                .body(Full::from(body))
                .unwrap();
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
