//! Checks for the fake Compute Engine whether a boot disk fits a machine *series*, which is the
//! first part of a machine type, such as `e2` in `e2-micro`. The fake knows only some series, and
//! accepts every disk for the others.

use serde_json::Value;

use super::answers::ApiError;

/// Machine series, and the beginnings of the disk types that they cannot use.
const UNSUPPORTED: [(&[&str], &str); 3] = [
    (&["e2", "t2d"], "hyperdisk-"),
    (&["c3", "c3d"], "pd-standard"),
    (&["c4", "c4a", "n4", "n4d"], "pd-"),
];

/// Checks that the machine type can use the boot disk. An insert without a disk type always passes, because
/// Compute Engine then chooses by the series.
pub(super) fn check_fits_machine(instance: &Value) -> Result<(), ApiError> {
    let resource_name = |at: &str| {
        let path = instance.pointer(at).and_then(Value::as_str);
        let name = path.and_then(|path| path.rsplit('/').next());
        name.unwrap_or_default()
    };
    let machine = resource_name("/machineType");
    let disk = resource_name("/disks/0/initializeParams/diskType");
    let series = machine.split('-').next().unwrap_or_default();
    let is_unsupported = UNSUPPORTED
        .iter()
        .any(|(listed_series, prefix)| listed_series.contains(&series) && disk.starts_with(prefix));
    if is_unsupported {
        let message = format!("{disk} disk type cannot be used by {machine} machine type.");
        return Err(ApiError::new(400, "badRequest", message));
    }
    Ok(())
}
