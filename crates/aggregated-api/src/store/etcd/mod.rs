//! The store for servers with several replicas: an etcd cluster, in which all keys have one prefix.
//!
//! Revisions are those of etcd. They are the same for every replica. They have gaps, because etcd also counts the
//! transactions of its other users.
//!
//! | module | what it does |
//! |---|---|
//! | `members` | connections |
//! | `client` | calls, with failover |
//! | `keys` | names of the keys in etcd |
//! | `wire` | the messages of etcd's protocol |
//! | `meta` | the numbers that the store keeps in etcd for itself |
//! | `key_order` | keeps concurrent transactions on one key in order |
//! | `watch` | watches |
//! | `compaction`, `revision_times` | removal of old history, and its age |
//! | `restore`, `offset` | fills a prefix from another store, and continues its revisions |
//! | `restore_detection`, `restore_recovery` | detects that etcd itself was restored from a snapshot, and continues after that |
//!
//! This file has the options, and the reads and transactions of [`EtcdStore`].

mod client;
mod compaction;
mod key_order;
mod keys;
mod members;
mod meta;
mod offset;
mod restore;
mod restore_detection;
mod restore_recovery;
mod revision_times;
mod watch;
mod wire;

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::BoxStream;

use self::client::{Call, Client, EtcdError, HasHeader, unavailable};
use self::key_order::KeyOrder;
use self::keys::{Keys, signed};
use self::restore_detection::RestoreDetector;
use self::wire::{
    CompareTarget, CompareValue, DeleteRangeRequest, PutRequest, RangeRequest, Request, RequestOp,
    TxnRequest,
};
use super::{
    Batch, Compare, Error, Listing, Op, Outcome, Record, Revision, RevisionTime, Store, limits,
};

/// The number of records that one request of a list asks for.
const RECORDS_PER_REQUEST: usize = 1000;
/// etcd's default limit on the size of its data, in bytes. A client cannot find out the configured limit.
const DEFAULT_QUOTA: u64 = 2 << 30;

/// How to connect to etcd.
#[derive(Clone, Debug)]
pub struct Options {
    /// URLs of the members of one cluster, `https://` with [`Self::tls`] and `http://` without.
    pub endpoints: Vec<String>,
    /// Prefix of all keys, for example `/lease-apiserver`; at most 64 bytes.
    pub prefix: String,
    /// Encryption and authentication of the connections.
    pub tls: Option<Tls>,
    /// Longest wait for a response of etcd. A transaction may wait for the same time for earlier ones before it is sent.
    pub timeout: Duration,
}

impl Options {
    /// One endpoint without TLS, with a timeout of five seconds.
    pub fn new(endpoint: impl Into<String>, prefix: impl Into<String>) -> Self {
        Self {
            endpoints: vec![endpoint.into()],
            prefix: prefix.into(),
            tls: None,
            timeout: Duration::from_secs(5),
        }
    }
}

/// PEM files for connections to etcd. They are read again when they change.
#[derive(Clone, Debug)]
pub struct Tls {
    /// Authorities that sign etcd's certificates.
    pub ca_file: PathBuf,
    /// Certificate and key of this client.
    pub client: Option<(PathBuf, PathBuf)>,
}

impl Tls {
    /// Trusts the authorities in this file, and sends no client certificate.
    pub fn new(ca_file: impl Into<PathBuf>) -> Self {
        Self {
            ca_file: ca_file.into(),
            client: None,
        }
    }
}

/// A [`Store`] in etcd 3.5.13 or newer. Several processes can use the same prefix.
///
/// While etcd cannot be reached, calls fail with [`Error::Unavailable`] within twice [`Options::timeout`], and
/// watches wait. A transaction that fails with this error may still be committed.
///
/// When etcd's quota is exhausted, transactions with puts fail until an administrator has made space in etcd and
/// disarmed its alarm.
///
/// If etcd is restored from a snapshot without `--bump-revision`, it uses revisions a second time. A process that
/// detects this fails every call with [`Error::Corrupt`]. The next process raises the revision above all that were used.
/// A restore while no process runs cannot be detected.
#[derive(Clone)]
pub struct EtcdStore {
    shared: Arc<Shared>,
}

impl fmt::Debug for EtcdStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EtcdStore")
            .field("endpoints", &self.shared.client)
            .field("revision", &self.shared.restore_detector.last_revision())
            .finish_non_exhaustive()
    }
}

