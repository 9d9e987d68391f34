//! The content of a proxy's Secret: either the one password of all its clients, or the key that signs a login for each lease.

use std::collections::BTreeMap;

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt;

use crate::logins::{LoginKind, MIN_KEY_LENGTH, SigningKey};
use crate::proxy::ExitSession;
use crate::proxy_credentials::Credentials;

const USERNAME: &str = "username";
const PASSWORD: &str = "password";
/// The name of the Secret's entry that has the signing key. It differs from `password`, so that the key is never
/// handed out as a password.
const LEASE_KEY: &str = "leaseKey";

/// The password or the signing key of a proxy. The debug format does not show it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ProxySecret {
    /// The login of all clients.
    Password(Credentials),
    /// The key of a proxy with `auth.perLease`.
    Key(SigningKey),
}

/// Why a Secret cannot be used. The message has the remedy.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The Secret lacks a key. The fields are the names of the Secret and of that key.
    #[error("Secret {0} has no key {1}: add it")]
    Missing(String, String),
    /// A value is not text. The fields are the names of the Secret and of its key.
    #[error("key {1} of Secret {0} is not UTF-8 text")]
    NotText(String, String),
    /// The signing key is too short. The field is the name of the Secret.
    #[error(
        "key {LEASE_KEY} of Secret {0} has fewer than {MIN_KEY_LENGTH} characters, so a holder could guess it: make one \
         with openssl rand -hex 32"
    )]
    ShortKey(String),
}

/// Reads one key of a Secret as text.
pub fn text(secret: &Secret, key: &str) -> Result<String, Error> {
    let value = secret
        .data
        .as_ref()
        .and_then(|data| data.get(key))
        .ok_or_else(|| Error::Missing(secret.name_any(), key.into()))?;
    String::from_utf8(value.0.clone()).map_err(|_| Error::NotText(secret.name_any(), key.into()))
}

impl LoginKind {
    /// The keys that a Secret needs for this kind, as a part of a sentence.
    pub fn describe_keys(self) -> &'static str {
        match self {
            Self::Shared => "the keys username and password",
            Self::PerLease => "the key leaseKey",
        }
    }
}

impl ProxySecret {
    /// All keys of a Secret that one of the kinds uses.
    pub const KEYS: [&str; 3] = [USERNAME, PASSWORD, LEASE_KEY];

    /// Reads what a proxy with this kind of login needs. The Secret needs no user name if the template in a gateway's
    /// `session` does not use it.
    pub fn read(
        secret: &Secret,
        kind: LoginKind,
        session: Option<&ExitSession>,
    ) -> Result<Self, Error> {
        if kind == LoginKind::PerLease {
            let key = SigningKey::new(&text(secret, LEASE_KEY)?)
                .ok_or_else(|| Error::ShortKey(secret.name_any()))?;
            return Ok(Self::Key(key));
        }
        let username = if session.is_none_or(ExitSession::needs_username) {
            text(secret, USERNAME)?
        } else {
            String::new()
        };
        let password = text(secret, PASSWORD)?;
        Ok(Self::Password(Credentials { username, password }))
    }

    /// Reads the signing key of a Secret, or else its password. It is for Secrets that the operator has written, which never
    /// have both.
    pub fn read_any(secret: &Secret) -> Option<Self> {
        let read = |kind| Self::read(secret, kind, None).ok();
        read(LoginKind::PerLease).or_else(|| read(LoginKind::Shared))
    }

    /// The keys and values with which this password or key is stored in a Secret.
    pub fn to_data(&self) -> BTreeMap<String, ByteString> {
        let entry = |key: &str, text: &str| (key.to_owned(), ByteString(text.into()));
        match self {
            Self::Password(credentials) => BTreeMap::from([
                entry(USERNAME, &credentials.username),
                entry(PASSWORD, &credentials.password),
            ]),
            Self::Key(key) => BTreeMap::from([entry(LEASE_KEY, key.reveal())]),
        }
    }

    /// How clients log in.
    pub fn kind(&self) -> LoginKind {
        match self {
            Self::Password(_) => LoginKind::Shared,
            Self::Key(_) => LoginKind::PerLease,
        }
    }

    /// The login of all clients, if they share one.
    pub fn password(&self) -> Option<&Credentials> {
        match self {
            Self::Password(credentials) => Some(credentials),
            Self::Key(_) => None,
        }
    }

    /// The password or the key itself, which no message may contain.
    pub fn reveal(&self) -> &str {
        match self {
            Self::Password(credentials) => &credentials.password,
            Self::Key(key) => key.reveal(),
        }
    }

    /// The signing key, if each lease has its own login.
    pub fn key(&self) -> Option<&SigningKey> {
        match self {
            Self::Key(key) => Some(key),
            Self::Password(_) => None,
        }
    }
}
