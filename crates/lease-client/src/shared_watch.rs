//! One Kubernetes watch for all leases of a client, which finds them by the client's label.
//!
//! A *reader* follows one lease, for the task that holds it or waits for its proxy. The watch keeps the latest state of
//! each lease, so a reader misses nothing if it begins late.

use std::collections::HashMap;
use std::pin::pin;
use std::time::Duration;

use crawl_api::names::LABEL_CLIENT;
use futures::StreamExt;
use futures::stream::BoxStream;
use kube::ResourceExt;
use kube::api::{DynamicObject, ListParams, WatchParams};
use kube::core::WatchEvent;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::client::{RETRY_REFUSED_AFTER, WATCH_PAUSE};
use crate::{Error, Lease, LeaseClient, is_object_missing};

/// The interval at which the watch checks whether it still has a reader. If it has none, it ends.
const IDLE_TIME: Duration = Duration::from_secs(30);

pub(crate) struct SharedWatch {
    /// The value of [`LABEL_CLIENT`].
    pub(crate) label: String,
    state: Mutex<WatchState>,
}

/// The state of the watch, and the leases that it has seen.
#[derive(Default)]
struct WatchState {
    is_running: bool,
    is_failing: bool,
    /// Until this time, each lease has a watch of its own.
    refused_until: Duration,
    /// The resource version up to which `leases` is complete.
    version: u64,
    leases: HashMap<String, DynamicObject>,
    /// Wakes the readers of each lease, by its name. If a sender is dropped, the streams of its readers end.
    readers: HashMap<String, watch::Sender<()>>,
}

/// What an event says about its lease.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Presence {
    Exists,
    Deleted,
}

/// Why the task of the watch checks whether it should end.
#[derive(Clone, Copy)]
enum Wakeup {
    Refused { until: Duration },
    ClientClosed,
    IdleCheck,
}

impl Default for SharedWatch {
    fn default() -> Self {
        Self {
            label: LeaseClient::new_name(),
            state: Mutex::default(),
        }
    }
}

impl SharedWatch {
    /// Whether this lease has the client's label, so that the watch sees it.
    pub(crate) fn covers(&self, lease: &Lease) -> bool {
        lease.object.labels().get(LABEL_CLIENT) == Some(&self.label)
    }

    /// Whether the API is away, as far as this watch knows.
    pub(crate) fn is_failing(&self) -> bool {
        self.state.lock().is_failing
    }

    fn record_list(&self, version: u64, leases: Vec<DynamicObject>) {
        let mut state = self.state.lock();
        if version < state.version {
            // The store was restored, so the versions that the readers have seen mean nothing any more.
            state.readers.clear();
        }
        state.version = version;
        state.is_failing = false;
        state.leases = leases.into_iter().map(|it| (it.name_any(), it)).collect();
        for reader in state.readers.values() {
            reader.send_replace(());
        }
    }

    fn record_event(&self, lease: DynamicObject, presence: Presence) {
        let name = lease.name_any();
        let mut state = self.state.lock();
        state.version = state.version.max(version_of(&lease).unwrap_or(0));
        if let Some(reader) = state.readers.get(&name) {
            reader.send_replace(());
        }
        if presence == Presence::Exists {
            state.leases.insert(name, lease);
        } else {
            state.leases.remove(&name);
        }
    }
}

fn version_of(lease: &DynamicObject) -> Option<u64> {
    lease.metadata.resource_version.as_ref()?.parse().ok()
}

/// Follows one lease, which it has last seen with `version`.
struct Reader {
    client: LeaseClient,
    name: String,
    version: u64,
    changes: watch::Receiver<()>,
}

impl Reader {
    /// Returns the next item of the stream, and the reader for the one after it. The item is the lease's new state, or
    /// `None` if it was deleted. The outer `None` ends the stream.
    async fn next(mut self) -> Option<(Option<Lease>, Self)> {
        loop {
            {
                let state = self.client.shared_watch.state.lock();
                if let Some(object) = state.leases.get(&self.name)
                    && let Some(version) = version_of(object)
                {
                    if version > self.version {
                        let lease = Lease::new(object.clone()).ok()?;
                        drop(state);
                        return Some((Some(lease), Self { version, ..self }));
                    }
                } else if state.version >= self.version {
                    // The watch has caught up with this reader, and does not have the lease.
                    break;
                }
            }
            let has_watch_ended = self.changes.changed().await.is_err();
            if has_watch_ended {
                return None;
            }
        }
        // A request shows whether the lease was deleted, or whether somebody has removed its label.
        let read = self.client.get(&self.name).await;
        match read {
            Err(error) if error.status().is_some_and(is_object_missing) => Some((None, self)),
            Ok(_) | Err(_) => None,
        }
    }
}

