//! Remembers which exit each sticky session has, so that its next lease gets the same one.
//!
//! Each session has a stored [`SessionRecord`]. The transaction of a grant that changes the record also writes it. A
//! controller writes all other changes, and deletes the records of sessions that have ended.
//!
//! [`Sessions::set`] changes only the record in memory. It is followed either by [`Sessions::start_write`] for the
//! transaction of a grant, or by [`Sessions::request_write`] for the controller. An ended session stays in memory
//! until its stored record is deleted.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use runtime_kit::tables::shrink_if_sparse;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::allocator::model::constraints::SessionKey;
use crate::allocator::model::counts::Counts;
use crate::allocator::model::record_op::RecordOp;

pub const KEY_PREFIX: &str = "/internal/sessions/";
/// The most sessions of a namespace. Beyond it, the one that was used least recently ends.
pub(crate) const MAX_SESSIONS: usize = 10_000;
/// The most targets of a session. Beyond it, the first is forgotten.
const MAX_TARGETS: usize = 16;
/// The bytes of a session in all tables, without its key and its targets.
const SESSION_BYTES: usize = 800;
/// The bytes with which one target of a session is counted for its exit, without the target's name.
const TARGET_BYTES: usize = 200;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SessionRecord {
    pub session: Arc<SessionKey>,
    pub exit: SessionExit,
    /// What the session uses while `exit` is not available.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub substitute: Option<SessionExit>,
    /// Registrable domains, or [`ALL_TARGETS`](super::cooldowns::ALL_TARGETS).
    pub targets: Vec<Arc<str>>,
    pub ttl: Duration,
    /// The number from which the user name at a gateway is derived. With another number, the vendor gives another
    /// exit.
    pub vendor_session: i64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SessionExit {
    /// As [`exit_id`](crate::allocator::model::proxy_info::exit_id) returns it.
    pub exit: Arc<str>,
    pub proxy_uid: Arc<str>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub country: Option<Arc<str>>,
    /// Leases do not share the exits of a gateway, so others need not avoid it.
    pub is_gateway: bool,
    /// A holder wanted another exit. The session gets it with its next lease.
    pub is_replaced: bool,
}

/// Why a session has another exit than before.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SessionMove {
    /// One of [`crawl_api::lease::session_moved`].
    pub reason: &'static str,
    /// The earlier exit, as [`exit_id`](crate::allocator::model::proxy_info::exit_id) returns it.
    pub from: Arc<str>,
}

#[derive(Debug, Default)]
pub(crate) struct Sessions {
    by_key: HashMap<Arc<SessionKey>, Session>,
    /// The sessions of each namespace, sorted by the time at which they end.
    by_end: HashMap<Arc<str>, BTreeSet<(Duration, Arc<SessionKey>)>>,
    /// Records that a controller must write.
    outdated: BTreeSet<Arc<SessionKey>>,
    /// The bytes of the records, by namespace.
    memory: Counts,
}

#[derive(Debug, Default)]
struct Session {
    /// `None` if the session has ended and the stored record must be deleted.
    record: Option<SessionRecord>,
    ends_at: Duration,
    /// A move of the session to another exit that no lease shows in its status yet.
    moved: Option<SessionMove>,
    /// Whether a write has started and not finished.
    is_writing: bool,
    /// Whether the record differs from the stored one, or from the one that is being written.
    is_changed: bool,
}

impl SessionRecord {
    pub fn decode(value: &[u8]) -> Result<Self, serde_json::Error> {
        serde_json::from_slice(value)
    }

    #[expect(
        clippy::expect_used,
        reason = "strings and numbers always have a JSON form"
    )]
    fn encode(&self) -> Bytes {
        serde_json::to_vec(self)
            .expect("a session has a JSON form")
            .into()
    }

    /// The estimated memory of the session, in bytes.
    fn memory(&self) -> usize {
        let targets = self.targets.iter().map(|it| TARGET_BYTES + it.len());
        SESSION_BYTES + self.session.text_bytes() + targets.sum::<usize>()
    }

    pub(crate) fn add_target(&mut self, target: &Arc<str>) {
        if !self.targets.contains(target) {
            self.targets.push(Arc::clone(target));
            if self.targets.len() > MAX_TARGETS {
                self.targets.remove(0);
            }
        }
    }

    /// The exits that leases of other sessions should avoid, as pairs of exit and target.
    pub(crate) fn avoided(&self) -> BTreeSet<(Arc<str>, Arc<str>)> {
        std::iter::once(&self.exit)
            .chain(&self.substitute)
            .filter(|exit| !exit.is_gateway && !exit.is_replaced)
            .flat_map(|exit| {
                self.targets
                    .iter()
                    .map(|target| (Arc::clone(&exit.exit), Arc::clone(target)))
            })
            .collect()
    }
}

