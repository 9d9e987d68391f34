//! The client with which a conformance case watches over a WebSocket. The case sees each message as an event.

use anyhow::{Context as _, ensure};
use futures::{SinkExt as _, StreamExt as _};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use serde_json::json;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, Role};

use crate::case::SentMessage;

pub(crate) struct WebSocket {
    socket: WebSocketStream<TokioIo<Upgraded>>,
    /// Whether the server has sent its close frame.
    is_closed: bool,
}

impl WebSocket {
    pub(crate) async fn new(connection: Upgraded) -> Self {
        let connection = TokioIo::new(connection);
        Self {
            socket: WebSocketStream::from_raw_socket(connection, Role::Client, None).await,
            is_closed: false,
        }
    }

    pub(crate) async fn send(&mut self, message: &SentMessage) -> anyhow::Result<()> {
        let message = match message {
            SentMessage::Text(text) => Message::text(text),
            SentMessage::Ping(text) => Message::Ping(text.clone().into()),
            SentMessage::Close(code) => Message::Close(Some(CloseFrame {
                code: (*code).into(),
                reason: "".into(),
            })),
        };
        Ok(self.socket.send(message).await?)
    }

    /// The next message in JSON, or `None` when the server has ended the connection after its close frame. A text message is
    /// returned as it is. The others become events of the types `BINARY`, `PONG` and `CLOSE`.
    pub(crate) async fn event(&mut self) -> anyhow::Result<Option<Vec<u8>>> {
        loop {
            let message = match self.socket.next().await {
                // The reply to the close frame fails if the server has not waited for it.
                None | Some(Err(_)) if self.is_closed => return Ok(None),
                received => received.context("the WebSocket has no close frame")??,
            };
            let event = match message {
                Message::Text(text) => {
                    ensure!(text.ends_with('\n'), "{text} does not end with a newline");
                    return Ok(Some(text.as_bytes().to_vec()));
                },
                Message::Binary(data) => {
                    json!({"type": "BINARY", "data": String::from_utf8_lossy(&data)})
                },
                Message::Pong(data) => {
                    json!({"type": "PONG", "data": String::from_utf8_lossy(&data)})
                },
                Message::Close(frame) => {
                    self.is_closed = true;
                    json!({"type": "CLOSE", "code": frame.map(|frame| u16::from(frame.code))})
                },
                // A server may ping at any time, and the library responds.
                Message::Ping(_) | Message::Frame(_) => continue,
            };
            return Ok(Some(event.to_string().into_bytes()));
        }
    }
}
