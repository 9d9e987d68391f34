//! Tests of the embedded store's file: restarts, and opening a file that is damaged, too new or of another program.

use std::path::Path;
use std::sync::Arc;

use ::redb::{Database, ReadableDatabase, TableDefinition};
use bytes::Bytes;
use futures::{FutureExt, StreamExt};

use super::super::tables::{FORMAT, META, META_FORMAT};
use super::{Options, RedbStore};
use crate::store::{Compare, Error, Op, Outcome, Revision, Store};

/// The size of redb's pages, in bytes.
const PAGE: usize = 4096;

/// The content of a database file at two times.
pub(super) struct FileContents {
    /// While the store was open, which is how a crash leaves it.
    unclosed: Vec<u8>,
    closed: Vec<u8>,
}

fn open(path: &Path) -> Result<RedbStore, Error> {
    RedbStore::open(path, Options::default())
}

async fn put(store: &RedbStore, key: &str, value: &[u8]) -> Revision {
    let op = Op::Put(Arc::from(key), Bytes::copy_from_slice(value));
    match store.txn(Vec::new(), vec![op]).await.unwrap() {
        Outcome::Committed(revision) => revision,
        Outcome::Conflict => panic!("there was nothing to conflict with"),
    }
}

/// Writes 200 values of 1,000 sevens to a store. Returns the content of its file before and after it was closed.
pub(super) async fn filled(path: &Path) -> FileContents {
    let store = open(path).unwrap();
    for number in 0..200 {
        put(&store, &format!("/k/{number}"), &[7; 1000]).await;
        if number % 50 == 49 {
            // A read commits what is only in the journal. redb keeps the last two commits.
            store.list("", None, None, None).await.unwrap();
        }
    }
    let unclosed = std::fs::read(path).unwrap();
    drop(store);
    let closed = std::fs::read(path).unwrap();
    FileContents { unclosed, closed }
}

/// Returns a copy of a file that [`filled`] wrote, with one bit flipped in each page that has values and begins before
/// the offset `end`.
fn with_flipped_values(file: &[u8], end: usize) -> Vec<u8> {
    // The values consist of sevens, which makes them easy to find.
    const PART_OF_A_VALUE: [u8; 64] = [7; 64];
    let mut flipped = file.to_vec();
    let mut flipped_pages = 0;
    for page_start in (0..end).step_by(PAGE) {
        let page = &file[page_start..file.len().min(page_start + PAGE)];
        let found = page
            .windows(PART_OF_A_VALUE.len())
            .position(|bytes| bytes == PART_OF_A_VALUE);
        if let Some(part_start) = found {
            let middle_of_part = page_start + part_start + PART_OF_A_VALUE.len() / 2;
            flipped[middle_of_part] ^= 0x40;
            flipped_pages += 1;
        }
    }
    assert!(flipped_pages > 10, "the values were found");
    flipped
}

#[tokio::test]
async fn a_restart_continues_revisions_records_and_history() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("db");
    let store = open(&path).unwrap();
    put(&store, "a", b"1").await;
    put(&store, "a", b"2").await;
    put(&store, "b", b"1").await;
    store.compact(1).await.unwrap();
    let before = store.get("a").await.unwrap();
    drop(store);

    let store = open(&path).unwrap();
    assert_eq!(store.revision(), 3);
    assert_eq!(store.get("a").await.unwrap(), before);
    assert!(matches!(
        store.watch("", 0).next().await,
        Some(Err(Error::Compacted {
            asked: 0,
            oldest: 1
        }))
    ));
    let batch = store.watch("", 1).next().await.unwrap().unwrap();
    assert_eq!(batch.revision, 3);
    assert_eq!(batch.events.len(), 2);
    assert_eq!(put(&store, "b", b"2").await, 4);
    assert!(store.size_bytes() > 0);
}

