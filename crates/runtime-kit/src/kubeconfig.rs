//! Connects a long-running process to the API server.
//!
//! Binaries flatten [`KubeArgs`] into their flags and call [`connect`] once at the start. If the
//! API server is down or the kubeconfig has expired, it waits instead of ending the process. The
//! client never retries a request, because a repeated create may make a second object. The caller
//! decides whether to try again.

use std::path::PathBuf;
use std::time::Duration;

use kube::config::{InClusterError, KubeConfigOptions, Kubeconfig, KubeconfigError};
use kube::{Client, Config};
use tokio_util::sync::CancellationToken;

use crate::admin::ReadyFlag;
use crate::api_requests::ApiRequests;
use crate::backoff::BackoffPolicy;
use crate::clock::Clock;
use crate::error_class::{Classify, ErrorClass};
use crate::error_text::chain;
use crate::kubeconfig_files;

const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY: BackoffPolicy = BackoffPolicy {
    base: Duration::from_secs(1),
    max: Duration::from_secs(15),
};

/// Flags that choose the API server and the user.
#[derive(Debug, Clone, Default, clap::Args)]
pub struct KubeArgs {
    /// The kubeconfig file. Without it: what KUBECONFIG names, ~/.kube/config, or the pod's own
    /// ServiceAccount, whichever is found first.
    #[arg(long, value_name = "FILE")]
    pub kubeconfig: Option<PathBuf>,

    /// The context of the kubeconfig to use instead of the current one.
    #[arg(long, value_name = "NAME")]
    pub context: Option<String>,
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("the kubeconfig cannot be used: check --kubeconfig, --context and KUBECONFIG")]
    Kubeconfig(#[source] KubeconfigError),
    #[error("no kubeconfig was found and this is not a pod: set --kubeconfig or KUBECONFIG")]
    NoConfig(#[source] InClusterError),
    #[error("the kubeconfig's certificates or credentials cannot be used")]
    BuildClient(#[source] kube::Error),
    #[error(
        "{server} rejects the credentials: renew the kubeconfig, or choose the one of this cluster"
    )]
    Rejected {
        server: String,
        #[source]
        source: kube::Error,
    },
    #[error("the API server {server} is not available")]
    Unavailable {
        server: String,
        #[source]
        source: kube::Error,
    },
    #[error("the API server {server} did not answer within {} s", ATTEMPT_TIMEOUT.as_secs())]
    TimedOut { server: String },
}

impl KubeArgs {
    /// Reads the configuration that the flags select. Switches kube's retries off.
    pub async fn config(&self) -> Result<Config, Error> {
        let options = KubeConfigOptions {
            context: self.context.clone(),
            ..Default::default()
        };
        let mut config = match (&self.kubeconfig, &self.context) {
            (Some(path), _) => {
                let file = Kubeconfig::read_from(path).map_err(Error::Kubeconfig)?;
                Config::from_custom_kubeconfig(file, &options)
                    .await
                    .map_err(Error::Kubeconfig)?
            },
            (None, Some(_)) => {
                let file = kubeconfig_files::read().map_err(Error::Kubeconfig)?;
                Config::from_custom_kubeconfig(file.unwrap_or_default(), &options)
                    .await
                    .map_err(Error::Kubeconfig)?
            },
            (None, None) => kubeconfig_files::infer()
                .await
                .map_err(|error| match error {
                    kubeconfig_files::Error::Kubeconfig(source) => Error::Kubeconfig(source),
                    kubeconfig_files::Error::NoCluster(source) => Error::NoConfig(source),
                })?,
        };
        config.default_retry = false;
        Ok(config)
    }
}

/// A client whose credentials the API server has accepted.
#[derive(Clone)]
pub struct Connection {
    /// A client that never retries a request.
    pub client: Client,
    /// The configuration of the client, which includes the default namespace.
    pub config: Config,
}

impl std::fmt::Debug for Connection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let server = self.config.cluster_url.to_string();
        f.debug_struct("Connection")
            .field("server", &server)
            .finish_non_exhaustive()
    }
}

/// Waits until the API server accepts the credentials. Returns `None` after `shutdown`. Each
/// attempt reads the kubeconfig again. While it waits, `ready` shows why the last attempt failed, and each new reason is
/// logged once. `requests` counts the client's requests.
pub async fn connect(
    args: &KubeArgs,
    requests: &ApiRequests,
    clock: &dyn Clock,
    ready: &ReadyFlag,
    shutdown: &CancellationToken,
) -> Option<Connection> {
    let mut logged_error: Option<String> = None;
    let mut failures = 0;
    loop {
        let attempted = shutdown
            .run_until_cancelled(Box::pin(attempt(args, requests, clock)))
            .await?;
        let error = match attempted {
            Ok(connection) => {
                tracing::info!(server = %connection.config.cluster_url, "connected");
                ready.set_ready();
                return Some(connection);
            },
            Err(error) => chain(&error).to_string(),
        };
        ready.set_unready(&error);
        if logged_error.as_ref() != Some(&error) {
            tracing::warn!(error, "waiting for the API server");
            logged_error = Some(error);
        }
        failures += 1;
        shutdown
            .run_until_cancelled(clock.sleep(RETRY.delay(failures)))
            .await?;
    }
}

