//! Parses the Secret that a pool names in `external.listFrom`. The Secret either has the list of
//! proxies itself, or says where to download it.
//!
//! The URL has a fixed key. If the pool could name the key, anyone who may create pools could make
//! the operator call any URL in any Secret.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use crawl_api::conditions as c;
use crawl_api::endpoint::Scheme;
use crawl_api::pool::ListSecretRef;
use http::HeaderValue;
use k8s_openapi::ByteString;
use runtime_kit::text_file;
use url::Url;

use super::secrets::Unreadable;

// The keys of the Secret that have a fixed meaning.
const URL: &str = "list-url";
const AUTHORIZATION: &str = "authorization";
const REFRESH: &str = "refresh-seconds";
const SCHEME: &str = "default-scheme";

const DEFAULT_REFRESH_SECONDS: u64 = 600;
const REFRESH_SECONDS: RangeInclusive<u64> = 5..=86_400;

/// Where a list comes from.
pub(in crate::pool) enum Source<'a> {
    /// The list itself, and the scheme for proxies that name none.
    File(&'a [u8], Scheme),
    Remote(RemoteList),
}

/// Where and how a list is downloaded. It has no debug format, because vendors put API keys into the URL.
#[derive(Clone, PartialEq, Eq)]
pub(in crate::pool) struct RemoteList {
    pub url: Url,
    pub authorization: Option<HeaderValue>,
    pub refresh: Duration,
    pub scheme: Scheme,
}

/// Finds the source of the list in the `data` of a Secret. Errors never quote a value.
pub(in crate::pool) fn parse<'a>(
    ListSecretRef { name, key }: &ListSecretRef,
    data: &'a BTreeMap<String, ByteString>,
) -> Result<Source<'a>, Unreadable> {
    let invalid = |key: &str, problem: &str| Unreadable {
        reason: c::REASON_LIST_SOURCE_INVALID,
        message: format!("key {key} of Secret {name} {problem}"),
    };
    let text = |key: &str| match data.get(key).map(|file| text_file::decode_value(&file.0)) {
        Some(Ok(text)) => Ok(Some(text.trim().to_owned())),
        Some(Err(problem)) => Err(invalid(key, &format!("cannot be used, because {problem}"))),
        None => Ok(None),
    };
    let scheme = match text(SCHEME)? {
        Some(written) => proxy_list::parse_scheme(&written)
            .map_err(|_| invalid(SCHEME, "must be http, https or socks5"))?,
        None => Scheme::Http,
    };
    let Some(url_text) = text(URL)? else {
        let file = data.get(key).ok_or_else(|| {
            let message =
                format!("Secret {name} has no key {key}: add it, or {URL} to download the list");
            Unreadable::missing(key, message)
        })?;
        return Ok(Source::File(&file.0, scheme));
    };
    let known = [URL, AUTHORIZATION, REFRESH, SCHEME];
    if let Some(other) = data.keys().find(|key| !known.contains(&key.as_str())) {
        let problem =
            format!("cannot be used with {URL}: only {AUTHORIZATION}, {REFRESH} and {SCHEME} can");
        return Err(invalid(other, &problem));
    }
    let url = parse_url(&url_text).map_err(|problem| invalid(URL, problem))?;
    let authorization = match text(AUTHORIZATION)? {
        Some(written) => Some(
            parse_authorization(written, &url)
                .map_err(|problem| invalid(AUTHORIZATION, problem))?,
        ),
        None => None,
    };
    let refresh = match text(REFRESH)? {
        Some(written) => parse_refresh(&written).map_err(|problem| invalid(REFRESH, &problem))?,
        None => Duration::from_secs(DEFAULT_REFRESH_SECONDS),
    };
    Ok(Source::Remote(RemoteList {
        url,
        authorization,
        refresh,
        scheme,
    }))
}

/// Parses the URL of a list. The error says what is wrong with it.
fn parse_url(text: &str) -> Result<Url, &'static str> {
    // `Url::parse` drops line breaks, and would join two URLs into one.
    let is_one_line = !text.contains(['\n', '\r']);
    match Url::parse(text) {
        Ok(url) if is_one_line && matches!(url.scheme(), "http" | "https") => Ok(url),
        Ok(_) | Err(_) => Err("must be one http:// or https:// URL"),
    }
}

/// Parses the header `Authorization` for this URL. The error says what is wrong with it.
fn parse_authorization(text: String, url: &Url) -> Result<HeaderValue, &'static str> {
    let Ok(mut value) = HeaderValue::try_from(text.into_bytes()) else {
        return Err("must be one line, such as: Bearer TOKEN");
    };
    if !url.username().is_empty() {
        return Err("cannot be used with a URL that has a user name");
    }
    value.set_sensitive(true);
    Ok(value)
}

/// Parses the seconds between two downloads. The error says what is wrong with them.
fn parse_refresh(text: &str) -> Result<Duration, String> {
    if let Ok(seconds) = text.parse::<u64>()
        && REFRESH_SECONDS.contains(&seconds)
    {
        return Ok(Duration::from_secs(seconds));
    }
    let (min, max) = REFRESH_SECONDS.into_inner();
    Err(format!("must be a number from {min} to {max}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wrong_key_is_named_and_not_quoted() {
        let secret = ListSecretRef {
            name: "vendor".into(),
            key: "proxies".into(),
        };
        for (key, value) in [
            (URL, "vendor.example/hunter2"),
            (URL, "ftp://vendor.example/hunter2"),
            (
                URL,
                "https://vendor.example/1\nhttps://vendor.example/hunter2",
            ),
            (AUTHORIZATION, "Token\nhunter2"),
            (AUTHORIZATION, "Token hunter2\u{fffd}"),
            (REFRESH, "10m"),
            (REFRESH, "0"),
            (SCHEME, "hunter2"),
            ("refreshSeconds", "60"),
            ("proxies", "vendor.example:80:me:hunter2"),
        ] {
            let data = [(URL, "https://vendor.example/hunter2\n"), (key, value)]
                .map(|(key, value)| (key.to_owned(), ByteString(value.into())));
            let message = parse(&secret, &data.into()).err().unwrap().message;
            assert!(message.starts_with(&format!("key {key} of")), "{message}");
            assert!(!message.contains("hunter2"), "{message}");
        }
    }

    #[test]
    fn a_key_that_no_secret_can_have_is_invalid_unless_the_list_is_downloaded() {
        let reference = ListSecretRef {
            name: "list".to_owned(),
            key: "k;echo KEY$(id)".to_owned(),
        };
        let problem = parse(&reference, &BTreeMap::new()).err().unwrap();
        assert_eq!(problem.reason, c::REASON_INVALID_REFERENCE);
        assert!(
            problem
                .message
                .starts_with("spec.external.listFrom.secretRef.key"),
            "{problem:?}"
        );
        let url = ByteString(b"https://vendor.example/list".to_vec());
        assert!(parse(&reference, &[(URL.to_owned(), url)].into()).is_ok());
    }
}
