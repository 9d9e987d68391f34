//! Decides which events a client's watch gets. The module `http::watch` encodes them.
//!
//! A watch sends up to three things in order: the initial events, which are the objects that already exist; old changes
//! from the store, if the cache no longer has them; and the changes from the cache. In between come bookmarks, which are
//! events that only tell the client which revision it has reached.

use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;
use runtime_kit::clock::Clock;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::entry::Entry;
use super::kind_cache::{Change, ChangeKind};
use super::reader::Reader;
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

/// The state of one client's watch. It goes through these phases, and skips those that it does not need:
///
/// 1. It sends the bookmark after the initial events, if that is due. [`Self::start`] has returned their objects.
/// 2. While `store_history` is set, it sends old changes from the store.
/// 3. It sends the changes from the cache, and waits for more. That lasts until the time `end`, a shutdown or an error.
pub(crate) struct Watcher {
    resource: Arc<dyn StoredResource>,
    clock: Arc<dyn Clock>,
    shutdown: CancellationToken,
    /// Prefix of the keys that the client watches.
    prefix: String,
    options: ListOptions,
    /// Wakes the watch when an object of its kind changes.
    changed: watch::Receiver<()>,
    /// The client has got every change up to this revision. At first, it is the revision of the initial events.
    sent_until: Revision,
    /// An error that is sent as the only event.
    start_error: Option<ApiError>,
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
    /// Whether the watch has sent an error, or was stopped while it waited for the store. It is not set when phase 3 ends
    /// in the normal way, where [`Self::next`] just returns without an event.
    ended: bool,
}

/// Where a watch begins.
struct Beginning {
    /// The watch sends the changes after this revision.
    revision: Revision,
    /// The objects of the initial events.
    initial: Vec<Arc<Entry>>,
    /// An error that the client gets as an event.
    error: Option<ApiError>,
}

impl Beginning {
    /// Waits until the cache has the state that the client has requested, and begins there.
    async fn wait_for(
        resource: &dyn StoredResource,
        namespace: &str,
        options: &ListOptions,
        reader: &Reader,
    ) -> Result<Self, ApiError> {
        if options.initial_events {
            if let Err(error) = resource.wait_for(options.read_at).await {
                // As in kube-apiserver, this error is sent as an event.
                return Ok(Self {
                    revision: resource.kind_cache().snapshot().revision,
                    initial: Vec::new(),
                    error: Some(error),
                });
            }
            let unpaged = ListOptions {
                read_at: ReadAt::Any,
                limit: None,
                continue_from: None,
                ..options.clone()
            };
            let page = resource.read_page(namespace, &unpaged, reader).await?;
            return Ok(Self {
                revision: page.revision,
                initial: page.entries,
                error: None,
            });
        }
        let revision = match options.read_at {
            ReadAt::NotOlderThan(revision) | ReadAt::Exact(revision) => revision,
            ReadAt::Latest | ReadAt::Any => {
                resource.store_cache().wait_until_fresh().await?;
                resource.kind_cache().snapshot().revision
            },
        };
        Ok(Self {
            revision,
            initial: Vec::new(),
            error: None,
        })
    }
}

impl Watcher {
    /// Starts a watch of the objects in `namespace`, or in all namespaces if it is empty. It also returns the objects of the
    /// initial events, which the caller sends first.
    ///
    /// # Errors
    /// The cache does not reach the state that the watch begins with, or the user has too many unread lists.
    pub(crate) async fn start(
        resource: Arc<dyn StoredResource>,
        namespace: &str,
        options: ListOptions,
        clock: Arc<dyn Clock>,
        shutdown: CancellationToken,
        reader: &Reader,
    ) -> Result<(Self, Vec<Arc<Entry>>), ApiError> {
        let prefix = resource.key_prefix(namespace);
        let Beginning {
            revision: sent_until,
            initial,
            error: start_error,
        } = Beginning::wait_for(&*resource, namespace, &options, reader).await?;
        let now = clock.elapsed();
        let end = now + options.watch_timeout.unwrap_or_else(random_duration);
        let is_in_cache =
            options.initial_events || resource.kind_cache().has_history_after(sent_until);
        let store_history = if is_in_cache {
            None
        } else {
            let store = resource.store_cache().store();
            Some(StoreHistory::new(&**store, &prefix, sent_until))
        };
        let watcher = Self {
            store_history,
            is_initial_bookmark_due: options.initial_events && options.bookmarks,
            changed: resource.kind_cache().subscribe(),
            prefix,
            sent_until,
            start_error,
            end,
            next_bookmark: next_bookmark(now, end),
            last_bookmark: sent_until,
            ended: false,
            options,
            resource,
            clock,
            shutdown,
        };
        Ok((watcher, initial))
    }

