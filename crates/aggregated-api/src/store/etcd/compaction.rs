//! Compaction of etcd's history, and how the store continues after etcd was restored.
//!
//! Every replica runs a compactor. The key `m/compacted` has the revision up to which the history is compacted. Only the
//! replica that writes a revision to it compacts.
//!
//! After etcd was restored from an old snapshot, it would use revisions a second time. So the process that notices this
//! stores the highest revision that it has seen, and the next process raises etcd's revision above that.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use futures::StreamExt;

use super::Shared;
use super::client::{Client, EtcdError, unavailable};
use super::keys::{signed, unsigned};
use super::restore_detection::LOST_REVISION;
use super::wire::{
    self, CompactionRequest, CompareTarget, CompareValue, PutRequest, RangeRequest, Request,
    RequestOp, StatusRequest, TxnRequest, WatchCommand, WatchCreateRequest, WatchRequest,
};
use crate::store::{Error, Revision};

/// Name of the key with the last compacted revision.
const COMPACTED: &str = "compacted";
/// The name of a key that nobody needs. It is only written because each write raises etcd's revision by one.
const FILLER: &str = "counted";
/// The largest number of steps by which the revision is raised after a restore. Each step takes a transaction.
const MAX_RAISED_REVISIONS: u64 = 200_000;
/// Number of concurrent puts that raise the revision.
const CONCURRENT_PUTS: usize = 64;
/// The first version of etcd with reliable progress notifications.
const OLDEST_ETCD: (u32, u32, u32) = (3, 5, 13);

