//! Wraps the connection of a client of plain HTTP, in order to do three things that hyper's server cannot do:
//!
//! - It sends interim responses such as 103, which a proxy must pass on (RFC 9110, section 15.2).
//! - It percent-encodes the characters in a URL that hyper refuses, but that clients send and other proxies accept.
//! - It notices when a client hangs up while it waits for the answer of `/turn`.

use std::fmt::Write as _;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use futures::task::AtomicWaker;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::Notify;

use crate::relay::Stream;

/// The number of unsent bytes of interim responses at which further ones are dropped.
const MAX_INTERIM_BYTES: usize = 64 * 1024;

/// The state that a [`ClientStream`] shares with the code that answers its requests.
///
/// For each request, that code calls [`Self::begin_request`] first, and [`Self::end_request`] before it hands the
/// response to hyper. In between it may queue interim responses, which the stream writes when hyper next flushes it.
#[derive(Default)]
pub(super) struct Exchange {
    interim: Mutex<Interim>,
    /// Wakes the task of the connection when there is an interim response to send.
    flusher: AtomicWaker,
    flushed: Notify,
    /// The body of the present request has not been read to its end.
    is_uploading: AtomicBool,
    /// The next bytes of the client begin a request.
    expects_head: AtomicBool,
    /// Whether the present request is dropped if the client closes its side of the connection.
    ends_at_hang_up: AtomicBool,
}

/// The interim responses of the present request.
#[derive(Default)]
struct Interim {
    /// Whether the client can get one now.
    is_accepted: bool,
    unsent: Vec<u8>,
    /// A part has been sent, so the rest must follow before anything else.
    is_begun: bool,
}

impl Exchange {
    pub(super) fn begin_request(&self, has_body: bool, accepts_interim: bool) {
        self.expects_head.store(false, Ordering::Relaxed);
        self.is_uploading.store(has_body, Ordering::Relaxed);
        self.interim.lock().is_accepted = accepts_interim;
    }

    pub(super) fn end_upload(&self) {
        self.is_uploading.store(false, Ordering::Relaxed);
    }

    /// Asks the stream to drop the present request if the client closes its side of the connection.
    pub(super) fn end_at_hang_up(&self) {
        self.ends_at_hang_up.store(true, Ordering::Relaxed);
    }

    pub(super) fn send_interim(&self, head: &[u8]) {
        let mut interim = self.interim.lock();
        if interim.is_accepted && interim.unsent.len() < MAX_INTERIM_BYTES {
            interim.unsent.extend_from_slice(head);
            self.flusher.wake();
        }
    }

    /// Waits until the interim responses have been sent, so that the final one can follow.
    pub(super) async fn end_request(&self, becomes_tunnel: bool) {
        self.ends_at_hang_up.store(false, Ordering::Relaxed);
        self.interim.lock().is_accepted = false;
        while !self.interim.lock().unsent.is_empty() {
            self.flushed.notified().await;
        }
        // The bytes of a tunnel or of an unfinished upload must never be taken for a URL and encoded.
        let expects_head = !becomes_tunnel && !self.is_uploading.load(Ordering::Relaxed);
        self.expects_head.store(expects_head, Ordering::Relaxed);
    }
}

/// The part of a request line that the next byte belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Position {
    Method,
    Path,
    Query,
    Elsewhere,
}

/// The client's connection, as hyper reads and writes it.
pub(super) struct ClientStream {
    stream: Box<dyn Stream>,
    exchange: Arc<Exchange>,
    position: Position,
    /// Bytes that were read and encoded, and that hyper has not taken yet.
    encoded: Vec<u8>,
}

impl ClientStream {
    pub(super) fn new(stream: Box<dyn Stream>, exchange: Arc<Exchange>) -> Self {
        exchange.expects_head.store(true, Ordering::Relaxed);
        Self {
            stream,
            exchange,
            position: Position::Elsewhere,
            encoded: Vec::new(),
        }
    }

    /// Writes the unsent interim responses. Without `may_begin`, it only completes what has been begun.
    fn poll_interim(&mut self, context: &mut Context<'_>, may_begin: bool) -> Poll<io::Result<()>> {
        let mut interim = self.exchange.interim.lock();
        while !interim.unsent.is_empty() && (may_begin || interim.is_begun) {
            let written = ready!(Pin::new(&mut self.stream).poll_write(context, &interim.unsent))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            interim.unsent.drain(..written);
            interim.is_begun = !interim.unsent.is_empty();
            self.exchange.flushed.notify_one();
        }
        Poll::Ready(Ok(()))
    }
}

