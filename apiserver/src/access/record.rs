//! The identity of a lease's holder in the store.
//!
//! It has an internal key, because those who may read a lease should not learn its holder's groups and extra attributes.
//!
//! Each lease has its own record, because two credentials can have the same user name and different groups.

use std::collections::HashMap;
use std::sync::Arc;

use aggregated_api::store::pages::read_each;
use aggregated_api::store::{Error, MAX_OPERATIONS, MAX_TRANSACTION_BYTES, Op, Store};
use bytes::Bytes;

use super::identity::{Identities, Identity};

/// The key of a record is this prefix and the uid of the lease.
const KEY_PREFIX: &str = "/internal/holders/";
/// The most bytes that the values of one transaction may have. The other half is left for keys and encryption.
const MAX_VALUE_BYTES: usize = MAX_TRANSACTION_BYTES / 2;

fn key(lease_uid: &str) -> Arc<str> {
    format!("{KEY_PREFIX}{lease_uid}").into()
}

pub(super) fn put(lease_uid: &str, holder: &Identity) -> Op {
    Op::Put(key(lease_uid), Bytes::copy_from_slice(holder.json()))
}

pub(super) fn delete(lease_uid: &str) -> Op {
    Op::Delete(key(lease_uid))
}

/// Commits any number of operations, in as many transactions as the store needs.
pub(super) async fn write(store: &dyn Store, ops: Vec<Op>) -> Result<(), Error> {
    let size = |op: &Op| match op {
        Op::Put(_, value) => value.len(),
        Op::Delete(_) => 0,
    };
    let largest = ops.iter().map(size).max().unwrap_or_default();
    // Half of the permitted operations are left free, because a store that wraps this one may add some.
    let per_transaction = (MAX_VALUE_BYTES / largest.max(1)).clamp(1, MAX_OPERATIONS / 2);
    for part in ops.chunks(per_transaction) {
        store.txn(Vec::new(), part.to_vec()).await?;
    }
    Ok(())
}

/// All stored identities, by the uid of the lease. Each joins `identities` as soon as it is read, because a copy
/// for each lease would take more memory than the running server needs.
pub(super) async fn read_all(
    store: &dyn Store,
    identities: &Identities,
) -> Result<HashMap<Arc<str>, Arc<Identity>>, Error> {
    let mut holders = HashMap::new();
    read_each(store, KEY_PREFIX, None, |stored| {
        let holder = identities
            .share_stored(&stored.value)
            .map_err(|error| Error::Corrupt(format!("{}: {error}", stored.key)))?;
        let lease_uid = stored.key.strip_prefix(KEY_PREFIX).unwrap_or_default();
        holders.insert(lease_uid.into(), holder);
        Ok(())
    })
    .await?;
    Ok(holders)
}
