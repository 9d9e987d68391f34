//! Decides whether a new lease gets a proxy, waits for one, exceeds a quota or is denied. A request to create a lease
//! carries the decision out, and a dry run only shows it.

use super::State;
use super::choice::{Choice, Ground};
use super::decision_log::log_exceeded_quota;
use super::session_choice::{SessionGrant, SessionProxies};
use crate::allocator::limits::quotas::{self, ExceededQuota};
use crate::allocator::model::lease::NewLease;
use crate::allocator::model::proxy_info::{ProxyId, ProxyInfo};
use crate::allocator::model::request::LeaseRequest;
use crate::allocator::rules::{self, AcceptedExits, LeaseFacts};

/// What a new lease gets, unless it is denied. `T` identifies or describes the granted proxy.
pub(crate) enum Decision<T> {
    Granted(T),
    /// No proxy is free, and the lease will wait for one.
    Waits,
    QuotaExceeded(ExceededQuota),
}

impl State {
    /// Decides what a new lease gets. It is `None` if the lease is denied. A dry run is not logged.
    pub(super) fn decide(
        &mut self,
        request: &LeaseRequest,
        new: &NewLease,
        is_dry_run: bool,
    ) -> Option<Decision<ProxyId>> {
        let refuse = |exceeded| {
            if !is_dry_run {
                log_exceeded_quota(&new.key, &exceeded);
            }
            Some(Decision::QuotaExceeded(exceeded))
        };
        if let Some(exceeded) = self.exceeded_quota(new) {
            return refuse(exceeded);
        }
        let lease = self.lease_facts(request);
        if let Some(choice) = self.choose(&lease) {
            if !is_dry_run {
                self.log_choice(&new.key, &lease, choice, "the lease gets a proxy");
            }
            return Some(Decision::Granted(choice.proxy));
        }
        let reason_not_to_wait = why_not_wait(new, &lease);
        if !is_dry_run {
            self.log_no_proxy(
                &new.key,
                &lease,
                reason_not_to_wait.unwrap_or("it asks to wait"),
            );
        }
        if reason_not_to_wait.is_some() {
            return None;
        }
        if quotas::exceeds_selectors(request, || self.waiting.selectors(&request.namespace)) {
            return refuse(ExceededQuota::Selectors);
        }
        Some(Decision::Waits)
    }

    /// The decision for a dry run; `None` if the lease is denied.
    pub(crate) fn preview(
        &mut self,
        request: &LeaseRequest,
        new: &NewLease,
    ) -> Option<Decision<(ProxyInfo, SessionGrant)>> {
        let is_dry_run = true;
        Some(match self.decide(request, new, is_dry_run)? {
            Decision::Granted(id) => {
                let info = self.proxies.get(id)?.info()?.clone();
                Decision::Granted((info, self.preview_session(request, id)))
            },
            Decision::Waits => Decision::Waits,
            Decision::QuotaExceeded(exceeded) => Decision::QuotaExceeded(exceeded),
        })
    }

    /// What the rules need to know of a lease that has no slot yet.
    pub(super) fn lease_facts<'a>(&mut self, request: &'a LeaseRequest) -> LeaseFacts<'a> {
        LeaseFacts {
            holdback: self.proxies.holdback(request, self.now),
            ..self.session_facts(request)
        }
    }

    /// Chooses the best proxy that the rules allow. For a session, it tries the session's exit, then the substitute
    /// that the session has used before, and then an exit in the same country. Only then does it take any other.
    pub(super) fn choose(&mut self, lease: &LeaseFacts<'_>) -> Option<Choice> {
        // If new leases for the target are spaced out, the waiting ones must be tried again when the next is allowed.
        self.next_paced_grant = self
            .next_paced_grant
            .into_iter()
            .chain(lease.holdback.paced_until)
            .min();
        self.forget_old_results(&lease.request.namespace);
        let SessionProxies { own, substitute } = self.session_proxies(lease.request);
        if let Some(id) = self.proxies.choose_among(lease, &own) {
            return Some(Ground::SessionExit.of(id));
        }
        if let Some(id) = self.proxies.choose_among(lease, &substitute) {
            return Some(Ground::SessionSubstitute.of(id));
        }
        if !rules::may_take_new_exit(lease) {
            return None;
        }
        let record = self.session_record(lease.request);
        if let Some(country) = record.and_then(|record| record.exit.country.clone())
            && let Some(id) = self.proxies.choose_in_country(lease, &country)
        {
            return Some(Ground::SessionCountry.of(id));
        }
        self.choose_in_order(lease)
    }
}

/// Why a lease for which no proxy is free cannot wait for one, in words for the debug log.
fn why_not_wait(new: &NewLease, lease: &LeaseFacts<'_>) -> Option<&'static str> {
    if new.wait.is_zero() {
        Some("it does not wait, because it has no waitSeconds")
    } else if lease.exits == AcceptedExits::Gone {
        Some("it does not wait, because the exit of its session is gone")
    } else if lease.is_blocked {
        Some("it does not wait, because its site is blocked")
    } else {
        None
    }
}
