//! A future that runs to its end even if its caller stops waiting for it. Unless that happens, it needs no task of its own.

use std::pin::Pin;
use std::task::{Context, Poll};

use futures::future::BoxFuture;
use tokio::runtime::Handle;

/// A future that is spawned if it is dropped before its end. It holds `None` once the inner future has ended or panicked.
pub(super) struct SpawnOnDrop<T: Send + 'static>(pub(super) Option<BoxFuture<'static, T>>);

impl<T: Send + 'static> Future for SpawnOnDrop<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        // The future is taken out while it is polled, so that `drop` does not spawn it if it panics.
        let Some(mut future) = self.0.take() else {
            return Poll::Pending;
        };
        let polled = future.as_mut().poll(cx);
        if polled.is_pending() {
            self.0 = Some(future);
        }
        polled
    }
}

impl<T: Send + 'static> Drop for SpawnOnDrop<T> {
    fn drop(&mut self) {
        if let Some(future) = self.0.take()
            && let Ok(runtime) = Handle::try_current()
        {
            drop(runtime.spawn(future));
        }
    }
}
