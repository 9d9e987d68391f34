//! The HTTPS connections to a webhook. They carry no credentials of the server, and follow no redirects.

use std::sync::OnceLock;
use std::time::Duration;

use bytes::Bytes;
use http::header::{ACCEPT, CONTENT_TYPE};
use http_body_util::{BodyExt, Full, Limited};
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use k8s_openapi::api::admissionregistration::v1::WebhookClientConfig;
use runtime_kit::{chain, shortened};
use tokio::time::timeout;

use super::tls;

type Client = hyper_util::client::legacy::Client<HttpsConnector<HttpConnector>, Full<Bytes>>;

/// Shorter than that of usual servers, so that they do not close a connection while a request is sent.
const IDLE_TIMEOUT: Duration = Duration::from_secs(4);
const MAX_IDLE_CONNECTIONS: usize = 32;
const DEFAULT_TIMEOUT_SECONDS: u64 = 10;
const MAX_RESPONSE_BYTES: usize = 1 << 20;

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

    /// Returns the body of a successful response.
    pub(super) async fn post(&self, body: String) -> Result<Bytes, String> {
        let client = self.client.get_or_init(|| self.new_client()).as_ref()?;
        let seconds = self.timeout_seconds;
        let request = http::Request::post(format!("{}?timeout={seconds}s", url(&self.config)))
            .header(CONTENT_TYPE, "application/json")
            .header(ACCEPT, "application/json")
            .body(Full::from(body))
            .map_err(|error| error.to_string())?;
        let call = async {
            let response = client.request(request).await;
            let response = response.map_err(|error| chain(&error).to_string())?;
            let status = response.status();
            let body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES);
            let body = body.collect().await;
            let body = body.map_err(|error| format!("the response cannot be read: {error}"))?;
            let body = body.to_bytes();
            if !status.is_success() {
                let text = shortened(String::from_utf8_lossy(&body).trim(), 200);
                return Err(format!("it responded with {status}: {text:?}"));
            }
            Ok(body)
        };
        let response = timeout(Duration::from_secs(seconds), call).await;
        response.unwrap_or_else(|_| Err(format!("it did not respond within {seconds} s")))
    }

    fn new_client(&self) -> Result<Client, String> {
        let ca_bundle = self.config.ca_bundle.as_ref();
        let tls = tls::client_config(ca_bundle.map_or(&[], |pem| &pem.0))?;
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        let mut connector = HttpsConnector::from((tcp, tls));
        connector.enforce_https();
        Ok(
            hyper_util::client::legacy::Client::builder(TokioExecutor::new())
                .pool_timer(TokioTimer::new())
                .pool_idle_timeout(IDLE_TIMEOUT)
                .pool_max_idle_per_host(MAX_IDLE_CONNECTIONS)
                .build(connector),
        )
    }
}

/// A Service is called by the name that its certificate must have, which the DNS of the cluster resolves.
fn url(config: &WebhookClientConfig) -> String {
    let Some(service) = &config.service else {
        return config.url.clone().unwrap_or_default();
    };
    let (name, namespace) = (&service.name, &service.namespace);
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
