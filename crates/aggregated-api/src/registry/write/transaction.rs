//! The last step of a write: the change of one object in the store, and the response after it.
//!
//! The step before it, `plan`, builds a [`Transaction`]. If that cannot be committed because the object has changed, the
//! caller runs `plan` again.

use std::sync::Arc;

use bytes::Bytes;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::super::entry::{Entry, encode};
use super::super::strategy::{Object, TxnExtras};
use super::{Write, WriteResponse};
use crate::error::ApiError;
use crate::store::{Outcome, Revision};

/// The change of one object, and what is committed with it.
pub(crate) struct Transaction {
    key: Arc<str>,
    /// Revision at which the object was read; 0 if it must not exist.
    read_at: Revision,
    /// The new value; `None` deletes the object.
    value: Option<Bytes>,
    extras: TxnExtras,
    after_commit: AfterCommit,
}

/// What happens after a successful commit.
enum AfterCommit {
    /// Respond with this encoded object, once it has got the revision of the commit as its resourceVersion.
    RespondWithObject {
        encoded: Bytes,
        meta: Box<ObjectMeta>,
    },
    /// Send this response.
    Respond(WriteResponse),
    /// Go on with the request, for example to create the object whose predecessor was just deleted.
    PlanAgain,
}

impl<T: Object> Write<'_, T> {
    /// Commits a transaction, except in a dry run. Returns `None` after a conflict, or if the request needs another
    /// transaction. Then it must be planned again.
    pub(super) async fn commit(
        &self,
        transaction: Transaction,
    ) -> Result<Option<WriteResponse>, ApiError> {
        let Transaction {
            key,
            read_at,
            value,
            extras,
            after_commit,
        } = transaction;
        let revision = if self.ctx.dry_run {
            read_at
        } else {
            let commit = self.collection.commit(&key, read_at, value, extras);
            match commit.await? {
                Outcome::Committed(revision) => revision,
                Outcome::Conflict => return Ok(None),
            }
        };
        match after_commit {
            AfterCommit::RespondWithObject { encoded, meta } => {
                let entry = stored_entry(&key, encoded, revision, *meta)?;
                Ok(Some(WriteResponse::Stored(entry)))
            },
            AfterCommit::Respond(response) => Ok(Some(response)),
            AfterCommit::PlanAgain => Ok(None),
        }
    }
}

impl Transaction {
    /// Stores `object`. The response is the stored object.
    pub(super) fn put<T: Object>(
        key: Arc<str>,
        read_at: Revision,
        mut object: T,
        extras: TxnExtras,
    ) -> Result<Self, ApiError> {
        let value = encode_for_store(&mut object)?;
        let meta = std::mem::take(object.meta_mut());
        Ok(Self::put_encoded(key, read_at, value, meta, extras))
    }

    /// Stores an object that is already encoded as `value`. The response is the stored object.
    pub(super) fn put_encoded(
        key: Arc<str>,
        read_at: Revision,
        value: Bytes,
        meta: ObjectMeta,
        extras: TxnExtras,
    ) -> Self {
        Self {
            key,
            read_at,
            value: Some(value.clone()),
            extras,
            after_commit: AfterCommit::RespondWithObject {
                encoded: value,
                meta: Box::new(meta),
            },
        }
    }

    /// Deletes an object. After the commit the request is planned again, unless [`Self::respond_with`] gives it a
    /// response.
    pub(super) fn delete(key: Arc<str>, read_at: Revision, extras: TxnExtras) -> Self {
        Self {
            key,
            read_at,
            value: None,
            extras,
            after_commit: AfterCommit::PlanAgain,
        }
    }

    /// Lets a put respond with this object instead of the stored one. Both must have the same metadata.
    pub(super) fn respond_with_object(mut self, substitute: Bytes) -> Self {
        if let AfterCommit::RespondWithObject { encoded, .. } = &mut self.after_commit {
            *encoded = substitute;
        }
        self
    }

    /// Returns this response after the commit.
    pub(super) fn respond_with(self, response: WriteResponse) -> Self {
        Self {
            after_commit: AfterCommit::Respond(response),
            ..self
        }
    }
}

/// Removes the resourceVersion from the object, because only the commit determines it, and returns the object as JSON.
pub(crate) fn encode_for_store<T: Object>(object: &mut T) -> Result<Bytes, ApiError> {
    encode(object).map_err(|e| ApiError::internal("the object has no JSON form", e))
}

/// The cache entry of an encoded object.
pub(crate) fn stored_entry(
    key: &Arc<str>,
    value: Bytes,
    revision: Revision,
    meta: ObjectMeta,
) -> Result<Arc<Entry>, ApiError> {
    Entry::from_encoded(key, value, revision, meta)
        .map(Arc::new)
        .map_err(|e| ApiError::internal("the object cannot be read back", e))
}
