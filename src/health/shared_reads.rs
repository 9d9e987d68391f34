//! Lets the tasks of all proxies in a namespace share one read of the lease API. `login_lists` reads the live logins in this
//! way, and `rare_probes` the errors that crawlers have reported.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::OnceCell;

/// The latest read of each namespace.
pub(super) struct SharedReads<T>(Mutex<HashMap<String, Read<T>>>);

struct Read<T> {
    /// The monotonic time from which a new read is needed.
    expires: Duration,
    answer: Arc<OnceCell<T>>,
}

impl<T> Default for SharedReads<T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<T> SharedReads<T> {
    /// Returns the cell for the answer about this namespace. Each caller uses `get_or_init` on it, so the first one reads, and
    /// the others wait for that answer. If the last cell has expired, this creates a new one that lasts until `expires`.
    pub(super) fn cell(
        &self,
        namespace: &str,
        now: Duration,
        expires: Duration,
    ) -> Arc<OnceCell<T>> {
        let mut reads = self.0.lock();
        reads.retain(|_, read| now < read.expires);
        let read = reads.entry(namespace.to_owned()).or_insert_with(|| Read {
            expires,
            answer: Arc::default(),
        });
        Arc::clone(&read.answer)
    }
}
