//! The policies by which the simulated workers choose the exit of a request. Here are the two that leases are compared
//! with: a random choice, and the rule of the proxy manager Scrapoxy.

use std::collections::VecDeque;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::simulation::{EXITS, Worker};
use crate::sites::{Exit, SiteAnswer};

/// A way to choose exits. Its times count from the start of the crawl.
pub(crate) trait Policy {
    /// The exit for the next request of a worker; `None` if there is none yet.
    fn choose(&mut self, worker: Worker, now: Duration) -> Option<Exit>;

    /// Tells the policy how the site has answered a worker's request through `exit`.
    fn observe(&mut self, worker: Worker, exit: Exit, answer: SiteAnswer, now: Duration);
}

/// Sends each request through any exit, whatever the answers are.
pub(crate) struct RandomRotation(StdRng);

/// Scrapoxy's rule: sends each request through any running exit. If a site refuses a request, the exit is stopped for all
/// sites, and started again.
pub(crate) struct StopOnRefusal {
    random: StdRng,
    running: Vec<Exit>,
    /// Pairs of the time at which a stopped exit runs again, and that exit. The earliest comes
    /// first.
    stopped: VecDeque<(Duration, Exit)>,
    /// How long an exit stays stopped.
    restart_time: Duration,
    /// The address that the next restarted exit gets. It is `None` if exits keep their addresses.
    next_address: Option<Exit>,
}

impl RandomRotation {
    pub(crate) fn new(seed: u64) -> Self {
        Self(StdRng::seed_from_u64(seed))
    }
}

impl Policy for RandomRotation {
    fn choose(&mut self, _: Worker, _: Duration) -> Option<Exit> {
        Some(self.0.random_range(0..EXITS))
    }

    fn observe(&mut self, _: Worker, _: Exit, _: SiteAnswer, _: Duration) {}
}

impl StopOnRefusal {
    /// The rule for exits that come back with the same address, such as bought proxies or machines with static addresses.
    pub(crate) fn with_same_address(seed: u64) -> Self {
        Self::new(seed, Duration::from_mins(10), None)
    }

    /// The rule for exits that come back with a new address, as in a cloud that never gives one to the same customer
    /// twice.
    pub(crate) fn with_new_address(seed: u64) -> Self {
        Self::new(seed, Duration::from_mins(2), Some(EXITS))
    }

    fn new(seed: u64, restart_time: Duration, next_address: Option<Exit>) -> Self {
        Self {
            random: StdRng::seed_from_u64(seed),
            running: (0..EXITS).collect(),
            stopped: VecDeque::new(),
            restart_time,
            next_address,
        }
    }
}

impl Policy for StopOnRefusal {
    fn choose(&mut self, _: Worker, now: Duration) -> Option<Exit> {
        while let Some((_, exit)) = self.stopped.pop_front_if(|(end, _)| *end <= now) {
            self.running.push(exit);
        }
        let running = self.running.len();
        (running > 0).then(|| self.running[self.random.random_range(0..running)])
    }

    fn observe(&mut self, _: Worker, exit: Exit, answer: SiteAnswer, now: Duration) {
        if answer == SiteAnswer::Served {
            return;
        }
        // Other requests that were in flight may have stopped it already.
        let Some(index) = self.running.iter().position(|running| *running == exit) else {
            return;
        };
        self.running.swap_remove(index);
        let next = self.next_address.unwrap_or(exit);
        self.next_address = self.next_address.map(|address| address + 1);
        self.stopped.push_back((now + self.restart_time, next));
    }
}
