//! The plugin that kubectl runs for `kubectl px`.
//!
//! Through a link with the name of one of the other plugins, it acts as that plugin. krew provides
//! only one path that stays the same after an upgrade, so its users link those names to this one.

use std::ffi::OsStr;
use std::path::PathBuf;
use std::process::ExitCode;

use kubectl_px::cli;

fn main() -> ExitCode {
    let program = PathBuf::from(std::env::args_os().next().unwrap_or_default());
    match program.file_name().and_then(OsStr::to_str) {
        Some("kubectl-create-lease") => cli::run_create_lease(),
        Some("kubectl_complete-px") => cli::run_px_completion(),
        _ => cli::run_px(),
    }
}
