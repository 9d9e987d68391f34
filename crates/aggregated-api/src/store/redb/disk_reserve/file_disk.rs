//! The [`Disk`] of a store in real files: the database, and beside it the journal and the reserve.

use std::fs::{File, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};

use ::redb::StorageBackend;
use ::redb::backends::FileBackend;

use super::{Disk, JOURNAL, RESERVE};

/// A database in a file.
#[derive(Debug)]
pub(in crate::store::redb) struct FileDisk {
    path: PathBuf,
}

impl FileDisk {
    pub(in crate::store::redb) fn new(path: PathBuf) -> Self {
        Self { path }
    }

    fn file(&self) -> io::Result<File> {
        open_file(&self.path)
    }

    /// Syncs the folder of the database. Without this, a new file may be gone after a loss of power, even if it was synced.
    pub(in crate::store::redb) fn sync_folder(&self) -> io::Result<()> {
        match File::open(self.path.with_file_name("."))?.sync_all() {
            // Some network file systems cannot sync folders.
            Err(err)
                if matches!(
                    err.kind(),
                    io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported
                ) =>
            {
                Ok(())
            },
            other => other,
        }
    }

    /// The path of the file with this suffix.
    pub(in crate::store::redb) fn path_with(&self, suffix: &str) -> PathBuf {
        let mut name = self.path.clone().into_os_string();
        name.push(suffix);
        name.into()
    }
}

fn open_file(path: &Path) -> io::Result<File> {
    OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .open(path)
}

/// Removes a file. It is no error if there is none.
pub(in crate::store::redb) fn remove_file(path: &Path) -> io::Result<()> {
    match std::fs::remove_file(path) {
        Err(err) if err.kind() != io::ErrorKind::NotFound => Err(err),
        _ => Ok(()),
    }
}

impl Disk for FileDisk {
    fn file_name(&self, suffix: &str) -> String {
        self.path_with(suffix).display().to_string()
    }

    fn has_file(&self, suffix: &str) -> bool {
        // If this check fails, assume that the file exists. Opening it then reports the error.
        self.path_with(suffix).try_exists().unwrap_or(true)
    }

    fn backend(&self) -> io::Result<Box<dyn StorageBackend>> {
        let file = self.file()?;
        self.sync_folder()?;
        Ok(Box::new(FileBackend::new(file)))
    }

    fn journal(&self) -> io::Result<Option<Box<dyn StorageBackend>>> {
        let file = open_file(&self.path_with(JOURNAL))?;
        self.sync_folder()?;
        Ok(Some(Box::new(FileBackend::new(file))))
    }

    fn remove_journal(&self) -> io::Result<()> {
        remove_file(&self.path_with(JOURNAL))
    }

    fn allocate(&self, from: u64, to: u64) -> io::Result<()> {
        allocate(&self.file()?, from, to)
    }

    fn hold_reserve(&self, bytes: u64, spare: u64) -> io::Result<()> {
        let file = open_file(&self.path_with(RESERVE))?;
        // The spare bytes are allocated too, only to prove that they are free.
        let reserved = allocate(&file, 0, bytes.saturating_add(spare)).and_then(|()| {
            // Truncating the file frees the spare blocks.
            file.set_len(bytes.saturating_add(spare))?;
            file.set_len(bytes)
        });
        if reserved.is_err() {
            self.release_reserve()?;
        }
        reserved
    }

    fn release_reserve(&self) -> io::Result<()> {
        remove_file(&self.path_with(RESERVE))
    }

    #[cfg(unix)]
    fn used_bytes(&self) -> u64 {
        use std::os::unix::fs::MetadataExt;
        // Counts blocks, because redb's files are sparse. `stat` reports them in units of 512 bytes.
        std::fs::metadata(&self.path).map_or(0, |metadata| metadata.blocks() * 512)
    }

    #[cfg(not(unix))]
    fn used_bytes(&self) -> u64 {
        std::fs::metadata(&self.path).map_or(0, |metadata| metadata.len())
    }

    fn free_bytes(&self) -> u64 {
        free_bytes(&self.path)
    }
}

/// Free bytes on the file system of a file, or `u64::MAX` if that is unknown.
#[cfg(target_os = "linux")]
fn free_bytes(path: &Path) -> u64 {
    nix::sys::statvfs::statvfs(path).map_or(u64::MAX, |volume| {
        volume
            .blocks_available()
            .saturating_mul(volume.fragment_size())
    })
}

#[cfg(not(target_os = "linux"))]
fn free_bytes(_path: &Path) -> u64 {
    u64::MAX
}

/// Allocates blocks of a file. Keeps its length, because redb compares that with its header.
#[cfg(target_os = "linux")]
fn allocate(file: &File, from: u64, to: u64) -> io::Result<()> {
    use nix::errno::Errno;
    use nix::fcntl::{FallocateFlags, fallocate};

    let offset = i64::try_from(from).map_err(io::Error::other)?;
    let length = i64::try_from(to.saturating_sub(from)).map_err(io::Error::other)?;
    match fallocate(file, FallocateFlags::FALLOC_FL_KEEP_SIZE, offset, length) {
        // File systems without preallocation report a full disk on the write itself.
        Ok(()) | Err(Errno::EOPNOTSUPP | Errno::ENOSYS) => Ok(()),
        Err(errno) => Err(errno.into()),
    }
}

#[cfg(not(target_os = "linux"))]
fn allocate(_file: &File, _from: u64, _to: u64) -> io::Result<()> {
    Ok(())
}
