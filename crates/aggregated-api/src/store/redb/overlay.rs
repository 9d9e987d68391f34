//! A layer between redb and its file that keeps writes in memory.
//!
//! redb already writes while it repairs and checks a database that it opens. An [`Overlay`] holds these writes back until
//! the check has succeeded, so that a damaged file stays unchanged.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use ::redb::{BackendError, StorageBackend};
use parking_lot::Mutex;

/// The size of the pieces in which changes are kept: `PAGE` for offsets in the file, and `PAGE_BYTES` for buffers.
const PAGE: u64 = 4096;
const PAGE_BYTES: usize = 4096;

/// A backend that reads from `inner` and keeps writes in memory until [`Self::write_back`]. Clones share their state.
#[derive(Clone, Debug)]
pub(super) struct Overlay(Arc<OverlayState>);

#[derive(Debug)]
struct OverlayState {
    inner: Box<dyn StorageBackend>,
    changes: Mutex<Changes>,
    /// Whether the changes have been written back, after which all calls go directly to `inner`.
    written_back: AtomicBool,
}

/// The changes that are only in memory.
#[derive(Debug)]
struct Changes {
    /// The length that the file has for redb.
    len: u64,
    /// The number of bytes at the start of `inner` that are still valid. It is below the length of `inner` if redb has
    /// truncated the file.
    valid_inner_len: u64,
    /// The changed pages, by their numbers.
    pages: BTreeMap<u64, Box<[u8; PAGE_BYTES]>>,
}

impl Overlay {
    pub(super) fn new(inner: Box<dyn StorageBackend>) -> io::Result<Self> {
        let len = inner.len()?;
        let changes = Mutex::new(Changes {
            len,
            valid_inner_len: len,
            pages: BTreeMap::new(),
        });
        Ok(Self(Arc::new(OverlayState {
            inner,
            changes,
            written_back: AtomicBool::new(false),
        })))
    }

    /// Reads `inner`, without the changes.
    pub(super) fn read_original(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        Ok(self.0.inner.read(offset, out)?)
    }

    /// Writes all changes to `inner`. Later calls go to `inner` directly. Can be called again after an error. The
    /// database may not be used during the call.
    ///
    /// Page 0 has the header and is written last, after the other pages are synced. The old header does not
    /// refer to those pages, so after a loss of power the file has either the old state or the new one.
    pub(super) fn write_back(&self) -> io::Result<()> {
        let OverlayState {
            inner,
            changes,
            written_back,
        } = &*self.0;
        let mut changes = changes.lock();
        if changes.len > inner.len()? {
            inner.set_len(changes.len)?;
        }
        for (page, bytes) in changes.pages.range(1..) {
            inner.write(
                page * PAGE,
                part_within_file(bytes, page * PAGE, changes.len)?,
            )?;
        }
        inner.sync_data()?;
        if let Some(bytes) = changes.pages.get(&0) {
            inner.write(0, part_within_file(bytes, 0, changes.len)?)?;
            inner.sync_data()?;
        }
        if changes.len < inner.len()? {
            inner.set_len(changes.len)?;
        }
        changes.pages.clear();
        written_back.store(true, Ordering::Release);
        Ok(())
    }
}

/// The part of a page before the end of the file.
fn part_within_file(bytes: &[u8; PAGE_BYTES], start: u64, len: u64) -> io::Result<&[u8]> {
    bytes
        .get(..bytes_in_page(start, len)?)
        .ok_or_else(out_of_bounds)
}

/// The number of bytes that a file of the length `len` has in the page that begins at `start`.
fn bytes_in_page(start: u64, len: u64) -> io::Result<usize> {
    usize::try_from(len.saturating_sub(start).min(PAGE)).map_err(io::Error::other)
}

impl OverlayState {
    fn is_written_back(&self) -> bool {
        self.written_back.load(Ordering::Acquire)
    }

    /// A page of `inner`, filled with zeros after its end.
    fn inner_page(&self, page: u64, valid_inner_len: u64) -> io::Result<Box<[u8; PAGE_BYTES]>> {
        let mut bytes = Box::new([0; PAGE_BYTES]);
        let start = page * PAGE;
        let length = bytes_in_page(start, valid_inner_len)?;
        if let Some(part) = bytes.get_mut(..length).filter(|part| !part.is_empty()) {
            self.inner.read(start, part)?;
        }
        Ok(bytes)
    }
}

/// The part of a read or write that falls into one page.
struct Piece {
    page: u64,
    offset_in_page: usize,
    /// Where the part is in the caller's buffer.
    in_buffer: std::ops::Range<usize>,
}

