//! Reads of the embedded store's database: records, lists at any revision that is not compacted, and events.
//!
//! They use three tables. `current` has the latest record of each key. `undo` has the records that changes replaced, by
//! key and revision of the change. `log` has the keys that each revision changed.

use std::sync::Arc;

use ::redb::{
    Database, ReadOnlyTable, ReadTransaction, ReadableDatabase, ReadableTable, TableError,
};
use jiff::Timestamp;

use super::tables::{
    CURRENT, Header, LOG, META, META_COMPACTED, META_REVISION, REVISION_TIMES, UNDO, decode_record,
    failure, has_history, log_keys,
};
use crate::store::{Batch, Error, Event, Listing, Record, Revision, RevisionTime};

/// The table `current`, opened for reading.
type CurrentTable = ReadOnlyTable<&'static str, &'static [u8]>;
/// The table `undo`, opened for reading.
type UndoTable = ReadOnlyTable<(&'static str, u64), &'static [u8]>;

/// The revisions that can be read.
#[derive(Clone, Copy, Debug)]
pub(super) struct RevisionRange {
    /// The latest one.
    pub(super) revision: Revision,
    pub(super) oldest: Revision,
}

impl RevisionRange {
    /// Checks that a revision is in the range.
    pub(super) fn check(self, asked: Revision) -> Result<(), Error> {
        let Self { revision, oldest } = self;
        if asked < oldest {
            Err(Error::Compacted { asked, oldest })
        } else if asked > revision {
            Err(Error::Future {
                asked,
                current: revision,
            })
        } else {
            Ok(())
        }
    }
}

fn read_revision_range(read: &ReadTransaction) -> Result<RevisionRange, Error> {
    let meta = read.open_table(META).map_err(failure)?;
    let number = |name: &str| -> Result<u64, Error> {
        Ok(meta
            .get(name)
            .map_err(failure)?
            .map_or(0, |value| value.value()))
    };
    Ok(RevisionRange {
        revision: number(META_REVISION)?,
        oldest: number(META_COMPACTED)?,
    })
}

/// The revisions that can be read now.
pub(super) fn revision_range(database: &Database) -> Result<RevisionRange, Error> {
    read_revision_range(&database.begin_read().map_err(failure)?)
}

/// See [`Store::revision_times`](crate::store::Store::revision_times).
pub(super) fn revision_times(database: &Database) -> Result<Vec<RevisionTime>, Error> {
    let read = database.begin_read().map_err(failure)?;
    let times = match read.open_table(REVISION_TIMES) {
        Err(TableError::TableDoesNotExist(_)) => return Ok(Vec::new()),
        times => times.map_err(failure)?,
    };
    let mut found = Vec::new();
    for entry in times.iter().map_err(failure)? {
        let (revision, at) = entry.map_err(failure)?;
        let at = Timestamp::from_millisecond(at.value())
            .map_err(|err| Error::Corrupt(format!("the time of a time: {err}")))?;
        found.push(RevisionTime {
            at,
            revision: revision.value(),
        });
    }
    Ok(found)
}

/// The latest record of a key.
pub(super) fn get(database: &Database, key: &str) -> Result<Option<Record>, Error> {
    let read = database.begin_read().map_err(failure)?;
    let current = read.open_table(CURRENT).map_err(failure)?;
    match current.get(key).map_err(failure)? {
        Some(bytes) => decode_record(&Arc::from(key), bytes.value()).map(Some),
        None => Ok(None),
    }
}

/// See [`Store::list`](crate::store::Store::list).
pub(super) fn list(
    database: &Database,
    prefix: &str,
    at: Option<Revision>,
    from: Option<&str>,
    limit: Option<usize>,
) -> Result<Listing, Error> {
    let read = database.begin_read().map_err(failure)?;
    let revisions = read_revision_range(&read)?;
    let revision = at.unwrap_or(revisions.revision);
    revisions.check(revision)?;
    let request = PageRequest {
        prefix,
        start: from.filter(|from| *from > prefix).unwrap_or(prefix),
        limit: limit.unwrap_or(usize::MAX),
        revision,
    };
    if revision == revisions.revision {
        request.read_latest(&read)
    } else {
        request.read_past(&read)
    }
}

/// The part of a list that is asked for.
struct PageRequest<'a> {
    prefix: &'a str,
    /// The first key.
    start: &'a str,
    limit: usize,
    revision: Revision,
}

