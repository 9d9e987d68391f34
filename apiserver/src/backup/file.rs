//! The format of a backup. Numbers have 64 bits and are big-endian.
//!
//! | part | content |
//! |---|---|
//! | header | [`MAGIC`], [`FORMAT`], the length of the file, the revision, the time in seconds since 1970 |
//! | for each key | its length, the key, the length of the value, the value as it is stored |
//! | end | SHA-256 of everything before it |

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use aggregated_api::store::pages::{read_each, read_pages};
use aggregated_api::store::{INTERNAL_PREFIX, Record, Revision, SERVED_PREFIX, Store};
use anyhow::{Context, bail, ensure};
use bytes::{Buf, BufMut, Bytes};
use crawl_api::lease::LEASE_GROUP;
use futures::TryStreamExt;
use jiff::Timestamp;
use sha2::{Digest, Sha256};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};

use crate::allocator::sessions;
use crate::leader_election;

pub(super) const MAGIC: &[u8] = b"lease-apiserver backup\n";
/// The version of this layout. Raise it with every change. The version of the keys and values is in
/// [`crate::data_format`].
const FORMAT: u64 = 1;
const NUMBER_BYTES: usize = 8;
const HEADER_BYTES: usize = MAGIC.len() + 4 * NUMBER_BYTES;
const CHECKSUM_BYTES: usize = 32;
/// The size of the buffers through which a backup passes.
pub(super) const BUFFER_BYTES: usize = 256 << 10;
/// How long the receiver of a backup may take for one buffer. A server sends one backup at a time, so a receiver that
/// does not read delays the next one by this time.
const SEND_TIMEOUT: Duration = Duration::from_mins(1);
const NOT_WRITTEN: &str = "the backup cannot be written";

/// When a backup was taken, and what it contains.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Summary {
    time: Timestamp,
    pub(super) revision: Revision,
    leases: usize,
    sessions: usize,
    cooldowns: usize,
}

impl Summary {
    fn count(&mut self, key: &str) {
        let in_group = key
            .strip_prefix(SERVED_PREFIX)
            .and_then(|rest| rest.strip_prefix(LEASE_GROUP))
            .unwrap_or_default();
        self.leases += usize::from(in_group.starts_with("/proxyleases/"));
        self.cooldowns += usize::from(in_group.starts_with("/proxycooldowns/"));
        self.sessions += usize::from(key.starts_with(sessions::KEY_PREFIX));
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "backup of {:.0} with {} leases, {} sessions and {} cooldowns",
            self.time, self.leases, self.sessions, self.cooldowns,
        )
    }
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

/// Writes a backup of everything but the keys of the leader election. `store` must return values as they are stored, so
/// that encrypted ones stay encrypted.
///
/// Internal keys have no history, so they are read at once. The objects, which take most of the space, are read in pages
/// at the same revision, first for the length and then for the content. A read transaction would not do, because the
/// database could reuse no space until a slow receiver has finished.
pub(super) async fn write(
    store: &dyn Store,
    time: Timestamp,
    destination: impl AsyncWrite + Unpin,
) -> anyhow::Result<Summary> {
    let mut internal = store.list(INTERNAL_PREFIX, None, None, None).await?;
    internal
        .records
        .retain(|record| !record.key.starts_with(leader_election::KEY_PREFIX));
    let revision = internal.revision;
    let mut summary = Summary {
        time,
        revision,
        ..Summary::default()
    };
    let mut length = HEADER_BYTES + CHECKSUM_BYTES;
    let mut measure = |record: &Record| {
        summary.count(&record.key);
        length += 2 * NUMBER_BYTES + record.key.len() + record.value.len();
    };
    internal.records.iter().for_each(&mut measure);
    read_each(store, SERVED_PREFIX, Some(revision), |record| {
        measure(&record);
        Ok(())
    })
    .await?;

    let mut header = MAGIC.to_vec();
    header.put_u64(FORMAT);
    header.put_u64(number(length));
    header.put_u64(revision);
    header.put_i64(time.as_second());
    let mut output = Output {
        destination,
        sum: Sha256::new(),
        buffer: header,
    };
    output.put(internal.records).await?;
    let mut pages = pin!(read_pages(store, SERVED_PREFIX, Some(revision)));
    while let Some(records) = pages.try_next().await.context(
        "a backup must end within --store-history: write it to a faster destination, or in maintenance mode",
    )? {
        output.put(records).await?;
    }
    output.finish().await?;
    Ok(summary)
}

fn number(length: usize) -> u64 {
    u64::try_from(length).unwrap_or(u64::MAX)
}

/// The part of a backup that has been written.
struct Output<W> {
    destination: W,
    /// The sum of what has left the buffer.
    sum: Sha256,
    buffer: Vec<u8>,
}

