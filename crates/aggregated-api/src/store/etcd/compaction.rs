//! Compacts etcd's history, and finds out which revisions can still be read.
//!
//! Every replica runs a compactor. The key `m/compacted` has the revision up to which the history is compacted. Only the
//! replica that writes a revision to it compacts, and that write is called its *claim*.
//!
//! At the start and after each compaction, [`Shared::update_size`] reads etcd's status, which has its size and version.

use std::sync::atomic::Ordering;

use futures::StreamExt;

use super::Shared;
use super::client::{EtcdError, unavailable};
use super::keys::{signed, unsigned};
use super::wire::{
    CompactionRequest, StatusRequest, WatchCommand, WatchCreateRequest, WatchRequest,
};
use crate::store::{Error, Revision};

/// Name of the key with the last compacted revision.
const COMPACTED: &str = "compacted";
/// The first version of etcd with reliable progress notifications.
const OLDEST_ETCD: (u32, u32, u32) = (3, 5, 13);

/// The revisions that can be read, as far as the replicas of this store have compacted etcd.
pub(super) struct AgreedHistory {
    pub(super) oldest: Revision,
    pub(super) current: Revision,
}

impl Shared {
    /// Removes the history up to `revision`, unless another replica has already taken that on.
    pub(super) async fn compact(&self, revision: Revision) -> Result<(), Error> {
        // The claim comes first. Otherwise another replica could start a watch whose history is about to be removed.
        let is_claimed = self.claim_compaction(revision).await?;
        if !is_claimed {
            return Ok(());
        }
        let request = CompactionRequest {
            revision: signed(revision),
        };
        match self.call(request).await {
            // `Compacted` means that another user of etcd has already compacted as far or further.
            Ok(_) | Err(EtcdError::Compacted) => {},
            Err(failure @ (EtcdError::Future | EtcdError::Other(_))) => return Err(failure.into()),
        }
        self.raise_oldest(revision);
        self.remove_revision_times(revision).await?;
        self.update_size().await
    }

    /// Writes `revision` to the key `m/compacted`, and returns whether this replica has to compact. It does not if the key
    /// already has that revision or a later one.
    async fn claim_compaction(&self, revision: Revision) -> Result<bool, Error> {
        loop {
            let compacted = self.meta(COMPACTED).await?;
            self.raise_oldest(compacted.number);
            if revision > compacted.etcd_revision {
                return Err(Error::Future {
                    asked: revision,
                    current: compacted.etcd_revision,
                });
            }
            if compacted.number >= revision {
                return Ok(false);
            }
            let put = self.put_meta_if_unchanged(COMPACTED, revision, compacted.version);
            let is_claimed = match put.await {
                Ok(is_written) => is_written,
                // A full etcd refuses the put, but needs the compaction to get space.
                Err(Error::NoSpace) => true,
                Err(error) => return Err(error),
            };
            if is_claimed {
                return Ok(true);
            }
            // Another replica has changed the key, so it is read again.
        }
    }

    /// Notes that the history before `revision` can no longer be read.
    fn raise_oldest(&self, revision: Revision) {
        self.oldest.fetch_max(revision, Ordering::AcqRel);
    }

    /// Reads from `m/compacted` how far the replicas have compacted.
    pub(super) async fn agreed_history(&self) -> Result<AgreedHistory, Error> {
        let compacted = self.meta(COMPACTED).await?;
        self.raise_oldest(compacted.number);
        Ok(AgreedHistory {
            oldest: self.oldest.load(Ordering::Acquire),
            current: compacted.etcd_revision,
        })
    }

    /// Finds the oldest revision that can be read. It can be later than in [`Self::agreed_history`], because other users of
    /// etcd also compact it.
    pub(super) async fn find_oldest(&self) -> Result<Revision, Error> {
        let agreed = self.agreed_history().await?.oldest;
        // etcd reports its compacted revision only to a watch that begins too early.
        let create = WatchCreateRequest {
            key: self.keys.meta(COMPACTED),
            start_revision: 1,
            ..WatchCreateRequest::default()
        };
        let mut connection = self
            .client
            .watch(WatchRequest {
                command: Some(WatchCommand::Create(create)),
            })
            .await?;
        // The first response only confirms the watch, and the second has the revision. If etcd reports none in time, the
        // result is 0, so that `agreed` counts.
        let read_compacted_revision = async {
            while let Some(Ok(response)) = connection.responses.next().await {
                if response.compact_revision > 0 {
                    return unsigned(response.compact_revision);
                }
                let is_confirmation = response.created && !response.canceled;
                if !is_confirmation {
                    break;
                }
            }
            0
        };
        let compacted = tokio::time::timeout(self.client.timeout(), read_compacted_revision)
            .await
            .unwrap_or(0);
        Ok(agreed.max(compacted))
    }

    /// Reads the size of etcd's data into `size_bytes`. The same response has etcd's version, so that is checked here too.
    ///
    /// # Errors
    /// This version of etcd is too old.
    pub(super) async fn update_size(&self) -> Result<(), Error> {
        // A status can have an older revision than earlier responses. `Self::call` would mistake that for a restore.
        let status = self.client.call(StatusRequest {}).await?;
        if parse_version(&status.version).is_some_and(|version| version < OLDEST_ETCD) {
            let (major, minor, patch) = OLDEST_ETCD;
            return Err(unavailable(format!(
                "etcd is version {}, whose watches can miss changes or report no progress; use \
                 {major}.{minor}.{patch} or newer",
                status.version
            )));
        }
        self.size_bytes
            .store(unsigned(status.db_size), Ordering::Relaxed);
        Ok(())
    }
}

/// Parses a version such as `3.6.8` or `3.6.0-rc.1`.
fn parse_version(text: &str) -> Option<(u32, u32, u32)> {
    let release = text.split(['-', '+']).next()?;
    let mut numbers = release.split('.').map(str::parse);
    let mut next = || numbers.next()?.ok();
    Some((next()?, next()?, next()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_compared_by_number() {
        assert_eq!(parse_version("3.6.8"), Some((3, 6, 8)));
        assert_eq!(parse_version("3.6.0-rc.1"), Some((3, 6, 0)));
        assert_eq!(parse_version("3.6"), None);
        assert!(parse_version("3.5.13") >= Some(OLDEST_ETCD));
        assert!(parse_version("3.5.12") < Some(OLDEST_ETCD));
        assert!(parse_version("3.5.7") < Some(OLDEST_ETCD));
    }
}
