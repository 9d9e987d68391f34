//! Tests of the embedded store. It must fulfil the contract of all stores, and the other tests cover its own behaviour.

mod damage;
mod faulty_disk;
mod full_disk;
mod journal;
mod model;
mod opening;
mod random_damage;

use std::sync::Arc;

use ::redb::{ReadableDatabase, ReadableTableMetadata};
use futures::{FutureExt, StreamExt};

use super::tables::{LOG, UNDO, failure};
use super::{OpenProgress, Options, RedbStore};
use crate::store::{Error, Op, Store, contract};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_memory_backend_fulfils_the_contract() {
    contract::run(async || RedbStore::in_memory(Options::default()).unwrap()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_file_backend_fulfils_the_contract_with_a_tiny_event_window() {
    let folder = tempfile::tempdir().unwrap();
    let number = std::sync::atomic::AtomicUsize::new(0);
    contract::run(async || {
        let number = number.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        let options = Options {
            window_bytes: 2048,
            ..Options::default()
        };
        RedbStore::open(folder.path().join(number.to_string()), options).unwrap()
    })
    .await;
}

#[tokio::test]
async fn compaction_removes_exactly_the_old_entries() {
    let store = RedbStore::in_memory(Options::default()).unwrap();
    let puts = (0..3000).map(|number| {
        let key = Arc::from(format!("{}", number % 10));
        store.txn(Vec::new(), vec![Op::Put(key, number.to_string().into())])
    });
    for outcome in futures::future::join_all(puts).await {
        outcome.unwrap();
    }
    store.compact(2990).await.unwrap();
    let lengths = store.shared.read(|database| {
        let read = database.begin_read().map_err(failure)?;
        let log = read
            .open_table(LOG)
            .map_err(failure)?
            .len()
            .map_err(failure)?;
        let undo = read
            .open_table(UNDO)
            .map_err(failure)?
            .len()
            .map_err(failure)?;
        Ok((log, undo))
    });
    // Each of the ten revisions after the compacted one has one entry in each table.
    let (log_entries, undo_entries) = lengths.unwrap();
    assert_eq!(log_entries, 10);
    assert_eq!(undo_entries, 10);
}

#[tokio::test]
async fn a_full_queue_refuses_transactions() {
    let options = Options {
        queue_bytes: 100,
        ..Options::default()
    };
    let store = RedbStore::in_memory(options).unwrap();
    let op = || vec![Op::Put(Arc::from("key"), vec![0; 60].into())];
    // While this lock is held, the writer cannot finish a transaction. Each has 63 bytes, so the third one finds 126
    // bytes in the queue, which is above the limit.
    let held = store.shared.database.write();
    let mut waiting: Vec<_> = (0..3).map(|_| store.txn(Vec::new(), op())).collect();
    let mut refused = None;
    for queued in &mut waiting {
        refused = queued.now_or_never();
    }
    assert!(
        matches!(refused, Some(Err(Error::Unavailable { .. }))),
        "{refused:?}"
    );
    drop(held);
    waiting.truncate(2);
    for outcome in waiting {
        outcome.await.unwrap();
    }
    store.txn(Vec::new(), op()).await.unwrap();
}

#[tokio::test]
async fn internal_keys_have_no_history() {
    let options = Options {
        window_bytes: 0,
        ..Options::default()
    };
    let store = RedbStore::in_memory(options).unwrap();
    for value in ["old", "new"] {
        let ops = ["/internal/a", "/other"].map(|key| Op::Put(key.into(), value.into()));
        store.txn(Vec::new(), ops.into()).await.unwrap();
    }
    let latest = store.get("/internal/a").await.unwrap().unwrap();
    assert_eq!(latest.version, 2);
    assert_eq!(&latest.value[..], b"new");
    let listing = store.list("", Some(1), None, None).await.unwrap();
    let past: Vec<_> = listing
        .records
        .iter()
        .map(|record| (&*record.key, record.version))
        .collect();
    assert_eq!(past, [("/other", 1)]);
    let events = store.watch("", 0).next().await.unwrap().unwrap().events;
    let keys: Vec<_> = events.iter().map(|event| &*event.key).collect();
    assert_eq!(keys, ["/other", "/other"]);
}
