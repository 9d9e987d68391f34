//! Authenticates requests that another replica has forwarded. That replica has authenticated the user, and sends the
//! identity in headers.
//!
//! The replica that gets such requests is the *leader*, and those that send them are its *followers*.

use std::sync::{Arc, LazyLock};

use async_trait::async_trait;
use http::{HeaderMap, HeaderName, HeaderValue, request};

use super::Followers;
use super::certificate::peer_fingerprint;
use crate::auth::{AuthError, Authenticator, IdentityHeaders, Origin, PeerCertificates, User};

/// The header with the name of the user. It marks a request as forwarded.
const USER: HeaderName = HeaderName::from_static("x-replica-user");
/// A replica adds this header if the request has come to it through the front proxy.
const FROM_FRONT_PROXY: HeaderName = HeaderName::from_static("x-replica-from-front-proxy");

/// The headers in which a replica describes the user. They differ from those of the front proxy, so that a request of
/// kube-apiserver is never mistaken for one of a replica.
pub(super) static IDENTITY_HEADERS: LazyLock<IdentityHeaders> = LazyLock::new(|| IdentityHeaders {
    username: vec![USER],
    uid: vec![HeaderName::from_static("x-replica-uid")],
    group: vec![HeaderName::from_static("x-replica-group")],
    extra_prefixes: vec!["x-replica-extra-".to_owned()],
});

/// Whether the request claims to come from another replica. [`ForwardedIdentity`] checks that claim.
pub(crate) fn is_forwarded(headers: &HeaderMap) -> bool {
    headers.contains_key(USER)
}

/// Tells the leader where a forwarded request has come from.
pub(super) fn add_origin(origin: Origin, headers: &mut HeaderMap) {
    if origin == Origin::FrontProxy {
        headers.insert(FROM_FRONT_PROXY, HeaderValue::from_static("true"));
    }
}

fn read_origin(headers: &HeaderMap) -> Origin {
    if headers.contains_key(FROM_FRONT_PROXY) {
        Origin::FrontProxy
    } else {
        Origin::Direct
    }
}

/// An authenticator that takes the user of a forwarded request from its headers. It rejects such a request unless the client
/// certificate belongs to one of the `followers`.
pub(crate) struct ForwardedIdentity {
    pub(crate) followers: Arc<dyn Followers>,
    /// Authenticates all requests that are not forwarded.
    pub(crate) users: Arc<dyn Authenticator>,
}

#[async_trait]
impl Authenticator for ForwardedIdentity {
    async fn authenticate(
        &self,
        request: &request::Parts,
    ) -> Result<Option<(User, Origin)>, AuthError> {
        if !is_forwarded(&request.headers) {
            return self.users.authenticate(request).await;
        }
        let Some(peer) = request.extensions.get::<PeerCertificates>() else {
            let why = format!("a request with the header {USER} has no client certificate");
            return Err(AuthError::unauthenticated(why));
        };
        let fingerprint = peer_fingerprint(peer);
        match self.followers.contains(&fingerprint).await {
            Ok(true) => {
                let user = IDENTITY_HEADERS.read_user(&request.headers)?;
                Ok(user.map(|user| (user, read_origin(&request.headers))))
            },
            Ok(false) => Err(AuthError::unauthenticated(format!(
                "a request with the header {USER} has the certificate {fingerprint}, which does not belong to a \
                 replica that follows this one"
            ))),
            Err(error) => Err(AuthError::Unavailable {
                review: "the list of replicas",
                cause: error.to_string().into(),
            }),
        }
    }

    fn strip_credentials(&self, headers: &mut HeaderMap) {
        IDENTITY_HEADERS.remove_from(headers);
        headers.remove(FROM_FRONT_PROXY);
        self.users.strip_credentials(headers);
    }
}
