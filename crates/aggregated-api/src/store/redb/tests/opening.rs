//! Tests of opening the embedded store's file: the progress that is reported, and the lock that keeps other processes out.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::damage::filled;
use super::{Error, OpenProgress, Options, RedbStore};
use crate::store::Store;

/// Opens a store. Returns it with the steps that it reported while it opened.
fn open(path: &Path) -> (RedbStore, Vec<OpenProgress>) {
    let reported = Arc::new(Mutex::new(Vec::new()));
    let report = Arc::clone(&reported);
    let store = RedbStore::open_reporting(path, Options::default(), move |what| {
        report.lock().push(what);
    });
    let reported = reported.lock().clone();
    (store.unwrap(), reported)
}

/// Asserts that the store has all that [`filled`] wrote: 200 values of 1,000 sevens.
async fn assert_whole(store: &RedbStore) {
    assert_eq!(store.revision(), 200);
    let listing = store.list("/k/", None, None, None).await.unwrap();
    assert_eq!(listing.records.len(), 200);
    assert!(
        listing
            .records
            .iter()
            .all(|record| &*record.value == [7; 1000].as_slice())
    );
}

#[tokio::test]
async fn the_check_of_a_file_is_reported_once() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("db");
    let (store, reported) = open(&path);
    assert_eq!(reported, [], "a new file needs none");
    drop(store);
    filled(&path).await;
    let (store, reported) = open(&path);
    assert_eq!(reported, [OpenProgress::Checking]);
    assert_whole(&store).await;
}

#[tokio::test]
async fn a_file_in_use_is_waited_for() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("db");
    filled(&path).await;
    // The first store keeps the file locked until the second one reports that it waits.
    let (first_store, _) = open(&path);
    let holder = Mutex::new(Some(first_store));
    let store = RedbStore::open_reporting(&path, Options::default(), move |what| {
        if what == OpenProgress::WaitingForLock {
            drop(holder.lock().take());
        }
    });
    assert_whole(&store.unwrap()).await;
}

#[test]
fn the_error_for_a_file_in_use_names_it() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("db");
    let _holder = open(&path);
    let options = Options {
        lock_wait: Duration::ZERO,
        ..Options::default()
    };
    let err = RedbStore::open(&path, options).unwrap_err();
    assert!(matches!(err, Error::Unavailable { .. }), "{err:?}");
    let expected = format!("another process still has {} open", path.display());
    assert!(err.to_string().contains(&expected), "{err}");
}

#[test]
fn a_copy_is_not_opened_while_a_server_has_the_file_and_keeps_servers_out() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("db");
    let impatient = Options {
        lock_wait: Duration::ZERO,
        ..Options::default()
    };
    let server = RedbStore::open(&path, impatient).unwrap();
    let error = RedbStore::open_copy(&path, impatient).unwrap_err();
    assert!(error.to_string().contains("another process"), "{error}");
    drop(server);
    let copy = RedbStore::open_copy(&path, impatient).unwrap();
    let error = RedbStore::open(&path, impatient).unwrap_err();
    assert!(error.to_string().contains("another process"), "{error}");
    drop(copy);
    RedbStore::open(&path, impatient).unwrap();
}
