//! Raises the limit of open files, because a process may start with too low a limit to serve many connections.

/// Raises the limit of open files of this process as far as the system allows, and returns it. A failure is only logged.
pub fn raise_limit() -> Option<usize> {
    let limit = rlimit::increase_nofile_limit(u64::MAX)
        .inspect_err(|error| tracing::info!(%error, "the limit of open files cannot be raised"))
        .ok()?;
    Some(usize::try_from(limit).unwrap_or(usize::MAX))
}
