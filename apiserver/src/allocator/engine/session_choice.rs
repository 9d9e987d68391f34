//! Chooses the exit of a lease with a sticky session.
//!
//! The lease gets the exit of its session. If that is not available, the session uses a substitute and returns later. If
//! the exit is gone, the substitute stays: preferably one in the same country. With `sessionWaits`, an exit that is merely in
//! use counts as available, and the lease waits for it.
//!
//! The server does that waiting for the forwarder. If the forwarder first demanded the exit and then accepted any, it
//! could not keep a session on the same substitute while its proxy is drained.

use std::sync::Arc;

use crawl_api::lease::denial::{Reason, Shortage};
use crawl_api::lease::session_moved;
use crawl_api::proxy::ExitMode;

use super::State;
use crate::allocator::index::record_write::SessionWrite;
use crate::allocator::index::tracked_proxy::TrackedProxy;
use crate::allocator::limits::cooldowns::{ALL_TARGETS, REPLACEMENT_TIME};
use crate::allocator::limits::sessions::{SessionExit, SessionMove, SessionRecord};
use crate::allocator::model::constraints::SessionKey;
use crate::allocator::model::counts::Counts;
use crate::allocator::model::proxy_info::{ProxyId, UNKNOWN_EXIT};
use crate::allocator::model::record_op::RecordOp;
use crate::allocator::model::request::LeaseRequest;
use crate::allocator::rules::{AcceptedExits, Holdback, LeaseFacts};

/// The most expired sessions that one call ends, so that it does not hold the lock for long.
const MAX_ENDED: usize = 256;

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

impl SessionExit {
    fn of(proxy: &TrackedProxy) -> Option<Self> {
        let info = proxy.info()?;
        Some(Self {
            // A session keeps its exact address, even in a pool that counts a /64 as one exit.
            exit: Arc::clone(proxy.address()),
            proxy_uid: Arc::clone(proxy.uid()),
            country: info.country().map(Into::into),
            is_gateway: info.is_gateway(),
            is_replaced: false,
        })
    }

