//! Converts the errors of Hetzner Cloud into ours, whose class decides what the controllers do
//! next.
//!
//! A create can fail in two places: in the response to the call, or later in the *action*, the
//! background task that carries it out.

use std::error::Error as _;

use runtime_kit::ErrorClass;
use serde::Deserialize;

use super::server::{Action, ApiError};
use crate::Error;
use crate::http::{Response, shorten};

/// The header that identifies a request for Hetzner's support.
const CORRELATION_ID: &str = "x-correlation-id";
/// The codes with which a location refuses a server that it has no hardware for.
const OUT_OF_STOCK: [&str; 2] = ["resource_unavailable", "placement_error"];

#[derive(Debug, thiserror::Error)]
#[error("Hetzner Cloud answers: {message} ({code}, HTTP {status}, correlation id {correlation})")]
struct Refused {
    code: String,
    message: String,
    status: u16,
    correlation: String,
}

#[derive(Deserialize)]
struct ErrorBody {
    error: ApiError,
}

/// The error for a response that is no success. `what` completes "cannot …".
pub(super) fn api_error(what: &str, response: &Response) -> Error {
    let Ok(ErrorBody { error }) = serde_json::from_slice(&response.body) else {
        return response.gateway_error(what);
    };
    let ApiError { code, message } = error;
    let status = response.status.as_u16();
    let class = class_of_response(status, &code);
    let remedy = remedy(&code);
    let source = Refused {
        code,
        message: shorten(&message),
        status,
        correlation: response.header(CORRELATION_ID).unwrap_or("unknown").into(),
    };
    Error::new(class, format!("cannot {what}{remedy}"))
        .with_retry_after(response.retry_after(class))
        .caused_by(source)
}

/// Whether a create was refused for a lack of stock.
pub(super) fn is_out_of_stock(error: &Error) -> bool {
    let refused = error
        .source()
        .and_then(|source| source.downcast_ref::<Refused>());
    refused.is_some_and(|refused| OUT_OF_STOCK.contains(&refused.code.as_str()))
}

/// Whether an action has failed for a lack of stock.
pub(super) fn has_found_no_stock(action: &Action) -> bool {
    let error = action.error.as_ref();
    error.is_some_and(|error| OUT_OF_STOCK.contains(&error.code.as_str()))
}

/// The remedy for codes that need an action of the user.
fn remedy(code: &str) -> &'static str {
    match code {
        "protected" => ": switch the delete protection of the server off",
        "token_readonly" => ": store a token with the permission Read & Write",
        "resource_locked" => ": ask the support of Hetzner to unlock it",
        "resource_limit_exceeded" => ": ask the support of Hetzner to raise the project's limit",
        _ => "",
    }
}

fn class_of_response(status: u16, code: &str) -> ErrorClass {
    if let Some(class) = class_of_code(code) {
        return class;
    }
    match status {
        401 => ErrorClass::Unauthenticated,
        403 => ErrorClass::Forbidden,
        404 => ErrorClass::NotFound,
        429 => ErrorClass::RateLimited,
        _ => ErrorClass::Transient,
    }
}

fn class_of_code(code: &str) -> Option<ErrorClass> {
    let class = match code {
        "unauthorized" => ErrorClass::Unauthenticated,
        "forbidden" | "token_readonly" | "protected" | "resource_locked" => ErrorClass::Forbidden,
        "invalid_input"
        | "json_error"
        | "invalid_server_type"
        | "unsupported_error"
        | "networks_overlap"
        | "incompatible_network_type"
        | "private_net_only_server"
        | "server_already_added" => ErrorClass::Invalid,
        "not_found" | "firewall_resource_not_found" => ErrorClass::NotFound,
        "uniqueness_error" => ErrorClass::AlreadyExists,
        "resource_limit_exceeded"
        | "resource_unavailable"
        | "placement_error"
        | "no_subnet_available" => ErrorClass::Quota,
        "rate_limit_exceeded" => ErrorClass::RateLimited,
        "locked" | "conflict" | "maintenance" | "unavailable" | "server_error"
        | "service_error" | "unknown_error" | "bad_gateway" | "timeout" => ErrorClass::Transient,
        _ => return None,
    };
    Some(class)
}

