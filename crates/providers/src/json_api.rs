//! The client of a cloud whose API speaks JSON and takes a bearer token. The providers `hetzner`
//! and `digitalocean` use it.

use std::path::Path;

use http::header::{AUTHORIZATION, CONTENT_TYPE};
use http::{HeaderValue, Method};
use runtime_kit::{Classify, ErrorClass};
use serde::Serialize;
use serde::de::DeserializeOwned;
use url::Url;

use super::credentials_file::CredentialsFile;
use super::http::{Http, Response};
use super::{BuildContext, Error, RateLimiter};

/// What differs between the clouds.
#[derive(Clone, Copy)]
pub(super) struct ApiSettings<'a> {
    /// The endpoint in the providers file, which replaces `public_endpoint`.
    pub(super) endpoint: Option<&'a Url>,
    pub(super) public_endpoint: &'static str,
    /// The first part of every path, for example `v1`.
    pub(super) version: &'static str,
    pub(super) token_file: &'a Path,
    /// The key of `token_file` in the providers file, for messages.
    pub(super) token_key: &'static str,
    /// Classifies a response that is not a success. The first parameter completes "cannot …".
    pub(super) to_error: fn(&str, &Response) -> Error,
    /// Reads from a response how many calls the account has left.
    pub(super) calls_left: fn(&Response) -> Option<u32>,
}

/// The client of one account. In each call, `what` completes "cannot …" in errors, for example
/// `read server 42`.
pub(super) struct JsonApi {
    http: Http,
    base: String,
    /// The header `Authorization`.
    token: CredentialsFile<HeaderValue>,
    to_error: fn(&str, &Response) -> Error,
    calls_left: fn(&Response) -> Option<u32>,
    rate_limiter: RateLimiter,
}

impl JsonApi {
    /// # Errors
    /// The token file cannot be used.
    pub(super) fn new(settings: ApiSettings<'_>, context: BuildContext) -> Result<Self, Error> {
        let ApiSettings {
            endpoint,
            public_endpoint,
            version,
            token_file,
            token_key,
            to_error,
            calls_left,
        } = settings;
        let endpoint = endpoint.map_or(public_endpoint, Url::as_str);
        let path = token_file.to_owned();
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
        Ok(Self {
            http: Http::new(context.clock)?,
            base: format!("{}/{version}", endpoint.trim_end_matches('/')),
            token: CredentialsFile::open(token_file, "token file", token_key, parse)?,
            to_error,
            calls_left,
            rate_limiter: context.rate_limiter,
        })
    }

    pub(super) async fn get<T: DeserializeOwned>(
        &self,
        what: &str,
        path: &str,
        query: &[(&str, String)],
    ) -> Result<T, Error> {
        self.call(what, self.request(Method::GET, path).query(query))
            .await
    }

    /// Reads a resource. Returns `None` if the API says that it does not exist.
    pub(super) async fn find<T: DeserializeOwned>(
        &self,
        what: &str,
        path: &str,
    ) -> Result<Option<T>, Error> {
        match self.get(what, path, &[]).await {
            Err(error) if error.class() == ErrorClass::NotFound => Ok(None),
            found => found.map(Some),
        }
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
        let request = self
            .request(Method::POST, path)
            .header(CONTENT_TYPE, "application/json");
        self.call(what, request.body(body)).await
    }

    /// Deletes a resource. It also succeeds if the API says that the resource does not exist.
    pub(super) async fn delete(&self, what: &str, path: &str) -> Result<(), Error> {
        match self.send(what, self.request(Method::DELETE, path)).await {
            Err(error) if error.class() != ErrorClass::NotFound => Err(error),
            Ok(_) | Err(_) => Ok(()),
        }
    }

    fn request(&self, method: Method, path: &str) -> reqwest::RequestBuilder {
        let url = format!("{}/{path}", self.base);
        self.http.client().request(method, url)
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
        let response = self.http.send(what, request).await?;
        if let Some(calls) = (self.calls_left)(&response) {
            self.rate_limiter.set_remaining(calls);
        }
        if response.status.is_success() {
            Ok(response.body)
        } else {
            Err((self.to_error)(what, &response))
        }
    }
}

/// Builds the header with a token. Returns `None` if the text is not a token.
fn build_authorization(text: &str) -> Option<HeaderValue> {
    let token = text.trim();
    // Quotes and `TOKEN=` show that somebody has copied a whole line from an environment file.
    let has_token_characters = token
        .bytes()
        .all(|b| b.is_ascii_graphic() && !b"\"'".contains(&b));
    if token.is_empty() || !has_token_characters || token.contains("TOKEN=") {
        return None;
    }
    let mut header = HeaderValue::try_from(format!("Bearer {token}")).ok()?;
    // Keeps the token out of debug output.
    header.set_sensitive(true);
    Some(header)
}
