//! Parses ConfigMap `kube-system/extension-apiserver-authentication`, which [`super::config_map`] reads.
//!
//! It says whom the server trusts: the CA of users' certificates, and the CA and headers of the front proxy, which is
//! kube-apiserver when it passes a request on.

use std::{collections::BTreeMap, sync::Arc};

use http::HeaderName;
use runtime_kit::{Clock, chain};
use thiserror::Error;

use super::ca::{CaBundle, CaBundleError};
use super::identity_headers::IdentityHeaders;

/// Name of the ConfigMap, for messages.
const CONFIG_MAP: &str = "kube-system/extension-apiserver-authentication";

const CLIENT_CA: &str = "client-ca-file";
pub(super) const PROXY_CA: &str = "requestheader-client-ca-file";
const ALLOWED_NAMES: &str = "requestheader-allowed-names";
const USERNAME_HEADERS: &str = "requestheader-username-headers";
const UID_HEADERS: &str = "requestheader-uid-headers";
const GROUP_HEADERS: &str = "requestheader-group-headers";
const EXTRA_PREFIXES: &str = "requestheader-extra-headers-prefix";

/// An invalid key of the ConfigMap.
#[derive(Debug, Error)]
pub(crate) enum ConfigMapError {
    /// A bundle of certificates is not usable.
    #[error("key {key}")]
    Ca {
        /// Key of the ConfigMap.
        key: &'static str,
        /// What is wrong with the bundle.
        #[source]
        source: CaBundleError,
    },
    /// A list is not a JSON array of strings.
    #[error("key {key} must be a JSON array of strings")]
    List {
        /// Key of the ConfigMap.
        key: &'static str,
        /// Where it is malformed.
        #[source]
        source: serde_json::Error,
    },
    /// A header has a name that no HTTP header can have.
    #[error("key {key} names {name:?}, which is not a header name")]
    Header {
        /// Key of the ConfigMap.
        key: &'static str,
        /// The name.
        name: String,
    },
    /// There is a CA of the front proxy, but no header for the user name.
    #[error("key {USERNAME_HEADERS} names no header although {PROXY_CA} is set")]
    NoUsernameHeader,
}

/// How to authenticate the front proxy and read its headers.
#[derive(Debug)]
pub(crate) struct RequestHeaderConfig {
    /// Authorities that sign the front proxy's certificate.
    pub(crate) ca: Arc<CaBundle>,
    /// The common names that the front proxy's certificate may have. An empty list allows all.
    pub(crate) allowed_names: Vec<String>,
    /// Headers with the user.
    pub(crate) headers: IdentityHeaders,
}

/// The authorities that the cluster trusts. `None` disables that way to authenticate.
#[derive(Clone, Debug, Default)]
pub(crate) struct Trust {
    /// Authorities that sign users' client certificates.
    pub(crate) client_ca: Option<Arc<CaBundle>>,
    /// The front proxy.
    pub(crate) request_header: Option<Arc<RequestHeaderConfig>>,
}

/// Parses the data of the ConfigMap. An absent key disables its way to authenticate. An invalid one logs a
/// warning and keeps the value of `before`.
pub(super) fn parse(
    data: &BTreeMap<String, String>,
    before: &Trust,
    clock: &Arc<dyn Clock>,
) -> Trust {
    let client_ca = parse_ca(data, CLIENT_CA, before.client_ca.as_ref(), clock);
    let request_header = parse_request_header(data, before.request_header.as_ref(), clock);
    Trust {
        client_ca: or_last_valid(client_ca, before.client_ca.as_ref()),
        request_header: or_last_valid(request_header, before.request_header.as_ref()),
    }
}

/// Returns the value that was read. If it is invalid, this logs a warning and returns the previous value, `before`.
fn or_last_valid<T>(
    read: Result<Option<Arc<T>>, ConfigMapError>,
    before: Option<&Arc<T>>,
) -> Option<Arc<T>> {
    read.unwrap_or_else(|err| {
        tracing::warn!(
            error = %chain(&err),
            "{CONFIG_MAP} has an invalid key, whose last valid value is used"
        );
        before.cloned()
    })
}

