//! Tests the etcd store on an etcd that is killed, hangs, or is full.

use std::collections::BTreeMap;

use devcluster::Signal;

use super::{
    Arc, Bytes, Compare, Duration, Error, Etcd, EtcdStore, Op, Options, Outcome, Store, StreamExt,
    TIMEOUT, commit, events, put,
};

const WRITERS: usize = 8;

/// Creates a key, and tries again until the outcome is known. Returns the revision of the key.
async fn create(store: &EtcdStore, key: &str) -> u64 {
    loop {
        // The version 0 means that the key must not exist.
        let compare = Compare::Version(Arc::from(key), 0);
        match store.txn(vec![compare], vec![put(key, "x")]).await {
            Ok(Outcome::Committed(revision)) => return revision,
            // An earlier attempt has created the key, but its answer was lost.
            Ok(Outcome::Conflict) => {
                if let Ok(Some(record)) = store.get(key).await {
                    return record.mod_revision;
                }
            },
            Err(Error::Unavailable { .. }) => tokio::time::sleep(Duration::from_millis(20)).await,
            Err(error) => panic!("{error:?}"),
        }
    }
}

/// Writers keep creating keys while etcd is killed three times. Each key is created exactly once, so a watch that is open all
/// along must get exactly the acknowledged keys, in the order of their revisions.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_was_acknowledged_survives_kill_9_of_etcd_and_watches_miss_nothing() {
    let mut etcd = Etcd::start(&[]).await;
    let store = etcd.connect("/test").await;
    let base = store.revision();
    let mut live = store.watch("/registry/", base);
    let stop = tokio_util::sync::CancellationToken::new();
    let writers = (0..WRITERS).map(|writer| {
        let store = store.clone();
        let stop = stop.clone();
        tokio::spawn(async move {
            let mut written = BTreeMap::new();
            let mut number = 0;
            while !stop.is_cancelled() {
                let key = format!("/registry/g/r/{writer}/{number}");
                written.insert(create(&store, &key).await, key);
                number += 1;
            }
            written
        })
    });
    let writers: Vec<_> = writers.collect();
    let mut received = Vec::new();
    let mut reached = base;
    for _ in 0..3 {
        // Each kill comes after 200 more events, so the writers and the watch have recovered from
        // the last one.
        let wanted = received.len() + 200;
        while received.len() < wanted {
            let batch = tokio::time::timeout(TIMEOUT, live.next())
                .await
                .expect("the watch continues")
                .unwrap()
                .unwrap();
            assert!(batch.revision > reached || batch.events.is_empty());
            reached = batch.revision;
            received.extend(batch.events);
        }
        etcd.kill(0);
        etcd.start_again(0).await;
    }
    stop.cancel();
    let mut written = BTreeMap::new();
    for writer in writers {
        for (revision, key) in writer.await.unwrap() {
            assert_eq!(
                written.insert(revision, key),
                None,
                "a revision was given twice"
            );
        }
    }
    // Read the watch up to the last write, and compare.
    let last = *written.keys().next_back().unwrap();
    while reached < last {
        let batch = live.next().await.unwrap().unwrap();
        reached = batch.revision;
        received.extend(batch.events);
    }
    let received: Vec<_> = received
        .into_iter()
        .map(|event| (event.revision, event.key.to_string()))
        .collect();
    assert_eq!(received, written.into_iter().collect::<Vec<_>>());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_fail_while_etcd_is_down_and_recover_afterwards() {
    let mut etcd = Etcd::start(&[]).await;
    let options = Options {
        timeout: Duration::from_secs(5),
        ..etcd.options("/test")
    };
    let store = EtcdStore::connect(options).await.unwrap();
    let before = commit(&store, put("a", "one")).await;
    let mut watch = store.watch("", before);
    // The first batch of a watch comes at once, and is empty if nothing has changed.
    assert!(watch.next().await.unwrap().unwrap().events.is_empty());
    etcd.kill(0);
    let down = [
        store.get("a").await.err(),
        store.list("", None, None, None).await.err(),
        store.txn(Vec::new(), vec![put("a", "two")]).await.err(),
        store.current_revision().await.err(),
        store.compact(before).await.err(),
    ];
    for error in down {
        assert!(
            matches!(error, Some(Error::Unavailable { .. })),
            "{error:?}"
        );
    }
    assert_eq!(store.revision(), before);
    etcd.start_again(0).await;
    let after = create(&store, "b").await;
    let batch = tokio::time::timeout(TIMEOUT, watch.next())
        .await
        .unwrap()
        .unwrap()
        .unwrap();
    assert_eq!(batch.revision, after);
    assert_eq!(batch.events.len(), 1);
    assert_eq!(&store.get("a").await.unwrap().unwrap().value[..], b"one");
}