/// State that the store shares with its watches.
#[derive(Debug)]
struct Shared {
    client: Arc<Client>,
    keys: Keys,
    key_order: Arc<KeyOrder>,
    restore_detector: Arc<RestoreDetector>,
    /// The revision that watches should reach soon, because readers wait for it.
    awaited_revision: tokio::sync::watch::Sender<Revision>,
    /// The revision up to which this process knows the history to be compacted. Earlier ones cannot be read.
    oldest: AtomicU64,
    /// The size of etcd's data at the start, or after the last compaction by this process.
    size_bytes: AtomicU64,
    /// Whether the last put failed because etcd's quota was exhausted.
    full: AtomicBool,
    /// The result of the last request for the current revision. It stays locked during such a request, so that only one
    /// is under way.
    last_reading: tokio::sync::Mutex<RevisionReading>,
    /// The number of callers that have asked for the current revision.
    revision_callers: AtomicU64,
}

/// The result of the last request for the current revision.
#[derive(Debug, Default)]
struct RevisionReading {
    /// The number of callers that arrived before the request was sent. The result is recent enough for all of them.
    callers_served: u64,
    revision: Revision,
}

impl Shared {
    /// Calls etcd and checks that it was not restored. Returns the response and its revision.
    ///
    /// Only for linearizable calls, whose responses are never older than earlier ones.
    ///
    /// It does not record the revision. A caller whose result reaches the users of the store must pass the revision to
    /// [`RestoreDetector::advance`] before it returns, because [`Store::revision`] has to include it.
    async fn call<C: Call>(&self, request: C) -> Result<(C::Response, Revision), EtcdError> {
        self.restore_detector.check().map_err(EtcdError::Other)?;
        let seen_before = self.restore_detector.last_revision();
        let response = self.client.call(request).await?;
        match self
            .restore_detector
            .check_response(response.header(), seen_before)
        {
            Ok(revision) => Ok((response, revision)),
            Err(why) => Err(EtcdError::Other(self.stop_after_restore(why).await)),
        }
    }

    /// See [`Store::current_revision`]. A caller cannot use a request that was sent before it arrived, because the result
    /// may be too old. So all callers that arrive during one request share the next one.
    async fn current_revision(&self) -> Result<Revision, Error> {
        let earlier_callers = self.revision_callers.fetch_add(1, Ordering::AcqRel);
        let mut last_reading = self.last_reading.lock().await;
        let was_sent_after_this_call = last_reading.callers_served > earlier_callers;
        if was_sent_after_this_call {
            return Ok(last_reading.revision);
        }
        // The callers are counted before the request is sent, because it may be too old for later ones.
        let callers_served = self.revision_callers.load(Ordering::Acquire);
        // Every response has etcd's revision, so the key does not need to exist.
        let request = RangeRequest {
            key: self.keys.meta("revision"),
            ..RangeRequest::default()
        };
        let (_, revision) = self.call(request).await?;
        *last_reading = RevisionReading {
            callers_served,
            revision,
        };
        drop(last_reading);
        self.restore_detector.advance(revision);
        // The caller will wait for a watch to reach this revision, so the watches ask etcd for their progress.
        self.awaited_revision.send_if_modified(|awaited| {
            let newer = revision > *awaited;
            *awaited = revision.max(*awaited);
            newer
        });
        Ok(revision)
    }

    /// Converts a transaction to etcd's request.
    fn txn_request(&self, compares: &[Compare], ops: Vec<Op>) -> TxnRequest {
        let compare = compares.iter().map(|compare| {
            let (target, key, value) = match compare {
                Compare::ModRevision(key, revision) => (
                    CompareTarget::Mod,
                    key,
                    CompareValue::ModRevision(signed(*revision)),
                ),
                Compare::Version(key, version) => (
                    CompareTarget::Version,
                    key,
                    CompareValue::Version(signed(*version)),
                ),
            };
            wire::Compare {
                target: target.into(),
                key: self.keys.data(key),
                value: Some(value),
            }
        });
        let success = ops.into_iter().map(|op| {
            let request = match op {
                Op::Put(key, value) => Request::Put(PutRequest {
                    key: self.keys.data(&key),
                    value,
                }),
                Op::Delete(key) => Request::Delete(DeleteRangeRequest {
                    key: self.keys.data(&key),
                    range_end: Bytes::new(),
                }),
            };
            RequestOp {
                request: Some(request),
            }
        });
        let mut success: Vec<_> = success.collect();
        // A member answers a transaction without operations from its own data, which may be behind that of the cluster
        // (`IsTxnSerializable` in `server/etcdserver/txn`). A read of any key makes the transaction linearizable.
        if success.is_empty() {
            let read = RangeRequest {
                key: self.keys.meta("nothing"),
                ..RangeRequest::default()
            };
            success.push(RequestOp {
                request: Some(Request::Range(read)),
            });
        }
        TxnRequest {
            compare: compare.collect(),
            success,
        }
    }

