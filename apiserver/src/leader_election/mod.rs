//! Leader election among replicas that share a store. Only the leader writes. The others serve reads and watches, and
//! forward writes to the leader ([`aggregated_api::replicas`]).
//!
//! The election needs no synchronized clocks. The key [`EPOCH`] changes with every new leader, and every write of
//! a leader compares it ([`FencedStore`]), so a leader that was replaced cannot write. The leader writes the key
//! [`HEARTBEAT`] twice a second. Another replica takes over when it has seen no new heartbeat for a while.

mod fenced_store;
mod followers;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use aggregated_api::replicas::{Leader, Replica};
use aggregated_api::store::{Compare, Error, Op, Outcome, Record, Revision, Store};
use bytes::Bytes;
use runtime_kit::admin::ReadyFlag;
use runtime_kit::clock::Clock;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

pub use self::fenced_store::FencedStore;
pub use self::followers::Followers;

/// The prefix of all keys of the election. Backups leave it out, so [`crate::namespaces`] uses it too.
pub(crate) const KEY_PREFIX: &str = "/internal/allocator/";
const EPOCH: &str = "/internal/allocator/epoch";
const HEARTBEAT: &str = "/internal/allocator/holder";
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(3);

/// Why a write of a replica that is not the leader fails.
const NOT_LEADER: &str = "this replica of lease-apiserver is not the leader";

/// This process has been replaced as leader, so its state in memory is outdated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("another replica has taken over")]
pub struct LostLeadership;

/// Version of [`EPOCH`] that this process wrote; 0 if it is not the leader. The store counts the versions of a key
/// from 1. Only [`Candidate`] changes this number, and [`FencedStore`] and [`Followers`] read it.
type Epoch = Arc<AtomicU64>;

/// Says who the leader is, as the value of [`EPOCH`] and [`HEARTBEAT`]. The fingerprint differs after a restart.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Identity {
    name: String,
    #[serde(flatten)]
    replica: Replica,
}

/// This process as a candidate in the election. It goes through these states:
///
/// 1. It follows the leader, for as long as [`Self::campaign`] runs.
/// 2. It is elected and may write. Requests wait until [`Self::start_leading`], and [`Self::lead`] writes heartbeats.
/// 3. It may no longer write, after [`Self::resign`] or when `lead` returns.
pub struct Candidate {
    store: Arc<dyn Store>,
    epoch: Epoch,
    identity: Identity,
    /// [`Self::identity`] as it is stored.
    stored_identity: Bytes,
    leader: watch::Sender<Leader>,
    clock: Arc<dyn Clock>,
}

/// The last heartbeat that this process has seen.
#[derive(Clone, Copy)]
struct SeenHeartbeat {
    revision: Revision,
    /// The monotonic time at which it was seen first.
    since: Duration,
}

#[derive(Debug)]
enum Attempt {
    Elected,
    Follower(Following),
}

/// Another replica is the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Following {
    /// Version of [`EPOCH`].
    epoch: u64,
    /// `None` if it has just been elected.
    leader: Option<Identity>,
}

/// The leader that both records name. They were not read in one transaction, so they may belong to different leaders.
fn leader_in(epoch: &Record, heartbeat: &Record) -> Option<Identity> {
    if epoch.value != heartbeat.value {
        return None;
    }
    serde_json::from_slice(&epoch.value)
        .inspect_err(|error| tracing::warn!(%error, "{EPOCH} cannot be read"))
        .ok()
}

impl Candidate {
    /// Returns the candidate, and the store that this process must use. The store accepts writes while the
    /// candidate is the leader.
    ///
    /// # Errors
    /// The identity cannot be encoded.
    pub fn new(
        store: Arc<dyn Store>,
        name: &str,
        replica: Replica,
        clock: Arc<dyn Clock>,
    ) -> serde_json::Result<(Arc<FencedStore>, Self)> {
        let epoch = Epoch::default();
        let fenced = FencedStore::new(Arc::clone(&store), Arc::clone(&epoch));
        let identity = Identity {
            name: name.to_owned(),
            replica,
        };
        let candidate = Self {
            store,
            epoch,
            stored_identity: serde_json::to_vec(&identity)?.into(),
            identity,
            leader: watch::Sender::new(Leader::Unknown),
            clock,
        };
        Ok((Arc::new(fenced), candidate))
    }