/// Builds a client, and tests it by asking the API server for its version.
async fn attempt(
    args: &KubeArgs,
    requests: &ApiRequests,
    clock: &dyn Clock,
) -> Result<Connection, Error> {
    let config = args.config().await?;
    let server = config.cluster_url.to_string();
    let client = requests
        .client(config.clone())
        .map_err(Error::BuildClient)?;
    let response = tokio::select! {
        response = client.apiserver_version() => response,
        () = clock.sleep(ATTEMPT_TIMEOUT) => return Err(Error::TimedOut { server }),
    };
    match response {
        Ok(_) => Ok(Connection { client, config }),
        Err(source) => match source.class() {
            ErrorClass::Unauthenticated => Err(Error::Rejected { server, source }),
            // The API server accepts the credentials, but does not allow this user to read the
            // version.
            ErrorClass::Forbidden => Ok(Connection { client, config }),
            ErrorClass::NotFound
            | ErrorClass::AlreadyExists
            | ErrorClass::Quota
            | ErrorClass::RateLimited
            | ErrorClass::Invalid
            | ErrorClass::Conflict
            | ErrorClass::Transient => Err(Error::Unavailable { server, source }),
        },
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU16, Ordering};

    use axum::Json;
    use axum::http::StatusCode;
    use serde_json::json;

    use super::*;
    use crate::admin::Health;
    use crate::clock::SteppedClock;

    fn kubeconfig(folder: &tempfile::TempDir, server: &str) -> PathBuf {
        let path = folder.path().join("kubeconfig");
        let text = json!({
            "apiVersion": "v1", "kind": "Config", "current-context": "test",
            "clusters": [{"name": "test", "cluster": {"server": server}}],
            "users": [{"name": "test", "user": {"token": "t"}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        });
        std::fs::write(&path, text.to_string()).expect("written");
        path
    }

    /// A counter that nobody reads.
    fn uncounted() -> ApiRequests {
        ApiRequests::register(&prometheus::Registry::new()).expect("registered")
    }

    /// Starts a fake API server. Returns its URL, and the status code of its answers, which the test can change.
    async fn api_server() -> (String, Arc<AtomicU16>) {
        let status = Arc::new(AtomicU16::new(200));
        let response = Arc::clone(&status);
        let router = axum::Router::new().fallback(move || {
            let code = StatusCode::from_u16(response.load(Ordering::SeqCst)).expect("a status");
            async move {
                let body = if code.is_success() {
                    json!({"major": "1", "minor": "36", "gitVersion": "v1.36.3", "gitCommit": "",
                        "gitTreeState": "", "buildDate": "", "goVersion": "", "compiler": "",
                        "platform": ""})
                } else {
                    json!({"kind": "Status", "apiVersion": "v1", "status": "Failure",
                        "code": code.as_u16(), "reason": "Test", "message": "requested by the test"})
                };
                (code, Json(body))
            }
        });
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0")
            .await
            .expect("a port");
        let address = listener.local_addr().expect("an address");
        drop(tokio::spawn(
            async move { axum::serve(listener, router).await },
        ));
        (format!("http://{address}"), status)
    }

    #[tokio::test]
    async fn connect_waits_while_credentials_are_rejected_and_readiness_has_the_reason() {
        let folder = tempfile::tempdir().expect("a folder");
        let (server, status) = api_server().await;
        status.store(401, Ordering::SeqCst);
        let path = kubeconfig(&folder, &server);
        let args = KubeArgs {
            kubeconfig: Some(path),
            context: None,
        };
        let clock = SteppedClock::default();
        let health = Health::new();
        let ready = health.ready_flag("api-server", "not connected yet");
        let stop = CancellationToken::new();
        let connecting = tokio::spawn({
            let args = args.clone();
            let clock = clock.clone();
            let stop = stop.clone();
            async move {
                connect(&args, &uncounted(), &clock, &ready, &stop)
                    .await
                    .is_some()
            }
        });
        let is_unready_because = |wanted: &str| match health.ready() {
            Ok(()) => false,
            Err(failed) => failed.iter().any(|(_, reason)| reason.contains(wanted)),
        };
        let rejected = async {
            while !is_unready_because("rejects the credentials") {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(Duration::from_secs(30), rejected)
            .await
            .expect("rejected");
        status.store(200, Ordering::SeqCst);
        let connected = async {
            while health.ready().is_err() {
                clock.advance(Duration::from_secs(1));
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(30), connected)
            .await
            .expect("connected");
        assert!(connecting.await.expect("ended"));
    }

    #[tokio::test]
    async fn connect_ends_at_shutdown() {
        let args = KubeArgs {
            kubeconfig: Some("/nonexistent/kubeconfig".into()),
            context: None,
        };
        let ready = Health::new().ready_flag("api-server", "not connected yet");
        let stop = CancellationToken::new();
        let clock = SteppedClock::default();
        let requests = uncounted();
        let waiting = connect(&args, &requests, &clock, &ready, &stop);
        tokio::pin!(waiting);
        assert!(futures::poll!(&mut waiting).is_pending());
        stop.cancel();
        assert!(waiting.await.is_none());
    }

    #[tokio::test]
    async fn a_missing_kubeconfig_and_an_unknown_context_are_named() {
        let folder = tempfile::tempdir().expect("a folder");
        let missing = KubeArgs {
            kubeconfig: Some(folder.path().join("none")),
            context: None,
        };
        let error = missing.config().await.expect_err("no such file");
        assert!(
            chain(&error).to_string().contains("none"),
            "{}",
            chain(&error)
        );
        let path = kubeconfig(&folder, "http://127.0.0.1:1");
        let context = Some("elsewhere".to_owned());
        let unknown = KubeArgs {
            kubeconfig: Some(path),
            context,
        };
        let error = unknown.config().await.expect_err("no such context");
        assert!(
            chain(&error).to_string().contains("elsewhere"),
            "{}",
            chain(&error)
        );
    }

    #[tokio::test]
    async fn the_client_does_not_retry() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = kubeconfig(&folder, "http://127.0.0.1:1");
        let args = KubeArgs {
            kubeconfig: Some(path),
            context: None,
        };
        assert!(!args.config().await.expect("usable").default_retry);
    }
}
