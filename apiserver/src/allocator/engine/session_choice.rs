//! Says which exits a lease with a sticky session accepts, as part of the `LeaseFacts` that the rules check. Nothing
//! here changes a session: `session_records.rs` does that once a proxy is chosen.
//!
//! The lease gets the exit of its session, its *own* exit. If that is not available, the session uses a *substitute* and
//! returns later. If the exit is gone, the substitute stays: preferably one in the same country. With `sessionWaits`, an
//! exit that is merely in use counts as available, and the lease waits for it.
//!
//! The server does that waiting for the forwarder. If the forwarder first demanded the exit and then accepted any, it
//! could not keep a session on the same substitute while its proxy is drained.

use crawl_api::lease::denial::{Reason, Shortage};

use super::State;
use crate::allocator::index::tracked_proxy::TrackedProxy;
use crate::allocator::limits::cooldowns::REPLACEMENT_TIME;
use crate::allocator::limits::sessions::{SessionExit, SessionMove, SessionRecord};
use crate::allocator::model::proxy_info::ProxyId;
use crate::allocator::model::request::LeaseRequest;
use crate::allocator::rules::{AcceptedExits, Holdback, LeaseFacts};

/// What the status of a lease says about its session.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SessionGrant {
    /// [`SessionRecord::vendor_session`], if the proxy is a gateway.
    pub vendor_session: Option<i64>,
    /// Set if the session has another exit than before.
    pub moved: Option<SessionMove>,
}

/// The candidates of a lease that have one of the two exits of its session.
#[derive(Default)]
pub(super) struct SessionProxies {
    pub(super) own: Vec<ProxyId>,
    pub(super) substitute: Vec<ProxyId>,
}

impl State {
    pub(super) fn session_record(&self, request: &LeaseRequest) -> Option<&SessionRecord> {
        self.sessions.get(&request.session.as_ref()?.key)
    }

    /// The candidates that have the exit of the session, and those that have its substitute.
    pub(super) fn session_proxies(&mut self, request: &LeaseRequest) -> SessionProxies {
        let session = request.session.as_ref();
        let Some(record) = session.and_then(|session| self.sessions.get(&session.key)) else {
            return SessionProxies::default();
        };
        let mut with_exit = |exit: &SessionExit| {
            if exit.is_replaced {
                Vec::new()
            } else {
                self.proxies.candidates_with_exit(exit, &request.candidates)
            }
        };
        let own = with_exit(&record.exit);
        let substitute = record
            .substitute
            .as_ref()
            .map(with_exit)
            .unwrap_or_default();
        SessionProxies { own, substitute }
    }

    /// Whether the lease accepts only the exit that its session has, so that more proxies would not help it.
    pub(crate) fn needs_own_exit(&mut self, request: &LeaseRequest) -> bool {
        self.requires_own_exit(request) || !self.awaited_proxies(request).is_empty()
    }

    /// The proxies that a lease with `sessionWaits` waits for: those with the exit or the substitute of its session that can
    /// serve it once other leases have ended. If there are none, it accepts any proxy.
    fn awaited_proxies(&mut self, request: &LeaseRequest) -> Vec<ProxyId> {
        let session = request.session.as_ref();
        if !session.is_some_and(|session| session.waits) {
            return Vec::new();
        }
        let SessionProxies {
            mut own,
            mut substitute,
        } = self.session_proxies(request);
        // These facts restrict nothing, so that only the state of each proxy counts. The real ones depend on this result.
        let lease = LeaseFacts {
            request,
            is_blocked: false,
            spent_pools: Vec::new(),
            exits: AcceptedExits::Any,
            shared: Vec::new(),
            earlier_leases: None,
            holdback: Holdback::default(),
        };
        // The short cooldown after another lease has asked for `Replace` must not move this session.
        let cooldown_ends_soon = |id: ProxyId| {
            let proxy = self.proxies.facts(id);
            proxy
                .and_then(|proxy| proxy.cooldown_end(request.target.as_deref(), &request.namespace))
                .is_some_and(|end| end <= self.now + REPLACEMENT_TIME)
        };
        let is_usable = |id: &ProxyId| match self.proxies.check(&lease, *id) {
            Ok(()) => true,
            Err(Reason::InCooldown) => cooldown_ends_soon(*id),
            Err(reason) => reason.shortage() == Shortage::InUse,
        };
        own.retain(is_usable);
        substitute.retain(is_usable);
        // If the own exit can serve this lease while another site of the session has it in cooldown, the substitute is
        // there for that other site. This lease then waits only for the own exit.
        let is_substitute_for_other_site = own.iter().any(|id| self.needs_substitute(request, *id));
        if !is_substitute_for_other_site {
            own.append(&mut substitute);
        }
        own
    }

