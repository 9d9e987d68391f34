//! Authenticates users by client certificates of the cluster's client CA.

use std::{collections::BTreeMap, sync::Arc};

use async_trait::async_trait;
use http::request;

use super::{AuthError, Authenticator, DelegatedConfig, Origin, PeerCertificates, User};

/// Extra attribute that names the credential, for audit.
const CREDENTIAL_ID: &str = "authentication.kubernetes.io/credential-id";

/// The common name of the certificate is the user, and the organizations are the groups.
#[derive(Debug)]
pub(crate) struct ClientCertificate {
    config: Arc<DelegatedConfig>,
}

impl ClientCertificate {
    pub(crate) fn new(config: Arc<DelegatedConfig>) -> Self {
        Self { config }
    }
}

#[async_trait]
impl Authenticator for ClientCertificate {
    async fn authenticate(
        &self,
        req: &request::Parts,
    ) -> Result<Option<(User, Origin)>, AuthError> {
        let Some(peer) = req.extensions.get::<PeerCertificates>() else {
            return Ok(None);
        };
        let trust = self.config.trust();
        let Some(ca) = trust.client_ca.as_deref() else {
            return Ok(None);
        };
        let subject = ca.verify(peer).map_err(AuthError::Unauthenticated)?;
        if subject.common_name.is_empty() {
            return Ok(None);
        }
        let user = User {
            name: subject.common_name.clone(),
            uid: subject.uid.clone(),
            groups: subject.organizations.clone(),
            extra: BTreeMap::from([(
                CREDENTIAL_ID.to_owned(),
                vec![format!("X509SHA256={}", subject.sha256)],
            )]),
        };
        Ok(Some((user, Origin::Direct)))
    }
}

#[cfg(test)]
mod tests;