/// The error of an action; `None` if it did not fail.
pub(super) fn action_error(action: Action, location: &str) -> Option<Error> {
    let Action { id, status, error } = action;
    if status != "error" {
        return None;
    }
    let ApiError { code, message } = error.unwrap_or_else(|| ApiError {
        code: "unknown_error".into(),
        message: "no reason is given".into(),
    });
    let class = match class_of_code(&code) {
        // Something in the request does not exist, for example the image.
        Some(ErrorClass::NotFound) => ErrorClass::Invalid,
        Some(ErrorClass::AlreadyExists) | None => ErrorClass::Transient,
        Some(class) => class,
    };
    let remedy = remedy(&code);
    let message =
        format!("Hetzner Cloud did not create it{remedy}: {message} ({code}, action {id})");
    Some(Error::new(class, message).exhausted_in(location))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use http::{HeaderMap, HeaderValue, StatusCode};
    use jiff::Timestamp;
    use runtime_kit::Classify;

    use super::*;

    fn now() -> Timestamp {
        "2026-11-06T08:49:30Z".parse().unwrap()
    }

    fn response(status: u16, code: &str, headers: &HeaderMap) -> Error {
        let body = format!(r#"{{"error": {{"code": "{code}", "message": "m", "details": null}}}}"#);
        error_of(status, headers, &body)
    }

    fn error_of(status: u16, headers: &HeaderMap, body: &str) -> Error {
        let response = Response {
            status: StatusCode::from_u16(status).unwrap(),
            headers: headers.clone(),
            body: body.into(),
            received: now(),
        };
        api_error("list", &response)
    }

    /// The codes are those of the documentation ("Errors"; the errors of servers, actions and
    /// networks).
    #[test]
    fn responses_of_the_api_are_classified_by_code() {
        let table = [
            (401, "unauthorized", ErrorClass::Unauthenticated),
            (403, "forbidden", ErrorClass::Forbidden),
            (403, "token_readonly", ErrorClass::Forbidden),
            (423, "protected", ErrorClass::Forbidden),
            (423, "resource_locked", ErrorClass::Forbidden),
            (422, "invalid_input", ErrorClass::Invalid),
            (400, "json_error", ErrorClass::Invalid),
            (422, "invalid_server_type", ErrorClass::Invalid),
            (422, "unsupported_error", ErrorClass::Invalid),
            (404, "not_found", ErrorClass::NotFound),
            (409, "uniqueness_error", ErrorClass::AlreadyExists),
            (403, "resource_limit_exceeded", ErrorClass::Quota),
            (412, "resource_unavailable", ErrorClass::Quota),
            (412, "placement_error", ErrorClass::Quota),
            (429, "rate_limit_exceeded", ErrorClass::RateLimited),
            (423, "locked", ErrorClass::Transient),
            (409, "conflict", ErrorClass::Transient),
            (503, "maintenance", ErrorClass::Transient),
            (503, "unavailable", ErrorClass::Transient),
            (500, "server_error", ErrorClass::Transient),
            (500, "service_error", ErrorClass::Transient),
            (504, "timeout", ErrorClass::Transient),
            (410, "deprecated_api_endpoint", ErrorClass::Transient),
            (422, "a_future_code", ErrorClass::Transient),
            (401, "a_future_code", ErrorClass::Unauthenticated),
            (403, "a_future_code", ErrorClass::Forbidden),
            (429, "a_future_code", ErrorClass::RateLimited),
        ];
        for (status, code, wanted) in table {
            let error = response(status, code, &HeaderMap::new());
            assert_eq!(error.class(), wanted, "{status} {code}");
        }
    }

    #[test]
    fn a_404_of_a_gateway_is_transient() {
        for (status, wanted) in [
            (302, ErrorClass::Transient),
            (401, ErrorClass::Unauthenticated),
            (403, ErrorClass::Forbidden),
            (404, ErrorClass::Transient),
            (408, ErrorClass::Transient),
            (429, ErrorClass::RateLimited),
            (502, ErrorClass::Transient),
        ] {
            for body in ["<html></html>", "", "{}", "null"] {
                let error = error_of(status, &HeaderMap::new(), body);
                assert_eq!(error.class(), wanted, "{status} {body}");
            }
        }
    }

    #[test]
    fn errors_name_the_remedy_and_the_correlation_id() {
        let mut headers = HeaderMap::new();
        headers.insert(CORRELATION_ID, HeaderValue::from_static("1f2e"));
        let error = response(423, "protected", &headers);
        assert!(error.to_string().contains("delete protection"), "{error}");
        let source = error.source().unwrap().to_string();
        for part in ["m", "protected", "423", "1f2e"] {
            assert!(source.contains(part), "{source}");
        }
    }

    #[test]
    fn retry_after_is_preferred_to_the_reset_which_counts_for_a_minute_at_most() {
        // `RateLimit-Reset` is a Unix time. The pause that follows from it is between a second and
        // a minute.
        let second = now().as_second();
        // Each case has the headers `Retry-After` and `RateLimit-Reset`, and the expected pause.
        let cases = [
            (Some("7"), Some(second + 3600), Some(Duration::from_secs(7))),
            (None, Some(second + 3600), Some(Duration::from_mins(1))),
            (None, Some(second + 20), Some(Duration::from_secs(20))),
            (None, Some(second - 5), Some(Duration::from_secs(1))),
            (None, None, None),
        ];
        for (after, reset, wanted) in cases {
            let mut headers = HeaderMap::new();
            if let Some(after) = after {
                headers.insert("retry-after", HeaderValue::from_static(after));
            }
            if let Some(reset) = reset {
                headers.insert("ratelimit-reset", HeaderValue::from(reset));
            }
            let error = response(429, "rate_limit_exceeded", &headers);
            assert_eq!(error.retry_after(), wanted, "{after:?} {reset:?}");
            // Other responses have the reset header too, and it is ignored.
            let other = response(404, "not_found", &headers).retry_after();
            assert_eq!(other, after.map(|_| Duration::from_secs(7)));
        }
    }

    #[test]
    fn failed_actions_are_classified() {
        let action = |status: &str, code: &str| Action {
            id: 17,
            status: status.into(),
            error: (!code.is_empty()).then(|| ApiError {
                code: code.into(),
                message: "why".into(),
            }),
        };
        for (code, wanted, location) in [
            ("resource_unavailable", ErrorClass::Quota, Some("fsn1")),
            ("placement_error", ErrorClass::Quota, Some("fsn1")),
            ("resource_limit_exceeded", ErrorClass::Quota, Some("fsn1")),
            ("not_found", ErrorClass::Invalid, None),
            ("invalid_input", ErrorClass::Invalid, None),
            ("uniqueness_error", ErrorClass::Transient, None),
            ("action_failed", ErrorClass::Transient, None),
        ] {
            let error = action_error(action("error", code), "fsn1").unwrap();
            assert_eq!(error.class(), wanted, "{code}");
            assert_eq!(error.exhausted_zone(), location, "{code}");
            assert!(error.to_string().contains("why"), "{error}");
        }
        assert!(action_error(action("error", ""), "fsn1").is_some());
        assert!(action_error(action("running", ""), "fsn1").is_none());
        assert!(action_error(action("success", ""), "fsn1").is_none());
    }
}
