//! The filter that finds out who has sent a request, and responds with 401 if the credentials are wrong.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use http::Version;
use http::header::{CONNECTION, HeaderValue};
use http::request::Parts;

use crate::auth::{AuthError, Authenticator, Origin, User};
use crate::error::ApiError;

/// Adds the [`User`] and the [`Origin`] to the extensions, and removes the credentials from the headers. Closes the
/// connection of an unauthenticated client.
pub(in crate::http) async fn authenticate(
    State(authenticator): State<Arc<dyn Authenticator>>,
    request: Request,
    next: Next,
) -> Response {
    let (mut parts, body) = request.into_parts();
    let (user, origin) = match find_user(&*authenticator, &parts).await {
        Ok(Some(found)) => found,
        Ok(None) => return with_connection_close(ApiError::unauthorized().into_response()),
        Err(error) => return error.into_response(),
    };
    // On HTTP/2, one connection would let an anonymous client send very many requests at once.
    let must_close = user.is_anonymous() && parts.version == Version::HTTP_2;
    authenticator.strip_credentials(&mut parts.headers);
    parts.extensions.insert(Arc::new(user));
    parts.extensions.insert(origin);
    let response = next.run(Request::from_parts(parts, body)).await;
    if must_close {
        return with_connection_close(response);
    }
    response
}

fn with_connection_close(mut response: Response) -> Response {
    let headers = response.headers_mut();
    headers.insert(CONNECTION, HeaderValue::from_static("close"));
    response
}

/// The user and the way by which the request came. Returns `None` if the credentials are missing or wrong.
async fn find_user(
    authenticator: &dyn Authenticator,
    request: &Parts,
) -> Result<Option<(User, Origin)>, ApiError> {
    let impersonates = |name: &http::HeaderName| name.as_str().starts_with("impersonate-");
    if request.headers.keys().any(impersonates) {
        return Err(ApiError::bad_request(
            "this server does not support impersonation; send the request to kube-apiserver, which does",
        ));
    }
    let path = request.uri.path();
    match authenticator.authenticate(request).await {
        Ok(found) => Ok(found),
        Err(AuthError::Unauthenticated(why)) => {
            tracing::debug!(%why, path, "unauthenticated");
            Ok(None)
        },
        Err(failure @ AuthError::Unavailable { .. }) => {
            tracing::warn!(error = %failure, path, "authentication failed");
            let message = "authentication is not available; try again";
            Err(ApiError::service_unavailable(message).retry_after(1))
        },
    }
}

#[cfg(test)]
mod tests {
    use axum::middleware::from_fn_with_state;

    use super::*;
    use crate::auth::testing::{HeaderIdentity, USER_HEADER};
    use crate::http::filters::testing::{get, run};

    async fn send(request: Request) -> (Response, Option<Parts>) {
        let authenticator: Arc<dyn Authenticator> = Arc::new(HeaderIdentity);
        run(from_fn_with_state(authenticator, authenticate), request).await
    }

    #[tokio::test]
    async fn handlers_see_the_user_and_no_credentials() {
        let mut request = get("/");
        let headers = request.headers_mut();
        headers.insert(USER_HEADER, HeaderValue::from_static("jane"));
        let (response, seen) = send(request).await;
        assert_eq!(response.status(), 200);
        let seen = seen.unwrap();
        assert_eq!(seen.extensions.get::<Arc<User>>().unwrap().name, "jane");
        assert!(!seen.headers.contains_key(USER_HEADER));
    }

    #[tokio::test]
    async fn the_connection_of_an_unauthenticated_client_is_closed() {
        let (response, seen) = send(get("/")).await;
        assert_eq!(response.status(), 401);
        assert_eq!(response.headers()[CONNECTION], "close");
        assert!(seen.is_none());
    }
}