/// The key of the stored record.
#[expect(
    clippy::expect_used,
    reason = "strings and numbers always have a JSON form"
)]
pub(crate) fn storage_key(session: &SessionKey) -> Arc<str> {
    let text = serde_json::to_vec(session).expect("a session has a JSON form");
    let digest = Sha256::digest(text);
    let hex_bytes = digest.iter().map(|byte| format!("{byte:02x}"));
    let hash: String = hex_bytes.collect();
    format!("{KEY_PREFIX}{}/{hash}", session.namespace).into()
}

impl Sessions {
    pub(crate) fn get(&self, key: &SessionKey) -> Option<&SessionRecord> {
        self.by_key.get(key)?.record.as_ref()
    }

    /// Replaces the record of a session, or ends the session. The caller must write the change.
    pub(crate) fn set(&mut self, key: &Arc<SessionKey>, record: Option<SessionRecord>) {
        let session = self.by_key.entry(Arc::clone(key)).or_default();
        if session.record != record {
            if let Some(old) = &session.record {
                self.memory.subtract(&key.namespace, old.memory());
            }
            if let Some(record) = &record {
                self.memory.add(&key.namespace, record.memory());
            }
            session.record = record;
            session.is_changed = true;
        }
    }

    /// Restarts the time for which the session is remembered, or takes an ended session out of `by_end`. It must
    /// follow each [`Self::set`] that begins or ends a session, because that leaves `by_end` alone.
    pub(crate) fn touch(&mut self, key: &Arc<SessionKey>, now: Duration) {
        let Some(session) = self.by_key.get_mut(key) else {
            return;
        };
        let ends = self.by_end.entry(Arc::clone(&key.namespace)).or_default();
        ends.remove(&(session.ends_at, Arc::clone(key)));
        if let Some(record) = &session.record {
            session.ends_at = now + record.ttl;
            ends.insert((session.ends_at, Arc::clone(key)));
        }
        if ends.is_empty() {
            self.by_end.remove(&key.namespace);
        }
    }

    /// The session that must end because its namespace has too many.
    pub(crate) fn surplus(&self, namespace: &str) -> Option<Arc<SessionKey>> {
        let ends = self.by_end.get(namespace)?;
        let (_, oldest) = ends.first().filter(|_| ends.len() > MAX_SESSIONS)?;
        Some(Arc::clone(oldest))
    }

    pub(crate) fn of_namespace(&self, namespace: &str) -> Vec<Arc<SessionKey>> {
        let keys = self
            .by_key
            .keys()
            .filter(|key| *key.namespace == *namespace);
        keys.cloned().collect()
    }

    /// The estimated memory of a namespace's sessions, in bytes.
    pub(crate) fn memory(&self, namespace: &str) -> usize {
        self.memory.get(Some(namespace))
    }

    /// The sessions of a namespace, each with the time of its last use and its bytes.
    pub(crate) fn last_uses(
        &self,
        namespace: &str,
    ) -> impl Iterator<Item = (Duration, Arc<SessionKey>, usize)> {
        self.by_key
            .iter()
            .filter(move |(key, _)| *key.namespace == *namespace)
            .filter_map(|(key, session)| {
                let record = session.record.as_ref()?;
                let used_at = session.ends_at.saturating_sub(record.ttl);
                Some((used_at, Arc::clone(key), record.memory()))
            })
    }

    /// Sessions whose time is up.
    pub(crate) fn ended(&self, now: Duration) -> Vec<Arc<SessionKey>> {
        self.by_end
            .values()
            .flat_map(|ends| ends.iter().take_while(|(end, _)| *end <= now))
            .map(|(_, key)| Arc::clone(key))
            .collect()
    }

    pub(crate) fn set_moved(&mut self, key: &SessionKey, moved: SessionMove) {
        if let Some(session) = self.by_key.get_mut(key) {
            session.moved = Some(moved);
        }
    }

    pub(crate) fn moved(&self, key: &SessionKey) -> Option<&SessionMove> {
        self.by_key.get(key)?.moved.as_ref()
    }

    /// Forgets the move of a session, once the status of a lease shows it.
    pub(crate) fn clear_moved(&mut self, key: &SessionKey) {
        if let Some(session) = self.by_key.get_mut(key) {
            session.moved = None;
        }
    }
}

/// Writes of the stored records. There is one at a time for each session, so that an earlier one never replaces a later
/// one.
impl Sessions {
    /// Adds a record that was read at start.
    pub(crate) fn restore(&mut self, record: SessionRecord, now: Duration) {
        let key = Arc::clone(&record.session);
        self.memory.add(&key.namespace, record.memory());
        let session = Session {
            record: Some(record),
            ..Session::default()
        };
        self.by_key.insert(Arc::clone(&key), session);
        self.touch(&key, now);
    }

