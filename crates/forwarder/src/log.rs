//! Writes warnings, and limits how often each kind appears, however many connections cause it.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use runtime_kit::Clock;

/// The shortest time between two warnings of the same kind.
const INTERVAL: Duration = Duration::from_secs(30);

/// A function that gets each line of a log.
pub(crate) type Sink = Arc<dyn Fn(&str) + Send + Sync>;

pub(crate) struct Log {
    sink: Sink,
    clock: Arc<dyn Clock>,
    /// When each kind was last written.
    written: Mutex<HashMap<String, Duration>>,
    written_once: Mutex<HashSet<String>>,
}

impl Log {
    pub(crate) fn new(sink: Sink, clock: Arc<dyn Clock>) -> Self {
        Self {
            sink,
            clock,
            written: Mutex::default(),
            written_once: Mutex::default(),
        }
    }

    /// Writes `text`, unless a warning of the same `kind` was written during the last [`INTERVAL`].
    pub(crate) fn warn(&self, kind: &str, text: &str) {
        let now = self.clock.elapsed();
        {
            let mut written = self.written.lock();
            written.retain(|_, at| now < *at + INTERVAL);
            if written.contains_key(kind) {
                return;
            }
            written.insert(kind.to_owned(), now);
        }
        (self.sink)(text);
    }

    /// Warns of something that does not change while the forwarder runs, such as a missing permission.
    pub(crate) fn warn_once(&self, text: &str) {
        let is_new = self.written_once.lock().insert(text.to_owned());
        if is_new {
            (self.sink)(text);
        }
    }
}
