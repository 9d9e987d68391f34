//! Authentication and authorization: the traits, and implementations that delegate to the cluster's API server.

use std::{collections::BTreeMap, sync::Arc};

use async_trait::async_trait;
use http::{HeaderMap, request};
use thiserror::Error;

mod ca;
mod cache;
mod config_map;
mod delegated;
mod delegated_call;
mod front_proxy;
mod identity_headers;
mod peer;
mod require;
mod subject_access_review;
pub mod testing;
mod token_review;
mod trust;
mod x509;

#[cfg(test)]
pub(crate) mod test_client;
#[cfg(test)]
pub(crate) mod test_pki;

pub(crate) use self::identity_headers::IdentityHeaders;
pub(crate) use self::require::{require, require_behind_front_proxy, require_for_item};
pub(crate) use self::token_review::{TOKEN_SUBPROTOCOL, subprotocols};
#[cfg(test)]
pub(crate) use self::trust::Trust;
pub use self::{
    config_map::{ConfigState, DelegatedConfig},
    delegated::DelegatedAuthenticator,
    peer::PeerCertificates,
    subject_access_review::SubjectAccessReviewAuthorizer,
};
use self::{
    front_proxy::FrontProxy, token_review::TokenReviewAuthenticator, x509::ClientCertificate,
};

/// Group whose members may do everything.
pub const GROUP_MASTERS: &str = "system:masters";
const GROUP_AUTHENTICATED: &str = "system:authenticated";
const GROUP_UNAUTHENTICATED: &str = "system:unauthenticated";
const USER_ANONYMOUS: &str = "system:anonymous";

/// A Kubernetes user.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct User {
    /// Login name, such as `system:serviceaccount:<ns>:<name>`.
    pub name: String,
    /// Unique id; may be empty.
    pub uid: String,
    /// Group names, in order.
    pub groups: Vec<String>,
    /// Further attributes; keys are lower case.
    pub extra: BTreeMap<String, Vec<String>>,
}

impl User {
    /// The identity of a request without credentials.
    pub fn anonymous() -> Self {
        Self {
            name: USER_ANONYMOUS.to_owned(),
            groups: vec![GROUP_UNAUTHENTICATED.to_owned()],
            ..Self::default()
        }
    }

    /// The name under which the user's requests count towards a limit. The `ServiceAccounts` of a namespace share one,
    /// because its team could make any number of them.
    pub(crate) fn party(&self) -> &str {
        match self.name.rsplit_once(':') {
            Some((namespace, _)) if namespace.starts_with("system:serviceaccount:") => namespace,
            _ => &self.name,
        }
    }

    /// Whether the request has no credentials.
    pub(crate) fn is_anonymous(&self) -> bool {
        self.name == USER_ANONYMOUS
    }

    /// Whether the user is a member of `group`.
    pub fn in_group(&self, group: &str) -> bool {
        self.groups.iter().any(|member| member == group)
    }
}

/// The way by which a request has reached the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Origin {
    /// The client has connected to this server itself, so nobody has authorized the request yet.
    Direct,
    /// The cluster's API server has authorized the request, and has passed it on as the front proxy.
    FrontProxy,
}

/// A request as RBAC sees it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Attributes {
    /// A request for an API object or collection.
    Resource {
        /// `get`, `list`, `watch`, `create`, `update`, `patch`, `delete`, `deletecollection`, or a
        /// verb of the API's own.
        verb: String,
        /// API group.
        group: String,
        /// API version.
        version: String,
        /// Plural resource name.
        resource: String,
        /// Subresource, empty for the main resource.
        subresource: String,
        /// Namespace, empty at cluster scope.
        namespace: String,
        /// Object name, empty for a collection.
        name: String,
    },
    /// A request for any other path.
    NonResource {
        /// Lower-case HTTP method.
        verb: String,
        /// Request path.
        path: String,
    },
}

/// Result of an authorization.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// The request may proceed.
    Allow,
    /// The request is forbidden, with a reason that may be empty.
    Deny(String),
}

/// An error of an [`Authenticator`] or [`Authorizer`].
#[derive(Clone, Debug, Error)]
pub enum AuthError {
    /// The credentials are wrong: 401. The cause goes only to the log.
    #[error("credentials refused: {0}")]
    Unauthenticated(Arc<str>),
    /// The cluster's API server does not respond: 5xx. After a 401 or 403 clients would discard valid
    /// credentials.
    #[error("{review} unavailable: {cause}")]
    Unavailable {
        /// `TokenReview` or `SubjectAccessReview`.
        review: &'static str,
        /// Why it failed, for the log and for the 500 of an authorizer.
        cause: Arc<str>,
    },
}

impl AuthError {
    /// Wrong credentials.
    pub(crate) fn unauthenticated(why: impl Into<Arc<str>>) -> Self {
        Self::Unauthenticated(why.into())
    }
}

/// Authenticates requests.
#[async_trait]
pub trait Authenticator: Send + Sync {
    /// The user, and the way by which the request has come; `None` when it has no credentials for this authenticator.
    ///
    /// The extensions of `req` contain the certificates of the TLS peer as [`PeerCertificates`], not yet
    /// verified.
    ///
    /// # Errors
    /// [`AuthError::Unauthenticated`] for credentials that are wrong,
    /// [`AuthError::Unavailable`] when they cannot be checked.
    async fn authenticate(&self, req: &request::Parts)
    -> Result<Option<(User, Origin)>, AuthError>;

    /// Removes credentials from the headers, so that no handler can read or log them.
    fn strip_credentials(&self, headers: &mut HeaderMap) {
        headers.remove(http::header::AUTHORIZATION);
    }
}

/// Decides whether a request may proceed.
#[async_trait]
pub trait Authorizer: Send + Sync {
    /// Allows or refuses `attrs` for `user`.
    ///
    /// # Errors
    /// [`AuthError::Unavailable`] when the cluster's API server does not respond.
    async fn authorize(&self, user: &User, attrs: &Attributes) -> Result<Decision, AuthError>;

    /// Authorizes without a cache, and denies only if that is certain. It is for a caller that takes something away from
    /// the user after a denial.
    ///
    /// # Errors
    /// [`AuthError::Unavailable`] also when the authorizer could not evaluate all of its rules.
    async fn authorize_afresh(
        &self,
        user: &User,
        attrs: &Attributes,
    ) -> Result<Decision, AuthError> {
        self.authorize(user, attrs).await
    }
}

/// Paths that need no authorization, so that the kubelet can probe them while the cluster's API server is down.
pub(crate) fn is_always_allowed(path: &str) -> bool {
    matches!(path, "/healthz" | "/readyz" | "/livez")
}
