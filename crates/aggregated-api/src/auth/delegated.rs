//! Authenticates a request in the ways that the cluster does, in this order: by the headers of the front proxy, which is
//! kube-apiserver passing a request on; by a client certificate; and by a bearer token.
//!
//! The first way that knows the user wins. Requests without credentials are anonymous. Wrong credentials are an error.

use std::sync::Arc;

use async_trait::async_trait;
use http::{HeaderMap, header, request};
use kube::Client;
use runtime_kit::Clock;

use super::{
    AuthError, Authenticator, ClientCertificate, DelegatedConfig, FrontProxy, GROUP_AUTHENTICATED,
    GROUP_UNAUTHENTICATED, Origin, TokenReviewAuthenticator, User, is_always_allowed,
};

/// Authenticates users as the cluster does, and adds them to `system:authenticated`.
pub struct DelegatedAuthenticator {
    /// In the order in which they are tried.
    authenticators: Vec<Box<dyn Authenticator>>,
    config: Arc<DelegatedConfig>,
}

impl DelegatedAuthenticator {
    /// Bearer tokens must be issued for one of `audiences`, or for the cluster's API server if there are none.
    pub fn new(
        config: &Arc<DelegatedConfig>,
        client: Client,
        audiences: Vec<String>,
        clock: Arc<dyn Clock>,
    ) -> Self {
        Self {
            authenticators: vec![
                Box::new(FrontProxy::new(Arc::clone(config))),
                Box::new(ClientCertificate::new(Arc::clone(config))),
                Box::new(TokenReviewAuthenticator::new(client, audiences, clock)),
            ],
            config: Arc::clone(config),
        }
    }

    /// Fails until the authorities are known.
    fn check_synced(&self) -> Result<(), AuthError> {
        let state = self.config.state();
        if state.is_synced() {
            return Ok(());
        }
        let cause = format!(
            "ConfigMap kube-system/extension-apiserver-authentication has not been read ({state:?})"
        );
        Err(AuthError::Unavailable {
            review: "the cluster's certificate authorities",
            cause: cause.into(),
        })
    }
}

#[async_trait]
impl Authenticator for DelegatedAuthenticator {
    async fn authenticate(
        &self,
        req: &request::Parts,
    ) -> Result<Option<(User, Origin)>, AuthError> {
        let mut failed: Option<AuthError> = None;
        for authenticator in &self.authenticators {
            match authenticator.authenticate(req).await {
                Ok(Some((user, origin))) => {
                    return Ok(Some((with_authenticated_group(user), origin)));
                },
                Ok(None) => {},
                // An authenticator that is unavailable might know the user, so its error replaces a rejection.
                Err(err) => {
                    if failed.is_none() || matches!(err, AuthError::Unavailable { .. }) {
                        failed = Some(err);
                    }
                },
            }
        }
        // Until the authorities are known, a client with a valid certificate must not get 401 or 403, or it would give up.
        // So it gets 503. Only the kubelet's health probes are exempt, because they need no credentials.
        if !is_always_allowed(req.uri.path()) {
            self.check_synced()?;
        }
        match failed {
            Some(error) => Err(error),
            None => Ok(Some((User::anonymous(), Origin::Direct))),
        }
    }

    fn strip_credentials(&self, headers: &mut HeaderMap) {
        headers.remove(header::AUTHORIZATION);
        for authenticator in &self.authenticators {
            authenticator.strip_credentials(headers);
        }
    }
}

/// Adds the user to `system:authenticated`, unless the user is anonymous or is already marked as authenticated or not.
fn with_authenticated_group(mut user: User) -> User {
    let has_group = user.is_anonymous()
        || user.in_group(GROUP_AUTHENTICATED)
        || user.in_group(GROUP_UNAUTHENTICATED);
    if !has_group {
        user.groups.push(GROUP_AUTHENTICATED.to_owned());
    }
    user
}

#[cfg(test)]
mod tests;
