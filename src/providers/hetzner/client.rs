//! The HTTP client of Hetzner Cloud's API.
//!
//! We need only six calls. The generated client crate fails on any state that it does not know, and brings a second
//! version of reqwest.

use std::sync::Arc;
use std::time::Duration;

use http::header::{AUTHORIZATION, CONTENT_TYPE};
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use reqwest::redirect::Policy;
use runtime_kit::{Clock, ErrorClass};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::config::HetznerConfig;
use super::error::{self, CallError};
use crate::providers::credentials_file::CredentialsFile;
use crate::providers::{BuildContext, Error, RateLimiter};

const PUBLIC_ENDPOINT: &str = "https://api.hetzner.cloud";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// A page of fifty servers has a few hundred thousand bytes.
const MAX_RESPONSE_BYTES: usize = 8 * 1024 * 1024;

pub(super) struct Client {
    http: reqwest::Client,
    base: String,
    /// The header `Authorization`.
    token: CredentialsFile<HeaderValue>,
    clock: Arc<dyn Clock>,
    rate_limiter: RateLimiter,
}

struct Response {
    status: StatusCode,
    headers: HeaderMap,
    body: Vec<u8>,
}

impl Client {
    /// # Errors
    /// The token file cannot be used.
    pub(super) fn new(config: &HetznerConfig, context: BuildContext) -> Result<Self, Error> {
        // No redirects, because only the API may receive the token. No retries, because the
        // controllers decide what happens after a failure.
        let http = reqwest::Client::builder()
            .user_agent(concat!("proxy-operator/", env!("CARGO_PKG_VERSION")))
            .redirect(Policy::none())
            .retry(reqwest::retry::never())
            .build();
        let http = http.map_err(|error| {
            let message = "the HTTP client cannot be built: check the machine's certificates";
            Error::new(ErrorClass::Invalid, message).caused_by(error)
        })?;
        let endpoint = config.endpoint.as_ref();
        let endpoint = endpoint.map_or(PUBLIC_ENDPOINT, |url| url.as_str());
        let path = config.token_file.clone();
        let parse = move |text: &str| {
            build_authorization(text).ok_or_else(|| {
                let message = format!(
                    "the token file {} does not contain a valid token: store the token that the console \
                     shows, and nothing else",
                    path.display()
                );
                Error::new(ErrorClass::Unauthenticated, message)
            })
        };
        let file = &config.token_file;
        Ok(Self {
            http,
            base: format!("{}/v1", endpoint.trim_end_matches('/')),
            token: CredentialsFile::open(file, "token file", "hetzner.tokenFile", parse)?,
            clock: context.clock,
            rate_limiter: context.rate_limiter,
        })
    }

    /// `what` completes "cannot …" in errors, for example `read server 42`.
    pub(super) async fn get<T: DeserializeOwned>(
        &self,
        what: &str,
        path: &str,
        query: &[(&str, String)],
    ) -> Result<T, Error> {
        self.call(what, self.request(Method::GET, path).query(query))
            .await
    }

    pub(super) async fn post<T: DeserializeOwned>(
        &self,
        what: &str,
        path: &str,
        body: &impl Serialize,
    ) -> Result<T, Error> {
        let body = serde_json::to_vec(body).map_err(|error| {
            Error::new(ErrorClass::Invalid, format!("cannot {what}: not encodable"))
                .caused_by(error)
        })?;
        let request = self.request(Method::POST, path);
        self.call(
            what,
            request.header(CONTENT_TYPE, "application/json").body(body),
        )
        .await
    }

    pub(super) async fn delete(&self, what: &str, path: &str) -> Result<(), Error> {
        self.send(what, self.request(Method::DELETE, path))
            .await
            .map(|_| ())
    }

    fn request(&self, method: Method, path: &str) -> reqwest::RequestBuilder {
        self.http.request(method, format!("{}/{path}", self.base))
    }

    async fn call<T: DeserializeOwned>(
        &self,
        what: &str,
        request: reqwest::RequestBuilder,
    ) -> Result<T, Error> {
        let body = self.send(what, request).await?;
        serde_json::from_slice(&body).map_err(|error| {
            let message = format!("cannot {what}: the response cannot be parsed");
            Error::new(ErrorClass::Transient, message).caused_by(error)
        })
    }

    /// Sends a request and returns the body of a successful response.
    async fn send(&self, what: &str, request: reqwest::RequestBuilder) -> Result<Vec<u8>, Error> {
        let authorization = HeaderValue::clone(&*self.token.read().await?);
        let request = request.header(AUTHORIZATION, authorization);
        let response = tokio::select! {
            response = receive(request) => response,
            () = self.clock.sleep(REQUEST_TIMEOUT) => {
                let seconds = REQUEST_TIMEOUT.as_secs();
                let message = format!("cannot {what}: no response within {seconds} s");
                return Err(Error::new(ErrorClass::Transient, message));
            },
        };
        let Response {
            status,
            headers,
            body,
        } = response.map_err(|error| {
            Error::new(ErrorClass::Transient, format!("cannot {what}")).caused_by(error)
        })?;
        if let Some(remaining) = read_remaining(&headers) {
            self.rate_limiter.set_remaining(remaining);
        }
        if status.is_success() {
            return Ok(body);
        }
        let now = self.clock.now();
        Err(error::api_error(what, status, &headers, &body, now))
    }
}

/// How many requests the project has left.
fn read_remaining(headers: &HeaderMap) -> Option<u32> {
    let value = headers.get("ratelimit-remaining")?;
    value.to_str().ok()?.parse().ok()
}

async fn receive(request: reqwest::RequestBuilder) -> Result<Response, CallError> {
    let mut response = request.send().await.map_err(CallError::Send)?;
    let (status, headers) = (response.status(), response.headers().clone());
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await.map_err(CallError::Send)? {
        if body.len() + chunk.len() > MAX_RESPONSE_BYTES {
            return Err(CallError::TooLong);
        }
        body.extend_from_slice(&chunk);
    }
    Ok(Response {
        status,
        headers,
        body,
    })
}

/// Builds the header with a token. Returns `None` if the text is not a token.
fn build_authorization(text: &str) -> Option<HeaderValue> {
    let token = text.trim();
    if token.is_empty() || !token.bytes().all(|b| b.is_ascii_graphic()) {
        return None;
    }
    let mut header = HeaderValue::try_from(format!("Bearer {token}")).ok()?;
    // Keeps the token out of debug output.
    header.set_sensitive(true);
    Some(header)
}
