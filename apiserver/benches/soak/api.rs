//! The client of the soak test. It sends its requests to the replicas in turn, with the certificate and headers that
//! kube-apiserver would send, and repeats each request until it gets a clear answer.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use bench_support::connect::Server;
use bytes::Bytes;
use crawl_api::lease::{LEASE_GROUP, LEASE_VERSION};
use http::{Method, Request};
use http_body_util::{BodyExt as _, Full};
use hyper::client::conn::http2::SendRequest;
use parking_lot::Mutex;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep, timeout};

use crate::ledger::Grant;
use crate::setup::NAMESPACE;

pub(crate) const LEASES: &str = "proxyleases";
const REQUEST_TIMEOUT: Duration = Duration::from_mins(1);
/// The pause before a request is repeated.
pub(crate) const PAUSE: Duration = Duration::from_millis(100);
/// The longest time for which a request is repeated. After it, the soak test fails.
pub(crate) const PATIENCE: Duration = Duration::from_mins(5);

type Sender = SendRequest<Full<Bytes>>;

pub(crate) struct Api {
    /// Each replica with its open connection.
    replicas: Vec<(Server, tokio::sync::Mutex<Option<Sender>>)>,
    /// Counts the attempts, to choose the replica for the next one.
    next: AtomicUsize,
    /// How many requests were repeated, by cause.
    pub(crate) repeated: Mutex<BTreeMap<String, u32>>,
}

pub(crate) enum Response {
    Success(Bytes),
    /// The server has refused the request, with the reason that the caller expects.
    Refused,
}

/// The result of sending a request once.
enum Attempt {
    Answered(Response),
    /// The request was sent, so the server may have carried it out. The text says what went wrong.
    Unclear(String),
    NotSent,
}

#[derive(Deserialize)]
pub(crate) struct Lease {
    metadata: Metadata,
    status: Status,
}

#[derive(Deserialize)]
struct Metadata {
    name: String,
    uid: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Status {
    phase: String,
    proxy: Option<Metadata>,
    last_token: Option<i64>,
}

impl Lease {
    /// Returns the proxy and the token that this lease has got, or `None` if it is not bound.
    pub(crate) fn grant(&self) -> Option<Grant> {
        let status = &self.status;
        if status.phase != "Bound" {
            return None;
        }
        Some(Grant {
            uid: self.metadata.uid.clone(),
            proxy: status.proxy.as_ref()?.uid.clone(),
            token: status.last_token?,
        })
    }
}

impl Api {
    pub(crate) fn new(servers: Vec<Server>) -> Self {
        let unconnected = |server| (server, tokio::sync::Mutex::default());
        Self {
            replicas: servers.into_iter().map(unconnected).collect(),
            next: AtomicUsize::new(0),
            repeated: Mutex::default(),
        }
    }

    /// Repeats a request until it succeeds, or is refused with `expected_reason`. It calls
    /// `unanswered` after each failed attempt that the server may nevertheless have carried out.
    /// `path` is relative to the namespace, such as `proxyleases/NAME`.
    pub(crate) async fn call(
        &self,
        (method, path, body): (Method, &str, Bytes),
        expected_reason: &str,
        mut unanswered: impl FnMut(),
    ) -> Result<Response> {
        let give_up = Instant::now() + PATIENCE;
        loop {
            let request = Request::builder()
                .method(&method)
                .uri(format!(
                    "https://localhost/apis/{LEASE_GROUP}/{LEASE_VERSION}/namespaces/{NAMESPACE}/{path}"
                ))
                .header("content-type", "application/json")
                .header("x-remote-user", "soak")
                .header("x-remote-group", "system:masters")
                .body(Full::new(body.clone()))?;
            let cause = match self.attempt(request, expected_reason).await {
                Attempt::Answered(response) => return Ok(response),
                Attempt::Unclear(cause) => {
                    unanswered();
                    cause
                },
                Attempt::NotSent => "no connection".to_owned(),
            };
            let paused = self.pause_before_repeat(cause, give_up).await;
            paused.with_context(|| format!("{method} {path}"))?;
        }
    }

    /// Sends a request to the next replica. Only a success and a refusal with `expected_reason` count as answers.
    async fn attempt(&self, request: Request<Full<Bytes>>, expected_reason: &str) -> Attempt {
        let Ok(Ok(sender)) = timeout(REQUEST_TIMEOUT, self.connect()).await else {
            return Attempt::NotSent;
        };
        let Ok(Ok((code, body))) = timeout(REQUEST_TIMEOUT, send(sender, request)).await else {
            return Attempt::Unclear("no response".to_owned());
        };
        if (200..300).contains(&code) {
            return Attempt::Answered(Response::Success(body));
        }
        let status: serde_json::Value = serde_json::from_slice(&body).unwrap_or_default();
        let reason = status["reason"].as_str().unwrap_or("without a reason");
        if reason == expected_reason {
            return Attempt::Answered(Response::Refused);
        }
        Attempt::Unclear(format!("{code} {reason}"))
    }

    /// Counts the cause of a repeat, and pauses. Fails if it is too late for another attempt.
    pub(crate) async fn pause_before_repeat(&self, cause: String, give_up: Instant) -> Result<()> {
        if Instant::now() > give_up {
            bail!("it has failed for {PATIENCE:?}: {cause}");
        }
        *self.repeated.lock().entry(cause).or_default() += 1;
        sleep(PAUSE).await;
        Ok(())
    }

    /// Repeats a request whose answer has `items` until it succeeds, and returns these.
    pub(crate) async fn items<T: DeserializeOwned + Send + 'static>(
        &self,
        request: (Method, &str, Bytes),
    ) -> Result<Vec<T>> {
        #[derive(Deserialize)]
        struct List<T> {
            items: Vec<T>,
        }
        let (_, path, _) = request;
        let Response::Success(body) = self.call(request, "Forbidden", || ()).await? else {
            bail!("{path} is forbidden");
        };
        let list = tokio::task::spawn_blocking(move || serde_json::from_slice::<List<T>>(&body))
            .await?
            .with_context(|| format!("cannot read {path}"))?;
        Ok(list.items)
    }

    /// Returns a connection to the next replica. It opens a new one if the last one has closed.
    async fn connect(&self) -> Result<Sender> {
        let next = self.next.fetch_add(1, Ordering::Relaxed);
        let (server, sender) = &self.replicas[next % self.replicas.len()];
        let mut sender = sender.lock().await;
        if let Some(open) = sender.as_ref().filter(|sender| !sender.is_closed()) {
            return Ok(open.clone());
        }
        Ok(sender.insert(server.connect().await?).clone())
    }

    /// Lists all leases, and returns the grant of each by its name. It is `None` for a lease that
    /// is not bound.
    pub(crate) async fn list(&self) -> Result<HashMap<String, Option<Grant>>> {
        let items = self.items((Method::GET, LEASES, Bytes::new())).await?;
        let by_name = |lease: &Lease| (lease.metadata.name.clone(), lease.grant());
        Ok(items.iter().map(by_name).collect())
    }
}

async fn send(mut sender: Sender, request: Request<Full<Bytes>>) -> Result<(u16, Bytes)> {
    sender.ready().await?;
    let response = sender.send_request(request).await?;
    let code = response.status().as_u16();
    Ok((code, response.into_body().collect().await?.to_bytes()))
}
