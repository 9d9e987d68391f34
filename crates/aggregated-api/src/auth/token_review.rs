//! Authenticates bearer tokens by TokenReviews, which ask the cluster's API server whose token it is.
//!
//! Both accepted and refused tokens are cached for a few seconds.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use data_encoding::BASE64URL_NOPAD;
use http::{HeaderMap, header, request};
use k8s_openapi::api::authentication::v1::{TokenReview, TokenReviewSpec, TokenReviewStatus};
use kube::Client;
use runtime_kit::Clock;
use sha2::{Digest, Sha256};

use super::{AuthError, Authenticator, Origin, User, cache::ReviewCache, delegated_call};

/// How long a result is cached.
const CACHE_TTL: Duration = Duration::from_secs(10);
const CACHE_SIZE: usize = 4096;
/// The prefix of a WebSocket subprotocol that carries a token. Browsers use it, because they cannot set headers there.
pub(crate) const TOKEN_SUBPROTOCOL: &str = "base64url.bearer.authorization.k8s.io.";

/// Authenticates bearer tokens by TokenReview; needs `system:auth-delegator`.
pub(crate) struct TokenReviewAuthenticator {
    client: Client,
    audiences: Vec<String>,
    /// The keys are digests, so that no token stays in memory.
    cache: ReviewCache<[u8; 32], TokenResult>,
}

impl TokenReviewAuthenticator {
    /// Creates the authenticator. It retries failed reviews, so `client` should not retry by itself. Tokens must be issued
    /// for one of `audiences`, or for the API server if there are none.
    pub(crate) fn new(client: Client, audiences: Vec<String>, clock: Arc<dyn Clock>) -> Self {
        Self {
            client,
            audiences,
            cache: ReviewCache::new(CACHE_SIZE, clock),
        }
    }
}

#[async_trait]
impl Authenticator for TokenReviewAuthenticator {
    async fn authenticate(
        &self,
        req: &request::Parts,
    ) -> Result<Option<(User, Origin)>, AuthError> {
        let Some(token) = bearer_token(&req.headers) else {
            return Ok(None);
        };
        let digest: [u8; 32] = Sha256::digest(token.as_bytes()).into();
        let result = self
            .cache
            .get_or_review(
                &digest,
                |asked| *asked == digest,
                || digest,
                |_| review(self.client.clone(), token, self.audiences.clone()),
            )
            .await?;
        let user = result.map_err(AuthError::Unauthenticated)?;
        Ok(Some((user, Origin::Direct)))
    }
}

/// The user of a token, or why the token is refused.
type TokenResult = Result<User, Arc<str>>;

/// Asks the cluster about a token. Returns its answer, and how long that may be cached.
async fn review(
    client: Client,
    token: String,
    audiences: Vec<String>,
) -> Result<(TokenResult, Option<Duration>), AuthError> {
    let request = TokenReview {
        spec: TokenReviewSpec {
            token,
            audiences: (!audiences.is_empty()).then(|| audiences.clone()),
        },
        ..Default::default()
    };
    let status = delegated_call::post(client, "TokenReview", &request)
        .await?
        .status
        .ok_or_else(|| AuthError::Unavailable {
            review: "TokenReview",
            cause: "the review has no status".into(),
        })?;
    Ok((user_of(status, &audiences), Some(CACHE_TTL)))
}

/// Reads the user from the status of a review. The token must be for one of `audiences`, unless there are none.
fn user_of(status: TokenReviewStatus, audiences: &[String]) -> TokenResult {
    if !status.authenticated.unwrap_or(false) {
        let why = status
            .error
            .filter(|error| !error.is_empty())
            .map_or_else(|| "the token is not valid".into(), Arc::from);
        return Err(why);
    }
    // An API server that does not support audiences leaves the list empty. Accepting that would accept every
    // token of the cluster.
    let has_audience = audiences.is_empty()
        || status
            .audiences
            .iter()
            .flatten()
            .any(|audience| audiences.contains(audience));
    if !has_audience {
        return Err("the token is for another audience".into());
    }
    let info = status.user.unwrap_or_default();
    let user = User {
        name: info.username.unwrap_or_default(),
        uid: info.uid.unwrap_or_default(),
        groups: info.groups.unwrap_or_default(),
        extra: info.extra.unwrap_or_default(),
    };
    if user.name.is_empty() {
        return Err("the TokenReview names no user".into());
    }
    Ok(user)
}

/// The token in the header `Authorization`, or else in a WebSocket subprotocol. Returns `None` if there is none, or if the
/// scheme is not Bearer.
fn bearer_token(headers: &HeaderMap) -> Option<String> {
    if let Some(value) = headers.get(header::AUTHORIZATION) {
        let (scheme, after_scheme) = value.to_str().ok()?.trim().split_once(' ')?;
        let token = after_scheme
            .trim_start()
            .split(' ')
            .next()
            .unwrap_or_default();
        if !scheme.eq_ignore_ascii_case("bearer") || token.is_empty() {
            return None;
        }
        return Some(token.to_owned());
    }
    subprotocols(headers)
        .filter_map(|protocol| protocol.strip_prefix(TOKEN_SUBPROTOCOL))
        .find_map(|encoded| {
            let bytes = BASE64URL_NOPAD.decode(encoded.as_bytes()).ok()?;
            String::from_utf8(bytes)
                .ok()
                .filter(|token| !token.is_empty())
        })
}

/// The subprotocols that the client of a WebSocket offers.
pub(crate) fn subprotocols(headers: &HeaderMap) -> impl Iterator<Item = &str> {
    headers
        .get_all(header::SEC_WEBSOCKET_PROTOCOL)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
        .map(str::trim)
        .filter(|protocol| !protocol.is_empty())
}

#[cfg(test)]
mod tests;
