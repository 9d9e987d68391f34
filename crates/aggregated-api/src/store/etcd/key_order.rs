//! Keeps transactions that change the same key in order, because etcd applies concurrent transactions in any order.
//!
//! Such transactions are sent one after the other, in the order of [`KeyOrder::enqueue`]. All others are sent
//! concurrently, so that etcd can sync them to disk together.
//!
//! A caller takes a position with `enqueue`, awaits [`QueuePosition::wait`], sends its transaction, and drops the
//! position after etcd's response. The drop *ends* the transaction: it cancels the token for which later ones wait.
//!
//! A transaction waits only for its direct predecessors on each key, and relies on them to have waited for theirs. So a
//! caller that stops waiting must not drop its position, but call [`QueuePosition::give_up`].

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::store::{Compare, Op, limits::op_key};

/// The transactions that have not ended.
#[derive(Debug, Default)]
pub(super) struct KeyOrder {
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The number that the next transaction gets.
    next_number: u64,
    /// The keys that are in use. A key is removed when the last of its users ends.
    keys: HashMap<Arc<str>, KeyUsers>,
    /// Every transaction by its number, with a token that is cancelled when the transaction ends.
    running: HashMap<u64, CancellationToken>,
}

/// The transactions that use one key.
#[derive(Debug, Default)]
struct KeyUsers {
    /// The token of the last transaction that changes the key. It stays here after that transaction has ended, because
    /// a cancelled token delays nobody.
    writer: Option<CancellationToken>,
    /// The transactions after `writer` that only compare the key, by their numbers.
    readers: HashMap<u64, CancellationToken>,
    /// How often the key is among the `keys` of a [`QueuePosition`]. This includes the earlier users that `writer` has
    /// replaced, until they end.
    users: usize,
}

/// The position of a transaction in the order. Dropping it lets the next transactions continue.
#[derive(Debug)]
pub(super) struct QueuePosition {
    key_order: Arc<KeyOrder>,
    number: u64,
    /// The keys in whose `users` this transaction is counted.
    keys: Vec<Arc<str>>,
    /// The tokens of the earlier transactions for which this one waits.
    predecessors: Vec<CancellationToken>,
    /// This transaction's own token, which is cancelled when it ends.
    done: CancellationToken,
}

impl KeyOrder {
    /// Adds a transaction, which waits for earlier ones with the same keys. A transaction without operations waits for
    /// all earlier ones.
    ///
    /// No key may occur twice in `ops`, or the transaction would wait for itself. The caller must first call
    /// `limits::check`, which refuses that. A key may occur in both `compares` and `ops`, and repeatedly in `compares`.
    pub(super) fn enqueue(self: &Arc<Self>, compares: &[Compare], ops: &[Op]) -> QueuePosition {
        let done = CancellationToken::new();
        let mut state = self.state.lock();
        let number = state.next_number;
        state.next_number += 1;
        let mut predecessors = Vec::new();
        if ops.is_empty() {
            predecessors.extend(state.running.values().cloned());
        }
        let mut keys = Vec::with_capacity(ops.len());
        // A change waits for all earlier users of its key, and becomes the one for which later users wait.
        for op in ops {
            let (Op::Put(key, _) | Op::Delete(key)) = op;
            let key_users = state.keys.entry(Arc::clone(key)).or_default();
            predecessors.extend(key_users.writer.take());
            predecessors.extend(key_users.readers.drain().map(|(_, done)| done));
            key_users.writer = Some(done.clone());
            key_users.users += 1;
            keys.push(Arc::clone(key));
        }
        // A comparison only waits for the last change of its key.
        for compare in compares {
            let (Compare::ModRevision(key, _) | Compare::Version(key, _)) = compare;
            // If this transaction also changes the key, it is the `writer` by now, and must not wait for itself.
            if ops.iter().any(|op| op_key(op) == &**key) {
                continue;
            }
            let key_users = state.keys.entry(Arc::clone(key)).or_default();
            predecessors.extend(key_users.writer.clone());
            key_users.readers.insert(number, done.clone());
            key_users.users += 1;
            keys.push(Arc::clone(key));
        }
        state.running.insert(number, done.clone());
        drop(state);
        QueuePosition {
            key_order: Arc::clone(self),
            number,
            keys,
            predecessors,
            done,
        }
    }
}

