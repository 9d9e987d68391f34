//! A bounded cache for the answers to TokenReviews and SubjectAccessReviews, the calls with which the server asks the
//! cluster who a user is and what they may do. Concurrent requests for the same review share one call.
//!
//! The entries are in two maps, called generations. New ones go into the young generation. When that is full, it replaces
//! the old one, whose entries are dropped.

use std::{
    collections::HashMap,
    hash::{BuildHasher, Hash, RandomState},
    sync::Arc,
    time::Duration,
};

use futures::{
    FutureExt,
    future::{BoxFuture, Shared, WeakShared},
};
use parking_lot::Mutex;
use runtime_kit::Clock;

use super::AuthError;

/// The result of a review, and how long it is cached. With `None`, it is not cached.
pub(crate) type ReviewResult<V> = Result<(V, Option<Duration>), AuthError>;

type SharedCall<V> = Shared<BoxFuture<'static, Result<V, AuthError>>>;

struct Entry<K, V> {
    key: Arc<K>,
    value: V,
    /// When the entry expires, by [`Clock::elapsed`].
    expires: Duration,
}

/// A review that has been sent and not answered yet.
struct RunningCall<K, V> {
    key: Arc<K>,
    /// Tells this call from a later one with the same hash.
    id: u64,
    // Weak, so that a call is dropped when nobody waits for it. Otherwise the next request could resume it an hour
    // later, and would time out immediately.
    result: WeakShared<BoxFuture<'static, Result<V, AuthError>>>,
}

/// A guard that removes a call from [`State::running`], both when the call ends and when it is dropped unfinished.
struct RemoveRunningCall<K, V> {
    state: Arc<Mutex<State<K, V>>>,
    hash: u64,
    id: u64,
}

impl<K, V> Drop for RemoveRunningCall<K, V> {
    fn drop(&mut self) {
        let mut state = self.state.lock();
        let registered = state.running.get(&self.hash);
        if registered.is_some_and(|call| call.id == self.id) {
            state.running.remove(&self.hash);
        }
    }
}

/// The maps have the hash of a request as their key, so that a lookup need not copy the request.
struct State<K, V> {
    young: HashMap<u64, Entry<K, V>>,
    old: HashMap<u64, Entry<K, V>>,
    running: HashMap<u64, RunningCall<K, V>>,
    next_id: u64,
}

/// Caches the answers `V` to the requests `K`.
pub(crate) struct ReviewCache<K, V> {
    hasher: RandomState,
    /// The number of entries in a full generation.
    generation_size: usize,
    clock: Arc<dyn Clock>,
    state: Arc<Mutex<State<K, V>>>,
}

impl<K, V> ReviewCache<K, V>
where
    K: Send + Sync + 'static,
    V: Clone + Send + Sync + 'static,
{
    /// A cache of at most `capacity` results.
    pub(crate) fn new(capacity: usize, clock: Arc<dyn Clock>) -> Self {
        Self {
            clock,
            hasher: RandomState::new(),
            generation_size: (capacity / 2).max(1),
            state: Arc::new(Mutex::new(State {
                young: HashMap::new(),
                old: HashMap::new(),
                running: HashMap::new(),
                next_id: 0,
            })),
        }
    }

    /// Returns the cached result for `request`, or calls `review`. `is_same_request` compares a stored key with the
    /// request, because different requests can have the same hash. `to_key` makes the key to store.
    pub(crate) async fn get_or_review<Q, F>(
        &self,
        request: &Q,
        is_same_request: impl Fn(&K) -> bool + Send,
        to_key: impl FnOnce() -> K + Send,
        review: impl FnOnce(Arc<K>) -> F + Send,
    ) -> Result<V, AuthError>
    where
        Q: Hash + Sync,
        F: Future<Output = ReviewResult<V>> + Send + 'static,
    {
        let hash = self.hasher.hash_one(request);
        // The block releases the lock before the call is awaited, because the call takes the same lock when it ends.
        let call = {
            let mut state = self.state.lock();
            if let Some(value) = state.get_unexpired(hash, &is_same_request, self.clock.elapsed()) {
                return Ok(value);
            }
            match state.running_call(hash, &is_same_request) {
                Some(running) => running,
                None => self.start_call(&mut state, hash, Arc::new(to_key()), review),
            }
        };
        call.await
    }

    /// Creates the call for a request, and registers it in `state`, which the caller has locked, so that others can share it.
    fn start_call<F>(
        &self,
        state: &mut State<K, V>,
        hash: u64,
        key: Arc<K>,
        review: impl FnOnce(Arc<K>) -> F,
    ) -> SharedCall<V>
    where
        F: Future<Output = ReviewResult<V>> + Send + 'static,
    {
        let id = state.next_id;
        state.next_id += 1;
        let answer = review(Arc::clone(&key));
        let call = self
            .store_when_answered(answer, Arc::clone(&key), hash, id)
            .shared();
        if let Some(result) = call.downgrade() {
            state.running.insert(hash, RunningCall { key, id, result });
        }
        call
    }

    /// Returns the future of the call `id`. It waits for `answer`, removes the call from the running ones, and caches the answer.
    ///
    /// The future locks the state, also when it is dropped. So never poll or drop it while the state is locked.
    fn store_when_answered<F>(
        &self,
        answer: F,
        key: Arc<K>,
        hash: u64,
        id: u64,
    ) -> BoxFuture<'static, Result<V, AuthError>>
    where
        F: Future<Output = ReviewResult<V>> + Send + 'static,
    {
        let state_mutex = Arc::clone(&self.state);
        let clock = Arc::clone(&self.clock);
        let generation_size = self.generation_size;
        let removal_guard = RemoveRunningCall {
            state: Arc::clone(&self.state),
            hash,
            id,
        };
        Box::pin(async move {
            let result = answer.await;
            // Keep this order. Dropping the guard locks the state, so it would deadlock after the `lock()` below.
            drop(removal_guard);
            let mut state = state_mutex.lock();
            let (value, lifetime) = result?;
            if let Some(lifetime) = lifetime {
                let expires = clock.elapsed() + lifetime;
                let entry = Entry {
                    key,
                    value: value.clone(),
                    expires,
                };
                state.store(hash, entry, generation_size);
            }
            Ok(value)
        })
    }
}

