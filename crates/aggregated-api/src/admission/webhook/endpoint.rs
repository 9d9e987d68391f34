//! The HTTPS connections to a webhook. They carry no credentials of the server, and follow no redirects.

use std::sync::OnceLock;
use std::time::Duration;

use bytes::Bytes;
use http::Uri;
use http::header::{ACCEPT, CONTENT_TYPE};
use http_body_util::{BodyExt, Limited};
use k8s_openapi::api::admissionregistration::v1::WebhookClientConfig;
use kube::client::Body;
use kube::{Client, Config};
use runtime_kit::{chain, shortened};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use tokio::time::timeout;

const DEFAULT_TIMEOUT_SECONDS: u64 = 10;
const MAX_RESPONSE_BYTES: usize = 1 << 20;

pub(super) struct Endpoint {
    config: WebhookClientConfig,
    timeout_seconds: u64,
    /// Created for the first call, with the path and query of its requests.
    client: OnceLock<Result<(Client, String), String>>,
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
        let (client, path) = self.client.get_or_init(|| self.connect()).as_ref()?;
        let request = http::Request::post(path)
            .header(CONTENT_TYPE, "application/json")
            .header(ACCEPT, "application/json")
            .body(Body::from(body.into_bytes()))
            .map_err(|error| error.to_string())?;
        let call = async {
            let response = client.send(request).await;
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
        let seconds = self.timeout_seconds;
        let response = timeout(Duration::from_secs(seconds), call).await;
        response.unwrap_or_else(|_| Err(format!("it did not respond within {seconds} s")))
    }

    fn connect(&self) -> Result<(Client, String), String> {
        let invalid = |error: http::uri::InvalidUri| format!("its URL is invalid: {error}");
        let url: Uri = url(&self.config).parse().map_err(invalid)?;
        let authority = url.authority().ok_or("its URL has no host")?;
        let mut config = Config::new(format!("https://{authority}").parse().map_err(invalid)?);
        config.default_retry = false;
        if let Some(bundle) = self
            .config
            .ca_bundle
            .as_ref()
            .filter(|pem| !pem.0.is_empty())
        {
            let certificates = CertificateDer::pem_slice_iter(&bundle.0).flatten();
            let certificates: Vec<_> = certificates.map(|der| der.to_vec()).collect();
            if certificates.is_empty() {
                return Err("its caBundle has no certificate".to_owned());
            }
            config.root_cert = Some(certificates);
        }
        let client = Client::try_from(config).map_err(|error| chain(&error).to_string())?;
        Ok((
            client,
            format!("{}?timeout={}s", url.path(), self.timeout_seconds),
        ))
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