/// Whether these bytes begin a request with a whole URL. After pipelined requests they may begin anywhere.
fn begins_request(bytes: &[u8]) -> bool {
    let method = bytes.iter().take_while(|byte| byte.is_ascii_uppercase());
    let length = method.count();
    length > 0 && bytes[length..].starts_with(b" http://")
}

/// Returns the bytes with an encoded URL, as a browser would send it, or `None` if there is nothing to encode.
fn encode_url(position: &mut Position, bytes: &[u8]) -> Option<Vec<u8>> {
    let mut encoded = Vec::new();
    let mut copied = 0;
    for (index, byte) in bytes.iter().enumerate() {
        match (*position, byte) {
            (Position::Elsewhere, _) => break,
            (Position::Method, b' ') => *position = Position::Path,
            (_, b' ' | b'\r' | b'\n') => *position = Position::Elsewhere,
            (Position::Path, b'?') => *position = Position::Query,
            (Position::Path, b'<' | b'>' | b'`') | (Position::Query, b'<' | b'>' | b'"') => {
                let mut escape = String::new();
                let _infallible = write!(escape, "%{byte:02X}");
                encoded.extend_from_slice(&bytes[copied..index]);
                encoded.extend_from_slice(escape.as_bytes());
                copied = index + 1;
            },
            _ => {},
        }
    }
    (copied > 0).then(|| [&encoded, &bytes[copied..]].concat())
}

impl AsyncRead for ClientStream {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.encoded.is_empty() {
            let start = buffer.filled().len();
            ready!(Pin::new(&mut this.stream).poll_read(context, buffer))?;
            let bytes = &buffer.filled()[start..];
            let expects_head = this.exchange.expects_head.swap(false, Ordering::Relaxed);
            if expects_head && begins_request(bytes) {
                this.position = Position::Method;
            }
            let Some(encoded) = encode_url(&mut this.position, bytes) else {
                return Poll::Ready(Ok(()));
            };
            this.encoded = encoded;
            buffer.set_filled(start);
        }
        let length = this.encoded.len().min(buffer.remaining());
        buffer.put_slice(&this.encoded[..length]);
        this.encoded.drain(..length);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for ClientStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let may_begin = false;
        ready!(self.poll_interim(context, may_begin))?;
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    /// Checks whether the client has hung up, and sends the interim responses. hyper flushes only when it has written all
    /// that it has, so an interim response cannot end up inside another response.
    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.exchange.flusher.register(context.waker());
        if self.exchange.ends_at_hang_up.load(Ordering::Relaxed) && self.encoded.is_empty() {
            // Only a read shows a hang-up. If it brings a byte of the next request instead, that is kept for hyper.
            let mut byte = [0];
            let mut read = ReadBuf::new(&mut byte);
            let polled = Pin::new(&mut self.stream).poll_read(context, &mut read)?;
            let has_hung_up = polled.is_ready() && read.filled().is_empty();
            if has_hung_up {
                return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
            }
            self.encoded.extend_from_slice(read.filled());
        }
        let may_begin = true;
        ready!(self.poll_interim(context, may_begin))?;
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(crate::seeded())]

        #[test]
        fn each_printable_url_becomes_one_that_hyper_accepts_and_nothing_else_changes(
            path in "[!-\"$-~]{0,30}",
            rest in "[ -~\r\n]{0,30}",
            piece in 1..40_usize,
        ) {
            let request = format!("GET http://a.example/{path} {rest}");
            let mut position = Position::Method;
            let pieces = request.as_bytes().chunks(piece);
            let encoded = pieces.flat_map(|bytes| encode_url(&mut position, bytes).unwrap_or_else(|| bytes.to_vec()));
            let encoded = String::from_utf8(encoded.collect()).unwrap();
            let (url, after) = encoded["GET ".len()..].split_once(' ').unwrap();
            prop_assert!(url.parse::<http::Uri>().is_ok(), "{}", url);
            prop_assert_eq!(after, &rest);
            let decode = |text: &str| percent_encoding::percent_decode_str(text).collect::<Vec<_>>();
            prop_assert_eq!(decode(url), decode(&format!("http://a.example/{path}")));
        }
    }
}
