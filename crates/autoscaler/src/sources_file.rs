//! The file with the Prometheus servers (`--metric-sources`). It is read once at the start.
//!
//! ```yaml
//! sources:
//! - name: main
//!   url: https://prometheus.monitoring.svc:9090
//!   caFile: /etc/prometheus/ca.crt
//!   bearerTokenFile: /etc/prometheus/token
//! ```

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use http::header::{AUTHORIZATION, CONTENT_LENGTH, CONTENT_TYPE};
use http::{HeaderMap, HeaderName, HeaderValue};
use runtime_kit::text_file;
use serde::Deserialize;
use url::Url;

/// The settings of a Prometheus server.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct SourceConfig {
    /// The value of `MetricProfile.spec.source`.
    pub(super) name: String,
    /// The address, without `/api/v1`.
    pub(super) url: Url,
    /// Further authorities that may sign the server's certificate.
    pub(super) ca_file: Option<PathBuf>,
    pub(super) bearer_token_file: Option<PathBuf>,
    pub(super) basic_auth: Option<BasicAuth>,
    /// Sent with each query, such as the tenant for Mimir and Cortex.
    #[serde(default)]
    pub(super) headers: Headers,
    /// Further parameters of each query, such as `dedup` for Thanos.
    #[serde(default)]
    pub(super) params: BTreeMap<String, Param>,
    /// How many queries run at once.
    #[serde(default = "default_concurrency")]
    pub(super) max_concurrent_queries: usize,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct BasicAuth {
    pub(super) username: String,
    pub(super) password_file: PathBuf,
}

/// HTTP headers whose names and values were checked when the file was parsed.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(try_from = "BTreeMap<String, String>")]
pub(super) struct Headers(pub(super) HeaderMap);

impl TryFrom<BTreeMap<String, String>> for Headers {
    type Error = String;

    fn try_from(texts: BTreeMap<String, String>) -> Result<Self, String> {
        let mut headers = HeaderMap::new();
        for (text, value) in texts {
            let name = HeaderName::try_from(&text).map_err(|_| {
                format!("headers: {text:?} is no name of a header: use letters, digits and dashes")
            })?;
            if name == CONTENT_TYPE || name == CONTENT_LENGTH {
                return Err(format!("headers: the operator sets {text}: remove it"));
            }
            let mut value = HeaderValue::from_bytes(value.as_bytes()).map_err(|_| {
                format!("headers: the value of {text} must be one line of printable characters")
            })?;
            value.set_sensitive(true);
            let earlier = headers.insert(name, value);
            if earlier.is_some() {
                return Err(format!(
                    "headers: {text} is there twice: remove one of them"
                ));
            }
        }
        Ok(Self(headers))
    }
}

/// The values of a parameter.
#[derive(Clone, Debug, Deserialize)]
#[serde(
    untagged,
    expecting = "params: write text, true, false, a whole number or a list of these, and put other numbers in quotes"
)]
pub(super) enum Param {
    Text(String),
    Switch(bool),
    Number(i64),
    Several(Vec<Self>),
}

impl Param {
    fn values(&self) -> Vec<String> {
        match self {
            Self::Text(text) => vec![text.clone()],
            Self::Switch(switch) => vec![switch.to_string()],
            Self::Number(number) => vec![number.to_string()],
            Self::Several(values) => values.iter().flat_map(Self::values).collect(),
        }
    }
}

impl SourceConfig {
    /// The names and values of `params`. A name may repeat.
    pub(super) fn params(&self) -> impl Iterator<Item = (String, String)> {
        self.params.iter().flat_map(|(name, param)| {
            param
                .values()
                .into_iter()
                .map(|value| (name.clone(), value))
        })
    }
}

fn default_concurrency() -> usize {
    16
}

#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("cannot read the metric sources {}", path.display())]
    Read {
        path: PathBuf,
        source: std::io::Error,
    },
    #[error("{}: {problem}", path.display())]
    Content { path: PathBuf, problem: String },
}

pub(super) fn read(path: &Path) -> Result<Vec<SourceConfig>, Error> {
    let file = std::fs::read(path).map_err(|source| Error::Read {
        path: path.into(),
        source,
    })?;
    let invalid = |problem| Error::Content {
        path: path.into(),
        problem,
    };
    let text = text_file::decode_yaml(&file).map_err(|error| invalid(error.to_string()))?;
    parse(&text).map_err(invalid)
}

