//! Checks of the values that several provider types have in the providers file. In each check,
//! `key` is the whole key in that file, for example `hetzner.locations`.

use std::path::Path;

use url::{Host, Url};

use super::Tags;

/// A mistake in the providers file: what is wrong, and how to correct it.
pub(super) type Problem = (String, &'static str);

/// Checks that there is at least one zone, and that each is well-formed and named only once.
pub(super) fn check_zones(key: &str, zones: &[String]) -> Result<(), Problem> {
    if zones.is_empty() {
        return Err((format!("{key} is empty"), "name at least one zone"));
    }
    let is_allowed = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-';
    for (index, zone) in zones.iter().enumerate() {
        if zone.is_empty() || !zone.bytes().all(is_allowed) {
            let remedy = "write the short name, with lower-case letters, digits and dashes";
            return Err((format!("{key} has {zone:?}"), remedy));
        }
        if zones.iter().take(index).any(|earlier| earlier == zone) {
            return Err((format!("{key} has {zone} twice"), "name each only once"));
        }
    }
    Ok(())
}

/// Checks that an endpoint has https or is on this machine, because credentials are sent to it.
pub(super) fn check_endpoint(key: &str, endpoint: Option<&Url>) -> Result<(), Problem> {
    let Some(endpoint) = endpoint else {
        return Ok(());
    };
    let is_safe = match endpoint.scheme() {
        "https" => endpoint.has_host(),
        "http" => is_loopback(endpoint),
        _ => false,
    };
    if is_safe {
        return Ok(());
    }
    let remedy = "use https, because tokens are sent to it; http is allowed only for loopback";
    Err((format!("{key} {endpoint} cannot be used"), remedy))
}

pub(super) fn is_loopback(url: &Url) -> bool {
    match url.host() {
        Some(Host::Domain(name)) => name == "localhost",
        Some(Host::Ipv4(ip)) => ip.is_loopback(),
        Some(Host::Ipv6(ip)) => ip.is_loopback(),
        None => false,
    }
}

/// Checks that the value can be the path of a file: it is neither empty nor the token itself.
pub(super) fn check_token_file(key: &str, path: &Path) -> Result<(), Problem> {
    if path.as_os_str().is_empty() {
        let remedy = "name the file that holds the API token";
        return Err((format!("{key} is empty"), remedy));
    }
    // DigitalOcean's tokens begin like this. Later errors would print the path, and so the token.
    if path.to_string_lossy().starts_with("dop_v1_") {
        let remedy = "put the token into a file, and name that file";
        return Err((format!("{key} is a token"), remedy));
    }
    Ok(())
}

pub(super) fn check_not_blank(key: &str, text: &str) -> Result<(), Problem> {
    if text.trim().is_empty() {
        let remedy = "give it a value, or leave the key out";
        return Err((format!("{key} has an empty value"), remedy));
    }
    Ok(())
}

/// Checks the tags that the user adds to every instance.
pub(super) fn check_tags(key: &str, tags: &Tags) -> Result<(), Problem> {
    for (name, value) in tags {
        let has_valid_value = value.is_empty() || is_tag(value);
        if !is_tag(name) || !has_valid_value {
            let remedy = "use at most 63 letters, digits, and inner dashes, underscores and dots";
            return Err((format!("{key} has {name:?}: {value:?}"), remedy));
        }
        if name.starts_with("crawl-") {
            let remedy = "names that begin with crawl- are the operator's: use another name";
            return Err((format!("{key} has {name:?}"), remedy));
        }
    }
    Ok(())
}

/// Whether a text can be the name or the value of a tag.
fn is_tag(text: &str) -> bool {
    let is_allowed_at_edge = |c: char| c.is_ascii_alphanumeric();
    let is_allowed = |b: u8| b.is_ascii_alphanumeric() || b"-_.".contains(&b);
    let has_valid_edges =
        text.starts_with(is_allowed_at_edge) && text.ends_with(is_allowed_at_edge);
    text.len() <= 63 && has_valid_edges && text.bytes().all(is_allowed)
}
