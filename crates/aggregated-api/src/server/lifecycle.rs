//! Starts, runs and shuts down a whole API server.
//!
//! A program calls [`Server::start`], adds its resources, and calls [`Server::run`]. That serves the TLS port and runs the
//! background tasks, such as the compaction of the store, until the shutdown or until one of them fails.
//!
//! The shutdown has this order. If a background task fails, the server begins to stop without the delay of step 1.
//!
//! 1. The readiness checks fail, but the server works as before for [`ServerConfig::shutdown_delay`].
//! 2. The background tasks end, and the port closes.
//! 3. Open requests get [`ServerConfig::shutdown_grace`] to finish.
//! 4. The server waits for the writes that cancelled requests have left running.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::middleware::from_fn;
use axum::response::Response;
use hyper::body::Incoming;
use kube::Client;
use prometheus::Registry;
use runtime_kit::admin::Health;
use runtime_kit::clock::{Clock, SystemClock};
use runtime_kit::tls::{RELOAD_INTERVAL, ReloadingCertificate};
use rustls::server::ResolvesServerCert;
use thiserror::Error;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;
use tower::layer::util::Identity;
use tower::{Layer, Service, ServiceBuilder};

use super::{Limits, ServingTls, Shutdown, TlsError, serve};
use crate::admission::KubeNamespaces;
use crate::auth::{
    Authenticator, DelegatedAuthenticator, DelegatedConfig, SubjectAccessReviewAuthorizer,
};
use crate::error::ApiError;
use crate::http::{ApiService, ApiServiceBuilder, catch_panic};
use crate::registry::{Collection, InvalidResource, Object, Resource, StoreCache, Versions};
use crate::replicas::{ForwardedIdentity, Replication, ServingCertificates};
use crate::store::compactor::{Compactor, MINIMUM_HISTORY};
use crate::store::{self, Store};

/// The configuration of a [`Server`]. [`ServerConfig::new`] sets the defaults.
pub struct ServerConfig {
    /// Client for the namespaces of the cluster.
    pub client: Client,
    /// Client for TokenReviews and ConfigMap `extension-apiserver-authentication`. Default: `client`.
    pub authentication_client: Client,
    /// Client for SubjectAccessReviews. Default: `client`.
    pub authorization_client: Client,
    /// Bearer tokens must be issued for one of these audiences. Default: the audiences of the cluster's API server.
    pub audiences: Vec<String>,
    /// The store for all objects.
    pub store: Arc<dyn Store>,
    /// How long the store keeps the history, from which watches and paged lists resume. Default and minimum:
    /// [`MINIMUM_HISTORY`].
    pub store_history: Duration,
    /// The port of the API.
    pub listener: TcpListener,
    /// The serving certificate. The server reloads it when its files change.
    pub certificate: Arc<ReloadingCertificate>,
    /// How long the port stays open after the shutdown has begun. `/readyz` fails during this time, so that clients use
    /// other replicas. Default: zero.
    pub shutdown_delay: Duration,
    /// How long requests may take to finish after the port is closed. Default: 5 s.
    pub shutdown_grace: Duration,
    /// For a server with several replicas. Default: `None`.
    pub replication: Option<Replication>,
    /// Default: the system's clock.
    pub clock: Arc<dyn Clock>,
    /// The server adds its metrics to this registry, and serves it at `/metrics`.
    pub metrics: Registry,
    /// The server adds its readiness checks to this `Health`, which the admin port of the process can serve.
    pub health: Health,
}

impl ServerConfig {
    /// Builds a configuration from its required parts. All other fields have their defaults.
    pub fn new(
        client: Client,
        store: Arc<dyn Store>,
        listener: TcpListener,
        certificate: Arc<ReloadingCertificate>,
    ) -> Self {
        Self {
            authentication_client: client.clone(),
            authorization_client: client.clone(),
            client,
            audiences: Vec::new(),
            store,
            store_history: MINIMUM_HISTORY,
            listener,
            certificate,
            shutdown_delay: Duration::ZERO,
            shutdown_grace: Duration::from_secs(5),
            replication: None,
            clock: SystemClock::shared(),
            metrics: Registry::new(),
            health: Health::new(),
        }
    }
}

