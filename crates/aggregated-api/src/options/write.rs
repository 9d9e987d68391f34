//! Reads the query parameters of `create`, `update` and `patch`.
//!
//! One of them is the field manager, the name under which `metadata.managedFields` records what the client has written.

use http::HeaderMap;
use http::header::USER_AGENT;
use serde::Serialize;

use super::{META_GROUP, Query};
use crate::error::{ApiError, FieldError};

/// Longest name of a field manager.
const MAX_MANAGER_BYTES: u8 = 128;

/// How a write handles unknown and duplicate fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FieldValidation {
    /// The request does not say. This is like `Warn`, unless the resource has strict creates.
    Unset,
    /// Removes them.
    Ignore,
    /// Removes them and sends a warning.
    Warn,
    /// Rejects the request with 400.
    Strict,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct WriteOptions {
    /// Run the request without storing anything.
    pub(crate) dry_run: bool,
    pub(crate) field_validation: FieldValidation,
}

impl WriteOptions {
    /// Reads and checks the options. `kind` is the name of the options for errors, such as `PatchOptions`. It also
    /// tells a patch from other writes: only a patch has the option `force`, which is valid only if `is_apply`.
    ///
    /// # Errors
    /// 422 for invalid parameters.
    pub(crate) fn parse(query: &Query, kind: &str, is_apply: bool) -> Result<Self, ApiError> {
        let manager = query.get("fieldManager").unwrap_or_default();
        let mut errors = validate_manager("fieldManager", manager);
        if is_apply && manager.is_empty() {
            let why = "is required for apply patch";
            errors.push(FieldError::required("fieldManager", why));
        }
        let values: Vec<_> = query.all("dryRun").collect();
        let dry_run = parse_dry_run(&values, &mut errors);
        let is_patch = kind == "PatchOptions";
        if is_patch && !is_apply && query.non_empty("force").is_some() {
            errors.push(FieldError::forbidden(
                "force",
                "may not be specified for non-apply patch",
            ));
        }
        let field_validation = match query.get("fieldValidation").unwrap_or_default() {
            "" => FieldValidation::Unset,
            "Warn" => FieldValidation::Warn,
            "Ignore" => FieldValidation::Ignore,
            "Strict" => FieldValidation::Strict,
            other => {
                let supported = ["", "Ignore", "Strict", "Warn"].map(str::to_owned);
                errors.push(FieldError::not_supported(
                    "fieldValidation",
                    &other,
                    &supported,
                ));
                FieldValidation::Warn
            },
        };
        if errors.is_empty() {
            Ok(Self {
                dry_run,
                field_validation,
            })
        } else {
            Err(ApiError::invalid(META_GROUP, kind, "", &errors))
        }
    }
}

/// Checks the name of a field manager. `field` is the parameter or path that the errors name.
pub(crate) fn validate_manager(field: &str, manager: &str) -> Vec<FieldError> {
    if manager.len() > MAX_MANAGER_BYTES.into() {
        return vec![FieldError::too_long(field, MAX_MANAGER_BYTES.into())];
    }
    let unprintable = manager
        .char_indices()
        .filter(|(_, c)| c.is_control() || (c.is_whitespace() && *c != ' '));
    unprintable
        .map(|(position, character)| {
            let code = u32::from(character);
            let why = format!("invalid character U+{code:04X} (at position {position})");
            FieldError::invalid(field, &manager, &why)
        })
        .collect()
}

/// Returns whether `dryRun` is set. Its only valid value is `All`, and any other adds an error to `errors`.
pub(super) fn parse_dry_run<S: AsRef<str> + Serialize>(
    values: &[S],
    errors: &mut Vec<FieldError>,
) -> bool {
    if values.iter().any(|value| value.as_ref() != "All") {
        let supported = ["All".to_owned()];
        errors.push(FieldError::not_supported("dryRun", &values, &supported));
    }
    !values.is_empty()
}

/// The manager of a write: `fieldManager`, or else the name of the program in `User-Agent`.
pub(crate) fn field_manager(query: &Query, headers: &HeaderMap) -> String {
    if let Some(manager) = query.non_empty("fieldManager") {
        return manager.to_owned();
    }
    let program = headers
        .get(USER_AGENT)
        .and_then(|value| value.to_str().ok())
        .and_then(|agent| agent.split('/').next())
        .unwrap_or_default();
    let name: String = program
        .chars()
        .filter(|c| !c.is_control())
        .take(MAX_MANAGER_BYTES.into())
        .collect();
    if name.is_empty() {
        "unknown".to_owned()
    } else {
        name
    }
}
