//! The errors with which the server answers requests. Clients get an [`ApiError`] as a Kubernetes `Status` object, and each
//! [`FieldError`] as one of its causes.
//!
//! An error is small whatever you put into it: long texts lose their middle, and causes beyond a limit are only counted.

use std::fmt;

use http::StatusCode;
use serde::Serialize;

use self::details::Details;
pub use self::field::{FieldError, FieldErrors};
use self::size::MAX_MESSAGE_BYTES;
pub(crate) use self::size::{
    MAX_LIST_BYTES, MAX_QUOTED_BYTES, MAX_REPORTED, abridged, excerpt, listed,
};

mod details;
mod field;
mod size;

/// Group and plural name of a resource.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct GroupResource {
    /// API group.
    pub group: String,
    /// Plural resource name.
    pub resource: String,
}

impl fmt::Display for GroupResource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.group.is_empty() {
            f.write_str(&self.resource)
        } else {
            write!(f, "{}.{}", self.resource, self.group)
        }
    }
}

/// An error response to a request. Its message goes to the client; the cause of [`Self::internal`] goes only to the
/// log.
#[derive(Clone, Debug)]
pub struct ApiError(Box<Inner>);

#[derive(Clone, Debug)]
struct Inner {
    code: StatusCode,
    reason: String,
    message: String,
    details: Option<Details>,
    /// The token with which the client can continue a list that has expired.
    continue_token: Option<String>,
    /// The cause that goes only to the log.
    internal: Option<String>,
    /// The store did not respond, so the result of a write is unknown. [`ApiError::interpret_store_error`] converts only
    /// errors with this mark.
    store_unavailable: bool,
}

impl fmt::Display for ApiError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.message)?;
        match &self.0.internal {
            Some(internal) => write!(f, " ({internal})"),
            None => Ok(()),
        }
    }
}

impl std::error::Error for ApiError {}

impl ApiError {
    /// An error with a reason of your own in CamelCase, which clients can compare.
    pub fn new(code: StatusCode, reason: &str, message: impl Into<String>) -> Self {
        Self(Box::new(Inner {
            code,
            reason: excerpt(reason),
            message: abridged(&message.into(), MAX_MESSAGE_BYTES),
            details: None,
            continue_token: None,
            internal: None,
            store_unavailable: false,
        }))
    }

    /// Names the object in `details`.
    #[must_use]
    pub fn regarding(mut self, resource: &GroupResource, name: &str) -> Self {
        let details = self.0.details.get_or_insert_default();
        details.group.clone_from(&resource.group);
        details.kind.clone_from(&resource.resource);
        details.name = excerpt(name);
        self
    }

    /// Adds `details: {}`, which kube-apiserver sends with some errors.
    pub(crate) fn with_empty_details(mut self) -> Self {
        self.0.details = Some(Details::default());
        self
    }

    /// 404: the object does not exist.
    pub fn not_found(resource: &GroupResource, name: &str) -> Self {
        Self::new(
            StatusCode::NOT_FOUND,
            "NotFound",
            format!("{resource} {name:?} not found"),
        )
        .regarding(resource, name)
    }

    /// 404: the server does not serve this resource or path.
    pub(crate) fn unknown_resource() -> Self {
        Self::new(
            StatusCode::NOT_FOUND,
            "NotFound",
            "the server could not find the requested resource",
        )
        .with_empty_details()
    }

    /// 409: an object of this name exists.
    pub fn already_exists(resource: &GroupResource, name: &str) -> Self {
        Self::new(
            StatusCode::CONFLICT,
            "AlreadyExists",
            format!("{resource} {name:?} already exists"),
        )
        .regarding(resource, name)
    }

    /// 409: every name that was generated from `generateName` is taken.
    pub(crate) fn generate_name_exhausted(resource: &GroupResource, name: &str) -> Self {
        Self::new(
            StatusCode::CONFLICT,
            "AlreadyExists",
            format!(
                "{resource} {name:?} already exists, the server was not able to generate a unique name for the object"
            ),
        )
        .regarding(resource, name)
        .retry_after(1)
    }

    /// 409: the object changed after the client read it.
    pub fn modified(resource: &GroupResource, name: &str) -> Self {
        Self::conflict(
            resource,
            name,
            "the object has been modified; please apply your changes to the latest version and try again",
        )
    }

    /// 409: a precondition does not hold.
    pub fn conflict(resource: &GroupResource, name: &str, why: &str) -> Self {
        Self::new(
            StatusCode::CONFLICT,
            "Conflict",
            format!("Operation cannot be fulfilled on {resource} {name:?}: {why}"),
        )
        .regarding(resource, name)
    }