impl LeaseClient {
    /// Like [`Self::changes`], but the stream outlasts an outage. Returns `None` if the lease needs a watch of its own.
    pub(crate) fn shared_changes(
        &self,
        lease: &Lease,
    ) -> Option<BoxStream<'static, Option<Lease>>> {
        if !self.shared_watch.covers(lease) {
            return None;
        }
        let version = version_of(&lease.object)?;
        let mut state = self.shared_watch.state.lock();
        if self.closing.is_cancelled() || self.clock.elapsed() < state.refused_until {
            return None;
        }
        if !state.is_running {
            state.is_running = true;
            tokio::spawn(self.clone().run_shared_watch());
        }
        let name = lease.name().to_owned();
        let changes = state.readers.entry(name.clone()).or_default().subscribe();
        let reader = Reader {
            client: self.clone(),
            name,
            version,
            changes,
        };
        Some(futures::stream::unfold(reader, Reader::next).boxed())
    }

    /// Runs the watch until it is refused, the client is closed or no reader is left.
    async fn run_shared_watch(self) {
        let mut watch = pin!(self.watch_until_refused());
        loop {
            let wakeup = tokio::select! {
                () = &mut watch => Wakeup::Refused { until: self.clock.elapsed() + RETRY_REFUSED_AFTER },
                () = self.closing.cancelled() => Wakeup::ClientClosed,
                () = self.clock.sleep(IDLE_TIME) => Wakeup::IdleCheck,
            };
            let mut state = self.shared_watch.state.lock();
            state.readers.retain(|_, it| !it.is_closed());
            let refused_until = match wakeup {
                Wakeup::IdleCheck if !state.readers.is_empty() => continue,
                Wakeup::IdleCheck | Wakeup::ClientClosed => Duration::ZERO,
                Wakeup::Refused { until } => until,
            };
            // Resetting the state ends the streams of all readers.
            *state = WatchState {
                refused_until,
                ..WatchState::default()
            };
            return;
        }
    }

    /// Lists and watches again and again, and returns only if the server does not allow that.
    async fn watch_until_refused(&self) {
        // The number of watches in a row that have failed or ended soon. The pause before the next one grows with it.
        let mut short_watches = 0;
        loop {
            let started = self.clock.elapsed();
            let error = self.list_and_watch().await.err();
            if error.as_ref().is_some_and(|it| self.is_lasting_refusal(it)) {
                return;
            }
            self.shared_watch.state.lock().is_failing = error.is_some();
            if error.is_none() && self.clock.elapsed() > started + WATCH_PAUSE.max {
                // The server ends each watch after some minutes.
                short_watches = 0;
            } else {
                short_watches += 1;
                let asked = error.map(|it| it.retry_after()).unwrap_or_default();
                let pause = WATCH_PAUSE.delay(short_watches).max(asked);
                self.clock.sleep(pause).await;
            }
        }
    }

    /// Whether the server does not allow the watch. If it has worked before, the server may just be starting.
    fn is_lasting_refusal(&self, error: &Error) -> bool {
        let is_refused = error.is_denied() || error.code() == Some(405);
        let has_worked = self.shared_watch.state.lock().version > 0;
        let may_pass = has_worked && self.may_be_starting(error);
        is_refused && !may_pass
    }

    #[expect(
        clippy::disallowed_methods,
        reason = "a DynamicObject is always readable, and a watcher would pause for up to a minute after an outage"
    )]
    /// Lists the client's leases, and follows their changes until the watch ends.
    async fn list_and_watch(&self) -> Result<(), Error> {
        let shared = &self.shared_watch;
        let selector = format!("{LABEL_CLIENT}={}", shared.label);
        let params = ListParams::default().labels(&selector);
        let list = self.once("get", self.api.list(&params)).await?;
        let version = list.metadata.resource_version.unwrap_or_default();
        shared.record_list(version.parse().unwrap_or(0), list.items);
        let params = WatchParams::default().labels(&selector).disable_bookmarks();
        let mut events = pin!(self.once("get", self.api.watch(&params, &version)).await?);
        while let Some(received) = events.next().await {
            let event = match received {
                Ok(event) => event,
                Err(error) => {
                    self.note_outage(Error::Request { verb: "get", error });
                    break;
                },
            };
            match event {
                WatchEvent::Added(lease) | WatchEvent::Modified(lease) => {
                    shared.record_event(lease, Presence::Exists);
                },
                WatchEvent::Deleted(lease) => shared.record_event(lease, Presence::Deleted),
                WatchEvent::Bookmark(_) | WatchEvent::Error(_) => break,
            }
        }
        Ok(())
    }
}
