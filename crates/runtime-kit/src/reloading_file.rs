//! Files that are replaced while the process runs: certificates, tokens, databases.
//!
//! A [`ReloadingFile`] compares the content of its files with what it has read last. It does not
//! use file notifications, because they miss the changed symlink of a mounted Secret. An invalid
//! file is logged once, and the previous value stays in use.

use std::error::Error;
use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use parking_lot::Mutex;

use crate::clock::Clock;
use crate::error_text::chain;

/// The default time between two comparisons.
pub const RELOAD_INTERVAL: Duration = Duration::from_secs(10);

/// The size of the largest file whose content is compared. Of larger ones, only the metadata is.
const MAX_COMPARED_BYTES: u64 = 1024 * 1024;

/// A value that is read from one or more files, and read again when they change.
pub struct ReloadingFile<T, E> {
    paths: Vec<PathBuf>,
    load: Box<dyn Fn() -> Result<T, E> + Send + Sync>,
    current: ArcSwap<T>,
    last_read: Mutex<LastRead<E>>,
}

/// The outcome of the last attempt to load the files.
struct LastRead<E> {
    /// `None` if a file could not be read.
    fingerprint: Option<Fingerprint>,
    error: Option<Arc<E>>,
}

impl<T, E> ReloadingFile<T, E>
where
    T: Send + Sync + 'static,
    E: Error + Send + Sync + 'static,
{
    /// Calls `load`, which reads `paths`. Blocks the thread.
    ///
    /// # Errors
    /// `load` failed.
    pub fn open(
        paths: Vec<PathBuf>,
        load: impl Fn() -> Result<T, E> + Send + Sync + 'static,
    ) -> Result<Arc<Self>, E> {
        // Computed before the files are read, so that a write in between counts as a change.
        let fingerprint = Fingerprint::of(&paths).ok();
        let current = ArcSwap::from_pointee(load()?);
        Ok(Arc::new(Self {
            paths,
            load: Box::new(load),
            current,
            last_read: Mutex::new(LastRead {
                fingerprint,
                error: None,
            }),
        }))
    }

    /// The value of the last valid files.
    pub fn current(&self) -> Arc<T> {
        self.current.load_full()
    }

    /// Reads the files again if they have changed. Returns whether there is a new value.
    ///
    /// # Errors
    /// The files are invalid. [`Self::current`] does not change. Further calls return the same
    /// error until the files change again.
    pub async fn reload(self: &Arc<Self>) -> Result<bool, Arc<E>> {
        let file = Arc::clone(self);
        let reloaded = tokio::task::spawn_blocking(move || file.reload_blocking()).await;
        reloaded.unwrap_or_else(|error| {
            tracing::error!(files = ?self.paths, %error, "the files were not reloaded");
            Ok(false)
        })
    }

    fn reload_blocking(&self) -> Result<bool, Arc<E>> {
        let mut last_read = self.last_read.lock();
        let fingerprint = Fingerprint::of(&self.paths).ok();
        if fingerprint.is_some() && fingerprint == last_read.fingerprint {
            return last_read.error.clone().map_or(Ok(false), Err);
        }
        last_read.fingerprint = fingerprint;
        match (self.load)() {
            Ok(value) => {
                self.current.store(Arc::new(value));
                last_read.error = None;
                tracing::info!(files = ?self.paths, "reloaded");
                Ok(true)
            },
            Err(error) => {
                let text = chain(&error).to_string();
                let earlier = last_read.error.as_deref();
                if earlier.is_none_or(|earlier| chain(earlier).to_string() != text) {
                    tracing::warn!(files = ?self.paths, error = text, "keeping the previous value");
                }
                let error = Arc::new(error);
                last_read.error = Some(Arc::clone(&error));
                Err(error)
            },
        }
    }

    /// Reloads at an interval until the future is dropped.
    pub async fn watch(self: Arc<Self>, interval: Duration, clock: Arc<dyn Clock>) {
        loop {
            clock.sleep(interval).await;
            // `reload` logs the error.
            let _reloaded = self.reload().await;
        }
    }
}

