//! The HTTPS client that sends AdmissionReviews to one admission webhook. It sends no credentials of this server.

use std::sync::OnceLock;
use std::time::Duration;

use bytes::Bytes;
use http::header::{ACCEPT, CONTENT_TYPE, LOCATION, RETRY_AFTER};
use http::{Response, StatusCode, Uri};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use k8s_openapi::api::admissionregistration::v1::WebhookClientConfig;
use runtime_kit::{chain, shortened};
use tokio::time::{sleep, timeout};
use tower::ServiceExt;
use url::Url;

use super::tls;
use crate::admission::report::Cause;

type Connector = HttpsConnector<HttpConnector>;
type Client = hyper_util::client::legacy::Client<Connector, Full<Bytes>>;

/// The time after which an idle connection is closed. It is shorter than that of usual servers, so that they do not close
/// a connection while a request is sent.
const IDLE_TIMEOUT: Duration = Duration::from_secs(4);
const MAX_IDLE_CONNECTIONS: usize = 32;
const DEFAULT_TIMEOUT_SECONDS: u64 = 10;
const MAX_RESPONSE_BYTES: usize = 1 << 20;
/// The largest number of times that one AdmissionReview is sent, after redirects or because the webhook asks for it.
const MAX_ATTEMPTS: usize = 10;
/// How long [`Endpoint::connect`] waits at most. It is short, because a person is waiting for the diagnosis.
const MAX_CONNECT_SECONDS: u64 = 5;

/// Why a webhook gave no verdict.
pub(super) struct CallError {
    pub(super) why: String,
    pub(super) cause: Cause,
}

impl From<String> for CallError {
    fn from(why: String) -> Self {
        let cause = Cause::Other;
        Self { why, cause }
    }
}

pub(super) struct Endpoint {
    config: WebhookClientConfig,
    timeout_seconds: u64,
    /// Created for the first call.
    client: OnceLock<Result<Client, String>>,
}

impl Endpoint {
    pub(super) fn new(config: WebhookClientConfig, timeout_seconds: Option<i32>) -> Self {
        let timeout_seconds = timeout_seconds.and_then(|seconds| u64::try_from(seconds).ok());
        Self {
            config,
            timeout_seconds: timeout_seconds.unwrap_or(DEFAULT_TIMEOUT_SECONDS),
            client: OnceLock::new(),
        }
    }

