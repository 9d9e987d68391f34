//! Changes the *record* of a sticky session, which holds its own exit and the *substitute* that it uses while its own is
//! not available.
//!
//! A grant takes three steps, in this order:
//!
//! 1. [`State::assign_session`] updates the record in memory, as soon as the proxy is chosen.
//! 2. [`State::grant_to_session`] adds the write of the record to the transaction of the lease.
//! 3. [`State::finish_session_write`] gets the outcome of that transaction.
//!
//! A controller writes all other changes, such as the end of a session. It calls [`State::take_session_writes`], and
//! then [`State::finish_outdated_session`] for each write.

use std::sync::Arc;

use crawl_api::lease::session_moved;
use crawl_api::proxy::ExitMode;

use super::State;
use super::session_choice::SessionGrant;
use crate::allocator::index::record_write::SessionWrite;
use crate::allocator::index::tracked_proxy::TrackedProxy;
use crate::allocator::limits::cooldowns::ALL_TARGETS;
use crate::allocator::limits::sessions::{SessionExit, SessionMove, SessionRecord};
use crate::allocator::model::constraints::SessionKey;
use crate::allocator::model::counts::Counts;
use crate::allocator::model::proxy_info::{ProxyId, UNKNOWN_EXIT};
use crate::allocator::model::record_op::RecordOp;
use crate::allocator::model::request::LeaseRequest;

/// The most expired sessions that one call ends, so that it does not hold the lock for long.
const MAX_ENDED: usize = 256;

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
        let first_number = self.first_vendor_sessions.get(&key.namespace);
        let mut record = known.unwrap_or_else(|| SessionRecord {
            session: Arc::clone(key),
            exit: chosen.clone(),
            substitute: None,
            targets: Vec::new(),
            ttl: session.ttl,
            vendor_session: first_number.copied().unwrap_or_default(),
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
        // A namespace may have only a limited number of sessions.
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

    pub(super) fn end_session(&mut self, key: &Arc<SessionKey>) {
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
            // The stored lease now tells its holder of the move, so later leases need not.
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
            // The session has already left the exit that this number chose.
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
