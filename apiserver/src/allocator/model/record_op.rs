//! A change of one of the allocator's own records in the store.

use std::sync::Arc;

use bytes::Bytes;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RecordOp {
    /// Key and value.
    Put(Arc<str>, Bytes),
    Delete(Arc<str>),
}