    /// Opens a connection and verifies the certificate, but sends no request.
    pub(super) async fn connect(&self) -> Result<(), String> {
        let uri = Uri::try_from(url(&self.config)).map_err(|error| error.to_string())?;
        let seconds = self.timeout_seconds.min(MAX_CONNECT_SECONDS);
        let connecting = self.new_connector()?.oneshot(uri.clone());
        match timeout(Duration::from_secs(seconds), connecting).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(error)) => Err(format!("{uri}: {}", chain(&*error))),
            Err(_) => Err(format!("{uri}: no connection within {seconds} s")),
        }
    }

    /// Posts a review within the webhook's timeout, and returns the body of a successful response.
    pub(super) async fn post(&self, body: String) -> Result<Bytes, CallError> {
        let seconds = self.timeout_seconds;
        let call = async {
            let response = self.send(body.into()).await?;
            let status = response.status();
            let body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES)
                .collect()
                .await
                .map_err(|error| format!("the response cannot be read: {error}"))?
                .to_bytes();
            if !status.is_success() {
                let text = shortened(String::from_utf8_lossy(&body).trim(), 200);
                return Err(format!("it responded with {status}: {text:?}").into());
            }
            Ok(body)
        };
        timeout(Duration::from_secs(seconds), call)
            .await
            .unwrap_or_else(|_| Err(format!("it did not respond within {seconds} s").into()))
    }

    /// Sends a review. Like kube-apiserver, it sends it again after a redirect that keeps the body, and after an error with
    /// `Retry-After`. The target of a redirect needs HTTPS and a trusted certificate, too.
    async fn send(&self, body: Bytes) -> Result<Response<Incoming>, CallError> {
        let client = self
            .client
            .get_or_init(|| self.new_client())
            .as_ref()
            .map_err(String::clone)?;
        let mut target = format!("{}?timeout={}s", url(&self.config), self.timeout_seconds);
        for _ in 0..MAX_ATTEMPTS {
            let request = http::Request::post(&target)
                .header(CONTENT_TYPE, "application/json")
                .header(ACCEPT, "application/json")
                .body(Full::from(body.clone()))
                .map_err(|error| error.to_string())?;
            let response = client.request(request).await.map_err(|error| CallError {
                why: chain(&error).to_string(),
                cause: if error.is_connect() {
                    Cause::Connection
                } else {
                    Cause::Other
                },
            })?;
            if let Some(location) = redirect(&response, &target) {
                target = location.into();
            } else if let Some(pause) = retry_after(&response) {
                sleep(pause).await;
            } else {
                return Ok(response);
            }
        }
        Err(format!("it redirected or postponed the review {MAX_ATTEMPTS} times").into())
    }

    fn new_connector(&self) -> Result<Connector, String> {
        let ca_bundle = self.config.ca_bundle.as_ref();
        let tls = tls::client_config(ca_bundle.map_or(&[], |pem| &pem.0))?;
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        let mut connector = HttpsConnector::from((tcp, tls));
        connector.enforce_https();
        Ok(connector)
    }

    fn new_client(&self) -> Result<Client, String> {
        Ok(
            hyper_util::client::legacy::Client::builder(TokioExecutor::new())
                .pool_timer(TokioTimer::new())
                .pool_idle_timeout(IDLE_TIMEOUT)
                .pool_max_idle_per_host(MAX_IDLE_CONNECTIONS)
                .build(self.new_connector()?),
        )
    }
}

/// The target of a redirect that keeps the body, or `None` for any other response. `from` is the URL that was requested.
fn redirect(response: &Response<Incoming>, from: &str) -> Option<Url> {
    let keeps_body = [
        StatusCode::TEMPORARY_REDIRECT,
        StatusCode::PERMANENT_REDIRECT,
    ];
    if !keeps_body.contains(&response.status()) {
        return None;
    }
    let location = response.headers().get(LOCATION)?.to_str().ok()?;
    Url::parse(from).ok()?.join(location).ok()
}

/// How long a busy webhook wants us to wait before the next attempt.
fn retry_after(response: &Response<Incoming>) -> Option<Duration> {
    let status = response.status();
    if status != StatusCode::TOO_MANY_REQUESTS && !status.is_server_error() {
        return None;
    }
    let seconds = response.headers().get(RETRY_AFTER)?.to_str().ok()?;
    seconds.parse().ok().map(Duration::from_secs)
}

/// The URL of a webhook. A Service is called by the name that its certificate must have, which
/// the DNS of the cluster resolves.
fn url(config: &WebhookClientConfig) -> String {
    let Some(service) = &config.service else {
        return config.url.clone().unwrap_or_default();
    };
    let name = &service.name;
    let namespace = &service.namespace;
    let path = service.path.as_deref().unwrap_or("/");
    format!(
        "https://{name}.{namespace}.svc:{}{path}",
        service.port.unwrap_or(443)
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_service_is_called_by_its_name_in_the_cluster() {
        let of = |service| url(&serde_json::from_value(json!({"service": service})).unwrap());
        assert_eq!(
            of(
                json!({"name": "kyverno-svc", "namespace": "kyverno", "path": "/validate/fail", "port": 9443})
            ),
            "https://kyverno-svc.kyverno.svc:9443/validate/fail"
        );
        assert_eq!(
            of(json!({"name": "a", "namespace": "b"})),
            "https://a.b.svc:443/"
        );
    }
}