    /// The leader, as this process knows it.
    pub fn leader(&self) -> watch::Receiver<Leader> {
        self.leader.subscribe()
    }

    pub fn followers(&self) -> Followers {
        Followers::new(Arc::clone(&self.store), Arc::clone(&self.epoch))
    }

    /// Returns when this process is elected. Until then it follows the leader, and `ready` is set while there is one.
    pub async fn campaign(&self, ready: &ReadyFlag) {
        // The last heartbeat of the leader, from which the timeout counts.
        let mut seen = None;
        // The leader with which this process has registered, and to which it forwards requests.
        let mut followed = None;
        loop {
            let attempt = async {
                let attempt = self.try_take_over(&mut seen).await?;
                if let Attempt::Follower(following) = &attempt {
                    self.follow(following, &mut followed).await?;
                }
                Ok::<_, Error>(attempt)
            };
            match attempt.await {
                Ok(Attempt::Elected) => {
                    // Requests wait until this process has loaded the leases.
                    self.leader.send_replace(Leader::Unknown);
                    return;
                },
                Ok(Attempt::Follower(_)) if followed.is_some() => ready.set_ready(),
                Ok(Attempt::Follower(_)) => {},
                Err(error) => {
                    // The timeout begins again, because the leader may not have been able to write a heartbeat
                    // either.
                    seen = None;
                    let error = runtime_kit::chain(&error).to_string();
                    tracing::warn!(error, "the leader cannot be read from the store");
                    ready.set_unready(error);
                },
            }
            self.clock.sleep(HEARTBEAT_INTERVAL).await;
        }
    }

    /// Forwards requests to this leader from now on, unless it is `followed` already.
    async fn follow(
        &self,
        following: &Following,
        followed: &mut Option<Following>,
    ) -> Result<(), Error> {
        let Some(leader) = &following.leader else {
            return Ok(());
        };
        if followed.as_ref() == Some(following) {
            return Ok(());
        }
        let fingerprint = &self.identity.replica.fingerprint;
        followers::register(&*self.store, following.epoch, fingerprint).await?;
        let Identity { name, replica } = leader.clone();
        tracing::info!(name, address = %replica.address, "following the leader");
        self.leader.send_replace(Leader::Other(replica));
        *followed = Some(following.clone());
        Ok(())
    }

    /// Handles requests from now on.
    pub fn start_leading(&self) {
        self.leader.send_replace(Leader::This);
    }

    /// Tries once to become the leader, which is possible if there is no heartbeat or it has timed out.
    async fn try_take_over(&self, seen: &mut Option<SeenHeartbeat>) -> Result<Attempt, Error> {
        let heartbeat = self.store.get(HEARTBEAT).await?;
        let epoch = self.store.get(EPOCH).await?;
        // In comparisons, a missing key has the version 0 and the revision 0.
        let epoch_version = epoch.as_ref().map_or(0, |record| record.version);
        let is_ours = |record: &Option<Record>| {
            record
                .as_ref()
                .is_some_and(|record| record.value == self.stored_identity)
        };
        if is_ours(&heartbeat) && is_ours(&epoch) {
            // An earlier attempt succeeded, but the response was lost.
            self.epoch.store(epoch_version, Ordering::Release);
            return Ok(Attempt::Elected);
        }
        if let Some(heartbeat) = &heartbeat {
            let has_timed_out = self.observe_heartbeat(heartbeat, seen);
            if !has_timed_out {
                let leader = epoch.and_then(|epoch| leader_in(&epoch, heartbeat));
                return Ok(Attempt::Follower(Following {
                    epoch: epoch_version,
                    leader,
                }));
            }
        }
        let heartbeat_revision = heartbeat.map_or(0, |record| record.mod_revision);
        self.claim_leadership(epoch_version, heartbeat_revision)
            .await
    }

