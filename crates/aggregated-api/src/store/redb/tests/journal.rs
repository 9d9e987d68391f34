//! What can be read from the journal after a crash.

use std::sync::Arc;

use ::redb::StorageBackend;
use ::redb::backends::InMemoryBackend;
use bytes::Bytes;

use super::super::disk_reserve::MemoryBackend;
use super::super::journal::{Entry, Journal};
use crate::store::{Error, Op, Revision};

fn new(file: &Arc<InMemoryBackend>) -> Journal {
    Journal::create(Box::new(MemoryBackend(Arc::clone(file))), 0).unwrap()
}

fn put(key: &str) -> Vec<Op> {
    vec![Op::Put(Arc::from(key), Bytes::from(vec![7; 5000]))]
}

fn append(journal: &mut Journal, before: Revision, transactions: &[Vec<Op>]) {
    let mut entry = Entry::default();
    for ops in transactions {
        entry.push(ops);
    }
    journal.append(before, &entry).unwrap();
}

#[test]
fn all_transactions_after_the_last_commit_are_read() {
    let file = Arc::default();
    let mut journal = new(&file);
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
    let mut journal = new(&file);
    append(&mut journal, 0, &[put("a")]);
    let end = file.len().unwrap();
    append(&mut journal, 1, &[put("b")]);
    assert_eq!(file.len().unwrap(), end, "the file does not grow");
    // The second entry begins after the header and two blocks.
    file.write(3 * 4096 + 4000, &[0]).unwrap();
    assert_eq!(journal.read(0).unwrap().transactions, [put("a")]);
}

#[test]
fn an_entry_of_which_only_some_blocks_were_written_is_no_damage() {
    for unwritten in [3 * 4096, 4 * 4096] {
        let file = Arc::default();
        let mut journal = new(&file);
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
