//! The HTTP client with which the autoscaler queries a Prometheus server. A query returns exactly one value, or it fails.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use http::header::{AUTHORIZATION, CONTENT_TYPE};
use http::{HeaderValue, StatusCode};
use runtime_kit::reloading_file::ReloadingFile;
use runtime_kit::text_file;
use scaling::MetricFailure;
use tokio::sync::Semaphore;
use tokio::time::timeout;
use url::Url;

use super::response::{self, QueryError, Value};
use super::sources_file::{BasicAuth, SourceConfig};

/// The size of the largest response that is read. One value needs a few hundred bytes.
const MAX_RESPONSE_BYTES: usize = 64 * 1024;

/// The name of a parameter of Thanos. Unless it is `false`, Thanos answers without the stores that fail, and without a warning if
/// none is left. Most other servers ignore it.
const PARTIAL_RESPONSE: &str = "partial_response";

/// A client of one Prometheus server.
pub(super) struct Prometheus {
    http: reqwest::Client,
    query_url: Url,
    params: Vec<(String, String)>,
    /// Whether queries have [`PARTIAL_RESPONSE`]`=false`.
    forbids_partial_responses: AtomicBool,
    /// The value of the header `Authorization`, which is built again when its token or password file changes.
    authorization: Option<Arc<ReloadingFile<HeaderValue, CredentialsError>>>,
    /// Limits the queries that run at once to `maxConcurrentQueries`.
    slots: Semaphore,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum BuildError {
    #[error("the HTTP client for the metric source {source_name} cannot be built")]
    Client {
        source_name: String,
        source: reqwest::Error,
    },
    #[error("cannot read caFile of the metric source {source_name}")]
    Authority {
        source_name: String,
        source: std::io::Error,
    },
    #[error("the credentials of the metric source {source_name} cannot be used")]
    Credentials {
        source_name: String,
        source: CredentialsError,
    },
}

#[derive(Debug, thiserror::Error)]
pub(super) enum CredentialsError {
    #[error("cannot read {path}")]
    Read {
        path: String,
        source: std::io::Error,
    },
    #[error("{path} must have one line of printable ASCII characters")]
    Malformed { path: String },
    #[error("{path}: {problem}")]
    Encoding {
        path: String,
        problem: text_file::Error,
    },
}

impl Prometheus {
    pub(super) fn new(config: &SourceConfig) -> Result<Self, BuildError> {
        let client_error = |source| BuildError::Client {
            source_name: config.name.clone(),
            source,
        };
        // No redirects, because only this server may receive the credentials.
        let mut http = reqwest::Client::builder()
            .user_agent(concat!("proxy-operator/", env!("CARGO_PKG_VERSION")))
            .default_headers(config.headers.0.clone())
            .redirect(reqwest::redirect::Policy::none())
            .retry(reqwest::retry::never());
        if let Some(path) = &config.ca_file {
            let pem = std::fs::read(path).map_err(|source| BuildError::Authority {
                source_name: config.name.clone(),
                source,
            })?;
            let authorities = reqwest::Certificate::from_pem_bundle(&pem).map_err(client_error)?;
            http = http.tls_certs_merge(authorities);
        }
        let authorization = open_credentials(config).map_err(|source| BuildError::Credentials {
            source_name: config.name.clone(),
            source,
        })?;
        let mut query_url = config.url.clone();
        query_url.set_path(&format!(
            "{}/api/v1/query",
            config.url.path().trim_end_matches('/')
        ));
        let params: Vec<_> = config.params().collect();
        let in_url = config
            .url
            .query_pairs()
            .any(|(name, _)| name == PARTIAL_RESPONSE);
        let is_set_by_user = in_url || config.params.contains_key(PARTIAL_RESPONSE);
        Ok(Self {
            http: http.build().map_err(client_error)?,
            query_url,
            params,
            forbids_partial_responses: AtomicBool::new(!is_set_by_user),
            authorization,
            slots: Semaphore::new(config.max_concurrent_queries),
        })
    }

    /// Evaluates a query now. The time limit includes the wait for a free slot, so that a server that hangs delays
    /// nobody for longer.
    pub(super) async fn query(&self, query: &str, limit: Duration) -> Result<Value, QueryError> {
        let answer = timeout(limit, async {
            let _slot = self.slots.acquire().await;
            let forbids_partial = self.forbids_partial_responses.load(Ordering::Relaxed);
            let (mut status, mut body) = self.send(query, limit, forbids_partial).await?;
            // Google's managed Prometheus refuses parameters that it does not know.
            let is_refused = status == StatusCode::BAD_REQUEST
                && String::from_utf8_lossy(&body).contains(PARTIAL_RESPONSE);
            if forbids_partial && is_refused {
                let forbids_partial = false;
                (status, body) = self.send(query, limit, forbids_partial).await?;
                if status == StatusCode::OK {
                    self.forbids_partial_responses
                        .store(false, Ordering::Relaxed);
                }
            }
            response::read(status, &body)
        });
        answer.await.unwrap_or_else(|_| {
            let message = format!("no answer within {} s", limit.as_secs());
            Err(QueryError::new(MetricFailure::TimedOut, message))
        })
    }