/// The result of reading a key under `m/`, in which the store keeps a number for itself.
pub(super) struct MetaValue {
    /// The value, or 0 if the key does not exist.
    pub(super) number: u64,
    /// How often the key was written, or 0 if it does not exist.
    pub(super) version: i64,
    /// The revision that etcd had when the key was read.
    pub(super) etcd_revision: Revision,
}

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
            // Another user of etcd has compacted more.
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

    /// Reads the key `m/<name>`.
    pub(super) async fn meta(&self, name: &str) -> Result<MetaValue, Error> {
        let request = RangeRequest {
            key: self.keys.meta(name),
            ..RangeRequest::default()
        };
        let (response, revision) = self.call(request).await?;
        let Some(kv) = response.kvs.into_iter().next() else {
            return Ok(MetaValue {
                number: 0,
                version: 0,
                etcd_revision: revision,
            });
        };
        let number = std::str::from_utf8(&kv.value)
            .ok()
            .and_then(|text| text.parse().ok())
            .ok_or_else(|| Error::Corrupt(format!("etcd's key m/{name} is not a number")))?;
        Ok(MetaValue {
            number,
            version: kv.version,
            etcd_revision: revision,
        })
    }

    /// Writes a number to the key `m/<name>`.
    pub(super) async fn put_meta(&self, name: &str, number: u64) -> Result<(), Error> {
        let request = number_put(self.keys.meta(name), number, None);
        self.call(request).await?;
        Ok(())
    }

    /// Writes a number to the key `m/<name>` if the key still has this version. Returns whether it was written.
    pub(super) async fn put_meta_if_unchanged(
        &self,
        name: &str,
        number: u64,
        version: i64,
    ) -> Result<bool, Error> {
        let request = number_put(self.keys.meta(name), number, Some(version));
        let (response, _) = self.call(request).await?;
        Ok(response.succeeded)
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
        let read_compacted_revision = async {
            while let Some(Ok(response)) = connection.responses.next().await {
                if response.compact_revision > 0 {
                    return unsigned(response.compact_revision);
                }
                if !response.created || response.canceled {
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

    /// Reads the size of etcd's data.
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

    /// Stops using etcd after a restore. First stores the highest revision that clients may have seen, for the next
    /// process. Returns the error that all later calls return.
    pub(super) async fn stop_after_restore(&self, why: String) -> Error {
        let client = Arc::clone(&self.client);
        let restore_detector = Arc::clone(&self.restore_detector);
        let key = self.keys.meta(LOST_REVISION);
        let highest_seen = restore_detector.last_revision();
        let error = Error::Corrupt(why.clone());
        // This runs in a task of its own, so that it finishes even if the caller is cancelled.
        let ending = tokio::spawn(async move {
            if let Err(error) = record_lost_revision(&client, &key, highest_seen).await {
                tracing::error!(
                    error = %runtime_kit::chain(&error),
                    revision = highest_seen,
                    "the revision that etcd had reached could not be recorded in it; restore it \
                     again with --bump-revision and --mark-compacted"
                );
            }
            restore_detector.stop(why);
        });
        if let Err(err) = ending.await
            && err.is_panic()
        {
            std::panic::resume_unwind(err.into_panic());
        }
        error
    }

    /// Raises etcd's revision if an earlier process noticed that etcd was restored.
    pub(super) async fn continue_after_restore(&self) -> Result<(), Error> {
        let MetaValue {
            number: highest_seen,
            etcd_revision: current,
            ..
        } = self.meta(LOST_REVISION).await?;
        if highest_seen == 0 {
            return Ok(());
        }
        if highest_seen >= current {
            let missing = highest_seen - current + 1;
            if missing > MAX_RAISED_REVISIONS {
                return Err(Error::Corrupt(format!(
                    "etcd was restored to revision {current}, and clients have seen {highest_seen}; \
                     restore it again with --bump-revision {missing} or more and --mark-compacted"
                )));
            }
            tracing::warn!(
                current,
                highest_seen,
                "etcd was restored; raising its revision"
            );
            self.raise_revision(highest_seen).await?;
        }
        // Clients that resume a watch from before the restore get 410.
        let raised = self.meta(LOST_REVISION).await?.etcd_revision;
        self.compact(raised).await?;
        self.put_meta(LOST_REVISION, 0).await
    }

    /// Writes to etcd until its revision is above `highest_seen`.
    async fn raise_revision(&self, highest_seen: Revision) -> Result<(), Error> {
        loop {
            let current = self.meta(FILLER).await?.etcd_revision;
            if current > highest_seen {
                return Ok(());
            }
            let missing = highest_seen - current + 1;
            let mut puts = futures::stream::iter(0..missing)
                .map(|_| self.put_meta(FILLER, highest_seen))
                .buffer_unordered(CONCURRENT_PUTS);
            while let Some(put) = puts.next().await {
                put?;
            }
        }
    }
}

/// Writes the highest revision before a restore, unless the key has a higher one.
async fn record_lost_revision(
    client: &Client,
    key: &Bytes,
    highest_seen: Revision,
) -> Result<(), Error> {
    loop {
        let read = RangeRequest {
            key: key.clone(),
            ..RangeRequest::default()
        };
        let stored = client.call(read).await?.kvs.into_iter().next();
        let version = stored.as_ref().map_or(0, |kv| kv.version);
        let recorded: Revision = stored
            .and_then(|kv| std::str::from_utf8(&kv.value).ok()?.parse().ok())
            .unwrap_or(0);
        if recorded >= highest_seen {
            return Ok(());
        }
        let request = number_put(key.clone(), highest_seen, Some(version));
        if client.call(request).await?.succeeded {
            return Ok(());
        }
    }
}

/// A transaction that writes a number. With a `version`, it does so only if the key has that version.
fn number_put(key: Bytes, number: u64, version: Option<i64>) -> TxnRequest {
    let compare = version.map(|version| wire::Compare {
        target: CompareTarget::Version.into(),
        key: key.clone(),
        value: Some(CompareValue::Version(version)),
    });
    let put = PutRequest {
        key,
        value: Bytes::from(number.to_string()),
    };
    TxnRequest {
        compare: compare.into_iter().collect(),
        success: vec![RequestOp {
            request: Some(Request::Put(put)),
        }],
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
