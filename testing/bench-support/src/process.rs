//! The programs that a benchmark measures, and what their processes have used.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};

use crate::machine;

/// Returns the path of our program `name`. It is in the folder that the variable `BENCH_PROGRAMS`
/// names, or else beside `built`, which is the path of a program that cargo has built with the
/// benchmark.
pub fn program(name: &str, built: &str) -> PathBuf {
    match std::env::var_os("BENCH_PROGRAMS") {
        Some(folder) => Path::new(&folder).join(name),
        None => Path::new(built).with_file_name(name),
    }
}

/// The most memory that was resident since [`forget_peak`], in MiB.
pub fn peak_mib(pid: i32) -> Result<f64> {
    machine::status_mib(pid, "VmHWM:")
}

/// Resets the peak that [`peak_mib`] returns.
pub fn forget_peak(pid: i32) -> Result<()> {
    // The value 5 means "reset the peak resident set size", see proc_pid_clear_refs(5).
    std::fs::write(format!("/proc/{pid}/clear_refs"), "5")
        .context("cannot reset the peak of memory")
}

/// Processor time that a process has used, user and system.
pub fn processor_time(pid: i32) -> Result<Duration> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"))?;
    // The second field is the name in parentheses, which may contain blanks, so counting begins
    // after it, at field 3. The user time and the system time are fields 14 and 15.
    let (_, fields) = stat.rsplit_once(')').context("no name in /proc stat")?;
    let ticks: u64 = fields
        .split_whitespace()
        .skip(11)
        .take(2)
        .filter_map(|field| field.parse::<u64>().ok())
        .sum();
    // A tick is 10 ms, because Linux has a USER_HZ of 100 on x86 and ARM.
    Ok(Duration::from_millis(ticks * 10))
}

/// The bytes that a thread has passed to system calls so far.
pub struct Traffic {
    /// To calls such as `read` and `pread`.
    pub read: f64,
    /// To calls such as `write` and `pwrite`.
    pub written: f64,
}

/// Returns the traffic of the thread with this name.
pub fn thread_traffic(pid: i32, name: &str) -> Result<Traffic> {
    let has_name = |thread: &PathBuf| {
        std::fs::read_to_string(thread.join("comm")).is_ok_and(|found| found.trim() == name)
    };
    let thread = std::fs::read_dir(format!("/proc/{pid}/task"))?
        .flatten()
        .map(|entry| entry.path())
        .find(has_name)
        .with_context(|| format!("process {pid} has no thread {name}"))?;
    let io = std::fs::read_to_string(thread.join("io"))?;
    let bytes = |field: &str| {
        let value = io.lines().find_map(|line| line.strip_prefix(field));
        value
            .and_then(|value| value.trim().parse().ok())
            .with_context(|| format!("no {field} in /proc io"))
    };
    Ok(Traffic {
        read: bytes("rchar:")?,
        written: bytes("wchar:")?,
    })
}