fn parse_ca(
    data: &BTreeMap<String, String>,
    key: &'static str,
    before: Option<&Arc<CaBundle>>,
    clock: &Arc<dyn Clock>,
) -> Result<Option<Arc<CaBundle>>, ConfigMapError> {
    let Some(pem) = data.get(key).filter(|pem| !pem.trim().is_empty()) else {
        return Ok(None);
    };
    // Reuse an unchanged bundle, because it has a cache.
    if let Some(before) = before.filter(|before| before.pem() == pem) {
        return Ok(Some(Arc::clone(before)));
    }
    match CaBundle::from_pem(pem, Arc::clone(clock)) {
        Ok(bundle) => Ok(Some(Arc::new(bundle))),
        Err(source) => Err(ConfigMapError::Ca { key, source }),
    }
}

fn parse_request_header(
    data: &BTreeMap<String, String>,
    before: Option<&Arc<RequestHeaderConfig>>,
    clock: &Arc<dyn Clock>,
) -> Result<Option<Arc<RequestHeaderConfig>>, ConfigMapError> {
    let Some(ca) = parse_ca(data, PROXY_CA, before.map(|config| &config.ca), clock)? else {
        return Ok(None);
    };
    let config = RequestHeaderConfig {
        ca,
        allowed_names: parse_list(data, ALLOWED_NAMES)?,
        headers: IdentityHeaders {
            username: parse_headers(data, USERNAME_HEADERS)?,
            uid: parse_headers(data, UID_HEADERS)?,
            group: parse_headers(data, GROUP_HEADERS)?,
            extra_prefixes: parse_list(data, EXTRA_PREFIXES)?
                .into_iter()
                .map(|prefix| prefix.to_ascii_lowercase())
                .collect(),
        },
    };
    if config.headers.username.is_empty() {
        return Err(ConfigMapError::NoUsernameHeader);
    }
    Ok(Some(Arc::new(config)))
}

fn parse_list(
    data: &BTreeMap<String, String>,
    key: &'static str,
) -> Result<Vec<String>, ConfigMapError> {
    match data.get(key).filter(|list| !list.trim().is_empty()) {
        None => Ok(Vec::new()),
        Some(list) => {
            serde_json::from_str(list).map_err(|source| ConfigMapError::List { key, source })
        },
    }
}

fn parse_headers(
    data: &BTreeMap<String, String>,
    key: &'static str,
) -> Result<Vec<HeaderName>, ConfigMapError> {
    parse_list(data, key)?
        .into_iter()
        .map(|name| {
            HeaderName::from_bytes(name.as_bytes())
                .map_err(|_| ConfigMapError::Header { key, name })
        })
        .collect()
}

impl Trust {
    /// Whether nothing changed. [`parse`] reuses unchanged bundles, so pointers are compared.
    pub(super) fn is_same(&self, other: &Self) -> bool {
        let same_client = match (&self.client_ca, &other.client_ca) {
            (None, None) => true,
            (Some(ours), Some(theirs)) => Arc::ptr_eq(ours, theirs),
            (None, Some(_)) | (Some(_), None) => false,
        };
        let same_proxy = match (&self.request_header, &other.request_header) {
            (None, None) => true,
            (Some(ours), Some(theirs)) => ours.is_same(theirs),
            (None, Some(_)) | (Some(_), None) => false,
        };
        same_client && same_proxy
    }
}

impl RequestHeaderConfig {
    fn is_same(&self, other: &Self) -> bool {
        let Self {
            ca,
            allowed_names,
            headers,
        } = self;
        Arc::ptr_eq(ca, &other.ca)
            && *allowed_names == other.allowed_names
            && *headers == other.headers
    }
}

#[cfg(test)]
mod tests;
