//! Detects that etcd was restored from an older snapshot, or replaced by another cluster.
//!
//! Each process remembers the highest revision that it has seen. When etcd responds with a lower one, the caches of the
//! process are wrong. So it stops using the store, and writes its highest revision to the key `m/passed`. The next
//! process raises etcd's revision above that and compacts the history. Then no revision is used twice, and clients that
//! resume a watch from before the restore get 410.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::keys::unsigned;
use super::wire::ResponseHeader;
use crate::store::{Error, Revision};

/// Name of the key with the highest revision that a process had seen before a restore.
pub(super) const LOST_REVISION: &str = "passed";

/// Compares etcd's responses with what this process has seen before.
#[derive(Debug)]
pub(super) struct RestoreDetector {
    /// The highest revision of any response.
    seen: watch::Sender<Revision>,
    /// The ID of etcd's cluster, or 0 before the first response.
    cluster: AtomicU64,
    /// Why the store was stopped.
    stop_cause: OnceLock<String>,
    /// Ends the watches.
    ended: CancellationToken,
}

impl RestoreDetector {
    pub(super) fn new() -> Self {
        Self {
            seen: watch::Sender::new(0),
            cluster: AtomicU64::new(0),
            stop_cause: OnceLock::new(),
            ended: CancellationToken::new(),
        }
    }

    pub(super) fn last_revision(&self) -> Revision {
        *self.seen.borrow()
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<Revision> {
        self.seen.subscribe()
    }

    /// Records that etcd has reached a revision.
    pub(super) fn advance(&self, revision: Revision) {
        self.seen.send_if_modified(|seen| {
            let newer = revision > *seen;
            *seen = revision.max(*seen);
            newer
        });
    }

    /// Fails after [`Self::stop`].
    pub(super) fn check(&self) -> Result<(), Error> {
        match self.stop_cause.get() {
            None => Ok(()),
            Some(why) => Err(Error::Corrupt(why.clone())),
        }
    }

    /// Waits for [`Self::stop`].
    pub(super) async fn stopped(&self) {
        self.ended.cancelled().await;
    }

    /// Checks a response. `seen_before` is the highest revision that was seen before the request, so the response cannot
    /// be older. Returns the revision of the response.
    ///
    /// # Errors
    /// Why etcd must have been restored or replaced.
    pub(super) fn check_response(
        &self,
        header: Option<ResponseHeader>,
        seen_before: Revision,
    ) -> Result<Revision, String> {
        let ResponseHeader {
            cluster_id,
            revision,
        } = header.unwrap_or_default();
        let revision = unsigned(revision);
        // The first response sets the cluster's ID. After that the exchange fails, and its error is the stored ID.
        let exchanged =
            self.cluster
                .compare_exchange(0, cluster_id, Ordering::Relaxed, Ordering::Relaxed);
        let first_cluster = exchanged.err().unwrap_or(cluster_id);
        if first_cluster != cluster_id {
            return Err(format!(
                "etcd's cluster is {cluster_id:x} and was {first_cluster:x}; it has been restored or \
                 replaced, so this process must start again"
            ));
        }
        if revision < seen_before {
            return Err(format!(
                "etcd is at revision {revision} and was at {seen_before}; it has been restored from an \
                 older snapshot, so this process must start again (restoring with \
                 --bump-revision and --mark-compacted avoids this)"
            ));
        }
        Ok(revision)
    }

    /// Ends all watches, and lets [`Self::check`] fail from now on.
    pub(super) fn stop(&self, why: String) {
        if self.stop_cause.set(why).is_ok() {
            self.ended.cancel();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header(cluster_id: u64, revision: i64) -> ResponseHeader {
        ResponseHeader {
            cluster_id,
            revision,
        }
    }

    #[test]
    fn a_response_older_than_the_revision_before_its_request_is_an_error() {
        let restore_detector = RestoreDetector::new();
        let observe =
            |response, seen_before| restore_detector.check_response(Some(response), seen_before);
        assert_eq!(observe(header(7, 10), 10).unwrap(), 10);
        assert_eq!(
            observe(header(7, 8), 7).unwrap(),
            8,
            "a later response was faster"
        );
        assert!(observe(header(7, 9), 10).is_err());
        assert!(restore_detector.check().is_ok(), "until it is stopped");
        restore_detector.stop("why".to_owned());
        assert!(matches!(restore_detector.check(), Err(Error::Corrupt(_))));
    }

    #[test]
    fn a_response_of_another_cluster_is_an_error() {
        let restore_detector = RestoreDetector::new();
        restore_detector
            .check_response(Some(header(7, 10)), 0)
            .unwrap();
        assert!(
            restore_detector
                .check_response(Some(header(8, 20)), 10)
                .is_err()
        );
    }
}
