//! Encryption at rest: AES-256-GCM under keys that are configured by name.
//!
//! A stored value is `enc:aesgcm:v1:<key name>:`, 32 random bytes, and the ciphertext with its tag.
//!
//! The cipher key of each value is derived from the configured secret and the random bytes (HKDF-SHA256). So there is no
//! limit on the number of writes, as there would be with one key and random nonces. The store key is authenticated with
//! the value, so a value that is copied to another store key cannot be read.

mod config;
#[cfg(test)]
mod tests;

use std::fmt;

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use aws_lc_rs::error::Unspecified;
use aws_lc_rs::hkdf::{HKDF_SHA256, Prk, Salt};
use bytes::{BufMut, Bytes, BytesMut};

pub use self::config::ConfigError;
use super::{RestoredValue, ValueTransformer};
use crate::store::Error;

/// The first bytes of every encrypted value. Plain values are JSON, so they never begin with it.
const ENCRYPTED_PREFIX: &[u8] = b"enc:";
const AES_GCM_PREFIX: &str = "enc:aesgcm:v1:";
/// The number of random bytes in a stored value.
const SALT_BYTES: usize = 32;
/// The length of the authentication tag, in bytes.
const TAG_BYTES: usize = 16;
/// Longest name of a key, in bytes.
const MAX_NAME_BYTES: usize = 64;
/// Makes the derived keys differ from those of other uses of the same secret.
const PURPOSE: &[u8] = b"aggregated-api store value v1";

/// The configured encryption keys. The first one encrypts new values. `Debug` shows only the names of keys.
pub struct Encryption {
    providers: Vec<Provider>,
}

#[derive(Debug)]
enum Provider {
    AesGcm(Vec<Key>),
    /// Values are not encrypted.
    Identity,
}

/// A configured encryption key. `prefix` is the start of each value that it has encrypted.
struct Key {
    name: String,
    prefix: Bytes,
    secret: Prk,
}

impl fmt::Debug for Encryption {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(&self.providers).finish()
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}

impl Encryption {
    /// Values are not encrypted. Reading an encrypted one is an error that names its key.
    pub fn none() -> Self {
        Self {
            providers: vec![Provider::Identity],
        }
    }

    /// Reads an `EncryptionConfiguration` of `apiserver.config.k8s.io/v1` with the providers `aesgcm`
    /// and `identity`, for all resources.
    ///
    /// # Errors
    /// The configuration is invalid or not supported. The message names the field and never contains a secret.
    pub fn from_yaml(text: &str) -> Result<Self, ConfigError> {
        config::parse(text)
    }

    /// The key that encrypts new values. It is `None` if they are not encrypted.
    fn write_key(&self) -> Option<&Key> {
        match self.providers.first() {
            Some(Provider::AesGcm(keys)) => keys.first(),
            Some(Provider::Identity) | None => None,
        }
    }

    fn keys(&self) -> impl Iterator<Item = &Key> {
        self.providers.iter().flat_map(|provider| match provider {
            Provider::AesGcm(keys) => keys.as_slice(),
            Provider::Identity => &[],
        })
    }

    fn reads_plain(&self) -> bool {
        let is_plain = |provider| matches!(provider, &Provider::Identity);
        self.providers.iter().any(is_plain)
    }
}

impl ValueTransformer for Encryption {
    fn transform_to_storage(&self, key: &str, value: Bytes) -> Result<Bytes, Error> {
        match self.write_key() {
            None => Ok(value),
            Some(write_key) => write_key.encrypt(key, &value),
        }
    }

    fn transform_from_storage(&self, key: &str, stored: Bytes) -> Result<RestoredValue, Error> {
        let write_key_name = self.write_key().map(|write_key| &write_key.name);
        if !stored.starts_with(ENCRYPTED_PREFIX) {
            if !self.reads_plain() {
                return Err(Error::Unreadable(format!(
                    "{key} is not encrypted, and the encryption configuration does not allow that; \
                     add the provider identity as the last one until the server has started once"
                )));
            }
            return Ok(RestoredValue {
                value: stored,
                stale: write_key_name.is_some(),
            });
        }
        for encryption_key in self.keys() {
            if let Some(ciphertext) = stored.strip_prefix(&encryption_key.prefix[..]) {
                return Ok(RestoredValue {
                    value: encryption_key.decrypt(key, ciphertext)?,
                    stale: write_key_name != Some(&encryption_key.name),
                });
            }
        }
        Err(Error::Unreadable(format!(
            "{key} is encrypted with {}, which the encryption configuration does not have; add it \
             behind the key that writes",
            describe_key(&stored)
        )))
    }

    fn overhead(&self) -> usize {
        // The 1 is the colon after the name of the key.
        self.write_key().map_or(0, |_| {
            AES_GCM_PREFIX.len() + MAX_NAME_BYTES + 1 + SALT_BYTES + TAG_BYTES
        })
    }
}

/// Describes the key of an encrypted value, for an error message.
fn describe_key(stored: &[u8]) -> String {
    let name = stored
        .strip_prefix(AES_GCM_PREFIX.as_bytes())
        .and_then(|rest| rest.split(|&byte| byte == b':').next())
        .and_then(|name| std::str::from_utf8(name).ok());
    match name {
        Some(name) => format!("the key {name:?}"),
        None => "a provider".to_owned(),
    }
}

impl Key {
    fn new(name: String, secret: &[u8]) -> Self {
        Self {
            prefix: Bytes::from(format!("{AES_GCM_PREFIX}{name}:")),
            secret: Salt::new(HKDF_SHA256, &[]).extract(secret),
            name,
        }
    }

    /// The cipher of the value with this salt.
    fn cipher(&self, salt: &[u8]) -> Result<LessSafeKey, Unspecified> {
        let info = [PURPOSE, salt];
        let derived = self.secret.expand(&info, &AES_256_GCM)?;
        Ok(LessSafeKey::new(UnboundKey::from(derived)))
    }

    fn encrypt(&self, store_key: &str, value: &[u8]) -> Result<Bytes, Error> {
        let salt: [u8; SALT_BYTES] = rand::random();
        let mut ciphertext = value.to_vec();
        self.cipher(&salt)
            .and_then(|cipher| {
                let aad = Aad::from(store_key.as_bytes());
                cipher.seal_in_place_append_tag(nonce(), aad, &mut ciphertext)
            })
            .map_err(|Unspecified| {
                Error::Unreadable(format!("the value of {store_key} cannot be encrypted"))
            })?;
        let mut stored = BytesMut::with_capacity(self.prefix.len() + SALT_BYTES + ciphertext.len());
        stored.put_slice(&self.prefix);
        stored.put_slice(&salt);
        stored.put_slice(&ciphertext);
        Ok(stored.freeze())
    }

    fn decrypt(&self, store_key: &str, ciphertext: &[u8]) -> Result<Bytes, Error> {
        let value = ciphertext
            .split_at_checked(SALT_BYTES)
            .and_then(|(salt, ciphertext)| {
                let mut value = ciphertext.to_vec();
                let aad = Aad::from(store_key.as_bytes());
                let cipher = self.cipher(salt).ok()?;
                let length = cipher.open_in_place(nonce(), aad, &mut value).ok()?.len();
                value.truncate(length);
                Some(Bytes::from(value))
            });
        value.ok_or_else(|| {
            Error::Unreadable(format!(
                "{store_key} is encrypted with the key {:?}, but its configured secret does not open it: \
                 either the secret has changed, and must be restored under this name, or the value \
                 was damaged",
                self.name
            ))
        })
    }
}

/// The nonce is constant because each cipher encrypts only one value.
fn nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; NONCE_LEN])
}
