//! Tests of the embedded store on a simulated disk that fills up, fails to sync, or loses power.
//!
//! The store keeps a *reserve* of disk space. When a write finds the disk full, the store frees the reserve and removes
//! its history. Until the reserve fits again, it refuses transactions that have only puts.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use rand::RngExt;

use super::super::disk_reserve::Disk;
use super::faulty_disk::FaultyDisk;
use super::{Options, RedbStore};
use crate::store::{Compare, Error, Op, Outcome, Revision, Store};

/// The size of the values with which the tests fill the disk.
const VALUE_BYTES: usize = 50_000;

/// With these options, the reserve takes a quarter of the 16 MiB that most disks here have.
const OPTIONS: Options = Options {
    cache_bytes: 8 << 20,
    window_bytes: 1 << 20,
    queue_bytes: 64 << 20,
    reserve_bytes: 4 << 20,
    lock_wait: Duration::ZERO,
};

async fn put(store: &RedbStore, key: &str, size: usize) -> Result<Revision, Error> {
    let value = Bytes::from(vec![7; size]);
    match store
        .txn(Vec::new(), vec![Op::Put(Arc::from(key), value)])
        .await?
    {
        Outcome::Committed(revision) => Ok(revision),
        Outcome::Conflict => panic!("there was nothing to conflict with"),
    }
}

/// Writes values until the disk is full. Returns the keys whose puts were acknowledged.
async fn fill(store: &RedbStore) -> Vec<String> {
    let mut keys = Vec::new();
    for number in 0..10_000 {
        let key = format!("/k/{number}");
        match put(store, &key, VALUE_BYTES).await {
            Ok(revision) => {
                assert_eq!(revision, store.revision());
                keys.push(key);
            },
            Err(Error::NoSpace) => return keys,
            Err(err) => panic!("{err}"),
        }
    }
    panic!("the disk never became full");
}

/// Asserts that the store has exactly these keys under `/k/`, with values of the size that [`fill`] writes.
async fn assert_holds(store: &RedbStore, keys: &[String]) {
    let listing = store.list("/k/", None, None, None).await.unwrap();
    assert_eq!(listing.records.len(), keys.len());
    assert!(
        listing
            .records
            .iter()
            .all(|record| record.value.len() == VALUE_BYTES)
    );
    for key in keys {
        assert!(store.get(key).await.unwrap().is_some());
    }
}

#[tokio::test]
async fn a_full_disk_refuses_only_puts_until_there_is_space_again() {
    let disk = FaultyDisk::new(16 << 20);
    let store = RedbStore::on_disk(Arc::new(disk.clone()), OPTIONS).unwrap();
    let mut keys = fill(&store).await;
    assert_holds(&store, &keys).await;
    let revision = store.revision();
    let mut watch = store.watch("/k/", revision);
    assert!(matches!(
        put(&store, "/k/more", 10).await,
        Err(Error::NoSpace)
    ));
    assert_eq!(
        store.revision(),
        revision,
        "a refused transaction takes no revision"
    );
    let never = vec![Compare::Version(Arc::from("/k/more"), 1)];
    assert_eq!(
        store.txn(never, Vec::new()).await.unwrap(),
        Outcome::Conflict,
        "one that puts nothing is decided"
    );

    // A transaction with a deletion is accepted, even if it also has a put.
    let gone = keys.pop().unwrap();
    let delete = vec![
        Op::Delete(Arc::from(&*gone)),
        Op::Put(Arc::from("/grants"), Bytes::new()),
    ];
    assert_eq!(
        store.txn(Vec::new(), delete).await.unwrap(),
        Outcome::Committed(revision + 1)
    );
    assert_holds(&store, &keys).await;

    // When the disk has grown, puts work again.
    disk.set_capacity(64 << 20);
    assert_eq!(
        put(&store, "/k/more", VALUE_BYTES).await.unwrap(),
        revision + 2
    );
    keys.push("/k/more".to_owned());
    assert_holds(&store, &keys).await;

    // The watch has seen both changes, and they survive a restart.
    let mut revisions = Vec::new();
    while revisions.last() != Some(&(revision + 2)) {
        let batch = watch.next().await.unwrap().unwrap();
        revisions.extend(batch.events.iter().map(|event| event.revision));
    }
    assert_eq!(revisions, [revision + 1, revision + 2]);
    drop(store);
    let store = RedbStore::on_disk(Arc::new(disk), OPTIONS).unwrap();
    assert_holds(&store, &keys).await;
    assert_eq!(store.revision(), revision + 2);
}

