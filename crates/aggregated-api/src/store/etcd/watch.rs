//! Watches of the etcd store. Each has a gRPC stream from etcd, which is opened again when it ends.
//!
//! etcd sends only changes under the watched prefix. To find out that there are no changes up to a later revision, a
//! watch sends a progress request, which etcd answers with the revision that the stream has reached. The watch asks
//! quickly if a reader waits for the revision, and otherwise after [`IDLE_PROGRESS_INTERVAL`].

use std::sync::Arc;
use std::time::Duration;

use futures::Stream;
use tokio::time::Instant;

use super::Shared;
use super::client::{WatchStream, unavailable};
use super::keys::{signed, unsigned};
use super::wire::{
    self, EventType, WatchCommand, WatchCreateRequest, WatchProgressRequest, WatchRequest,
    WatchResponse,
};
use crate::store::{Batch, Error, Event, Revision};

/// Interval of progress requests while a reader waits. etcd ignores them while it sends earlier events.
const URGENT_PROGRESS_INTERVAL: Duration = Duration::from_millis(10);
/// Delay of the first progress request while no reader waits.
const IDLE_PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
/// The delay before a stream is opened again. It doubles with each failure, up to [`MAX_RETRY_DELAY`].
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(50);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(2);

/// The state that a watch keeps from one batch to the next.
struct Watcher {
    shared: Arc<Shared>,
    prefix: String,
    /// All events up to this revision are delivered.
    after: Revision,
    /// The highest revision that this process has seen in any response of etcd.
    seen: tokio::sync::watch::Receiver<Revision>,
    /// The highest revision for which a reader waits.
    awaited_revision: tokio::sync::watch::Receiver<Revision>,
    connection: Option<Connection>,
    first_batch_sent: bool,
    ended: bool,
    /// Delay before the next attempt to connect.
    retry_delay: Duration,
    /// The value of `after` when the stream was last reopened because an event lacked its previous record (`prev_kv`).
    /// The stream is reopened only once for each such value.
    reopened_after: Option<Revision>,
}

struct Connection {
    stream: WatchStream,
    /// etcd's revision when it was opened.
    opened_at: Revision,
    /// Events of a response that is not complete yet.
    pending: Vec<wire::Event>,
    /// The last time that the stream was opened, delivered events, or was asked for progress.
    last_activity: Instant,
}

/// See [`Store::watch`](crate::store::Store::watch). The first batch comes at once. It is empty if there are no newer
/// events.
pub(super) fn stream(
    shared: Arc<Shared>,
    prefix: &str,
    after: Revision,
) -> impl Stream<Item = Result<Batch, Error>> + Send + 'static {
    let watcher = Watcher {
        seen: shared.restore_detector.subscribe(),
        awaited_revision: shared.awaited_revision.subscribe(),
        shared,
        prefix: prefix.to_owned(),
        after,
        connection: None,
        first_batch_sent: false,
        ended: false,
        retry_delay: FIRST_RETRY_DELAY,
        reopened_after: None,
    };
    futures::stream::unfold(watcher, |mut watcher| async move {
        if watcher.ended {
            return None;
        }
        let shared = Arc::clone(&watcher.shared);
        let next = tokio::select! {
            next = watcher.next() => next,
            () = shared.restore_detector.stopped() => {
                shared.restore_detector.check().and(Err(unavailable("the store has ended")))
            },
        };
        watcher.ended = next.is_err();
        Some((next, watcher))
    })
}

/// The reason why a watch has stopped waiting.
enum Woken {
    Response(Option<Result<WatchResponse, tonic::Status>>),
    ProgressDue,
    NewRevision,
}

