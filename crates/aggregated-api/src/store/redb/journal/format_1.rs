//! Reads a journal of format 1, which release 0.1.0 of the server wrote and leaves behind if it crashes.
//!
//! The journal has the transactions that are not in the database yet. The file begins with a random salt, which is part
//! of each checksum. Its entries begin at the second block, and each one starts at the beginning of a block. The format
//! does not mark the end of the entries, and older data can follow them. So a damaged last entry is noticed only if its
//! revision or its checksum is intact.

use bytes::Buf;

use super::FILE_BYTES;
use super::block::{BLOCK_BYTES, checksum};
use super::replay::{Replay, UnusableJournal};
use crate::store::Revision;

const SALT_BYTES: usize = 16;
/// The length of an entry's header: its checksum (4 bytes), its length (4) and the previous revision (8).
const HEADER_BYTES: usize = 16;
/// The largest number of transactions in one entry.
const MAX_TRANSACTIONS_PER_ENTRY: u64 = 1024;

/// The start of a block, read as the header of an entry. It may turn out to be other data.
struct Header {
    checksum: u32,
    /// The length of the body, in bytes.
    length: u32,
    /// The store's revision before the first transaction of the entry.
    previous_revision: Revision,
    /// Where in the file the encoded transactions are.
    body: std::ops::Range<usize>,
}

impl Header {
    /// Reads the header at `offset`. Returns `None` if the file ends before the header does.
    fn read(file: &[u8], offset: usize) -> Option<Self> {
        let body_start = offset.checked_add(HEADER_BYTES)?;
        let mut bytes = file.get(offset..body_start)?;
        let checksum = bytes.get_u32();
        let length = bytes.get_u32();
        let previous_revision = bytes.get_u64();
        let body_end = body_start.checked_add(length.try_into().ok()?)?;
        Some(Self {
            checksum,
            length,
            previous_revision,
            body: body_start..body_end,
        })
    }

    /// Returns the encoded transactions, if the checksum shows that they are undamaged and were written directly after
    /// `revision`.
    fn body_after<'a>(&self, file: &'a [u8], revision: Revision) -> Option<&'a [u8]> {
        let salt = file.get(..SALT_BYTES)?;
        let body = file.get(self.body.clone())?;
        let sum = checksum(&[
            salt,
            &self.length.to_be_bytes(),
            &revision.to_be_bytes(),
            body,
        ]);
        (sum == self.checksum).then_some(body)
    }

    /// Whether this is the header of an undamaged entry. The checksum is tested with the header's own
    /// `previous_revision`, so an old entry that is already in the database counts too.
    fn is_intact(&self, file: &[u8]) -> bool {
        self.body_after(file, self.previous_revision).is_some()
    }

    fn next_entry_offset(&self) -> usize {
        self.body.end.next_multiple_of(BLOCK_BYTES)
    }
}

/// What is in the file after the last entry that could be replayed.
enum JournalEnd {
    /// Nothing suggests that another entry was written there.
    Clean,
    /// The file is cut off or damaged there, so an entry may be lost.
    Unreadable,
    /// A damaged entry is followed by another one, so acknowledged transactions are certainly lost.
    LostEntry,
}

/// Finds out why the entries end at `offset`. `last_revision` is that of the last transaction before this place.
fn classify_end(file: &[u8], offset: usize, last_revision: Revision) -> JournalEnd {
    let Some(header) = Header::read(file, offset) else {
        let is_cut_off = offset < FILE_BYTES;
        return if is_cut_off {
            JournalEnd::Unreadable
        } else {
            JournalEnd::Clean
        };
    };
    if header.is_intact(file) {
        // The entry is undamaged, but does not continue at `last_revision`. Usually it is an old one, which was written
        // before the last commit to the database.
        return JournalEnd::Clean;
    }
    let looks_like_next_entry = header.previous_revision == last_revision && header.checksum != 0;
    if looks_like_next_entry {
        // With a damaged salt no checksum is right, but the revisions still show whether another entry follows.
        let possible_revisions = last_revision + 1..=last_revision + MAX_TRANSACTIONS_PER_ENTRY;
        return match Header::read(file, header.next_entry_offset()) {
            Some(next) if possible_revisions.contains(&next.previous_revision) => {
                JournalEnd::LostEntry
            },
            Some(_) | None => JournalEnd::Unreadable,
        };
    }
    // The block is probably unused, or the middle of an old entry. It counts as unreadable only if the salt is erased, or
    // if it is the first entry and names a later revision than the database has.
    let is_salt_erased = file.starts_with(&[0; SALT_BYTES]);
    let is_first_entry_ahead = offset == BLOCK_BYTES && header.previous_revision > last_revision;
    if is_salt_erased || is_first_entry_ahead {
        JournalEnd::Unreadable
    } else {
        JournalEnd::Clean
    }
}

/// Reads the transactions after `last_revision`, which is the last revision in the database.
pub(super) fn read(file: &[u8], mut last_revision: Revision) -> Result<Replay, UnusableJournal> {
    let mut replay = Replay::default();
    let mut offset = BLOCK_BYTES;
    while let Some(header) = Header::read(file, offset)
        && let Some(body) = header.body_after(file, last_revision)
    {
        replay.add(body, offset, &mut last_revision)?;
        offset = header.next_entry_offset();
    }
    match classify_end(file, offset, last_revision) {
        JournalEnd::Clean => {},
        JournalEnd::Unreadable => replay.unreadable_at = Some(offset),
        JournalEnd::LostEntry => return Err(UnusableJournal::Damaged(offset)),
    }
    // An intact entry of a higher revision in the rest of the file would prove that transactions are missing.
    for later_offset in (offset..FILE_BYTES).step_by(BLOCK_BYTES) {
        if let Some(header) = Header::read(file, later_offset)
            && header.is_intact(file)
        {
            replay.check_reached(header.previous_revision, last_revision)?;
        }
    }
    Ok(replay)
}