    /// Writes this process into both keys, unless one of them has changed since it was read.
    async fn claim_leadership(
        &self,
        epoch_version: u64,
        heartbeat_revision: Revision,
    ) -> Result<Attempt, Error> {
        let epoch_key: Arc<str> = EPOCH.into();
        let heartbeat_key: Arc<str> = HEARTBEAT.into();
        let compares = vec![
            Compare::Version(Arc::clone(&epoch_key), epoch_version),
            Compare::ModRevision(Arc::clone(&heartbeat_key), heartbeat_revision),
        ];
        let ops = vec![
            Op::Put(epoch_key, self.stored_identity.clone()),
            Op::Put(heartbeat_key, self.stored_identity.clone()),
        ];
        match self.store.txn(compares, ops).await? {
            Outcome::Committed(_) => {
                self.epoch.store(epoch_version + 1, Ordering::Release);
                Ok(Attempt::Elected)
            },
            Outcome::Conflict => Ok(Attempt::Follower(Following {
                epoch: epoch_version,
                leader: None,
            })),
        }
    }

    /// Notes the heartbeat in `seen`, and returns whether it has stayed the same for [`HEARTBEAT_TIMEOUT`].
    fn observe_heartbeat(&self, heartbeat: &Record, seen: &mut Option<SeenHeartbeat>) -> bool {
        let now = self.clock.elapsed();
        let revision = heartbeat.mod_revision;
        let since = match *seen {
            Some(earlier) if earlier.revision == revision => earlier.since,
            Some(_) | None => now,
        };
        *seen = Some(SeenHeartbeat { revision, since });
        now.saturating_sub(since) >= HEARTBEAT_TIMEOUT
    }

    /// Writes heartbeats until another replica has taken over.
    pub async fn lead(&self) -> LostLeadership {
        let epoch = self.epoch.load(Ordering::Acquire);
        if let Err(error) = followers::delete_earlier(&*self.store, epoch).await {
            let error = runtime_kit::chain(&error).to_string();
            tracing::warn!(error, "followers of earlier leaders stay in the store");
        }
        loop {
            self.clock.sleep(HEARTBEAT_INTERVAL).await;
            let heartbeat = Op::Put(HEARTBEAT.into(), self.stored_identity.clone());
            let compares = vec![self.compare_epoch()];
            match self.store.txn(compares, vec![heartbeat]).await {
                Ok(Outcome::Committed(_)) => {},
                Ok(Outcome::Conflict) => {
                    self.forbid_writes();
                    self.leader.send_replace(Leader::Unknown);
                    return LostLeadership;
                },
                Err(error) => {
                    let error = runtime_kit::chain(&error).to_string();
                    tracing::warn!(error, "the heartbeat of the leader could not be written");
                },
            }
        }
    }

    /// Gives up the leadership, so that another replica can take over at once. This process cannot write any more.
    pub async fn resign(&self) {
        // The comparison needs the epoch, so it comes first. Writes must stop before another replica can take over.
        let compares = vec![self.compare_epoch()];
        self.forbid_writes();
        let no_heartbeat = vec![Op::Delete(HEARTBEAT.into())];
        if let Err(error) = self.store.txn(compares, no_heartbeat).await {
            let error = runtime_kit::chain(&error).to_string();
            tracing::warn!(
                error,
                "the leadership could not be given up; another replica takes over after a timeout"
            );
        }
    }

    /// Forgets the epoch, so that the [`FencedStore`] refuses all further writes of this process.
    fn forbid_writes(&self) {
        self.epoch.store(0, Ordering::Release);
    }

    /// The condition that this process is still the leader.
    fn compare_epoch(&self) -> Compare {
        Compare::Version(EPOCH.into(), self.epoch.load(Ordering::Acquire))
    }
}

#[cfg(test)]
mod tests;
