//! Validates a request to create an instance in the mock cloud.

use crate::model::{CreateInstance, ErrorBody, ErrorCode};

/// Refuses what a real cloud refuses. The error names the field.
pub(crate) fn create(zone: &str, request: &CreateInstance) -> Result<(), ErrorBody> {
    let CreateInstance {
        name,
        labels,
        metadata: _,
        cloud_init: _,
        port,
        auth,
        lease_key,
    } = request;
    if !is_name(zone) {
        return Err(invalid("zone", zone, NAME_RULE));
    }
    if !is_name(name) {
        return Err(invalid("name", name, NAME_RULE));
    }
    if *port == 0 {
        return Err(invalid("port", "0", "1 to 65535"));
    }
    for (key, value) in labels {
        if key.is_empty() || key.len() > MAX_LENGTH || value.len() > MAX_LENGTH {
            return Err(invalid(
                "labels",
                key,
                "names of 1 to 63 and values of at most 63 bytes",
            ));
        }
    }
    if let Some(auth) = auth
        && (auth.username.is_empty() || auth.username.contains(':'))
    {
        return Err(invalid(
            "auth.username",
            &auth.username,
            "not empty and without a colon",
        ));
    }
    match lease_key {
        Some(_) if auth.is_some() => Err(ErrorBody {
            code: ErrorCode::Invalid,
            message: "leaseKey takes the place of auth; remove one of them".to_owned(),
        }),
        Some(key) if key.0.trim().chars().count() < SHORTEST_KEY => Err(ErrorBody {
            code: ErrorCode::Invalid,
            message: format!(
                "leaseKey is too short; it must have at least {SHORTEST_KEY} characters"
            ),
        }),
        Some(_) | None => Ok(()),
    }
}

/// The most bytes in a name, and in the key or the value of a label.
const MAX_LENGTH: usize = 63;

/// The least number of characters in a lease key.
const SHORTEST_KEY: usize = 32;

/// What an error says about a valid name.
const NAME_RULE: &str = "lower-case letters, digits and dashes, starting with a letter, at most 63";

fn is_name(text: &str) -> bool {
    let is_allowed = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-';
    let has_valid_ends = text.starts_with(|c: char| c.is_ascii_lowercase()) && !text.ends_with('-');
    has_valid_ends && text.len() <= MAX_LENGTH && text.bytes().all(is_allowed)
}

fn invalid(field: &str, value: &str, wanted: &str) -> ErrorBody {
    ErrorBody {
        code: ErrorCode::Invalid,
        message: format!("{field} is {value:?}; it must be {wanted}"),
    }
}