/// Half of the values are deleted, and the compaction removes their copies from the history. So half as many new ones
/// must fit.
#[tokio::test]
async fn deleting_and_compacting_frees_space_on_a_full_disk() {
    let store = RedbStore::on_disk(Arc::new(FaultyDisk::new(16 << 20)), OPTIONS).unwrap();
    let keys = fill(&store).await;
    let (gone, kept) = keys.split_at(keys.len() / 2);
    for key in gone {
        let delete = vec![Op::Delete(Arc::from(&**key))];
        store.txn(Vec::new(), delete).await.unwrap();
    }
    store.compact(store.revision()).await.unwrap();
    assert_holds(&store, kept).await;
    let mut kept = kept.to_vec();
    for key in &gone[..gone.len() / 2] {
        put(&store, key, VALUE_BYTES).await.unwrap();
        kept.push(key.clone());
    }
    assert_holds(&store, &kept).await;
}

/// A deletion first copies its value into the history, so these deletions need more space than is free. They succeed
/// because the store removes its history whenever space gets short.
#[tokio::test]
async fn large_objects_can_be_deleted_with_little_space() {
    let disk = FaultyDisk::new(256 << 20);
    let open = || RedbStore::on_disk(Arc::new(disk.clone()), Options::default()).unwrap();
    let store = open();
    let keys: Vec<_> = (0..80).map(|number| format!("/k/{number}")).collect();
    for key in &keys {
        put(&store, key, 250_000).await.unwrap();
    }
    store.compact(store.revision()).await.unwrap();
    // Shrink the disk until 5 MiB are free, which is a quarter of the size of the objects.
    let used_bytes = (256 << 20) - disk.free_bytes();
    disk.set_capacity(used_bytes + (5 << 20));
    for key in &keys {
        let delete = vec![Op::Delete(Arc::from(&**key))];
        store.txn(Vec::new(), delete).await.unwrap();
    }
    assert_holds(&store, &[]).await;
    drop(store);
    assert_holds(&open(), &[]).await;
}

/// Only one value is current, and all the rest is history. The store removes that by itself, so no put fails.
#[tokio::test]
async fn history_is_removed_before_a_put_is_refused() {
    let store = RedbStore::on_disk(Arc::new(FaultyDisk::new(16 << 20)), OPTIONS).unwrap();
    // These writes add up to about four times the size of the disk.
    for revision in 1..=1200 {
        assert_eq!(put(&store, "/k/a", VALUE_BYTES).await.unwrap(), revision);
    }
}

/// The deletions are queued together, and one commit of them all would not fit. The store splits them into smaller
/// commits. It frees the space only after it has responded, so the put may need several tries.
#[tokio::test]
async fn everything_can_be_deleted_at_once_on_a_full_disk() {
    let store = RedbStore::on_disk(Arc::new(FaultyDisk::new(16 << 20)), OPTIONS).unwrap();
    let keys = fill(&store).await;
    assert!(store.is_full());
    let deletes = keys
        .iter()
        .map(|key| store.txn(Vec::new(), vec![Op::Delete(Arc::from(&**key))]));
    for deleted in futures::future::join_all(deletes).await {
        assert!(matches!(deleted, Ok(Outcome::Committed(_))), "{deleted:?}");
    }
    let until_a_put_succeeds = async {
        while let Err(err) = put(&store, "/k/a", VALUE_BYTES).await {
            assert!(matches!(err, Error::NoSpace), "{err}");
        }
    };
    tokio::time::timeout(Duration::from_mins(1), until_a_put_succeeds)
        .await
        .unwrap();
    assert!(!store.is_full());
}

