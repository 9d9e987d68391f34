//! Runs the user's command for `kubectl px lease hold`: starts it, passes on signals, and returns
//! its exit status.

use std::ffi::OsString;
use std::future::Future;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::signals::{Signals, comes_from_terminal, number};
use crate::error::Error;
use crate::terminal::print_warning;

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum OnLoss {
    /// Print a warning.
    Warn,
    /// Print a warning and send SIGTERM to the command.
    Terminate,
}

#[derive(Debug, thiserror::Error)]
#[error("cannot run {program}: {source}")]
pub(super) struct StartError {
    program: String,
    source: std::io::Error,
}

impl StartError {
    /// Returns the status that shells use: 127 if the program was not found, and 126 if it cannot
    /// be run.
    pub(super) fn exit_code(&self) -> u8 {
        if self.source.kind() == std::io::ErrorKind::NotFound {
            127
        } else {
            126
        }
    }
}

pub(super) struct Child(tokio::process::Child);

impl Child {
    pub(super) fn start(
        command: &[OsString],
        variables: Vec<(&'static str, String)>,
    ) -> Result<Self, StartError> {
        let (program, arguments) = match command {
            [program, arguments @ ..] => (program.clone(), arguments),
            [] => (OsString::new(), &[][..]),
        };
        tokio::process::Command::new(&program)
            .args(arguments)
            .envs(variables)
            .spawn()
            .map(Self)
            .map_err(|source| StartError {
                program: program.display().to_string(),
                source,
            })
    }

    /// Waits until the command ends, and returns its exit status as shells do. The future `lost`
    /// ends if the lease is lost, and then `on_loss` says what happens to the command.
    pub(super) async fn run(
        &mut self,
        signals: &mut Signals,
        lost: impl Future<Output = lease_client::Error>,
        on_loss: OnLoss,
    ) -> Result<u8, Error> {
        tokio::pin!(lost);
        let mut is_lost = false;
        loop {
            tokio::select! {
                status = self.0.wait() => {
                    let code = status.map(code_for_status).map_err(|source| Error::System {
                        action: "cannot wait for the command",
                        source,
                    })?;
                    // A command may exit with 0 after SIGTERM, although its work is not done.
                    let was_terminated = is_lost && on_loss == OnLoss::Terminate;
                    return Ok(if was_terminated { code.max(1) } else { code });
                },
                signal = signals.next() => {
                    if !comes_from_terminal(signal) {
                        self.send(signal);
                    }
                },
                loss = &mut lost, if !is_lost => {
                    is_lost = true;
                    print_warning(&loss.to_string());
                    match on_loss {
                        OnLoss::Terminate => {
                            print_warning("terminating the command. With --forward, it gets another proxy instead");
                            self.send(Signal::SIGTERM);
                        },
                        OnLoss::Warn => print_warning(super::STALE_URL_ADVICE),
                    }
                },
            }
        }
    }

    fn send(&self, signal: Signal) {
        let Some(pid) = self.0.id().and_then(|pid| i32::try_from(pid).ok()) else {
            return;
        };
        if let Err(error) = kill(Pid::from_raw(pid), signal) {
            print_warning(&format!("cannot send {signal} to the command: {error}"));
        }
    }
}

/// The exit code of a process, or 128 plus the number of the signal that ended it.
fn code_for_status(status: ExitStatus) -> u8 {
    let code = status
        .code()
        .or_else(|| status.signal().map(|signal| 128 + signal));
    code.and_then(|code| u8::try_from(code).ok())
        .unwrap_or(u8::MAX)
}

/// The exit status that shells use for a process that this signal has ended.
pub(super) fn code_for_signal(signal: Signal) -> u8 {
    u8::try_from(128 + number(signal)).unwrap_or(u8::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_statuses_are_those_of_a_shell() {
        // A raw status has the exit code in its second byte, or else the signal in its first.
        // SIGTERM is 15, and SIGINT is 2.
        assert_eq!(code_for_status(ExitStatus::from_raw(3 << 8)), 3);
        assert_eq!(code_for_status(ExitStatus::from_raw(15)), 143);
        assert_eq!(code_for_signal(Signal::SIGINT), 130);
        let start = |program: &str| match Child::start(&[program.into()], Vec::new()) {
            Ok(_) => panic!("{program} cannot start"),
            Err(error) => error.exit_code(),
        };
        assert_eq!(start("/nonexistent/program"), 127);
        assert_eq!(start("/etc/passwd"), 126);
    }
}
