//! A client for the mock cloud's API. The operator's provider `mock` uses it, and tests also inject
//! faults with it.

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc, time::Duration};

use axum::{Router, body::Body};
use bytes::Bytes;
use http::{Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Full, Limited};
use hyper_util::{
    client::legacy::{self, connect::HttpConnector},
    rt::TokioExecutor,
};
use serde::{Serialize, de::DeserializeOwned};

use crate::{
    cloud::Cloud,
    faults::{Behaviour, FailWith, Fault, FaultRule, Op},
    model::{
        Console, CreateInstance, Created, Deleting, ErrorAnswer, ErrorCode, Instance, InstanceList,
        Labels, ListInstances, Operation,
    },
    records::{Call, CreatedInstance},
    server,
    state::Settings,
};

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);
/// The most bytes that the body of an answer may have.
const MAX_ANSWER: usize = 64 * 1024 * 1024;
const NO_BODY: Option<&()> = None;

/// Why a call has failed. After [`Error::Send`], [`Error::Timeout`] and [`Error::Answer`], the
/// cloud may still have carried it out.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("the cloud refused with {status}: {message}")]
    Refused {
        status: u16,
        code: ErrorCode,
        message: String,
        /// From the header `Retry-After`.
        retry_after: Option<Duration>,
    },
    #[error("cannot reach the cloud at {base}")]
    Send {
        base: String,
        #[source]
        source: legacy::Error,
    },
    #[error("the cloud at {base} did not answer within {after:?}")]
    Timeout { base: String, after: Duration },
    #[error("the cloud's answer to {what} cannot be read")]
    Answer {
        what: String,
        #[source]
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// A zone or name cannot be part of a URL.
    #[error("the request {what} cannot be written")]
    Request {
        what: String,
        #[source]
        source: http::Error,
    },
}

impl Error {
    /// The cloud's code for the error, or `None` if the cloud has not answered.
    pub fn code(&self) -> Option<ErrorCode> {
        match self {
            Self::Refused { code, .. } => Some(*code),
            Self::Send { .. }
            | Self::Timeout { .. }
            | Self::Answer { .. }
            | Self::Request { .. } => None,
        }
    }
}

/// A client of one mock cloud. Its clones share their connections.
#[derive(Clone, Debug)]
pub struct Client {
    base: String,
    timeout: Duration,
    transport: Transport,
}

#[derive(Clone, Debug)]
enum Transport {
    Http(Box<legacy::Client<HttpConnector, Full<Bytes>>>),
    InProcess(Router),
}

impl Client {
    pub fn new(address: SocketAddr) -> Self {
        Self::with_base(format!("http://{address}"))
    }

    /// Creates a client from a URL without a path, such as `http://127.0.0.1:7070`.
    pub fn with_base(base: impl Into<String>) -> Self {
        let base: String = base.into();
        let http = legacy::Client::builder(TokioExecutor::new()).build_http();
        Self {
            base: base.trim_end_matches('/').to_owned(),
            timeout: DEFAULT_TIMEOUT,
            transport: Transport::Http(Box::new(http)),
        }
    }

    /// Calls a cloud of this process without a socket.
    pub fn in_process(cloud: Arc<Cloud>) -> Self {
        Self {
            base: "http://in-process".into(),
            timeout: DEFAULT_TIMEOUT,
            transport: Transport::InProcess(server::router(cloud).with_state(())),
        }
    }

    /// Sets the timeout of each call.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Creates an instance. A name that exists is refused with [`ErrorCode::AlreadyExists`].
    pub async fn create(&self, zone: &str, request: &CreateInstance) -> Result<Created, Error> {
        self.send(
            Method::POST,
            &format!("/v1/zones/{zone}/instances"),
            Some(request),
        )
        .await
    }

    /// Reads an instance. `key` is its ID or its name.
    pub async fn get(&self, zone: &str, key: &str) -> Result<Instance, Error> {
        self.read(&format!("/v1/zones/{zone}/instances/{key}"))
            .await
    }

    /// Reads the text on an instance's console. `key` is its ID or its name.
    pub async fn console(&self, zone: &str, key: &str) -> Result<Console, Error> {
        self.read(&format!("/v1/zones/{zone}/instances/{key}/console"))
            .await
    }

    /// Starts the deletion. `key` is the ID or the name.
    pub async fn delete(&self, zone: &str, key: &str) -> Result<Deleting, Error> {
        let path = format!("/v1/zones/{zone}/instances/{key}");
        self.send(Method::DELETE, &path, NO_BODY).await
    }

    /// Lists the selected instances, the oldest first.
    pub async fn list(&self, selection: &ListInstances) -> Result<Vec<Instance>, Error> {
        let ListInstances { zone, labels } = selection;
        let query = zone
            .iter()
            .map(|zone| format!("zone={}", escape(zone)))
            .chain(label_query(labels))
            .collect::<Vec<_>>()
            .join("&");
        let list: InstanceList = self.read(&format!("/v1/instances?{query}")).await?;
        Ok(list.items)
    }

    /// Reads the progress of a create or a delete.
    pub async fn operation(&self, id: &str) -> Result<Operation, Error> {
        self.read(&format!("/v1/operations/{id}")).await
    }

    /// Returns all creates and deletes that the cloud has received, the oldest first.
    pub async fn calls(&self) -> Result<Vec<Call>, Error> {
        self.read("/admin/calls").await
    }

    /// Returns how many calls of each kind the cloud has received, as [`crate::Cloud::call_counts`]
    /// does.
    pub async fn call_counts(&self) -> Result<BTreeMap<String, u64>, Error> {
        self.read("/admin/call-counts").await
    }

