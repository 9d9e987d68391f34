//! The [`Gate`] spaces the requests of all leases for a site that has a ceiling. Each lease keeps its own rate, but without
//! the gate they could all start a request in the same moment.

use std::collections::BTreeMap;
use std::time::Duration;

use crawl_api::pace::Rate;

#[derive(Debug, Default)]
pub(super) struct Gate {
    /// The share of the ceiling that each lease has, by a number that identifies the lease.
    shares: BTreeMap<u64, Rate>,
    last_start: Option<Duration>,
}

impl Gate {
    /// Sets the rate of a lease, or removes the lease with `None`.
    pub(super) fn set_share(&mut self, lease: u64, share: Option<Rate>) {
        match share {
            Some(rate) => self.shares.insert(lease, rate),
            None => self.shares.remove(&lease),
        };
    }

    fn interval(&self) -> Duration {
        let total = Rate(self.shares.values().map(|rate| rate.0).sum());
        total.interval().unwrap_or_default()
    }

    /// The earliest time at which the next request may start.
    pub(super) fn next_start(&self) -> Duration {
        let after = |last: Duration| last.saturating_add(self.interval());
        self.last_start.map_or(Duration::ZERO, after)
    }

    /// Records that a request starts. Timers always fire a little late, which would lower the rate. So a start counts as
    /// on time if it is late by up to a tenth of an interval.
    pub(super) fn start(&mut self, now: Duration) {
        let earliest = now.saturating_sub(self.interval() / 10);
        self.last_start = Some(self.next_start().max(earliest));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_leases_of_a_site_start_their_requests_at_the_sum_of_their_rates() {
        let ms = Duration::from_millis;
        let mut gate = Gate::default();
        gate.set_share(1, Some(Rate(4.0)));
        gate.set_share(2, Some(Rate(6.0)));
        // Ten requests a second are 100 ms apart, and a start may count as up to 10 ms earlier than it was.
        for (now, next) in [(1010, 1100), (1105, 1200), (5000, 5090)] {
            gate.start(ms(now));
            assert_eq!(gate.next_start(), ms(next));
        }
        gate.set_share(2, None);
        // Four requests a second are 250 ms apart, and the last start counted as 4990.
        assert_eq!(gate.next_start(), ms(5240));
    }
}
