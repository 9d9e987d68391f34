//! Converts the errors of Compute Engine into ours, whose class decides what the controllers do
//! next.
//!
//! A create, which Compute Engine calls an *insert*, can fail in two places: in the response to the
//! call, or later in the *operation* that carries it out. A *stockout* means that a zone has no
//! machine of the requested type left.

use std::error::Error as _;

use google_cloud_compute::model::Operation;
use google_cloud_compute::model::operation::error::Errors;
use google_cloud_gax::error::rpc::StatusDetails;
use google_cloud_gax::error::{CredentialsError, Error as ApiError};
use jiff::Timestamp;
use runtime_kit::{Classify, ErrorClass};

use crate::Error;
use crate::OutOfStock;
use crate::error::{class_of_gateway_response, parse_retry_after};

/// The HTTP status with which Compute Engine refuses what an organisation policy forbids.
const POLICY_STATUS: u16 = 412;
/// Our advice for [`POLICY_STATUS`]. Compute Engine advises to exempt the instance by name, which
/// does not help, because each new proxy has another name.
const POLICY_HINT: &str = " (check the project's organisation policies, see docs/providers/gcp.md)";

/// The error for a call that has failed. `what` completes "cannot …".
pub(super) fn call_error(what: &str, error: ApiError, now: Timestamp) -> Error {
    let class = class(&error);
    let wait = error
        .http_headers()
        .and_then(|headers| headers.get(http::header::RETRY_AFTER))
        .and_then(|value| value.to_str().ok())
        .and_then(|value| parse_retry_after(value, now));
    let is_policy = class == ErrorClass::Invalid && error.http_status_code() == Some(POLICY_STATUS);
    let hint = if is_policy { POLICY_HINT } else { "" };
    Error::new(class, format!("cannot {what}{hint}"))
        .with_retry_after(wait)
        .caused_by(error)
}

/// The error of a refused insert. A 404 is about something that the request names, not about the instance.
pub(super) fn insert_error(error: Error, zone: &str) -> Error {
    let answer = error
        .source()
        .and_then(|source| source.downcast_ref::<ApiError>());
    if answer.and_then(reason_of_response).is_some_and(is_stockout) {
        return error.out_of_stock(&OutOfStock::new(zone, None));
    }
    if error.class() != ErrorClass::NotFound {
        return error.exhausted_in(zone);
    }
    let message =
        "the image or another resource does not exist; correct placement or the providers file";
    Error::new(ErrorClass::Invalid, message).caused_by(error)
}

fn class(error: &ApiError) -> ErrorClass {
    if error.is_authentication() {
        return class_of_missing_token(error);
    }
    if error.is_binding() || error.is_serialization() {
        return ErrorClass::Invalid;
    }
    let Some(code) = error.http_status_code() else {
        return ErrorClass::Transient;
    };
    if error.status().is_none() {
        return class_of_gateway_response(code);
    }
    class_of_response(code, reason_of_response(error).unwrap_or_default())
}

fn reason_of_response(error: &ApiError) -> Option<&str> {
    error.status()?.details.iter().find_map(reason)
}

/// The class of an error that prevented a request, because there is no access token.
fn class_of_missing_token(error: &ApiError) -> ErrorClass {
    let source = error
        .source()
        .and_then(|source| source.downcast_ref::<CredentialsError>());
    match source {
        Some(source) if source.is_transient() => ErrorClass::Transient,
        Some(_) | None => ErrorClass::Unauthenticated,
    }
}

#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "only one of many kinds of details has the reason"
)]
fn reason(details: &StatusDetails) -> Option<&str> {
    match details {
        StatusDetails::ErrorInfo(info) => Some(info.reason.as_str()),
        _ => None,
    }
}