    /// Sends one request, and returns the status and the body of its response.
    async fn send(
        &self,
        query: &str,
        limit: Duration,
        forbids_partial: bool,
    ) -> Result<(StatusCode, Vec<u8>), QueryError> {
        let seconds = format!("{}s", limit.as_secs());
        let form = url::form_urlencoded::Serializer::new(String::new())
            .append_pair("query", query)
            .append_pair("timeout", &seconds)
            .extend_pairs(&self.params)
            .extend_pairs(forbids_partial.then_some((PARTIAL_RESPONSE, "false")))
            .finish();
        let mut request = self
            .http
            .post(self.query_url.clone())
            .header(CONTENT_TYPE, "application/x-www-form-urlencoded")
            .body(form);
        if let Some(file) = &self.authorization {
            // If the file is missing for a moment, the previous credentials are used. The reload logs the error.
            let _reloaded = file.reload().await;
            request = request.header(AUTHORIZATION, HeaderValue::clone(&file.current()));
        }
        let unreachable = |error: reqwest::Error| {
            // The message appears in the AutoScaler's status, whose readers should not see the server's URL.
            let error = error.without_url();
            QueryError::unavailable(runtime_kit::chain(&error).to_string())
        };
        let mut response = request.send().await.map_err(unreachable)?;
        let status = response.status();
        let mut body = Vec::new();
        while let Some(chunk) = response.chunk().await.map_err(unreachable)? {
            if body.len() + chunk.len() > MAX_RESPONSE_BYTES {
                // Of a long error page, the beginning is enough.
                if status != StatusCode::OK {
                    break;
                }
                return Err(QueryError::new(
                    MetricFailure::SeveralValues,
                    "the answer is larger than 64 KiB: aggregate it to one value, for example with sum()",
                ));
            }
            body.extend_from_slice(&chunk);
        }
        Ok((status, body))
    }
}

type Credentials = Arc<ReloadingFile<HeaderValue, CredentialsError>>;

/// Reads the source's token or password file into an `Authorization` header. None if the source has neither.
fn open_credentials(config: &SourceConfig) -> Result<Option<Credentials>, CredentialsError> {
    let (path, username) = match (&config.bearer_token_file, &config.basic_auth) {
        (Some(path), _) => (path.clone(), None),
        (
            None,
            Some(BasicAuth {
                username,
                password_file,
            }),
        ) => (password_file.clone(), Some(username.clone())),
        (None, None) => return Ok(None),
    };
    let load = {
        let path = path.clone();
        move || {
            let shown = path.display().to_string();
            let file = std::fs::read(&path).map_err(|source| CredentialsError::Read {
                path: shown.clone(),
                source,
            })?;
            let secret =
                text_file::decode_value(&file).map_err(|problem| CredentialsError::Encoding {
                    path: shown.clone(),
                    problem,
                })?;
            build_authorization(username.as_deref(), secret.trim())
                .ok_or(CredentialsError::Malformed { path: shown })
        }
    };
    ReloadingFile::open(vec![path], load).map(Some)
}

/// Builds the header with a password, or with a token if there is no user name.
fn build_authorization(username: Option<&str>, secret: &str) -> Option<HeaderValue> {
    use base64::Engine as _;
    if secret.is_empty() || secret.contains(char::is_control) {
        return None;
    }
    let text = match username {
        Some(username) => {
            let pair = format!("{username}:{secret}");
            format!("Basic {}", base64::prelude::BASE64_STANDARD.encode(pair))
        },
        None => format!("Bearer {secret}"),
    };
    let mut header = HeaderValue::try_from(text).ok()?;
    // Keeps the secret out of debug output.
    header.set_sensitive(true);
    Some(header)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_become_a_header() {
        let header = |username, secret| {
            let header = build_authorization(username, secret)?;
            Some(header.to_str().unwrap().to_owned())
        };
        assert_eq!(header(None, "abc").unwrap(), "Bearer abc");
        assert_eq!(header(Some("u"), "p").unwrap(), "Basic dTpw");
        assert_eq!(header(None, ""), None);
        assert_eq!(header(None, "a\nb"), None);
    }
}
