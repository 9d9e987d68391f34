//! Tests that no damage to the embedded store's files loses a write silently.
//!
//! They cut, change, overwrite and remove the database, its journal and its reserve. After that, the store must have all
//! writes, or refuse to open, or log a warning and continue above all revisions that it had used.

use std::collections::BTreeMap;
use std::path::Path;

use futures::StreamExt;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::{Options, RedbStore};
use crate::store::{Error, Op, Record, Revision, Store};

const DATABASE: &str = "db";
const JOURNAL: &str = "db.journal";
const RESERVE: &str = "db.reserve";
const BLOCK: usize = 4096;

/// The environment variable with the number of random stores to try. The default is 3.
const SEEDS_VARIABLE: &str = "STORE_DAMAGE_SEEDS";

type Files = BTreeMap<&'static str, Vec<u8>>;

/// The files of a store, and what it had acknowledged.
#[derive(Clone)]
struct Snapshot {
    files: Files,
    records: Vec<Record>,
    revision: Revision,
}

/// One store, with the same writes, after each way in which its process can end.
struct Endings {
    killed: Snapshot,
    closed: Snapshot,
}

#[derive(Clone, Copy, Debug)]
enum Damage {
    Remove,
    /// Truncates the file to this length.
    Cut(usize),
    /// Flips one bit, given by the offset of its byte and its number in the byte.
    Flip(usize, u8),
    /// Fills the block that contains this offset with one byte.
    Fill(usize, u8),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Opened {
    /// The store has all writes.
    Whole,
    /// The store warned that writes may be lost, and skipped their revisions.
    Warned,
    /// The store did not open, and left its files unchanged.
    Refused,
}

fn open(folder: &Path) -> Result<RedbStore, Error> {
    let options = Options {
        reserve_bytes: 4096,
        ..Options::default()
    };
    RedbStore::open(folder.join(DATABASE), options)
}

/// Opens the store, and returns the result with the warnings that it logged.
fn open_logged(folder: &Path) -> (Result<RedbStore, Error>, String) {
    let log = tempfile::NamedTempFile::new().unwrap();
    let subscriber = tracing_subscriber::fmt()
        .with_max_level(tracing::Level::WARN)
        .with_writer(log.reopen().unwrap())
        .finish();
    // With only one subscriber, tracing lets the first thread that logs a message disable it for all threads.
    let _second = tracing::Dispatch::new(tracing_subscriber::registry());
    let store = tracing::subscriber::with_default(subscriber, || open(folder));
    (store, std::fs::read_to_string(log).unwrap())
}

fn read_files(folder: &Path) -> Files {
    [DATABASE, JOURNAL, RESERVE]
        .into_iter()
        .filter_map(|name| Some((name, std::fs::read(folder.join(name)).ok()?)))
        .collect()
}

async fn records(store: &RedbStore) -> Vec<Record> {
    store.list("", None, None, None).await.unwrap().records
}

fn put(key: usize, bytes: usize) -> Op {
    Op::Put(format!("/k/{key}").into(), vec![7; bytes].into())
}

/// Writes `first` and `last` to a new store. Returns its files as a killed process leaves them, where only the journal
/// has the `last` writes, and as they are after the store was closed.
async fn killed_and_closed(first: Vec<Op>, last: Vec<Op>) -> Endings {
    let folder = tempfile::tempdir().unwrap();
    let store = open(folder.path()).unwrap();
    for ops in [first, last] {
        // A read commits to the database.
        records(&store).await;
        for op in ops {
            store.txn(Vec::new(), vec![op]).await.unwrap();
        }
    }
    // The files are copied before the next read, which commits the `last` writes to the database.
    let killed = Snapshot {
        files: read_files(folder.path()),
        records: records(&store).await,
        revision: store.revision(),
    };
    drop(store);
    let closed = Snapshot {
        files: read_files(folder.path()),
        records: killed.records.clone(),
        revision: killed.revision,
    };
    Endings { killed, closed }
}

/// The killed and the closed state of a store with 20 writes. When it is killed, the last ten are in the blocks 1 to 10
/// of the journal.
async fn twenty_writes() -> Endings {
    let puts = |from| (from..from + 10).map(|key| put(key, 900)).collect();
    killed_and_closed(puts(0), puts(10)).await
}

impl Snapshot {
    fn with_damage(&self, file: &str, damage: Damage) -> Self {
        let mut damaged = self.clone();
        let bytes = damaged.files.get_mut(file).unwrap();
        match damage {
            Damage::Remove => drop(damaged.files.remove(file)),
            Damage::Cut(length) => bytes.truncate(length),
            Damage::Flip(at, bit) => bytes[at] ^= 1 << bit,
            Damage::Fill(at, byte) => bytes.chunks_mut(BLOCK).nth(at / BLOCK).unwrap().fill(byte),
        }
        damaged
    }

