//! Serves Kubernetes' external metrics API inside a benchmark, so that a HorizontalPodAutoscaler can read the
//! benchmark's values.

use std::convert::Infallible;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use devcluster::{Cluster, Registered};
use http::{HeaderValue, Request, Response, StatusCode};
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use jiff::Timestamp;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use serde_json::json;
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

const GROUP: &str = "external.metrics.k8s.io";
const VERSION: &str = "v1beta1";

/// Serves the API until the runtime stops. `read` returns the value of the metric with a name, if it has one.
pub(crate) async fn serve<F>(
    cluster: &Cluster,
    read: impl Fn(String) -> F + Clone + Send + Sync + 'static,
) -> Result<()>
where
    F: Future<Output = Option<u32>> + Send,
{
    let port = cluster.free_port()?;
    let Registered { files, .. } = cluster.register_apiservice(GROUP, VERSION, port).await?;
    let certificates = CertificateDer::pem_file_iter(&files.cert)?.collect::<Result<_, _>>()?;
    let config = runtime_kit::tls::server_builder()
        .with_no_client_auth()
        .with_single_cert(certificates, PrivateKeyDer::from_pem_file(&files.key)?)?;
    let tls = TlsAcceptor::from(Arc::new(config));
    let listener = TcpListener::bind(("127.0.0.1", port)).await?;
    let serving = async move {
        while let Ok((stream, _)) = listener.accept().await {
            let tls = tls.clone();
            let read = read.clone();
            tokio::spawn(async move {
                let Ok(stream) = tls.accept(stream).await else {
                    return;
                };
                let service = service_fn(move |request: Request<hyper::body::Incoming>| {
                    let read = read.clone();
                    async move { Ok::<_, Infallible>(respond(request.uri().path(), read).await) }
                });
                let connection = hyper::server::conn::http1::Builder::new()
                    .serve_connection(TokioIo::new(stream), service);
                // A client may close its connection at any time.
                drop(connection.await);
            });
        }
    };
    drop(tokio::spawn(serving));
    let available = cluster.wait_apiservice_available(GROUP, VERSION).await;
    available.context("the external metrics API is not available")
}

/// Answers a request for a metric's value or for the API's discovery document.
async fn respond<F>(path: &str, read: impl Fn(String) -> F) -> Response<String>
where
    F: Future<Output = Option<u32>>,
{
    let body = if path.contains("/namespaces/") {
        let name = path.rsplit('/').next().unwrap_or_default();
        let items = read(name.to_owned()).await.map(|value| {
            json!({
                "metricName": name,
                "metricLabels": {},
                "timestamp": Timestamp::UNIX_EPOCH,
                "value": value.to_string(),
            })
        });
        json!({
            "kind": "ExternalMetricValueList",
            "apiVersion": format!("{GROUP}/{VERSION}"),
            "metadata": {},
            "items": Vec::from_iter(items),
        })
    } else if path == format!("/apis/{GROUP}/{VERSION}") {
        json!({
            "kind": "APIResourceList",
            "apiVersion": "v1",
            "groupVersion": format!("{GROUP}/{VERSION}"),
            "resources": [{
                "name": "load",
                "singularName": "",
                "namespaced": true,
                "kind": "ExternalMetricValueList",
                "verbs": ["get"],
            }],
        })
    } else {
        let mut response = Response::default();
        *response.status_mut() = StatusCode::NOT_FOUND;
        return response;
    };
    let mut response = Response::new(body.to_string());
    let json = HeaderValue::from_static("application/json");
    response.headers_mut().insert("content-type", json);
    response
}
