//! The policy of lease-apiserver in the simulated crawl: each worker leases its exit, and reports refusals.
//!
//! It uses the real allocator, which is the part of the server that decides who gets which proxy. There is no
//! store, so each of the allocator's transactions counts as committed at once.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use aggregated_api::registry::TxnExtras;
use crawl_api::endpoint::Scheme;
use futures::FutureExt;
use lease_apiserver::allocator::constraints::{Candidates, LeaseConstraints};
use lease_apiserver::allocator::cooldown_api::RefusalReport;
use lease_apiserver::allocator::lease::{LeaseKey, NewLease};
use lease_apiserver::allocator::proxy_info::{ProxyInfo, exit_id};
use lease_apiserver::allocator::quotas::LeaseLimits;
use lease_apiserver::allocator::{Allocator, GrantOutcome, Slot, testing};
use runtime_kit::SteppedClock;
use runtime_kit::clock::Clock;

use crate::policies::Policy;
use crate::simulation::{EXITS, WORKERS, Worker};
use crate::sites::{Exit, SITES, SiteAnswer};

/// After this number of requests, a worker takes another exit.
const REQUESTS_PER_LEASE: u32 = 10;
/// The slots of each proxy. With one for each site, every exit can serve all sites at the same time.
const MAX_LEASES: usize = SITES.len();
/// The lifetime of a lease, which is long enough that none expires.
const TTL: Duration = Duration::from_hours(24);

/// The policy that gives each worker the exit of its lease.
pub(crate) struct Leases {
    clock: SteppedClock,
    allocator: Allocator,
    /// The lease of each worker, by the worker's number.
    by_worker: HashMap<usize, Lease>,
    /// The number of leases so far, which also names the next one.
    created: u64,
}

struct Lease {
    uid: Arc<str>,
    /// `None` while the lease waits for a proxy.
    proxy: Option<ProxyInfo>,
    /// The number of requests that the site has served through this lease.
    served: u32,
}

impl Leases {
    pub(crate) fn new() -> Self {
        let clock = SteppedClock::default();
        let allocator = Allocator::new(
            Arc::new(clock.clone()),
            LeaseLimits {
                per_namespace: WORKERS + 1,
                per_pod: WORKERS + 1,
            },
        );
        // Each proxy is named by the number of its exit, which `choose` reads back.
        for exit in 0..EXITS {
            allocator.observe_proxy(ProxyInfo {
                exit_ip: Some(exit.to_string().into()),
                ..testing::proxy(&exit.to_string(), MAX_LEASES)
            });
        }
        Self {
            clock,
            allocator,
            by_worker: HashMap::new(),
            created: 0,
        }
    }

    /// Moves the clock to `now`, and does what the server's controllers would: it ends cooldowns, and gives
    /// waiting leases their proxies.
    fn advance(&mut self, now: Duration) {
        self.clock.advance(now.saturating_sub(self.clock.elapsed()));
        if self
            .allocator
            .next_cooldown_end()
            .is_some_and(|end| end <= now)
        {
            self.allocator.take_outdated_cooldowns();
        }
        for key in self.allocator.take_bindings() {
            let bound = self.allocator.bind(&key.uid);
            if let Some((slot, extras)) = bound {
                commit(extras);
                self.set_proxy(&key, slot);
            }
        }
    }

    /// Records the proxy that a waiting lease has got.
    fn set_proxy(&mut self, key: &LeaseKey, slot: Slot) {
        let mut leases = self.by_worker.values_mut();
        if let Some(lease) = leases.find(|lease| lease.uid == key.uid) {
            lease.proxy = Some(slot.proxy);
        }
    }

    /// Asks for a lease, which gets a proxy or waits for one. After a denial, the worker has no lease.
    fn create(&mut self, worker: Worker) {
        self.created += 1;
        let uid: Arc<str> = self.created.to_string().into();
        let namespace = testing::pool().namespace;
        let lease = NewLease {
            key: LeaseKey {
                namespace: Arc::clone(&namespace),
                name: Arc::clone(&uid),
                uid: Arc::clone(&uid),
            },
            ttl: TTL,
            pod_uid: None,
            request: None,
            terminating: 0,
            wait: TTL,
            keeps_pace: false,
        };
        let constraints = LeaseConstraints {
            pools: Vec::new(),
            selector: None,
            candidates: Candidates::Pool(testing::pool()),
            target: Some(target(worker)),
            schemes: [Scheme::Http].iter().collect(),
            namespace,
            session: None,
            crawl: None,
        };
        let outcome = self.allocator.grant(&constraints, &lease).now_or_never();
        let (proxy, extras) = match outcome {
            Some(Ok(GrantOutcome::Granted(slot, extras))) => (Some(slot.proxy), extras),
            Some(Ok(GrantOutcome::Waits(extras))) => (None, extras),
            Some(
                Ok(
                    GrantOutcome::Denied(_)
                    | GrantOutcome::Exists(_)
                    | GrantOutcome::QuotaExceeded(_),
                )
                | Err(_),
            )
            | None => return,
        };
        commit(extras);
        let lease = Lease {
            uid,
            proxy,
            served: 0,
        };
        self.by_worker.insert(worker.number, lease);
    }

    fn release(&mut self, worker: Worker) {
        if let Some(lease) = self.by_worker.remove(&worker.number)
            && let Some(Ok(extras)) = self.allocator.release(&lease.uid).now_or_never()
        {
            commit(extras);
        }
    }
}

impl Policy for Leases {
    fn choose(&mut self, worker: Worker, now: Duration) -> Option<Exit> {
        self.advance(now);
        if !self.by_worker.contains_key(&worker.number) {
            self.create(worker);
        }
        let proxy = self.by_worker.get(&worker.number)?.proxy.as_ref()?;
        proxy.name.parse().ok()
    }

    /// Reports the answer to the allocator. The lease ends after a refusal, or after
    /// [`REQUESTS_PER_LEASE`] successes.
    fn observe(&mut self, worker: Worker, _: Exit, answer: SiteAnswer, now: Duration) {
        self.advance(now);
        let Some(lease) = self.by_worker.get_mut(&worker.number) else {
            return;
        };
        let Some(proxy) = &lease.proxy else {
            return;
        };
        let exit = exit_id(proxy.exit_ip.as_deref(), &proxy.uid);
        let namespace = Arc::clone(&proxy.namespace);
        if answer == SiteAnswer::Served {
            self.allocator
                .report_target_success(&exit, &target(worker), &namespace);
            lease.served += 1;
            if lease.served < REQUESTS_PER_LEASE {
                return;
            }
        } else {
            let counted = self.allocator.report_refusal(&RefusalReport {
                refusal: SITES[worker.site].refusal,
                exit,
                target: target(worker),
                proxy_namespace: Arc::clone(&namespace),
                lease_namespace: namespace,
                used_until: now,
                retry_after: Duration::ZERO,
                banned_proxy: None,
            });
            if let Some((_, pending)) = counted {
                pending.finish();
            }
        }
        self.release(worker);
    }
}

/// The domain of the site that a worker crawls.
fn target(worker: Worker) -> Arc<str> {
    format!("{}.example", worker.site).into()
}

/// Tells the allocator that its transaction was stored, at revision 1.
fn commit(extras: TxnExtras) {
    if let Some(hook) = extras.on_commit {
        hook.committed(1);
    }
}
