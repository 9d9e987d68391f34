//! Sends the events of a watch over a connection that has become a WebSocket.

use std::time::Duration;

use bytes::Bytes;
use futures::{SinkExt, StreamExt};
use hyper_util::rt::TokioIo;
use runtime_kit::chain;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{self, Message, Utf8Bytes};

use super::limits::Limits;
use crate::http::{AcceptedWebSocket, EventMessages};

/// The largest message that a client may send, in bytes. Its messages are ignored, as in kube-apiserver.
const MAX_MESSAGE_BYTES: usize = 64 << 10;
/// The number of bytes that are read at once. Most clients send only pings and pongs.
const READ_BUFFER_BYTES: usize = 1 << 10;
/// How long the server waits for the client to close its side of the connection.
const LINGER: Duration = Duration::from_secs(1);

/// Why a WebSocket ended without being closed.
#[derive(Debug, thiserror::Error)]
pub(super) enum WebSocketError {
    #[error("the connection did not become a WebSocket")]
    Upgrade(#[from] hyper::Error),
    #[error("the WebSocket broke")]
    Broken(#[from] tungstenite::Error),
    #[error("the client of the WebSocket did not respond to a ping")]
    NoPong,
    #[error("the client of the WebSocket does not read")]
    NotReading,
}

/// Sends the events until the watch ends or the client leaves.
pub(super) async fn serve(watch: AcceptedWebSocket, limits: &Limits) -> Result<(), WebSocketError> {
    let connection = TokioIo::new(watch.upgrade.await?);
    let socket = WatchSocket::new(connection, limits).await;
    socket.run(watch.events).await
}

/// The server's side of a WebSocket. It reads nothing while a write waits for the client. So neither events nor pongs pile up in
/// memory if the client does not read.
struct WatchSocket<'a, T> {
    socket: WebSocketStream<T>,
    limits: &'a Limits,
}

/// The state of the pings with which the server finds out that a client has vanished.
#[derive(Clone, Copy)]
enum Keepalive {
    /// The client is pinged at this time, unless it sends something before.
    PingAt(Instant),
    /// The client was pinged, and has to respond by this time.
    PongBy(Instant),
}

/// Who ends a WebSocket in an orderly way.
enum ClosedBy {
    Client,
    Server(CloseCode),
}

impl<'a, T: AsyncRead + AsyncWrite + Unpin> WatchSocket<'a, T> {
    async fn new(connection: T, limits: &'a Limits) -> Self {
        let config = WebSocketConfig::default()
            .read_buffer_size(READ_BUFFER_BYTES)
            .max_frame_size(Some(MAX_MESSAGE_BYTES))
            .max_message_size(Some(MAX_MESSAGE_BYTES));
        let socket = WebSocketStream::from_raw_socket(connection, Role::Server, Some(config)).await;
        Self { socket, limits }
    }

    async fn run(mut self, events: EventMessages) -> Result<(), WebSocketError> {
        match self.send_events(events).await? {
            // tungstenite has queued the reply to the client's close frame. Writing no messages sends it.
            ClosedBy::Client => self.write([]).await?,
            ClosedBy::Server(code) => {
                let reason = Utf8Bytes::default();
                let close = Message::Close(Some(CloseFrame { code, reason }));
                self.write([close]).await?;
            },
        }
        if let Ok(Err(error)) = timeout(LINGER, self.linger()).await {
            tracing::debug!(error = %chain(&error), "the client of a closed WebSocket is gone");
        }
        Ok(())
    }

    async fn send_events(&mut self, mut events: EventMessages) -> Result<ClosedBy, WebSocketError> {
        let mut keepalive = self.next_ping();
        loop {
            let (Keepalive::PingAt(wake) | Keepalive::PongBy(wake)) = keepalive;
            tokio::select! {
                // The ping timer has the lowest priority, because a client that is still reading events cannot see a ping.
                biased;
                received = self.socket.next() => match received {
                    None | Some(Ok(Message::Close(_))) => return Ok(ClosedBy::Client),
                    Some(Err(error)) => return close_code(error).map(ClosedBy::Server),
                    Some(Ok(_)) => {
                        // If this was a ping, tungstenite has queued a pong. Writing no messages sends it.
                        self.write([]).await?;
                        keepalive = self.next_ping();
                    },
                },
                ready = events.next() => {
                    let Some(ready) = ready else {
                        return Ok(ClosedBy::Server(CloseCode::Normal));
                    };
                    match ready.into_iter().collect::<Result<Vec<_>, _>>() {
                        Ok(messages) => self.write(messages).await?,
                        Err(error) => {
                            tracing::debug!(error = %chain(&error), "a watch broke off");
                            return Ok(ClosedBy::Server(CloseCode::Error));
                        },
                    }
                },
                () = sleep_until(wake) => match keepalive {
                    Keepalive::PingAt(_) => {
                        self.write([Message::Ping(Bytes::new())]).await?;
                        keepalive = Keepalive::PongBy(Instant::now() + self.limits.ping_timeout);
                    },
                    Keepalive::PongBy(_) => return Err(WebSocketError::NoPong),
                },
            }
        }
    }

    fn next_ping(&self) -> Keepalive {
        Keepalive::PingAt(Instant::now() + self.limits.ping_interval)
    }

    /// Writes the messages, and the replies that tungstenite has queued. The client has as much time for reading them as it
    /// has for an HTTP response.
    async fn write(
        &mut self,
        messages: impl IntoIterator<Item = Message>,
    ) -> Result<(), WebSocketError> {
        let writing = async {
            for message in messages {
                self.socket.feed(message).await?;
            }
            self.socket.flush().await
        };
        match timeout(self.limits.response_timeout, writing).await {
            Ok(written) => Ok(written?),
            Err(_) => Err(WebSocketError::NotReading),
        }
    }

    /// Ends the server's side, and discards what the client still sends. Closing a socket with unread data would reset the
    /// connection, and the client could lose the last events.
    async fn linger(&mut self) -> std::io::Result<()> {
        let connection = self.socket.get_mut();
        connection.shutdown().await?;
        tokio::io::copy(connection, &mut tokio::io::sink()).await?;
        Ok(())
    }
}

/// The code that tells a client what is wrong with its message.
///
/// # Errors
/// The connection itself is broken.
fn close_code(error: tungstenite::Error) -> Result<CloseCode, WebSocketError> {
    if matches!(error, tungstenite::Error::Capacity(_)) {
        Ok(CloseCode::Size)
    } else if matches!(error, tungstenite::Error::Protocol(_)) {
        Ok(CloseCode::Protocol)
    } else if matches!(error, tungstenite::Error::Utf8(_)) {
        Ok(CloseCode::Invalid)
    } else {
        Err(error.into())
    }
}

#[cfg(test)]
mod tests;
