//! Ends requests whose clients do not read the response.
//!
//! hyper polls a response body only while the client accepts data, so the body cannot notice a timeout itself. Instead, each
//! HTTP/2 stream runs in a task that ends when its [`ResponseTimer`] expires. With HTTP/1.1, which has one response at a
//! time, the whole connection is closed.

use std::{sync::Arc, time::Duration};

use hyper::rt::Executor;
use hyper_util::rt::TokioExecutor;
use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    time::{Instant, sleep_until},
};

tokio::task_local! {
    static STREAM_TIMER: Arc<ResponseTimer>;
}

/// The time that a client has for reading a response.
#[derive(Debug, Default)]
pub(super) struct ResponseTimer {
    deadline: Mutex<Option<Instant>>,
    started: Notify,
}

impl ResponseTimer {
    /// The timer of the present HTTP/2 stream; `None` in an HTTP/1.1 connection.
    pub(super) fn of_stream() -> Option<Arc<Self>> {
        STREAM_TIMER.try_with(Arc::clone).ok()
    }

    pub(super) fn start(&self, timeout: Duration) {
        *self.deadline.lock() = Some(Instant::now() + timeout);
        self.started.notify_one();
    }

    pub(super) fn stop(&self) {
        *self.deadline.lock() = None;
    }

    /// Completes when the timer has been started and was not stopped in time.
    pub(super) async fn timed_out(&self) {
        loop {
            let deadline = *self.deadline.lock();
            match deadline {
                None => self.started.notified().await,
                Some(deadline) if deadline <= Instant::now() => return,
                Some(deadline) => sleep_until(deadline).await,
            }
        }
    }
}

/// Runs HTTP/2 streams, each with a [`ResponseTimer`].
#[derive(Clone, Debug, Default)]
pub(super) struct StreamExecutor(TokioExecutor);

impl<F> Executor<F> for StreamExecutor
where
    F: Future<Output = ()> + Send + 'static,
{
    fn execute(&self, stream: F) {
        let timer = Arc::<ResponseTimer>::default();
        let stream = STREAM_TIMER.scope(Arc::clone(&timer), stream);
        self.0.execute(async move {
            tokio::select! {
                biased;
                () = stream => {},
                () = timer.timed_out() => {},
            }
        });
    }
}