#[tokio::test]
async fn queued_transactions_are_committed_before_the_store_closes() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("db");
    let store = open(&path).unwrap();
    let mut watch = store.watch("", 0);
    let queued = store.txn(Vec::new(), vec![Op::Put(Arc::from("a"), Bytes::new())]);
    assert!(queued.now_or_never().is_none());
    drop(store);
    let mut events = 0;
    let end = loop {
        match watch.next().await.unwrap() {
            Ok(batch) => events += batch.events.len(),
            Err(err) => break err,
        }
    };
    assert_eq!(events, 1);
    assert!(matches!(end, Error::Unavailable { .. }), "{end:?}");
    assert_eq!(
        open(&path).unwrap().revision(),
        1,
        "a live watch does not keep the file open"
    );
}

#[test]
fn a_file_of_a_newer_version_is_refused_and_not_changed() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("db");
    drop(open(&path).unwrap());
    let database = Database::create(&path).unwrap();
    let write = database.begin_write().unwrap();
    write
        .open_table(META)
        .unwrap()
        .insert(META_FORMAT, FORMAT + 1)
        .unwrap();
    write.commit().unwrap();
    drop(database);
    let bytes = std::fs::read(&path).unwrap();
    let err = open(&path).unwrap_err();
    assert!(
        err.to_string()
            .contains("has format 3, this version reads up to 2"),
        "{err}"
    );
    assert!(std::fs::read(&path).unwrap() == bytes);
}

#[test]
fn another_database_is_refused_and_not_changed() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("db");
    let theirs: TableDefinition<'_, u64, u64> = TableDefinition::new("theirs");
    let database = Database::create(&path).unwrap();
    let write = database.begin_write().unwrap();
    write.open_table(theirs).unwrap().insert(1, 1).unwrap();
    write.commit().unwrap();
    drop(database);
    assert!(matches!(open(&path), Err(Error::Corrupt(_))));
    let database = Database::open(&path).unwrap();
    assert_eq!(
        database
            .begin_read()
            .unwrap()
            .list_tables()
            .unwrap()
            .count(),
        1
    );
}

#[test]
fn a_missing_folder_is_an_error_with_its_cause() {
    let folder = tempfile::tempdir().unwrap();
    match open(&folder.path().join("absent").join("db")) {
        Err(Error::Unavailable {
            source: Some(_), ..
        }) => {},
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn a_damaged_file_is_refused_and_not_changed() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("db");
    let FileContents { unclosed, closed } = filled(&path).await;
    let last_used_offset = unclosed.iter().rposition(|byte| *byte != 0).unwrap();

    // Collect damaged files, each with a name: one of another kind, truncated ones, and ones whose header is erased.
    let mut damaged: Vec<(String, Vec<u8>)> =
        vec![("text".to_owned(), b"this is not a database".repeat(1000))];
    for (state, bytes) in [("open", &unclosed), ("closed", &closed)] {
        damaged.push((
            format!("cut {state}"),
            bytes[..last_used_offset / 2].to_vec(),
        ));
        damaged.push((
            format!("cut at a page {state}"),
            bytes[..(last_used_offset / 2).next_multiple_of(PAGE)].to_vec(),
        ));
        damaged.push((
            format!("headless {state}"),
            [&[0; 512], &bytes[512..]].concat(),
        ));
    }
    let flipped = with_flipped_values(&unclosed, last_used_offset);
    damaged.push(("flipped".to_owned(), flipped));

    for (name, bytes) in damaged {
        let damaged_path = folder.path().join(&name);
        std::fs::write(&damaged_path, &bytes).unwrap();
        match open(&damaged_path) {
            Err(Error::Corrupt(_)) => {},
            other => panic!("{name}: {other:?}"),
        }
        assert!(
            std::fs::read(&damaged_path).unwrap() == bytes,
            "{name} was changed"
        );
    }

    // Without damage, the same file opens and has its values.
    std::fs::write(&path, &unclosed).unwrap();
    let store = open(&path).unwrap();
    let compare = Compare::Version(Arc::from("/k/0"), 1);
    let outcome = store.txn(vec![compare], Vec::new()).await.unwrap();
    assert_eq!(outcome, Outcome::Committed(store.revision()));
}