impl Watcher {
    /// Waits for the next batch. Meanwhile, it connects when necessary and sends progress requests.
    async fn next(&mut self) -> Result<Batch, Error> {
        loop {
            let Some(connection) = &mut self.connection else {
                match self.open().await {
                    Ok(()) => {},
                    Err(Error::Unavailable { message, source }) => {
                        let error = Error::Unavailable { message, source };
                        let why = runtime_kit::chain(&error).to_string();
                        self.wait_before_retry(&why).await;
                    },
                    Err(error) => return Err(error),
                }
                continue;
            };
            // There are no newer events, so the first batch is empty.
            if !self.first_batch_sent && connection.opened_at <= self.after {
                return Ok(self.deliver(self.after, Vec::new()));
            }
            let seen = *self.seen.borrow_and_update();
            let awaited_revision = *self.awaited_revision.borrow_and_update();
            let interval = if self.after < awaited_revision.max(connection.opened_at) {
                Some(URGENT_PROGRESS_INTERVAL)
            } else if self.after < seen {
                Some(IDLE_PROGRESS_INTERVAL)
            } else {
                None
            };
            let due = interval.map(|interval| connection.last_activity + interval);
            let woken = tokio::select! {
                response = next_response(&mut connection.stream) => Woken::Response(response),
                () = sleep_until(due) => Woken::ProgressDue,
                Ok(()) = self.awaited_revision.changed() => Woken::NewRevision,
                Ok(()) = self.seen.changed(), if due.is_none() => Woken::NewRevision,
            };
            match woken {
                Woken::NewRevision => {},
                Woken::ProgressDue => {
                    connection.last_activity = Instant::now();
                    let command = WatchCommand::Progress(WatchProgressRequest {});
                    let request = WatchRequest {
                        command: Some(command),
                    };
                    if connection.stream.commands.try_send(request).is_err() {
                        tracing::debug!("a progress request to etcd was dropped");
                    }
                },
                Woken::Response(Some(Ok(response))) => {
                    if let Some(batch) = self.handle_response(response).await? {
                        return Ok(batch);
                    }
                },
                Woken::Response(Some(Err(status))) => self.reconnect(&status.to_string()).await,
                Woken::Response(None) => self.reconnect("etcd ended the stream").await,
            }
        }
    }

    /// Makes the next batch, and records that everything up to `revision` is delivered.
    fn deliver(&mut self, revision: Revision, events: Vec<Event>) -> Batch {
        self.first_batch_sent = true;
        self.after = revision;
        Batch { revision, events }
    }

    async fn reconnect(&mut self, why: &str) {
        self.connection = None;
        self.shared.client.use_next_for_watches();
        self.wait_before_retry(why).await;
    }

    /// Waits before the next attempt, longer each time.
    async fn wait_before_retry(&mut self, why: &str) {
        tracing::warn!(
            prefix = self.prefix,
            why,
            "a watch of etcd has ended and is opened again"
        );
        let jitter = self.retry_delay.mul_f64(rand::random_range(0.5..1.0));
        tokio::time::sleep(jitter).await;
        self.retry_delay = (self.retry_delay * 2).min(MAX_RETRY_DELAY);
    }

    /// Opens a stream that begins after the last delivered revision, and waits until etcd confirms it.
    async fn open(&mut self) -> Result<(), Error> {
        let (oldest, current) = self.shared.agreed_oldest().await?;
        if self.after < oldest {
            return Err(Error::Compacted {
                asked: self.after,
                oldest,
            });
        }
        if self.after > current {
            return Err(Error::Future {
                asked: self.after,
                current,
            });
        }
        let (key, range_end) = self.shared.keys.range(&self.prefix);
        let create = WatchCreateRequest {
            key,
            range_end,
            start_revision: signed(self.after + 1),
            prev_kv: true,
            fragment: true,
        };
        let request = WatchRequest {
            command: Some(WatchCommand::Create(create)),
        };
        let mut stream = self.shared.client.watch(request).await?;
        let created =
            tokio::time::timeout(self.shared.client.timeout(), next_response(&mut stream));
        match created.await {
            Ok(Some(Ok(response))) if response.created && !response.canceled => {},
            Ok(Some(Ok(response))) => {
                self.check_compacted(&response)?;
                return Err(unavailable(format!(
                    "etcd refused a watch: {}",
                    response.cancel_reason
                )));
            },
            Ok(Some(Err(status))) => {
                self.shared.client.use_next_for_watches();
                return Err(Error::Unavailable {
                    message: "etcd refused a watch".to_owned(),
                    source: Some(status.into()),
                });
            },
            Ok(None) | Err(_) => {
                self.shared.client.use_next_for_watches();
                return Err(unavailable("etcd does not respond to a watch"));
            },
        }
        self.connection = Some(Connection {
            stream,
            opened_at: current,
            pending: Vec::new(),
            last_activity: Instant::now(),
        });
        Ok(())
    }

