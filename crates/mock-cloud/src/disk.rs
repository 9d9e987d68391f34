//! Stores the mock cloud's state in a directory. Writes are atomic, and survive a crash or a power
//! failure.
//!
//! The first line of the file is a whole state, and each further line has the changes of one write.
//! When these lines have become longer than the first one, the file is replaced.

use std::{
    fs::{self, File},
    io::{self, Write},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
};

use crate::state::{Change, State};

const STATE: &str = "state.json";
/// The file into which a whole state is written before it replaces [`STATE`].
const NEXT: &str = "state.json.next";
const LOCK: &str = "lock";
/// The least number of bytes that may be appended to a whole state before the file is replaced.
/// Without this minimum, a small state would be rewritten all the time.
const MIN_ROOM: usize = 64 * 1024;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{} is used by another mock-cloud; stop it or choose another --state", .0.display())]
    InUse(PathBuf),
    #[error("cannot {what} {}", path.display())]
    Io {
        what: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("{} is not a state this version can read; remove it to start empty", path.display())]
    Format {
        path: PathBuf,
        #[source]
        source: serde_json::Error,
    },
}

/// The state directory. Locked until this is dropped, so that only one cloud uses it.
#[derive(Debug)]
pub(crate) struct Disk {
    directory: PathBuf,
    /// How many more bytes may be appended. It is 0 at the start and after a failed write, because
    /// the file may then lack changes or end within a line.
    room: usize,
    _lock: File,
}

/// The next write, as JSON.
pub(crate) enum Update {
    Whole(Vec<u8>),
    Changes(Vec<u8>),
}

impl Disk {
    pub(crate) fn open(directory: &Path) -> Result<Self, Error> {
        fs::create_dir_all(directory).map_err(|e| io_error("create", directory, e))?;
        let path = directory.join(LOCK);
        let lock = File::create(&path).map_err(|e| io_error("create", &path, e))?;
        match lock.try_lock() {
            Ok(()) => Ok(Self {
                directory: directory.to_owned(),
                room: 0,
                _lock: lock,
            }),
            Err(fs::TryLockError::WouldBlock) => Err(Error::InUse(directory.to_owned())),
            Err(fs::TryLockError::Error(source)) => Err(io_error("lock", &path, source)),
        }
    }

    /// Reads the stored state. Returns `None` in a new directory.
    pub(crate) fn read(&self) -> Result<Option<State>, Error> {
        let path = self.directory.join(STATE);
        match fs::read(&path) {
            Ok(bytes) => parse(&bytes)
                .map(Some)
                .map_err(|source| Error::Format { path, source }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(io_error("read", &path, error)),
        }
    }

    /// Serializes the next write: the changes since the last one, or the whole state if no more may
    /// be appended. The caller has to pass the result to [`Disk::write`].
    pub(crate) fn prepare(&mut self, state: &mut State) -> Result<Update, Error> {
        let changes = state.take_changes();
        let update = if self.room == 0 {
            serde_json::to_vec(state).map(Update::Whole)
        } else {
            serde_json::to_vec(&changes).map(Update::Changes)
        };
        update.map_err(|source| {
            self.room = 0;
            let path = self.directory.join(STATE);
            Error::Format { path, source }
        })
    }

    /// Blocks until the update is on disk.
    pub(crate) fn write(&mut self, update: &Update) -> Result<(), Error> {
        let room = std::mem::take(&mut self.room);
        self.room = match update {
            Update::Whole(bytes) => {
                self.replace(bytes)?;
                bytes.len().max(MIN_ROOM)
            },
            Update::Changes(bytes) => {
                self.append(bytes)?;
                room.saturating_sub(bytes.len())
            },
        };
        Ok(())
    }

    fn append(&self, line: &[u8]) -> Result<(), Error> {
        let path = self.directory.join(STATE);
        let mut file = File::options()
            .append(true)
            .open(&path)
            .map_err(|e| io_error("open", &path, e))?;
        file.write_all(&[b"\n", line].concat())
            .map_err(|e| io_error("write", &path, e))?;
        file.sync_data().map_err(|e| io_error("sync", &path, e))
    }

    /// Replaces the file with a whole state, atomically.
    fn replace(&self, bytes: &[u8]) -> Result<(), Error> {
        let next = self.directory.join(NEXT);
        let path = self.directory.join(STATE);
        // The state contains passwords of proxies.
        let mut file = File::options()
            .create(true)
            .write(true)
            .truncate(true)
            .mode(0o600)
            .open(&next)
            .map_err(|e| io_error("create", &next, e))?;
        file.write_all(bytes)
            .map_err(|e| io_error("write", &next, e))?;
        file.sync_all().map_err(|e| io_error("sync", &next, e))?;
        fs::rename(&next, &path).map_err(|e| io_error("replace", &path, e))?;
        // Without this, a power failure could undo the rename.
        File::open(&self.directory)
            .and_then(|directory| directory.sync_all())
            .map_err(|e| io_error("sync", &self.directory, e))
    }
}

/// Reads the state in the first line, and applies the changes in the further lines.
fn parse(bytes: &[u8]) -> serde_json::Result<State> {
    let mut values = serde_json::Deserializer::from_slice(bytes).into_iter();
    // An empty file has no first value. Parsing it again gives the error for that.
    let mut state: State = values
        .next()
        .unwrap_or_else(|| serde_json::from_slice(bytes))?;
    let rest = bytes.get(values.byte_offset()..).unwrap_or_default();
    let mut lines = rest.trim_ascii().split(|byte| *byte == b'\n').peekable();
    while let Some(line) = lines.next() {
        match serde_json::from_slice::<Vec<Change>>(line) {
            Ok(changes) => changes.into_iter().for_each(|change| state.apply(change)),
            // A crash has interrupted the last write, so its calls were not answered.
            Err(error) if lines.peek().is_none() && !error.is_data() => {},
            Err(error) => return Err(error),
        }
    }
    Ok(state)
}

fn io_error(what: &'static str, path: &Path, source: io::Error) -> Error {
    Error::Io {
        what,
        path: path.to_owned(),
        source,
    }
}
