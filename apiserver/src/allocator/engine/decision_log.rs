//! The debug log, which says why a lease gets its proxy, waits or is refused.
//!
//! Each function returns at once if the log is off. They only read the state, so the log changes no decision. They must be
//! called before a decision is carried out, because they show the numbers that have led to it. Lines name a proxy and its
//! exit, but never its endpoint or its credentials.

mod passed_over;

use std::time::Duration;

use crawl_api::pool::LeasePolicy;
use tracing::{Level, debug};

use self::passed_over::{UNSETTLED, describe_exclusion};
use super::State;
use super::choice::{Choice, LostSlot};
use crate::allocator::index::proxy_index::comparison::Strategy;
use crate::allocator::limits::quotas::ExceededQuota;
use crate::allocator::limits::sessions::SessionExit;
use crate::allocator::limits::sites::SiteKey;
use crate::allocator::model::constraints::Candidates;
use crate::allocator::model::denial::Denial;
use crate::allocator::model::lease::LeaseKey;
use crate::allocator::model::proxy_info::ProxyId;
use crate::allocator::model::request::LeaseRequest;
use crate::allocator::rules::{LeaseFacts, describe_reason};

/// The name by which a filter selects these lines.
const TARGET: &str = "lease_apiserver::allocator";

pub(super) fn is_enabled() -> bool {
    tracing::enabled!(target: TARGET, Level::DEBUG)
}

/// Logs that a create is refused because of a quota.
pub(super) fn log_exceeded_quota(lease: &LeaseKey, exceeded: &ExceededQuota) {
    debug!(target: TARGET, %lease, why = exceeded.to_string(), "the lease is refused");
}

/// Logs that a create is refused because no proxy is free. The line counts all proxies that the lease chooses
/// from, while the lines about the search may cover only a sample.
pub(crate) fn log_denial(lease: &LeaseKey, denial: &Denial) {
    if !is_enabled() {
        return;
    }
    let reasons: Vec<_> = denial
        .counts
        .iter()
        .map(|(reason, count)| format!("{count} {reason} ({})", describe_reason(reason)))
        .collect();
    let why = if reasons.is_empty() {
        "there are no candidates".to_owned()
    } else {
        reasons.join(", ")
    };
    debug!(target: TARGET, %lease, candidates = denial.candidates, why, "the lease is refused");
}

/// Logs what has happened to a lease and why, without further fields.
pub(super) fn log_step(lease: &LeaseKey, message: &str, why: &str) {
    debug!(target: TARGET, %lease, why, "{message}");
}

impl State {
    /// Logs that a lease gets a proxy, or a reserved slot of it. `message` says which.
    pub(super) fn log_choice(
        &self,
        lease: &LeaseKey,
        facts: &LeaseFacts<'_>,
        choice: Choice,
        message: &str,
    ) {
        if !is_enabled() {
            return;
        }
        self.log_search(lease, facts, Some(choice));
        let request = facts.request;
        let strategy = self
            .proxies
            .strategy(request)
            .filter(|_| choice.ground.is_ranking());
        debug!(
            target: TARGET,
            %lease,
            proxy = %self.proxy_name(choice.proxy),
            exit = self.proxies.get(choice.proxy).map(|proxy| &**proxy.exit()),
            why = choice.ground.meaning(),
            strategy = strategy.map(describe_strategy),
            numbers = self.describe_rank(request, choice.proxy),
            "{message}"
        );
    }

    /// Logs that no proxy was found. `then` says what follows from that.
    pub(super) fn log_no_proxy(&self, lease: &LeaseKey, facts: &LeaseFacts<'_>, then: &str) {
        if is_enabled() {
            self.log_search(lease, facts, None);
            debug!(target: TARGET, %lease, then, "no proxy is free for the lease");
        }
    }

    /// Logs that a stored lease joins the queue. It may wait until the monotonic time `until`.
    pub(super) fn log_waiting(&self, lease: &LeaseKey, request: &LeaseRequest, until: Duration) {
        debug!(
            target: TARGET,
            %lease,
            candidates = self.describe_candidates(&request.selected()),
            with_free_slot = self.proxies.number_with_free_slot(&request.selected()),
            other_waiting_leases = self.waiting.number_unserved(&request.candidates),
            max_seconds = self.seconds_until(until),
            "the lease joins the queue"
        );
    }

    /// Logs that a waiting lease takes its reserved slot, or why it has `lost` it.
    pub(super) fn log_binding(&self, lease: &LeaseKey, id: ProxyId, lost: Option<LostSlot>) {
        if !is_enabled() {
            return;
        }
        let proxy = self.proxy_name(id);
        let why = match lost {
            None => {
                debug!(target: TARGET, %lease, %proxy, "the waiting lease gets its reserved proxy");
                return;
            },
            Some(LostSlot::Unsettled) => UNSETTLED.to_owned(),
            Some(LostSlot::NoCandidate) => "the proxy is no longer a candidate".to_owned(),
            Some(LostSlot::Excluded(reason)) => describe_exclusion(reason),
        };
        debug!(target: TARGET, %lease, %proxy, why, "the lease loses its reserved slot and waits again");
    }