impl<W: AsyncWrite + Unpin> Output<W> {
    async fn put(&mut self, records: Vec<Record>) -> io::Result<()> {
        for record in records {
            for part in [record.key.as_bytes(), &record.value] {
                self.buffer.put_u64(number(part.len()));
                self.buffer.put_slice(part);
            }
            if self.buffer.len() >= BUFFER_BYTES {
                self.send().await?;
            }
        }
        Ok(())
    }

    async fn send(&mut self) -> io::Result<()> {
        self.sum.update(&self.buffer);
        tokio::time::timeout(SEND_TIMEOUT, self.destination.write_all(&self.buffer)).await??;
        self.buffer.clear();
        Ok(())
    }

    async fn finish(mut self) -> io::Result<()> {
        self.send().await?;
        self.buffer.put_slice(&self.sum.finalize_reset());
        self.send().await
    }
}

/// Checks a backup while it copies it to `copy`, and passes each key and its value to `visit`. These may be damaged
/// unless the result is `Ok`. A fault of the file is an [`UnreadableBackup`].
pub(super) async fn read(
    source: impl AsyncRead + Unpin,
    copy: impl AsyncWrite + Unpin,
    mut visit: impl FnMut(Arc<str>, Bytes) -> anyhow::Result<()>,
) -> anyhow::Result<Summary> {
    let mut input = Input {
        source: BufReader::with_capacity(BUFFER_BYTES, source),
        copy,
        sum: Sha256::new(),
        position: 0,
    };
    input.check_magic().await?;
    let mut header = input.take(HEADER_BYTES - MAGIC.len()).await?;
    let format = header.get_u64();
    ensure!(format == FORMAT, UnreadableBackup::Format(format));
    let length = usize::try_from(header.get_u64()).context(UnreadableBackup::Damaged)?;
    let mut summary = Summary {
        revision: header.get_u64(),
        time: Timestamp::from_second(header.get_i64()).context(UnreadableBackup::Damaged)?,
        ..Summary::default()
    };
    let end = length.saturating_sub(CHECKSUM_BYTES);
    while input.position < end {
        let key = input.take_part(end).await?;
        let key = str::from_utf8(&key).map_err(|_| UnreadableBackup::Damaged)?;
        summary.count(key);
        visit(key.into(), input.take_part(end).await?)?;
    }
    let sum = input.sum.finalize_reset();
    let is_whole = input.take(CHECKSUM_BYTES).await? == sum[..];
    let has_ended = input.take_up_to(1).await?.is_empty();
    ensure!(is_whole && has_ended, UnreadableBackup::Damaged);
    input.copy.flush().await.context(NOT_WRITTEN)?;
    Ok(summary)
}

/// The part of a backup that has been read.
struct Input<R, W> {
    source: BufReader<R>,
    copy: W,
    sum: Sha256,
    position: usize,
}

impl<R: AsyncRead + Unpin, W: AsyncWrite + Unpin> Input<R, W> {
    /// Takes fewer bytes only at the end of the file.
    async fn take_up_to(&mut self, length: usize) -> anyhow::Result<Bytes> {
        // The length in a damaged file may be absurd.
        let mut bytes = Vec::with_capacity(length.min(BUFFER_BYTES));
        let mut limited = (&mut self.source).take(number(length));
        self.position += limited.read_to_end(&mut bytes).await?;
        self.sum.update(&bytes);
        self.copy.write_all(&bytes).await.context(NOT_WRITTEN)?;
        Ok(bytes.into())
    }

    async fn take(&mut self, length: usize) -> anyhow::Result<Bytes> {
        let bytes = self.take_up_to(length).await?;
        ensure!(
            bytes.len() == length,
            UnreadableBackup::Truncated(self.position)
        );
        Ok(bytes)
    }

    /// Takes one key or one value, which is preceded by its length, and must not reach beyond the position `end`.
    async fn take_part(&mut self, end: usize) -> anyhow::Result<Bytes> {
        let length = self.take(NUMBER_BYTES).await?.get_u64();
        let room = end.checked_sub(self.position);
        match usize::try_from(length).ok().zip(room) {
            Some((length, room)) if length <= room => self.take(length).await,
            _ => bail!(UnreadableBackup::Damaged),
        }
    }

    /// Recognises other files by their first bytes.
    async fn check_magic(&mut self) -> anyhow::Result<()> {
        bail!(match &self.take_up_to(MAGIC.len()).await?[..] {
            MAGIC => return Ok(()),
            [] => UnreadableBackup::Empty,
            start if MAGIC.starts_with(start) => UnreadableBackup::Truncated(start.len()),
            [0x1f, 0x8b, ..] => UnreadableBackup::Gzip,
            [b'r', b'e', b'd', b'b', ..] => UnreadableBackup::Database,
            _ => UnreadableBackup::Foreign,
        })
    }
}

