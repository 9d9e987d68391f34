//! The routes `/providers`, `/orphans` and `/proxies/NAMESPACE/NAME` of the admin server: the state of the providers'
//! accounts, the instances without a Proxy, and the instance and probes of one Proxy. Each request calls the provider.

use std::sync::{Arc, OnceLock};

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Json, Router};
use crawl_api::admin_api::{
    InstanceView, ProbeView, ProviderError, ProviderView, ProvidersView, ProxyView, QuotaError,
};
use crawl_api::proxy::Proxy;
use futures::future::join_all;
use kube::ResourceExt;
use kube::runtime::reflector::{ObjectRef, Store};
use providers::{AccountState, Instance, InstanceState, Middleware, Provider, Providers};
use runtime_kit::{Classify, Clock};

use crate::gc::Collector;
use crate::health::{Engine, HealthVerdict};
use crate::proxy::identity_tags;

/// The state behind the routes.
#[derive(Clone)]
pub struct AdminApi {
    pub providers: Providers,
    pub clock: Arc<dyn Clock>,
    /// Set once the operator is connected to the API server.
    pub cluster: Arc<OnceLock<Cluster>>,
}

/// What is known only after the operator has connected to the API server.
pub struct Cluster {
    /// The UID of the namespace `kube-system`. Instances have it as a tag.
    pub id: String,
    pub proxies: Store<Proxy>,
    pub health: Engine,
    pub collector: Arc<Collector>,
}

impl AdminApi {
    pub fn routes(self) -> Router {
        Router::new()
            .route("/providers", get(get_providers))
            .route("/orphans", get(get_orphans))
            .route("/proxies/{namespace}/{name}", get(get_proxy))
            .with_state(self)
    }
}

async fn get_providers(State(api): State<AdminApi>) -> Json<ProvidersView> {
    let views = api
        .providers
        .iter()
        .map(|(name, provider)| provider_view(name, provider.as_ref(), &*api.clock));
    Json(ProvidersView {
        providers: join_all(views).await,
    })
}

async fn provider_view(name: &str, provider: &Middleware, clock: &dyn Clock) -> ProviderView {
    let checked = provider.check().await;
    let AccountState {
        account,
        calls_left,
        paused_for,
        quota_errors,
        last_quota_error,
    } = provider.account();
    ProviderView {
        name: name.to_owned(),
        account,
        checked_at: clock.now(),
        error: checked.err().map(|error| error_view(&error)),
        shared_credentials: provider.shared_credentials().map(str::to_owned),
        calls_left,
        retry_after_seconds: paused_for
            .as_millis()
            .div_ceil(1_000)
            .try_into()
            .unwrap_or(u64::MAX),
        quota_errors,
        last_quota_error: last_quota_error.map(|(at, message)| QuotaError { at, message }),
    }
}

async fn get_orphans(State(api): State<AdminApi>) -> Response {
    match api.cluster.get() {
        Some(cluster) => Json(Box::pin(cluster.collector.report()).await).into_response(),
        None => not_connected(),
    }
}

fn not_connected() -> Response {
    let message = "the operator is not connected to the API server, or manages no proxies\n";
    (StatusCode::SERVICE_UNAVAILABLE, message).into_response()
}

async fn get_proxy(
    State(api): State<AdminApi>,
    Path((namespace, name)): Path<(String, String)>,
) -> Response {
    let Some(cluster) = api.cluster.get() else {
        return not_connected();
    };
    let reference = ObjectRef::new(&name).within(&namespace);
    let Some(proxy) = cluster.proxies.get(&reference) else {
        let message = format!("there is no Proxy {name} in namespace {namespace}\n");
        return (StatusCode::NOT_FOUND, message).into_response();
    };
    let (instance, error) = match find_instance(&api.providers, &cluster.id, &proxy).await {
        Ok(instance) => (instance.map(InstanceView::from), None),
        Err(error) => (None, Some(error_view(&error))),
    };
    let uid = proxy.uid().unwrap_or_default();
    let view = ProxyView {
        probe: cluster.health.verdict(&uid).map(probe_view),
        at: api.clock.now(),
        uid,
        instance,
        error,
    };
    Json(view).into_response()
}

/// Reads the instance of a Proxy by the id in the status, or by its tags if the status has no id.
async fn find_instance(
    providers: &Providers,
    cluster_id: &str,
    proxy: &Proxy,
) -> Result<Option<Instance>, providers::Error> {
    let name = proxy.spec.provider.as_deref();
    let Some(provider) = name.and_then(|name| providers.get(name)) else {
        return Ok(None);
    };
    let status = proxy.status.as_ref();
    if let Some(id) = status.and_then(|status| status.provider_id.as_deref()) {
        let found = provider.get(id).await?;
        return Ok(found.filter(|found| !matches!(found.state, InstanceState::Gone(_))));
    }
    let found = provider.list(&identity_tags(cluster_id, proxy)).await?;
    Ok(found.into_iter().next())
}

fn error_view(error: &providers::Error) -> ProviderError {
    ProviderError {
        reason: error.reason().to_owned(),
        message: runtime_kit::chain(error).to_string(),
    }
}

fn probe_view(verdict: HealthVerdict) -> ProbeView {
    let HealthVerdict {
        healthy,
        reason,
        message,
        exit_ip,
        location: _,
        latency,
        probe_bytes: _,
        since,
        flapping: _,
        is_open: _,
        outdated_logins: _,
        correlated_failure: _,
        last_probe,
    } = verdict;
    ProbeView {
        healthy,
        reason,
        message,
        since,
        last_probe,
        latency_milliseconds: latency.and_then(|latency| latency.as_millis().try_into().ok()),
        exit_ip,
    }
}
