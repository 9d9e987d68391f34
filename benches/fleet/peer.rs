//! The peer: a client that creates the same number of Proxies and writes each status once.

use anyhow::{Context as _, Result};
use crawl_api::proxy::{Proxy, ProxySpec};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kube::api::{DeleteParams, PostParams};
use kube::{Api, Client, ResourceExt as _};
use runtime_kit::Clock;
use serde_json::json;

use crate::prepare::create_namespace;

const NAMESPACE: &str = "peer";
/// The operator's default for `--max-concurrent-reconciles`.
const WRITERS: usize = 8;

#[derive(Debug, Clone, Copy)]
pub(crate) struct PeerResult {
    pub(crate) seconds: f64,
    pub(crate) writes: f64,
}

/// Deletes the objects afterwards.
pub(crate) async fn measure(
    client: &Client,
    proxies: usize,
    clock: &dyn Clock,
) -> Result<PeerResult> {
    create_namespace(client, NAMESPACE).await?;
    let api = Api::<Proxy>::namespaced(client.clone(), NAMESPACE);
    let begin = clock.elapsed();
    stream::iter(0..proxies)
        .map(|number| create(&api, number))
        .buffer_unordered(WRITERS)
        .try_collect::<()>()
        .await?;
    let seconds = clock.elapsed().saturating_sub(begin).as_secs_f64();
    // One request for all of them would time out.
    let delete = async |number| {
        api.delete(&name(number), &DeleteParams::default())
            .await
            .map(drop)
    };
    stream::iter(0..proxies)
        .map(delete)
        .buffer_unordered(WRITERS)
        .try_collect::<()>()
        .await
        .context("cannot delete the objects of the peer")?;
    let count = f64::from(u32::try_from(proxies)?);
    Ok(PeerResult {
        seconds,
        writes: count * 2.0 / seconds,
    })
}

fn name(number: usize) -> String {
    format!("p-{number:05}")
}

async fn create(api: &Api<Proxy>, number: usize) -> Result<()> {
    let params = PostParams::default();
    let proxy = Proxy::new(&name(number), ProxySpec::managed("local"));
    let created = api
        .create(&params, &proxy)
        .await
        .context("cannot create a Proxy")?;
    let condition = |kind: &str, reason: &str| {
        json!({
            "type": kind, "status": "True", "reason": reason, "message": "a message of usual length",
            "observedGeneration": 1, "lastTransitionTime": "2026-01-01T00:00:00Z",
        })
    };
    let status = json!({
        "phase": "Ready",
        "providerID": format!("mock://local-a/{number}"),
        "endpoint": { "scheme": "http", "host": "127.0.0.1", "port": 3128 },
        "exitIP": "127.0.0.1",
        "observedGeneration": 1,
        "conditions": [
            condition("Provisioned", "Created"),
            condition("Healthy", "ProbeSucceeded"),
            condition("Ready", "Ready"),
        ],
    });
    let name = created.name_any();
    let written = Proxy {
        status: Some(serde_json::from_value(status)?),
        ..created
    };
    api.replace_status(&name, &params, &written)
        .await
        .with_context(|| format!("cannot write the status of {name}"))?;
    Ok(())
}
