//! Tests that the redb store keeps every acknowledged write after `kill -9`. The test starts its own
//! program again as a child, which writes and prints each write that has succeeded. It kills that child at
//! a random point, and opens the store.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use futures::StreamExt;
use rand::RngExt;

use aggregated_api::store::redb::{Options, RedbStore};
use aggregated_api::store::{Compare, Op, Outcome, Revision, Store};

/// The environment variable with the path of the child's store. It is not set in an ordinary run.
const PATH_VARIABLE: &str = "STORE_CRASH_TEST_PATH";
const WRITERS: usize = 8;

/// Writes from several tasks with different keys, and prints each write that succeeded.
async fn write_forever(path: &Path) {
    let store = Arc::new(RedbStore::open(path, Options::default()).unwrap());
    // This revision makes the keys differ from those of earlier children.
    let first_revision = store.revision();
    let acknowledged = Arc::new(AtomicU64::new(first_revision));
    let writers = (0..WRITERS).map(|writer| {
        let store = Arc::clone(&store);
        let acknowledged = Arc::clone(&acknowledged);
        tokio::spawn(async move {
            for number in 0.. {
                let key = format!("/registry/{first_revision}/{writer}/{number}");
                // Each transaction creates one key under `/registry/`, which the parent checks. It also overwrites this one, so that
                // compactions have old values to remove.
                let overwritten = Arc::<str>::from(format!("/count/{writer}"));
                let ops = vec![
                    Op::Put(Arc::from(&*key), Bytes::from(vec![7; 500])),
                    Op::Put(overwritten, Bytes::from(key.clone())),
                ];
                let compare = Compare::Version(Arc::from(&*key), 0);
                let outcome = store.txn(vec![compare], ops).await.unwrap();
                let Outcome::Committed(revision) = outcome else {
                    panic!("conflict on {key}")
                };
                acknowledged.fetch_max(revision, Ordering::Relaxed);
                // The first line break ends whatever the test harness has printed.
                let line = format!("\nack {key} {revision}\n");
                std::io::stdout().lock().write_all(line.as_bytes()).unwrap();
            }
        })
    });
    let writers: Vec<_> = writers.collect();
    // Keep compacting all but the last 1,000 revisions, so that a kill can also hit a compaction.
    loop {
        let revision = acknowledged.load(Ordering::Relaxed);
        store.compact(revision.saturating_sub(1000)).await.unwrap();
        assert!(!writers.iter().any(tokio::task::JoinHandle::is_finished));
        tokio::task::yield_now().await;
    }
}

/// This is the child's entry point and checks nothing. In an ordinary run, [`PATH_VARIABLE`] is not set, and it returns at once.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_child_of_the_crash_test_writes_until_it_is_killed() {
    if let Some(path) = std::env::var_os(PATH_VARIABLE) {
        write_forever(Path::new(&path)).await;
    }
}

/// Runs a child, and kills it after `acknowledgements` writes. Returns all writes that it has acknowledged.
fn run_and_kill(path: &Path, acknowledgements: usize) -> BTreeMap<String, Revision> {
    // The name of a test has its module path without the crate.
    let (_, module) = module_path!().split_once("::").unwrap();
    let mut child = Command::new(std::env::current_exe().unwrap())
        .arg(format!(
            "{module}::a_child_of_the_crash_test_writes_until_it_is_killed"
        ))
        .args(["--exact", "--nocapture"])
        .env(PATH_VARIABLE, path)
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut acknowledged = BTreeMap::new();
    let mut lines = BufReader::new(child.stdout.take().unwrap());
    let mut line = String::new();
    // Read on after the kill, because the pipe still holds the lines that the child printed before.
    while lines.read_line(&mut line).unwrap() > 0 {
        if let Some(ack) = line
            .strip_suffix('\n')
            .and_then(|line| line.strip_prefix("ack "))
        {
            let (key, revision) = ack.split_once(' ').unwrap();
            acknowledged.insert(key.to_owned(), revision.parse().unwrap());
            if acknowledged.len() == acknowledgements {
                child.kill().unwrap();
            }
        }
        line.clear();
    }
    assert!(!child.wait().unwrap().success());
    acknowledged
}

#[tokio::test]
async fn acknowledged_writes_survive_kill_9_with_their_revisions() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("db");
    let mut acknowledged: BTreeMap<String, Revision> = BTreeMap::new();
    let mut rng = rand::rng();
    for _ in 0..8 {
        let child_path = path.clone();
        let count = rng.random_range(1..400);
        let of_child = tokio::task::spawn_blocking(move || run_and_kill(&child_path, count))
            .await
            .unwrap();
        assert!(of_child.len() >= count, "the child ended by itself");
        acknowledged.extend(of_child);

        let store = RedbStore::open(&path, Options::default()).unwrap();
        let mut keys_by_revision = BTreeMap::new();
        for (key, revision) in &acknowledged {
            let record = store
                .get(key)
                .await
                .unwrap()
                .expect("an acknowledged key is there");
            assert_eq!(record.mod_revision, *revision);
            assert_eq!(record.version, 1);
            assert_eq!(
                keys_by_revision.insert(*revision, key),
                None,
                "a revision was given twice"
            );
        }
        let last = *keys_by_revision.keys().next_back().unwrap();
        assert!(store.revision() >= last);

        // The kept history has every revision once, because each transaction has created one key under `/registry/`. A watch
        // from revision 0 shows where that history begins.
        let oldest = match store.watch("", 0).next().await {
            Some(Err(aggregated_api::store::Error::Compacted { oldest, .. })) => oldest,
            _ => 0,
        };
        let mut watch = store.watch("/registry/", oldest);
        let mut revisions = Vec::new();
        let mut reached = oldest;
        while reached < store.revision() {
            let batch = watch.next().await.unwrap().unwrap();
            reached = batch.revision;
            revisions.extend(batch.events.iter().map(|event| event.revision));
        }
        assert_eq!(
            revisions,
            (oldest + 1..=store.revision()).collect::<Vec<_>>()
        );
    }
}