impl<K, V: Clone> State<K, V> {
    /// Returns the cached answer to a request. If it has expired, this removes it instead.
    fn get_unexpired(
        &mut self,
        hash: u64,
        is_same_request: impl Fn(&K) -> bool,
        now: Duration,
    ) -> Option<V> {
        let entry = self.young.get(&hash).or_else(|| self.old.get(&hash))?;
        if now >= entry.expires {
            self.young.remove(&hash);
            self.old.remove(&hash);
            return None;
        }
        is_same_request(&entry.key).then(|| entry.value.clone())
    }

    /// Returns the call that is already under way for a request, if somebody still waits for it.
    fn running_call(
        &self,
        hash: u64,
        is_same_request: impl Fn(&K) -> bool,
    ) -> Option<SharedCall<V>> {
        let call = self.running.get(&hash)?;
        if is_same_request(&call.key) {
            call.result.upgrade()
        } else {
            None
        }
    }

    /// Adds an entry to the young generation. If that is full, it first becomes the old one.
    fn store(&mut self, hash: u64, entry: Entry<K, V>, generation_size: usize) {
        if self.young.len() >= generation_size && !self.young.contains_key(&hash) {
            self.old = std::mem::take(&mut self.young);
        }
        self.old.remove(&hash);
        self.young.insert(hash, entry);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use runtime_kit::SteppedClock;

    use super::*;

    /// A cache whose reviews are counted. Each answers with the request itself, and is cached for ten seconds.
    struct CountedReviews {
        cache: ReviewCache<u32, u32>,
        times: AtomicUsize,
        clock: SteppedClock,
    }

    impl CountedReviews {
        fn new(capacity: usize) -> Self {
            let clock = SteppedClock::default();
            Self {
                cache: ReviewCache::new(capacity, Arc::new(clock.clone())),
                times: AtomicUsize::new(0),
                clock,
            }
        }

        /// Whether the request had to be reviewed.
        async fn is_reviewed(&self, request: u32) -> bool {
            let before = self.times.load(Ordering::Relaxed);
            let result = self
                .cache
                .get_or_review(
                    &request,
                    |key| *key == request,
                    || request,
                    |_| {
                        self.times.fetch_add(1, Ordering::Relaxed);
                        async move { Ok((request, Some(Duration::from_secs(10)))) }
                    },
                )
                .await;
            assert_eq!(result.unwrap(), request);
            self.times.load(Ordering::Relaxed) > before
        }

        fn len(&self) -> usize {
            let state = self.cache.state.lock();
            assert!(state.running.is_empty());
            state.young.len() + state.old.len()
        }
    }

    #[tokio::test]
    async fn the_size_is_bounded_and_the_latest_results_are_cached() {
        let reviews = CountedReviews::new(8);
        for request in 0..100 {
            assert!(reviews.is_reviewed(request).await);
            assert!(reviews.len() <= 8);
        }
        // A generation has half of the capacity, so the last four results are certainly cached.
        for request in 96..100 {
            assert!(!reviews.is_reviewed(request).await, "{request}");
        }
        assert!(reviews.is_reviewed(0).await);
    }

    #[tokio::test]
    async fn a_result_expires() {
        let reviews = CountedReviews::new(8);
        assert!(reviews.is_reviewed(1).await);
        reviews.clock.advance(Duration::from_millis(9_999));
        assert!(!reviews.is_reviewed(1).await);
        reviews.clock.advance(Duration::from_millis(1));
        assert!(reviews.is_reviewed(1).await);
        assert_eq!(reviews.len(), 1);
    }

    #[tokio::test]
    async fn a_call_that_nobody_waits_for_is_dropped() {
        let reviews = CountedReviews::new(8);
        let silent =
            reviews
                .cache
                .get_or_review(&1_u32, |key| *key == 1, || 1, |_| std::future::pending());
        assert!(futures::poll!(Box::pin(silent)).is_pending());
        assert_eq!(reviews.len(), 0);
        assert!(reviews.is_reviewed(1).await);
    }
}
