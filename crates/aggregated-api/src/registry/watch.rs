//! Decides which events a client's watch gets. The module `http::watch` encodes them.
//!
//! A watch sends up to three things in order: the initial events, which are the objects that already exist; old changes
//! from the store, if the cache no longer has them; and the changes from the cache. In between come bookmarks, which are
//! events that only tell the client which revision it has reached.

use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;
use runtime_kit::clock::Clock;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::entry::Entry;
use super::kind_cache::{Change, ChangeKind, Snapshot};
use super::resource::StoredResource;
use super::store_history::{StoreHistory, too_old};
use crate::error::ApiError;
use crate::options::{ListOptions, ReadAt};
use crate::store::Revision;

/// The number of changes that a watch reads from the history at a time.
const CHANGES_PER_READ: usize = 256;
/// Shortest duration of a watch without `timeoutSeconds`. The longest is twice as long.
const MIN_DURATION: Duration = Duration::from_mins(30);
/// The time between two bookmarks.
const BOOKMARK_INTERVAL: Duration = Duration::from_mins(1);
/// How long before its end a watch sends the last bookmark.
const LAST_BOOKMARK_BEFORE_END: Duration = Duration::from_secs(2);

pub(crate) enum WatchEvent<'a> {
    Object(ChangeKind, &'a Arc<Entry>),
    Bookmark {
        revision: Revision,
        ends_initial_events: bool,
    },
    /// Ends the watch.
    Error(&'a ApiError),
}

/// The state of one client's watch.
pub(crate) struct Watcher {
    resource: Arc<dyn StoredResource>,
    clock: Arc<dyn Clock>,
    shutdown: CancellationToken,
    /// Prefix of the keys that the client watches.
    prefix: String,
    options: ListOptions,
    /// Wakes the watch when an object of its kind changes.
    changed: watch::Receiver<()>,
    /// The client has got every event up to this revision.
    sent_until: Revision,
    /// An error that is sent as the only event.
    error: Option<ApiError>,
    initial: Option<InitialState>,
    /// Changes that are older than the history in the cache. `None` when all of them are sent.
    store_history: Option<StoreHistory>,
    /// Whether the bookmark after the initial events is still to be sent.
    is_initial_bookmark_due: bool,
    /// When the watch ends, by [`Clock::elapsed`].
    end: Duration,
    /// When the next bookmark is due, by [`Clock::elapsed`].
    next_bookmark: Duration,
    /// The revision of the last bookmark. The next one is only sent if the watch has advanced since.
    last_bookmark: Revision,
    ended: bool,
}

/// The initial events that are not sent yet.
struct InitialState {
    snapshot: Snapshot,
    /// Key of the last object that was sent; at first the prefix.
    after: Arc<str>,
}

impl Watcher {
    /// Starts a watch of the objects in `namespace`, or in all namespaces if it is empty.
    ///
    /// # Errors
    /// The cache does not reach the state that the watch begins with.
    pub(crate) async fn start(
        resource: Arc<dyn StoredResource>,
        namespace: &str,
        options: ListOptions,
        clock: Arc<dyn Clock>,
        shutdown: CancellationToken,
    ) -> Result<Self, ApiError> {
        let prefix = resource.key_prefix(namespace);
        let mut error = None;
        let mut initial = None;
        let sent_until = if options.initial_events {
            // As in kube-apiserver, this error is sent as an event.
            error = resource.wait_for(options.read_at).await.err();
            let snapshot = resource.kind_cache().snapshot();
            let revision = snapshot.revision;
            initial = Some(InitialState {
                after: prefix.as_str().into(),
                snapshot,
            });
            revision
        } else {
            match options.read_at {
                ReadAt::NotOlderThan(revision) | ReadAt::Exact(revision) => revision,
                ReadAt::Latest | ReadAt::Any => {
                    resource.store_cache().wait_until_fresh().await?;
                    resource.kind_cache().snapshot().revision
                },
            }
        };
        let now = clock.elapsed();
        let duration = options.watch_timeout.unwrap_or_else(|| {
            MIN_DURATION + Duration::from_secs(rand::rng().random_range(0..MIN_DURATION.as_secs()))
        });
        let end = now + duration;
        let in_cache = initial.is_some() || resource.kind_cache().has_history_after(sent_until);
        let store = resource.store_cache().store();
        let store_history = (!in_cache).then(|| StoreHistory::new(&**store, &prefix, sent_until));
        Ok(Self {
            store_history,
            is_initial_bookmark_due: options.initial_events && options.bookmarks,
            changed: resource.kind_cache().subscribe(),
            prefix,
            sent_until,
            error,
            initial,
            end,
            next_bookmark: next_bookmark(now, end),
            last_bookmark: sent_until,
            ended: false,
            options,
            resource,
            clock,
            shutdown,
        })
    }

    /// Waits for events, and calls `send` for each of them until it returns false or there are no more. If `send` was not
    /// called, the watch has ended.
    pub(crate) async fn next(&mut self, send: &mut impl FnMut(WatchEvent<'_>) -> bool) {
        if let Some(error) = self.error.take() {
            self.fail(&error, send);
        }
        while !self.ended {
            let sent_initial = self.send_initial(send);
            if sent_initial {
                return;
            }
            if self.store_history.is_some() {
                let sent_from_store = self.send_from_store(send).await;
                if sent_from_store {
                    return;
                }
                continue;
            }
            // This comes before the history is read, so that no change in between is missed.
            self.changed.mark_unchanged();
            match self.send_changes(send) {
                Ok(true) => return,
                Ok(false) => {},
                Err(oldest) => return self.fail(&too_old(self.sent_until, oldest), send),
            }
            let now = self.clock.elapsed();
            if now >= self.end {
                return;
            }
            if self.options.bookmarks && now >= self.next_bookmark {
                self.next_bookmark = next_bookmark(now, self.end);
                if self.sent_until > self.last_bookmark {
                    let ends_initial_events = false;
                    return self.send_bookmark(ends_initial_events, send);
                }
            }
            let wake = if self.options.bookmarks {
                self.end.min(self.next_bookmark)
            } else {
                self.end
            };
            tokio::select! {
                () = self.shutdown.cancelled() => return,
                () = self.clock.sleep(wake.saturating_sub(now)) => {},
                changed = self.changed.changed() => if changed.is_err() { return },
            }
        }
    }

    /// Whether the watch goes on, and has no events to send now.
    pub(crate) fn is_up_to_date(&self) -> bool {
        let next = self.resource.kind_cache().changes_after(self.sent_until, 1);
        let has_started = self.initial.is_none() && !self.is_initial_bookmark_due;
        has_started && !self.ended && next.is_ok_and(|next| next.changes.is_empty())
    }

    fn fail(&mut self, error: &ApiError, send: &mut impl FnMut(WatchEvent<'_>) -> bool) {
        self.ended = true;
        send(WatchEvent::Error(error));
    }

    fn send_bookmark(
        &mut self,
        ends_initial_events: bool,
        send: &mut impl FnMut(WatchEvent<'_>) -> bool,
    ) {
        self.last_bookmark = self.sent_until;
        send(WatchEvent::Bookmark {
            revision: self.sent_until,
            ends_initial_events,
        });
    }

    /// Sends initial events, then their bookmark. Returns whether it sent any.
    fn send_initial(&mut self, send: &mut impl FnMut(WatchEvent<'_>) -> bool) -> bool {
        let mut sent_any = false;
        if let Some(mut initial) = self.initial.take() {
            let rest = (Bound::Excluded(&initial.after), Bound::Unbounded);
            let mut resume_after = None;
            for (key, entry) in initial.snapshot.objects.range::<_, Arc<str>>(rest) {
                if !key.starts_with(&self.prefix) {
                    break;
                }
                if entry.matches(&self.options) {
                    sent_any = true;
                    let wants_more = send(WatchEvent::Object(ChangeKind::Added, entry));
                    if !wants_more {
                        resume_after = Some(Arc::clone(key));
                        break;
                    }
                }
            }
            if let Some(after) = resume_after {
                initial.after = after;
                self.initial = Some(initial);
            }
        }
        if !sent_any && self.is_initial_bookmark_due {
            self.is_initial_bookmark_due = false;
            let ends_initial_events = true;
            self.send_bookmark(ends_initial_events, send);
            return true;
        }
        sent_any
    }

    /// Sends the next changes from the store, until the history in the cache has all later ones. Returns whether it sent
    /// any.
    async fn send_from_store(&mut self, send: &mut impl FnMut(WatchEvent<'_>) -> bool) -> bool {
        let Some(history) = &mut self.store_history else {
            return false;
        };
        let remaining = self.end.saturating_sub(self.clock.elapsed());
        let next = tokio::select! {
            () = self.shutdown.cancelled() => None,
            () = self.clock.sleep(remaining) => None,
            next = history.next() => Some(next),
        };
        let (changes, revision) = match next {
            Some(Ok(next)) => next,
            Some(Err(error)) => {
                self.fail(&error, send);
                return true;
            },
            None => {
                self.ended = true;
                return false;
            },
        };
        let mut sent_any = false;
        for change in &changes {
            if let Some((kind, entry)) = self.visible_change(change) {
                send(WatchEvent::Object(kind, &entry));
                sent_any = true;
            }
        }
        self.sent_until = revision;
        if self.resource.kind_cache().has_history_after(revision) {
            self.store_history = None;
        }
        sent_any
    }

    /// Sends changes from the history in the cache. Returns whether it sent any.
    ///
    /// # Errors
    /// The history has dropped some of them. The error is the oldest revision that a watch can start from.
    fn send_changes(
        &mut self,
        send: &mut impl FnMut(WatchEvent<'_>) -> bool,
    ) -> Result<bool, Revision> {
        let mut sent_any = false;
        loop {
            let cache = self.resource.kind_cache();
            let new = cache.changes_after(self.sent_until, CHANGES_PER_READ)?;
            for change in &new.changes {
                self.sent_until = change.revision;
                if let Some((kind, entry)) = self.visible_change(change) {
                    sent_any = true;
                    let wants_more = send(WatchEvent::Object(kind, &entry));
                    if !wants_more {
                        return Ok(true);
                    }
                }
            }
            self.sent_until = new.revision;
            if sent_any || new.changes.is_empty() {
                return Ok(sent_any);
            }
        }
    }

    /// The event that this client gets for a change. When an object starts to match the selector, it is added. When it no
    /// longer matches, it is deleted.
    fn visible_change(&self, change: &Change) -> Option<(ChangeKind, Arc<Entry>)> {
        let entry = &change.entry;
        if !entry.key.starts_with(&self.prefix) {
            return None;
        }
        let deleted = change.kind == ChangeKind::Deleted;
        let matches = !deleted && entry.matches(&self.options);
        let previous = change
            .previous
            .as_ref()
            .filter(|previous| previous.matches(&self.options));
        // The client knows the object only if its previous state matched.
        let Some(previous) = previous else {
            return matches.then(|| (ChangeKind::Added, Arc::clone(entry)));
        };
        if matches {
            Some((ChangeKind::Modified, Arc::clone(entry)))
        } else if deleted {
            Some((ChangeKind::Deleted, Arc::clone(entry)))
        } else {
            let last_matching = Arc::new(previous.with_revision(change.revision));
            Some((ChangeKind::Deleted, last_matching))
        }
    }
}

/// When the next bookmark is due: after the usual interval, or shortly before the `end` of the watch if that is earlier.
fn next_bookmark(now: Duration, end: Duration) -> Duration {
    let regular = now + BOOKMARK_INTERVAL;
    let last = end.saturating_sub(LAST_BOOKMARK_BEFORE_END);
    if last > now {
        regular.min(last)
    } else {
        regular
    }
}