/// Parses the YAML and checks each source. The error tells the administrator what to change.
fn parse(text: &str) -> Result<Vec<SourceConfig>, String> {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Content {
        sources: Vec<SourceConfig>,
    }
    let Content { sources } =
        serde_saphyr::from_str(text).map_err(|error| error.without_snippet().to_string())?;
    for (index, source) in sources.iter().enumerate() {
        let SourceConfig {
            name,
            url,
            bearer_token_file,
            basic_auth,
            max_concurrent_queries,
            ..
        } = source;
        if name.is_empty() {
            return Err(format!("source number {} needs a name", index + 1));
        }
        if sources.iter().take(index).any(|other| other.name == *name) {
            return Err(format!(
                "two sources have the name {name}: rename one of them"
            ));
        }
        if !matches!(url.scheme(), "http" | "https") {
            return Err(format!(
                "the url of {name} must begin with http:// or https://"
            ));
        }
        if !url.username().is_empty() || url.password().is_some() {
            return Err(format!(
                "the url of {name} has credentials: use basicAuth instead"
            ));
        }
        if bearer_token_file.is_some() && basic_auth.is_some() {
            return Err(format!(
                "{name} has bearerTokenFile and basicAuth: remove one of them"
            ));
        }
        let has_credentials = bearer_token_file.is_some() || basic_auth.is_some();
        if source.headers.0.contains_key(AUTHORIZATION) && has_credentials {
            return Err(format!(
                "{name} has the header Authorization, and bearerTokenFile or basicAuth: remove one of them"
            ));
        }
        let in_url = url.query_pairs().map(|(param, _)| param.into_owned());
        let mut params = in_url.chain(source.params.keys().cloned());
        if let Some(param) =
            params.find(|param| matches!(param.as_str(), "query" | "time" | "timeout"))
        {
            return Err(format!(
                "the operator decides the parameter {param}: remove it from {name}"
            ));
        }
        if *max_concurrent_queries == 0 {
            return Err(format!("maxConcurrentQueries of {name} must be at least 1"));
        }
    }
    Ok(sources)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_files_are_refused_with_what_to_change() {
        let source = |fields: &str| format!("sources:\n- {{name: main, {fields}}}\n");
        // `problem` is a part of the expected error, or None for a valid file.
        for (text, problem) in [
            (source("url: 'http://p:9090'"), None),
            (
                source(
                    "url: 'http://p', headers: {X-Scope-OrgID: 7}, params: {dedup: true, a: [b, 1]}",
                ),
                None,
            ),
            (
                source("url: 'http://p', headers: {'X Scope': a}"),
                Some("no name of a header"),
            ),
            (
                source(r#"url: 'http://p', headers: {X: "a\nb"}"#),
                Some("one line"),
            ),
            (
                source("url: 'http://p', headers: {X: a, x: b}"),
                Some("twice"),
            ),
            (
                source("url: 'http://p', headers: {Content-Type: a}"),
                Some("remove it"),
            ),
            (
                source("url: 'http://p', headers: {Authorization: a}, bearerTokenFile: /t"),
                Some("remove one"),
            ),
            (
                source("url: 'http://p', params: {time: '5'}"),
                Some("parameter time"),
            ),
            (source("url: 'http://p/?query=up'"), Some("parameter query")),
            (
                source("url: 'http://p', params: {a: {b: c}}"),
                Some("params: write text"),
            ),
            (source("url: 'ftp://p'"), Some("http:// or https://")),
            (source("url: 'http://a:b@p'"), Some("use basicAuth instead")),
            (source("url: 'http://p', token: x"), Some("token")),
            (
                source("url: 'http://p', maxConcurrentQueries: 0"),
                Some("at least 1"),
            ),
            (
                source(
                    "url: 'http://p', bearerTokenFile: /t, basicAuth: {username: u, passwordFile: /p}",
                ),
                Some("remove one"),
            ),
            (
                "sources:\n- {name: a, url: 'http://p'}\n- {name: a, url: 'http://q'}\n".into(),
                Some("rename one"),
            ),
        ] {
            let found = parse(&text).map(drop);
            match (found, problem) {
                (Ok(()), None) => {},
                (Err(found), Some(problem)) => assert!(found.contains(problem), "{found}"),
                (found, _) => panic!("{text}: {found:?}"),
            }
        }
    }
}
