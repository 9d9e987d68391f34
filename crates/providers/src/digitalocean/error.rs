//! Classifies DigitalOcean's errors. The status 422 has many causes, and only its message tells them apart.

use std::error::Error as _;

use runtime_kit::{Classify, ErrorClass};
use serde::Deserialize;

use crate::Error;
use crate::http::{Response, shorten};

/// The words by which a message says that the team may have no more droplets.
const DROPLET_LIMIT: &str = "droplet limit";

#[derive(Debug, Deserialize, thiserror::Error)]
#[error("DigitalOcean answers: {message} ({id}, request id {})", request_id.as_deref().unwrap_or("unknown"))]
struct ApiError {
    id: String,
    message: String,
    request_id: Option<String>,
}

impl ApiError {
    fn mentions(&self, words: &str) -> bool {
        self.message.to_lowercase().contains(words)
    }

    /// Whether the message says that a size or a region is unavailable. An unavailable image is a
    /// mistake in the configuration instead.
    fn lacks_capacity(&self) -> bool {
        (self.mentions("not available") || self.mentions("unavailable")) && !self.mentions("image")
    }
}

/// The error for a response that is no success. `what` completes "cannot …".
pub(super) fn of_response(what: &str, response: &Response) -> Error {
    let Ok(mut error) = serde_json::from_slice::<ApiError>(&response.body) else {
        return response.gateway_error(what);
    };
    error.message = shorten(&error.message);
    let (class, remedy) = match response.status.as_u16() {
        403 | 422 if error.mentions(DROPLET_LIMIT) => (
            ErrorClass::Quota,
            ": ask DigitalOcean to raise the team's limit",
        ),
        401 => (ErrorClass::Unauthenticated, ""),
        403 => (ErrorClass::Forbidden, ": check the scopes of the token"),
        404 => (ErrorClass::NotFound, ""),
        422 if error.lacks_capacity() => (ErrorClass::Quota, ""),
        422 if error.mentions("pending event") => (ErrorClass::Transient, ""),
        400 | 422 => (ErrorClass::Invalid, ""),
        429 => (ErrorClass::RateLimited, ""),
        _ => (ErrorClass::Transient, ""),
    };
    Error::new(class, format!("cannot {what}{remedy}"))
        .with_retry_after(response.retry_after(class))
        .caused_by(error)
}

/// Whether a create was refused for a lack of stock, and not because of the team's limit.
pub(super) fn is_out_of_stock(error: &Error) -> bool {
    let answer = error
        .source()
        .and_then(|source| source.downcast_ref::<ApiError>());
    error.class() == ErrorClass::Quota
        && answer.is_some_and(|answer| !answer.mentions(DROPLET_LIMIT))
}

/// Corrects the error of a create. There, "not found" means that something in the request is
/// invalid.
pub(super) fn of_create(error: Error) -> Error {
    if error.class() != ErrorClass::NotFound {
        return error;
    }
    let message =
        "something in the request does not exist: check the image, the SSH keys and the network";
    Error::new(ErrorClass::Invalid, message).caused_by(error)
}
