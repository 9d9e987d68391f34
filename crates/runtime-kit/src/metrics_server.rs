//! Serves `/metrics` to other hosts as Kubernetes components do: over TLS, and only to clients that RBAC lets read that path.
//!
//! The certificate is self-signed and new at each start. Scrapers authenticate with a ServiceAccount token.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use hyper_util::service::TowerToHyperService;
use k8s_openapi::api::authentication::v1::{TokenReview, TokenReviewSpec, UserInfo};
use k8s_openapi::api::authorization::v1::{
    NonResourceAttributes, SubjectAccessReview, SubjectAccessReviewSpec,
};
use kube::api::PostParams;
use kube::{Api, Client};
use prometheus::Registry;
use rustls_pki_types::PrivateKeyDer;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::admin::render_metrics;
use crate::error_text::chain;

const PATH: &str = "/metrics";
/// The time limit for a connection: handshake, reviews and response.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The pause after a failed accept, which fails again at once while the process has no file descriptors left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot listen on {address}: choose another address for metrics")]
    Listen {
        address: SocketAddr,
        #[source]
        source: std::io::Error,
    },
    #[error("cannot create a certificate for metrics")]
    Certificate(#[from] rcgen::Error),
    #[error("cannot set up TLS for metrics")]
    Tls(#[from] rustls::Error),
}

/// The HTTPS server of `/metrics`. Its port is open, but it only answers when [`Self::serve`] runs.
pub struct MetricsServer {
    listener: TcpListener,
    tls: TlsAcceptor,
    registry: Registry,
}

impl MetricsServer {
    pub async fn bind(address: SocketAddr, registry: Registry) -> Result<Self, Error> {
        let created = rcgen::generate_simple_self_signed(["localhost".to_owned()])?;
        let key = PrivateKeyDer::Pkcs8(created.signing_key.serialize_der().into());
        let tls = crate::tls::server_builder()
            .with_no_client_auth()
            .with_single_cert(vec![created.cert.der().clone()], key)?;
        let listener = crate::listen::bind(address).await;
        Ok(Self {
            listener: listener.map_err(|source| Error::Listen { address, source })?,
            tls: TlsAcceptor::from(Arc::new(tls)),
            registry,
        })
    }

    /// Returns the address on which the server listens.
    ///
    /// # Errors
    /// The operating system does not know the address.
    pub fn address(&self) -> std::io::Result<SocketAddr> {
        self.listener.local_addr()
    }

    /// Serves until `shutdown`. `client` must be allowed to create TokenReviews and SubjectAccessReviews.
    pub async fn serve(self, client: Client, shutdown: CancellationToken) {
        let router = Router::new()
            .route(PATH, get(respond))
            .with_state((client, self.registry));
        let connections = TaskTracker::new();
        let accept = async {
            loop {
                match self.listener.accept().await {
                    Ok((stream, peer)) => {
                        let connection = serve_connection(self.tls.clone(), stream, router.clone());
                        connections.spawn(async move {
                            if let Ok(Err(error)) = timeout(TIMEOUT, connection).await {
                                tracing::debug!(%peer, error, "a scrape failed");
                            }
                        });
                    },
                    Err(error) => {
                        tracing::warn!(%error, "cannot accept a connection");
                        tokio::time::sleep(ACCEPT_PAUSE).await;
                    },
                }
            }
        };
        shutdown.run_until_cancelled(accept).await;
    }
}

async fn serve_connection(
    tls: TlsAcceptor,
    stream: TcpStream,
    router: Router,
) -> Result<(), String> {
    let stream = tls
        .accept(stream)
        .await
        .map_err(|error| error.to_string())?;
    auto::Builder::new(TokioExecutor::new())
        .serve_connection(TokioIo::new(stream), TowerToHyperService::new(router))
        .await
        .map_err(|error| error.to_string())
}

async fn respond(
    State((client, registry)): State<(Client, Registry)>,
    headers: HeaderMap,
) -> Response {
    let authorization = headers.get(header::AUTHORIZATION);
    let token = authorization.and_then(|value| value.to_str().ok()?.strip_prefix("Bearer "));
    let Some(token) = token else {
        return refuse(StatusCode::UNAUTHORIZED, "a bearer token is required\n");
    };
    match check_access(client, token.to_owned()).await {
        Ok(Access::Allowed) => render_metrics(registry).await,
        Ok(Access::Forbidden) => refuse(
            StatusCode::FORBIDDEN,
            "the user may not get the path /metrics\n",
        ),
        Ok(Access::InvalidToken) => refuse(StatusCode::UNAUTHORIZED, "the token is invalid\n"),
        Err(error) => {
            tracing::warn!(error = %chain(&error), "cannot authorize a scrape");
            refuse(
                StatusCode::INTERNAL_SERVER_ERROR,
                "the request cannot be authorized, see the log\n",
            )
        },
    }
}

fn refuse(status: StatusCode, message: &'static str) -> Response {
    (status, message).into_response()
}

/// What the API server says about the token of a scraper.
enum Access {
    Allowed,
    Forbidden,
    InvalidToken,
}

/// Asks the API server whose token this is, and then whether that user may get `/metrics`.
async fn check_access(client: Client, token: String) -> kube::Result<Access> {
    let Some(user) = authenticate(client.clone(), token).await? else {
        return Ok(Access::InvalidToken);
    };
    if may_get_metrics(client, user).await? {
        Ok(Access::Allowed)
    } else {
        Ok(Access::Forbidden)
    }
}

/// Returns the user of a token, or `None` if the token is invalid.
async fn authenticate(client: Client, token: String) -> kube::Result<Option<UserInfo>> {
    let review = TokenReview {
        spec: TokenReviewSpec {
            token,
            audiences: None,
        },
        ..TokenReview::default()
    };
    let reviews: Api<TokenReview> = Api::all(client);
    let answer = reviews.create(&PostParams::default(), &review).await?;
    let status = answer.status.unwrap_or_default();
    if status.authenticated != Some(true) {
        return Ok(None);
    }
    Ok(status.user)
}

/// Whether the cluster's authorizer lets this user get the path `/metrics`.
async fn may_get_metrics(client: Client, user: UserInfo) -> kube::Result<bool> {
    let UserInfo {
        username,
        uid,
        groups,
        extra,
    } = user;
    let review = SubjectAccessReview {
        spec: SubjectAccessReviewSpec {
            user: username,
            uid,
            groups,
            extra,
            non_resource_attributes: Some(NonResourceAttributes {
                path: Some(PATH.to_owned()),
                verb: Some("get".to_owned()),
            }),
            resource_attributes: None,
        },
        ..SubjectAccessReview::default()
    };
    let reviews: Api<SubjectAccessReview> = Api::all(client);
    let answer = reviews.create(&PostParams::default(), &review).await?;
    Ok(answer.status.is_some_and(|status| status.allowed))
}