impl QueuePosition {
    /// Waits until the transactions before this one have ended.
    pub(super) async fn wait(&self) {
        for predecessor in &self.predecessors {
            predecessor.cancelled().await;
        }
    }

    /// Ends a transaction that was not sent. It keeps its position until its predecessors have ended, because the next
    /// transaction could otherwise overtake them.
    pub(super) fn give_up(self) {
        tokio::spawn(async move { self.wait().await });
    }
}

impl Drop for QueuePosition {
    fn drop(&mut self) {
        let mut state = self.key_order.state.lock();
        state.running.remove(&self.number);
        for key in self.keys.drain(..) {
            if let Entry::Occupied(mut entry) = state.keys.entry(key) {
                let key_users = entry.get_mut();
                key_users.users -= 1;
                key_users.readers.remove(&self.number);
                if key_users.users == 0 {
                    entry.remove();
                }
            }
        }
        drop(state);
        // This comes last, so that the next transaction finds this one removed.
        self.done.cancel();
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    fn put(key: &str) -> Op {
        Op::Put(Arc::from(key), bytes::Bytes::new())
    }

    fn compare(key: &str) -> Compare {
        Compare::Version(Arc::from(key), 1)
    }

    fn can_start(position: &QueuePosition) -> bool {
        position.wait().now_or_never().is_some()
    }

    #[tokio::test]
    async fn a_transaction_that_gives_up_lets_no_later_one_overtake_an_earlier_one() {
        let key_order = Arc::new(KeyOrder::default());
        let under_way = key_order.enqueue(&[], &[put("a")]);
        let impatient = key_order.enqueue(&[], &[put("a")]);
        let last = key_order.enqueue(&[], &[put("a")]);
        impatient.give_up();
        tokio::task::yield_now().await;
        assert!(!can_start(&last));
        drop(under_way);
        last.wait().await;
    }

    #[test]
    fn transactions_on_one_key_are_sequential_and_others_concurrent() {
        let key_order = Arc::new(KeyOrder::default());
        let first = key_order.enqueue(&[], &[put("a")]);
        let second = key_order.enqueue(&[], &[put("a"), put("b")]);
        let third = key_order.enqueue(&[], &[put("b")]);
        let other = key_order.enqueue(&[], &[put("c")]);
        assert!(can_start(&first));
        assert!(can_start(&other));
        assert!(!can_start(&second));
        assert!(!can_start(&third));
        drop(first);
        assert!(can_start(&second));
        assert!(!can_start(&third));
        drop(second);
        assert!(can_start(&third));
    }

    #[test]
    fn comparisons_of_a_key_are_concurrent_but_do_not_overtake_its_changes() {
        let key_order = Arc::new(KeyOrder::default());
        let one = key_order.enqueue(&[compare("epoch")], &[put("a")]);
        let two = key_order.enqueue(&[compare("epoch")], &[put("b")]);
        let change = key_order.enqueue(&[compare("epoch")], &[put("epoch")]);
        let after = key_order.enqueue(&[compare("epoch")], &[put("c")]);
        assert!(can_start(&one));
        assert!(can_start(&two));
        assert!(!can_start(&change));
        assert!(!can_start(&after));
        drop(two);
        assert!(!can_start(&change));
        drop(one);
        assert!(can_start(&change));
        assert!(!can_start(&after));
        drop(change);
        assert!(can_start(&after));
    }

    #[test]
    fn a_transaction_without_operations_waits_for_all_earlier_ones() {
        let key_order = Arc::new(KeyOrder::default());
        let running = key_order.enqueue(&[], &[put("a")]);
        let fence = key_order.enqueue(&[compare("never")], &[]);
        let later = key_order.enqueue(&[], &[put("b")]);
        assert!(!can_start(&fence));
        assert!(can_start(&later));
        drop(running);
        assert!(can_start(&fence));
    }

    #[test]
    fn ended_transactions_leave_no_state() {
        let key_order = Arc::new(KeyOrder::default());
        for _ in 0..10 {
            let one = key_order.enqueue(&[compare("a")], &[put("b")]);
            drop(key_order.enqueue(&[compare("b")], &[put("a")]));
            drop(one);
        }
        let state = key_order.state.lock();
        assert!(state.keys.is_empty());
        assert!(state.running.is_empty());
    }
}
