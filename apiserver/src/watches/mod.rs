//! Watches of proxies, pools, pods and quotas, which update the allocator and the
//! [cluster cache](crate::cluster::cache).
//!
//! A watch tries again while kube-apiserver does not respond, or does not know the kind.
//!
//! kube-apiserver needs seconds to list a large fleet, so the watches begin while the store is still being read. They keep
//! their events until the allocator is restored.

mod namespaces;
mod pods;
mod pools;
mod proxies;
mod quotas;

use std::collections::HashMap;
use std::fmt::Debug;
use std::hash::Hash;
use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt, stream};
use k8s_openapi::NamespaceResourceScope;
use kube::api::ObjectMeta;
use kube::runtime::utils::Backoff;
use kube::runtime::watcher::{self, Event};
use kube::{Client, Resource};
use runtime_kit::admin::{Health, ReadyFlag};
use runtime_kit::decode::{Decoded, Unreadable, identity};
use runtime_kit::tasks::Spawner;
use runtime_kit::watch::{self, CompleteList, Lists, Scope};
use serde::de::DeserializeOwned;
use tokio::sync::SetOnce;

pub use self::namespaces::watch_namespaces;
use self::pods::PodHandler;
use self::pools::PoolHandler;
use self::proxies::ProxyHandler;
use self::quotas::QuotaHandler;
use crate::cluster::cache::WatchState;
use crate::controllers::{ControllerContext, spawn};

const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The most events that the watches of a kind keep during the restore. They pause when they have that many.
const MAX_KEPT_EVENTS: usize = 20_000;

/// Watches that run, but do not handle their events yet.
pub struct Watches(Arc<SetOnce<ControllerContext>>);

impl Watches {
    /// Starts all watches. `health` is not ready until all objects were listed and handled.
    ///
    /// This process must already be the only one that can write to the store. Otherwise a list could be older than the
    /// state of a proxy that another process has acted on.
    pub fn start(
        spawner: &Spawner,
        health: &Health,
        client: &Client,
        namespaces: &[String],
    ) -> Self {
        let starter = Starter {
            spawner,
            health,
            client,
            scopes: Scope::of(namespaces),
            context: Arc::default(),
        };
        let all = watcher::Config::default();
        starter.start(PoolHandler, &all);
        starter.start(ProxyHandler, &all);
        starter.start(PodHandler, &all.clone().fields(pods::NOT_ENDED));
        starter.start(QuotaHandler, &all);
        Self(starter.context)
    }

    /// Passes the events so far, and all later ones, to a context that is restored.
    pub fn deliver_to(self, context: ControllerContext) {
        // Nobody has set it before, because this function consumes the watches.
        drop(self.0.set(context));
    }
}

struct Starter<'a> {
    spawner: &'a Spawner,
    health: &'a Health,
    client: &'a Client,
    scopes: Vec<Scope>,
    context: Arc<SetOnce<ControllerContext>>,
}

impl Starter<'_> {
    fn start<H: WatchHandler>(
        &self,
        handler: fn(ControllerContext) -> H,
        config: &watcher::Config,
    ) {
        let watches = self
            .scopes
            .iter()
            .map(|scope| (scope.clone(), scope.api(self.client)));
        let mut events =
            watch::decoded_events::<_, ConstantBackoff>(watches.collect(), config, H::UNNEEDED);
        let ready = self.health.ready_flag(H::PLURAL, "not listed yet");
        let lists = Lists::new(self.scopes.iter().cloned());
        let context = Arc::clone(&self.context);
        spawn(self.spawner, H::PLURAL, async move {
            let kept = keep_events(&mut events, context.wait()).await;
            let handler = handler(context.wait().await.clone());
            handle_events(stream::iter(kept).chain(events), lists, handler, ready).await;
        });
    }
}

/// Collects events until `end` completes, but at most [`MAX_KEPT_EVENTS`]. All others stay in the stream.
async fn keep_events<E>(events: &mut (impl Stream<Item = E> + Unpin), end: impl Future) -> Vec<E> {
    events.take(MAX_KEPT_EVENTS).take_until(end).collect().await
}

/// Handles the events of the watches of one kind.
trait WatchHandler: Send + Sync + 'static {
    type Object: Resource<DynamicType = (), Scope = NamespaceResourceScope>
        + Clone
        + Debug
        + DeserializeOwned
        + Send
        + 'static;
    /// Identifies an object.
    type Key: Eq + Hash + Send + 'static;

    /// Name of the kind in logs.
    const PLURAL: &'static str;

    /// Top-level fields that are not decoded.
    const UNNEEDED: &'static [&'static str] = &[];

    /// The key of an object. It is `None` without the uid or name, which every stored object has.
    fn key(metadata: &ObjectMeta) -> Option<Self::Key>;

    /// Handles an object that was listed, created or changed.
    fn applied(&self, key: &Self::Key, object: Self::Object);

    /// Handles a listed, created or changed object that cannot be decoded. If no part of it is readable, its last
    /// state stays.
    fn unreadable(&self, key: &Self::Key, object: Unreadable<Self::Object>) {
        if let Some(part) = object.readable_part {
            self.applied(key, part);
        }
    }

    fn deleted(&self, key: Self::Key) -> impl Future<Output = ()> + Send;

    /// Handles the end of a list. All objects of its scope that it lacks were deleted.
    fn listed(&self, list: CompleteList<Self::Key>) -> impl Future<Output = ()> + Send;

    fn set_state(&self, state: WatchState);
}

