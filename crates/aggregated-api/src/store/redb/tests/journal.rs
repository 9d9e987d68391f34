//! Tests of which transactions can be read back from the journal, the store's write-ahead log, after a crash.

use std::sync::Arc;

use ::redb::StorageBackend;
use ::redb::backends::InMemoryBackend;
use bytes::Bytes;

use super::super::disk_reserve::MemoryBackend;
use super::super::journal::{Entry, Journal};
use crate::store::{Error, Op, Revision};

/// The size of the journal's blocks. The first block is the header of the file.
const BLOCK: u64 = 4096;

/// Creates an empty journal for a database at revision 0.
fn create_journal(file: &Arc<InMemoryBackend>) -> Journal {
    Journal::create(Box::new(MemoryBackend(Arc::clone(file))), 0).unwrap()
}

/// A transaction with one put, which takes two blocks of the journal.
fn put(key: &str) -> Vec<Op> {
    vec![Op::Put(Arc::from(key), Bytes::from(vec![7; 5000]))]
}

/// Appends one entry, whose transactions follow `previous_revision`.
fn append(journal: &mut Journal, previous_revision: Revision, transactions: &[Vec<Op>]) {
    let mut entry = Entry::default();
    for ops in transactions {
        entry.push(ops);
    }
    journal.append(previous_revision, &entry).unwrap();
}

#[test]
fn all_transactions_after_the_last_commit_are_read() {
    let file = Arc::default();
    let mut journal = create_journal(&file);
    let delete_and_put = [vec![Op::Delete(Arc::from("a"))], put("b")].concat();
    append(&mut journal, 0, &[put("a"), delete_and_put.clone()]);
    append(&mut journal, 2, &[put("c")]);
    assert_eq!(
        journal.read(0).unwrap().transactions,
        [put("a"), delete_and_put, put("c")]
    );

    // The database has the first three, and the second entry is still in the file.
    journal.reset();
    append(&mut journal, 3, &[put("d")]);
    assert_eq!(journal.read(3).unwrap().transactions, [put("d")]);
    assert_eq!(journal.read(4).unwrap().transactions, Vec::<Vec<Op>>::new());
    // The database has lost the commit before the entry.
    assert!(matches!(journal.read(2), Err(Error::Corrupt(_))));
}

#[test]
fn an_incomplete_entry_ends_the_journal() {
    let file = Arc::default();
    let mut journal = create_journal(&file);
    append(&mut journal, 0, &[put("a")]);
    let end = file.len().unwrap();
    append(&mut journal, 1, &[put("b")]);
    assert_eq!(file.len().unwrap(), end, "the file does not grow");
    // Damage the second entry, which begins after the header and two blocks.
    file.write(3 * BLOCK + 4000, &[0]).unwrap();
    assert_eq!(journal.read(0).unwrap().transactions, [put("a")]);
}

#[test]
fn an_entry_of_which_only_some_blocks_were_written_is_no_damage() {
    // The second entry takes blocks 3 and 4. One of them gets its old content back, as if it had never been written.
    for unwritten in [3 * BLOCK, 4 * BLOCK] {
        let file = Arc::default();
        let mut journal = create_journal(&file);
        let mut old = [0; 4096];
        file.read(unwritten, &mut old).unwrap();
        append(&mut journal, 0, &[put("a")]);
        append(&mut journal, 1, &[put("b")]);
        file.write(unwritten, &old).unwrap();
        let replay = journal.read(0).unwrap();
        assert_eq!(replay.transactions, [put("a")]);
        assert_eq!(replay.unreadable_at, None);
    }
}