impl PageRequest<'_> {
    fn empty_listing(&self) -> Listing {
        Listing {
            records: Vec::new(),
            revision: self.revision,
            more: false,
        }
    }

    /// Reads the page at the latest revision, for which the table `current` is enough.
    fn read_latest(&self, read: &ReadTransaction) -> Result<Listing, Error> {
        let current = read.open_table(CURRENT).map_err(failure)?;
        let mut listing = self.empty_listing();
        for entry in current.range(self.start..).map_err(failure)? {
            let (key, bytes) = entry.map_err(failure)?;
            if !key.value().starts_with(self.prefix) {
                break;
            }
            if listing.records.len() == self.limit {
                listing.more = true;
                break;
            }
            let record = decode_record(&Arc::from(key.value()), bytes.value())?;
            listing.records.push(record);
        }
        Ok(listing)
    }

    /// Reads the page at an earlier revision.
    ///
    /// It walks through `current` and `undo` together, in key order. The record that a key had at the revision is the one
    /// that its first later change replaced. If there was no later change, it is the current record.
    fn read_past(&self, read: &ReadTransaction) -> Result<Listing, Error> {
        let current = read.open_table(CURRENT).map_err(failure)?;
        let undo = read.open_table(UNDO).map_err(failure)?;
        let mut current_entries = current.range(self.start..).map_err(failure)?;
        let mut undo_entries = undo.range((self.start, 0)..).map_err(failure)?;
        // For each table, the first entry that is not consumed yet.
        let mut next_current = current_entries.next().transpose().map_err(failure)?;
        let mut next_undo = undo_entries.next().transpose().map_err(failure)?;
        let mut listing = self.empty_listing();
        loop {
            // Take the smallest key that either table has next.
            let in_current = next_current.as_ref().map(|(key, _)| key.value());
            let in_undo = next_undo.as_ref().map(|(key_and_revision, _)| {
                let (key, _) = key_and_revision.value();
                key
            });
            let Some(smallest_key) = in_current.into_iter().chain(in_undo).min() else {
                break;
            };
            if !smallest_key.starts_with(self.prefix) {
                break;
            }
            let key: Arc<str> = Arc::from(smallest_key);

            // Consume all undo entries of this key, and keep the record of the first change after the revision.
            let mut candidate = None;
            while let Some((key_and_revision, bytes)) = &next_undo {
                let (changed_key, changed_at) = key_and_revision.value();
                if changed_key != &*key {
                    break;
                }
                if candidate.is_none() && changed_at > self.revision {
                    candidate = Some(decode_record(&key, bytes.value())?);
                }
                next_undo = undo_entries.next().transpose().map_err(failure)?;
            }

            // Consume the current record of this key, if there is one. It counts only if there was no later change.
            let current_entry =
                next_current.take_if(|(current_key, _)| current_key.value() == &*key);
            if let Some((_, bytes)) = current_entry {
                if candidate.is_none() {
                    candidate = Some(decode_record(&key, bytes.value())?);
                }
                next_current = current_entries.next().transpose().map_err(failure)?;
            }

            // A record that is newer than the revision is left out. Either its key did not exist then, or it is an
            // internal key, which has no history.
            let Some(record) = candidate.filter(|record| record.mod_revision <= self.revision)
            else {
                continue;
            };
            if listing.records.len() == self.limit {
                listing.more = true;
                break;
            }
            listing.records.push(record);
        }
        Ok(listing)
    }
}

/// Events of keys with this prefix after a revision, up to and including `upto`. Returns fewer if there are more than
/// about `limit`. The revision of the batch is the end of what was read.
pub(super) fn events(
    database: &Database,
    prefix: &str,
    after: Revision,
    upto: Revision,
    limit: usize,
) -> Result<Batch, Error> {
    let read = database.begin_read().map_err(failure)?;
    read_revision_range(&read)?.check(after)?;
    let current = read.open_table(CURRENT).map_err(failure)?;
    let undo = read.open_table(UNDO).map_err(failure)?;
    let log = read.open_table(LOG).map_err(failure)?;
    let mut batch = Batch {
        revision: after,
        events: Vec::new(),
    };
    for entry in log.range(after.saturating_add(1)..=upto).map_err(failure)? {
        let (revision, keys) = entry.map_err(failure)?;
        let revision = revision.value();
        if batch.events.len() >= limit {
            return Ok(batch);
        }
        for key in log_keys(keys.value()) {
            let key = key?;
            if key.starts_with(prefix) && has_history(key) {
                let event = read_event(&current, &undo, &Arc::from(key), revision)?;
                batch.events.push(event);
            }
        }
        batch.revision = revision;
    }
    batch.revision = upto;
    Ok(batch)
}

/// Rebuilds the event of the change that `revision` made to `key`.
fn read_event(
    current: &CurrentTable,
    undo: &UndoTable,
    key: &Arc<str>,
    revision: Revision,
) -> Result<Event, Error> {
    let replaced = undo.get((&**key, revision)).map_err(failure)?;
    let written = match first_record_after(current, undo, key, revision)? {
        // The key was created again later, so the change was a deletion and has written no record.
        Some(record) if record.create_revision > revision => None,
        Some(record) if record.mod_revision == revision => Some(record),
        Some(_) => {
            return Err(Error::Corrupt(format!(
                "the history of {key:?} has a gap at revision {revision}"
            )));
        },
        // The change was a deletion, and the key has not existed since.
        None => None,
    };
    let previous = match replaced {
        Some(bytes) => Some(decode_record(key, bytes.value())?),
        None => None,
    };
    Ok(Event {
        revision,
        key: Arc::clone(key),
        current: written,
        previous,
    })
}

/// The first record that a key had after its change at `revision`. It is the one that the next change replaced, or else
/// the current one.
fn first_record_after(
    current: &CurrentTable,
    undo: &UndoTable,
    key: &Arc<str>,
    revision: Revision,
) -> Result<Option<Record>, Error> {
    let name: &str = key;
    let next_change = undo
        .range((name, revision.saturating_add(1))..=(name, u64::MAX))
        .map_err(failure)?
        .next()
        .transpose()
        .map_err(failure)?;
    if let Some((_, bytes)) = next_change {
        return decode_record(key, bytes.value()).map(Some);
    }
    match current.get(name).map_err(failure)? {
        Some(bytes) => decode_record(key, bytes.value()).map(Some),
        None => Ok(None),
    }
}

/// The header of a key's record, read in a write transaction.
pub(super) fn header(
    current: &impl ReadableTable<&'static str, &'static [u8]>,
    key: &str,
) -> Result<Option<Header>, Error> {
    match current.get(key).map_err(failure)? {
        Some(bytes) => Header::read(bytes.value()).map(Some),
        None => Ok(None),
    }
}
