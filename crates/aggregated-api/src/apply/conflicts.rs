//! The error of a server-side apply that would change fields which other clients, called managers, own.

use std::collections::BTreeMap;

use http::StatusCode;

use super::field_set::FieldSet;
use super::managers::Manager;
use crate::error::{ApiError, listed};

/// The fields that each manager would lose.
pub(super) type Conflicts = BTreeMap<Manager, FieldSet>;

/// Fails with 409 if there is a conflict. kubectl explains the causes to the user.
pub(super) fn refuse(conflicts: &Conflicts) -> Result<(), ApiError> {
    let mut lines = Vec::new();
    let mut causes = Vec::new();
    for (manager, fields) in conflicts.iter().filter(|(_, fields)| fields.has_parts()) {
        lines.push(format!("conflicts with {manager}:"));
        for path in fields.paths() {
            lines.push(format!("- {path}"));
            causes.push((format!("conflict with {manager}"), path));
        }
    }
    let message = match &causes[..] {
        [] => return Ok(()),
        [(description, path)] => format!("Apply failed with 1 conflict: {description}: {path}"),
        many => {
            let lines = listed(&lines, "\n", 0);
            format!("Apply failed with {} conflicts: {lines}", many.len())
        },
    };
    let mut error = ApiError::new(StatusCode::CONFLICT, "Conflict", message);
    for (description, path) in causes {
        error = error.cause("FieldManagerConflict", description, &path);
    }
    Err(error)
}
