//! Tests the etcd store with much data: lists that need several requests to etcd, and values so
//! large that answers exceed the usual limits of gRPC.

use super::{Arc, Bytes, Etcd, Op, Outcome, Store, StreamExt, commit, events, put};
use aggregated_api::store::MAX_TRANSACTION_BYTES;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_long_list_is_one_snapshot_while_others_write() {
    let etcd = Etcd::start(&["--unsafe-no-fsync"]).await;
    let store = etcd.connect("/test").await;
    // Write 2,500 keys with the value `old`. A writer then changes them to `new` during the lists.
    let puts = (0..2500).map(|n| {
        let store = &store;
        async move { commit(store, put(&format!("/k/{n:04}"), "old")).await }
    });
    let puts: Vec<_> = futures::stream::iter(puts)
        .buffer_unordered(64)
        .collect()
        .await;
    let last = puts.into_iter().max().unwrap();
    let writer = {
        let store = store.clone();
        tokio::spawn(async move {
            for n in (0..2500).rev() {
                commit(&store, put(&format!("/k/{n:04}"), "new")).await;
            }
        })
    };
    // The first list is of the revision before the writer began, and the others are of the present
    // one.
    for revision in [Some(last), None, None] {
        let listing = store.list("/k/", revision, None, None).await.unwrap();
        assert_eq!(listing.records.len(), 2500);
        assert!(!listing.more);
        let old = listing
            .records
            .iter()
            .filter(|record| &record.value[..] == b"old")
            .count();
        // The writer goes backwards, so what is old comes first, in any snapshot.
        assert!(
            listing.records[..old]
                .iter()
                .all(|record| &record.value[..] == b"old")
        );
        assert!(
            listing
                .records
                .iter()
                .all(|record| record.mod_revision <= listing.revision)
        );
        if revision.is_some() {
            assert_eq!(old, 2500);
            assert_eq!(listing.revision, last);
        }
    }
    let page = store.list("/k/", None, None, Some(1500)).await.unwrap();
    assert_eq!(page.records.len(), 1500);
    assert!(page.more);
    writer.abort();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn values_of_the_largest_size_are_listed_and_watched() {
    const COUNT: u8 = 12;
    let etcd = Etcd::start(&["--unsafe-no-fsync"]).await;
    // The prefix is long, because it adds to the size of every key.
    let store = etcd.connect(&format!("/{}", "p".repeat(63))).await;
    let base = store.revision();
    let mut last = base;
    for n in 0..COUNT {
        let key = format!("/registry/g/r/{n:02}");
        let value = Bytes::from(vec![n; MAX_TRANSACTION_BYTES - key.len()]);
        last = commit(&store, Op::Put(Arc::from(key), value)).await;
    }
    let listing = store.list("/registry/", None, None, None).await.unwrap();
    let events = events(&store, "/registry/", base, last).await;
    assert_eq!(listing.records.len(), usize::from(COUNT));
    assert_eq!(events.len(), usize::from(COUNT));
    for (record, event) in listing.records.iter().zip(events) {
        assert_eq!(event.current.as_ref(), Some(record));
        assert_eq!(event.previous, None);
    }
    // A transaction of nearly the same size must also fit as 128 operations, the most that etcd
    // allows. Each operation adds some bytes of encoding.
    let long = "k".repeat(6000);
    let ops = (0..128)
        .map(|n| put(&format!("/{long}/{n}"), &long))
        .collect();
    let outcome = store.txn(Vec::new(), ops).await.unwrap();
    assert!(matches!(outcome, Outcome::Committed(_)));
}
