//! What the operator remembers about each Proxy from one *pass* (one reconciliation) to the next.
//! All of it is lost at a restart, which only makes the operator repeat a call or a read.
//!
//! The facts are independent of each other, and each has its own methods:
//!
//! | fact | purpose | written by | read by |
//! |---|---|---|---|
//! | backoff | no calls after a failure | `start_backoff`, `end_backoff_if` | `backoff` |
//! | credentials | they outlive a change of their Secret | `record_credentials` | `credentials` |
//! | console | it is read once for each instance | `record_console` | `console` |
//! | not found | a new instance may appear late | `record_not_found`, `forget_not_found` | `record_not_found` |
//! | delete | it is not repeated in each pass | `record_delete` | `awaits_deletion` |
//! | creates | whether to search for an instance | `set_creates`, `creates` | `creates` |
//! | unpublished | the first address waits for probes | `record_unpublished`, `forget_unpublished` | `record_unpublished` |
//! | watched | timeouts start anew after an excuse | `watched_for`, `stop_watching` | `watched_for` |
//! | pool's history | a deleted member does not wait for it for ever | `waited_for_pool` | `waited_for_pool` |
//!
//! In this file, times are monotonic, and `elapsed` is the present time.

use std::collections::HashMap;
use std::time::Duration;

use crawl_api::endpoint::Endpoint;
use crawl_api::proxy::Proxy;
use kube::ResourceExt;
use parking_lot::Mutex;

use super::failure::ProvisioningFailure;
use super::instance_credentials::InstanceCredentials;
use super::object;
use crate::instance_facts;

/// The time for which an accepted delete is not repeated. Some clouds show the instance unchanged until it is gone.
const DELETE_PAUSE: Duration = Duration::from_mins(1);

/// The states of all Proxies, by their UID.
#[derive(Debug, Default)]
pub(super) struct InMemoryStates(Mutex<HashMap<String, InMemoryState>>);

#[derive(Debug, Default)]
struct InMemoryState {
    backoff: Option<Backoff>,
    credentials: Option<KeptCredentials>,
    not_found: Option<NotFound>,
    console: Option<ReadConsole>,
    watched: Option<Watched>,
    creates: Creates,
    /// The address that is probed before the status has it.
    unpublished: Option<Box<Unpublished>>,
    /// The last delete that the provider has accepted.
    delete: Option<Box<AcceptedDelete>>,
    /// Since when the deleted member has waited for its pool to copy its history.
    awaits_pool_since: Option<Duration>,
}

/// The credentials that the instance was created with.
#[derive(Clone, Debug)]
pub(super) struct KeptCredentials {
    pub(super) credentials: InstanceCredentials,
    /// Whether their copy was written into a Secret.
    pub(super) is_copied: bool,
}

/// Since when this process has seen that the instance is starting, or that it is not.
#[derive(Debug)]
struct Watched {
    is_starting: Option<bool>,
    since: Duration,
}

/// An instance that the provider does not find.
#[derive(Debug)]
struct NotFound {
    /// `None` if the instance was searched for by the tags of its Proxy.
    id: Option<String>,
    since: Duration,
}

/// The console of an instance, which is read only once.
#[derive(Debug)]
struct ReadConsole {
    instance_id: String,
    result: ConsoleResult,
}

#[derive(Debug)]
struct AcceptedDelete {
    id: String,
    /// Whether the provider showed the instance at that time. If it did not, the delete may have had no effect.
    was_visible: bool,
    /// When the provider accepted it, in monotonic time.
    at: Duration,
}

/// What this process knows about the creates for a Proxy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Creates {
    /// This process has not created an instance for the Proxy, but an earlier leader may have. It
    /// is also the state after an accepted create has turned out to lack quota.
    #[default]
    Inherited,
    /// There is no instance: this process saw the Proxy before it had a finalizer, and the cloud has refused every create since.
    NoneAccepted,
    /// This process has sent a create that may have made an instance.
    Sent,
}

/// An address that is probed before the status has it.
#[derive(Debug)]
struct Unpublished {
    endpoint: Endpoint,
    generation: Option<i64>,
    /// When the probes began, in monotonic time.
    since: Duration,
}