    /// Whether a session with `sessionWaits` still needs its substitute. That is so if its own exit, on the proxy `own`,
    /// has no cooldown for the target of this lease, but has one for another site of the session.
    pub(super) fn needs_substitute(&self, request: &LeaseRequest, own: ProxyId) -> bool {
        let waits = request
            .session
            .as_ref()
            .is_some_and(|session| session.waits);
        if !waits {
            return false;
        }
        let Some(record) = self.session_record(request) else {
            return false;
        };
        let Some(proxy) = self.proxies.facts(own) else {
            return false;
        };
        let has_cooldown_for = |target| proxy.cooldown_end(target, &request.namespace).is_some();
        !has_cooldown_for(request.target.as_deref())
            && record
                .targets
                .iter()
                .any(|target| has_cooldown_for(Some(target)))
    }

    /// Whether `sessionPolicy: Required` binds the lease to the exit of its session.
    pub(super) fn requires_own_exit(&self, request: &LeaseRequest) -> bool {
        request
            .session
            .as_ref()
            .is_some_and(|session| session.required)
            && self
                .session_record(request)
                .is_some_and(|record| !record.exit.is_replaced)
    }

    /// What the rules need to know of a lease, if neither fair shares nor pacing hold it back. That is the case for a
    /// lease that already has a slot; a new one needs [`Self::lease_facts`]. The lease need not have a session.
    pub(super) fn session_facts<'a>(&mut self, request: &'a LeaseRequest) -> LeaseFacts<'a> {
        let proxies = self.session_proxies(request);
        let shared = self.proxies_on_used_exits(request, &proxies);
        let exits = self.accepted_exits(request, proxies.own);
        LeaseFacts {
            request,
            is_blocked: self.is_site_blocked(request),
            spent_pools: self
                .spent_budgets
                .get(&request.namespace)
                .cloned()
                .unwrap_or_default(),
            exits,
            shared,
            earlier_leases: None,
            holdback: Holdback::default(),
        }
    }

    /// Those proxies of a session on whose exit it already has a lease or a reserved slot for the target.
    fn proxies_on_used_exits(
        &self,
        request: &LeaseRequest,
        proxies: &SessionProxies,
    ) -> Vec<ProxyId> {
        let Some(session) = &request.session else {
            return Vec::new();
        };
        let has_lease = |id: &ProxyId| {
            self.leases
                .has_session_lease(&session.key, *id, request.target.as_ref())
                || self.waiting.has_session_slot(request, *id)
        };
        [&proxies.own, &proxies.substitute]
            .into_iter()
            .filter(|of_one_exit| of_one_exit.iter().any(has_lease))
            .flatten()
            .copied()
            .collect()
    }

    /// The exits that a lease accepts. `own` are the candidates that have the exit of its session.
    fn accepted_exits(&mut self, request: &LeaseRequest, own: Vec<ProxyId>) -> AcceptedExits {
        // No session moves because the watch has not delivered its proxy yet. Until then, the lease accepts nothing.
        if own.is_empty() && self.is_session_proxy_unknown(request) {
            return AcceptedExits::Only(Vec::new());
        }
        if self.requires_own_exit(request) {
            return if own.is_empty() {
                AcceptedExits::Gone
            } else {
                AcceptedExits::Only(own)
            };
        }
        let awaited = self.awaited_proxies(request);
        if awaited.is_empty() {
            AcceptedExits::Any
        } else {
            AcceptedExits::Only(awaited)
        }
    }

    /// Whether the session wants to keep a proxy that the watch has not delivered since the server started.
    fn is_session_proxy_unknown(&self, request: &LeaseRequest) -> bool {
        let Some(record) = self.session_record(request) else {
            return false;
        };
        let proxy = self.proxies.by_uid(&record.exit.proxy_uid);
        !record.exit.is_replaced && proxy.is_some_and(TrackedProxy::is_unknown)
    }

    /// Whether the namespace of a lease, or that of its candidates, blocks its target.
    fn is_site_blocked(&self, request: &LeaseRequest) -> bool {
        let Some(domain) = &request.target else {
            return false;
        };
        let owner = request.candidates.namespace();
        self.sites
            .limits(domain, &request.namespace, owner)
            .any(|limits| limits.blocked)
    }
}