    /// Logs that a rotating lease has offered its exit and gets no other one. `waiter` is the uid of the waiting
    /// lease that takes the exit over, if there is one.
    pub(super) fn log_no_exchange(
        &self,
        uid: &str,
        waiter: Option<&str>,
        message: &str,
        why: &str,
    ) {
        if is_enabled()
            && let Some(lease) = self.leases.get(uid)
        {
            let proxy = lease.proxy.map(|id| self.proxy_name(id));
            let waiter = waiter.and_then(|uid| self.leases.get(uid));
            debug!(
                target: TARGET,
                lease = %lease.key,
                proxy = proxy.map(tracing::field::display),
                why,
                waiting_lease = waiter.map(|waiter| tracing::field::display(&waiter.key)),
                "{message}"
            );
        }
    }

    /// Logs the lines before the result: what the lease asks for, and the pools and proxies that it does not get.
    fn log_search(&self, lease: &LeaseKey, facts: &LeaseFacts<'_>, choice: Option<Choice>) {
        let request = facts.request;
        debug!(
            target: TARGET,
            %lease,
            host = request.host.as_deref(),
            candidates = self.describe_candidates(&request.selected()),
            session = self.describe_session(request),
            "the lease looks for a proxy"
        );
        self.log_skipped_pools(lease, request);
        for group in self.passed_over(facts, choice) {
            debug!(
                target: TARGET,
                %lease,
                proxies = group.proxies,
                among = group.among,
                why = group.why,
                "proxies are passed over"
            );
        }
    }

    /// Logs why a lease that uses a fallback pool does not use the pools before it.
    fn log_skipped_pools(&self, lease: &LeaseKey, request: &LeaseRequest) {
        let Candidates::Pool(chosen) = &request.candidates else {
            return;
        };
        let Some(domain) = request.target.clone() else {
            return;
        };
        let site = SiteKey {
            namespace: request.namespace.clone(),
            domain,
        };
        for pool in request.pools.iter().take_while(|pool| *pool != chosen) {
            let refused = self.closed_pools.get(&site, pool);
            let why = if refused.is_some_and(|it| it.is_closed(self.now.as_secs_f64())) {
                "the site keeps refusing it, so it is among the closedPools of the ProxySite"
            } else if self.session_record(request).is_some() {
                "the session has its exit in a fallback pool"
            } else if request.selector.is_some() {
                "the site had banned all members that match the selector, or it was closed"
            } else {
                "it was closed for the site when the lease chose its pool"
            };
            debug!(
                target: TARGET,
                %lease,
                pool = %format_args!("{}/{}", pool.namespace, pool.name),
                why,
                "a pool is passed over"
            );
        }
    }

    fn describe_candidates(&self, candidates: &Candidates) -> String {
        format!("{} {candidates}", self.proxies.size_of(candidates))
    }

    /// The session of a lease, and where its exit is now.
    fn describe_session(&self, request: &LeaseRequest) -> Option<String> {
        let name = &request.session.as_ref()?.key.name;
        let Some(record) = self.session_record(request) else {
            return Some(format!("{name}, which has no exit yet"));
        };
        let describe_exit = |exit: &SessionExit| {
            let proxies = self.proxies.known_with_exit(exit, &request.candidates);
            let place = match proxies.first() {
                _ if exit.is_replaced => "a holder has asked to replace it".to_owned(),
                Some(id) => format!("proxy {}", self.proxy_name(*id)),
                None => "no candidate has it any more".to_owned(),
            };
            format!("{} ({place})", exit.exit)
        };
        let own = format!("{name}, which has the exit {}", describe_exit(&record.exit));
        Some(match &record.substitute {
            Some(substitute) => format!("{own} and the substitute {}", describe_exit(substitute)),
            None => own,
        })
    }

    fn proxy_name(&self, id: ProxyId) -> String {
        let Some(proxy) = self.proxies.get(id) else {
            return "unknown".to_owned();
        };
        let (namespace, name) = proxy.namespace_and_name();
        format!("{namespace}/{name}")
    }

    /// The seconds until a monotonic time, rounded up.
    fn seconds_until(&self, time: Duration) -> u64 {
        let left = time.saturating_sub(self.now);
        left.as_secs() + u64::from(left.subsec_nanos() > 0)
    }
}

fn describe_strategy(strategy: Strategy) -> &'static str {
    match strategy {
        Strategy::Policy(LeasePolicy::LeastLoaded) => {
            "leasePolicy LeastLoaded: fewest used slots, then lowest latency, then unused for longest"
        },
        Strategy::Policy(LeasePolicy::Pack) => {
            "leasePolicy Pack: most used slots, then lowest latency, then unused for longest"
        },
        Strategy::Spread => {
            "rotation: fewest leases for the site, then unused for the site for longest, then fewest used slots, then lowest latency"
        },
    }
}