    /// Returns all instances with these labels, including deleted ones, the oldest first.
    pub async fn created_instances(&self, labels: &Labels) -> Result<Vec<CreatedInstance>, Error> {
        let query = label_query(labels).collect::<Vec<_>>().join("&");
        self.read(&format!("/admin/created?{query}")).await
    }

    pub async fn add_fault(&self, rule: &FaultRule) -> Result<(), Error> {
        self.send(Method::POST, "/admin/faults", Some(rule)).await
    }

    /// Injects a fault into the next `count` creates, in any zone.
    pub async fn add_create_faults(&self, count: u32, fault: Fault) -> Result<(), Error> {
        self.add_fault(&FaultRule {
            op: Op::Create,
            zone: None,
            count,
            fault,
        })
        .await
    }

    /// Makes the next creates fail, in any zone.
    pub async fn fail_next_creates(&self, count: u32, with: FailWith) -> Result<(), Error> {
        self.add_create_faults(count, Fault::Fail { with }).await
    }

    pub async fn clear_faults(&self) -> Result<(), Error> {
        self.send(Method::DELETE, "/admin/faults", NO_BODY).await
    }

    pub async fn set_settings(&self, settings: &Settings) -> Result<(), Error> {
        self.send(Method::PUT, "/admin/settings", Some(settings))
            .await
    }

    /// Stops an instance, as clouds do with spot instances.
    pub async fn preempt(&self, zone: &str, key: &str) -> Result<Instance, Error> {
        let path = format!("/admin/zones/{zone}/instances/{key}/preempt");
        self.send(Method::POST, &path, NO_BODY).await
    }

    /// Starts a stopped instance again.
    pub async fn start(&self, zone: &str, key: &str) -> Result<(), Error> {
        let path = format!("/admin/zones/{zone}/instances/{key}/start");
        self.send(Method::POST, &path, NO_BODY).await
    }

    /// Changes how an instance's proxy behaves. Closes all connections through it.
    pub async fn set_behaviour(
        &self,
        zone: &str,
        key: &str,
        behaviour: &Behaviour,
    ) -> Result<(), Error> {
        let path = format!("/admin/zones/{zone}/instances/{key}/behaviour");
        self.send(Method::PUT, &path, Some(behaviour)).await
    }

    async fn read<T: DeserializeOwned>(&self, path: &str) -> Result<T, Error> {
        self.send(Method::GET, path, NO_BODY).await
    }

    /// Makes one call with JSON in both directions. Any status but 200 becomes [`Error::Refused`].
    async fn send<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Option<&(impl Serialize + Sync)>,
    ) -> Result<T, Error> {
        let what = format!("{method} {path}");
        let json = body
            .map(serde_json::to_vec)
            .transpose()
            .map_err(|error| unreadable(&what, error))?;
        let request = Request::builder()
            .method(method)
            .uri(format!("{}{path}", self.base))
            .header(header::CONTENT_TYPE, "application/json")
            .body(Full::from(json.unwrap_or_default()))
            .map_err(|source| Error::Request {
                what: what.clone(),
                source,
            })?;
        let Ok(exchanged) = tokio::time::timeout(self.timeout, self.exchange(&what, request)).await
        else {
            return Err(Error::Timeout {
                base: self.base.clone(),
                after: self.timeout,
            });
        };
        parse_answer(&what, &exchanged?)
    }

    /// Sends a request, and reads its whole answer. `what` names the call in errors.
    async fn exchange(
        &self,
        what: &str,
        request: Request<Full<Bytes>>,
    ) -> Result<Response<Bytes>, Error> {
        let answer = match &self.transport {
            Transport::Http(http) => {
                let answer = http.request(request).await.map_err(|source| Error::Send {
                    base: self.base.clone(),
                    source,
                })?;
                answer.map(Body::new)
            },
            Transport::InProcess(api) => {
                let answer = server::respond(api.clone(), request.map(Body::new)).await;
                answer.map_err(|lost| unreadable(what, lost))?
            },
        };
        let (head, body) = answer.into_parts();
        let collected = Limited::new(body, MAX_ANSWER)
            .collect()
            .await
            .map_err(|source| Error::Answer {
                what: what.to_owned(),
                source,
            })?;
        Ok(Response::from_parts(head, collected.to_bytes()))
    }
}

/// Parses the value in an answer with the status 200, or else the cloud's refusal.
fn parse_answer<T: DeserializeOwned>(what: &str, answer: &Response<Bytes>) -> Result<T, Error> {
    if answer.status() == StatusCode::OK {
        return serde_json::from_slice(answer.body()).map_err(|error| unreadable(what, error));
    }
    let ErrorAnswer { error } =
        serde_json::from_slice(answer.body()).map_err(|error| unreadable(what, error))?;
    let retry_after = answer
        .headers()
        .get(header::RETRY_AFTER)
        .and_then(|value| value.to_str().ok()?.parse().ok())
        .map(Duration::from_secs);
    Err(Error::Refused {
        status: answer.status().as_u16(),
        code: error.code,
        message: error.message,
        retry_after,
    })
}

fn unreadable(what: &str, source: impl std::error::Error + Send + Sync + 'static) -> Error {
    Error::Answer {
        what: what.to_owned(),
        source: Box::new(source),
    }
}

fn label_query(labels: &Labels) -> impl Iterator<Item = String> {
    labels
        .iter()
        .map(|(name, value)| format!("label={}", escape(&format!("{name}={value}"))))
}

/// Percent-encodes all but the unreserved characters (RFC 3986, 2.3).
fn escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            escaped.push(char::from(byte));
        } else {
            escaped.push('%');
            for half in [byte >> 4, byte & 0xf] {
                let digit = char::from_digit(u32::from(half), 16).unwrap_or('0');
                escaped.push(digit.to_ascii_uppercase());
            }
        }
    }
    escaped
}
