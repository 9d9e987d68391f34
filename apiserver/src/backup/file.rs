//! The format of a backup. Numbers have 64 bits and are big-endian.
//!
//! | part | content |
//! |---|---|
//! | header | [`MAGIC`], [`FORMAT`], the length of the file, the revision, the time in seconds since 1970 |
//! | for each key | its length, the key, the length of the value, the value as it is stored |
//! | end | SHA-256 of everything before it |

use std::fmt;
use std::io::{self, Read};

use aggregated_api::store::snapshot::Snapshot;
use aggregated_api::store::{Error, SERVED_PREFIX, Store};
use bytes::{Buf, BufMut, Bytes};
use crawl_api::lease::LEASE_GROUP;
use jiff::Timestamp;
use sha2::{Digest, Sha256};

use crate::allocator::sessions;
use crate::leader_election;

pub(super) const MAGIC: &[u8] = b"lease-apiserver backup\n";
/// The version of this layout. Raise it with every change. The version of the keys and values is in
/// [`crate::data_format`].
const FORMAT: u64 = 1;
const NUMBER_BYTES: usize = 8;
const HEADER_BYTES: usize = MAGIC.len() + 4 * NUMBER_BYTES;
const CHECKSUM_BYTES: usize = 32;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Backup {
    pub(super) time: Timestamp,
    pub(super) snapshot: Snapshot,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum UnreadableBackup {
    #[error(
        "it is empty: pass a backup with --file or on standard input, for which kubectl exec needs -i"
    )]
    Empty,
    #[error(
        "it is not a backup: use a file that `lease-apiserver backup` wrote, uncompressed and not through kubectl exec -t"
    )]
    Foreign,
    #[error("it is compressed: unpack it with gunzip")]
    Gzip,
    #[error(
        "it is a database, not a backup: make one from it with `lease-apiserver backup --store=redb:///path/to/it`"
    )]
    Database,
    #[error(
        "it has format {0}, and this version reads {FORMAT}: use the version that wrote it, or a newer one"
    )]
    Format(u64),
    #[error("it is cut off after {0} bytes: copy it again, or use another backup")]
    Truncated(usize),
    #[error("it is damaged: copy it again, or use another backup")]
    Damaged,
}

/// Reads a file into a buffer of the length that its header names. A buffer that grows would take twice as much memory.
pub(super) fn read_whole(mut source: impl Read) -> io::Result<Bytes> {
    let mut file = Vec::new();
    let header_bytes = u64::try_from(HEADER_BYTES).unwrap_or(u64::MAX);
    source.by_ref().take(header_bytes).read_to_end(&mut file)?;
    let mut after_format = file.get(MAGIC.len() + NUMBER_BYTES..).unwrap_or_default();
    let length = after_format.try_get_u64().unwrap_or(0);
    if file.starts_with(MAGIC) {
        // The length of a damaged file may be absurd. Such a file is still read, so that the user gets the right error.
        let _reserved = file.try_reserve_exact(usize::try_from(length).unwrap_or(0));
    }
    source.read_to_end(&mut file)?;
    Ok(file.into())
}

impl Backup {
    /// Takes a backup of everything but the keys of the leader election. `store` must return values as they are
    /// stored, so that encrypted ones stay encrypted.
    pub(super) async fn of(store: &dyn Store, now: Timestamp) -> Result<Self, Error> {
        let mut snapshot = Snapshot::of(store).await?;
        snapshot
            .values
            .retain(|(key, _)| !key.starts_with(leader_election::KEY_PREFIX));
        Ok(Self {
            time: now,
            snapshot,
        })
    }

    pub(super) fn encode(self) -> Bytes {
        let Snapshot { revision, values } = self.snapshot;
        let sizes = values.iter().map(|(key, value)| key.len() + value.len());
        let length =
            HEADER_BYTES + values.len() * 2 * NUMBER_BYTES + sizes.sum::<usize>() + CHECKSUM_BYTES;
        let number = |length: usize| u64::try_from(length).unwrap_or(u64::MAX);
        let mut file = Vec::with_capacity(length);
        file.put_slice(MAGIC);
        file.put_u64(FORMAT);
        file.put_u64(number(length));
        file.put_u64(revision);
        file.put_i64(self.time.as_second());
        for (key, value) in values {
            for part in [key.as_bytes(), &value] {
                file.put_u64(number(part.len()));
                file.put_slice(part);
            }
        }
        let checksum = Sha256::digest(&file);
        file.put_slice(&checksum);
        file.into()
    }

