//! The checks that every implementation of [`Store`] must pass. The tests of each backend call [`run`].
//!
//! The checks are in the submodules, and this file has their helpers. An empty store may begin at any revision. Nothing
//! else may use the backend during a check.

#![expect(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a check fails by panicking"
)]

mod history;
mod transactions;
mod watching;

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt};

use super::{
    Batch, Compare, Error, Event, Listing, Op, Outcome, Record, Revision, RevisionTime, Store,
};

/// The time limit of one check. Only a broken store reaches it.
const TIMEOUT: Duration = Duration::from_mins(5);

type CheckFuture = Pin<Box<dyn Future<Output = ()> + Send>>;
/// The name of a check, and the function that runs it on a store.
type Check = (&'static str, fn(Arc<dyn Store>) -> CheckFuture);

/// Makes an array of [`Check`]s from the paths of their functions.
macro_rules! checks {
    ($($module:ident::$name:ident),+ $(,)?) => {
        [$({
            fn check(store: Arc<dyn Store>) -> CheckFuture {
                Box::pin($module::$name(store))
            }
            (stringify!($name), check)
        }),+]
    };
}

/// Runs every check, each on an empty store from `open`. Panics with the names of the checks that fail.
pub async fn run<F, S>(open: F)
where
    F: AsyncFn() -> S,
    S: Store,
{
    let checks: [Check; 29] = checks![
        transactions::a_new_store_is_empty,
        transactions::each_put_increments_the_version_of_the_record,
        transactions::a_key_that_is_created_again_has_version_1,
        transactions::a_failed_comparison_changes_nothing_and_uses_no_revision,
        transactions::a_comparison_with_zero_holds_only_for_absent_keys,
        transactions::all_comparisons_must_hold,
        transactions::a_transaction_without_changes_uses_no_revision,
        transactions::internal_keys_have_the_revision_of_their_transaction,
        transactions::transactions_are_applied_in_the_order_of_their_first_poll,
        transactions::puts_that_depend_on_each_other_can_be_queued,
        transactions::concurrent_increments_are_never_lost,
        transactions::a_cancelled_caller_does_not_cancel_its_transaction,
        transactions::a_transaction_without_operations_waits_for_all_earlier_ones_to_end,
        transactions::errors_name_the_limit_that_a_transaction_exceeds,
        transactions::a_transaction_at_the_limits_is_accepted,
        history::a_list_has_only_keys_with_the_prefix_in_order,
        history::pages_of_a_list_have_every_record_once,
        history::a_list_at_a_revision_has_the_state_of_that_revision,
        history::pages_at_one_revision_are_one_snapshot,
        history::a_future_revision_is_an_error,
        history::compaction_keeps_the_latest_values_and_newer_history,
        history::a_long_history_is_compacted_completely,
        history::revision_times_are_stored_until_their_revision_is_compacted,
        watching::a_watch_from_the_start_replays_everything_in_order,
        watching::a_watch_has_only_events_of_its_prefix_but_all_progress,
        watching::a_watch_resumes_without_missing_or_repeating_events,
        watching::a_watch_from_a_compacted_or_future_revision_is_an_error,
        watching::a_watch_that_is_not_read_delays_nobody_and_misses_nothing,
        watching::an_event_carries_the_records_before_and_after,
    ];
    let mut failed = Vec::new();
    for (name, check) in checks {
        let store: Arc<dyn Store> = Arc::new(open().await);
        let outcome = tokio::time::timeout(
            TIMEOUT,
            std::panic::AssertUnwindSafe(check(store)).catch_unwind(),
        )
        .await;
        match outcome {
            Ok(Ok(())) => {},
            Ok(Err(_)) => failed.push(name.to_owned()),
            Err(_) => failed.push(format!("{name} (still running after {TIMEOUT:?})")),
        }
    }
    assert!(
        failed.is_empty(),
        "the store breaks its contract: {}",
        failed.join(", ")
    );
}

fn key(name: &str) -> Arc<str> {
    Arc::from(name)
}

fn put(name: &str, value: &str) -> Op {
    Op::Put(key(name), Bytes::copy_from_slice(value.as_bytes()))
}

fn delete(name: &str) -> Op {
    Op::Delete(key(name))
}

/// Commits operations without comparisons, and returns the revision of the transaction.
async fn commit(store: &dyn Store, ops: Vec<Op>) -> Revision {
    match store
        .txn(Vec::new(), ops)
        .await
        .expect("the transaction is accepted")
    {
        Outcome::Committed(revision) => revision,
        Outcome::Conflict => panic!("a transaction without compares met a conflict"),
    }
}

async fn get(store: &dyn Store, name: &str) -> Option<Record> {
    store.get(name).await.expect("the key can be read")
}

async fn list(store: &dyn Store, prefix: &str, at: Option<Revision>) -> Listing {
    store
        .list(prefix, at, None, None)
        .await
        .expect("the list can be read")
}

/// Keys and values of a list.
fn pairs(listing: &Listing) -> Vec<(String, String)> {
    listing
        .records
        .iter()
        .map(|record| {
            (
                record.key.to_string(),
                String::from_utf8_lossy(&record.value).into_owned(),
            )
        })
        .collect()
}

/// Copies keys and values, so that they can be compared with the result of [`pairs`].
fn owned(pairs: &[(&str, &str)]) -> Vec<(String, String)> {
    pairs
        .iter()
        .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
        .collect()
}

/// Reads a watch until it has delivered everything up to `revision`, and returns the events. Also asserts that they are
/// in order.
async fn read_until(
    watch: &mut BoxStream<'static, Result<Batch, Error>>,
    revision: Revision,
) -> Vec<Event> {
    let mut events = Vec::new();
    let mut reached = 0;
    while reached < revision {
        let batch = watch
            .next()
            .await
            .expect("the watch continues")
            .expect("the watch works");
        assert!(batch.revision >= reached, "progress never goes back");
        for event in &batch.events {
            assert!(event.revision > reached, "an event came after its progress");
            assert!(
                event.revision <= batch.revision,
                "an event is ahead of its batch"
            );
        }
        assert!(
            batch.events.is_sorted_by_key(|event| event.revision),
            "events are in order"
        );
        reached = batch.revision;
        events.extend(batch.events);
    }
    events
}
