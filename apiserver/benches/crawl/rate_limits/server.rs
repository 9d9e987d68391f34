//! The server of the simulated crawl. It is the real allocator, which grants leases and learns the
//! rate of the site. There is no store, so each of its transactions counts as committed at once.
//! Times are seconds since the start of the crawl.

use std::sync::Arc;
use std::time::Duration;

use crawl_api::endpoint::Scheme;
use crawl_api::pace::{Pace, PaceReport};
use futures::FutureExt;
use lease_apiserver::allocator::constraints::{Candidates, LeaseConstraints};
use lease_apiserver::allocator::lease::{LeaseKey, NewLease};
use lease_apiserver::allocator::quotas::LeaseLimits;
use lease_apiserver::allocator::sites::{
    HostState, Learned, PaceOutcome, Refusal, SiteKey, SiteLimits, SiteState,
};
use lease_apiserver::allocator::{Allocator, GrantOutcome, testing};
use runtime_kit::SteppedClock;
use runtime_kit::clock::Clock;

const SITE: &str = "shop.example";

pub(super) struct Server {
    clock: SteppedClock,
    allocator: Allocator,
}

impl Server {
    /// Creates a server with `exits` proxies of one slot each. `learned_before` is what an earlier crawl has
    /// learned about the site.
    pub(super) fn new(exits: u32, learned_before: Option<Learned>) -> Self {
        let clock = SteppedClock::default();
        let limits = LeaseLimits {
            per_namespace: usize::MAX,
            per_pod: usize::MAX,
        };
        let allocator = Allocator::new(Arc::new(clock.clone()), limits);
        let key = SiteKey {
            namespace: testing::pool().namespace,
            domain: SITE.into(),
        };
        let host = learned_before.map(|learned| HostState {
            name: SITE.into(),
            learned,
            ..HostState::default()
        });
        let state = SiteState {
            hosts: host.into_iter().collect(),
            ..SiteState::default()
        };
        allocator.restore_site(&key, SiteLimits::default(), &state);
        for exit in 0..exits {
            allocator.observe_proxy(testing::proxy(&exit.to_string(), 1));
        }
        Self { clock, allocator }
    }

    /// Moves the allocator's clock forward to `now`.
    fn advance(&self, now: f64) {
        let now = Duration::from_secs_f64(now);
        self.clock.advance(now.saturating_sub(self.clock.elapsed()));
    }

    /// Grants the lease with this number, and returns its first pace, if the site has a rate.
    pub(super) fn lease(&mut self, number: usize, now: f64) -> Option<Pace> {
        self.advance(now);
        let uid: Arc<str> = number.to_string().into();
        let namespace = testing::pool().namespace;
        let lease = NewLease {
            key: LeaseKey {
                namespace: Arc::clone(&namespace),
                name: Arc::clone(&uid),
                uid,
            },
            ttl: Duration::from_hours(24),
            pod_uid: None,
            request: None,
            terminating: 0,
            wait: Duration::ZERO,
            keeps_pace: true,
        };
        let constraints = LeaseConstraints {
            pools: Vec::new(),
            selector: None,
            candidates: Candidates::Pool(testing::pool()),
            target: Some(SITE.into()),
            schemes: [Scheme::Http].iter().collect(),
            namespace,
            session: None,
            crawl: None,
        };
        let outcome = self.allocator.grant(&constraints, &lease).now_or_never();
        let Some(Ok(GrantOutcome::Granted(slot, extras))) = outcome else {
            return None;
        };
        // Tell the allocator that its transaction was stored, at revision 1.
        extras.on_commit?.committed(1);
        slot.pace
    }

    /// Passes on a report of the lease with this number.
    pub(super) fn report(
        &mut self,
        number: usize,
        report: &PaceReport,
        refusal: Option<Refusal>,
        now: f64,
    ) -> PaceOutcome {
        self.advance(now);
        self.allocator
            .report_pace(&number.to_string(), report, refusal)
    }

    /// What the allocator has learned about the site so far.
    pub(super) fn learned(&mut self) -> Option<Learned> {
        let sites = self.allocator.site_states();
        let (_, state) = sites.first()?;
        Some(state.hosts.first()?.learned)
    }
}
