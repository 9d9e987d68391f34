//! The version of the keys and values in the store, in redb and in etcd.

use aggregated_api::store::{Error, Op, Store};
use anyhow::Context;

pub(crate) const KEY: &str = "/internal/format";

/// The format that this version writes. Raise it with every change that the last release would misread, and say so in
/// docs/operate/upgrade.md.
///
/// 1. The stored record of each proxy lists the holders of its leases.
/// 2. It no longer does. Version 0.1.0 writes this format, but does not store its number.
const FORMAT: u64 = 2;

/// Reads the value of [`KEY`], and refuses the data of a newer version.
pub(crate) fn check(value: &[u8]) -> anyhow::Result<u64> {
    let stored: u64 = serde_json::from_slice(value)
        .with_context(|| format!("{KEY} in the store is not a number: restore a backup"))?;
    anyhow::ensure!(
        stored <= FORMAT,
        "the data in the store has format {stored}, and this version reads up to {FORMAT}: run the version that wrote \
         it, or a newer one"
    );
    Ok(stored)
}

/// Refuses the data of a newer version, and otherwise stores this version's format. Only the leader may call it,
/// because it writes.
pub async fn check_and_record(store: &dyn Store) -> anyhow::Result<()> {
    let stored = match store.get(KEY).await? {
        None => 0,
        Some(record) => check(&record.value)?,
    };
    if stored == FORMAT {
        return Ok(());
    }
    let put = Op::Put(KEY.into(), FORMAT.to_string().into());
    match store.txn(Vec::new(), vec![put]).await {
        // A full store must start, so that leases can be deleted.
        Ok(_) | Err(Error::NoSpace) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use aggregated_api::store::redb::{Options, RedbStore};

    use super::*;

    #[tokio::test]
    async fn the_format_is_recorded_once_and_a_newer_one_is_refused() {
        let store = RedbStore::in_memory(Options::default()).unwrap();
        check_and_record(&store).await.unwrap();
        check_and_record(&store).await.unwrap();
        assert_eq!(store.get(KEY).await.unwrap().unwrap().version, 1);
        let newer = Op::Put(KEY.into(), "99".into());
        store.txn(Vec::new(), vec![newer]).await.unwrap();
        let error = check_and_record(&store).await.unwrap_err().to_string();
        assert!(error.contains("has format 99"), "{error}");
    }
}