impl<T, E> fmt::Debug for ReloadingFile<T, E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReloadingFile")
            .field("paths", &self.paths)
            .finish_non_exhaustive()
    }
}

/// A hash that shows whether files have changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fingerprint(u64);

impl Fingerprint {
    /// Reads the files, or the metadata of large ones. Blocks the thread.
    ///
    /// # Errors
    /// A file cannot be read.
    pub fn of(paths: &[PathBuf]) -> io::Result<Self> {
        let mut hasher = DefaultHasher::new();
        for path in paths {
            let file = std::fs::metadata(path)?;
            if file.is_file() && file.len() <= MAX_COMPARED_BYTES {
                std::fs::read(path)?.hash(&mut hasher);
            } else {
                let changed = (file.ctime(), file.ctime_nsec());
                (file.dev(), file.ino(), file.len(), changed).hash(&mut hasher);
            }
        }
        Ok(Self(hasher.finish()))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[derive(Debug, thiserror::Error)]
    enum NoNumber {
        #[error("cannot read it")]
        Read(#[source] io::Error),
        #[error("not a number")]
        Parse,
    }

    /// Opens a file that holds a number. Also returns a counter of how often the file was parsed.
    fn open(path: PathBuf) -> (Arc<ReloadingFile<u32, NoNumber>>, Arc<AtomicUsize>) {
        let parsed = Arc::new(AtomicUsize::new(0));
        let count = Arc::clone(&parsed);
        let load = {
            let path = path.clone();
            move || {
                let text = std::fs::read_to_string(&path).map_err(NoNumber::Read)?;
                count.fetch_add(1, Ordering::Relaxed);
                text.trim().parse().map_err(|_| NoNumber::Parse)
            }
        };
        let file = ReloadingFile::open(vec![path], load).expect("a number");
        (file, parsed)
    }

    #[tokio::test]
    async fn a_file_is_parsed_once_for_each_content_and_an_invalid_one_keeps_the_value() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("number");
        std::fs::write(&path, "1").expect("written");
        let (file, parsed) = open(path.clone());
        assert!(!file.reload().await.expect("unchanged"));

        std::fs::write(&path, "2").expect("written");
        assert!(file.reload().await.expect("another number"));
        assert_eq!(*file.current(), 2);

        std::fs::write(&path, "x").expect("written");
        for _ in 0..2 {
            let error = file.reload().await.expect_err("not a number");
            assert!(matches!(*error, NoNumber::Parse), "{error}");
        }
        assert_eq!(*file.current(), 2);
        // Each of "1", "2" and "x" was parsed once.
        assert_eq!(parsed.load(Ordering::Relaxed), 3);

        std::fs::remove_file(&path).expect("removed");
        let error = file.reload().await.expect_err("no file");
        assert!(matches!(*error, NoNumber::Read(_)), "{error}");
        assert_eq!(*file.current(), 2);
        std::fs::write(&path, "3").expect("written");
        assert!(file.reload().await.expect("back again"));
        assert_eq!(*file.current(), 3);
    }

    #[tokio::test]
    async fn a_large_file_that_is_replaced_is_read_again() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("number");
        let large = |digit: &str| format!("{digit}{}", " ".repeat(2 * 1024 * 1024));
        std::fs::write(&path, large("1")).expect("written");
        let (file, parsed) = open(path.clone());
        assert!(!file.reload().await.expect("unchanged"));
        assert_eq!(parsed.load(Ordering::Relaxed), 1);
        let next = folder.path().join("next");
        std::fs::write(&next, large("2")).expect("written");
        std::fs::rename(&next, &path).expect("replaced");
        assert!(file.reload().await.expect("another number"));
        assert_eq!(*file.current(), 2);
    }
}
