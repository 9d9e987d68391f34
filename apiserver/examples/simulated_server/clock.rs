//! A clock that follows tokio's paused time, which jumps from one timer to the next.

use std::time::Duration;

use futures::future::BoxFuture;
use jiff::Timestamp;
use runtime_kit::clock::Clock;
use tokio::time::Instant;

/// Every simulation begins on the same morning, so that none reaches the midnight at which budgets start anew.
const START: Timestamp = Timestamp::constant(1_800_000_000, 0);

#[derive(Clone, Copy, Debug)]
pub(crate) struct VirtualClock {
    origin: Instant,
}

impl VirtualClock {
    pub(crate) fn start() -> Self {
        let origin = Instant::now();
        Self { origin }
    }
}

impl Clock for VirtualClock {
    fn now(&self) -> Timestamp {
        START + self.elapsed()
    }

    fn elapsed(&self) -> Duration {
        self.origin.elapsed()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        Box::pin(tokio::time::sleep(duration))
    }
}
