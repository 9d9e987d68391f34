//! Copies the bytes of a tunnel in both directions.
//!
//! All tunnels of a thread share one buffer. A tunnel has memory of its own only for what the other side has not accepted
//! yet, so an idle one has none.
//!
//! Tunnels use no HTTP library, so an idle one costs only a task and two sockets.

use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

const BUFFER_BYTES: usize = 64 * 1024;
/// The silence after which a tunnel ends, once one side has closed. Otherwise a client that is gone could keep a lease
/// for ever.
const HALF_CLOSED_TIMEOUT: Duration = Duration::from_mins(5);

thread_local! {
    static BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; BUFFER_BYTES]);
}

pub(crate) trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

/// One direction of a tunnel. It reads only while its backlog is empty, which keeps the bytes in order and slows the sender
/// down to the speed of the receiver.
#[derive(Default)]
struct Pipe {
    /// Bytes that were read and that the other side has not accepted at once. The first `written` of them are sent by now.
    backlog: Vec<u8>,
    written: usize,
    /// Whether bytes were written since the last flush. TLS may hold them back, so they are flushed before the pipe waits
    /// for more.
    needs_flush: bool,
    /// Whether the side that it reads from has closed. The other side must then still be shut down.
    is_at_end: bool,
    /// Whether this direction has ended, by that shutdown or by a write error. It is then ready at every further poll.
    is_done: bool,
    /// The number of bytes that were read since they were last counted.
    bytes: usize,
}

impl Pipe {
    /// Copies what can be copied now, and is ready when this direction has ended. A read error is returned. A write error
    /// ends only this direction, because the other side may still have sent a response.
    fn poll(
        &mut self,
        context: &mut Context<'_>,
        from: &mut impl Stream,
        to: &mut impl Stream,
    ) -> Poll<io::Result<()>> {
        while !self.is_done {
            if ready!(self.poll_backlog(context, to)).is_err() {
                break;
            }
            if self.is_at_end {
                drop(ready!(Pin::new(&mut *to).poll_shutdown(context)));
                break;
            }
            let read = BUFFER.with_borrow_mut(|buffer| self.poll_chunk(context, buffer, from, to));
            if read?.is_pending() {
                if self.needs_flush && ready!(Pin::new(&mut *to).poll_flush(context)).is_err() {
                    break;
                }
                self.needs_flush = false;
                return Poll::Pending;
            }
        }
        self.is_done = true;
        Poll::Ready(Ok(()))
    }

    /// Reads once, and writes as much of that as the other side accepts. The remainder becomes the backlog, which
    /// must be empty before.
    fn poll_chunk(
        &mut self,
        context: &mut Context<'_>,
        buffer: &mut [u8],
        from: &mut impl Stream,
        to: &mut impl Stream,
    ) -> Poll<io::Result<()>> {
        let mut buffer = ReadBuf::new(buffer);
        match ready!(Pin::new(from).poll_read(context, &mut buffer)) {
            // Many proxies end TLS without close_notify.
            Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => {
                return Poll::Ready(Err(error));
            },
            Ok(()) | Err(_) => {},
        }
        let chunk = buffer.filled();
        self.is_at_end = chunk.is_empty();
        if !self.is_at_end {
            self.bytes += chunk.len();
            self.needs_flush = true;
            // An error comes again when the backlog is written.
            let written = match Pin::new(to).poll_write(context, chunk) {
                Poll::Ready(Ok(written)) => written,
                Poll::Ready(Err(_)) | Poll::Pending => 0,
            };
            self.backlog = chunk[written..].to_vec();
        }
        Poll::Ready(Ok(()))
    }

