//! The *shared list*: a cached list of the cluster's instances, so that polling a thousand proxies costs
//! one list a minute and not a thousand calls.
//!
//! The longer the list is, the longer it is kept. Otherwise the cost of a growing pool would rise with the square of
//! its size. Instances that are not in the list, or that were deleted since, are read one by one.
//!
//! The cache answers three questions, and each has its own rule for reading an outdated list again:
//!
//! - [`ListCache::get`] polls a running instance. It reads the list once several instances need it.
//! - [`ListCache::get_starting`] polls a starting instance. It reads the list unless the instance
//!   was just created.
//! - [`ListCache::lacks_proxy`] saves the search before a create. It always reads the list.
//!
//! Each takes the future `read_list`, which calls the cloud only if it is awaited.

use std::collections::{HashMap, HashSet};
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use runtime_kit::{Classify, Clock, ErrorClass};

use super::{Error, Instance, InstanceState, Listing, RateLimiter};

/// A list is kept for at least this time, multiplied by the number of its instances.
const KEEP_PER_INSTANCE: Duration = Duration::from_millis(1);
/// While an account is short of calls, the list may use only one in every `CALLS_PER_LIST_CALL` of
/// them.
const CALLS_PER_LIST_CALL: u32 = 4;
/// The longest wait for a new instance to appear in the list. After that, the instance is read with
/// a call of its own, because one that could not start never appears.
const MAX_LAG: Duration = Duration::from_secs(10);

/// The result of [`super::Middleware::get_cached`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Lookup {
    /// The present state of the instance, or `None` if it does not exist.
    Fresh(Option<Instance>),
    /// The instance is from a list that may be out of date. Call [`super::Provider::get`] before
    /// deleting or replacing it.
    Cached(Instance),
}

/// The last list of a provider. Times are monotonic.
pub(super) struct ListCache {
    clock: Arc<dyn Clock>,
    rate_limiter: RateLimiter,
    consistency_delay: Duration,
    /// Locked while the list is read, so that concurrent callers share it. `state` has no list
    /// during that time, so each question takes this lock before it looks at the list.
    reading: tokio::sync::Mutex<()>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    list: Option<List>,
    /// When this process first requested the list. Replicas of the operator that were the leader
    /// before it had sent all their creates by then.
    first_requested_at: Option<Duration>,
    /// When instances were deleted, by id.
    deleted: HashMap<String, Duration>,
    /// The instances that were created and are in no list yet, by id.
    created: HashMap<String, NewInstance>,
    /// The last miss since the list was read. It shows whether a second instance needs the list.
    last_miss: Option<Miss>,
}

struct NewInstance {
    instance: Instance,
    created_at: Duration,
}

/// An instance that was asked for while the list was missing or out of date.
struct Miss {
    id: String,
    at: Duration,
}

#[derive(Default)]
struct List {
    requested_at: Duration,
    answered_at: Duration,
    instances: HashMap<String, Instance>,
    /// The UIDs of the Proxies that have an instance. `None` unless every zone was read.
    proxies: Option<HashSet<String>>,
    /// How many calls it took to read the list.
    calls: u32,
}

impl ListCache {
    pub(super) fn new(
        clock: Arc<dyn Clock>,
        rate_limiter: RateLimiter,
        consistency_delay: Duration,
    ) -> Self {
        Self {
            clock,
            rate_limiter,
            consistency_delay,
            reading: tokio::sync::Mutex::default(),
            state: Mutex::default(),
        }
    }

    /// Records the response to a create. The instance counts as starting until a list shows it.
    pub(super) fn record_created(&self, instance: &Instance) {
        let starting = Instance {
            state: InstanceState::Provisioning,
            ip: None,
            ..instance.clone()
        };
        let entry = NewInstance {
            instance: starting,
            created_at: self.clock.elapsed(),
        };
        self.state.lock().created.insert(instance.id.clone(), entry);
    }

    /// Records that an instance was deleted, so that older lists are not used for it.
    pub(super) fn record_deleted(&self, id: &str) {
        let mut state = self.state.lock();
        state.created.remove(id);
        state.deleted.insert(id.to_owned(), self.clock.elapsed());
    }

    /// Looks up an instance that probably runs. If this returns `None`, the caller has to read the
    /// instance with a call of its own.
    ///
    /// A list that is out of date is not worth reading for a single instance. So `read_list` runs
    /// only when a second instance is asked for, or when the account is short of calls.
    pub(super) async fn get(
        &self,
        id: &str,
        max_age: Duration,
        read_list: impl Future<Output = Result<Listing, Error>>,
    ) -> Option<Instance> {
        let _reading = self.reading.lock().await;
        if !self.is_current(max_age) {
            let is_other_needed = self.record_miss(id, max_age);
            let is_worth_a_list = is_other_needed || self.rate_limiter.is_short_of_calls();
            if !is_worth_a_list {
                return None;
            }
            self.refresh(read_list).await;
        }
        self.state.lock().listed(id)
    }

    /// Records that the list was out of date for this instance. Returns whether the previous miss
    /// was for another instance, and at most `max_age` ago.
    fn record_miss(&self, id: &str, max_age: Duration) -> bool {
        let now = self.clock.elapsed();
        let miss = Miss {
            id: id.to_owned(),
            at: now,
        };
        let previous_miss = self.state.lock().last_miss.replace(miss);
        previous_miss.is_some_and(|previous| previous.id != id && now <= previous.at + max_age)
    }

