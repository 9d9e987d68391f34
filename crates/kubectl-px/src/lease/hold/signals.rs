//! Catches the signals that `kubectl px lease hold` passes on to the user's command.

use nix::sys::signal::Signal as Number;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::error::Error;

const FORWARDED: [Number; 6] = [
    Number::SIGTERM,
    Number::SIGINT,
    Number::SIGHUP,
    Number::SIGQUIT,
    Number::SIGUSR1,
    Number::SIGUSR2,
];

/// Each forwarded signal, with the stream in which it arrives.
pub(super) struct Signals(Vec<(Number, Signal)>);

impl Signals {
    pub(super) fn new() -> Result<Self, Error> {
        let listen = |number: Number| {
            let kind = SignalKind::from_raw(self::number(number));
            signal(kind).map(|stream| (number, stream))
        };
        FORWARDED
            .into_iter()
            .map(listen)
            .collect::<Result<_, _>>()
            .map(Self)
            .map_err(|source| Error::System {
                action: "cannot listen for signals",
                source,
            })
    }

    /// Waits for the next signal. Cancel safe.
    pub(super) async fn next(&mut self) -> Number {
        let waits = self.0.iter_mut().map(|(number, stream)| {
            let number = *number;
            Box::pin(async move {
                // A stream that has ended must not look like a signal.
                if stream.recv().await.is_none() {
                    futures::future::pending::<()>().await;
                }
                number
            })
        });
        let (first, ..) = futures::future::select_all(waits).await;
        first
    }
}

/// The number of a signal, such as 15 for SIGTERM.
#[expect(
    clippy::as_conversions,
    reason = "the enum is the number, and has no other conversion"
)]
pub(super) fn number(signal: Number) -> i32 {
    signal as i32
}

/// Whether a signal is probably Ctrl-C or Ctrl-\ from the terminal. The terminal sends these to the
/// whole foreground process group, so the command would get them twice if we passed them on.
pub(super) fn comes_from_terminal(signal: Number) -> bool {
    if !matches!(signal, Number::SIGINT | Number::SIGQUIT) {
        return false;
    }
    let Ok(terminal) = std::fs::File::open("/dev/tty") else {
        return false;
    };
    nix::unistd::tcgetpgrp(terminal).is_ok_and(|group| group == nix::unistd::getpgrp())
}
