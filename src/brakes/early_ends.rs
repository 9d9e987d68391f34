//! Slows down the creation of instances where they *end early*, which means before they have passed a probe. A cloud
//! bills such instances, unlike the creates that it refuses, so the pauses are longer than those of
//! [`failed_creates`](super::failed_creates), and they grow.
//!
//! In this file, `elapsed` is always the present monotonic time.

use std::time::Duration;

use crawl_api::conditions as c;
use crawl_api::proxy::Proxy;
use jiff::Timestamp;

use super::allowance::Withheld;
use super::failed_creates::Place;
use crate::spec_hash;

/// The number of early ends that may be a coincidence, and hold back no create.
const TOLERATED: usize = 1;
/// The time between the first two tries. It doubles with each further try.
const FIRST_PAUSE: Duration = Duration::from_mins(10);
const LONGEST_PAUSE: Duration = Duration::from_hours(1);
/// How long a record lasts after its latest early end.
const MEMORY: Duration = Duration::from_hours(2);

/// Which instances share a record. So an edit that asks for other instances begins a new record, and so does
/// `kubectl px resume`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Recipe {
    place: Place,
    spec_hash: String,
    resumed_at: Option<Timestamp>,
}

impl Recipe {
    pub(crate) fn of(proxy: &Proxy, resumed_at: Option<Timestamp>) -> Self {
        Self {
            place: Place::of(proxy),
            spec_hash: spec_hash::of_template(&proxy.spec),
            resumed_at,
        }
    }
}

/// The instances of a [`Recipe`] that have ended early since one last passed a probe.
#[derive(Debug, Default)]
pub(crate) struct EarlyEnds {
    count: usize,
    latest: Duration,
    /// The UID of the Proxy that has the present try. It may repeat its create until it has had an instance.
    trying: Option<String>,
    /// The pause after the latest try, which is zero before the first.
    pause: Duration,
    next_try: Duration,
}

impl EarlyEnds {
    pub(crate) fn is_expired(&self, elapsed: Duration) -> bool {
        elapsed >= self.latest + MEMORY
    }

    pub(crate) fn record(&mut self, uid: &str, elapsed: Duration) {
        self.count += 1;
        self.latest = elapsed;
        self.trying.take_if(|trying| trying == uid);
    }

    /// Lets this Proxy send a create, unless the pause after the latest try still lasts.
    pub(crate) fn begin_create(&mut self, uid: &str, elapsed: Duration) -> Result<(), Withheld> {
        if self.trying.as_deref() == Some(uid) {
            return Ok(());
        }
        let wait = self.next_try.saturating_sub(elapsed);
        if wait.is_zero() {
            self.trying = Some(uid.to_owned());
            self.pause = (self.pause * 2).clamp(FIRST_PAUSE, LONGEST_PAUSE);
            self.next_try = elapsed + self.pause;
            return Ok(());
        }
        if self.count <= TOLERATED {
            return Ok(());
        }
        Err(Withheld {
            reason: c::REASON_CREATES_FAILING,
            message: format!(
                "new instances in this place were stopped, deleted or given up before they passed a probe; the cloud \
                 bills them, so one is tried every {} min until one passes. To try at once, run: kubectl px resume",
                self.pause.as_secs() / 60
            ),
            retry_after: Some(wait),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pause_doubles_from_ten_minutes_to_an_hour() {
        let mut record = EarlyEnds::default();
        record.record("a", Duration::ZERO);
        let mut tries = Vec::new();
        for minute in 0..200 {
            let elapsed = Duration::from_mins(minute);
            if record.begin_create("a", elapsed).is_ok() {
                tries.push(minute);
                record.record("a", elapsed);
            }
        }
        assert_eq!(tries, [0, 10, 30, 70, 130, 190]);
    }

    #[test]
    fn only_a_second_early_end_holds_back_other_proxies() {
        let elapsed = Duration::ZERO;
        let mut record = EarlyEnds::default();
        record.record("a", elapsed);
        assert_eq!(record.begin_create("a", elapsed), Ok(()));
        assert_eq!(record.begin_create("b", elapsed), Ok(()));
        record.record("c", elapsed);
        let withheld = record.begin_create("c", elapsed).unwrap_err();
        assert_eq!(withheld.reason, "CreatesFailing");
        assert_eq!(record.begin_create("a", elapsed), Ok(()));
    }
}