    /// Opens a store on a copy of the files, and returns how that ended. Asserts that the store kept the promises of that
    /// ending. `case` names the damage in the messages.
    async fn open_and_check(&self, case: &str) -> Opened {
        let temporary = tempfile::tempdir().unwrap();
        let folder = temporary.path();
        for (name, bytes) in &self.files {
            std::fs::write(folder.join(name), bytes).unwrap();
        }
        let path = folder.join(DATABASE).display().to_string();
        let (opened, log) = open_logged(folder);
        let store = match opened {
            Ok(store) => store,
            Err(error) => {
                let text = error.to_string();
                assert!(text.contains(&path), "{case}: no file in {error:?}");
                assert!(text.contains("backup"), "{case}: no remedy in {error:?}");
                let after = read_files(folder);
                for (name, bytes) in &self.files {
                    assert!(after[name] == *bytes, "{case}: {name} was changed");
                }
                assert!(open(folder).is_err(), "{case}: it opens the second time");
                return Opened::Refused;
            },
        };
        let found = records(&store).await;
        let revision = store.revision();
        if log.is_empty() {
            assert!(found == self.records, "{case}: a silent loss");
            assert_eq!(revision, self.revision, "{case}");
            return Opened::Whole;
        }
        assert!(log.contains(&path), "{case}: {log}");
        assert!(revision > self.revision, "{case}");
        let resumed = store.watch("", self.revision).next().await.unwrap();
        assert!(matches!(resumed, Err(Error::Compacted { .. })), "{case}");
        drop(store);
        // The next start neither skips revisions nor warns again.
        let (reopened, second_log) = open_logged(folder);
        assert_eq!(reopened.unwrap().revision(), revision, "{case}");
        assert_eq!(second_log, "", "{case}");
        Opened::Warned
    }
}

fn random_writes(rng: &mut StdRng) -> Vec<Op> {
    let writes = (0..rng.random_range(1..20)).map(|_| {
        let key = rng.random_range(0..12);
        match rng.random_range(0..6) {
            0 => Op::Delete(format!("/k/{key}").into()),
            1 => put(key, rng.random_range(4000..13_000)),
            _ => put(key, rng.random_range(0..1500)),
        }
    });
    writes.collect()
}

/// Picks an offset in a file. It is mostly in the first blocks, and at the start of a block, because much of each
/// file is unused.
fn random_offset(rng: &mut StdRng, length: usize) -> usize {
    let block_limits = [1, 16, 16, 64, length / BLOCK];
    let byte_limits = [32, 320, BLOCK];
    let block_limit = block_limits[rng.random_range(0..block_limits.len())];
    let byte_limit = byte_limits[rng.random_range(0..byte_limits.len())];
    let block = rng.random_range(0..block_limit);
    let byte_in_block = rng.random_range(0..byte_limit);
    (block * BLOCK + byte_in_block) % length
}

/// The damages to try on a file of `length` bytes: three fixed ones, and five random ones in each round.
fn random_damages(rng: &mut StdRng, length: usize, rounds: usize) -> Vec<Damage> {
    let mut damages = vec![Damage::Remove, Damage::Cut(0), Damage::Cut(length - 1)];
    for _ in 0..rounds {
        damages.extend([
            Damage::Cut(random_offset(rng, length)),
            Damage::Flip(random_offset(rng, length), rng.random_range(0..8)),
            Damage::Flip(random_offset(rng, length), rng.random_range(0..8)),
            Damage::Fill(random_offset(rng, length), 0),
            Damage::Fill(random_offset(rng, length), rng.random()),
        ]);
    }
    damages
}

#[tokio::test]
#[ignore = "group: slow"]
async fn no_damage_loses_a_write_silently() {
    let seeds =
        std::env::var_os(SEEDS_VARIABLE).map_or(3, |n| n.to_str().unwrap().parse().unwrap());
    let mut counts = BTreeMap::<Opened, usize>::new();
    for seed in 0..seeds {
        let rng = &mut StdRng::seed_from_u64(seed);
        let Endings { killed, closed } =
            killed_and_closed(random_writes(rng), random_writes(rng)).await;
        for (state, snapshot) in [("killed", killed), ("closed", closed)] {
            assert_eq!(snapshot.open_and_check(state).await, Opened::Whole);
            for (file, bytes) in &snapshot.files {
                // The content of the reserve does not matter, so one round is enough for it.
                let rounds = if *file == RESERVE { 1 } else { 6 };
                for damage in random_damages(rng, bytes.len(), rounds) {
                    let case = format!("seed {seed}, {state}, {file}, {damage:?}");
                    let opened = snapshot
                        .with_damage(file, damage)
                        .open_and_check(&case)
                        .await;
                    if *file == RESERVE {
                        assert_eq!(opened, Opened::Whole, "{case}");
                    }
                    *counts.entry(opened).or_default() += 1;
                }
            }
        }
    }
    println!("{counts:?}");
    assert_eq!(counts.len(), 3, "each result occurs");
}

#[tokio::test]
async fn a_journal_is_read_as_far_as_it_can_be() {
    let killed = twenty_writes().await.killed;
    let length = killed.files[JOURNAL].len();
    for (damage, expected) in [
        // Damage to the file's header or to unused blocks loses nothing.
        (Damage::Cut(length - 1), Opened::Whole),
        (Damage::Flip(3, 0), Opened::Whole),
        (Damage::Fill(0, 0), Opened::Whole),
        (Damage::Fill(50 * BLOCK, 1), Opened::Whole),
        // Later entries prove that the damaged one was acknowledged.
        (Damage::Flip(3 * BLOCK + 100, 0), Opened::Refused),
        (Damage::Fill(BLOCK, 0), Opened::Refused),
        // No later entry is left, so the store cannot tell whether an acknowledged write is lost.
        (Damage::Flip(10 * BLOCK + 100, 0), Opened::Warned),
        (Damage::Fill(10 * BLOCK, 0), Opened::Warned),
        (Damage::Cut(3 * BLOCK), Opened::Warned),
        (Damage::Cut(0), Opened::Warned),
        (Damage::Remove, Opened::Warned),
    ] {
        let case = format!("{damage:?}");
        let opened = killed
            .with_damage(JOURNAL, damage)
            .open_and_check(&case)
            .await;
        assert_eq!(opened, expected, "{case}");
    }
}

#[tokio::test]
async fn a_changed_value_in_a_closed_database_is_refused() {
    let mut closed = twenty_writes().await.closed;
    let chunks = closed.files.get_mut(DATABASE).unwrap().chunks_mut(64);
    for chunk in chunks.filter(|chunk| **chunk == [7; 64]) {
        chunk[0] ^= 1;
    }
    assert_eq!(closed.open_and_check("flipped").await, Opened::Refused);
}

/// redb mistakes a damaged last commit for an interrupted one, and falls back to the commit before it. The second value
/// here is larger than the journal's 1 MiB, so it is only in that last commit.
#[tokio::test]
async fn the_loss_of_a_commit_that_was_too_large_for_the_journal_is_noticed() {
    let killed = killed_and_closed(vec![put(0, 10)], vec![put(1, 1_100_000)])
        .await
        .killed;
    let mut blocks = killed.files[DATABASE].chunks(BLOCK);
    let at = blocks.position(|block| block == [7; BLOCK]).unwrap() * BLOCK;
    let damaged = killed.with_damage(DATABASE, Damage::Flip(at, 0));
    assert_eq!(damaged.open_and_check("flipped").await, Opened::Refused);
}

#[tokio::test]
async fn the_journal_of_another_database_is_refused() {
    let mut killed = twenty_writes().await.killed;
    let other = twenty_writes().await.killed;
    killed.files.insert(JOURNAL, other.files[JOURNAL].clone());
    assert_eq!(killed.open_and_check("mixed").await, Opened::Refused);
}

#[tokio::test]
async fn the_remedies_use_no_revision_again() {
    let killed = twenty_writes().await.killed;
    let backup = killed_and_closed(vec![put(0, 10)], Vec::new()).await.closed;
    // First remedy: restore an older database, and empty the journal, which does not belong to it.
    let mut restored = killed.clone();
    restored.files.extend(backup.files);
    assert_eq!(restored.open_and_check("backup").await, Opened::Refused);
    let restored = restored.with_damage(JOURNAL, Damage::Cut(0));
    assert_eq!(
        restored.open_and_check("empty journal").await,
        Opened::Warned
    );

    // Second remedy: start with an empty store.
    let empty = killed
        .with_damage(DATABASE, Damage::Cut(0))
        .with_damage(JOURNAL, Damage::Remove)
        .with_damage(RESERVE, Damage::Remove);
    assert_eq!(empty.open_and_check("empty store").await, Opened::Warned);
}