    pub(super) fn decode(file: &Bytes) -> Result<Self, UnreadableBackup> {
        if file.is_empty() {
            return Err(UnreadableBackup::Empty);
        }
        // A file that ends within the magic bytes counts as cut off. Other files are recognised by their first bytes.
        if !file.starts_with(MAGIC) && !MAGIC.starts_with(file) {
            return Err(match &file[..] {
                [0x1f, 0x8b, ..] => UnreadableBackup::Gzip,
                [b'r', b'e', b'd', b'b', ..] => UnreadableBackup::Database,
                _ => UnreadableBackup::Foreign,
            });
        }
        if file.len() < HEADER_BYTES + CHECKSUM_BYTES {
            return Err(UnreadableBackup::Truncated(file.len()));
        }
        let (content, checksum) = file.split_at(file.len() - CHECKSUM_BYTES);
        let mut rest = file.slice(MAGIC.len()..content.len());
        let format = rest.get_u64();
        let length = rest.get_u64();
        if Sha256::digest(content)[..] != *checksum {
            let is_complete = usize::try_from(length).is_ok_and(|length| length <= file.len());
            return Err(if is_complete {
                UnreadableBackup::Damaged
            } else {
                UnreadableBackup::Truncated(file.len())
            });
        }
        if format != FORMAT {
            return Err(UnreadableBackup::Format(format));
        }
        Self::decode_content(rest).ok_or(UnreadableBackup::Damaged)
    }

    /// Decodes the revision, the time, and the keys with their values. Returns `None` if they are malformed.
    fn decode_content(mut rest: Bytes) -> Option<Self> {
        /// Takes one key or one value, which is preceded by its length.
        fn part(rest: &mut Bytes) -> Option<Bytes> {
            let length = usize::try_from(rest.try_get_u64().ok()?).ok()?;
            if length > rest.len() {
                return None;
            }
            Some(rest.split_to(length))
        }
        let revision = rest.try_get_u64().ok()?;
        let time = Timestamp::from_second(rest.try_get_i64().ok()?).ok()?;
        let mut values = Vec::new();
        while !rest.is_empty() {
            let key = part(&mut rest)?;
            let value = part(&mut rest)?;
            values.push((str::from_utf8(&key).ok()?.into(), value));
        }
        let snapshot = Snapshot { revision, values };
        Some(Self { time, snapshot })
    }
}

/// Shows the time of the backup, and what it contains.
impl fmt::Display for Backup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let count = |prefix: &str| {
            self.snapshot
                .values
                .iter()
                .filter(|(key, _)| key.starts_with(prefix))
                .count()
        };
        let objects = |plural| count(&format!("{SERVED_PREFIX}{LEASE_GROUP}/{plural}/"));
        write!(
            f,
            "backup of {:.0} with {} leases, {} sessions and {} cooldowns",
            self.time,
            objects("proxyleases"),
            count(sessions::KEY_PREFIX),
            objects("proxycooldowns"),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn backup() -> Backup {
        let values = vec![("/a".into(), "one".into()), ("/é".into(), Bytes::new())];
        Backup {
            time: Timestamp::from_second(0x0102).unwrap(),
            snapshot: Snapshot {
                revision: 7,
                values,
            },
        }
    }

    fn with_checksum(content: &[u8]) -> Bytes {
        [content, &Sha256::digest(content)].concat().into()
    }

    /// The file of [`backup`] in format 1, without its checksum. Later versions must read it too.
    const FORMAT_1: &[u8] = b"lease-apiserver backup\n\
        \0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x7f\0\0\0\0\0\0\0\x07\0\0\0\0\0\0\x01\x02\
        \0\0\0\0\0\0\0\x02/a\0\0\0\0\0\0\0\x03one\
        \0\0\0\0\0\0\0\x03/\xc3\xa9\0\0\0\0\0\0\0\0";

    #[test]
    fn a_file_has_the_documented_layout() {
        assert_eq!(backup().encode(), with_checksum(FORMAT_1));
        assert_eq!(Backup::decode(&with_checksum(FORMAT_1)), Ok(backup()));
    }

    #[test]
    fn each_cut_and_each_changed_bit_is_refused() {
        let file = backup().encode();
        for length in 1..file.len() {
            let refusal = Backup::decode(&file.slice(..length));
            assert_eq!(refusal, Err(UnreadableBackup::Truncated(length)));
        }
        for bit in 0..file.len() * 8 {
            let mut changed = file.to_vec();
            changed[bit / 8] ^= 1 << (bit % 8);
            assert!(Backup::decode(&changed.into()).is_err(), "{bit}");
        }
        let longer = [&file[..], b"\n"].concat();
        assert_eq!(
            Backup::decode(&longer.into()),
            Err(UnreadableBackup::Damaged)
        );
    }

    #[test]
    fn a_newer_format_is_refused() {
        let mut content = FORMAT_1.to_vec();
        let last_byte_of_format = MAGIC.len() + NUMBER_BYTES - 1;
        content[last_byte_of_format] = 2;
        let refusal = Backup::decode(&with_checksum(&content));
        assert_eq!(refusal, Err(UnreadableBackup::Format(2)));
    }
}