    /// Starts the write of a record, and [`Self::finish_write`] must follow. Returns `None` if nothing has changed,
    /// or if another write is pending. The end of that write then hands the change to the controller.
    pub(crate) fn start_write(&mut self, key: &SessionKey) -> Option<RecordOp> {
        let session = self.by_key.get_mut(key)?;
        if !session.is_changed || session.is_writing {
            return None;
        }
        session.is_changed = false;
        session.is_writing = true;
        let stored = storage_key(key);
        Some(match &session.record {
            Some(record) => RecordOp::Put(stored, record.encode()),
            None => RecordOp::Delete(stored),
        })
    }

    /// Ends a write. `committed` is false if the write failed or its outcome is unknown, and then it is repeated.
    pub(crate) fn finish_write(&mut self, key: &Arc<SessionKey>, committed: bool) {
        let Some(session) = self.by_key.get_mut(key) else {
            return;
        };
        session.is_writing = false;
        session.is_changed |= !committed;
        if session.is_changed {
            self.outdated.insert(Arc::clone(key));
        } else if session.record.is_none() {
            self.by_key.remove(key);
            shrink_if_sparse(&mut self.by_key);
        }
    }

    /// Asks the controller to write a record that no grant will write.
    pub(crate) fn request_write(&mut self, key: &Arc<SessionKey>) {
        self.outdated.insert(Arc::clone(key));
    }

    pub(crate) fn has_outdated(&self) -> bool {
        !self.outdated.is_empty()
    }

    /// Starts the writes of all records whose stored copy is outdated.
    pub(crate) fn start_outdated(&mut self) -> Vec<(Arc<SessionKey>, RecordOp)> {
        let mut writes = Vec::new();
        for key in std::mem::take(&mut self.outdated) {
            if let Some(op) = self.start_write(&key) {
                writes.push((key, op));
            }
        }
        writes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::allocator::constraints::Candidates;

    fn key(namespace: &str, number: usize) -> Arc<SessionKey> {
        Arc::new(SessionKey {
            namespace: namespace.into(),
            candidates: Candidates::Namespace("fleet".into()),
            name: number.to_string().into(),
        })
    }

    fn record(key: &Arc<SessionKey>) -> SessionRecord {
        SessionRecord {
            session: Arc::clone(key),
            exit: SessionExit {
                exit: "203.0.113.7".into(),
                proxy_uid: "uid".into(),
                country: None,
                is_gateway: false,
                is_replaced: false,
            },
            substitute: None,
            targets: vec!["shop.example".into()],
            ttl: Duration::from_hours(1),
            vendor_session: 0,
        }
    }

    #[test]
    fn a_namespace_with_too_many_sessions_loses_the_one_that_was_used_least_recently() {
        let mut sessions = Sessions::default();
        let mut second = 0;
        let mut add = |sessions: &mut Sessions, key: &Arc<SessionKey>| {
            second += 1;
            sessions.set(key, Some(record(key)));
            sessions.touch(key, Duration::from_secs(second));
        };
        for number in 0..MAX_SESSIONS {
            add(&mut sessions, &key("crawlers", number));
        }
        add(&mut sessions, &key("others", 0));
        // Session 0 is used again, so session 1 becomes the least recently used one.
        add(&mut sessions, &key("crawlers", 0));
        assert_eq!(sessions.surplus("crawlers"), None);
        add(&mut sessions, &key("crawlers", MAX_SESSIONS));
        assert_eq!(sessions.surplus("crawlers"), Some(key("crawlers", 1)));
        assert_eq!(sessions.surplus("others"), None);
    }

    #[test]
    fn a_record_that_changes_while_it_is_written_is_written_again() {
        let mut sessions = Sessions::default();
        let key = key("crawlers", 1);
        sessions.set(&key, Some(record(&key)));
        let Some(RecordOp::Put(stored, value)) = sessions.start_write(&key) else {
            panic!("a new session is written")
        };
        assert!(stored.starts_with("/internal/sessions/crawlers/"));
        assert_eq!(SessionRecord::decode(&value).unwrap(), record(&key));
        sessions.set(&key, None);
        assert_eq!(sessions.start_write(&key), None, "one write at a time");
        sessions.finish_write(&key, true);
        assert_eq!(
            sessions.start_outdated(),
            [(Arc::clone(&key), RecordOp::Delete(stored))]
        );
        sessions.finish_write(&key, false);
        assert!(sessions.has_outdated(), "it is repeated");
        assert_eq!(sessions.start_outdated().len(), 1);
        sessions.finish_write(&key, true);
        assert!(sessions.by_key.is_empty());
        assert!(!sessions.has_outdated());
    }
}
