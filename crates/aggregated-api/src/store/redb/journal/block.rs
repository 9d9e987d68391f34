//! The layout of the blocks of the journal, which is the store's write-ahead log.
//!
//! Each block has a header, a payload and a checksum. An entry, which is a batch of transactions, takes one or more
//! blocks. A change of this layout needs a higher [`FORMAT`](crate::store::redb::tables::FORMAT).

use bytes::{Buf, BufMut};
use flate2::Crc;

use super::JournalId;
use crate::store::Revision;

pub(super) const BLOCK_BYTES: usize = 4096;
/// The length of a block's header. It has the journal's ID (8 bytes), the previous revision (8), whether the entry
/// continues (1), and the length of the payload (2).
const HEADER_BYTES: usize = 8 + 8 + 1 + 2;
const CHECKSUM_BYTES: usize = 4;
/// The length of the longest payload.
pub(super) const PAYLOAD_BYTES: usize = BLOCK_BYTES - HEADER_BYTES - CHECKSUM_BYTES;

const MAGIC: &[u8] = b"journal\n";

/// A part of an entry. Without a payload, the block is unused.
pub(super) struct Block<'a> {
    pub(super) journal: JournalId,
    /// The last durable revision when the block was written.
    pub(super) previous_revision: Revision,
    /// Whether the next block has more of the entry.
    pub(super) is_continued: bool,
    pub(super) payload: &'a [u8],
}

impl<'a> Block<'a> {
    /// Appends the block to `out`, without padding. The checksum includes `number`, the block's position in the file,
    /// so the block is invalid anywhere else.
    pub(super) fn encode(&self, number: usize, out: &mut Vec<u8>) {
        let start = out.len();
        out.put_u64(self.journal);
        out.put_u64(self.previous_revision);
        out.put_u8(self.is_continued.into());
        out.put_u16(to_u16(self.payload.len()));
        out.put_slice(self.payload);
        let sum = checksum(&[&to_u16(number).to_be_bytes(), &out[start..]]);
        out.put_u32(sum);
    }

    /// Reads the block with this number. Returns `None` if it is damaged, or if the file ends before the block does.
    pub(super) fn decode(file: &'a [u8], number: usize) -> Option<Self> {
        let bytes = file.chunks(BLOCK_BYTES).nth(number)?;
        let (mut header, mut rest) = bytes.split_at_checked(HEADER_BYTES)?;
        let block = Self {
            journal: header.get_u64(),
            previous_revision: header.get_u64(),
            is_continued: header.get_u8() == 1,
            payload: rest.split_off(..usize::from(header.get_u16()))?,
        };
        let covered = &bytes[..HEADER_BYTES + block.payload.len()];
        let sum = checksum(&[&to_u16(number).to_be_bytes(), covered]);
        let stored_sum = rest.try_get_u32().ok()?;
        (stored_sum == sum).then_some(block)
    }
}

/// The start of the file. Its layout is the same in all formats from 2 on.
pub(super) fn file_header(format: u64) -> Vec<u8> {
    let format = format.to_be_bytes();
    [MAGIC, &format, &checksum(&[MAGIC, &format]).to_be_bytes()].concat()
}

/// Reads the format number from the file's header. Returns `None` if that is damaged, or missing as in format 1.
pub(super) fn file_format(file: &[u8]) -> Option<u64> {
    let format = file.strip_prefix(MAGIC)?.try_get_u64().ok()?;
    file.starts_with(&file_header(format)).then_some(format)
}

pub(super) fn checksum(parts: &[&[u8]]) -> u32 {
    let mut crc = Crc::new();
    for part in parts {
        crc.update(part);
    }
    crc.sum()
}

/// Converts the number or the length of a block, which always fits into 16 bits.
fn to_u16(number: usize) -> u16 {
    number.try_into().unwrap_or(u16::MAX)
}
