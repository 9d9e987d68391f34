//! Tests the etcd store on a network that is slow or interrupted, and with members of etcd that lag
//! behind. A TCP proxy between the store and etcd plays the network.

use aggregated_api::store::{Event, Record};

use super::proxy::{Network, Proxy};
use super::{
    Arc, Compare, Duration, Error, Etcd, EtcdStore, Op, Options, Outcome, Store, StreamExt,
    TIMEOUT, commit, events, put,
};

/// Connects a store to etcd through the proxy.
async fn connect(proxy: &Proxy, timeout: Duration) -> EtcdStore {
    let options = Options {
        timeout,
        ..Options::new(&proxy.url, "/test")
    };
    EtcdStore::connect(options).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn on_a_slow_network_everything_happens_once_and_in_order() {
    let etcd = Etcd::start(&["--unsafe-no-fsync"]).await;
    let proxy = Proxy::in_front_of(etcd.port(0)).await;
    let store = connect(&proxy, TIMEOUT).await;
    let base = store.revision();
    proxy.set(Network::Slow(Duration::from_millis(50)));
    let live = store.watch("/k/", base);
    // Queue twenty puts for each of ten keys without waiting. Each demands the version that the
    // previous put of its key leaves, so they commit only if they stay in order.
    let puts = (0..200u64).map(|n| {
        let key: Arc<str> = format!("/k/{}", n % 10).into();
        let compare = Compare::Version(Arc::clone(&key), n / 10);
        store.txn(vec![compare], vec![Op::Put(key, n.to_string().into())])
    });
    let mut revisions = Vec::new();
    for outcome in futures::future::join_all(puts).await {
        match outcome {
            Ok(Outcome::Committed(revision)) => revisions.push(revision),
            other => panic!("{other:?}"),
        }
    }
    revisions.sort_unstable();
    let last = *revisions.last().unwrap();
    let mut received = Vec::new();
    tokio::pin!(live);
    while received.last() != Some(&last) {
        let batch = tokio::time::timeout(TIMEOUT, live.next()).await.unwrap();
        let batch = batch.unwrap().unwrap();
        received.extend(batch.events.iter().map(|event| event.revision));
    }
    assert_eq!(received, revisions);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn on_a_network_slower_than_the_timeout_outcomes_are_unknown_until_it_recovers() {
    let etcd = Etcd::start(&["--unsafe-no-fsync"]).await;
    let proxy = Proxy::in_front_of(etcd.port(0)).await;
    let store = connect(&proxy, Duration::from_secs(1)).await;
    let other = etcd.connect("/test").await;
    let base = store.revision();
    proxy.set(Network::Slow(Duration::from_secs(2)));
    let write = store.txn(Vec::new(), vec![put("a", "1")]).await;
    assert!(matches!(write, Err(Error::Unavailable { .. })), "{write:?}");
    let read = store.get("a").await;
    assert!(matches!(read, Err(Error::Unavailable { .. })), "{read:?}");
    proxy.set(Network::Open);
    // The write that timed out may still be committed. Either way, both stores must see the same events.
    let was_committed = read_until_answered(&store, "a").await.is_some();
    let last = commit(&other, put("b", "1")).await;
    let summary = |events: Vec<Event>| -> Vec<_> {
        events
            .into_iter()
            .map(|event| (event.revision, event.key, event.current))
            .collect()
    };
    let one = summary(events(&store, "", base, last).await);
    let two = summary(events(&other, "", base, last).await);
    assert_eq!(one, two);
    if was_committed {
        assert!(one.iter().any(|(_, key, _)| &**key == "a"));
    }
}

/// Reads a key, and tries again until etcd answers.
async fn read_until_answered(store: &EtcdStore, key: &str) -> Option<Record> {
    let reading = async {
        loop {
            if let Ok(found) = store.get(key).await {
                break found;
            }
        }
    };
    tokio::time::timeout(TIMEOUT, reading).await.unwrap()
}

/// Three times, one store is cut off from etcd while another one writes. Its reads must fail instead of returning what it has
/// seen before. Once the network is back, it reads the new value, and its watch gets every write that was made meanwhile.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "group: slow"]
async fn a_disconnected_store_never_reads_old_data_and_misses_no_event() {
    let etcd = Etcd::start(&["--unsafe-no-fsync"]).await;
    let proxy = Proxy::in_front_of(etcd.port(0)).await;
    let disconnected = connect(&proxy, Duration::from_secs(4)).await;
    let other = etcd.connect("/test").await;
    let before = commit(&disconnected, put("/k/a", "old")).await;
    let mut watch = disconnected.watch("/k/", before);
    // The first batch of a watch comes at once, and is empty if nothing has changed.
    assert!(watch.next().await.unwrap().unwrap().events.is_empty());
    let mut received = Vec::new();
    let mut written = Vec::new();
    for round in 0..3 {
        proxy.set(Network::Silent);
        let (get, list, revision) = tokio::join!(
            disconnected.get("/k/a"),
            disconnected.list("/k/", None, None, None),
            disconnected.current_revision(),
        );
        let errors_while_silent = [get.err(), list.err(), revision.err()];
        for n in 0..20 {
            let key = format!("/k/{round}-{n}");
            written.push(commit(&other, put(&key, "new")).await);
        }
        written.push(commit(&other, put("/k/a", &round.to_string())).await);
        for error in errors_while_silent {
            assert!(
                matches!(error, Some(Error::Unavailable { .. })),
                "a read was answered while nothing came through: {error:?}"
            );
        }
        proxy.set(Network::Open);
        let read = read_until_answered(&disconnected, "/k/a").await.unwrap();
        assert_eq!(read.value, round.to_string());
        assert!(disconnected.current_revision().await.unwrap() >= *written.last().unwrap());
        while received.last() != written.last() {
            let batch = tokio::time::timeout(TIMEOUT, watch.next()).await.unwrap();
            let batch = batch.unwrap().unwrap();
            received.extend(batch.events.iter().map(|event| event.revision));
        }
    }
    assert_eq!(received, written);
}

/// A store reads from only one of etcd's three members. First that member is paused during writes, so that it lags behind. Then
/// the other two are paused, so that it has no quorum. The store's reads are linearizable, so each either has the last
/// acknowledged write or fails.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "group: slow"]
async fn a_lagging_or_separated_member_never_returns_old_data() {
    let etcd = Etcd::start_members(3, &["--unsafe-no-fsync"], None).await;
    let only_member = |index: usize| Options {
        timeout: Duration::from_secs(5),
        ..Options::new(etcd.url(index), "/test")
    };
    // The writer uses the first two members, which are a majority. The other store asks only the
    // third.
    let majority = Options {
        endpoints: vec![etcd.url(0), etcd.url(1)],
        timeout: TIMEOUT,
        ..only_member(0)
    };
    let writer = EtcdStore::connect(majority).await.unwrap();
    let lagging = EtcdStore::connect(only_member(2)).await.unwrap();
    // Writes until etcd acknowledges it, and returns that revision. An attempt that has timed out
    // may still be committed later, so a read can see an even later revision.
    let write = async |value: &str| loop {
        // If the stopped member was the leader, writes fail until another one is elected.
        match writer.txn(Vec::new(), vec![put("a", value)]).await {
            Ok(Outcome::Committed(revision)) => break revision,
            Ok(Outcome::Conflict) => panic!("there was nothing to conflict with"),
            Err(Error::Unavailable { .. }) => tokio::task::yield_now().await,
            Err(error) => panic!("{error:?}"),
        }
    };
    for round in 0..5 {
        etcd.signal(2, devcluster::Signal::SIGSTOP);
        let mut last = 0;
        for n in 0..50 {
            last = write(&format!("{round}-{n}")).await;
        }
        etcd.signal(2, devcluster::Signal::SIGCONT);
        let reading = async {
            loop {
                // Each read either fails or has the last write, even the first one after the member
                // continues.
                match tokio::join!(lagging.get("a"), lagging.current_revision()) {
                    (Ok(read), Ok(current)) => break (read.unwrap(), current),
                    (Ok(read), Err(_)) => assert!(read.unwrap().mod_revision >= last),
                    (Err(_), Ok(current)) => assert!(current >= last),
                    (Err(_), Err(_)) => {},
                }
            }
        };
        let (read, current) = tokio::time::timeout(TIMEOUT, reading).await.unwrap();
        assert!(read.mod_revision >= last);
        assert!(current >= last);
    }
    // Without a quorum, reads must fail.
    etcd.signal(0, devcluster::Signal::SIGSTOP);
    etcd.signal(1, devcluster::Signal::SIGSTOP);
    let (get, revision, comparison, txn) = tokio::join!(
        lagging.get("a"),
        lagging.current_revision(),
        lagging.txn(vec![Compare::Version("a".into(), 0)], Vec::new()),
        lagging.txn(Vec::new(), vec![put("b", "x")]),
    );
    let errors_without_quorum = [get.err(), revision.err(), comparison.err(), txn.err()];
    etcd.signal(0, devcluster::Signal::SIGCONT);
    etcd.signal(1, devcluster::Signal::SIGCONT);
    for error in errors_without_quorum {
        assert!(
            matches!(error, Some(Error::Unavailable { .. })),
            "{error:?}"
        );
    }
    let last = write("end").await;
    let read = read_until_answered(&lagging, "a").await.unwrap();
    assert!(read.mod_revision >= last);
}
