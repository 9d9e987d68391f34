//! The configuration file, an `EncryptionConfiguration` as for kube-apiserver.
//!
//! Fields and checks are those of k8s.io/apiserver (`pkg/apis/apiserver/v1` and
//! `pkg/apis/apiserver/validation/validation_encryption.go`). Only the resource `*.*` is supported: all values are
//! encrypted.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::{Encryption, Key, MAX_NAME_BYTES, Provider};

const API_VERSION: &str = "apiserver.config.k8s.io/v1";
const KIND: &str = "EncryptionConfiguration";
/// The lengths that a secret may have, in bytes.
const SECRET_LENGTHS: [usize; 3] = [16, 24, 32];

/// Why an encryption configuration is invalid. Never contains a secret.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ConfigError(String);

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct File {
    api_version: String,
    kind: String,
    resources: Vec<Resources>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Resources {
    resources: Vec<String>,
    providers: Vec<ProviderEntry>,
}

/// An item of `providers`. The last three fields exist only so that the error can say that they are not supported.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ProviderEntry {
    aesgcm: Option<Keys>,
    identity: Option<Identity>,
    aescbc: Option<IgnoredAny>,
    secretbox: Option<IgnoredAny>,
    kms: Option<IgnoredAny>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Keys {
    keys: Vec<NamedSecret>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct NamedSecret {
    name: String,
    secret: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Identity {}

fn refused<T>(what: impl Into<String>) -> Result<T, ConfigError> {
    Err(ConfigError(what.into()))
}

/// See [`Encryption::from_yaml`].
pub(super) fn parse(text: &str) -> Result<Encryption, ConfigError> {
    let File {
        api_version,
        kind,
        resources,
    } = serde_saphyr::from_str(text).map_err(|error| unreadable(&error))?;
    if api_version != API_VERSION || kind != KIND {
        return refused(format!(
            "it is {api_version} {kind}, and must be {API_VERSION} {KIND}"
        ));
    }
    let [all_resources] = resources.as_slice() else {
        return refused("resources: must have one entry, since all that is stored is encrypted");
    };
    if all_resources.resources != ["*.*"] {
        return refused(
            "resources[0].resources: must be [\"*.*\"], since all that is stored is encrypted",
        );
    }
    if all_resources.providers.is_empty() {
        return refused("resources[0].providers: name at least one provider");
    }
    let mut providers = Vec::new();
    let mut names: Vec<&str> = Vec::new();
    for (index, entry) in all_resources.providers.iter().enumerate() {
        let place = format!("resources[0].providers[{index}]");
        providers.push(provider(&place, entry, &mut names)?);
    }
    Ok(Encryption { providers })
}

/// Checks one entry of `providers`. `place` is its path for error messages. The names of its keys are added to `names`,
/// because they must be unique in the whole file.
fn provider<'a>(
    place: &str,
    entry: &'a ProviderEntry,
    names: &mut Vec<&'a str>,
) -> Result<Provider, ConfigError> {
    let unsupported = [
        ("aescbc", &entry.aescbc),
        ("secretbox", &entry.secretbox),
        ("kms", &entry.kms),
    ];
    for (other, value) in unsupported {
        if value.is_some() {
            return refused(format!(
                "{place}: {other} is not offered; there are aesgcm and identity"
            ));
        }
    }
    let keys = match (&entry.aesgcm, &entry.identity) {
        (Some(Keys { keys }), None) => keys,
        (None, Some(Identity {})) => return Ok(Provider::Identity),
        (None, None) | (Some(_), Some(_)) => {
            return refused(format!(
                "{place}: must have one of aesgcm and identity (written as identity: {{}})"
            ));
        },
    };
    if keys.is_empty() {
        return refused(format!("{place}.aesgcm.keys: name at least one key"));
    }
    let mut parsed_keys = Vec::new();
    for (index, NamedSecret { name, secret }) in keys.iter().enumerate() {
        let place = format!("{place}.aesgcm.keys[{index}]");
        if name.is_empty() || name.len() > MAX_NAME_BYTES || name.contains(':') {
            return refused(format!(
                "{place}.name: must have 1 to {MAX_NAME_BYTES} bytes, and no colon"
            ));
        }
        if names.contains(&name.as_str()) {
            return refused(format!("{place}.name: another key has the name {name:?}"));
        }
        names.push(name);
        let Ok(secret) = STANDARD.decode(secret) else {
            return refused(format!(
                "{place}.secret: of the key {name:?} is not base64 (standard alphabet, padded)"
            ));
        };
        if !SECRET_LENGTHS.contains(&secret.len()) {
            return refused(format!(
                "{place}.secret: of the key {name:?} has {} bytes, and must have 32 (or 16, or 24)",
                secret.len()
            ));
        }
        parsed_keys.push(Key::new(name.clone(), &secret));
    }
    Ok(Provider::AesGcm(parsed_keys))
}

/// Reports the line and the cause of a parser error. Leaves out other texts of the parser, which can contain a secret.
fn unreadable(error: &serde_saphyr::Error) -> ConfigError {
    let line = error.location().map_or(1, |location| location.line());
    let text = error.without_snippet().to_string();
    let first = text.lines().next().unwrap_or_default();
    let named = ["unknown field", "missing field"]
        .into_iter()
        .find_map(|start| {
            // The parser writes, for example: unknown field `label`.
            let (_, rest) = first.split_once(start)?;
            let field = rest.split('`').nth(1)?;
            Some(format!("{start} {field:?}"))
        });
    let why = named.unwrap_or_else(|| format!("this is not the YAML of an {KIND}"));
    ConfigError(format!("line {line}: {why}"))
}