/// Splits a read or write of `length` bytes at the borders of the pages.
fn split_by_page(offset: u64, length: usize) -> impl Iterator<Item = io::Result<Piece>> {
    let mut done = 0;
    std::iter::from_fn(move || {
        if done >= length {
            return None;
        }
        let at = u64::try_from(done)
            .ok()
            .and_then(|done| offset.checked_add(done));
        let Some(at) = at else {
            done = length;
            return Some(Err(io::Error::from(io::ErrorKind::InvalidInput)));
        };
        let offset_in_page = usize::try_from(at % PAGE).unwrap_or(0);
        let end = length.min(done + PAGE_BYTES - offset_in_page);
        let piece = Piece {
            page: at / PAGE,
            offset_in_page,
            in_buffer: done..end,
        };
        done = end;
        Some(Ok(piece))
    })
}

fn out_of_bounds() -> io::Error {
    io::Error::from(io::ErrorKind::UnexpectedEof)
}

impl StorageBackend for Overlay {
    fn len(&self) -> Result<u64, BackendError> {
        if self.0.is_written_back() {
            return self.0.inner.len();
        }
        Ok(self.0.changes.lock().len)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        if self.0.is_written_back() {
            return self.0.inner.read(offset, out);
        }
        let changes = self.0.changes.lock();
        let length = u64::try_from(out.len()).map_err(io::Error::other)?;
        if offset.saturating_add(length) > changes.len {
            return Err(out_of_bounds().into());
        }
        let end = offset.saturating_add(length);
        let mut changed_pages = changes.pages.range(offset / PAGE..end.div_ceil(PAGE));
        let is_unchanged = changed_pages.next().is_none();
        if is_unchanged && end <= changes.valid_inner_len {
            return self.0.inner.read(offset, out);
        }
        for piece in split_by_page(offset, out.len()) {
            let Piece {
                page,
                offset_in_page,
                in_buffer,
            } = piece?;
            let target = out.get_mut(in_buffer).ok_or_else(out_of_bounds)?;
            let bytes = match changes.pages.get(&page) {
                Some(bytes) => bytes,
                None => &self.0.inner_page(page, changes.valid_inner_len)?,
            };
            let source = bytes
                .get(offset_in_page..offset_in_page + target.len())
                .ok_or_else(out_of_bounds)?;
            target.copy_from_slice(source);
        }
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        if self.0.is_written_back() {
            return self.0.inner.set_len(len);
        }
        let mut changes = self.0.changes.lock();
        changes.len = len;
        if len < changes.valid_inner_len {
            changes.valid_inner_len = len;
        }
        let first_gone = len.div_ceil(PAGE);
        changes.pages.retain(|page, _| *page < first_gone);
        // Erase the rest of the last page, so that it reads as zeros if the file grows again.
        let inside = usize::try_from(len % PAGE).map_err(io::Error::other)?;
        if let Some(rest) = changes
            .pages
            .get_mut(&(len / PAGE))
            .and_then(|bytes| bytes.get_mut(inside..))
        {
            rest.fill(0);
        }
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        if self.0.is_written_back() {
            return self.0.inner.sync_data();
        }
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        if self.0.is_written_back() {
            return self.0.inner.write(offset, data);
        }
        let mut changes = self.0.changes.lock();
        let valid_inner_len = changes.valid_inner_len;
        for piece in split_by_page(offset, data.len()) {
            let Piece {
                page,
                offset_in_page,
                in_buffer,
            } = piece?;
            let source = data.get(in_buffer).ok_or_else(out_of_bounds)?;
            let bytes = match changes.pages.entry(page) {
                Entry::Occupied(entry) => entry.into_mut(),
                Entry::Vacant(entry) => entry.insert(self.0.inner_page(page, valid_inner_len)?),
            };
            bytes
                .get_mut(offset_in_page..offset_in_page + source.len())
                .ok_or_else(out_of_bounds)?
                .copy_from_slice(source);
        }
        Ok(())
    }

    fn close(&self) -> Result<(), BackendError> {
        self.0.inner.close()
    }

    // Without these locks, a file that another process writes would be read and reported as damaged.
    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.0.inner.try_lock_range(start, end)
    }
    fn try_lock_shared_range(
        &self,
        start: Bound<u64>,
        end: Bound<u64>,
    ) -> Result<bool, BackendError> {
        self.0.inner.try_lock_shared_range(start, end)
    }
    fn lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.0.inner.lock_range(start, end)
    }
    fn lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.0.inner.lock_shared_range(start, end)
    }
    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.0.inner.unlock_range(start, end)
    }
    fn query_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.0.inner.query_lock_range(start, end)
    }
}