/// A response can have two reasons: one in camel case in `errors`, and one in upper case in
/// `details`. If it has both, the client library keeps only the second.
fn class_of_response(code: u16, reason: &str) -> ErrorClass {
    match (code, reason) {
        (_, reason) if is_stockout(reason) => ErrorClass::Quota,
        (403, reason) if is_rate_limit(reason) => ErrorClass::RateLimited,
        (403, "quotaExceeded" | "QUOTA_EXCEEDED") => ErrorClass::Quota,
        (409, "alreadyExists" | "ALREADY_EXISTS" | "RESOURCE_ALREADY_EXISTS") => {
            ErrorClass::AlreadyExists
        },
        // The resource is still being created or deleted.
        (400, "resourceNotReady" | "RESOURCE_NOT_READY") => ErrorClass::Transient,
        (400 | POLICY_STATUS, _) => ErrorClass::Invalid,
        (401, _) => ErrorClass::Unauthenticated,
        (403, _) => ErrorClass::Forbidden,
        (404, _) => ErrorClass::NotFound,
        (429, _) => ErrorClass::RateLimited,
        (_, _) => ErrorClass::Transient,
    }
}

/// Whether this code names a limit on requests or on running operations, which waiting lifts.
fn is_rate_limit(code: &str) -> bool {
    matches!(
        code,
        "rateLimitExceeded"
            | "userRateLimitExceeded"
            | "RATE_LIMIT_EXCEEDED"
            | "CONCURRENT_OPERATIONS_QUOTA_EXCEEDED"
            | "RESOURCE_OPERATION_RATE_EXCEEDED"
    )
}

/// Whether this code says that a zone is out of stock.
fn is_stockout(code: &str) -> bool {
    code.starts_with("ZONE_RESOURCE_POOL_EXHAUSTED") || code == "RESOURCE_POOL_EXHAUSTED"
}

/// The error of an operation; `None` if it did not fail.
pub(super) fn operation_error(operation: &Operation, zone: &str) -> Option<Error> {
    let errors = &operation.error.as_ref()?.errors;
    let first = errors.first();
    let code = first
        .and_then(|error| error.code.as_deref())
        .unwrap_or_default();
    let status = operation.http_error_status_code.unwrap_or_default();
    let is_policy = code == "CONDITION_NOT_MET" || status == i32::from(POLICY_STATUS);
    let class = match (code, status) {
        (code, _) if is_stockout(code) || code == "QUOTA_EXCEEDED" => ErrorClass::Quota,
        (code, status) if is_rate_limit(code) || status == 429 => ErrorClass::RateLimited,
        (_, _) if is_policy => ErrorClass::Invalid,
        // A 404 means that something in the request does not exist, for example the image.
        (_, 400 | 404) => ErrorClass::Invalid,
        (_, 401) => ErrorClass::Unauthenticated,
        (_, 403) => ErrorClass::Forbidden,
        (_, _) => ErrorClass::Transient,
    };
    let cause = first
        .and_then(|error| error.message.as_deref())
        .or(operation.http_error_message.as_deref())
        .unwrap_or("no reason is given");
    let hint = if is_policy { POLICY_HINT } else { "" };
    let message = format!("Compute Engine did not create it{hint}: {code}: {cause}");
    let error = Error::new(class, message);
    if is_stockout(code)
        && let Some(stockout) = first
    {
        return Some(error.out_of_stock(&describe_stock(stockout, zone)));
    }
    Some(error.exhausted_in(zone))
}

