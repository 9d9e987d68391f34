//! Recognises the responses that an HTTP proxy has made itself, in place of the site.
//!
//! A `Usage` is the request's hold on its exit, and a `Grant` has the address and the credentials of that exit's proxy.

use http::{HeaderMap, Response, StatusCode, header};
use hyper::ext::ReasonPhrase;
use lease_client::Grant;
use proxy_dial::Fault;

use super::read_ahead::ReadAhead;
use crate::destination::Destination;
use crate::fleet::{ConnectError, Usage, dial_proxy};

/// An error page with one of these headers and such a value names a proxy as its author.
const AUTHORS: [(&str, &str); 7] = [
    ("proxy-status", "error="),
    ("x-squid-error", "ERR_"),
    ("server", "tinyproxy"),
    ("x-brd-err-code", ""),
    ("x-soax-error", ""),
    ("x-webshare-reason", ""),
    ("zyte-error-type", ""),
];

/// Turns a proxy's response into an error that quotes it.
pub(super) fn quote(response: &Response<ReadAhead>, grant: &Grant) -> proxy_dial::Error {
    let status = response.status();
    let reason = response
        .extensions()
        .get::<ReasonPhrase>()
        .map(ReasonPhrase::as_bytes)
        .unwrap_or_default();
    let answer = proxy_dial::quote_answer(
        status,
        reason,
        response.headers(),
        grant.credentials.as_ref(),
    );
    proxy_dial::Error::Refused { status, answer }
}

/// Whether a response says that the HTTP proxy refuses our credentials. Sites send 401 and even 407, too, and tinyproxy
/// answers a wrong password with 401. So we ask the proxy for a tunnel, where only the proxy can answer.
pub(super) async fn refuses_credentials(
    usage: &Usage,
    grant: &Grant,
    to: &Destination,
    status: StatusCode,
    fields: &HeaderMap,
) -> bool {
    let is_challenge = status == StatusCode::PROXY_AUTHENTICATION_REQUIRED;
    let may_be_wrong_password = status == StatusCode::UNAUTHORIZED && grant.credentials.is_some();
    if !is_challenge && !may_be_wrong_password {
        return false;
    }
    match dial_proxy(usage, grant, Some(to)).await {
        Ok(_) => false,
        Err(ConnectError::Dial(error)) if error.fault() == Fault::Credentials => true,
        // squid refuses a tunnel to port 80 before it looks at the password. But it removes this header from what sites send.
        Err(_) => is_challenge && fields.contains_key(header::PROXY_AUTHENTICATE),
    }
}

/// Whether an HTTP proxy has made this response itself. A status such as 400 or 404 is passed on whoever has sent it,
/// because it concerns the request, and no other exit would help.
pub(super) fn names_proxy_as_author(status: StatusCode, fields: &HeaderMap) -> bool {
    let has = |&(name, text): &(&str, &str)| {
        let mut values = fields.get_all(name).iter();
        values.any(|value| value.to_str().is_ok_and(|value| value.contains(text)))
    };
    matches!(status.as_u16(), 401..=403 | 407 | 429 | 500..) && AUTHORS.iter().any(has)
}
