//! Starts processes that end with their *owner*, the program that has started them, even if that is
//! killed. A [`Process`] lets a test signal one of them, wait for it, and read its log.
//!
//! All processes of a cluster are in one process group. Its leader, the *reaper*, is a shell that
//! reads from a pipe. When the owner ends, the kernel closes the pipe, and the reaper kills the
//! group. The pipe also closes when the last clone of a [`ProcessGroup`] is dropped.

use std::fs;
use std::io::Write as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;

use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::Pid;
use parking_lot::Mutex;

use crate::error::{Error, Result};
use crate::logs::{self, LogFile};
use crate::wait::{DEADLINE, wait_for};

/// The script of the reaper. `$1` is a folder to delete at the end, or empty. If the shell reads a line, it
/// keeps the folder. It ignores SIGTERM, so that it also deletes the folder if all processes get that signal at
/// once. The process ID 0 stands for the whole group, so the last line also ends the reaper.
const REAPER: &str = r#"
trap '' TERM
while read -r line; do keep=$line; done
kill -s TERM 0
if [ -n "$1" ] && [ -z "$keep" ]; then rm -rf -- "$1"; fi
kill -s KILL 0
"#;

/// Processes that end together. Clones refer to the same group.
#[derive(Debug, Clone)]
pub struct ProcessGroup {
    shared: Arc<Shared>,
}

/// The state of a [`ProcessGroup`], which its clones and the panic hook share.
#[derive(Debug)]
pub(crate) struct Shared {
    id: Pid,
    /// `None` after the group has ended.
    reaper: Mutex<Option<Child>>,
    log_folder: PathBuf,
    pub(crate) logs: Mutex<Vec<LogFile>>,
}

impl ProcessGroup {
    /// Starts an empty group. If the owner is killed, the reaper deletes the folder `remove`.
    pub fn start(log_folder: &Path, remove: Option<&Path>) -> Result<Self> {
        fs::create_dir_all(log_folder).map_err(Error::file("create", log_folder))?;
        let reaper = Command::new("/bin/sh")
            .args(["-c", REAPER, "devcluster-reaper"])
            .arg(remove.unwrap_or_else(|| Path::new("")))
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .process_group(0)
            .spawn()
            .map_err(|source| Error::Spawn {
                name: "the reaper".to_owned(),
                source,
            })?;
        let shared = Arc::new(Shared {
            id: pid_of(&reaper),
            reaper: Mutex::new(Some(reaper)),
            log_folder: log_folder.to_owned(),
            logs: Mutex::new(Vec::new()),
        });
        logs::print_on_panic(&shared);
        Ok(Self { shared })
    }

    /// Starts a process. Its output is appended to `<name>.log`.
    pub fn spawn(&self, name: &str, mut command: Command) -> Result<Process> {
        // Locked during the spawn, so that no process joins a group that is ending.
        let reaper = self.shared.reaper.lock();
        if reaper.is_none() {
            return Err(Error::Ended {
                name: name.to_owned(),
            });
        }
        let log = LogFile::new(name, &self.shared.log_folder);
        let file = log.open()?;
        let err = file.try_clone().map_err(Error::file("open", log.path()))?;
        let child = command
            .stdin(Stdio::null())
            .stdout(file)
            .stderr(err)
            .process_group(self.shared.id.as_raw())
            .spawn()
            .map_err(|source| Error::spawn(name, &command, source))?;
        drop(reaper);
        let mut logs = self.shared.logs.lock();
        if !logs.iter().any(|known| known.path() == log.path()) {
            logs.push(log.clone());
        }
        Ok(Process {
            name: name.to_owned(),
            pid: pid_of(&child),
            child: Mutex::new(child),
            log,
        })
    }

    pub fn id(&self) -> i32 {
        self.shared.id.as_raw()
    }

    pub fn log_folder(&self) -> &Path {
        &self.shared.log_folder
    }

    /// Kills all processes of the group. That includes the reaper, so no folder is deleted.
    pub fn end(&self) {
        let Some(mut reaper) = self.shared.reaper.lock().take() else {
            return;
        };
        // The reaper still exists as a zombie at least, so the group ID cannot belong to another
        // group.
        if let Err(error) = killpg(self.shared.id, Signal::SIGKILL) {
            tracing::warn!(%error, "cannot kill the process group of a cluster");
        }
        if let Err(error) = reaper.wait() {
            tracing::warn!(%error, "cannot wait for the reaper of a cluster");
        }
    }
}

