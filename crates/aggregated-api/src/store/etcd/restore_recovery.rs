//! Lets the store continue after etcd was restored from an old snapshot, and would use revisions a second time.
//!
//! The module `restore_detection` notices such a restore. The recovery then takes two processes:
//!
//! 1. In [`Shared::stop_after_restore`], the process that has noticed it writes the highest revision that it has seen to
//!    the key [`LOST_REVISION`], and fails from then on.
//! 2. In [`Shared::continue_after_restore`], the next process raises etcd's revision above that, compacts the history,
//!    and sets the key to 0, which means that no recovery is due.

use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt;

use super::Shared;
use super::client::Client;
use super::meta::{MetaValue, number_put};
use super::restore_detection::LOST_REVISION;
use super::wire::RangeRequest;
use crate::store::{Error, Revision};

/// The name of a key that nobody needs. It is only written because each write raises etcd's revision by one.
const FILLER: &str = "counted";
/// The largest number of steps by which the revision is raised after a restore. Each step takes a transaction.
const MAX_RAISED_REVISIONS: u64 = 200_000;
/// Number of concurrent puts that raise the revision.
const CONCURRENT_PUTS: usize = 64;

impl Shared {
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
            // This comes second, because it ends the watches, after which the process may exit.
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
        let was_restored = highest_seen > 0;
        if !was_restored {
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
                current = current,
                highest_seen = highest_seen,
                "etcd was restored; raising its revision"
            );
            self.raise_revision(highest_seen).await?;
        }
        // Compact up to the raised revision, so that clients that resume a watch from before the restore get 410. The key
        // is read only because every response has etcd's revision.
        let raised = self.meta(LOST_REVISION).await?.etcd_revision;
        self.compact(raised).await?;
        // The key is cleared last, so that the next process repeats a recovery that was interrupted.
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

/// Writes the highest revision before a restore, unless another replica has written a higher one.
///
/// It uses the client directly, because [`Shared::call`] would detect the restore again and fail.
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
