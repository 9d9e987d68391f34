//! Applies one transaction of the store to the database's tables, inside a write transaction of redb.
//!
//! `current` gets the new records, `undo` the records that they replace, and `log` the keys that the revision changed.

use std::sync::Arc;

use ::redb::{Table, WriteTransaction};

use crate::store::redb::history::header;
use crate::store::redb::tables::{
    CURRENT, Header, LOG, UNDO, decode_record, encode_record, failure, has_history, push_log_key,
};
use crate::store::{Compare, Error, Event, Op, Outcome, Record, Revision};

/// Buffers that are reused for each record.
#[derive(Default)]
pub(super) struct Buffers {
    record: Vec<u8>,
    log: Vec<u8>,
}

/// The three tables, opened in one write transaction of redb.
pub(super) struct Tables<'txn, 'buffers> {
    current: Table<'txn, &'static str, &'static [u8]>,
    undo: Table<'txn, (&'static str, u64), &'static [u8]>,
    log: Table<'txn, u64, &'static [u8]>,
    buffers: &'buffers mut Buffers,
}

impl<'txn, 'buffers> Tables<'txn, 'buffers> {
    pub(super) fn open(
        write: &'txn WriteTransaction,
        buffers: &'buffers mut Buffers,
    ) -> Result<Self, Error> {
        Ok(Self {
            current: write.open_table(CURRENT).map_err(failure)?,
            undo: write.open_table(UNDO).map_err(failure)?,
            log: write.open_table(LOG).map_err(failure)?,
            buffers,
        })
    }

    /// Applies a transaction if its comparisons hold. If it changes something, it raises `last_revision` by one and
    /// appends its changes to `events`.
    pub(super) fn apply(
        &mut self,
        compares: &[Compare],
        ops: &[Op],
        last_revision: &mut Revision,
        events: &mut Vec<Event>,
    ) -> Result<Outcome, Error> {
        for compare in compares {
            if !self.holds(compare)? {
                return Ok(Outcome::Conflict);
            }
        }
        let revision = *last_revision + 1;
        self.buffers.log.clear();
        for op in ops {
            let event = match op {
                Op::Put(key, value) => self.put(key, value.clone(), revision)?,
                Op::Delete(key) => match self.delete(key, revision)? {
                    Some(event) => event,
                    None => continue,
                },
            };
            push_log_key(&mut self.buffers.log, &event.key)?;
            events.push(event);
        }
        // A transaction that has changed no key gets no revision of its own.
        if self.buffers.log.is_empty() {
            return Ok(Outcome::Committed(*last_revision));
        }
        self.log
            .insert(revision, self.buffers.log.as_slice())
            .map_err(failure)?;
        *last_revision = revision;
        Ok(Outcome::Committed(revision))
    }

    /// Whether a comparison holds. An absent key has the revision 0 and the version 0.
    fn holds(&self, compare: &Compare) -> Result<bool, Error> {
        match compare {
            Compare::ModRevision(key, expected) => {
                let found = self.header(key)?.map_or(0, |header| header.mod_revision);
                Ok(found == *expected)
            },
            Compare::Version(key, expected) => {
                let found = self.header(key)?.map_or(0, |header| header.version);
                Ok(found == *expected)
            },
        }
    }

    fn header(&self, key: &str) -> Result<Option<Header>, Error> {
        header(&self.current, key)
    }

    fn put(&mut self, key: &Arc<str>, value: bytes::Bytes, revision: u64) -> Result<Event, Error> {
        let before = self.header(key)?;
        let header = Header {
            create_revision: before.map_or(revision, |before| before.create_revision),
            mod_revision: revision,
            version: before.map_or(1, |before| before.version + 1),
        };
        encode_record(&mut self.buffers.record, header, &value);
        let replaced = self
            .current
            .insert(&**key, self.buffers.record.as_slice())
            .map_err(failure)?;
        let previous = replaced
            .map(|replaced| add_to_history(&mut self.undo, key, revision, replaced.value()))
            .transpose()?;
        let Header {
            create_revision,
            mod_revision,
            version,
        } = header;
        let key = Arc::clone(key);
        let current = Record {
            key: Arc::clone(&key),
            value,
            create_revision,
            mod_revision,
            version,
        };
        Ok(Event {
            revision,
            key,
            current: Some(current),
            previous,
        })
    }

    fn delete(&mut self, key: &Arc<str>, revision: u64) -> Result<Option<Event>, Error> {
        let Some(replaced) = self.current.remove(&**key).map_err(failure)? else {
            return Ok(None);
        };
        let previous = add_to_history(&mut self.undo, key, revision, replaced.value())?;
        Ok(Some(Event {
            revision,
            key: Arc::clone(key),
            current: None,
            previous: Some(previous),
        }))
    }
}

/// Keeps the record that a change replaced, if its key has a history. Returns the record.
fn add_to_history(
    undo: &mut Table<'_, (&'static str, u64), &'static [u8]>,
    key: &Arc<str>,
    revision: Revision,
    replaced: &[u8],
) -> Result<Record, Error> {
    if has_history(key) {
        undo.insert((&**key, revision), replaced).map_err(failure)?;
    }
    decode_record(key, replaced)
}