/// A delay between attempts that does not grow, so that a kind is watched soon after it was installed.
#[derive(Default)]
struct ConstantBackoff;

impl Iterator for ConstantBackoff {
    type Item = Duration;

    fn next(&mut self) -> Option<Duration> {
        Some(RETRY_DELAY)
    }
}

impl Backoff for ConstantBackoff {
    fn reset(&mut self) {}
}

/// Passes events to their handler until the process stops.
async fn handle_events<H: WatchHandler>(
    mut events: impl Stream<Item = (Scope, watcher::Result<Event<Decoded<H::Object>>>)> + Send + Unpin,
    mut lists: Lists<H::Key>,
    handler: H,
    ready: ReadyFlag,
) {
    let mut error_log = ErrorLog::new(H::PLURAL);
    // Set by the first complete list, or when the kind turns out not to be installed.
    let mut was_ready = false;
    while let Some((scope, event)) = events.next().await {
        match event {
            Ok(Event::Apply(object) | Event::InitApply(object)) => {
                if let Some(key) = H::key(identity(&object)) {
                    match object {
                        Ok(object) => handler.applied(&key, object),
                        Err(object) => handler.unreadable(&key, *object),
                    }
                    lists.add(&scope, key);
                }
            },
            Ok(Event::Delete(object)) => {
                let key = H::key(identity(&object));
                if let Some(key) = key {
                    handler.deleted(key).await;
                }
            },
            Ok(Event::Init) => lists.start(&scope),
            Ok(Event::InitDone) => {
                if let Some(list) = lists.finish(&scope) {
                    handler.listed(list).await;
                    handler.set_state(WatchState::Synced);
                    ready.set_ready();
                    was_ready = true;
                }
                error_log.note_recovery(&scope);
            },
            Err(error) => {
                // Only an error before the first list affects readiness.
                if !was_ready {
                    if is_installed(&error) {
                        let text = runtime_kit::chain(&error).to_string();
                        ready.set_unready(format!("{} cannot be read: {text}", H::PLURAL));
                    } else {
                        // The server is ready without this kind.
                        handler.set_state(WatchState::NotInstalled);
                        ready.set_ready();
                        was_ready = true;
                    }
                }
                error_log.note_error(scope, &error);
            },
        }
    }
}

/// Logs the errors of the watches of one kind, but not the same error again and again.
struct ErrorLog {
    plural: &'static str,
    /// The last error of each watch that is failing.
    last_errors: HashMap<Scope, String>,
}

impl ErrorLog {
    fn new(plural: &'static str) -> Self {
        Self {
            plural,
            last_errors: HashMap::new(),
        }
    }

    /// Logs an error, unless it is the same as the last one of this watch.
    fn note_error(&mut self, scope: Scope, error: &watcher::Error) {
        let text = runtime_kit::chain(error).to_string();
        if self.last_errors.get(&scope) == Some(&text) {
            return;
        }
        let plural = self.plural;
        let namespace = scope.namespace();
        if is_installed(error) {
            tracing::warn!(
                namespace,
                error = text,
                "{plural} cannot be watched, trying again"
            );
        } else {
            tracing::warn!("{plural} are not installed in this cluster, waiting");
        }
        self.last_errors.insert(scope, text);
    }

    /// Logs that a watch works again, if it has been failing.
    fn note_recovery(&mut self, scope: &Scope) {
        let earlier_error = self.last_errors.remove(scope);
        if earlier_error.is_some() {
            let namespace = scope.namespace();
            tracing::info!(namespace, "watching {} again", self.plural);
        }
    }
}

/// Whether kube-apiserver knows the kind.
fn is_installed(error: &watcher::Error) -> bool {
    match error {
        watcher::Error::InitialListFailed(kube::Error::Api(status))
        | watcher::Error::WatchStartFailed(kube::Error::Api(status)) => status.code != 404,
        watcher::Error::InitialListFailed(_)
        | watcher::Error::WatchStartFailed(_)
        | watcher::Error::WatchError(_)
        | watcher::Error::WatchFailed(_)
        | watcher::Error::NoResourceVersion => true,
    }
}

#[cfg(test)]
mod tests {
    use futures::channel::{mpsc, oneshot};

    use super::*;

    #[tokio::test]
    async fn events_before_the_end_are_kept_and_later_ones_stay_in_the_stream() {
        let (sender, mut events) = mpsc::unbounded();
        let (end, ended) = oneshot::channel();
        let mut keeping = Box::pin(keep_events(&mut events, ended));
        sender.unbounded_send(1).unwrap();
        sender.unbounded_send(2).unwrap();
        assert!(futures::poll!(&mut keeping).is_pending());
        end.send(()).unwrap();
        sender.unbounded_send(3).unwrap();
        assert_eq!(keeping.await, [1, 2]);
        assert_eq!(events.next().await, Some(3));
    }

    #[tokio::test]
    async fn events_beyond_the_limit_stay_in_the_stream() {
        let mut events = stream::iter(0..);
        let kept = keep_events(&mut events, std::future::pending::<()>()).await;
        assert_eq!(kept.len(), MAX_KEPT_EVENTS);
        assert_eq!(events.next().await, Some(MAX_KEPT_EVENTS));
    }
}
