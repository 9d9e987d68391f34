//! Names of the keys in etcd.
//!
//! The keys of the store are at `<prefix>/d/<key>` (data). The numbers that this backend keeps for itself, such as the
//! last compacted revision, are at `<prefix>/m/<name>` (meta).

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};

use super::wire;
use crate::store::{Error, Record, Revision};

/// The longest prefix, in bytes. The limits on a transaction leave space for such a prefix in each key.
const MAX_PREFIX_BYTES: usize = 64;

/// Maps the store's keys to etcd's.
#[derive(Clone, Debug)]
pub(super) struct Keys {
    data: Bytes,
    meta: Bytes,
}

impl Keys {
    /// Checks the prefix. It must begin with a slash, not end with one, and have at most 64 bytes.
    pub(super) fn new(prefix: &str) -> Result<Self, Error> {
        let has_valid_length = (2..=MAX_PREFIX_BYTES).contains(&prefix.len());
        let has_valid_slashes = prefix.starts_with('/') && !prefix.ends_with('/');
        if !has_valid_length || !has_valid_slashes {
            return Err(Error::Unavailable {
                message: format!(
                    "the etcd prefix {prefix:?} must begin with '/', not end with it, and have at \
                     most {MAX_PREFIX_BYTES} bytes"
                ),
                source: None,
            });
        }
        Ok(Self {
            data: Bytes::from(format!("{prefix}/d/")),
            meta: Bytes::from(format!("{prefix}/m/")),
        })
    }

    /// The key in etcd of a key of the store.
    pub(super) fn data(&self, key: &str) -> Bytes {
        joined(&self.data, key)
    }

    /// The key in etcd under which the backend keeps its own number `name`.
    pub(super) fn meta(&self, name: &str) -> Bytes {
        joined(&self.meta, name)
    }

    /// The range of all keys with a prefix. The end is exclusive.
    pub(super) fn range(&self, prefix: &str) -> (Bytes, Bytes) {
        let start = self.data(prefix);
        // The end is the start with its last byte raised by one. Bytes that cannot be raised are dropped.
        let mut end = BytesMut::from(&start[..]);
        while let Some(last) = end.last_mut() {
            if *last < u8::MAX {
                *last += 1;
                break;
            }
            end.truncate(end.len() - 1);
        }
        (start, end.freeze())
    }

    /// Converts a key and value of etcd to a record of the store.
    pub(super) fn record(&self, kv: wire::KeyValue) -> Result<Record, Error> {
        Ok(Record {
            key: self.key(&kv.key)?,
            value: kv.value,
            create_revision: unsigned(kv.create_revision),
            mod_revision: unsigned(kv.mod_revision),
            version: unsigned(kv.version),
        })
    }

    /// The key of the store for a key in etcd.
    pub(super) fn key(&self, key: &[u8]) -> Result<Arc<str>, Error> {
        key.strip_prefix(&self.data[..])
            .and_then(|key| std::str::from_utf8(key).ok())
            .map(Arc::from)
            .ok_or_else(|| {
                Error::Corrupt(format!(
                    "etcd has the key {:?}, which this store does not write",
                    String::from_utf8_lossy(key)
                ))
            })
    }
}

fn joined(prefix: &[u8], key: &str) -> Bytes {
    let mut joined = BytesMut::with_capacity(prefix.len() + key.len());
    joined.put_slice(prefix);
    joined.put_slice(key.as_bytes());
    joined.freeze()
}

/// Converts a number of etcd, which is signed but never negative.
pub(super) fn unsigned(number: i64) -> Revision {
    u64::try_from(number).unwrap_or(0)
}

/// Converts a number for etcd. One that is too large becomes `i64::MAX`, which no revision reaches.
pub(super) fn signed(number: Revision) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_has_exactly_the_keys_with_the_prefix() {
        let keys = Keys::new("/store").unwrap();
        assert_eq!(
            keys.range("/a"),
            (Bytes::from("/store/d//a"), Bytes::from("/store/d//b"))
        );
        let (start, end) = keys.range("");
        assert_eq!(&start[..], b"/store/d/");
        assert_eq!(&end[..], b"/store/d0");
        let highest_key = keys.data("\u{10ffff}");
        assert!(start <= highest_key);
        assert!(highest_key < end);
        assert!(!(start..end).contains(&keys.meta("x")));
    }

    #[test]
    fn prefixes_that_could_overlap_are_refused() {
        for prefix in ["", "/", "a", "/a/", &format!("/{}", "a".repeat(64))] {
            assert!(Keys::new(prefix).is_err(), "{prefix}");
        }
    }
}
