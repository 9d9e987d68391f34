//! Limits how many probes run at once, and so the number of open sockets. Each running probe holds one *slot*, which
//! has nothing to do with the slots of leases.
//!
//! Proxies that are not healthy get at most half of the slots. A healthy proxy therefore finds a slot
//! even if all others hang until they time out.

use tokio::sync::{Semaphore, SemaphorePermit};

pub(super) struct ProbeSlots {
    all: Semaphore,
    /// Acquired before `all` by proxies that are not healthy.
    not_healthy: Semaphore,
}

/// The permission to run one probe. Dropping it frees the slot.
pub(super) struct ProbeSlot<'a> {
    _all: Option<SemaphorePermit<'a>>,
    _not_healthy: Option<SemaphorePermit<'a>>,
}

impl ProbeSlots {
    /// Creates this number of slots, but at least two.
    pub(super) fn new(slots: u16) -> Self {
        let slots = usize::from(slots.max(2));
        Self {
            all: Semaphore::new(slots),
            not_healthy: Semaphore::new(slots / 2),
        }
    }

    pub(super) async fn acquire(&self, is_healthy: bool) -> ProbeSlot<'_> {
        // `acquire` fails only for closed semaphores, and these are never closed.
        let not_healthy = if is_healthy {
            None
        } else {
            self.not_healthy.acquire().await.ok()
        };
        ProbeSlot {
            _all: self.all.acquire().await.ok(),
            _not_healthy: not_healthy,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use futures::FutureExt;
    use tokio::task::JoinSet;
    use tokio::time::{Instant, sleep, sleep_until};

    use super::*;
    use crate::health::Args;
    use crate::health::schedule::next_due;

    /// No probe may wait long for its slot. A healthy probe takes a second, and that of a dead proxy takes the default timeout.
    #[tokio::test(start_paused = true)]
    async fn the_default_slots_serve_10_000_proxies_of_which_a_tenth_hang() {
        let check = crawl_api::proxy::HealthCheck::default();
        let interval = check.interval();
        let timeout = check.timeout();
        let slots = Arc::new(ProbeSlots::new(Args::default().max_concurrent_probes));
        let start = Instant::now();
        let mut loops = JoinSet::new();
        for number in 0..10_000 {
            let slots = Arc::clone(&slots);
            loops.spawn(async move {
                let uid = format!("uid-{number}");
                let is_healthy = number % 10 != 0;
                let mut longest_wait = Duration::ZERO;
                for _ in 0..2 {
                    let due = start + next_due(&uid, interval, start.elapsed());
                    sleep_until(due).await;
                    let _slot = slots.acquire(is_healthy).await;
                    longest_wait = longest_wait.max(due.elapsed());
                    let probe_time = if is_healthy {
                        Duration::from_secs(1)
                    } else {
                        timeout
                    };
                    sleep(probe_time).await;
                }
                longest_wait
            });
        }
        let longest_wait = loops.join_all().await.into_iter().max().unwrap();
        assert!(longest_wait < interval / 10, "{longest_wait:?}");
    }

    #[test]
    fn a_healthy_proxy_finds_a_slot_while_others_hang() {
        const HEALTHY: bool = true;
        const UNHEALTHY: bool = false;
        let slots = ProbeSlots::new(4);
        let hanging: Vec<_> = (0..2)
            .map(|_| slots.acquire(UNHEALTHY).now_or_never().unwrap())
            .collect();
        assert!(
            slots.acquire(UNHEALTHY).now_or_never().is_none(),
            "at most half"
        );
        let healthy: Vec<_> = (0..2)
            .map(|_| slots.acquire(HEALTHY).now_or_never().unwrap())
            .collect();
        assert!(
            slots.acquire(HEALTHY).now_or_never().is_none(),
            "four in total"
        );
        drop(hanging);
        assert!(slots.acquire(UNHEALTHY).now_or_never().is_some());
        drop(healthy);
    }
}
