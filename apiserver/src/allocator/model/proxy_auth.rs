//! The user name and password that a proxy needs from its clients.

use std::sync::Arc;

use crawl_api::proxy::{ExitSession, Proxy, SecretVersion};
use crawl_api::proxy_credentials::Credentials;
use sha2::{Digest, Sha512};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProxyAuth {
    pub secret: SecretVersion,
    pub is_managed: bool,
    /// Whether the instance is known to be older than the content of its Secrets.
    pub is_drifted: bool,
    /// Of a gateway at which a part of the user name chooses the exit.
    pub session: Option<ExitSession>,
    /// What the Secret has, or why it cannot be used and what to do.
    pub credentials: Result<Arc<Credentials>, Arc<str>>,
}

impl ProxyAuth {
    /// `None` if the proxy needs no credentials.
    pub(crate) fn unread(proxy: &Proxy) -> Option<Self> {
        let secret = proxy.status.as_ref()?.credentials_secret.clone()?;
        let problem = format!("Secret {} has not been read yet", secret.name);
        Some(Self {
            secret,
            is_managed: proxy.is_managed(),
            is_drifted: proxy.drifted_since().is_some(),
            session: proxy.spec.exit.session.clone(),
            credentials: Err(problem.into()),
        })
    }

    /// What a client sends. At a gateway, clients with the same `seed` have the same exit.
    pub fn credentials_of(&self, seed: &str) -> Result<Credentials, Arc<str>> {
        let mut credentials = Credentials::clone(self.credentials.as_ref().map_err(Arc::clone)?);
        if let Some(session) = &self.session {
            let seed: [u8; 64] = Sha512::digest(seed).into();
            credentials = session.credentials(&credentials, &seed);
        }
        Ok(credentials)
    }

    pub fn problem(&self) -> Option<Arc<str>> {
        self.credentials.as_ref().err().cloned()
    }
}