/// What the console of an instance says about cloud-init.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ConsoleResult {
    /// The line that reports an error.
    Error(String),
    /// It reports no error, or cannot be read.
    NoError,
}

/// A time in which the provider is not called for this Proxy. The delay of the requeue is not
/// enough, because writing the failure into the status starts another pass immediately.
#[derive(Debug)]
struct Backoff {
    /// A changed spec ends the backoff, and so does a deletion: both change the generation.
    generation: Option<i64>,
    /// The end of the backoff, in monotonic time.
    until: Duration,
    failure: ProvisioningFailure,
}

impl InMemoryStates {
    /// Starts a backoff until the monotonic time `until`, or until the generation changes.
    pub(super) fn start_backoff(
        &self,
        proxy: &Proxy,
        until: Duration,
        failure: ProvisioningFailure,
    ) {
        let backoff = Backoff {
            generation: proxy.metadata.generation,
            until,
            failure,
        };
        self.edit(proxy, |state| state.backoff = Some(backoff));
    }

    /// The time until the backoff ends, and the failure that started it.
    pub(super) fn backoff(
        &self,
        proxy: &Proxy,
        elapsed: Duration,
    ) -> Option<(Duration, ProvisioningFailure)> {
        let mut states = self.0.lock();
        let state = states.get_mut(&proxy.uid()?)?;
        let backoff = state.backoff.as_ref()?;
        let left = backoff.until.saturating_sub(elapsed);
        if backoff.generation != proxy.metadata.generation || left.is_zero() {
            state.backoff = None;
            return None;
        }
        Some((left, backoff.failure.clone()))
    }

    /// Ends the backoff if `matches` accepts its failure. Returns whether it has ended a backoff.
    pub(super) fn end_backoff_if(
        &self,
        proxy: &Proxy,
        matches: impl FnOnce(&ProvisioningFailure) -> bool,
    ) -> bool {
        self.edit(proxy, |state| {
            let ended = state.backoff.take_if(|backoff| matches(&backoff.failure));
            ended.is_some()
        })
    }

    /// The credentials of the last instance, and whether their copy was written.
    pub(super) fn credentials(&self, proxy: &Proxy) -> Option<KeptCredentials> {
        self.0.lock().get(&proxy.uid()?)?.credentials.clone()
    }

    pub(super) fn record_credentials(
        &self,
        proxy: &Proxy,
        credentials: InstanceCredentials,
        is_copied: bool,
    ) {
        self.edit(proxy, |state| {
            state.credentials = Some(KeptCredentials {
                credentials,
                is_copied,
            });
        });
    }

    /// What the console of this instance says, if it was read.
    pub(super) fn console(&self, proxy: &Proxy, id: &str) -> Option<ConsoleResult> {
        let states = self.0.lock();
        let console = states.get(&proxy.uid()?)?.console.as_ref()?;
        if console.instance_id != id {
            return None;
        }
        Some(console.result.clone())
    }

    pub(super) fn record_console(&self, proxy: &Proxy, id: &str, result: ConsoleResult) {
        self.edit(proxy, |state| {
            state.console = Some(ReadConsole {
                instance_id: id.to_owned(),
                result,
            });
        });
    }

    /// Records that the provider does not find the instance. Returns since when it has not found
    /// it.
    pub(super) fn record_not_found(&self, proxy: &Proxy, elapsed: Duration) -> Duration {
        let status = proxy.status.as_ref();
        let id = status.and_then(|status| status.provider_id.clone());
        self.edit(proxy, |state| {
            let since = match &state.not_found {
                Some(earlier) if earlier.id == id => earlier.since,
                Some(_) | None => elapsed,
            };
            state.not_found = Some(NotFound { id, since });
            since
        })
    }

    /// Starts the time of [`Self::record_not_found`] again, because a create is sent.
    pub(super) fn forget_not_found(&self, proxy: &Proxy) {
        self.edit(proxy, |state| state.not_found = None);
    }

