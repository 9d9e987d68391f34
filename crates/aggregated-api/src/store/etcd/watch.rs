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
use super::compaction::AgreedHistory;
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

/// The state that a watch keeps from one batch to the next. A watch is in one of three states:
///
/// - Without a `connection`, it opens one that continues after `delivered_until`. It tries again as long as etcd is
///   unavailable.
/// - With a `connection`, it turns etcd's responses into batches. When the stream breaks, it drops the connection.
/// - It has `ended` once it has returned an error.
struct Watcher {
    shared: Arc<Shared>,
    prefix: String,
    /// All events up to this revision are delivered. Only [`Self::deliver`] moves it.
    delivered_until: Revision,
    /// The highest revision that this process has seen in any response of etcd.
    seen: tokio::sync::watch::Receiver<Revision>,
    /// The highest revision for which a reader waits.
    awaited_revision: tokio::sync::watch::Receiver<Revision>,
    connection: Option<Connection>,
    first_batch_sent: bool,
    ended: bool,
    /// Delay before the next attempt to connect.
    retry_delay: Duration,
    /// The value of `delivered_until` when the stream was last reopened because an event lacked its previous record
    /// (`prev_kv`). The stream is reopened only once for each such value.
    reopened_after: Option<Revision>,
}

struct Connection {
    stream: WatchStream,
    /// etcd's revision when it was opened.
    opened_at: Revision,
    /// etcd splits a large response into *fragments*. These are the events of the fragments so far, which must not be
    /// delivered before the last one has come.
    pending: Vec<wire::Event>,
    /// The last time that the stream was opened, delivered events, or was asked for progress.
    last_activity: Instant,
}

impl Connection {
    /// When the next progress request is due, for a watch that has reached `delivered_until`. Returns `None` if no later
    /// revision is known. `awaited` is the highest revision for which a reader waits, and `seen` the highest of all.
    fn progress_due(
        &self,
        delivered_until: Revision,
        awaited: Revision,
        seen: Revision,
    ) -> Option<Instant> {
        // The events from before the stream was opened are urgent too, because the first batch must come at once.
        let urgent_revision = awaited.max(self.opened_at);
        if delivered_until < urgent_revision {
            Some(self.last_activity + URGENT_PROGRESS_INTERVAL)
        } else if delivered_until < seen {
            Some(self.last_activity + IDLE_PROGRESS_INTERVAL)
        } else {
            None
        }
    }

    /// Asks etcd which revision the stream has reached.
    fn request_progress(&mut self) {
        self.last_activity = Instant::now();
        let request = WatchRequest {
            command: Some(WatchCommand::Progress(WatchProgressRequest {})),
        };
        if self.stream.commands.try_send(request).is_err() {
            tracing::debug!("a progress request to etcd was dropped");
        }
    }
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
        delivered_until: after,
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
        let restore_detector = Arc::clone(&watcher.shared.restore_detector);
        let next = tokio::select! {
            next = watcher.next() => next,
            () = restore_detector.stopped() => match restore_detector.check() {
                Err(cause) => Err(cause),
                Ok(()) => Err(unavailable("the store has ended")),
            },
        };
        watcher.ended = next.is_err();
        Some((next, watcher))
    })
}

/// The reason why a watch has stopped waiting.
enum Woken {
    /// `None` means that etcd has ended the stream.
    Response(Option<Result<WatchResponse, tonic::Status>>),
    ProgressDue,
    /// `seen` or `awaited_revision` has risen, so the time of the next progress request has to be computed again.
    NewRevision,
}

impl Watcher {
    /// Waits for the next batch. Meanwhile, it connects when necessary and sends progress requests.
    async fn next(&mut self) -> Result<Batch, Error> {
        loop {
            let Some(connection) = &mut self.connection else {
                self.open_or_wait().await?;
                continue;
            };
            // There are no newer events, so the first batch is empty.
            if !self.first_batch_sent && connection.opened_at <= self.delivered_until {
                return Ok(self.deliver(self.delivered_until, Vec::new()));
            }
            let seen = *self.seen.borrow_and_update();
            let awaited_revision = *self.awaited_revision.borrow_and_update();
            let progress_due =
                connection.progress_due(self.delivered_until, awaited_revision, seen);
            let woken = tokio::select! {
                response = next_response(&mut connection.stream) => Woken::Response(response),
                () = sleep_until(progress_due) => Woken::ProgressDue,
                Ok(()) = self.awaited_revision.changed() => Woken::NewRevision,
                // A higher `seen` cannot bring forward a request that is already scheduled.
                Ok(()) = self.seen.changed(), if progress_due.is_none() => Woken::NewRevision,
            };
            match woken {
                Woken::NewRevision => {},
                Woken::ProgressDue => connection.request_progress(),
                Woken::Response(Some(Ok(response))) => {
                    if let Some(batch) = self.handle_response(response).await? {
                        return Ok(batch);
                    }
                },
                Woken::Response(Some(Err(status))) => {
                    self.disconnect_and_wait(&status.to_string()).await;
                },
                Woken::Response(None) => self.disconnect_and_wait("etcd ended the stream").await,
            }
        }
    }