    /// Waits for the transactions before this one, then sends it.
    async fn commit(
        &self,
        position: key_order::QueuePosition,
        request: TxnRequest,
    ) -> Result<Outcome, Error> {
        let waited = tokio::time::timeout(self.client.timeout(), position.wait()).await;
        if waited.is_err() {
            position.give_up();
            return Err(unavailable(
                "etcd has not received the transactions before this one; it was not sent",
            ));
        }
        let (response, revision) = self.call(request).await?;
        self.restore_detector.advance(revision);
        // Only now may the next transactions on these keys be sent.
        drop(position);
        Ok(if response.succeeded {
            Outcome::Committed(revision)
        } else {
            Outcome::Conflict
        })
    }

    /// The request for `wanted` records from `start` to just before `end`, at the revision `read_at` or else the latest.
    fn range_request(
        &self,
        start: &Bytes,
        end: &Bytes,
        wanted: usize,
        read_at: Option<Revision>,
    ) -> RangeRequest {
        // For etcd, the limit 0 means no limit, and the revision 0 means the latest.
        let limit = signed(u64::try_from(wanted.max(1)).unwrap_or(u64::MAX));
        let revision = read_at.map_or(0, signed);
        if start >= end {
            // The range is empty, but etcd still has to check the revision. So ask for a key that never exists.
            return RangeRequest {
                key: self.keys.meta("nothing"),
                range_end: Bytes::new(),
                limit,
                revision,
            };
        }
        RangeRequest {
            key: start.clone(),
            range_end: end.clone(),
            limit,
            revision,
        }
    }

    /// Reads a list in requests of at most [`RECORDS_PER_REQUEST`] records. All requests read at the revision of
    /// the first one.
    async fn list(
        &self,
        prefix: &str,
        at: Option<Revision>,
        from: Option<&str>,
        limit: Option<usize>,
    ) -> Result<Listing, EtcdError> {
        let (mut start, end) = self.keys.range(prefix);
        if let Some(from) = from {
            start = start.max(self.keys.data(from));
        }
        // For etcd the revision 0 means the latest. So we ask for revision 1 instead, at which there were no keys either.
        let mut read_at = at.map(|at| at.max(1));
        let mut records = Vec::new();
        loop {
            let wanted = limit.map_or(RECORDS_PER_REQUEST, |limit| {
                limit.saturating_sub(records.len()).min(RECORDS_PER_REQUEST)
            });
            let request = self.range_request(&start, &end, wanted, read_at);
            let (response, etcd_revision) = self.call(request).await?;
            self.restore_detector.advance(etcd_revision);
            // A list of the latest state stays at the revision of its first response.
            let pinned_revision = read_at.unwrap_or(etcd_revision);
            read_at = Some(pinned_revision);
            let revision = at.unwrap_or(pinned_revision);
            // With a limit of 0, the one record that was requested only shows whether there are any.
            if wanted == 0 {
                let more = !response.kvs.is_empty();
                return Ok(Listing {
                    records,
                    revision,
                    more,
                });
            }
            if let Some(last) = response.kvs.last() {
                // The smallest key after the last one is that key followed by a zero byte.
                let mut next = Vec::from(&last.key[..]);
                next.push(0);
                start = Bytes::from(next);
            }
            for kv in response.kvs {
                records.push(self.keys.record(kv).map_err(EtcdError::Other)?);
            }
            let has_reached_limit = limit.is_some_and(|limit| records.len() >= limit);
            if has_reached_limit || !response.more {
                return Ok(Listing {
                    records,
                    revision,
                    more: response.more,
                });
            }
        }
    }
}

impl EtcdStore {
    /// Checks the options without connecting.
    ///
    /// # Errors
    /// [`Error::Unavailable`] when an endpoint, the prefix or a file is not usable.
    pub fn check(options: &Options) -> Result<(), Error> {
        members::connect(options)?;
        Keys::new(&options.prefix)?;
        Ok(())
    }

