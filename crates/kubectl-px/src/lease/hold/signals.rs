//! Catches the signals that `kubectl px lease hold` passes on to the user's command.

use nix::sys::signal::Signal;
use tokio::signal::unix::{Signal as SignalStream, SignalKind, signal as listen_for};

use crate::error::Error;

const FORWARDED: [Signal; 6] = [
    Signal::SIGTERM,
    Signal::SIGINT,
    Signal::SIGHUP,
    Signal::SIGQUIT,
    Signal::SIGUSR1,
    Signal::SIGUSR2,
];

/// Each forwarded signal, with the stream in which it arrives.
pub(super) struct Signals(Vec<(Signal, SignalStream)>);

impl Signals {
    pub(super) fn new() -> Result<Self, Error> {
        let mut streams = Vec::new();
        for signal in FORWARDED {
            let kind = SignalKind::from_raw(number(signal));
            let stream = listen_for(kind).map_err(|source| Error::System {
                action: "cannot listen for signals",
                source,
            })?;
            streams.push((signal, stream));
        }
        Ok(Self(streams))
    }

    /// Waits for the next signal. Cancel safe.
    pub(super) async fn next(&mut self) -> Signal {
        let arrivals = self
            .0
            .iter_mut()
            .map(|(signal, stream)| Box::pin(wait_for(*signal, stream)));
        let (first, ..) = futures::future::select_all(arrivals).await;
        first
    }
}

/// Returns the `signal` once it has arrived in its `stream`.
async fn wait_for(signal: Signal, stream: &mut SignalStream) -> Signal {
    // A stream that has ended must not look like a signal.
    if stream.recv().await.is_none() {
        futures::future::pending::<()>().await;
    }
    signal
}

/// The number of a signal, such as 15 for SIGTERM.
#[expect(
    clippy::as_conversions,
    reason = "the enum is the number, and has no other conversion"
)]
pub(super) fn number(signal: Signal) -> i32 {
    signal as i32
}

/// Whether a signal is probably Ctrl-C or Ctrl-\ from the terminal. The terminal sends these to the
/// whole foreground process group, so the command would get them twice if we passed them on.
pub(super) fn comes_from_terminal(signal: Signal) -> bool {
    if !matches!(signal, Signal::SIGINT | Signal::SIGQUIT) {
        return false;
    }
    let Ok(terminal) = std::fs::File::open("/dev/tty") else {
        return false;
    };
    nix::unistd::tcgetpgrp(terminal).is_ok_and(|group| group == nix::unistd::getpgrp())
}
