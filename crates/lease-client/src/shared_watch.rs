//! One watch for all leases that have the label of a client. It keeps their latest states, so a reader may come at any time.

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
    known: Mutex<Known>,
}

/// The state of the watch, and the leases that it has seen.
#[derive(Default)]
struct Known {
    is_running: bool,
    is_failing: bool,
    /// Until this time, each lease has a watch of its own.
    refused_until: Duration,
    /// `leases` are all that the client had at this resource version.
    version: u64,
    leases: HashMap<String, DynamicObject>,
    /// By the name of the lease. If a sender is dropped, the streams of its readers end.
    readers: HashMap<String, watch::Sender<()>>,
}

/// What an event says about its lease.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Presence {
    Exists,
    Deleted,
}

impl Default for SharedWatch {
    fn default() -> Self {
        Self {
            label: LeaseClient::new_name(),
            known: Mutex::default(),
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
        self.known.lock().is_failing
    }

    fn record_list(&self, version: u64, leases: Vec<DynamicObject>) {
        let mut known = self.known.lock();
        if version < known.version {
            // The store was restored, so the versions that the readers know mean nothing any more.
            known.readers.clear();
        }
        known.version = version;
        known.is_failing = false;
        known.leases = leases.into_iter().map(|it| (it.name_any(), it)).collect();
        for reader in known.readers.values() {
            reader.send_replace(());
        }
    }

    fn record_event(&self, lease: DynamicObject, presence: Presence) {
        let name = lease.name_any();
        let mut known = self.known.lock();
        known.version = known.version.max(version_of(&lease).unwrap_or(0));
        if let Some(reader) = known.readers.get(&name) {
            reader.send_replace(());
        }
        if presence == Presence::Exists {
            known.leases.insert(name, lease);
        } else {
            known.leases.remove(&name);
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
    /// Returns the next item of the stream, and the reader for the one after it.
    async fn next(mut self) -> Option<(Option<Lease>, Self)> {
        loop {
            {
                let known = self.client.shared_watch.known.lock();
                let latest = known.leases.get(&self.name);
                match latest.and_then(|it| Some((it, version_of(it)?))) {
                    Some((lease, version)) if version > self.version => {
                        let lease = Lease::new(lease.clone()).ok()?;
                        drop(known);
                        return Some((Some(lease), Self { version, ..self }));
                    },
                    None if known.version >= self.version => break,
                    Some(_) | None => {},
                }
            }
            self.changes.changed().await.ok()?;
        }
        // A lease also leaves the watch if somebody removes its label.
        let error = self.client.get(&self.name).await.err()?;
        let is_deleted = error.status().is_some_and(is_object_missing);
        is_deleted.then_some((None, self))
    }
}

impl LeaseClient {
    /// Like [`Self::changes`], but the stream outlasts an outage. Returns `None` if the lease needs a watch of its own.
    pub(crate) fn shared_changes(
        &self,
        lease: &Lease,
    ) -> Option<BoxStream<'static, Option<Lease>>> {
        let version = version_of(&lease.object).filter(|_| self.shared_watch.covers(lease))?;
        let mut known = self.shared_watch.known.lock();
        if self.closing.is_cancelled() || self.clock.elapsed() < known.refused_until {
            return None;
        }
        if !known.is_running {
            known.is_running = true;
            tokio::spawn(self.clone().run_shared_watch());
        }
        let name = lease.name().to_owned();
        let changes = known.readers.entry(name.clone()).or_default().subscribe();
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
            let refused_until = tokio::select! {
                () = &mut watch => Some(self.clock.elapsed() + RETRY_REFUSED_AFTER),
                () = self.closing.cancelled() => Some(Duration::ZERO),
                () = self.clock.sleep(IDLE_TIME) => None,
            };
            let mut known = self.shared_watch.known.lock();
            known.readers.retain(|_, it| !it.is_closed());
            if refused_until.is_some() || known.readers.is_empty() {
                *known = Known {
                    refused_until: refused_until.unwrap_or_default(),
                    ..Known::default()
                };
                return;
            }
        }
    }

    /// Lists and watches again and again, and returns only if the server does not allow that.
    async fn watch_until_refused(&self) {
        let mut short_watches = 0;
        loop {
            let started = self.clock.elapsed();
            let error = self.list_and_watch().await.err();
            let has_worked = self.shared_watch.known.lock().version > 0;
            if let Some(error) = &error {
                let is_refused = error.is_denied() || error.code() == Some(405);
                if is_refused && !(has_worked && self.may_be_starting(error)) {
                    return;
                }
            }
            self.shared_watch.known.lock().is_failing = error.is_some();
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
        let note = |error| self.note_outage(Error::Request { verb: "get", error });
        while let Some(Ok(event)) = events.next().await.map(|it| it.map_err(note)) {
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