    /// Connects to etcd.
    ///
    /// # Errors
    /// [`Error::Unavailable`] when no endpoint responds in time, or an option is not usable;
    /// [`Error::Corrupt`] when etcd was restored from a snapshot that is too old to continue from.
    pub async fn connect(options: Options) -> Result<Self, Error> {
        let shared = Arc::new(Shared {
            client: Arc::new(Client::new(&options)?),
            keys: Keys::new(&options.prefix)?,
            key_order: Arc::default(),
            restore_detector: Arc::new(RestoreDetector::new()),
            awaited_revision: tokio::sync::watch::Sender::new(0),
            oldest: AtomicU64::new(0),
            size_bytes: AtomicU64::new(0),
            full: AtomicBool::new(false),
            last_reading: tokio::sync::Mutex::default(),
            revision_callers: AtomicU64::new(0),
        });
        shared.continue_after_restore().await?;
        shared.current_revision().await?;
        shared.update_size().await?;
        Ok(Self { shared })
    }

    /// Asks etcd for its size, as each compaction does. This is public only for the tests.
    #[doc(hidden)]
    pub async fn update_size(&self) -> Result<(), Error> {
        self.shared.update_size().await
    }
}

#[async_trait::async_trait]
impl Store for EtcdStore {
    async fn get(&self, key: &str) -> Result<Option<Record>, Error> {
        let request = RangeRequest {
            key: self.shared.keys.data(key),
            ..RangeRequest::default()
        };
        let (response, revision) = self.shared.call(request).await?;
        self.shared.restore_detector.advance(revision);
        response
            .kvs
            .into_iter()
            .next()
            .map(|kv| self.shared.keys.record(kv))
            .transpose()
    }

    async fn list(
        &self,
        prefix: &str,
        at: Option<Revision>,
        from: Option<&str>,
        limit: Option<usize>,
    ) -> Result<Listing, Error> {
        let asked = at.unwrap_or(0);
        match self.shared.list(prefix, at, from, limit).await {
            Ok(listing) => Ok(listing),
            Err(EtcdError::Compacted) => Err(Error::Compacted {
                asked,
                oldest: self.shared.find_oldest().await?,
            }),
            Err(EtcdError::Future) => Err(Error::Future {
                asked,
                current: self.shared.current_revision().await?,
            }),
            Err(EtcdError::Other(error)) => Err(error),
        }
    }

    async fn txn(&self, compares: Vec<Compare>, ops: Vec<Op>) -> Result<Outcome, Error> {
        // This must precede `enqueue`, which requires that no key is changed twice.
        let _: usize = limits::check(self.max_transaction_bytes(), &compares, &ops)?;
        // Nothing may be awaited before this: transactions are ordered by their first polls.
        let position = self.shared.key_order.enqueue(&compares, &ops);
        let has_puts = ops.iter().any(|op| matches!(op, Op::Put(..)));
        let request = self.shared.txn_request(&compares, ops);
        let shared = Arc::clone(&self.shared);
        // In a task, because a cancelled caller must not cancel the call: later transactions would overtake it.
        let sending = tokio::spawn(async move {
            let outcome = shared.commit(position, request).await;
            // Deletions also succeed in a full etcd, so only a put proves that it has space again.
            if matches!(outcome, Err(Error::NoSpace)) {
                shared.full.store(true, Ordering::Relaxed);
            } else if has_puts && matches!(outcome, Ok(Outcome::Committed(_))) {
                shared.full.store(false, Ordering::Relaxed);
            }
            outcome
        });
        match sending.await {
            Ok(outcome) => outcome,
            Err(err) if err.is_panic() => std::panic::resume_unwind(err.into_panic()),
            Err(_) => Err(unavailable("the process is shutting down")),
        }
    }

    fn watch(&self, prefix: &str, after: Revision) -> BoxStream<'static, Result<Batch, Error>> {
        watch::stream(Arc::clone(&self.shared), prefix, after).boxed()
    }

    fn revision(&self) -> Revision {
        self.shared.restore_detector.last_revision()
    }

    async fn current_revision(&self) -> Result<Revision, Error> {
        self.shared.current_revision().await
    }

    async fn compact(&self, revision: Revision) -> Result<(), Error> {
        self.shared.compact(revision).await
    }

    async fn record_revision_time(&self, time: RevisionTime) -> Result<(), Error> {
        self.shared.record_revision_time(time).await
    }

    async fn revision_times(&self) -> Result<Vec<RevisionTime>, Error> {
        self.shared.revision_times().await
    }

    fn size_bytes(&self) -> u64 {
        self.shared.size_bytes.load(Ordering::Relaxed)
    }

    fn capacity_bytes(&self) -> u64 {
        DEFAULT_QUOTA
    }

    fn is_full(&self) -> bool {
        self.shared.full.load(Ordering::Relaxed)
    }
}
