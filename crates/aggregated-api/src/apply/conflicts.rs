//! The error of an apply that would change the fields of other managers.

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
        [(with, path)] => format!("Apply failed with 1 conflict: {with}: {path}"),
        many => {
            let lines = listed(&lines, "\n", 0);
            format!("Apply failed with {} conflicts: {lines}", many.len())
        },
    };
    let error = ApiError::new(StatusCode::CONFLICT, "Conflict", message);
    Err(causes.into_iter().fold(error, |error, (with, path)| {
        error.cause("FieldManagerConflict", with, &path)
    }))
}