    /// Waits for the next events, which all come from one phase, and calls `send` for each of them. If `send` was not
    /// called, the watch has ended.
    ///
    /// `send` always takes its event, and returns whether it wants more in this call. After `false`, the next call
    /// continues with the following event. The exception is a batch from the store, which is always sent whole, because
    /// it cannot be read again.
    pub(crate) async fn next(&mut self, send: &mut impl FnMut(WatchEvent<'_>) -> bool) {
        if let Some(error) = self.start_error.take() {
            self.fail(&error, send);
        }
        while !self.ended {
            if self.is_initial_bookmark_due {
                self.send_initial_bookmark(send);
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
            let sent_from_cache = self.send_from_cache(send);
            if sent_from_cache {
                return;
            }
            let now = self.clock.elapsed();
            let is_time_over = now >= self.end;
            if is_time_over {
                return;
            }
            let sent_bookmark = self.send_bookmark_if_due(now, send);
            if sent_bookmark {
                return;
            }
            let goes_on = self.wait_for_change_or_timer(now).await;
            if !goes_on {
                return;
            }
        }
    }

    /// Waits until an object changes, a bookmark is due, or the time of the watch is over. Returns `false` if the server
    /// shuts down or the cache is gone.
    async fn wait_for_change_or_timer(&mut self, now: Duration) -> bool {
        let wake_at = if self.options.bookmarks {
            self.end.min(self.next_bookmark)
        } else {
            self.end
        };
        tokio::select! {
            () = self.shutdown.cancelled() => false,
            () = self.clock.sleep(wake_at.saturating_sub(now)) => true,
            changed = self.changed.changed() => changed.is_ok(),
        }
    }

    /// Whether the watch goes on, and has no events to send now.
    pub(crate) fn is_up_to_date(&self) -> bool {
        let next = self.resource.kind_cache().changes_after(self.sent_until, 1);
        let has_sent_all_changes = next.is_ok_and(|next| next.changes.is_empty());
        !self.is_initial_bookmark_due && has_sent_all_changes && !self.ended
    }

    /// Sends an error, which ends the watch.
    fn fail(&mut self, error: &ApiError, send: &mut impl FnMut(WatchEvent<'_>) -> bool) {
        self.ended = true;
        send(WatchEvent::Error(error));
    }

    /// Sends the bookmark that tells the client that it has got all initial events.
    fn send_initial_bookmark(&mut self, send: &mut impl FnMut(WatchEvent<'_>) -> bool) {
        self.is_initial_bookmark_due = false;
        self.last_bookmark = self.sent_until;
        send(WatchEvent::Bookmark {
            revision: self.sent_until,
            ends_initial_events: true,
        });
    }

    /// If the time for a bookmark has come, schedules the next one, and sends this one unless it would repeat the last.
    /// Returns whether it was sent.
    fn send_bookmark_if_due(
        &mut self,
        now: Duration,
        send: &mut impl FnMut(WatchEvent<'_>) -> bool,
    ) -> bool {
        let is_due = self.options.bookmarks && now >= self.next_bookmark;
        if !is_due {
            return false;
        }
        self.next_bookmark = next_bookmark(now, self.end);
        if self.sent_until <= self.last_bookmark {
            return false;
        }
        self.last_bookmark = self.sent_until;
        send(WatchEvent::Bookmark {
            revision: self.sent_until,
            ends_initial_events: false,
        });
        true
    }

    /// Sends the next changes from the store, until the history in the cache has all later ones. Returns whether it sent
    /// any event, which may be an error. At a shutdown, or when the time is over, it ends the watch without an event.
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

    /// Sends changes from the history in the cache, or the error 410 if it has dropped some of them. Returns whether it
    /// sent anything.
    fn send_from_cache(&mut self, send: &mut impl FnMut(WatchEvent<'_>) -> bool) -> bool {
        let mut sent_any = false;
        loop {
            let cache = self.resource.kind_cache();
            let new = match cache.changes_after(self.sent_until, CHANGES_PER_READ) {
                Ok(new) => new,
                Err(oldest) => {
                    let error = too_old(self.sent_until, oldest);
                    self.fail(&error, send);
                    return true;
                },
            };
            for change in &new.changes {
                // The watch can stop after any change, because no two objects change in the same revision.
                self.sent_until = change.revision;
                if let Some((kind, entry)) = self.visible_change(change) {
                    sent_any = true;
                    let wants_more = send(WatchEvent::Object(kind, &entry));
                    if !wants_more {
                        return true;
                    }
                }
            }
            self.sent_until = new.revision;
            // If the selectors have hidden all of these changes, the loop reads the next ones.
            if sent_any || new.changes.is_empty() {
                return sent_any;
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
        let selectable = &self.resource.info().selectable_fields;
        let is_deleted = change.kind == ChangeKind::Deleted;
        let matches_now = !is_deleted && entry.matches(&self.options, selectable);
        // The client knows the object only if its previous state matched.
        let known_state = change
            .previous
            .as_ref()
            .filter(|previous| previous.matches(&self.options, selectable));
        match known_state {
            None if matches_now => Some((ChangeKind::Added, Arc::clone(entry))),
            None => None,
            Some(_) if matches_now => Some((ChangeKind::Modified, Arc::clone(entry))),
            Some(_) if is_deleted => Some((ChangeKind::Deleted, Arc::clone(entry))),
            Some(previous) => {
                let last_matching = Arc::new(previous.with_revision(change.revision));
                Some((ChangeKind::Deleted, last_matching))
            },
        }
    }
}

/// The duration of a watch without `timeoutSeconds`. It is random, so that the clients do not all reconnect at once.
fn random_duration() -> Duration {
    let extra_seconds = rand::rng().random_range(0..MIN_DURATION.as_secs());
    MIN_DURATION + Duration::from_secs(extra_seconds)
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