    /// Whether both are the same exit. While an exit IP is unknown, the same proxy counts as the same exit.
    fn is_same(&self, other: &Self) -> bool {
        let is_unknown = [self, other]
            .iter()
            .any(|exit| exit.exit.starts_with(UNKNOWN_EXIT));
        self.exit == other.exit || (is_unknown && self.proxy_uid == other.proxy_uid)
    }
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
        if !own.iter().any(|id| self.needs_substitute(request, *id)) {
            own.append(&mut substitute);
        }
        own
    }

    /// Whether a session with `sessionWaits` still needs its substitute. That is so if its own exit, on the proxy `own`,
    /// has no cooldown for the target of this lease, but has one for another site of the session.
    fn needs_substitute(&self, request: &LeaseRequest, own: ProxyId) -> bool {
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
    fn requires_own_exit(&self, request: &LeaseRequest) -> bool {
        request
            .session
            .as_ref()
            .is_some_and(|session| session.required)
            && self
                .session_record(request)
                .is_some_and(|record| !record.exit.is_replaced)
    }

    /// What the rules need to know of a lease, if neither fair shares nor pacing hold it back.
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

    /// The record of the session once a lease has this proxy, and whether the session then moves for good.
    fn next_record(
        &mut self,
        request: &LeaseRequest,
        id: ProxyId,
    ) -> Option<(SessionRecord, Option<SessionMove>)> {
        let session = request.session.as_ref()?;
        let chosen = SessionExit::of(self.proxies.get(id)?)?;
        let key = &session.key;
        let known = self.sessions.get(key).cloned();
        let mut record = known.unwrap_or_else(|| SessionRecord {
            session: Arc::clone(key),
            exit: chosen.clone(),
            substitute: None,
            targets: Vec::new(),
            ttl: session.ttl,
            vendor_session: 0,
        });
        record.ttl = session.ttl;
        let target = request.target.clone();
        record.add_target(&target.unwrap_or_else(|| ALL_TARGETS.into()));
        // The chosen exit is the session's own one, replaces an own exit that is gone, or becomes the substitute.
        let mut moved = None;
        if record.exit.is_same(&chosen) {
            record.exit = chosen;
            if !self.needs_substitute(request, id) {
                record.substitute = None;
            }
        } else if self.session_proxies(request).own.is_empty() {
            let reason = if record.exit.is_replaced {
                session_moved::EXIT_REPLACED
            } else {
                session_moved::EXIT_GONE
            };
            let from = std::mem::replace(&mut record.exit, chosen).exit;
            record.substitute = None;
            moved = Some(SessionMove { reason, from });
        } else {
            record.substitute = Some(chosen);
        }
        Some((record, moved))
    }

    /// What a lease with this proxy would say about its session.
    pub(super) fn preview_session(&mut self, request: &LeaseRequest, id: ProxyId) -> SessionGrant {
        self.next_record(request, id)
            .and_then(|(record, moved)| self.session_grant(&record, moved, id))
            .unwrap_or_default()
    }

    /// Updates the record of a session whose lease gets this proxy.
    pub(super) fn assign_session(&mut self, request: &LeaseRequest, id: ProxyId) {
        let Some((record, moved)) = self.next_record(request, id) else {
            return;
        };
        let key = &Arc::clone(&record.session);
        self.set_session(key, Some(record));
        self.sessions.touch(key, self.now);
        if let Some(moved) = moved {
            self.sessions.set_moved(key, moved);
        }
        while let Some(oldest) = self.sessions.surplus(&key.namespace) {
            self.end_session(&oldest);
        }
    }

    /// Replaces the record of a session. Other leases then avoid the exits of the new record, and stop avoiding
    /// those of the old one.
    fn set_session(&mut self, key: &Arc<SessionKey>, record: Option<SessionRecord>) {
        let avoided = |record: Option<&SessionRecord>| {
            let avoided = record.map(SessionRecord::avoided);
            avoided.unwrap_or_default()
        };
        let before = avoided(self.sessions.get(key));
        let after = avoided(record.as_ref());
        self.sessions.set(key, record);
        for (exit, target) in before.difference(&after) {
            self.proxies.count_session(exit, target, Counts::subtract);
        }
        for (exit, target) in after.difference(&before) {
            self.proxies.count_session(exit, target, Counts::add);
        }
        // Waiting leases of the session may accept the exit that it has now.
        if self.waiting.has_unserved_session(key) {
            self.proxies.set_capacity_freed();
        }
    }

    fn end_session(&mut self, key: &Arc<SessionKey>) {
        self.set_session(key, None);
        self.sessions.touch(key, self.now);
        self.sessions.request_write(key);
    }

    /// Returns what the status of the lease says about its session, and the write of the session's record for the
    /// same transaction.
    pub(crate) fn grant_to_session(
        &mut self,
        key: &Arc<SessionKey>,
        id: ProxyId,
    ) -> (SessionGrant, Option<SessionWrite>) {
        let write = self.sessions.start_write(key).map(|op| SessionWrite {
            key: Arc::clone(key),
            op,
        });
        let grant = self
            .sessions
            .get(key)
            .and_then(|record| self.session_grant(record, None, id));
        (grant.unwrap_or_default(), write)
    }

    /// What the status of a lease with this proxy says about its session. `moved` is a move that the session has not
    /// recorded yet.
    fn session_grant(
        &self,
        record: &SessionRecord,
        moved: Option<SessionMove>,
        id: ProxyId,
    ) -> Option<SessionGrant> {
        let proxy = self.proxies.get(id)?;
        let moved = if record.exit.is_same(&SessionExit::of(proxy)?) {
            moved.or_else(|| self.sessions.moved(&record.session).cloned())
        } else {
            Some(SessionMove {
                reason: session_moved::EXIT_UNAVAILABLE,
                from: Arc::clone(&record.exit.exit),
            })
        };
        let has_sessions = proxy.info()?.exit_mode == ExitMode::Session;
        Some(SessionGrant {
            vendor_session: has_sessions.then_some(record.vendor_session),
            moved,
        })
    }

    pub(crate) fn take_session_writes(&mut self) -> Vec<(Arc<SessionKey>, RecordOp)> {
        self.end_sessions();
        self.sessions.start_outdated()
    }

    /// Ends a write of [`Self::take_session_writes`].
    pub(crate) fn finish_outdated_session(&mut self, key: &Arc<SessionKey>, committed: bool) {
        self.sessions.finish_write(key, committed);
    }

    /// Ends a write that was part of the transaction of a grant.
    pub(crate) fn finish_session_write(&mut self, key: &Arc<SessionKey>, committed: bool) {
        if committed {
            self.sessions.clear_moved(key);
        }
        self.sessions.finish_write(key, committed);
    }

    /// Makes a session give up the exit that one of its leases has or had. At a gateway, `vendor_session` is the
    /// number with which that lease chose its exit.
    pub(crate) fn replace_session_exit(
        &mut self,
        key: &Arc<SessionKey>,
        exit: &Arc<str>,
        vendor_session: Option<i64>,
    ) {
        let Some(mut record) = self.sessions.get(key).cloned() else {
            return;
        };
        if let Some(number) = vendor_session {
            if record.vendor_session != number {
                return;
            }
            record.vendor_session += 1;
            let moved = SessionMove {
                reason: session_moved::EXIT_REPLACED,
                from: Arc::clone(exit),
            };
            self.sessions.set_moved(key, moved);
        } else if record.exit.exit == *exit {
            record.exit.is_replaced = true;
        } else {
            record.substitute.take_if(|other| other.exit == *exit);
        }
        self.set_session(key, Some(record));
        self.sessions.request_write(key);
    }

    /// Adds a session that was read at start.
    pub(crate) fn restore_session(&mut self, record: SessionRecord) {
        for (exit, target) in record.avoided() {
            self.proxies.count_session(&exit, &target, Counts::add);
        }
        self.sessions.restore(record, self.now);
    }

    /// Ends sessions that have had no lease for their ttl, at most [`MAX_ENDED`].
    pub(crate) fn end_sessions(&mut self) {
        let (used, unused): (Vec<_>, Vec<_>) = self
            .sessions
            .ended(self.now)
            .into_iter()
            .partition(|key| self.leases.has_session(key));
        for key in used {
            self.sessions.touch(&key, self.now);
        }
        for key in unused.iter().take(MAX_ENDED) {
            self.end_session(key);
        }
    }
}