    /// Returns an instance that is probably starting. Such an instance is polled often, so even a
    /// single one uses the list. If this returns `None`, the caller has to read the instance.
    pub(super) async fn get_starting(
        &self,
        id: &str,
        max_age: Duration,
        read_list: impl Future<Output = Result<Listing, Error>>,
    ) -> Option<Instance> {
        let created_at = self.state.lock().created.get(id).map(|new| new.created_at);
        // The response to a create that is younger than `max_age` is as good as a list.
        let is_new = created_at.is_some_and(|at| self.clock.elapsed() < at + max_age);
        let _reading = self.reading.lock().await;
        if !is_new && !self.is_current(max_age) {
            self.refresh(read_list).await;
        }
        let state = self.state.lock();
        match state.created.get(id) {
            Some(new) => Some(new.instance.clone()),
            None => state.listed(id),
        }
    }

    /// Whether a complete list has no instance of this Proxy. `is_inherited` says that an earlier
    /// leader among the operator's replicas may have sent a create for it. The list must then be
    /// late enough to show that instance.
    pub(super) async fn lacks_proxy(
        &self,
        uid: &str,
        is_inherited: bool,
        max_age: Duration,
        read_list: impl Future<Output = Result<Listing, Error>>,
    ) -> bool {
        let _reading = self.reading.lock().await;
        if !self.is_current(max_age) {
            self.refresh(read_list).await;
        }
        let state = self.state.lock();
        let (Some(list), Some(first_requested_at)) = (&state.list, state.first_requested_at) else {
            return false;
        };
        // The earlier leader has sent its creates before `first_requested_at`, and the cloud may
        // hide their instances for `consistency_delay`.
        if is_inherited && list.requested_at < first_requested_at + self.consistency_delay {
            return false;
        }
        list.proxies.as_ref().is_some_and(|all| !all.contains(uid))
    }

    /// The time until the list may be read again, even for a caller that asks for a fresher one.
    pub(super) fn kept_for(&self) -> Duration {
        let state = self.state.lock();
        let Some(list) = &state.list else {
            return Duration::ZERO;
        };
        let size = u32::try_from(list.instances.len()).unwrap_or(u32::MAX);
        // Callers wait while the list is read, so it is kept at least as long as it took.
        let took = list.answered_at.saturating_sub(list.requested_at);
        let mut keep = took.max(KEEP_PER_INSTANCE * size);
        if self.rate_limiter.is_short_of_calls() {
            let calls = list.calls.saturating_mul(CALLS_PER_LIST_CALL);
            keep = keep.max(self.rate_limiter.time_to_regain(calls));
        }
        (list.answered_at + keep).saturating_sub(self.clock.elapsed())
    }

    /// Whether the list is at most `max_age` old, or has to be kept anyway.
    fn is_current(&self, max_age: Duration) -> bool {
        let answered_at = self.state.lock().list.as_ref().map(|list| list.answered_at);
        answered_at.is_some_and(|at| self.clock.elapsed() <= at + max_age)
            || !self.kept_for().is_zero()
    }

    /// Reads the list again. One that fails counts as empty and incomplete, so that it is not
    /// repeated immediately. The caller must hold the lock `reading`.
    async fn refresh(&self, read_list: impl Future<Output = Result<Listing, Error>>) {
        let requested_at = self.clock.elapsed();
        // Dropped first, so that two long lists are never in memory together.
        let previous_calls = self.state.lock().list.take().map_or(0, |list| list.calls);
        let mut list = match read_list.await {
            Ok(listing) => List::of(listing),
            Err(error) => {
                let is_refused = error.class() == ErrorClass::RateLimited;
                let error = runtime_kit::chain(&error).to_string();
                tracing::debug!(error, "cannot list the instances, reading them one by one");
                // A refused list has cost no calls. Any other is assumed to cost what the last did.
                List {
                    calls: if is_refused { 0 } else { previous_calls },
                    ..List::default()
                }
            },
        };
        let lag = self.consistency_delay.min(MAX_LAG);
        let mut state = self.state.lock();
        state.first_requested_at.get_or_insert(requested_at);
        state.last_miss = None;
        list.requested_at = requested_at;
        state.forget_changes_before(&list, lag);
        list.answered_at = self.clock.elapsed();
        state.list = Some(list);
    }
}

impl State {
    /// The instance as the list shows it, unless it has been deleted since.
    fn listed(&self, id: &str) -> Option<Instance> {
        if self.deleted.contains_key(id) {
            return None;
        }
        self.list.as_ref()?.instances.get(id).cloned()
    }

    /// Forgets the deletes and creates that a new list reflects, and the creates that it should
    /// have shown by now. `lag` is the time that a new instance may take to appear.
    fn forget_changes_before(&mut self, list: &List, lag: Duration) {
        self.deleted
            .retain(|_, deleted_at| *deleted_at >= list.requested_at);
        self.created.retain(|id, new| {
            let may_still_appear = new.created_at + lag >= list.requested_at;
            may_still_appear && !list.instances.contains_key(id)
        });
    }
}

impl List {
    /// Indexes the instances. [`ListCache::refresh`] sets the two times.
    fn of(listing: Listing) -> Self {
        let Listing {
            instances,
            unreadable_zones,
            calls,
        } = listing;
        let proxies = if unreadable_zones.is_empty() {
            let uids = instances.iter().filter_map(Instance::proxy_uid);
            Some(uids.map(str::to_owned).collect())
        } else {
            None
        };
        let with_id = |instance: Instance| (instance.id.clone(), instance);
        Self {
            instances: instances.into_iter().map(with_id).collect(),
            proxies,
            calls,
            ..Self::default()
        }
    }
}

#[cfg(test)]
#[path = "list_cache_tests.rs"]
mod tests;
