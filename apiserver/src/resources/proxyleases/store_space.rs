//! Refuses creates of leases while the store is full. To find out whether it has space again, a create first tries a
//! tiny write, the *probe*.

use std::sync::Arc;
use std::time::Duration;

use aggregated_api::store::{Error, Store};
use parking_lot::Mutex;
use runtime_kit::clock::Clock;

use crate::storage;

const PROBE_INTERVAL: Duration = Duration::from_secs(1);

pub struct StoreSpace {
    store: Arc<dyn Store>,
    clock: Arc<dyn Clock>,
    next_probe: Mutex<Duration>,
}

impl StoreSpace {
    pub fn new(store: Arc<dyn Store>, clock: Arc<dyn Clock>) -> Self {
        Self {
            store,
            clock,
            next_probe: Mutex::default(),
        }
    }

    /// Fails while the store is full. If a create failed only after it took a slot, all pending writes for the
    /// same proxy would fail too, among them the deletes that free space.
    pub(super) async fn check(&self) -> Result<(), Error> {
        if !self.store.is_full() {
            return Ok(());
        }
        if !self.try_start_probe() {
            return Err(Error::NoSpace);
        }
        storage::probe(&*self.store).await
    }

    /// Claims the next probe, and returns `true` once per [`PROBE_INTERVAL`]. Deletes have to wait behind each probe,
    /// so there must be few, however many clients retry.
    fn try_start_probe(&self) -> bool {
        let now = self.clock.elapsed();
        let mut next_probe = self.next_probe.lock();
        let is_due = *next_probe <= now;
        if is_due {
            *next_probe = now + PROBE_INTERVAL;
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use aggregated_api::store::redb::{Options, RedbStore};
    use runtime_kit::SteppedClock;

    use super::*;

    #[test]
    fn many_creates_probe_a_full_store_once_a_second() {
        let clock = SteppedClock::default();
        let store = RedbStore::in_memory(Options::default()).unwrap();
        let space = StoreSpace::new(Arc::new(store), Arc::new(clock.clone()));
        for _ in 0..3 {
            let probes = (0..1000).filter(|_| space.try_start_probe()).count();
            assert_eq!(probes, 1);
            clock.advance(PROBE_INTERVAL);
        }
    }
}
