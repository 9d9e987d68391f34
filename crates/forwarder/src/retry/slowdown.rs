//! Spaces the requests to an overloaded host through a gateway, for which the server learns no rate.
//!
//! An *overload* is a response with the status 502 or 504. Times are seconds.

use super::attempt::{Attempt, Kind, SUSPECT_STREAK};

const OVERLOAD_STATUS: [Option<u16>; 2] = [Some(502), Some(504)];
/// Each overload doubles the seconds between two attempts within these bounds.
const SHORTEST_INTERVAL: f64 = 0.125;
const LONGEST_INTERVAL: f64 = 1.0;
/// The factor by which each success shortens the interval.
const SPEED_UP: f64 = 0.95;
/// The interval at which a success ends the slowdown.
const NEGLIGIBLE_INTERVAL: f64 = SHORTEST_INTERVAL / 8.0;

/// The spacing of the attempts at one host.
#[derive(Debug, Default)]
pub(super) struct Slowdown {
    /// The overloads since the last success.
    overloads: u32,
    /// The shortest time between the starts of two attempts, which is 0 without a slowdown.
    interval: f64,
    /// When the interval was last doubled.
    slowed_at: f64,
    /// The next attempt may start at this time.
    next_start: f64,
}

impl Slowdown {
    /// Shortens the interval after a success.
    pub(super) fn succeed(&mut self) {
        self.overloads = 0;
        self.interval = if self.interval > NEGLIGIBLE_INTERVAL {
            SPEED_UP * self.interval
        } else {
            0.0
        };
    }

    /// Counts an overload, and doubles the interval if they keep coming. An attempt that began before the last doubling
    /// causes no further one.
    pub(super) fn fail(&mut self, attempt: &Attempt) {
        let is_overload =
            attempt.kind == Kind::ServerError && OVERLOAD_STATUS.contains(&attempt.status);
        if !(is_overload && attempt.is_gateway) {
            return;
        }
        self.overloads += 1;
        if self.overloads >= SUSPECT_STREAK && attempt.started > self.slowed_at {
            self.interval = (2.0 * self.interval).clamp(SHORTEST_INTERVAL, LONGEST_INTERVAL);
            self.slowed_at = attempt.ended;
        }
    }

    /// Returns 0 and counts an attempt if one may start now, and otherwise the seconds until then.
    pub(super) fn take_turn(&mut self, now: f64) -> f64 {
        if now < self.next_start {
            return self.next_start - now;
        }
        self.next_start = now + self.interval;
        0.0
    }
}
