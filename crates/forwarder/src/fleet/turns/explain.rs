//! Writes the debug log of a page, which is one URL that a client loads through `/turn`. The log says what the rule for
//! failures ([`crate::retry`]) decides about the page, and what it waits for.

use std::fmt::Display;
use std::time::Duration;

use tracing::debug;

use super::{Attempts, Reported};
use crate::plan::Obstacle;

/// What a page waits for before its next request. [`WaitCause::describe`] explains each cause.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum WaitCause {
    RetryDelay,
    CircuitBreaker,
    Slowdown,
    LeaseBackoff,
    ExitPause,
    FullPool,
    Denial,
    UnhealthyProxies,
}

impl WaitCause {
    fn describe(self) -> &'static str {
        match self {
            Self::RetryDelay => "its retry is not due yet",
            Self::CircuitBreaker => {
                "its host keeps failing, so that only one page at a time tests it"
            },
            Self::Slowdown => "its host is overloaded, so that the requests are spaced",
            Self::LeaseBackoff => "the proxy of the best lease keeps failing",
            Self::ExitPause => "the exit of the best lease pauses after a refusal",
            Self::FullPool => "others have all proxies of the fallback pool",
            Self::Denial => "the server grants no lease",
            Self::UnhealthyProxies => "the proxies are unhealthy",
        }
    }
}

impl Attempts {
    /// Logs what follows from one request of the page.
    pub(super) fn log_decision(&self, about: &Reported, text: impl Display) {
        debug!(
            lease = %about.exit.lease.name(),
            site = %self.to.domain,
            proxy = %about.proxy,
            result = about.attempt.kind.to_string(),
            status = about.attempt.status,
            "{text}"
        );
    }

    /// Logs a wait. A waiting page calls this several times a second, so it logs only when the cause changes.
    pub(super) fn log_wait(
        &mut self,
        cause: WaitCause,
        time: Option<Duration>,
        lease: Option<&str>,
    ) {
        if self.logged_wait == Some(cause) {
            return;
        }
        self.logged_wait = Some(cause);
        debug!(
            lease = lease.map(display),
            site = %self.to.domain,
            time_left = time.map(|it| display(format!("{it:.1?}"))),
            "a page waits, because {}",
            cause.describe()
        );
    }

    /// Logs a wait for which the leases are the cause.
    pub(super) fn log_obstacle(&mut self, obstacle: &Obstacle) {
        match obstacle {
            Obstacle::Backoff(time, exit) => {
                self.log_wait(WaitCause::LeaseBackoff, Some(*time), Some(&exit.lease));
            },
            Obstacle::Pause(time, exit) => {
                self.log_wait(WaitCause::ExitPause, Some(*time), Some(&exit.lease));
            },
            Obstacle::Full(_) => self.log_wait(WaitCause::FullPool, None, None),
            Obstacle::Denied(_) => self.log_wait(WaitCause::Denial, None, None),
        }
    }
}
