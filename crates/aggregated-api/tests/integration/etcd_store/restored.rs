//! Tests the etcd store after etcd was restored from a backup. No revision may then be used a
//! second time, and no watch may continue as if nothing had been lost.

use std::path::Path;

use super::{Error, Etcd, Store, StreamExt, TIMEOUT, commit, put};

/// An index that no member of etcd has, so that its folder is free for a backup.
const NO_MEMBER: usize = 9;

/// Copies a folder with everything in it.
fn copy(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy(&entry.path(), &target);
        } else {
            std::fs::copy(entry.path(), target).unwrap();
        }
    }
}

/// etcd goes back to an older revision. The running store notices that, writes the highest revision that it has seen into etcd,
/// and stops. The next store finds this note, raises etcd's revision above it, and compacts the history.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_a_restore_of_etcd_running_processes_stop_and_no_revision_is_used_twice() {
    let mut etcd = Etcd::start(&[]).await;
    let store = etcd.connect("/test").await;
    let kept = commit(&store, put("kept", "x")).await;
    etcd.kill(0);
    // Take a backup, make 100 more writes, and then put the backup in the place of etcd's data.
    let data = etcd.data(0);
    let backup = etcd.data(NO_MEMBER);
    copy(&data, &backup);
    etcd.start_again(0).await;
    let mut last_before_restore = 0;
    for n in 0..100 {
        last_before_restore = commit(&store, put("lost", &n.to_string())).await;
    }
    let mut watch = store.watch("", last_before_restore);
    // The first batch of a watch comes at once, and is empty if nothing has changed.
    assert!(watch.next().await.unwrap().unwrap().events.is_empty());
    etcd.kill(0);
    std::fs::remove_dir_all(&data).unwrap();
    copy(&backup, &data);
    etcd.start_again(0).await;

    let ended = tokio::time::timeout(TIMEOUT, watch.next()).await.unwrap();
    // The store that was connected all along notices the restore, and refuses to go on.
    let Some(Err(Error::Corrupt(why))) = ended else {
        panic!("{ended:?}")
    };
    assert!(why.contains("restored"), "{why}");
    assert!(matches!(store.get("kept").await, Err(Error::Corrupt(_))));

    let new = etcd.connect("/test").await;
    // A new store has the data of the backup, and continues after the revisions that were lost.
    assert!(new.revision() > last_before_restore);
    assert_eq!(new.get("kept").await.unwrap().unwrap().mod_revision, kept);
    assert_eq!(new.get("lost").await.unwrap(), None);
    let resumed = new.watch("", last_before_restore).next().await;
    assert!(
        matches!(resumed, Some(Err(Error::Compacted { .. }))),
        "{resumed:?}"
    );
    assert!(commit(&new, put("more", "x")).await > last_before_restore);
    let again = etcd.connect("/test").await;
    assert!(again.get("more").await.unwrap().is_some());
}

/// Here the restore itself raises the revision above all that were used, and marks the history as compacted. So a new store
/// works at once, but nobody can resume from a revision before the restore.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_a_restore_with_bumped_revisions_every_watch_must_start_again() {
    // The number that `etcdutl snapshot restore` adds to the revision of the backup.
    const BUMP: u64 = 1_000_000;
    let mut etcd = Etcd::start(&[]).await;
    let store = etcd.connect("/test").await;
    let kept = commit(&store, put("kept", "x")).await;
    etcd.stop(0).await;
    let backup = etcd.data(NO_MEMBER);
    copy(&etcd.data(0), &backup);
    etcd.start_again(0).await;
    let mut last_before_restore = 0;
    for n in 0..100 {
        last_before_restore = commit(&store, put("lost", &n.to_string())).await;
    }
    let mut watch = store.watch("", last_before_restore);
    // The first batch of a watch comes at once, and is empty if nothing has changed.
    assert!(watch.next().await.unwrap().unwrap().events.is_empty());
    etcd.kill(0);
    std::fs::remove_dir_all(etcd.data(0)).unwrap();
    let bump = format!("--bump-revision={BUMP}");
    etcd.restore(&backup.join("member/snap/db"), &[&bump, "--mark-compacted"])
        .await;
    etcd.start_again(0).await;

    // The watch of a process that has run during the restore ends, because its caches have data
    // that is now lost.
    let ended = tokio::time::timeout(TIMEOUT, watch.next()).await.unwrap();
    assert!(
        matches!(
            ended,
            Some(Err(Error::Corrupt(_) | Error::Compacted { .. }))
        ),
        "{ended:?}"
    );
    assert!(watch.next().await.is_none());

    let new = etcd.connect("/test").await;
    assert!(new.revision() >= kept + BUMP);
    assert_eq!(new.get("lost").await.unwrap(), None);
    assert_eq!(new.get("kept").await.unwrap().unwrap().mod_revision, kept);
    // Clients that resume get 410 at any revision.
    for after in [kept, last_before_restore] {
        let resumed = new.watch("", after).next().await;
        assert!(
            matches!(resumed, Some(Err(Error::Compacted { .. }))),
            "{resumed:?}"
        );
        let old = new.list("", Some(after), None, None).await;
        assert!(matches!(old, Err(Error::Compacted { .. })), "{old:?}");
    }
    let more = commit(&new, put("more", "x")).await;
    assert!(more > last_before_restore);
    // The next process can use the restored database too.
    let again = etcd.connect("/test").await;
    assert!(again.get("more").await.unwrap().is_some());
    assert_eq!(super::events(&again, "", more - 1, more).await.len(), 1);
}