#[tokio::test]
async fn a_store_opens_on_a_full_disk() {
    let disk = FaultyDisk::new(16 << 20);
    let keys = fill(&RedbStore::on_disk(Arc::new(disk.clone()), OPTIONS).unwrap()).await;
    let store = RedbStore::on_disk(Arc::new(disk), OPTIONS).unwrap();
    assert_holds(&store, &keys).await;
    let delete = vec![Op::Delete(Arc::from(&*keys[0]))];
    store.txn(Vec::new(), delete).await.unwrap();
    assert_holds(&store, &keys[1..]).await;
}

#[tokio::test]
async fn after_a_failed_sync_every_call_fails_until_the_store_is_opened_again() {
    let disk = FaultyDisk::new(u64::MAX);
    let store = RedbStore::on_disk(Arc::new(disk.clone()), OPTIONS).unwrap();
    put(&store, "/k/a", 10).await.unwrap();
    let mut watch = store.watch("", 1);
    assert!(watch.next().await.unwrap().unwrap().events.is_empty());
    disk.fail_syncs(true);
    for _ in 0..2 {
        assert!(matches!(
            put(&store, "/k/b", 10).await,
            Err(Error::Unavailable { .. })
        ));
    }
    assert!(matches!(
        watch.next().await,
        Some(Err(Error::Unavailable { .. }))
    ));
    assert!(store.get("/k/a").await.is_err());
    assert!(store.compact(1).await.is_err());
    assert_eq!(store.revision(), 1);
    drop(store);
    disk.fail_syncs(false);
    let store = RedbStore::on_disk(Arc::new(disk.after_power_loss()), OPTIONS).unwrap();
    assert!(store.get("/k/a").await.unwrap().is_some());
}

/// Each round opens the disk that the last loss of power has left, checks it, and writes more. The key `/k/N` is always
/// written at revision N + 1, so `acknowledged` is both the last confirmed revision and the number of keys that must exist.
#[tokio::test]
async fn acknowledged_writes_survive_a_loss_of_power() {
    let mut disk = FaultyDisk::new(u64::MAX);
    let mut acknowledged = 0;
    for round in 0..30_u64 {
        if round % 3 == 2 {
            // In every third round, the power also fails while the store repairs its file.
            disk.fail_syncs(true);
            assert!(RedbStore::on_disk(Arc::new(disk.clone()), OPTIONS).is_err());
            disk = disk.after_power_loss();
        }
        let store = RedbStore::on_disk(Arc::new(disk.clone()), OPTIONS).unwrap();
        assert!(store.revision() >= acknowledged);
        for number in 0..acknowledged {
            let record = store.get(&format!("/k/{number}")).await.unwrap().unwrap();
            assert_eq!(record.mod_revision, number + 1);
        }
        // Most rounds write one to four keys. Every eighth writes over 300, which is more than the journal has space for.
        let more = if round % 8 == 5 { 300 } else { round % 4 };
        for number in store.revision()..=store.revision() + more {
            acknowledged = put(&store, &format!("/k/{number}"), 3000).await.unwrap();
            assert_eq!(acknowledged, number + 1);
        }
        // The power fails at a random moment while one more transaction is under way.
        let next = format!("/k/{acknowledged}");
        let mut last = std::pin::pin!(put(&store, &next, 3000));
        if let std::task::Poll::Ready(revision) = futures::poll!(&mut last) {
            acknowledged = revision.unwrap();
        }
        for _ in 0..rand::rng().random_range(0..2000) {
            std::hint::spin_loop();
        }
        disk = disk.after_power_loss();
    }
}