/// Why a server did not start, or stopped without a shutdown.
#[derive(Debug, Error)]
pub enum ServerError {
    /// The store cannot be read at start.
    #[error("the store cannot be loaded")]
    LoadStore(#[source] ApiError),
    /// The watch cache no longer gets the changes of the store, so responses would be stale.
    #[error("the watch cache no longer gets the changes of the store: {0}")]
    WatchStore(String),
    /// The store is damaged.
    #[error("the history of the store cannot be compacted")]
    CompactStore(#[source] store::Error),
    /// The port cannot use TLS.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// A metric of the server is already registered.
    #[error("the metrics of the server cannot be registered")]
    RegisterMetrics(#[from] prometheus::Error),
    /// A background task ended.
    #[error("the background task {0} ended unexpectedly")]
    TaskEnded(&'static str),
}

/// An aggregated API server. Authentication, authorization and namespaces are those of the cluster.
pub struct Server {
    config: ServerConfig,
    cache: Arc<StoreCache>,
    authentication: Arc<DelegatedConfig>,
    namespaces: Arc<KubeNamespaces>,
    service: ApiServiceBuilder,
    /// Set when the shutdown begins. Its only effect is that the readiness checks fail.
    stopping: Arc<AtomicBool>,
}

impl Server {
    /// Loads the store. [`Server::run`] opens the port.
    ///
    /// # Errors
    /// [`ServerError::LoadStore`].
    pub async fn start(config: ServerConfig) -> Result<Self, ServerError> {
        let clock = &config.clock;
        let cache = StoreCache::start(Arc::clone(&config.store))
            .await
            .map_err(ServerError::LoadStore)?;
        let authentication = DelegatedConfig::new(Arc::clone(clock));
        let namespaces = KubeNamespaces::new(config.client.clone());
        let mut authenticator: Arc<dyn Authenticator> = Arc::new(DelegatedAuthenticator::new(
            &authentication,
            config.authentication_client.clone(),
            config.audiences.clone(),
            Arc::clone(clock),
        ));
        if let Some(replication) = &config.replication {
            authenticator = Arc::new(ForwardedIdentity {
                followers: Arc::clone(&replication.followers),
                users: authenticator,
            });
        }
        let authorizer = SubjectAccessReviewAuthorizer::new(
            config.authorization_client.clone(),
            Arc::clone(clock),
        );
        let stopping = Arc::new(AtomicBool::new(false));
        let is_stopping = Arc::clone(&stopping);
        // This check is added twice: to `/readyz` of the API's port, and to the checks of the admin port. As a "role
        // check", it does not keep the API from handling requests.
        let not_stopping = move || {
            if is_stopping.load(Ordering::Acquire) {
                return Err("the process is stopping".to_owned());
            }
            Ok(())
        };
        let mut service = ApiService::builder(
            authenticator,
            Arc::new(authorizer),
            Arc::<KubeNamespaces>::clone(&namespaces),
            Arc::clone(clock),
        )
        .role_check("shutdown", Arc::new(not_stopping.clone()));
        if let Some(replication) = &config.replication {
            service = service.forward_to_leader(replication);
        }
        let server = Self {
            config,
            cache,
            authentication,
            namespaces,
            service,
            stopping,
        };
        server
            .config
            .health
            .ready_check("not stopping", not_stopping);
        server.add_ready_checks();
        Ok(server)
    }

    fn add_ready_checks(&self) {
        let health = &self.config.health;
        let authentication = Arc::clone(&self.authentication);
        health.ready_check("authentication", move || {
            let state = authentication.state();
            if state.is_synced() {
                return Ok(());
            }
            Err(format!("{state:?}"))
        });
        let namespaces = Arc::clone(&self.namespaces);
        health.ready_check("namespaces", move || {
            if namespaces.is_synced() {
                return Ok(());
            }
            Err("not read yet".to_owned())
        });
    }

    /// The watch cache of the store.
    pub fn cache(&self) -> &Arc<StoreCache> {
        &self.cache
    }

    /// The objects of a kind.
    ///
    /// # Errors
    /// The kind cannot be served.
    pub fn collection<T: Object>(&self) -> Result<Collection<T>, InvalidResource> {
        self.collection_with_versions(|_| Ok(()))
    }

    /// The objects of a kind that has several versions, and is stored as `T`. See [`Collection::with_versions`].
    ///
    /// # Errors
    /// A version cannot be served, or is of another kind.
    pub fn collection_with_versions<T: Object>(
        &self,
        add: impl FnOnce(&mut Versions<T>) -> Result<(), InvalidResource>,
    ) -> Result<Collection<T>, InvalidResource> {
        Collection::with_versions(&self.cache, Arc::clone(&self.config.clock), add)
    }

    /// Serves a kind, in all its versions.
    #[must_use]
    pub fn resource<T: Object>(self, resource: Resource<T>) -> Self {
        self.configure(|service| service.resource(resource))
    }

    /// Changes the [`ApiService`], for example its readiness checks.
    #[must_use]
    pub fn configure(
        mut self,
        change: impl FnOnce(ApiServiceBuilder) -> ApiServiceBuilder,
    ) -> Self {
        self.service = change(self.service);
        self
    }

    /// Handles requests until `shutdown` completes, then waits for open requests.
    ///
    /// # Errors
    /// A part of the server fails, for example its store.
    pub async fn run(self, shutdown: impl Future<Output = ()> + Send) -> Result<(), ServerError> {
        self.run_with_layer(Identity::new(), shutdown).await
    }

    /// Handles requests like [`Server::run`], with a tower layer around the [`ApiService`].
    ///
    /// # Errors
    /// As [`Server::run`].
    pub async fn run_with_layer<L>(
        self,
        layer: L,
        shutdown: impl Future<Output = ()> + Send,
    ) -> Result<(), ServerError>
    where
        L: Layer<ApiService>,
        L::Service: Service<Request, Response = Response, Error = Infallible, Future: Send>
            + Clone
            + Send
            + Sync
            + 'static,
    {
        let Self {
            config,
            cache,
            authentication,
            namespaces,
            service,
            stopping,
        } = self;
        let service = ServiceBuilder::new()
            .map_request(|request: http::Request<Incoming>| request.map(Body::new))
            .layer(from_fn(catch_panic))
            .layer(layer)
            .service(service.build(&config.metrics)?);
        let mut certificate: Arc<dyn ResolvesServerCert> =
            Arc::<ReloadingCertificate>::clone(&config.certificate);
        if let Some(replication) = &config.replication {
            let own = &replication.certificate;
            certificate = Arc::new(ServingCertificates::new(own, certificate));
        }
        let tls = ServingTls::new(certificate, Arc::clone(&authentication))?;
        let tasks = BackgroundTasks {
            client: config.authentication_client,
            store: config.store,
            store_history: config.store_history,
            certificate: config.certificate,
            clock: Arc::clone(&config.clock),
            cache: Arc::clone(&cache),
            authentication: Arc::clone(&authentication),
            namespaces,
            tls: Arc::clone(&tls),
        };
        // Two futures run together. `serving` handles connections until `close` is cancelled. `supervising` runs the
        // background tasks, and cancels `close` at the shutdown or when one of them fails.
        let close = CancellationToken::new();
        let serving = async {
            // Wait until the cluster's certificate authorities are known, or valid client certificates would be rejected.
            let synced = authentication.wait_until_synced();
            if close.run_until_cancelled(synced).await.is_none() {
                return;
            }
            let port_shutdown = Shutdown {
                stop: close.clone(),
                grace: config.shutdown_grace,
            };
            let limits = Limits::default();
            let aborted = serve(config.listener, tls, service, limits, port_shutdown).await;
            if aborted > 0 {
                tracing::warn!(
                    connections = aborted,
                    "connections with open requests were closed"
                );
            }
        };
        let supervising = async {
            let shutdown_and_delay = async {
                shutdown.await;
                stopping.store(true, Ordering::Release);
                config.clock.sleep(config.shutdown_delay).await;
            };
            let result = tokio::select! {
                () = shutdown_and_delay => Ok(()),
                error = tasks.run() => Err(error),
            };
            // The flag is not set yet if a task has failed.
            stopping.store(true, Ordering::Release);
            close.cancel();
            result
        };
        let ((), result) = Box::pin(async { tokio::join!(serving, supervising) }).await;
        // This comes after the port has closed, because no request may start a write from here on.
        cache.wait_for_writes().await;
        result
    }
}

/// The tasks that run in addition to the port.
struct BackgroundTasks {
    client: Client,
    store: Arc<dyn Store>,
    store_history: Duration,
    certificate: Arc<ReloadingCertificate>,
    clock: Arc<dyn Clock>,
    cache: Arc<StoreCache>,
    authentication: Arc<DelegatedConfig>,
    namespaces: Arc<KubeNamespaces>,
    tls: Arc<ServingTls>,
}

impl BackgroundTasks {
    /// Runs all tasks until one of them fails. Dropping the future ends them.
    async fn run(self) -> ServerError {
        // The tasks require a token, but they are ended by being dropped.
        let never_cancelled = CancellationToken::new();
        let compactor = Compactor::new(self.store, self.store_history, Arc::clone(&self.clock));
        let reload = self
            .certificate
            .watch(RELOAD_INTERVAL, self.clock, never_cancelled.clone());
        let ended = tokio::select! {
            cause = self.cache.wait_for_failure() => return ServerError::WatchStore(cause),
            error = compactor.run() => return ServerError::CompactStore(error),
            () = self.authentication.run(self.client, never_cancelled.clone()) => "authentication settings",
            () = self.namespaces.run(never_cancelled.clone()) => "namespaces",
            () = self.tls.run(never_cancelled.clone()) => "client authorities",
            () = reload => "certificate",
        };
        ServerError::TaskEnded(ended)
    }
}

/// Completes when the process gets SIGTERM or SIGINT.
///
/// # Errors
/// The signal handlers cannot be installed.
pub fn shutdown_signal() -> std::io::Result<impl Future<Output = ()> + Send> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => {},
            _ = interrupt.recv() => {},
        }
    })
}
