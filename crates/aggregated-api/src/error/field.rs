//! The errors of single fields, which validation finds. [`ApiError::invalid`](super::ApiError::invalid) turns a list of them
//! into a response.

use std::fmt;

use serde::Serialize;

use super::size::{MAX_CAUSE_BYTES, MAX_REPORTED, abridged, excerpt};

/// An invalid field. Messages and reasons are those of `k8s.io/apimachinery/pkg/util/validation/field`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FieldError {
    pub(super) field: String,
    pub(super) reason: &'static str,
    pub(super) message: String,
    /// The number of errors that [`FieldErrors`] has left out after this one. The count is kept in the last error of the
    /// list, because validation returns a plain `Vec`, which has no other place for it.
    pub(super) omitted: usize,
}

impl FieldError {
    fn new(field: impl Into<String>, reason: &'static str, message: &str) -> Self {
        Self {
            field: excerpt(&field.into()),
            reason,
            message: abridged(message, MAX_CAUSE_BYTES),
            omitted: 0,
        }
    }

    /// A required field is missing.
    pub fn required(field: impl Into<String>, detail: &str) -> Self {
        let message = if detail.is_empty() {
            "Required value".to_owned()
        } else {
            format!("Required value: {detail}")
        };
        Self::new(field, "FieldValueRequired", &message)
    }

    /// The value is not allowed. The message contains it as JSON.
    pub fn invalid(field: impl Into<String>, value: &impl Serialize, detail: &str) -> Self {
        let message = format!("Invalid value: {}: {detail}", quoted_json(value));
        Self::new(field, "FieldValueInvalid", &message)
    }

    /// The value has the wrong JSON type.
    pub(crate) fn type_invalid(
        field: impl Into<String>,
        value: &impl Serialize,
        detail: &str,
    ) -> Self {
        Self {
            reason: "FieldValueTypeInvalid",
            ..Self::invalid(field, value, detail)
        }
    }

    /// The value is not one of the supported values.
    pub fn not_supported(
        field: impl Into<String>,
        value: &impl Serialize,
        supported: &[String],
    ) -> Self {
        let quoted: Vec<_> = supported.iter().map(|s| format!("{s:?}")).collect();
        let message = format!(
            "Unsupported value: {}: supported values: {}",
            quoted_json(value),
            quoted.join(", ")
        );
        Self::new(field, "FieldValueNotSupported", &message)
    }

    /// The field must not be set or changed.
    pub fn forbidden(field: impl Into<String>, detail: &str) -> Self {
        Self::new(
            field,
            "FieldValueForbidden",
            &format!("Forbidden: {detail}"),
        )
    }

    /// The text is too long. The message always says bytes, as in apimachinery.
    pub fn too_long(field: impl Into<String>, max: u64) -> Self {
        let message = format!("Too long: may not be more than {max} bytes");
        Self::new(field, "FieldValueTooLong", &message)
    }

    /// The list has more items than allowed.
    pub fn too_many(field: impl Into<String>, given: u64, max: u64) -> Self {
        let message = format!("Too many: {given}: must have at most {max} items");
        Self::new(field, "FieldValueTooMany", &message)
    }
}

/// A value as JSON, in the length in which an error quotes it.
fn quoted_json(value: &impl Serialize) -> String {
    serde_json::to_string(value).map_or_else(|_| "?".to_owned(), |json| excerpt(&json))
}

/// Collects the first errors of a request, and only counts the others. Use it where the client chooses how many errors there
/// are, as for the items of a list. The count survives the conversion to a `Vec`, and
/// [`ApiError::invalid`](super::ApiError::invalid) reports it.
#[derive(Clone, Debug, Default)]
pub struct FieldErrors(Vec<FieldError>);

impl FieldErrors {
    /// Adds an error. If the list is full, it only counts the error.
    pub fn push(&mut self, error: FieldError) {
        let is_full = self.0.len() >= MAX_REPORTED;
        match self.0.last_mut() {
            Some(last) if is_full => last.omitted += 1 + error.omitted,
            Some(_) | None => self.0.push(error),
        }
    }
}

impl Extend<FieldError> for FieldErrors {
    fn extend<I: IntoIterator<Item = FieldError>>(&mut self, errors: I) {
        for error in errors {
            self.push(error);
        }
    }
}

impl From<FieldErrors> for Vec<FieldError> {
    fn from(errors: FieldErrors) -> Self {
        errors.0
    }
}

impl fmt::Display for FieldError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.field, self.message)
    }
}
