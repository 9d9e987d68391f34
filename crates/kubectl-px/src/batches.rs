//! Sends a request for each of many objects, several at a time. Kubernetes has no request that
//! changes a whole pool.

use futures::future::join_all;

use crate::error::Error;

/// The number of requests that are under way at the same time.
const BATCH_SIZE: usize = 32;

/// Sends `request` for each object, and passes the answers to `report` in the order of the objects.
///
/// A failure ends the work after its batch, so every change that was made is also reported.
pub(crate) async fn send<K, T>(
    objects: &[K],
    request: impl AsyncFn(&K) -> Result<T, Error>,
    mut report: impl FnMut(T) -> Result<(), Error>,
) -> Result<(), Error> {
    for batch in objects.chunks(BATCH_SIZE) {
        let mut outcome = Ok(());
        for answer in join_all(batch.iter().map(|object| request(object))).await {
            let reported = answer.and_then(&mut report);
            outcome = outcome.and(reported);
        }
        outcome?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test]
    async fn a_failure_lets_its_batch_finish_and_starts_no_other() {
        let numbers: Vec<_> = (0..3 * BATCH_SIZE).collect();
        let started = Cell::new(0);
        let request = async |number: &usize| {
            started.set(started.get() + 1);
            tokio::task::yield_now().await;
            assert_eq!(started.get() % BATCH_SIZE, 0, "a batch starts together");
            if *number == BATCH_SIZE {
                return Err(Error::Usage("refused".to_owned()));
            }
            Ok(*number)
        };
        let mut reported = Vec::new();
        let report = |number| {
            reported.push(number);
            Ok(())
        };
        let error = send(&numbers, request, report).await.unwrap_err();
        assert!(error.to_string().contains("refused"), "{error}");
        let expected = (0..2 * BATCH_SIZE).filter(|number| *number != BATCH_SIZE);
        assert_eq!(reported, expected.collect::<Vec<_>>());
    }
}
