//! The format of the database, and the conversion of redb's errors.
//!
//! `current` has the latest record of each key. A change writes the record that it replaces to `undo`, under the key
//! and the revision of the change, and the changed keys to `log`. Creating a key writes no undo entry. The state of a
//! key at a revision R is its first undo entry after R, or otherwise its current record. If that record was written
//! after R, the key did not exist. Internal keys, which begin with [`INTERNAL_PREFIX`], have no
//! undo entries.

use std::io::ErrorKind;
use std::sync::Arc;

use ::redb::TableDefinition;
use bytes::Bytes;

use crate::store::{Error, INTERNAL_PREFIX, Record, Revision};

/// Latest record of each key: its [`Header`], then the value.
pub(super) const CURRENT: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("current");
/// The record that a change replaced, by key and revision of the change.
pub(super) const UNDO: TableDefinition<'_, (&str, u64), &[u8]> = TableDefinition::new("undo");
/// Keys changed at each revision, each preceded by its length as `u32`.
pub(super) const LOG: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("log");
/// Numbers that describe the database. The `META_` constants are their names.
pub(super) const META: TableDefinition<'_, &str, u64> = TableDefinition::new("meta");
/// The times of revisions, in milliseconds since 1970. Files of earlier versions do not have this table.
pub(super) const REVISION_TIMES: TableDefinition<'_, u64, i64> = TableDefinition::new("marks");

/// In `meta`: version of this layout.
pub(super) const META_FORMAT: &str = "format";
/// In `meta`: revision of the last transaction.
pub(super) const META_REVISION: &str = "revision";
/// In `meta`: the history is compacted up to and including this revision.
pub(super) const META_COMPACTED: &str = "compacted";
/// In `meta`: the ID of the journal that may have later transactions.
pub(super) const META_JOURNAL: &str = "journal";

/// The format of the database and its journal. Raise it with every change that the last release would misread.
///
/// 1. The tables above. A journal has no format number, and the database does not name it.
/// 2. The database names its journal, in which each block has a checksum.
pub(super) const FORMAT: u64 = 2;

/// The length of an encoded [`Header`], which is three numbers of 8 bytes.
const HEADER_BYTES: usize = 24;

/// The revisions and the version of a record, which are stored before its value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Header {
    pub(super) create_revision: Revision,
    pub(super) mod_revision: Revision,
    pub(super) version: u64,
}

impl Header {
    /// The header at the start of an encoded record.
    pub(super) fn read(bytes: &[u8]) -> Result<Self, Error> {
        let number = |at: usize| {
            bytes
                .get(at..at + 8)
                .and_then(|part| part.try_into().ok())
                .map(u64::from_le_bytes)
                .ok_or_else(|| Error::Corrupt("a record is shorter than its header".to_owned()))
        };
        Ok(Self {
            create_revision: number(0)?,
            mod_revision: number(8)?,
            version: number(16)?,
        })
    }
}

/// Whether changes of a key are written to `undo`. Internal keys are left out, because each entry costs a commit one
/// more page to write.
pub(super) fn has_history(key: &str) -> bool {
    !key.starts_with(INTERNAL_PREFIX)
}

/// Writes a record into `out`, which is cleared first.
pub(super) fn encode_record(out: &mut Vec<u8>, header: Header, value: &[u8]) {
    out.clear();
    out.reserve(HEADER_BYTES + value.len());
    out.extend_from_slice(&header.create_revision.to_le_bytes());
    out.extend_from_slice(&header.mod_revision.to_le_bytes());
    out.extend_from_slice(&header.version.to_le_bytes());
    out.extend_from_slice(value);
}

/// Reads a record.
pub(super) fn decode_record(key: &Arc<str>, bytes: &[u8]) -> Result<Record, Error> {
    let Header {
        create_revision,
        mod_revision,
        version,
    } = Header::read(bytes)?;
    let value = Bytes::copy_from_slice(bytes.get(HEADER_BYTES..).unwrap_or_default());
    Ok(Record {
        key: Arc::clone(key),
        value,
        create_revision,
        mod_revision,
        version,
    })
}

/// Appends a key to a log entry.
pub(super) fn push_log_key(entry: &mut Vec<u8>, key: &str) -> Result<(), Error> {
    let length = u32::try_from(key.len())
        .map_err(|_| Error::Limit(format!("a key of {} bytes is too long", key.len())))?;
    entry.extend_from_slice(&length.to_le_bytes());
    entry.extend_from_slice(key.as_bytes());
    Ok(())
}

/// The keys of a log entry.
pub(super) fn log_keys(mut entry: &[u8]) -> impl Iterator<Item = Result<&str, Error>> {
    std::iter::from_fn(move || {
        if entry.is_empty() {
            return None;
        }
        let damaged = || Error::Corrupt("a log entry cannot be read".to_owned());
        let parsed = entry.split_first_chunk::<4>().and_then(|(length, rest)| {
            let length = usize::try_from(u32::from_le_bytes(*length)).ok()?;
            rest.split_at_checked(length)
        });
        let Some((key, rest)) = parsed else {
            entry = &[];
            return Some(Err(damaged()));
        };
        entry = rest;
        Some(std::str::from_utf8(key).map_err(|_| damaged()))
    })
}

/// Converts an error of redb.
#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "both enums are open ones; what is not known here is a failure of the database"
)]
pub(super) fn failure(err: impl Into<::redb::Error>) -> Error {
    let err = err.into();
    match err {
        ::redb::Error::Corrupted(message) => Error::Corrupt(message),
        ::redb::Error::Io(ref io) => match io.kind() {
            ErrorKind::StorageFull | ErrorKind::QuotaExceeded => Error::NoSpace,
            ErrorKind::InvalidData | ErrorKind::UnexpectedEof => Error::Corrupt(io.to_string()),
            _ => unavailable("reading or writing the database failed", err),
        },
        ::redb::Error::DatabaseAlreadyOpen => unavailable("another process has it open", err),
        ::redb::Error::UpgradeRequired(_)
        | ::redb::Error::TableTypeMismatch { .. }
        | ::redb::Error::TypeDefinitionChanged { .. }
        | ::redb::Error::TableIsMultimap(_)
        | ::redb::Error::TableDoesNotExist(_) => Error::Corrupt(err.to_string()),
        _ => unavailable("the database does not work", err),
    }
}

pub(super) fn io_failure(err: std::io::Error) -> Error {
    failure(::redb::Error::Io(err))
}

/// [`Error::Unavailable`] with a cause.
pub(super) fn unavailable(
    message: &str,
    source: impl std::error::Error + Send + Sync + 'static,
) -> Error {
    Error::Unavailable {
        message: message.to_owned(),
        source: Some(Box::new(source)),
    }
}

/// [`Error::Unavailable`] without a cause.
pub(super) fn unavailable_without_cause(message: &str) -> Error {
    Error::Unavailable {
        message: message.to_owned(),
        source: None,
    }
}