    /// Returns an error if the response says that the history is compacted.
    fn check_compacted(&self, response: &WatchResponse) -> Result<(), Error> {
        if response.compact_revision > 0 {
            return Err(Error::Compacted {
                asked: self.after,
                oldest: unsigned(response.compact_revision),
            });
        }
        Ok(())
    }

    /// The batch of a response, if there is one.
    async fn handle_response(&mut self, response: WatchResponse) -> Result<Option<Batch>, Error> {
        if response.canceled {
            self.check_compacted(&response)?;
            self.reconnect(&response.cancel_reason).await;
            return Ok(None);
        }
        let Some(connection) = &mut self.connection else {
            return Ok(None);
        };
        self.retry_delay = FIRST_RETRY_DELAY;
        let revision = unsigned(response.header.unwrap_or_default().revision);
        let is_progress_report =
            response.events.is_empty() && connection.pending.is_empty() && !response.fragment;
        connection.pending.extend(response.events);
        if response.fragment {
            return Ok(None);
        }
        if is_progress_report {
            // The report brings nothing new, for example because this member lags behind the one that was used before.
            if revision <= self.after {
                return Ok(None);
            }
            self.shared.restore_detector.advance(revision);
            return Ok(Some(self.deliver(revision, Vec::new())));
        }
        connection.last_activity = Instant::now();
        let pending = std::mem::take(&mut connection.pending);
        let mut events = Vec::with_capacity(pending.len());
        for event in pending {
            let event = match self.event(event) {
                // A busy etcd can send the first events of a new watch without `prev_kv`. That looks like a
                // compaction, so the stream is opened once more before the error counts.
                Err(Error::Compacted { .. }) if self.reopened_after != Some(self.after) => {
                    self.reopened_after = Some(self.after);
                    self.connection = None;
                    return Ok(None);
                },
                event => event?,
            };
            if event.revision > self.after {
                events.push(event);
            }
        }
        let Some(last) = events.last().map(|event| event.revision) else {
            return Ok(None);
        };
        self.shared.restore_detector.advance(last);
        Ok(Some(self.deliver(last, events)))
    }

    /// Converts an event of etcd to one of the store.
    fn event(&self, event: wire::Event) -> Result<Event, Error> {
        let is_put = event.kind() == EventType::Put;
        let previous = event.prev_kv;
        let Some(kv) = event.kv else {
            return Err(Error::Corrupt(
                "etcd sent an event without a key".to_owned(),
            ));
        };
        let revision = unsigned(kv.mod_revision);
        let creates_key = is_put && kv.version == 1;
        if previous.is_none() && !creates_key {
            // The record before the change was compacted while the watch was behind.
            return Err(Error::Compacted {
                asked: self.after,
                oldest: revision,
            });
        }
        let keys = &self.shared.keys;
        Ok(Event {
            revision,
            key: keys.key(&kv.key)?,
            current: is_put.then(|| keys.record(kv)).transpose()?,
            previous: previous.map(|kv| keys.record(kv)).transpose()?,
        })
    }
}

async fn next_response(stream: &mut WatchStream) -> Option<Result<WatchResponse, tonic::Status>> {
    stream.responses.message().await.transpose()
}

async fn sleep_until(due: Option<Instant>) {
    match due {
        Some(due) => tokio::time::sleep_until(due).await,
        None => std::future::pending().await,
    }
}
