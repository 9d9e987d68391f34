//! The user names and passwords that a proxy needs from its clients.

use std::sync::Arc;

use crawl_api::logins::LoginKind;
use crawl_api::proxy::{ExitSession, Proxy, SecretVersion};
use crawl_api::proxy_credentials::Credentials;
use crawl_api::proxy_secret::ProxySecret;
use sha2::{Digest, Sha512};

/// How clients log in to one proxy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProxyAuth {
    pub secret: SecretVersion,
    pub kind: LoginKind,
    pub is_managed: bool,
    /// Whether the instance is known to be older than the content of its Secrets.
    pub is_drifted: bool,
    /// Set for a gateway at which a part of the user name chooses the exit.
    pub session: Option<ExitSession>,
    /// The content of the Secret, or a message that says why it cannot be used and what to do. It is `None` while the
    /// Secret is unread. The allocator counts on such a proxy, but [waits for the read](crate::allocator::Allocator::wait_for_secret)
    /// before a lease gets it.
    pub credentials: Option<Result<Arc<ProxySecret>, Arc<str>>>,
}

impl ProxyAuth {
    /// Describes the login of a proxy whose Secret has not been read yet. Returns `None` if the proxy needs no
    /// credentials.
    pub(crate) fn unread(proxy: &Proxy) -> Option<Self> {
        let secret = proxy.status.as_ref()?.credentials_secret.clone()?;
        Some(Self {
            secret,
            kind: proxy.present_login_kind(),
            is_managed: proxy.is_managed(),
            is_drifted: proxy.drifted_since().is_some(),
            session: proxy.spec.exit.session.clone(),
            credentials: None,
        })
    }

    /// The user name and password for the holder of a lease. `token` is the serial number under which the lease got
    /// the proxy. At a gateway, clients with the same `seed` have the same exit.
    pub fn credentials_of(
        &self,
        proxy_uid: &str,
        token: i64,
        seed: &str,
    ) -> Result<Credentials, Arc<str>> {
        let secret = self.secret_content()?;
        match (&*secret, &self.session) {
            (ProxySecret::Key(key), _) => Ok(key.binding_login(proxy_uid, token)),
            (ProxySecret::Password(stored), None) => Ok(stored.clone()),
            (ProxySecret::Password(stored), Some(session)) => {
                Ok(session.credentials(stored, &Sha512::digest(seed).into()))
            },
            _ => Err("lease-apiserver does not know this kind of login: upgrade it".into()),
        }
    }

    /// Why the Secret cannot be used, if it cannot.
    pub fn problem(&self) -> Option<Arc<str>> {
        self.secret_content().err()
    }

    /// The content of the Secret. An unread one is an error too.
    pub(crate) fn secret_content(&self) -> Result<Arc<ProxySecret>, Arc<str>> {
        let unread = || Err(format!("Secret {} has not been read yet", self.secret.name).into());
        self.credentials.clone().unwrap_or_else(unread)
    }
}