    /// Writes the backlog, and frees its memory.
    fn poll_backlog(
        &mut self,
        context: &mut Context<'_>,
        to: &mut impl Stream,
    ) -> Poll<io::Result<()>> {
        while self.written < self.backlog.len() {
            let rest = &self.backlog[self.written..];
            match ready!(Pin::new(&mut *to).poll_write(context, rest))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.written += written,
            }
            self.needs_flush = true;
        }
        self.backlog = Vec::new();
        self.written = 0;
        Poll::Ready(Ok(()))
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum TunnelState {
    /// Both directions are open.
    Open,
    /// One direction has ended.
    HalfClosed,
    /// Both directions have ended, one side has reset its connection, or a half-closed tunnel was silent for too long.
    Over,
}

/// What one poll of both directions has shown.
struct Progress {
    state: TunnelState,
    has_moved_bytes: bool,
}

/// Returns when both directions have ended, or one side has reset its connection. `early` is what the client has sent already.
/// `count` gets the numbers of bytes that were sent and received since its last call.
pub(crate) async fn relay(
    client: &mut impl Stream,
    proxy: &mut impl Stream,
    early: Vec<u8>,
    mut count: impl FnMut(usize, usize),
) {
    let mut up = Pipe {
        bytes: early.len(),
        backlog: early,
        ..Pipe::default()
    };
    let mut down = Pipe::default();
    let mut poll_both = |context: &mut Context<'_>| {
        let results = [
            up.poll(context, client, proxy),
            down.poll(context, proxy, client),
        ];
        let sent = std::mem::take(&mut up.bytes);
        let received = std::mem::take(&mut down.bytes);
        let has_moved_bytes = sent + received > 0;
        if has_moved_bytes {
            count(sent, received);
        }
        let state = match results {
            [Poll::Ready(Err(_)), _]
            | [_, Poll::Ready(Err(_))]
            | [Poll::Ready(Ok(())), Poll::Ready(Ok(()))] => TunnelState::Over,
            [Poll::Ready(Ok(())), Poll::Pending] | [Poll::Pending, Poll::Ready(Ok(()))] => {
                TunnelState::HalfClosed
            },
            [Poll::Pending, Poll::Pending] => TunnelState::Open,
        };
        Progress {
            state,
            has_moved_bytes,
        }
    };
    // While both directions are open, there is no time limit.
    let mut state = poll_fn(|context| {
        let progress = poll_both(context);
        if progress.state == TunnelState::Open {
            Poll::Pending
        } else {
            Poll::Ready(progress.state)
        }
    })
    .await;
    // Once one has ended, the other must keep moving bytes. Each time that it does, the time limit begins anew.
    while state != TunnelState::Over {
        let next_change = poll_fn(|context| {
            let progress = poll_both(context);
            if progress.has_moved_bytes || progress.state == TunnelState::Over {
                Poll::Ready(progress.state)
            } else {
                Poll::Pending
            }
        });
        // Boxed, so that the timer takes no memory while both directions are open.
        let limited = Box::pin(tokio::time::timeout(HALF_CLOSED_TIMEOUT, next_change));
        state = limited.await.unwrap_or(TunnelState::Over);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, BufWriter, duplex};

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { cases: 64, ..crate::seeded() })]

        /// The site answers only after the end of the request. `BufWriter` needs a flush, as TLS does.
        #[test]
        fn all_bytes_arrive_through_a_half_closed_tunnel_however_slow_its_ends_are(
            early in prop::collection::vec(any::<u8>(), 0..50),
            request in prop::collection::vec(any::<u8>(), 0..2000),
            response in prop::collection::vec(any::<u8>(), 0..2000),
            (client_buffer, site_buffer) in (1..500_usize, 1..500_usize),
        ) {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
            let (mut client, mut inner) = duplex(client_buffer);
            let (outer, mut site) = duplex(site_buffer);
            let mut outer = BufWriter::with_capacity(100, outer);
            let mut at_site = vec![0; early.len() + request.len()];
            let mut at_client = Vec::new();
            let mut counted = 0;
            runtime.unwrap().block_on(async {
                let (all_read, is_read) = tokio::sync::oneshot::channel();
                tokio::join!(
                    relay(&mut inner, &mut outer, early.clone(), |sent, received| counted += sent + received),
                    async {
                        client.write_all(&request).await.unwrap();
                        is_read.await.unwrap();
                        client.shutdown().await.unwrap();
                        client.read_to_end(&mut at_client).await.unwrap();
                    },
                    async {
                        site.read_exact(&mut at_site).await.unwrap();
                        all_read.send(()).unwrap();
                        assert_eq!(site.read(&mut [0]).await.unwrap(), 0);
                        site.write_all(&response).await.unwrap();
                        site.shutdown().await.unwrap();
                    },
                );
            });
            prop_assert_eq!(counted, at_site.len() + response.len());
            prop_assert_eq!(at_site, [early, request].concat());
            prop_assert_eq!(at_client, response);
        }
    }
}
