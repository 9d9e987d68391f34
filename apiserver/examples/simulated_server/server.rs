//! Starts the lease API with its controllers and default settings, and passes requests to it.

use std::collections::BTreeMap;
use std::sync::Arc;

use aggregated_api::admission::StaticNamespaces;
use aggregated_api::auth::testing::{ListAuthorizer, Pattern};
use aggregated_api::http::ApiService;
use aggregated_api::registry::StoreCache;
use aggregated_api::store::Store;
use bytes::Bytes;
use clap::Parser;
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::Proxy;
use http::Request;
use http::header::{ACCEPT, CONTENT_TYPE};
use http_body_util::{BodyExt, Full};
use lease_apiserver::allocator::ban_history::BanTimes;
use lease_apiserver::allocator::quotas::LeaseLimits;
use lease_apiserver::args::Args;
use lease_apiserver::controllers::ControllerContext;
use lease_apiserver::lease_api::{LeaseApi, LeaseApiConfig};
use parking_lot::Mutex;
use prometheus::Registry;
use runtime_kit::Supervisor;
use runtime_kit::admin::Health;
use serde::{Deserialize, Serialize};
use tokio_util::task::AbortOnDropHandle;
use tower::ServiceExt;

use crate::clock::VirtualClock;
use crate::cluster::{self, Cluster};
use crate::store::MemoryStore;

/// The number that the client has given a request.
type RequestId = u64;

/// What the simulation tells the server: a new or changed pool or proxy, a request, or the end of a request.
#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Command {
    Pool(Box<ProxyPool>),
    Proxy(Box<Proxy>),
    Request {
        id: RequestId,
        method: String,
        path: String,
        body: String,
    },
    /// The client has closed the connection of this request.
    Close(RequestId),
}

/// A response has a status code, any number of chunks, and an end. In JSON, they are a number, strings and null.
#[derive(Serialize)]
#[serde(untagged)]
pub(crate) enum Part {
    Status(u16),
    Chunk(String),
    End,
}

pub(crate) struct Server {
    service: ApiService,
    context: ControllerContext,
    /// The task of each request. Removing one cancels that request.
    requests: BTreeMap<RequestId, AbortOnDropHandle<()>>,
    /// What the responses have sent since the last call of [`Server::take_parts`].
    parts: Arc<Mutex<Vec<(RequestId, Part)>>>,
    _controllers: Supervisor,
}

impl Server {
    pub(crate) async fn start(clock: VirtualClock) -> anyhow::Result<Self> {
        let defaults = Args::try_parse_from(["lease-apiserver", "--store=memory"])?;
        let store: Arc<dyn Store> = Arc::new(MemoryStore::default());
        let registry = Registry::new();
        let api = LeaseApi::new(LeaseApiConfig {
            store: Arc::clone(&store),
            cache: StoreCache::start(store).await?,
            clock: Arc::new(clock),
            lookup: Arc::new(Cluster),
            authorizer: Arc::new(ListAuthorizer::allow_all()),
            metrics: registry.clone(),
            health: Health::new(),
            max_ttl: defaults.max_lease_ttl,
            limits: LeaseLimits::default(),
            ban_times: BanTimes::default(),
            namespaces: Vec::new(),
        })?;
        let context = api.context.clone();
        let authorizer =
            ListAuthorizer::allow_all().deny(Pattern::default().verb("manage"), "only a crawler");
        let builder = ApiService::builder(
            Arc::new(Cluster),
            Arc::new(authorizer),
            Arc::new(StaticNamespaces::all()),
            Arc::new(clock),
        );
        let service = api.serve(builder).build(&registry)?;
        context.restore().await?;
        cluster::finish_listing(&context);
        let controllers = Supervisor::new();
        context.spawn(&controllers.spawner());
        Ok(Self {
            service,
            context,
            requests: BTreeMap::new(),
            parts: Arc::default(),
            _controllers: controllers,
        })
    }

    pub(crate) fn carry_out(&mut self, command: Command) -> anyhow::Result<()> {
        match command {
            Command::Pool(pool) => cluster::observe_pool(&self.context, *pool)?,
            Command::Proxy(proxy) => cluster::observe_proxy(&self.context, &proxy)?,
            Command::Request {
                id,
                method,
                path,
                body,
            } => {
                let request = Request::builder()
                    .method(method.as_str())
                    .uri(path)
                    .header(ACCEPT, "application/json")
                    .header(CONTENT_TYPE, "application/json")
                    .body(Full::from(body))?;
                self.start_request(id, request);
            },
            Command::Close(id) => drop(self.requests.remove(&id)),
        }
        Ok(())
    }

    /// Returns what all responses have sent since the last call.
    pub(crate) fn take_parts(&self) -> Vec<(RequestId, Part)> {
        std::mem::take(&mut self.parts.lock())
    }

    /// Serves a request in a task of its own, which collects the parts of its response.
    fn start_request(&mut self, id: RequestId, request: Request<Full<Bytes>>) {
        let service = self.service.clone();
        let parts = Arc::clone(&self.parts);
        let send = move |part| parts.lock().push((id, part));
        let task = tokio::spawn(async move {
            let Ok(mut response) = service.oneshot(request).await;
            send(Part::Status(response.status().as_u16()));
            while let Some(Ok(frame)) = response.body_mut().frame().await {
                if let Some(data) = frame.data_ref() {
                    send(Part::Chunk(String::from_utf8_lossy(data).into_owned()));
                }
            }
            send(Part::End);
        });
        self.requests.insert(id, AbortOnDropHandle::new(task));
    }
}
