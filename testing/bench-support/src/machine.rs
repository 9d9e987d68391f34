//! Reads the state of the machine that a benchmark runs on: the memory of a process, the load of
//! the processors, and whether a folder is on a disk. It also computes medians and percentiles.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use nix::sys::statfs::{TMPFS_MAGIC, statfs};
use runtime_kit::Clock;

/// The time over which [`wait_until_quiet`] measures how busy the processors are.
const QUIET_INTERVAL: Duration = Duration::from_millis(100);
/// The share of the processors that may be busy on a machine that counts as idle.
const QUIET_SHARE: f64 = 0.25;

/// Returns the middle value, or the mean of the two middle ones.
pub fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    let middle = values.len() / 2;
    let at = |index: usize| values.get(index).copied().unwrap_or(f64::NAN);
    if values.len() % 2 == 1 {
        at(middle)
    } else {
        f64::midpoint(at(middle.wrapping_sub(1)), at(middle))
    }
}

/// Returns a percentile of a sorted list, or 0 if the list is empty.
pub fn percentile(sorted: &[f64], percent: usize) -> f64 {
    sorted
        .get(sorted.len() * percent / 100)
        .or_else(|| sorted.last())
        .copied()
        .unwrap_or(0.0)
}

/// Returns the resident memory of a process in MiB.
pub fn resident_mib(pid: i32) -> Result<f64> {
    status_mib(pid, "VmRSS:")
}

/// Reads the line of `/proc/<pid>/status` that begins with `name`, and converts its KiB to MiB.
pub fn status_mib(pid: i32, name: &str) -> Result<f64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let kib = status
        .lines()
        .find_map(|line| line.strip_prefix(name))
        .and_then(|line| line.split_whitespace().next())
        .with_context(|| format!("no {name} of process {pid}"))?;
    Ok(kib.parse::<f64>()? / 1024.0)
}

/// How many threads ran or waited for a processor in the last minute.
pub fn load_average() -> Result<f64> {
    let text = std::fs::read_to_string("/proc/loadavg")?;
    let first = text.split(' ').next().unwrap_or_default();
    first.parse().context("cannot read /proc/loadavg")
}

/// Refuses a folder in memory: a durable write would cost nothing there.
pub fn require_disk(folder: &Path) -> Result<()> {
    let kind = statfs(folder).context("cannot find out what file system the store is on")?;
    ensure!(
        kind.filesystem_type() != TMPFS_MAGIC,
        "{} is in memory (tmpfs): set CARGO_TARGET_DIR to a folder on a disk",
        folder.display()
    );
    Ok(())
}

/// Waits until the machine is idle, but no longer than `patience`. Otherwise the work that is left from one
/// measurement would slow the next.
pub async fn wait_until_quiet(patience: Duration, clock: &Arc<dyn Clock>) -> Result<()> {
    let end = clock.elapsed() + patience;
    let mut before = processor_times()?;
    while clock.elapsed() < end {
        clock.sleep(QUIET_INTERVAL).await;
        let now = processor_times()?;
        let all = now.all - before.all;
        let idle = now.idle - before.idle;
        if all > 0.0 && (all - idle) / all < QUIET_SHARE {
            break;
        }
        before = now;
    }
    Ok(())
}

/// The ticks of all processors since the machine has started.
struct ProcessorTimes {
    all: f64,
    idle: f64,
}

fn processor_times() -> Result<ProcessorTimes> {
    let text = std::fs::read_to_string("/proc/stat")?;
    let line = text.lines().next().context("/proc/stat is empty")?;
    let ticks: Vec<f64> = line
        .split_whitespace()
        .skip(1)
        .filter_map(|field| field.parse().ok())
        .collect();
    // The first eight fields are user, nice, system, idle, iowait, irq, softirq and steal. The
    // guest times after them are already part of user and nice. Both idle and iowait count as idle.
    let all = ticks.iter().take(8).sum();
    let idle = ticks.iter().skip(3).take(2).sum();
    Ok(ProcessorTimes { all, idle })
}
