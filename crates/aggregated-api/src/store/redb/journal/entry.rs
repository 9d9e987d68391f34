//! The encoding of transactions in the journal, which is the store's write-ahead log.
//!
//! A transaction is the number of its operations, followed by the operations. Each has one byte that is 1 for a put and 0
//! for a delete, then the key, and for a put the value. Keys and values are preceded by their lengths.

use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};

use super::FILE_BYTES;
use crate::store::Op;

/// The encoded transactions that are written to the journal together.
#[derive(Debug, Default)]
pub(in crate::store::redb) struct Entry {
    pub(super) bytes: Vec<u8>,
}

impl Entry {
    pub(in crate::store::redb) fn clear(&mut self) {
        self.bytes.clear();
    }

    /// Adds a transaction. It must have changed something, because a replay counts one revision for each transaction.
    pub(in crate::store::redb) fn push(&mut self, ops: &[Op]) {
        if self.bytes.len() > FILE_BYTES {
            // The entry cannot fit into the journal anyway, so the writer will commit to the database instead.
            return;
        }
        self.put_length(ops.len());
        for op in ops {
            let (key, value) = match op {
                Op::Put(key, value) => (key, Some(value)),
                Op::Delete(key) => (key, None),
            };
            self.bytes.put_u8(value.is_some().into());
            self.put_bytes(key.as_bytes());
            if let Some(value) = value {
                self.put_bytes(value);
            }
        }
    }

    fn put_bytes(&mut self, bytes: &[u8]) {
        self.put_length(bytes.len());
        self.bytes.put_slice(bytes);
    }

    fn put_length(&mut self, length: usize) {
        // The limits of a transaction keep every length far below `u32::MAX`.
        self.bytes.put_u32(length.try_into().unwrap_or(u32::MAX));
    }
}

/// Reads a transaction from the start of `bytes`. `None` if they end too early.
pub(super) fn read_transaction(bytes: &mut &[u8]) -> Option<Vec<Op>> {
    let operations = bytes.try_get_u32().ok()?;
    (0..operations).map(|_| read_operation(bytes)).collect()
}

fn read_operation(bytes: &mut &[u8]) -> Option<Op> {
    let is_put = bytes.try_get_u8().ok()? == 1;
    let key = Arc::from(std::str::from_utf8(read_bytes(bytes)?).ok()?);
    Some(if is_put {
        Op::Put(key, Bytes::copy_from_slice(read_bytes(bytes)?))
    } else {
        Op::Delete(key)
    })
}

fn read_bytes<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = usize::try_from(bytes.try_get_u32().ok()?).ok()?;
    bytes.split_off(..length)
}
