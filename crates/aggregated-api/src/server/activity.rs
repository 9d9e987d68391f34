//! Tells a connection when to close: when it has been idle for too long, or after a response with `Connection: close`.
//!
//! [`Activity`] counts the open requests of the connection. A request stays open until its response has been sent, so
//! [`TrackedBody`] wraps the body of each response. That wrapper also stops the response's timer, and cuts large
//! responses into small frames.

use std::{
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use http::{HeaderMap, header};
use http_body::{Body, Frame, SizeHint};
use tokio::{sync::Notify, time::Instant};

use super::response_timer::ResponseTimer;

/// The most bytes of a response that are handed to hyper in one frame.
const MAX_FRAME: usize = 16 << 10;

/// The open requests of one connection.
#[derive(Debug)]
pub(super) struct Activity {
    connected_at: Instant,
    open_requests: AtomicUsize,
    /// Time at which the last request ended, in milliseconds after `connected_at`.
    idle_from: AtomicU64,
    /// Notified when the connection must close after its open requests.
    pub(super) close: Notify,
}

impl Activity {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self {
            connected_at: Instant::now(),
            open_requests: AtomicUsize::new(0),
            idle_from: AtomicU64::new(0),
            close: Notify::new(),
        })
    }

    pub(super) fn begin(self: &Arc<Self>) -> OpenRequest {
        self.open_requests.fetch_add(1, Ordering::AcqRel);
        OpenRequest {
            activity: Arc::clone(self),
        }
    }

    /// Waits until the connection has had no open request for `limit`.
    pub(super) async fn wait_until_idle(&self, limit: Duration) {
        loop {
            // Nothing wakes this loop when a request ends. While one is open, it looks again after `limit`.
            let idle_from = if self.open_requests.load(Ordering::Acquire) > 0 {
                Instant::now()
            } else {
                self.connected_at + Duration::from_millis(self.idle_from.load(Ordering::Acquire))
            };
            let until = idle_from + limit;
            if Instant::now() >= until {
                return;
            }
            tokio::time::sleep_until(until).await;
        }
    }
}

/// A request that counts as open until this value is dropped.
pub(super) struct OpenRequest {
    activity: Arc<Activity>,
}

impl OpenRequest {
    /// Removes the header `Connection`, which HTTP/2 forbids, and closes the connection if its value is `close`.
    pub(super) fn handle_connection_header(&self, headers: &mut HeaderMap) {
        if let Some(value) = headers.remove(header::CONNECTION)
            && value.as_bytes().eq_ignore_ascii_case(b"close")
        {
            self.activity.close.notify_one();
        }
    }
}

impl Drop for OpenRequest {
    fn drop(&mut self) {
        let millis =
            u64::try_from(self.activity.connected_at.elapsed().as_millis()).unwrap_or(u64::MAX);
        // The time is stored first. Otherwise `wait_until_idle` could see no open request together with an old time.
        self.activity.idle_from.store(millis, Ordering::Release);
        self.activity.open_requests.fetch_sub(1, Ordering::AcqRel);
    }
}

/// A response body. Its request is open until hyper has taken all of it.
pub(super) struct TrackedBody<B> {
    body: B,
    /// What is left of the last frame of `body`.
    rest: Bytes,
    /// Limits the time that the client has for reading. It is stopped when this body is dropped.
    timer: Arc<ResponseTimer>,
    _open_request: OpenRequest,
}

impl<B> TrackedBody<B> {
    pub(super) fn new(body: B, timer: Arc<ResponseTimer>, open_request: OpenRequest) -> Self {
        Self {
            body,
            rest: Bytes::new(),
            timer,
            _open_request: open_request,
        }
    }
}

impl<B> Drop for TrackedBody<B> {
    fn drop(&mut self) {
        self.timer.stop();
    }
}

impl<B: Body<Data = Bytes> + Unpin> Body for TrackedBody<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        if self.rest.is_empty() {
            match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => self.rest = data,
                    Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
                },
                ended => return Poll::Ready(ended),
            }
        }
        // hyper keeps a frame until the client has read all of it. So a large response is handed over as small copies, which
        // do not keep its whole buffer in memory.
        let data = if self.rest.len() <= MAX_FRAME {
            std::mem::take(&mut self.rest)
        } else {
            Bytes::copy_from_slice(&self.rest.split_to(MAX_FRAME))
        };
        Poll::Ready(Some(Ok(Frame::data(data))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let rest = u64::try_from(self.rest.len()).unwrap_or(u64::MAX);
        let body = self.body.size_hint();
        let mut hint = SizeHint::new();
        hint.set_lower(body.lower() + rest);
        if let Some(upper) = body.upper() {
            hint.set_upper(upper + rest);
        }
        hint
    }
}
