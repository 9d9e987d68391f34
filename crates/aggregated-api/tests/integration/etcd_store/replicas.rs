//! Tests several etcd stores that share one prefix, as the replicas of a server do.

use runtime_kit::SteppedClock;
use runtime_kit::clock::Clock;

use super::{
    Arc, Compare, Duration, Error, Etcd, Outcome, Store, StreamExt, TIMEOUT, commit, events, put,
};
use aggregated_api::store::RevisionTime;
use aggregated_api::store::compactor::Compactor;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_stores_see_each_others_writes_in_the_same_order() {
    let etcd = Etcd::start(&["--unsafe-no-fsync"]).await;
    let stores = [etcd.connect("/test").await, etcd.connect("/test").await];
    let with_other_prefix = etcd.connect("/test2").await;
    let base = stores[0].current_revision().await.unwrap();
    // Each of the three stores writes 200 times, but only two of them under the watched prefix.
    let writers = stores
        .iter()
        .chain([&with_other_prefix])
        .enumerate()
        .map(|(writer, store)| {
            let store = store.clone();
            tokio::spawn(async move {
                let mut last = 0;
                for n in 0..200 {
                    last = commit(
                        &store,
                        put(&format!("/k/{}", n % 5), &format!("{writer} {n}")),
                    )
                    .await;
                }
                last
            })
        });
    let writers: Vec<_> = writers.collect();
    let mut last = 0;
    for writer in writers {
        last = last.max(writer.await.unwrap());
    }
    let [one, two] = &stores;
    let received = [
        events(one, "", base, last).await,
        events(two, "", base, last).await,
    ]
    .map(|events| {
        events
            .into_iter()
            .map(|event| (event.revision, event.current, event.previous))
            .collect::<Vec<_>>()
    });
    assert_eq!(received[0], received[1]);
    assert_eq!(received[0].len(), 400, "and nothing of another prefix");
    assert!(
        received[0].is_sorted_by(|(revision, ..), (next_revision, ..)| revision < next_revision)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_of_two_concurrent_transactions_on_a_key_conflicts() {
    let etcd = Etcd::start(&["--unsafe-no-fsync"]).await;
    let one = etcd.connect("/test").await;
    let two = etcd.connect("/test").await;
    for round in 0..50 {
        let key = format!("/k/{round}");
        let create = || {
            (
                vec![Compare::Version(key.as_str().into(), 0)],
                vec![put(&key, "x")],
            )
        };
        let (compares, ops) = create();
        let (others_compares, others_ops) = create();
        let (outcome, other_outcome) =
            tokio::join!(one.txn(compares, ops), two.txn(others_compares, others_ops));
        let committed = [outcome.unwrap(), other_outcome.unwrap()]
            .iter()
            .filter(|outcome| matches!(outcome, Outcome::Committed(_)))
            .count();
        assert_eq!(committed, 1);
    }
}

/// One store writes under `/b/`, while the other watches `/a/` and so gets no event. Asking for the current revision makes a
/// store's watches report their progress, which arrives as an empty batch with that revision.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_current_revision_includes_writes_of_other_processes_and_idle_watches_reach_it() {
    let etcd = Etcd::start(&["--unsafe-no-fsync"]).await;
    let one = etcd.connect("/test").await;
    let two = etcd.connect("/test").await;
    let mut watch = two.watch("/a/", two.revision());
    assert!(watch.next().await.unwrap().unwrap().events.is_empty());
    for n in 0..20 {
        let written = commit(&one, put("/b/x", &n.to_string())).await;
        let current = two.current_revision().await.unwrap();
        assert!(current >= written);
        let reaching = async {
            loop {
                let batch = watch.next().await.unwrap().unwrap();
                assert!(batch.events.is_empty());
                if batch.revision >= current {
                    break;
                }
            }
        };
        tokio::time::timeout(TIMEOUT, reaching).await.unwrap();
    }
}

/// Two stores compact at the same time, up to different revisions, and all calls succeed. The higher revision counts for every
/// store, also for one that connects later: a read from before it fails, and the error names it as the oldest one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_store_compacts_for_all_and_late_watches_get_the_oldest_revision() {
    let etcd = Etcd::start(&["--unsafe-no-fsync"]).await;
    let one = etcd.connect("/test").await;
    let two = etcd.connect("/test").await;
    let mut revisions = Vec::new();
    for n in 0..10 {
        revisions.push(commit(&one, put("a", &n.to_string())).await);
    }
    let early = revisions[3];
    let late = revisions[7];
    let (first, second, repeated) =
        tokio::join!(one.compact(late), two.compact(early), two.compact(late));
    first.unwrap();
    second.unwrap();
    repeated.unwrap();
    let third = etcd.connect("/test").await;
    for store in [&one, &two, &third] {
        match store.watch("", late - 1).next().await {
            Some(Err(Error::Compacted { asked, oldest })) => {
                assert_eq!(asked, late - 1);
                assert_eq!(oldest, late);
            },
            other => panic!("{other:?}"),
        }
        match store.list("", Some(early), None, None).await {
            Err(Error::Compacted { oldest, .. }) => assert_eq!(oldest, late),
            other => panic!("{other:?}"),
        }
        assert_eq!(events(store, "", late, revisions[9]).await.len(), 2);
    }
    // A store with another prefix compacts all of etcd, and records nothing about that under our
    // prefix. Our store must still find the oldest revision.
    let stranger = etcd.connect("/stranger").await;
    stranger.compact(revisions[8]).await.unwrap();
    match two.list("", Some(late), None, None).await {
        Err(Error::Compacted { oldest, .. }) => assert_eq!(oldest, revisions[8]),
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "group: slow"]
async fn a_store_continues_with_the_remaining_members() {
    let mut etcd = Etcd::start_members(3, &["--unsafe-no-fsync"], None).await;
    let store = etcd.connect("/test").await;
    let base = store.revision();
    let mut acknowledged = Vec::new();
    for lost in 0..3 {
        etcd.kill(lost);
        let writing = async {
            for n in 0..20 {
                let key = format!("/k/{lost}/{n}");
                // An answer may be lost with the member; what was not acknowledged is tried again.
                loop {
                    match store.txn(Vec::new(), vec![put(&key, "x")]).await {
                        Ok(Outcome::Committed(revision)) => {
                            acknowledged.push((key, revision));
                            break;
                        },
                        Ok(Outcome::Conflict) => panic!("there was nothing to conflict with"),
                        Err(Error::Unavailable { .. }) => tokio::task::yield_now().await,
                        Err(error) => panic!("{error:?}"),
                    }
                }
            }
        };
        tokio::time::timeout(TIMEOUT, writing).await.unwrap();
        etcd.start_again(lost).await;
    }
    let &(_, last) = acknowledged.last().unwrap();
    let received = events(&store, "/k/", base, last).await;
    for (key, revision) in acknowledged {
        let event = received.iter().find(|event| event.revision == revision);
        assert_eq!(*event.unwrap().key, *key);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_age_of_the_history_survives_every_process() {
    let mut etcd = Etcd::start(&[]).await;
    // A store records when it had which revision, so that a later process knows what is old enough
    // to compact.
    let mut times = Vec::new();
    for n in 0..4 {
        // Each is written by a process of its own.
        let store = etcd.connect("/test").await;
        assert_eq!(store.revision_times().await.unwrap(), times);
        let revision = commit(&store, put("a", &n.to_string())).await;
        let at = jiff::Timestamp::from_millisecond(1_800_000_000_000 + n).unwrap();
        let time = RevisionTime { at, revision };
        store.record_revision_time(time).await.unwrap();
        times.push(time);
    }
    etcd.kill(0);
    etcd.start_again(0).await;
    let one = etcd.connect("/test").await;
    let two = etcd.connect("/test").await;
    assert_eq!(one.revision_times().await.unwrap(), times);
    one.compact(times[1].revision).await.unwrap();
    // A compaction also removes the times of the revisions up to its own.
    assert_eq!(two.revision_times().await.unwrap(), times[2..]);
    let stranger = etcd.connect("/other").await;
    assert_eq!(stranger.revision_times().await.unwrap(), []);
}

/// A compactor keeps at least five minutes of history, even if it is given zero. No process here lives that long, so each has to
/// learn the age of the revisions from the times that earlier ones have stored.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn processes_that_restart_often_still_compact() {
    let etcd = Etcd::start(&["--unsafe-no-fsync"]).await;
    let clock = Arc::new(SteppedClock::new(jiff::Timestamp::UNIX_EPOCH));
    let mut revision_by_minute = Vec::new();
    // Each minute, a new store writes once and runs its compactor until that has recorded the time.
    for minute in 0..8 {
        let store = Arc::new(etcd.connect("/test").await);
        revision_by_minute.push(commit(&store, put("a", &minute.to_string())).await);
        let shared: Arc<dyn Clock> = Arc::<SteppedClock>::clone(&clock);
        let task = tokio::spawn(Compactor::new(Arc::clone(&store), Duration::ZERO, shared).run());
        let now = clock.now();
        let recorded = async {
            while store
                .revision_times()
                .await
                .unwrap()
                .last()
                .map(|time| time.at)
                != Some(now)
            {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(TIMEOUT, recorded).await.unwrap();
        task.abort();
        clock.advance(Duration::from_mins(1));
    }
    let store = etcd.connect("/test").await;
    let read = async |revision| store.list("", Some(revision), None, None).await;
    // The last compactor ran in minute 7. So the revision of minute 1 is more than five minutes old, and that of minute 3 is not.
    let gone = read(revision_by_minute[1]).await;
    assert!(matches!(gone, Err(Error::Compacted { .. })), "{gone:?}");
    let kept = read(revision_by_minute[3]).await.unwrap();
    assert_eq!(&kept.records[0].value[..], b"3");
    // Stored times do not pile up: at most those of the minutes 2 to 7 are left.
    assert!(store.revision_times().await.unwrap().len() <= 6);
}