/// Describes a lack of stock. No call tells which types a zone has capacity for, but the details of
/// the error may name other zones that have the type.
fn describe_stock(error: &Errors, zone: &str) -> OutOfStock {
    let detail = |key: &str| {
        error
            .error_details
            .iter()
            .find_map(|details| details.error_info.as_ref()?.metadatas.get(key))
            .map(String::as_str)
    };
    let mut stock = OutOfStock::new(zone, detail("vmType"));
    stock.other_zones = detail("zonesAvailable")
        .unwrap_or_default()
        .split_terminator(',')
        .map(str::to_owned)
        .collect();
    stock
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use google_cloud_gax::error::rpc::Status;
    use http::{HeaderMap, HeaderValue};

    use super::*;

    fn response(code: u16, reason: &str) -> ApiError {
        let body = format!(
            r#"{{"error": {{"code": {code}, "message": "m",
                "errors": [{{"message": "m", "domain": "global", "reason": "{reason}"}}]}}}}"#
        );
        response_with_body(code, body)
    }

    fn response_with_body(code: u16, body: String) -> ApiError {
        let status = Status::try_from(&bytes::Bytes::from(body)).unwrap();
        ApiError::service_with_http_metadata(status, Some(code), Some(HeaderMap::new()))
    }

    /// An HTML response, as a gateway in front of the API would send it.
    fn page(code: u16) -> ApiError {
        ApiError::http(code, HeaderMap::new(), "<html></html>".into())
    }

    #[test]
    fn responses_of_the_api_are_classified_by_status_and_reason() {
        let table = [
            (400, "invalid", ErrorClass::Invalid),
            (400, "resourceNotReady", ErrorClass::Transient),
            (401, "authError", ErrorClass::Unauthenticated),
            (403, "rateLimitExceeded", ErrorClass::RateLimited),
            (403, "userRateLimitExceeded", ErrorClass::RateLimited),
            (403, "quotaExceeded", ErrorClass::Quota),
            (403, "forbidden", ErrorClass::Forbidden),
            (403, "accessNotConfigured", ErrorClass::Forbidden),
            (404, "notFound", ErrorClass::NotFound),
            (408, "requestTimeout", ErrorClass::Transient),
            (409, "alreadyExists", ErrorClass::AlreadyExists),
            (409, "resourceInUse", ErrorClass::Transient),
            (412, "conditionNotMet", ErrorClass::Invalid),
            (429, "rateLimitExceeded", ErrorClass::RateLimited),
            (500, "internalError", ErrorClass::Transient),
            (503, "backendError", ErrorClass::Transient),
            (503, "ZONE_RESOURCE_POOL_EXHAUSTED", ErrorClass::Quota),
        ];
        for (code, word, wanted) in table {
            assert_eq!(class(&response(code, word)), wanted, "{code} {word}");
        }
    }

    #[test]
    fn a_response_with_details_has_the_same_class_as_without() {
        let table = [
            (
                403,
                "rateLimitExceeded",
                "CONCURRENT_OPERATIONS_QUOTA_EXCEEDED",
            ),
            (403, "rateLimitExceeded", "RESOURCE_OPERATION_RATE_EXCEEDED"),
            (403, "rateLimitExceeded", "RATE_LIMIT_EXCEEDED"),
            (403, "quotaExceeded", "QUOTA_EXCEEDED"),
            (403, "accessNotConfigured", "SERVICE_DISABLED"),
            (409, "alreadyExists", "ALREADY_EXISTS"),
            (409, "alreadyExists", "RESOURCE_ALREADY_EXISTS"),
            (400, "resourceNotReady", "RESOURCE_NOT_READY"),
        ];
        for (code, reason, detailed_reason) in table {
            let body = serde_json::json!({"error": {
                "code": code,
                "message": "m",
                "errors": [{"message": "m", "domain": "usageLimits", "reason": reason}],
                "details": [{
                    "@type": "type.googleapis.com/google.rpc.ErrorInfo",
                    "domain": "compute.googleapis.com",
                    "reason": detailed_reason,
                    "metadatas": {"location": "europe-west1"},
                }],
            }});
            let detailed = response_with_body(code, body.to_string());
            let wanted = class(&response(code, reason));
            assert_eq!(class(&detailed), wanted, "{detailed_reason}");
        }
    }

    #[test]
    fn a_lack_of_stock_is_told_from_a_quota_and_names_the_zones_that_have_the_type() {
        let remedy = |error: &Error| error.is_out_of_stock().then(|| error.to_string());
        let refused = |status, reason| {
            let error = call_error("create", response(status, reason), Timestamp::UNIX_EPOCH);
            remedy(&insert_error(error, "us-central1-b"))
        };
        assert!(refused(503, "ZONE_RESOURCE_POOL_EXHAUSTED").is_some());
        assert_eq!(refused(403, "quotaExceeded"), None);

        let metadatas = serde_json::json!({"vmType": "e2-micro", "zonesAvailable": "us-central1-a,us-central1-f"});
        let operation = serde_json::json!({"error": {"errors": [{
            "code": "ZONE_RESOURCE_POOL_EXHAUSTED_WITH_DETAILS",
            "errorDetails": [{"help": {}}, {"errorInfo": {"metadatas": metadatas}}],
        }]}});
        let operation = serde_json::from_value(operation).unwrap();
        let text = remedy(&operation_error(&operation, "us-central1-b").unwrap()).unwrap();
        assert!(
            text.contains(": e2-micro is out of stock in us-central1-b"),
            "{text}"
        );
        assert!(text.ends_with("in us-central1-a, us-central1-f"), "{text}");
    }

    #[test]
    fn a_404_of_a_gateway_is_transient() {
        let table = [
            (401, ErrorClass::Unauthenticated),
            (403, ErrorClass::Forbidden),
            (404, ErrorClass::Transient),
            (408, ErrorClass::Transient),
            (429, ErrorClass::RateLimited),
            (502, ErrorClass::Transient),
        ];
        for (code, wanted) in table {
            assert_eq!(class(&page(code)), wanted, "{code}");
        }
    }

    #[test]
    fn calls_without_a_response_are_transient_and_bad_credentials_are_not() {
        assert_eq!(class(&ApiError::timeout("late")), ErrorClass::Transient);
        assert_eq!(class(&ApiError::connect("refused")), ErrorClass::Transient);
        assert_eq!(class(&ApiError::io("cut")), ErrorClass::Transient);
        for (transient, wanted) in [
            (true, ErrorClass::Transient),
            (false, ErrorClass::Unauthenticated),
        ] {
            let error = CredentialsError::from_msg(transient, "no token");
            assert_eq!(
                class(&ApiError::authentication(error)),
                wanted,
                "{transient}"
            );
        }
    }

    #[test]
    fn an_error_keeps_retry_after_and_its_cause() {
        let now: Timestamp = "2026-11-06T08:49:30Z".parse().unwrap();
        let cases = [
            ("7", Some(Duration::from_secs(7))),
            (
                "Fri, 06 Nov 2026 08:49:37 GMT",
                Some(Duration::from_secs(7)),
            ),
            ("Fri, 06 Nov 2026 08:49:00 GMT", Some(Duration::ZERO)),
            ("soon", None),
        ];
        for (value, wanted) in cases {
            let mut headers = HeaderMap::new();
            headers.insert("retry-after", HeaderValue::from_static(value));
            let error = call_error("list", ApiError::http(429, headers, "".into()), now);
            assert_eq!(error.class(), ErrorClass::RateLimited, "{value}");
            assert_eq!(error.retry_after(), wanted, "{value}");
            let source = error.source().unwrap().downcast_ref::<ApiError>();
            assert_eq!(source.unwrap().http_status_code(), Some(429));
        }
    }

    #[test]
    fn failed_operations_are_classified() {
        use google_cloud_compute::model::operation::Error as Failed;
        use google_cloud_compute::model::operation::error::Errors;
        // Each row has the code and the HTTP status of the operation, the expected class, and the
        // zone that is expected to count as exhausted.
        let table = [
            ("QUOTA_EXCEEDED", 403, ErrorClass::Quota, Some("z-1")),
            (
                "ZONE_RESOURCE_POOL_EXHAUSTED",
                503,
                ErrorClass::Quota,
                Some("z-1"),
            ),
            (
                "ZONE_RESOURCE_POOL_EXHAUSTED_WITH_DETAILS",
                503,
                ErrorClass::Quota,
                Some("z-1"),
            ),
            ("RATE_LIMIT_EXCEEDED", 403, ErrorClass::RateLimited, None),
            (
                "CONCURRENT_OPERATIONS_QUOTA_EXCEEDED",
                403,
                ErrorClass::RateLimited,
                None,
            ),
            ("PERMISSIONS_ERROR", 403, ErrorClass::Forbidden, None),
            ("RESOURCE_NOT_FOUND", 404, ErrorClass::Invalid, None),
            ("CONDITION_NOT_MET", 412, ErrorClass::Invalid, None),
            ("INVALID_USAGE", 400, ErrorClass::Invalid, None),
            ("RESOURCE_ALREADY_EXISTS", 409, ErrorClass::Transient, None),
            ("INTERNAL_ERROR", 500, ErrorClass::Transient, None),
        ];
        for (code, status, wanted, zone) in table {
            let errors = Errors::new().set_code(code).set_message("why");
            let operation = Operation::new()
                .set_http_error_status_code(status)
                .set_error(Failed::new().set_errors([errors]));
            let error = operation_error(&operation, "z-1").unwrap();
            assert_eq!(error.class(), wanted, "{code}");
            assert_eq!(error.exhausted_zone(), zone, "{code}");
            assert!(error.to_string().contains("why"), "{error}");
        }
        assert!(operation_error(&Operation::new(), "z-1").is_none());
    }
}
