//! Lists the objects of one resource for the dashboard, and caches the list. The result says
//! whether there are no objects, or whether they are forbidden or unavailable.

use std::cell::Cell;
use std::fmt::Debug;
use std::rc::Rc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::NamespaceResourceScope;
use kube::Resource;
use kube::api::ListParams;
use runtime_kit::{Clock, SystemClock};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::Mutex;

use crate::error::Error;
use crate::listing::Listing;
use crate::session::Session;

const PAGE_SIZE: u32 = 500;

/// A result is reused for the duration of its request times this factor, so a large fleet or a slow
/// server is asked less often.
const REUSE_FACTOR: u32 = 4;
const MIN_REUSE: Duration = Duration::from_secs(1);
const MAX_REUSE: Duration = Duration::from_secs(20);

/// The pause before a forbidden list of all namespaces is tried again, so that it does not fill the audit log.
const FORBIDDEN_FOR: Duration = Duration::from_mins(1);

/// How long the result of a [`Trial`] is reused.
const TRIAL_REUSE: Duration = Duration::from_secs(30);
/// The shorter time that applies if its subject has changed.
const CHANGED_TRIAL_REUSE: Duration = Duration::from_secs(10);

/// What every list needs: the connection, the namespaces to read, and the time.
pub(super) struct Reader {
    pub(super) session: Session,
    pub(super) all_namespaces: bool,
    pub(super) clock: SystemClock,
}

/// Whether the user could read a resource.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(tag = "state", rename_all = "camelCase")]
pub(super) enum Access {
    Read {
        time: Timestamp,
        /// The one namespace that was read, because the user has named it or may not list all.
        only: Option<String>,
    },
    Forbidden {
        message: String,
    },
    Unavailable {
        message: String,
    },
}

impl Access {
    pub(super) fn of_error(error: &Error) -> Self {
        let message = error.to_string();
        if error.is_forbidden() {
            Self::Forbidden { message }
        } else {
            Self::Unavailable { message }
        }
    }

    pub(super) fn is_read(&self) -> bool {
        matches!(self, Self::Read { .. })
    }

    pub(super) fn is_unavailable(&self) -> bool {
        matches!(self, Self::Unavailable { .. })
    }

    pub(super) fn covers_all(&self) -> bool {
        matches!(self, Self::Read { only: None, .. })
    }

    /// Whether an object of this namespace would be in the list.
    pub(super) fn covers(&self, namespace: &str) -> bool {
        matches!(self, Self::Read { only, .. } if only.as_ref().is_none_or(|only| only == namespace))
    }
}

/// The objects of one resource. There are none unless `access` is `Read`.
pub(super) struct Part<K> {
    pub(super) access: Access,
    pub(super) objects: Vec<K>,
    /// A message for each object that could not be decoded.
    pub(super) unreadable: Vec<String>,
}

/// A result that all open pages share.
pub(super) struct Cached<T> {
    /// The time until which the last result is reused, and that result.
    last: Mutex<Option<(Duration, Rc<T>)>>,
    min_reuse: Duration,
}

impl<T> Cached<T> {
    pub(super) fn new() -> Self {
        Self {
            last: Mutex::new(None),
            min_reuse: MIN_REUSE,
        }
    }

    /// Awaits `read` only if the last result is too old.
    pub(super) async fn get(&self, clock: &dyn Clock, read: impl Future<Output = T>) -> Rc<T> {
        let mut last = self.last.lock().await;
        let started = clock.elapsed();
        if let Some((_, value)) = last.as_ref().filter(|(until, _)| started < *until) {
            return Rc::clone(value);
        }
        let value = Rc::new(read.await);
        let ended = clock.elapsed();
        let reuse = (ended.saturating_sub(started) * REUSE_FACTOR).clamp(self.min_reuse, MAX_REUSE);
        *last = Some((ended + reuse, Rc::clone(&value)));
        value
    }
}

