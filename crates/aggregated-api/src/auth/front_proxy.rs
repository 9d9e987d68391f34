//! Authenticates requests that come through the front proxy, which is kube-apiserver passing a request on.
//!
//! kube-apiserver has authenticated the user, and sends the identity in headers. They are valid only with a client
//! certificate of the front proxy's CA, because every pod can send headers.

use std::sync::Arc;

use async_trait::async_trait;
use http::{HeaderMap, request};

use super::{
    AuthError, Authenticator, Origin, PeerCertificates, User, config_map::DelegatedConfig,
};

#[derive(Debug)]
pub(crate) struct FrontProxy {
    config: Arc<DelegatedConfig>,
}

impl FrontProxy {
    pub(crate) fn new(config: Arc<DelegatedConfig>) -> Self {
        Self { config }
    }
}

#[async_trait]
impl Authenticator for FrontProxy {
    async fn authenticate(
        &self,
        req: &request::Parts,
    ) -> Result<Option<(User, Origin)>, AuthError> {
        let Some(peer) = req.extensions.get::<PeerCertificates>() else {
            return Ok(None);
        };
        let trust = self.config.trust();
        let Some(config) = trust.request_header.as_deref() else {
            return Ok(None);
        };
        let subject = config.ca.verify(peer).map_err(AuthError::Unauthenticated)?;
        let name = &subject.common_name;
        if !config.allowed_names.is_empty() && !config.allowed_names.contains(name) {
            return Err(AuthError::unauthenticated(format!(
                "the certificate of {name:?} is not one of the front proxy's \
                 (requestheader-allowed-names)"
            )));
        }
        let user = config.headers.read_user(&req.headers)?;
        Ok(user.map(|user| (user, Origin::FrontProxy)))
    }

    fn strip_credentials(&self, headers: &mut HeaderMap) {
        if let Some(config) = self.config.trust().request_header.as_deref() {
            config.headers.remove_from(headers);
        }
    }
}

#[cfg(test)]
mod tests;
