//! Options of create, update and patch.

use http::HeaderMap;
use http::header::USER_AGENT;
use serde::Serialize;

use super::{META_GROUP, Query};
use crate::error::{ApiError, FieldError};
use crate::schema::object_meta::{MAX_MANAGER_BYTES, validate_manager};

/// How a write handles unknown and duplicate fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FieldValidation {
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
    /// `kind` is the name of the options for errors, such as `PatchOptions`.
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
        if kind == "PatchOptions" && !is_apply && query.non_empty("force").is_some() {
            errors.push(FieldError::forbidden(
                "force",
                "may not be specified for non-apply patch",
            ));
        }
        let field_validation = match query.get("fieldValidation").unwrap_or_default() {
            "" | "Warn" => FieldValidation::Warn,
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

/// Parses `dryRun`, whose only valid value is `All`.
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
    let agent = headers
        .get(USER_AGENT)
        .and_then(|value| value.to_str().ok());
    let program = agent.and_then(|agent| agent.split('/').next());
    let Some(manager) = query.non_empty("fieldManager") else {
        let printable = program
            .unwrap_or_default()
            .chars()
            .filter(|c| !c.is_control());
        let name: String = printable.take(MAX_MANAGER_BYTES.into()).collect();
        return if name.is_empty() {
            "unknown".to_owned()
        } else {
            name
        };
    };
    manager.to_owned()
}