    /// The time since the first call for this Proxy.
    pub(super) fn waited_for_pool(&self, proxy: &Proxy, elapsed: Duration) -> Duration {
        self.edit(proxy, |state| {
            elapsed.saturating_sub(*state.awaits_pool_since.get_or_insert(elapsed))
        })
    }

    /// Records that the provider has accepted the delete of the instance `id` at the time `at`.
    pub(super) fn record_delete(&self, proxy: &Proxy, id: &str, was_visible: bool, at: Duration) {
        let id = id.to_owned();
        let delete = Box::new(AcceptedDelete {
            id,
            was_visible,
            at,
        });
        self.edit(proxy, |state| state.delete = Some(delete));
    }

    /// Whether the provider has recently accepted a delete of the instance, so that another one would add nothing.
    /// `is_visible` says whether the provider shows the instance now.
    pub(super) fn awaits_deletion(
        &self,
        proxy: &Proxy,
        is_visible: bool,
        elapsed: Duration,
    ) -> bool {
        self.edit(proxy, |state| {
            state.delete.as_ref().is_some_and(|delete| {
                let is_same_instance = object::provider_id(proxy) == Some(&delete.id);
                let is_recent = elapsed < delete.at + DELETE_PAUSE;
                let has_appeared_since = is_visible && !delete.was_visible;
                is_same_instance && is_recent && !has_appeared_since
            })
        })
    }

    /// Returns what is known about the creates for a Proxy. The finalizer is added before the first
    /// create, so for a Proxy without it, this also changes `Inherited` to `NoneAccepted`.
    pub(super) fn creates(&self, proxy: &Proxy) -> Creates {
        self.edit(proxy, |state| {
            if state.creates == Creates::Inherited && !instance_facts::has_finalizer(proxy) {
                state.creates = Creates::NoneAccepted;
            }
            state.creates
        })
    }

    /// Records what is known about the creates for a Proxy, and returns what was known before.
    pub(super) fn set_creates(&self, proxy: &Proxy, creates: Creates) -> Creates {
        self.edit(proxy, |state| {
            std::mem::replace(&mut state.creates, creates)
        })
    }

    /// Records that an address is probed before the status has it. Returns since when, or `None` if this pass is the
    /// first with this address and spec.
    pub(super) fn record_unpublished(
        &self,
        proxy: &Proxy,
        endpoint: &Endpoint,
        elapsed: Duration,
    ) -> Option<Duration> {
        let generation = proxy.metadata.generation;
        self.edit(proxy, |state| match &state.unpublished {
            Some(known) if known.endpoint == *endpoint && known.generation == generation => {
                Some(known.since)
            },
            Some(_) | None => {
                state.unpublished = Some(Box::new(Unpublished {
                    endpoint: endpoint.clone(),
                    generation,
                    since: elapsed,
                }));
                None
            },
        })
    }

    pub(super) fn forget_unpublished(&self, proxy: &Proxy) {
        self.edit(proxy, |state| state.unpublished = None);
    }

    /// For how long this process has watched the instance. The first call starts that time, and so
    /// does one with another value of `is_starting`, which is `None` if the pass saw no instance.
    pub(super) fn watched_for(
        &self,
        proxy: &Proxy,
        is_starting: Option<bool>,
        elapsed: Duration,
    ) -> Duration {
        self.edit(proxy, |state| {
            let is_unchanged =
                |it: &Watched| is_starting.is_none() || it.is_starting == is_starting;
            let earlier = state.watched.take().filter(is_unchanged);
            let watched = state.watched.insert(earlier.unwrap_or(Watched {
                is_starting,
                since: elapsed,
            }));
            elapsed.saturating_sub(watched.since)
        })
    }

    /// Lets the next call of [`Self::watched_for`] start its time again.
    pub(super) fn stop_watching(&self, proxy: &Proxy) {
        self.edit(proxy, |state| state.watched = None);
    }

    pub(super) fn forget(&self, uid: &str) {
        self.0.lock().remove(uid);
    }

    fn edit<T>(&self, proxy: &Proxy, change: impl FnOnce(&mut InMemoryState) -> T) -> T {
        let mut states = self.0.lock();
        change(states.entry(proxy.uid().unwrap_or_default()).or_default())
    }
}

