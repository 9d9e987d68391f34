//! Stores at which time a revision was the latest one, so that the compactor knows how old the history is.
//!
//! Each time is in a key `m/marks/<revision>`, as milliseconds since 1970. Every replica adds such keys, and the replica
//! that compacts removes them.

use jiff::Timestamp;

use super::Shared;
use super::keys::unsigned;
use super::wire::{DeleteRangeRequest, RangeRequest, Request, RequestOp, TxnRequest};
use crate::store::{Error, Revision, RevisionTime};

/// Prefix of the names. The revision follows, padded with zeros.
const NAME_PREFIX: &str = "marks/";
/// The end of the range of these names. In ASCII, `0` follows `/`.
const NAME_END: &str = "marks0";

fn name(revision: Revision) -> String {
    format!("{NAME_PREFIX}{revision:020}")
}

impl Shared {
    /// See [`Store::record_revision_time`](crate::store::Store::record_revision_time).
    pub(super) async fn record_revision_time(&self, time: RevisionTime) -> Result<(), Error> {
        let milliseconds = unsigned(time.at.as_millisecond());
        self.put_meta(&name(time.revision), milliseconds).await
    }

    /// See [`Store::revision_times`](crate::store::Store::revision_times).
    pub(super) async fn revision_times(&self) -> Result<Vec<RevisionTime>, Error> {
        let request = RangeRequest {
            key: self.keys.meta(NAME_PREFIX),
            range_end: self.keys.meta(NAME_END),
            ..RangeRequest::default()
        };
        let (response, _) = self.call(request).await?;
        let prefix = self.keys.meta(NAME_PREFIX);
        let times = response.kvs.into_iter().map(|kv| {
            let revision = number(kv.key.strip_prefix(&prefix[..]).unwrap_or_default());
            let at = number::<i64>(&kv.value).map(Timestamp::from_millisecond);
            match (revision, at) {
                (Some(revision), Some(Ok(at))) => Ok(RevisionTime { at, revision }),
                _ => Err(Error::Corrupt(format!(
                    "etcd's key {:?} is no time of this store",
                    String::from_utf8_lossy(&kv.key)
                ))),
            }
        });
        times.collect()
    }

    /// Removes the times of revisions that are compacted.
    pub(super) async fn remove_revision_times(&self, upto: Revision) -> Result<(), Error> {
        let delete = DeleteRangeRequest {
            key: self.keys.meta(NAME_PREFIX),
            range_end: self.keys.meta(&name(upto.saturating_add(1))),
        };
        let request = TxnRequest {
            compare: Vec::new(),
            success: vec![RequestOp {
                request: Some(Request::Delete(delete)),
            }],
        };
        self.call(request).await?;
        Ok(())
    }
}

fn number<N: std::str::FromStr>(text: &[u8]) -> Option<N> {
    std::str::from_utf8(text).ok()?.parse().ok()
}
