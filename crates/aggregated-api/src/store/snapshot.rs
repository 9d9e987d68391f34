//! The content of a store without its history, from which another store can be made.

use std::sync::Arc;

use bytes::Bytes;
use jiff::Timestamp;

use super::{Error, REVISION_SKIP, Revision, Store};

/// All keys and values at one revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Snapshot {
    /// The revision at which they were read.
    pub revision: Revision,
    /// In key order.
    pub values: Vec<(Arc<str>, Bytes)>,
}

impl Snapshot {
    /// Reads a store, which may be in use.
    ///
    /// # Errors
    /// The store fails.
    pub async fn of(store: &dyn Store) -> Result<Self, Error> {
        // Not in pages, because internal keys cannot be read at an earlier revision.
        let listing = store.list("", None, None, None).await?;
        Ok(Self {
            revision: listing.revision,
            values: listing
                .records
                .into_iter()
                .map(|record| (record.key, record.value))
                .collect(),
        })
    }
}

/// Why a snapshot was not restored.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// The destination already has data. Nothing was changed.
    #[error("the destination is not empty")]
    NotEmpty,
    /// Another process has the destination open, or is restoring into it. Nothing was changed.
    #[error("another process uses the destination")]
    InUse,
    /// The store has failed. The restore can be repeated.
    #[error(transparent)]
    Store(#[from] Error),
}

/// Returns a revision above all that a store may have used, if `last` is the last one that is known.
///
/// A fixed step above `last` would not do, because restoring one backup twice would then give the same revisions twice.
/// So the result is based on the time in microseconds, which rises faster than any store commits. It stays below 2^53,
/// where JavaScript begins to round.
pub(super) fn unused_revision(last: Revision, now: Timestamp) -> Revision {
    let microseconds = Revision::try_from(now.as_microsecond()).unwrap_or(0);
    if microseconds + REVISION_SKIP > last {
        return microseconds + REVISION_SKIP;
    }
    // The revisions are ahead of the clock, for example because another clock was used for an earlier restore.
    // The remainder still makes two restores at different times differ.
    last + REVISION_SKIP + microseconds % REVISION_SKIP
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: i64) -> Timestamp {
        Timestamp::from_second(1_800_000_000 + seconds).unwrap()
    }

    #[test]
    fn a_store_that_has_just_skipped_can_be_restored_twice() {
        // The store skips revisions at second 0, and is backed up 100 transactions later. The backup is restored at
        // seconds 10 and 20. Each of the three must have room for a million revisions before the next begins.
        let backup = unused_revision(7, at(0)) + 100;
        let first = unused_revision(backup, at(10));
        let second = unused_revision(backup, at(20));
        assert!(backup + 1_000_000 < first);
        assert!(first + 1_000_000 < second);
        assert!(second < 1 << 53);
    }

    #[test]
    fn revisions_also_rise_if_the_clock_is_behind() {
        // The backup's revision comes from a clock that was one day ahead.
        let backup = unused_revision(7, at(86_400));
        let first = unused_revision(backup, at(10));
        assert!(first >= backup + REVISION_SKIP);
        assert!(unused_revision(backup, at(20)) > first + 1_000_000);
    }
}