    /// Makes the next batch, and records that everything up to `revision` is delivered.
    fn deliver(&mut self, revision: Revision, events: Vec<Event>) -> Batch {
        self.first_batch_sent = true;
        self.delivered_until = revision;
        Batch { revision, events }
    }

    /// Tries to open a stream. If etcd is unavailable, it only waits until the next attempt is due.
    async fn open_or_wait(&mut self) -> Result<(), Error> {
        match self.open().await {
            Err(error @ Error::Unavailable { .. }) => {
                let why = runtime_kit::chain(&error).to_string();
                self.wait_before_retry(&why).await;
                Ok(())
            },
            other => other,
        }
    }

    /// Drops a broken connection, switches to another member of etcd, and waits until the next attempt is due.
    async fn disconnect_and_wait(&mut self, why: &str) {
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
        let AgreedHistory { oldest, current } = self.shared.agreed_history().await?;
        if self.delivered_until < oldest {
            return Err(Error::Compacted {
                asked: self.delivered_until,
                oldest,
            });
        }
        if self.delivered_until > current {
            return Err(Error::Future {
                asked: self.delivered_until,
                current,
            });
        }
        let (key, range_end) = self.shared.keys.range(&self.prefix);
        let create = WatchCreateRequest {
            key,
            range_end,
            start_revision: signed(self.delivered_until + 1),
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
                asked: self.delivered_until,
                oldest: unsigned(response.compact_revision),
            });
        }
        Ok(())
    }

    /// Handles a response, which cancels the watch, has events or a fragment of them, or only reports progress.
    ///
    /// Returns `None` if there is no batch yet: the response has nothing new, more fragments follow, or the connection
    /// was dropped and has to be opened again. In each case, [`Self::next`] just continues its loop.
    async fn handle_response(&mut self, response: WatchResponse) -> Result<Option<Batch>, Error> {
        if response.canceled {
            self.check_compacted(&response)?;
            self.disconnect_and_wait(&response.cancel_reason).await;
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
            return Ok(self.deliver_progress(revision));
        }
        connection.last_activity = Instant::now();
        let received = std::mem::take(&mut connection.pending);
        self.deliver_events(received)
    }

    /// Makes the empty batch for a progress report.
    fn deliver_progress(&mut self, revision: Revision) -> Option<Batch> {
        // The report brings nothing new, for example because this member lags behind the one that was used before.
        if revision <= self.delivered_until {
            return None;
        }
        self.shared.restore_detector.advance(revision);
        Some(self.deliver(revision, Vec::new()))
    }

    /// Makes a batch of those received events that are not delivered yet. Returns `None` if there are none, or if the
    /// stream has to be opened again.
    fn deliver_events(&mut self, received: Vec<wire::Event>) -> Result<Option<Batch>, Error> {
        let mut events = Vec::with_capacity(received.len());
        for wire_event in received {
            let converted = self.convert_event(wire_event);
            // A busy etcd can send the first events of a new watch without `prev_kv`. That looks like a compaction, so
            // the stream is opened once more before the error counts.
            let looks_compacted = matches!(converted, Err(Error::Compacted { .. }));
            if looks_compacted && self.reopened_after != Some(self.delivered_until) {
                self.reopened_after = Some(self.delivered_until);
                self.connection = None;
                return Ok(None);
            }
            let event = converted?;
            if event.revision > self.delivered_until {
                events.push(event);
            }
        }
        let Some(last_revision) = events.last().map(|event| event.revision) else {
            return Ok(None);
        };
        self.shared.restore_detector.advance(last_revision);
        Ok(Some(self.deliver(last_revision, events)))
    }

    /// Converts an event of etcd to one of the store.
    fn convert_event(&self, event: wire::Event) -> Result<Event, Error> {
        let is_put = event.kind() == EventType::Put;
        let previous_kv = event.prev_kv;
        let Some(kv) = event.kv else {
            return Err(Error::Corrupt(
                "etcd sent an event without a key".to_owned(),
            ));
        };
        let revision = unsigned(kv.mod_revision);
        let creates_key = is_put && kv.version == 1;
        if previous_kv.is_none() && !creates_key {
            // The record before the change was compacted while the watch was behind.
            return Err(Error::Compacted {
                asked: self.delivered_until,
                oldest: revision,
            });
        }
        let keys = &self.shared.keys;
        let key = keys.key(&kv.key)?;
        let current = if is_put { Some(keys.record(kv)?) } else { None };
        let previous = previous_kv.map(|kv| keys.record(kv)).transpose()?;
        Ok(Event {
            revision,
            key,
            current,
            previous,
        })
    }
}

async fn next_response(stream: &mut WatchStream) -> Option<Result<WatchResponse, tonic::Status>> {
    stream.responses.message().await.transpose()
}

/// Sleeps until `due`, or forever if it is `None`.
async fn sleep_until(due: Option<Instant>) {
    match due {
        Some(due) => tokio::time::sleep_until(due).await,
        None => std::future::pending().await,
    }
}
