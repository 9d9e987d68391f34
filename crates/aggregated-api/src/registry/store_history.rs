//! Reads the changes that a watch needs, but that are too old for the history in memory.
//!
//! They come from the store, which has them until it is compacted. So a client can resume its watch after several minutes.

use std::sync::Arc;

use futures::StreamExt;
use futures::stream::BoxStream;

use super::entry::{Entry, EntryError};
use super::kind_cache::Change;
use crate::error::ApiError;
use crate::store::{self, Batch, Event, Record, Revision, Store};

/// A reader of the store's history.
pub(super) struct StoreHistory {
    batches: BoxStream<'static, Result<Batch, store::Error>>,
    after: Revision,
}

impl StoreHistory {
    /// Changes of keys with this prefix, after the revision `after`.
    pub(super) fn new(store: &dyn Store, prefix: &str, after: Revision) -> Self {
        Self {
            batches: store.watch(prefix, after),
            after,
        }
    }

    /// The next changes, and the revision up to which they are complete.
    ///
    /// # Errors
    /// 410 when the store has compacted them, or any other error of the store.
    pub(super) async fn next(&mut self) -> Result<(Vec<Change>, Revision), ApiError> {
        let batch = match self.batches.next().await {
            Some(Ok(batch)) => batch,
            Some(Err(store::Error::Compacted { oldest, .. })) => {
                return Err(too_old(self.after, oldest));
            },
            Some(Err(error)) => return Err(error.into()),
            None => return Err(ApiError::service_unavailable("the store was closed")),
        };
        self.after = batch.revision;
        let changes = batch
            .events
            .iter()
            .filter_map(|event| change(event).transpose())
            .collect::<Result<Vec<_>, _>>()
            .map_err(|e| ApiError::internal("the store holds an unreadable object", e))?;
        Ok((changes, batch.revision))
    }
}

/// Converts an event of the store. Returns `None` if the key existed neither before nor after it.
fn change(event: &Event) -> Result<Option<Change>, EntryError> {
    let read = |record: &Record| {
        Entry::decode(&record.key, &record.value, record.mod_revision).map(Arc::new)
    };
    let current = event.current.as_ref().map(read).transpose()?;
    let previous = event.previous.as_ref().map(read).transpose()?;
    Ok(Change::between(event.revision, previous, current))
}

/// The error 410, which says that a watch can no longer begin at `requested`.
pub(super) fn too_old(requested: Revision, oldest: Revision) -> ApiError {
    ApiError::expired(format!("too old resource version: {requested} ({oldest})"))
}
