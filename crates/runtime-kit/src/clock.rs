//! Wall time and monotonic time. Tests replace them with a [`SteppedClock`].
//!
//! Code that needs the time takes an `Arc<dyn Clock>`. Only this module reads the system's clocks.
//! [`Clock::now`] is for times that are written into objects. [`Clock::elapsed`] is for deadlines
//! and durations.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use jiff::{SignedDuration, Timestamp};
use tokio::sync::watch;

pub trait Clock: Send + Sync + std::fmt::Debug {
    /// Wall time. It may jump in both directions, so do not measure durations with it.
    fn now(&self) -> Timestamp;

    /// Monotonic time since this clock was created.
    fn elapsed(&self) -> Duration;

    /// Completes when [`Clock::elapsed`] has advanced by `duration`.
    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()>;
}

impl<C: Clock + ?Sized> Clock for Arc<C> {
    fn now(&self) -> Timestamp {
        (**self).now()
    }

    fn elapsed(&self) -> Duration {
        (**self).elapsed()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        (**self).sleep(duration)
    }
}

/// The system's clocks.
#[derive(Debug, Clone, Copy)]
pub struct SystemClock {
    origin: Instant,
}

impl SystemClock {
    #[expect(
        clippy::disallowed_methods,
        reason = "only this module reads the system's clocks"
    )]
    pub fn new() -> Self {
        Self {
            origin: Instant::now(),
        }
    }

    pub fn shared() -> Arc<dyn Clock> {
        Arc::new(Self::new())
    }
}

impl Default for SystemClock {
    fn default() -> Self {
        Self::new()
    }
}

impl Clock for SystemClock {
    #[expect(
        clippy::disallowed_methods,
        reason = "only this module reads the system's clocks"
    )]
    fn now(&self) -> Timestamp {
        Timestamp::now()
    }

    fn elapsed(&self) -> Duration {
        self.origin.elapsed()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        Box::pin(tokio::time::sleep(duration))
    }
}

/// A clock for tests. It advances only when the test advances it. Clones share the time.
#[derive(Debug, Clone)]
pub struct SteppedClock {
    time: Arc<watch::Sender<Reading>>,
}

#[derive(Debug, Clone, Copy)]
struct Reading {
    wall: Timestamp,
    elapsed: Duration,
}

impl SteppedClock {
    pub fn new(wall: Timestamp) -> Self {
        let (time, _) = watch::channel(Reading {
            wall,
            elapsed: Duration::ZERO,
        });
        Self {
            time: Arc::new(time),
        }
    }

    /// Advances both times.
    pub fn advance(&self, by: Duration) {
        self.time.send_modify(|reading| {
            reading.elapsed = reading.elapsed.saturating_add(by);
            reading.wall =
                SignedDuration::try_from(by).map_or(Timestamp::MAX, |by| shifted(reading.wall, by));
        });
    }

    /// Steps wall time only, in either direction, as NTP does.
    pub fn step_wall(&self, by: SignedDuration) {
        self.time
            .send_modify(|reading| reading.wall = shifted(reading.wall, by));
    }

    /// The number of pending sleeps. With it, a test can wait until the code under test sleeps.
    pub fn sleepers(&self) -> usize {
        self.time.receiver_count()
    }
}

impl Default for SteppedClock {
    /// Starts one day after the Unix epoch, so that the wall time can go back.
    fn default() -> Self {
        Self::new(shifted(
            Timestamp::UNIX_EPOCH,
            SignedDuration::from_hours(24),
        ))
    }
}

fn shifted(wall: Timestamp, by: SignedDuration) -> Timestamp {
    wall.checked_add(by).unwrap_or(Timestamp::MAX)
}

impl Clock for SteppedClock {
    fn now(&self) -> Timestamp {
        self.time.borrow().wall
    }

    fn elapsed(&self) -> Duration {
        self.time.borrow().elapsed
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        let mut time = self.time.subscribe();
        let until = self.elapsed().saturating_add(duration);
        Box::pin(async move {
            if time
                .wait_for(|reading| reading.elapsed >= until)
                .await
                .is_err()
            {
                // The clock was dropped, so the sleep never ends.
                futures::future::pending::<()>().await;
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn step_wall_does_not_change_monotonic_time() {
        let clock = SteppedClock::default();
        let before = clock.now();
        clock.step_wall(SignedDuration::from_hours(-2));
        assert_eq!(clock.elapsed(), Duration::ZERO);
        assert_eq!(clock.now(), before - SignedDuration::from_hours(2));
    }

    #[test]
    fn a_sleep_depends_only_on_monotonic_time() {
        let clock = SteppedClock::default();
        let mut sleep = clock.sleep(Duration::from_secs(10));
        clock.step_wall(SignedDuration::from_hours(1));
        assert!((&mut sleep).now_or_never().is_none());
        clock.advance(Duration::from_secs(9));
        assert!((&mut sleep).now_or_never().is_none());
        clock.advance(Duration::from_secs(1));
        assert!((&mut sleep).now_or_never().is_some());
    }

    #[test]
    fn clones_and_shared_handles_show_the_same_time() {
        let clock = SteppedClock::default();
        let shared: Arc<dyn Clock> = Arc::new(clock.clone());
        clock.advance(Duration::from_secs(3));
        assert_eq!(shared.elapsed(), Duration::from_secs(3));
        assert_eq!(shared.now(), clock.now());
    }
}
