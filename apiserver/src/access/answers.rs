//! Caches recent answers of kube-apiserver about permissions and labels, so that all leases of a holder share one request.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use runtime_kit::clock::Clock;

/// The age at which an answer is dropped, because no caller accepts one that old.
const FORGET_AFTER: Duration = Duration::from_mins(1);

/// The latest answer to one question. It is locked while the question is being asked.
type Latest<A> = Arc<tokio::sync::Mutex<Option<CachedAnswer<A>>>>;

struct CachedAnswer<A> {
    value: A,
    /// Monotonic time.
    received_at: Duration,
}

/// A cache of answers by their questions. It has no fixed time to live, because each caller says how new its answer must be.
pub(super) struct Answers<Q, A> {
    clock: Arc<dyn Clock>,
    latest: Mutex<HashMap<Q, Latest<A>>>,
}

impl<Q: Clone + Eq + Hash, A: Clone> Answers<Q, A> {
    pub(super) fn new(clock: Arc<dyn Clock>) -> Self {
        Self {
            clock,
            latest: Mutex::default(),
        }
    }

    /// Returns the latest answer unless it came before the monotonic time `oldest`. Otherwise it runs `ask`.
    pub(super) async fn get(
        &self,
        question: &Q,
        oldest: Duration,
        ask: impl Future<Output = A>,
    ) -> A {
        let entry = self.entry(question);
        let mut latest = entry.lock().await;
        if let Some(answer) = latest.as_ref().filter(|it| it.received_at >= oldest) {
            return answer.value.clone();
        }
        let value = ask.await;
        *latest = Some(CachedAnswer {
            value: value.clone(),
            received_at: self.clock.elapsed(),
        });
        value
    }

    /// Finds or adds the place for the answer to a question.
    fn entry(&self, question: &Q) -> Latest<A> {
        let mut latest = self.latest.lock();
        if let Some(known) = latest.get(question) {
            return Arc::clone(known);
        }
        Arc::clone(latest.entry(question.clone()).or_default())
    }

    /// Drops the answers that are older than [`FORGET_AFTER`], except where a question is being asked again.
    pub(super) fn forget_old(&self) {
        let oldest = self.clock.elapsed().saturating_sub(FORGET_AFTER);
        self.latest.lock().retain(|_, latest| {
            let Ok(answer) = latest.try_lock() else {
                return true;
            };
            answer.as_ref().is_some_and(|it| it.received_at >= oldest)
        });
    }
}