/// The result of requests that are too costly for each update of the page, such as dry runs. `S`
/// is their subject, which is what the result depends on.
pub(super) struct Trial<S, T> {
    /// When the last trial ended, its subject, and its result.
    last: Mutex<Option<(Duration, S, Rc<T>)>>,
}

impl<S: PartialEq, T> Trial<S, T> {
    pub(super) fn new() -> Self {
        Self {
            last: Mutex::new(None),
        }
    }

    /// Awaits `run` only if the last result is too old.
    pub(super) async fn get(
        &self,
        clock: &dyn Clock,
        subject: S,
        run: impl Future<Output = T>,
    ) -> Rc<T> {
        let mut last = self.last.lock().await;
        if let Some((ended, last_subject, result)) = last.as_ref() {
            let reuse = if *last_subject == subject {
                TRIAL_REUSE
            } else {
                CHANGED_TRIAL_REUSE
            };
            if clock.elapsed() < *ended + reuse {
                return Rc::clone(result);
            }
        }
        let result = Rc::new(run.await);
        *last = Some((clock.elapsed(), subject, Rc::clone(&result)));
        result
    }
}

/// Lists the objects of one resource, and keeps the last list.
pub(super) struct Source<K> {
    /// Returns the field selector for a list at this time.
    fields: Option<fn(Timestamp) -> String>,
    last: Cached<Part<K>>,
    /// Until this time, only the user's namespace is listed, because a list of all namespaces was
    /// forbidden.
    all_forbidden_until: Cell<Duration>,
}

impl<K> Source<K>
where
    K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>
        + Clone
        + Debug
        + DeserializeOwned,
{
    /// Creates the source of all objects of the resource.
    pub(super) fn all() -> Self {
        Self {
            fields: None,
            last: Cached::new(),
            all_forbidden_until: Cell::default(),
        }
    }

    /// Reuses each list for `MAX_REUSE`, which suits a resource that is large and changes slowly.
    pub(super) fn read_seldom(mut self) -> Self {
        self.last.min_reuse = MAX_REUSE;
        self
    }

    pub(super) fn with_fields(mut self, selector: fn(Timestamp) -> String) -> Self {
        self.fields = Some(selector);
        self
    }

    pub(super) async fn get(&self, reader: &Reader) -> Rc<Part<K>> {
        let read = Box::pin(async {
            self.read(reader).await.unwrap_or_else(|error| Part {
                access: Access::of_error(&error),
                objects: Vec::new(),
                unreadable: Vec::new(),
            })
        });
        self.last.get(&reader.clock, read).await
    }

    async fn read(&self, reader: &Reader) -> Result<Part<K>, Error> {
        let Reader { session, clock, .. } = reader;
        if reader.all_namespaces && clock.elapsed() >= self.all_forbidden_until.get() {
            match self.list(reader, None).await {
                Err(error) if error.is_forbidden() => {
                    let until = clock.elapsed() + FORBIDDEN_FOR;
                    self.all_forbidden_until.set(until);
                },
                result => return result,
            }
        }
        let only = Some(session.namespace.clone());
        self.list(reader, only).await
    }

    async fn list(&self, reader: &Reader, only: Option<String>) -> Result<Part<K>, Error> {
        let mut params = ListParams::default().limit(PAGE_SIZE);
        params.field_selector = self.fields.map(|selector| selector(reader.clock.now()));
        let mut objects = Vec::new();
        let mut unreadable = Vec::new();
        loop {
            let page = reader.session.list_raw(only.as_deref(), &params).await?;
            let listing = Listing::of(page.items);
            objects.extend(listing.readable);
            unreadable.extend(listing.unreadable.iter().map(ToString::to_string));
            params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
            if params.continue_token.is_none() {
                let time = reader.clock.now();
                return Ok(Part {
                    access: Access::Read { time, only },
                    objects,
                    unreadable,
                });
            }
        }
    }
}
