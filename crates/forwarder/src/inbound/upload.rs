//! Passes the body of a client's request of plain HTTP on to the site, and tells the `Exchange`, which is the state of
//! the client's connection, when the body has ended.
//!
//! With `Expect: 100-continue`, the client sends its body only after the site has asked for it with the status 100.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio::sync::Notify;
use tokio::time::timeout;

use super::client_stream::Exchange;

/// How long an upload with `Expect: 100-continue` waits for the site to ask for it. Many sites never do.
const CONTINUE_TIMEOUT: Duration = Duration::from_secs(1);

/// The body of a request. hyper sends `100 Continue` to the client when the body is first read, so reading waits for the
/// site's `go_ahead`.
pub(super) struct Upload {
    body: Incoming,
    go_ahead: Option<BoxFuture<'static, ()>>,
    exchange: Arc<Exchange>,
}

impl Upload {
    pub(super) fn new(
        body: Incoming,
        go_ahead: Option<Arc<Notify>>,
        exchange: &Arc<Exchange>,
    ) -> Self {
        let wait = |go_ahead: Arc<Notify>| async move {
            timeout(CONTINUE_TIMEOUT, go_ahead.notified())
                .await
                .unwrap_or_default();
        };
        Self {
            body,
            go_ahead: go_ahead.map(|go_ahead| wait(go_ahead).boxed()),
            exchange: Arc::clone(exchange),
        }
    }
}

impl Body for Upload {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        if let Some(go_ahead) = &mut self.go_ahead {
            ready!(go_ahead.poll_unpin(context));
            self.go_ahead = None;
        }
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        if frame.is_none() || self.body.is_end_stream() {
            self.exchange.end_upload();
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
