//! Sends the HTTP/2 responses that are ready at the same time with one system call.
//!
//! The crate `h2` flushes after each response. kube-apiserver sends all requests through one connection, so under load
//! there are many responses that could share a TLS record and a TCP segment.

use std::{
    future::poll_fn,
    io,
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll},
};

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, BufWriter, ReadBuf};

/// The size of a TLS record.
const BUFFER_BYTES: usize = 16 << 10;

/// A stream that ignores `poll_flush`. It is flushed by [`Self::run_and_flush`] and at the shutdown. Clones share the stream.
pub(super) struct BufferedIo<T>(Arc<Mutex<BufWriter<T>>>);

impl<T> Clone for BufferedIo<T> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<T: AsyncWrite + Unpin> BufferedIo<T> {
    pub(super) fn new(stream: T) -> Self {
        let buffered = BufWriter::with_capacity(BUFFER_BYTES, stream);
        Self(Arc::new(Mutex::new(buffered)))
    }

    /// Runs `connection`, a future that writes to a clone of this stream. The buffer is flushed whenever that future yields,
    /// so no response waits for a later one.
    pub(super) async fn run_and_flush<F: Future>(self, connection: F) -> io::Result<F::Output> {
        let mut connection = pin!(connection);
        poll_fn(|cx| {
            let ended = connection.as_mut().poll(cx);
            // A failed flush ends a connection that is still running. Otherwise the connection's own result counts.
            match Pin::new(&mut *self.0.lock()).poll_flush(cx) {
                Poll::Ready(Err(error)) if ended.is_pending() => Poll::Ready(Err(error)),
                Poll::Ready(_) | Poll::Pending => ended.map(Ok),
            }
        })
        .await
    }
}

impl<T: AsyncRead + AsyncWrite + Unpin> AsyncRead for BufferedIo<T> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0.lock()).poll_read(cx, buffer)
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for BufferedIo<T> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut *self.0.lock()).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut *self.0.lock()).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0.lock()).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    #[tokio::test]
    async fn everything_is_sent_when_the_connection_yields_also_to_a_slow_client() {
        // The pipe holds only two bytes, so the six bytes need several flushes.
        let (server, mut client) = duplex(2);
        let mut io = BufferedIo::new(server);
        let connection = io.clone().run_and_flush(async {
            for response in ["one", "two"] {
                io.write_all(response.as_bytes()).await.unwrap();
                io.flush().await.unwrap();
            }
            // The connection has not yielded yet, so its own flushes have sent nothing.
            assert!(client.read_u8().now_or_never().is_none());
            let mut received = [0; 6];
            client.read_exact(&mut received).await.unwrap();
            received
        });
        assert_eq!(&connection.await.unwrap(), b"onetwo");
    }

    #[tokio::test]
    async fn a_failed_flush_ends_the_connection() {
        let (server, _) = duplex(2);
        let mut io = BufferedIo::new(server);
        io.write_all(b"one").await.unwrap();
        let ended = io.run_and_flush(std::future::pending::<()>()).await;
        assert_eq!(ended.unwrap_err().kind(), io::ErrorKind::BrokenPipe);
    }
}