/// etcd is paused, so it takes requests but does not answer. Two writes of one key run into their timeout: the first was sent,
/// and the second is queued behind it. A write with a longer timeout succeeds when etcd continues.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hanging_etcd_gives_an_unknown_outcome_within_the_timeout() {
    let etcd = Etcd::start(&[]).await;
    // The patient store outlasts the pause of etcd, and the hasty one gives up after two seconds.
    let patient = EtcdStore::connect(Options {
        timeout: TIMEOUT,
        ..etcd.options("/test")
    })
    .await
    .unwrap();
    let hasty = EtcdStore::connect(Options {
        timeout: Duration::from_secs(2),
        ..etcd.options("/test")
    })
    .await
    .unwrap();
    let base = patient.revision();
    etcd.signal(0, Signal::SIGSTOP);
    let waiting = tokio::spawn({
        let patient = patient.clone();
        async move { commit(&patient, put("patient", "x")).await }
    });
    let (first, queued) = tokio::join!(
        hasty.txn(Vec::new(), vec![put("hasty", "1")]),
        hasty.txn(Vec::new(), vec![put("hasty", "2")]),
    );
    let unknown = first.unwrap_err();
    assert!(matches!(unknown, Error::Unavailable { .. }), "{unknown:?}");
    assert!(
        matches!(queued, Err(Error::Unavailable { .. })),
        "{queued:?}"
    );
    assert!(!waiting.is_finished());
    etcd.signal(0, Signal::SIGCONT);
    waiting.await.unwrap();
    // The write may be committed or not, but watches and reads must agree.
    let last = create(&hasty, "later").await;
    let received = events(&patient, "hasty", base, last).await;
    let stored = patient.get("hasty").await.unwrap();
    assert_eq!(
        received.last().and_then(|event| event.current.clone()),
        stored
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_etcd_without_space_refuses_only_puts() {
    // Fill a quota of 4 MiB with values of 400 kB, until etcd refuses one.
    let etcd = Etcd::start(&["--quota-backend-bytes=4194304"]).await;
    let store = etcd.connect("/test").await;
    let value = Bytes::from(vec![7; 400_000]);
    let mut kept = Vec::new();
    let refused = loop {
        let key: Arc<str> = Arc::from(format!("/registry/g/r/{}", kept.len()));
        let op = Op::Put(Arc::clone(&key), value.clone());
        match store.txn(Vec::new(), vec![op]).await {
            Ok(_) => kept.push(key),
            Err(error) => break error,
        }
        assert!(kept.len() < 100, "the quota is never reached");
    };
    assert!(matches!(refused, Error::NoSpace), "{refused:?}");
    let small = store.txn(Vec::new(), vec![put("/small", "x")]).await;
    assert!(matches!(small, Err(Error::NoSpace)), "{small:?}");
    let records = store.list("", None, None, None).await.unwrap().records;
    let stored: Vec<_> = records.into_iter().map(|record| record.key).collect();
    let refused_key: Arc<str> = Arc::from(format!("/registry/g/r/{}", kept.len()));
    assert!(kept.iter().all(|key| stored.contains(key)), "{stored:?}");
    // etcd may have stored the put that has exceeded the quota, although it has answered with an
    // error.
    assert!(
        stored
            .iter()
            .all(|key| kept.contains(key) || *key == refused_key),
        "{stored:?}"
    );
    // A delete is still accepted, unless its transaction also has a put.
    let before = store.revision();
    let deleted_key = &kept[0];
    let compare = Compare::Version(Arc::clone(deleted_key), 1);
    let deleted = store
        .txn(vec![compare], vec![Op::Delete(Arc::clone(deleted_key))])
        .await;
    let Ok(Outcome::Committed(revision)) = deleted else {
        panic!("{deleted:?}")
    };
    let received = events(&store, "", before, revision).await;
    assert_eq!(received.len(), 1);
    assert!(received[0].current.is_none());
    assert!(received[0].previous.is_some());
    let both = vec![Op::Delete(Arc::clone(&kept[1])), put("/grants/x", "1")];
    let both = store.txn(Vec::new(), both).await;
    assert!(
        matches!(both, Err(Error::NoSpace)),
        "etcd refuses any put: {both:?}"
    );
    // A compaction, which makes room, is accepted too.
    store.compact(revision).await.unwrap();
    let gone = store.list("", Some(before), None, None).await;
    assert!(matches!(gone, Err(Error::Compacted { .. })), "{gone:?}");
}