impl Shared {
    /// Makes the reaper keep the data. Does not block, because a panic hook calls this.
    pub(crate) fn keep_data(&self) {
        let Some(mut reaper) = self.reaper.try_lock() else {
            return;
        };
        if let Some(pipe) = reaper.as_mut().and_then(|reaper| reaper.stdin.as_mut()) {
            // If the reaper has ended, it deletes nothing.
            pipe.write_all(b"keep\n").unwrap_or_default();
        }
    }
}

/// A running program. It is killed when this is dropped, or when its [`ProcessGroup`] ends.
#[derive(Debug)]
pub struct Process {
    name: String,
    pid: Pid,
    child: Mutex<Child>,
    log: LogFile,
}

impl Process {
    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn pid(&self) -> i32 {
        self.pid.as_raw()
    }

    /// File with standard output and standard error.
    pub fn log_path(&self) -> &Path {
        self.log.path()
    }

    /// Returns the whole log, or an empty text if it cannot be read.
    pub fn log(&self) -> String {
        self.log.text()
    }

    /// Returns the exit status, or `None` while the process runs.
    pub fn exit_status(&self) -> Result<Option<ExitStatus>> {
        self.child
            .lock()
            .try_wait()
            .map_err(|source| self.failed("wait for", source))
    }

    /// Returns an error with the end of its log if it has exited.
    pub fn check_running(&self) -> Result<()> {
        match self.exit_status()? {
            None => Ok(()),
            Some(status) => Err(Error::Exited {
                name: self.name.clone(),
                status,
                log: self.log.tail(40),
            }),
        }
    }

    pub async fn wait(&self, timeout: Duration) -> Result<ExitStatus> {
        wait_for(&format!("{} to exit", self.name), timeout, async || {
            self.exit_status()
        })
        .await
    }

    /// Waits until the log contains `text`. Returns an error if the process exits before.
    pub async fn wait_for_log(&self, text: &str, timeout: Duration) -> Result<()> {
        wait_for(
            &format!("{text:?} in the log of {}", self.name),
            timeout,
            async || {
                if self.log().contains(text) {
                    return Ok(Some(()));
                }
                self.check_running().map(|()| None)
            },
        )
        .await
    }

    /// Sends SIGTERM and waits for the exit.
    pub async fn terminate(&self) -> Result<ExitStatus> {
        self.signal(Signal::SIGTERM)?;
        self.wait(DEADLINE).await
    }

    /// Sends SIGKILL and waits for the exit.
    pub fn kill9(&self) -> Result<ExitStatus> {
        let mut child = self.child.lock();
        child.kill().map_err(|source| self.failed("kill", source))?;
        child
            .wait()
            .map_err(|source| self.failed("wait for", source))
    }

    /// Sends a signal, unless the process has exited.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        // The lock prevents that the child is reaped and its process ID reused.
        let mut child = self.child.lock();
        if child
            .try_wait()
            .map_err(|source| self.failed("wait for", source))?
            .is_some()
        {
            return Ok(());
        }
        kill(self.pid, signal).map_err(|errno| self.failed("signal", errno.into()))
    }

    fn failed(&self, action: &'static str, source: std::io::Error) -> Error {
        Error::Process {
            action,
            name: self.name.clone(),
            source,
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if let Err(error) = self.kill9() {
            tracing::warn!(%error, "a process may still run");
        }
    }
}

#[expect(clippy::expect_used, reason = "process ids of Linux are below 2^22")]
fn pid_of(child: &Child) -> Pid {
    Pid::from_raw(i32::try_from(child.id()).expect("a process id fits into pid_t"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_test_that_unwraps_the_start_of_a_missing_program_says_how_to_get_it() {
        let folder = tempfile::tempdir().unwrap();
        let group = ProcessGroup::start(folder.path(), None).unwrap();
        let command = Command::new(folder.path().join("prometheus"));
        let error = group.spawn("metrics", command).unwrap_err();
        group.end();
        let shown = format!("{error:?}");
        assert!(shown.contains("/prometheus;"), "{shown}");
        assert!(shown.contains("`make test-all` installs"), "{shown}");
    }
}
