//! The HTTP client of the providers that call their cloud without an SDK.

use std::sync::Arc;
use std::time::Duration;

use http::header::RETRY_AFTER;
use http::{HeaderMap, StatusCode};
use jiff::Timestamp;
use reqwest::redirect::Policy;
use runtime_kit::{Clock, ErrorClass};

use super::Error;
use super::error::{class_of_gateway_response, parse_retry_after};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The size of the longest response that is read. A page of a list has up to a few million bytes.
const MAX_RESPONSE_BYTES: usize = 8 * 1024 * 1024;
const MAX_MESSAGE_CHARS: usize = 500;
/// The header with the Unix time at which the account has all its requests again.
const RATE_LIMIT_RESET: &str = "ratelimit-reset";
/// The longest pause that is derived from [`RATE_LIMIT_RESET`]. The full reset may be an hour away,
/// but the account regains single requests before that.
const MAX_RESET_PAUSE: Duration = Duration::from_mins(1);

/// Sends requests with a time limit. It follows no redirects, because only the API may receive the
/// credentials. It does not retry, because the controllers decide what happens after a failure.
#[derive(Clone)]
pub(super) struct Http {
    client: reqwest::Client,
    clock: Arc<dyn Clock>,
}

/// A complete response, with any status.
pub(super) struct Response {
    pub(super) status: StatusCode,
    pub(super) headers: HeaderMap,
    pub(super) body: Vec<u8>,
    pub(super) received: Timestamp,
}

#[derive(Debug, thiserror::Error)]
enum TransportError {
    #[error("HTTP {status}, and the response does not come from the API")]
    NotFromApi { status: u16 },
    #[error("the API cannot be reached")]
    Send(#[source] reqwest::Error),
    #[error("the response is too long")]
    TooLong,
}

impl Http {
    /// Builds the client.
    ///
    /// # Errors
    /// The certificates of the machine cannot be read.
    pub(super) fn new(clock: Arc<dyn Clock>) -> Result<Self, Error> {
        let client = reqwest::Client::builder()
            .user_agent(concat!("proxy-operator/", env!("CARGO_PKG_VERSION")))
            .redirect(Policy::none())
            .retry(reqwest::retry::never())
            .build()
            .map_err(|error| {
                let message = "the HTTP client cannot be built: check the machine's certificates";
                Error::new(ErrorClass::Invalid, message).caused_by(error)
            })?;
        Ok(Self { client, clock })
    }

    /// The client that builds the requests for [`Self::send`].
    pub(super) fn client(&self) -> &reqwest::Client {
        &self.client
    }

    /// Sends a request. `what` completes "cannot …" in errors, for example `read server 42`.
    ///
    /// # Errors
    /// [`ErrorClass::Transient`]: there was no complete response.
    pub(super) async fn send(
        &self,
        what: &str,
        request: reqwest::RequestBuilder,
    ) -> Result<Response, Error> {
        tokio::select! {
            response = self.receive(request) => response.map_err(|error| {
                Error::new(ErrorClass::Transient, format!("cannot {what}")).caused_by(error)
            }),
            () = self.clock.sleep(REQUEST_TIMEOUT) => {
                let seconds = REQUEST_TIMEOUT.as_secs();
                let message = format!("cannot {what}: no response within {seconds} s");
                Err(Error::new(ErrorClass::Transient, message))
            },
        }
    }

    async fn receive(&self, request: reqwest::RequestBuilder) -> Result<Response, TransportError> {
        let mut response = request.send().await.map_err(TransportError::Send)?;
        let status = response.status();
        let headers = response.headers().clone();
        let mut body = Vec::new();
        while let Some(chunk) = response.chunk().await.map_err(TransportError::Send)? {
            if body.len() + chunk.len() > MAX_RESPONSE_BYTES {
                return Err(TransportError::TooLong);
            }
            body.extend_from_slice(&chunk);
        }
        Ok(Response {
            status,
            headers,
            body,
            received: self.clock.now(),
        })
    }
}

impl Response {
    pub(super) fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    /// How long the cloud asks to wait after an error of this class. This is `Retry-After`, or
    /// else, if the rate limit is used up, the time until its reset.
    pub(super) fn retry_after(&self, class: ErrorClass) -> Option<Duration> {
        let after = self
            .header(RETRY_AFTER.as_str())
            .and_then(|value| parse_retry_after(value, self.received));
        if after.is_some() || class != ErrorClass::RateLimited {
            return after;
        }
        let reset = self.header(RATE_LIMIT_RESET)?.trim().parse().ok()?;
        let reset = Timestamp::from_second(reset).ok()?;
        let until = Duration::try_from(reset.duration_since(self.received)).unwrap_or_default();
        Some(until.clamp(Duration::from_secs(1), MAX_RESET_PAUSE))
    }

    /// The error for a failed response that does not come from the cloud's API but, for example,
    /// from a load balancer in front of it.
    pub(super) fn gateway_error(&self, what: &str) -> Error {
        let status = self.status.as_u16();
        let class = class_of_gateway_response(status);
        Error::new(class, format!("cannot {what}"))
            .with_retry_after(self.retry_after(class))
            .caused_by(TransportError::NotFromApi { status })
    }
}

/// Shortens the message of a cloud, so that it fits into a condition in a Proxy's status.
pub(super) fn shorten(message: &str) -> String {
    message.chars().take(MAX_MESSAGE_CHARS).collect()
}
