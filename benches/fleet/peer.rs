//! The *peer* that the operator's start of a pool is compared with: a client that only creates the
//! same number of Proxies, and writes each status once.
//!
//! It sends and reads plain text, because this code is not optimized and must not be the bottleneck.

use anyhow::{Context as _, Result};
use crawl_api::proxy::{Proxy, ProxySpec};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use http::Request;
use kube::{Client, Resource as _};
use runtime_kit::Clock;
use serde_json::json;

use crate::phases::number;
use crate::prepare::NAMESPACE;

/// The number of concurrent writes. It is the operator's default for `--max-concurrent-reconciles`.
const WRITERS: usize = 8;

#[derive(Debug, Clone, Copy)]
pub(crate) struct PeerResult {
    pub(crate) seconds: f64,
    /// The writes per second.
    pub(crate) writes: f64,
}

/// Creates this many Proxies and writes their statuses, which makes two writes for each.
pub(crate) async fn measure(
    client: &Client,
    proxies: usize,
    clock: &dyn Clock,
) -> Result<PeerResult> {
    let path = Proxy::url_path(&(), Some(NAMESPACE));
    let mut proxy = Proxy::new("$NAME", ProxySpec::managed("local"));
    let without_status = serde_json::to_string(&proxy)?;
    proxy.metadata.resource_version = Some("$VERSION".to_owned());
    proxy.status = Some(serde_json::from_value(status())?);
    let with_status = serde_json::to_string(&proxy)?;
    let send = async |request: http::request::Builder, body: String| {
        let request = request.header("content-type", "application/json");
        anyhow::Ok(
            client
                .request_text(request.body(body.into_bytes())?)
                .await?,
        )
    };
    let create = async |number| {
        let name = format!("p-{number:05}");
        let created = send(Request::post(&path), without_status.replace("$NAME", &name)).await?;
        let version = resource_version(&created).context("a new Proxy has no version")?;
        let body = with_status
            .replace("$NAME", &name)
            .replace("$VERSION", version);
        send(Request::put(format!("{path}/{name}/status")), body)
            .await
            .map(drop)
    };
    let begin = clock.elapsed();
    stream::iter(0..proxies)
        .map(create)
        .buffer_unordered(WRITERS)
        .try_collect::<()>()
        .await
        .context("the peer cannot write a Proxy")?;
    let seconds = clock.elapsed().saturating_sub(begin).as_secs_f64();
    Ok(PeerResult {
        seconds,
        writes: number(proxies) * 2.0 / seconds,
    })
}

fn resource_version(object: &str) -> Option<&str> {
    let (_, rest) = object.rsplit_once(r#""resourceVersion":""#)?;
    let (version, _) = rest.split_once('"')?;
    Some(version)
}

/// Returns a status of the usual size for a proxy that is Ready.
fn status() -> serde_json::Value {
    let condition = |kind: &str, reason: &str| {
        json!({
            "type": kind, "status": "True", "reason": reason, "message": "a message of usual length",
            "observedGeneration": 1, "lastTransitionTime": "2026-01-01T00:00:00Z",
        })
    };
    json!({
        "phase": "Ready",
        "providerID": "mock://local-a/$NAME",
        "endpoint": { "scheme": "http", "host": "127.0.0.1", "port": 3128 },
        "exitIP": "127.0.0.1",
        "observedGeneration": 1,
        "conditions": [
            condition("Provisioned", "Created"),
            condition("Healthy", "ProbeSucceeded"),
            condition("Ready", "Ready"),
        ],
    })
}
