//! Quotes a proxy's answer for error messages and logs.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use crawl_api::proxy_credentials::Credentials;
use http::{HeaderMap, HeaderName, StatusCode};
use percent_encoding::percent_decode_str;

/// The longest quotation. It leaves room for a few words of our own in a message of 200 characters.
const MAX_CHARS: usize = 160;
const ELLIPSIS: &str = "...";
const HIDDEN: &str = "***";

/// Quotes the status line and the error headers of a response, such as `407 TRAFFIC_EXHAUSTED` or
/// `502 Bad Gateway (x-brd-err-code: client_10100)`. An empty `reason` stands for the usual phrase of the status.
///
/// The result has at most 160 characters, and contains neither control characters nor the password of `credentials`.
pub fn quote_answer(
    status: StatusCode,
    reason: &[u8],
    headers: &HeaderMap,
    credentials: Option<&Credentials>,
) -> String {
    let mut text = String::from_utf8_lossy(reason).into_owned();
    if text.trim().is_empty() {
        text = status.canonical_reason().unwrap_or_default().into();
    }
    let errors: Vec<String> = headers
        .iter()
        .filter(|(name, _)| is_error_header(name))
        .map(|(name, value)| format!("{name}: {}", String::from_utf8_lossy(value.as_bytes())))
        .collect();
    if !errors.is_empty() {
        text = format!("{text} ({})", errors.join(", "));
    }
    if let Some(credentials) = credentials {
        text = hide_password(&text, credentials);
    }
    let line = format!("{} {}", status.as_str(), text.trim());
    shorten(escape(line.trim_end()))
}

/// Whether a header explains an error. Besides the standard header of RFC 9209, each vendor has its own, such as
/// `X-Squid-Error` or `X-Webshare-Reason`.
fn is_error_header(name: &HeaderName) -> bool {
    let mut words = name.as_str().split(['-', '_']);
    name == "proxy-status" || words.any(|word| word.starts_with("err") || word == "reason")
}

/// Replaces the password in all its usual encodings, because some proxies repeat the login or the request in their answer.
fn hide_password(text: &str, Credentials { username, password }: &Credentials) -> String {
    if password.is_empty() {
        return text.to_owned();
    }
    let forms = [
        STANDARD_NO_PAD.encode(format!("{username}:{password}")),
        STANDARD_NO_PAD.encode(password),
        // A quoted string has this form, and a query string has the next one.
        password.replace('\\', "\\\\").replace('"', "\\\""),
        password.replace(' ', "+"),
        password.trim().to_owned(),
    ];
    let hide = |text: &str| {
        forms
            .iter()
            .filter(|form| !form.is_empty())
            .fold(text.to_owned(), |text, form| text.replace(form, HIDDEN))
    };
    // Encoders disagree about which characters need a percent sign, so we decode the text and search it again.
    hide(&percent_decode_str(&hide(text)).decode_utf8_lossy())
}

/// Escapes control characters and invisible ones, but leaves quotes and backslashes as they are.
fn escape(text: &str) -> String {
    text.chars()
        .map(|char| match char {
            '"' | '\'' | '\\' => char.to_string(),
            _ => char.escape_debug().to_string(),
        })
        .collect()
}

fn shorten(text: String) -> String {
    if text.chars().count() <= MAX_CHARS {
        return text;
    }
    let start = text.chars().take(MAX_CHARS - ELLIPSIS.len());
    start.chain(ELLIPSIS.chars()).collect()
}