#[cfg(test)]
mod tests {
    use aggregated_api::store::Op;
    use aggregated_api::store::redb::{Options, RedbStore};

    use super::*;

    /// A file in format 1, without its checksum. Later versions must read it too.
    const FORMAT_1: &[u8] = b"lease-apiserver backup\n\
        \0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x91\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\x01\x02\
        \0\0\0\0\0\0\0\x0b/internal/a\0\0\0\0\0\0\0\x03one\
        \0\0\0\0\0\0\0\x0c/registry/\xc3\xa9\0\0\0\0\0\0\0\0";

    fn with_checksum(content: &[u8]) -> Vec<u8> {
        [content, &Sha256::digest(content)].concat()
    }

    /// Writes each value at a revision of its own.
    async fn put(store: &RedbStore, values: &[(Arc<str>, Bytes)]) {
        let values = values.iter().cloned();
        let puts = values.map(|(key, value)| store.txn(Vec::new(), vec![Op::Put(key, value)]));
        futures::future::try_join_all(puts).await.unwrap();
    }

    async fn decode(file: &[u8]) -> Result<Vec<(Arc<str>, Bytes)>, UnreadableBackup> {
        let (mut values, mut copy) = (Vec::new(), Vec::new());
        let keep = |key, value| {
            values.push((key, value));
            Ok(())
        };
        let result = read(file, &mut copy, keep).await;
        result.map_err(|error| error.downcast::<UnreadableBackup>().unwrap())?;
        assert!(copy == file);
        Ok(values)
    }

    #[tokio::test]
    async fn a_file_has_the_documented_layout() {
        let values = [
            ("/internal/a".into(), "one".into()),
            ("/registry/é".into(), Bytes::new()),
        ];
        let store = RedbStore::in_memory(Options::default()).unwrap();
        put(&store, &values).await;
        let mut file = Vec::new();
        let time = Timestamp::from_second(0x0102).unwrap();
        write(&store, time, &mut file).await.unwrap();
        assert_eq!(file, with_checksum(FORMAT_1));
        assert_eq!(decode(&file).await.unwrap(), values);
    }

    #[tokio::test]
    async fn each_cut_and_each_changed_bit_is_refused() {
        let file = with_checksum(FORMAT_1);
        for length in 1..file.len() {
            let refusal = decode(&file[..length]).await;
            assert_eq!(refusal, Err(UnreadableBackup::Truncated(length)));
        }
        for bit in 0..file.len() * 8 {
            let mut changed = file.clone();
            changed[bit / 8] ^= 1 << (bit % 8);
            assert!(decode(&changed).await.is_err(), "{bit}");
        }
        let longer = [&file[..], b"\n"].concat();
        assert_eq!(decode(&longer).await, Err(UnreadableBackup::Damaged));
    }

    #[tokio::test]
    async fn a_newer_format_is_refused() {
        let mut content = FORMAT_1.to_vec();
        let last_byte_of_format = MAGIC.len() + NUMBER_BYTES - 1;
        content[last_byte_of_format] = 2;
        let refusal = decode(&with_checksum(&content)).await;
        assert_eq!(refusal, Err(UnreadableBackup::Format(2)));
    }

    /// The store changes after the first byte has arrived. With `loses_history`, the rest can no longer be read, which
    /// also shows that it was not read in advance.
    #[tokio::test]
    async fn a_backup_is_of_one_moment_or_is_not_complete() {
        let lease = |number: u32| format!("/registry/{number:04}").into();
        let mut values = vec![("/internal/a".into(), Bytes::from("old"))];
        values.extend((0..1100).map(|number| (lease(number), vec![7; 300].into())));
        for loses_history in [false, true] {
            let store = RedbStore::in_memory(Options::default()).unwrap();
            put(&store, &values).await;
            let (sender, mut receiver) = tokio::io::duplex(4096);
            let receive = async {
                let mut file = vec![receiver.read_u8().await.unwrap()];
                let changes = [
                    Op::Put("/internal/a".into(), "new".into()),
                    Op::Put(lease(1050), "new".into()),
                    Op::Delete(lease(1051)),
                    Op::Put(lease(2000), "new".into()),
                ];
                for change in changes {
                    store.txn(Vec::new(), vec![change]).await.unwrap();
                }
                if loses_history {
                    store.compact(store.revision()).await.unwrap();
                }
                receiver.read_to_end(&mut file).await.unwrap();
                decode(&file).await
            };
            let (sent, received) =
                tokio::join!(write(&store, Timestamp::UNIX_EPOCH, sender), receive);
            if loses_history {
                assert!(sent.unwrap_err().to_string().contains("--store-history"));
                assert!(matches!(received, Err(UnreadableBackup::Truncated(_))));
            } else {
                sent.unwrap();
                assert!(received.unwrap() == values);
            }
        }
    }
}