    /// 422: fields are invalid. The message names kind and group.
    pub fn invalid(group: &str, kind: &str, name: &str, errors: &[FieldError]) -> Self {
        let name = excerpt(name);
        let omitted = errors.iter().map(|error| error.omitted).sum();
        let list = match errors {
            [one] if omitted == 0 => one.to_string(),
            many => format!("[{}]", listed(many, ", ", omitted)),
        };
        let qualified = if group.is_empty() {
            kind.to_owned()
        } else {
            format!("{kind}.{group}")
        };
        let mut error = Self::new(
            StatusCode::UNPROCESSABLE_ENTITY,
            "Invalid",
            format!("{qualified} {name:?} is invalid: {list}"),
        );
        error.0.details = Some(Details {
            name,
            group: group.to_owned(),
            kind: kind.to_owned(),
            ..Details::default()
        });
        for one in errors {
            error = error.cause(one.reason, &one.message, &one.field);
        }
        // This comes after the loop, because no cause is added once one counts as left out.
        error.0.details.get_or_insert_default().omitted_causes += omitted;
        error
    }

    /// 400: the request is malformed.
    pub fn bad_request(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, "BadRequest", message)
    }

    /// 401: the credentials are missing or wrong.
    pub(crate) fn unauthorized() -> Self {
        Self::new(StatusCode::UNAUTHORIZED, "Unauthorized", "Unauthorized")
    }

    /// 403. `name` is empty for a collection. For a path that is no resource, such as `/metrics`, `resource` is empty too.
    pub fn forbidden(resource: &GroupResource, name: &str, why: &str) -> Self {
        let is_path = resource.resource.is_empty() && resource.group.is_empty();
        let message = match name {
            _ if is_path => format!("forbidden: {why}"),
            "" => format!("{resource} is forbidden: {why}"),
            name => format!("{resource} {name:?} is forbidden: {why}"),
        };
        let error = Self::new(StatusCode::FORBIDDEN, "Forbidden", message);
        if is_path {
            error.with_empty_details()
        } else {
            error.regarding(resource, name)
        }
    }

    /// 405: the path does not support this HTTP method.
    pub(crate) fn method_not_allowed() -> Self {
        Self::new(
            StatusCode::METHOD_NOT_ALLOWED,
            "MethodNotAllowed",
            "the server does not allow this method on the requested resource",
        )
        .with_empty_details()
    }

    /// 406: the client accepts no media type that the server supports.
    pub(crate) fn not_acceptable(message: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_ACCEPTABLE, "NotAcceptable", message)
    }

    /// 415: the server does not support the media type of the body.
    pub(crate) fn unsupported_media_type(accepted: &[&str]) -> Self {
        Self::new(
            StatusCode::UNSUPPORTED_MEDIA_TYPE,
            "UnsupportedMediaType",
            format!(
                "the body of the request was in an unknown format - accepted media types include: {}",
                accepted.join(", ")
            ),
        )
    }

    /// 413: the body is larger than `limit` bytes.
    pub(crate) fn entity_too_large(limit: usize) -> Self {
        Self::new(
            StatusCode::PAYLOAD_TOO_LARGE,
            "RequestEntityTooLarge",
            format!("Request entity too large: limit is {limit}"),
        )
    }

    /// 413: the body, or the object after a patch, has more than `limit` values.
    pub(crate) fn too_many_values(limit: usize) -> Self {
        Self::new(
            StatusCode::PAYLOAD_TOO_LARGE,
            "RequestEntityTooLarge",
            format!(
                "Request entity too large: the limit is {limit} values, and each field and each item of a list counts as one; \
                 shorten the longest list or map"
            ),
        )
    }

    /// 410: the history of this resourceVersion is compacted.
    pub(crate) fn expired(message: impl Into<String>) -> Self {
        Self::new(StatusCode::GONE, "Expired", message)
    }

    /// 504: the store has not reached this resourceVersion.
    pub(crate) fn resource_version_too_large(asked: u64, current: u64) -> Self {
        Self::new(
            StatusCode::GATEWAY_TIMEOUT,
            "Timeout",
            format!("Timeout: Too large resource version: {asked}, current: {current}"),
        )
        .cause("ResourceVersionTooLarge", "Too large resource version", "")
        .retry_after(1)
    }

    /// 504: the request's deadline passed.
    pub(crate) fn timeout() -> Self {
        Self::new(
            StatusCode::GATEWAY_TIMEOUT,
            "Timeout",
            "Timeout: request did not complete within the allotted timeout",
        )
        .with_empty_details()
    }

    /// 503: the server cannot serve the request now.
    pub fn service_unavailable(message: impl Into<String>) -> Self {
        Self::new(
            StatusCode::SERVICE_UNAVAILABLE,
            "ServiceUnavailable",
            message,
        )
    }

    /// 500: an error of the server. `cause` goes only to the log.
    pub fn internal(what: &str, cause: impl fmt::Display) -> Self {
        let mut error = Self::new(
            StatusCode::INTERNAL_SERVER_ERROR,
            "InternalError",
            format!("Internal error occurred: {what}"),
        )
        .cause("", what, "");
        error.0.internal = Some(cause.to_string());
        error
    }

    /// Adds an entry to `details.causes`. If they are full, it is only counted.
    #[must_use]
    pub fn cause(mut self, reason: &str, message: impl Into<String>, field: &str) -> Self {
        let details = self.0.details.get_or_insert_default();
        details.add_cause(reason, &message.into(), field);
        self
    }

    /// Shortens the error to its first cause and an excerpt of its message.
    pub(crate) fn brief(mut self) -> Self {
        self.0.message = excerpt(&self.0.message);
        if let Some(details) = &mut self.0.details {
            details.keep_first_cause();
        }
        self
    }

    /// Sets `details.retryAfterSeconds` and the `Retry-After` header.
    #[must_use]
    pub fn retry_after(mut self, seconds: u32) -> Self {
        // The field is signed. With a larger number, client-go cannot read the error.
        let seconds = seconds.min(i32::MAX.cast_unsigned());
        self.0.details.get_or_insert_default().retry_after_seconds = Some(seconds);
        self
    }

    /// 503: the store cannot be reached, or did not report the outcome of a write.
    pub(crate) fn store_unavailable(message: impl Into<String>) -> Self {
        let mut error = Self::service_unavailable(message).retry_after(2);
        error.0.store_unavailable = true;
        error
    }

    /// Converts [`Self::store_unavailable`] to a 500 that names the operation, as `storage/errors.Interpret*Error` of
    /// `k8s.io/apiserver` do. Other errors stay unchanged.
    pub(crate) fn interpret_store_error(self, verb: &str, resource: &GroupResource) -> Self {
        if !self.0.store_unavailable {
            return self;
        }
        let operation = match verb {
            "patch" => "update",
            "deletecollection" => "delete",
            verb => verb,
        };
        let mut error = Self::new(
            StatusCode::INTERNAL_SERVER_ERROR,
            "ServerTimeout",
            format!(
                "The {operation} operation against {resource} could not be completed at this time, please try again."
            ),
        )
        .regarding(resource, operation)
        .retry_after(2);
        error.0.internal = Some(self.0.message);
        error
    }

    /// Puts `prefix` before the message.
    pub(crate) fn prefixed(mut self, prefix: &str) -> Self {
        self.0.message.insert_str(0, prefix);
        self
    }

    /// Adds a token that continues an expired list.
    pub(crate) fn continue_token(mut self, token: String) -> Self {
        self.0.continue_token = Some(token);
        self
    }

    /// HTTP status.
    pub fn code(&self) -> StatusCode {
        self.0.code
    }

    /// Reason in CamelCase.
    pub fn reason(&self) -> &str {
        &self.0.reason
    }

    pub(crate) fn retry_after_seconds(&self) -> Option<u32> {
        self.0.details.as_ref().and_then(|d| d.retry_after_seconds)
    }

    /// The `Status` object as JSON, without a final newline.
    pub fn to_json(&self) -> Vec<u8> {
        #[derive(Serialize)]
        #[serde(rename_all = "camelCase")]
        struct Meta<'a> {
            #[serde(rename = "continue", skip_serializing_if = "Option::is_none")]
            continue_token: Option<&'a str>,
        }
        #[derive(Serialize)]
        #[serde(rename_all = "camelCase")]
        struct Body<'a> {
            #[serde(rename = "kind")]
            type_name: &'static str,
            api_version: &'static str,
            metadata: Meta<'a>,
            status: &'static str,
            message: &'a str,
            #[serde(skip_serializing_if = "str::is_empty")]
            reason: &'a str,
            #[serde(skip_serializing_if = "Option::is_none")]
            details: Option<Details>,
            code: u16,
        }
        serde_json::to_vec(&Body {
            type_name: "Status",
            api_version: "v1",
            metadata: Meta {
                continue_token: self.0.continue_token.as_deref(),
            },
            status: "Failure",
            message: &self.0.message,
            reason: &self.0.reason,
            details: self.0.details.as_ref().map(Details::for_client),
            code: self.0.code.as_u16(),
        })
        .unwrap_or_default()
    }
}