#[cfg(test)]
mod tests {
    use crawl_api::proxy::ProxySpec;
    use runtime_kit::ErrorClass;

    use super::super::failure::Source;
    use super::*;

    fn proxy(generation: i64) -> Proxy {
        let mut proxy = Proxy::new("p", ProxySpec::managed("local"));
        proxy.metadata.uid = Some("u".into());
        proxy.metadata.generation = Some(generation);
        proxy
    }

    fn failure() -> ProvisioningFailure {
        ProvisioningFailure {
            source: Source::Provider,
            class: ErrorClass::Quota,
            reason: "QuotaExceeded",
            message: "m".into(),
            retry_after: None,
        }
    }

    #[test]
    fn a_backoff_ends_after_its_time_or_when_the_generation_changes() {
        let second = Duration::from_secs;
        let states = InMemoryStates::default();
        let first = proxy(1);
        assert_eq!(states.backoff(&first, second(0)), None);
        states.start_backoff(&first, second(10), failure());
        let left = states.backoff(&first, second(4));
        assert_eq!(left, Some((second(6), failure())));
        assert_eq!(states.backoff(&first, second(10)), None);
        states.start_backoff(&first, second(20), failure());
        assert_eq!(states.backoff(&proxy(2), second(11)), None);
    }

    #[test]
    fn end_backoff_if_ends_only_a_backoff_whose_failure_matches() {
        let states = InMemoryStates::default();
        let proxy = proxy(1);
        states.start_backoff(&proxy, Duration::from_secs(10), failure());
        assert!(!states.end_backoff_if(&proxy, |failure| failure.reason != "QuotaExceeded"));
        assert!(states.backoff(&proxy, Duration::ZERO).is_some());
        assert!(states.end_backoff_if(&proxy, |failure| failure.reason == "QuotaExceeded"));
        assert_eq!(states.backoff(&proxy, Duration::ZERO), None);
    }

    #[test]
    fn a_console_is_read_once_for_each_instance() {
        let states = InMemoryStates::default();
        let proxy = proxy(1);
        assert_eq!(states.console(&proxy, "a"), None);
        states.record_console(&proxy, "a", ConsoleResult::NoError);
        assert_eq!(states.console(&proxy, "a"), Some(ConsoleResult::NoError));
        assert_eq!(states.console(&proxy, "b"), None);
        let error = ConsoleResult::Error("failed".into());
        states.record_console(&proxy, "b", error.clone());
        assert_eq!(states.console(&proxy, "b"), Some(error));
    }

    #[test]
    fn the_watched_time_starts_again_after_an_excuse_and_when_the_instance_starts() {
        let states = InMemoryStates::default();
        let proxy = proxy(1);
        let watched = |is_starting, second| {
            let time = states.watched_for(&proxy, is_starting, Duration::from_secs(second));
            time.as_secs()
        };
        assert_eq!(watched(Some(false), 50), 0);
        assert_eq!(watched(Some(false), 60), 10);
        states.stop_watching(&proxy);
        assert_eq!(watched(Some(false), 90), 0);
        assert_eq!(watched(Some(true), 95), 0);
        assert_eq!(watched(None, 97), 2, "a failed read changes nothing");
        assert_eq!(watched(Some(true), 99), 4);
    }

    #[test]
    fn the_time_without_an_instance_starts_again_for_another_id_or_create() {
        let second = Duration::from_secs;
        let states = InMemoryStates::default();
        let mut proxy = proxy(1);
        assert_eq!(states.record_not_found(&proxy, second(7)), second(7));
        assert_eq!(states.record_not_found(&proxy, second(9)), second(7));
        proxy.status.get_or_insert_default().provider_id = Some("a".into());
        assert_eq!(states.record_not_found(&proxy, second(10)), second(10));
        assert_eq!(states.record_not_found(&proxy, second(13)), second(10));
        states.forget_not_found(&proxy);
        assert_eq!(states.record_not_found(&proxy, second(15)), second(15));
        states.forget("u");
        assert_eq!(states.record_not_found(&proxy, second(20)), second(20));
    }
}
