//! Accepts a WebSocket for a watch, as `k8s.io/apiserver/pkg/endpoints/handlers/watch.go` does.
//!
//! The later filters and the handler treat the request as any other watch. This filter cuts their response into one message
//! for each event, and leaves the messages to the connection, which sends them after the handshake.

use std::io;
use std::sync::Arc;

use axum::Extension;
use axum::body::Body;
use axum::extract::Request;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use bytes::BytesMut;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use http::header::{
    CONNECTION, CONTENT_TYPE, HeaderValue, ORIGIN, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY,
    SEC_WEBSOCKET_PROTOCOL, SEC_WEBSOCKET_VERSION, UPGRADE,
};
use http::{HeaderMap, StatusCode};
use hyper::upgrade::OnUpgrade;
use parking_lot::Mutex;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_util::codec::{Decoder, FramedRead, LengthDelimitedCodec};
use tokio_util::io::StreamReader;
use url::Url;

use crate::auth::{TOKEN_SUBPROTOCOL, subprotocols};
use crate::codec::protobuf;
use crate::error::ApiError;
use crate::http::request::RequestInfo;

/// The version of the protocol in RFC 6455.
const VERSION: &str = "13";
/// The number of events that are written to the connection at once, if they are ready.
const EVENTS_PER_WRITE: usize = 16;

/// The events of a watch, in groups that are written together.
pub(crate) type EventMessages = BoxStream<'static, Vec<io::Result<Message>>>;

/// A watch whose client gets the response 101.
pub(crate) struct AcceptedWebSocket {
    /// A future that yields the connection once the response 101 is sent.
    pub(crate) upgrade: OnUpgrade,
    pub(crate) events: EventMessages,
}

/// Hands an accepted watch from this filter to the task that serves the connection. That task puts a slot into the extensions
/// of each request whose connection can become a WebSocket.
#[derive(Clone, Default)]
pub(crate) struct WebSocketSlot(Arc<Mutex<Option<AcceptedWebSocket>>>);

impl WebSocketSlot {
    pub(crate) fn take(&self) -> Option<AcceptedWebSocket> {
        self.0.lock().take()
    }
}

/// Responds with 101 to a watch that asks for a WebSocket. Like kube-apiserver, it ignores the header `Upgrade` of other
/// requests, and reports an invalid handshake only if the watch itself is allowed and valid.
pub(in crate::http) async fn accept_websocket(
    Extension(info): Extension<Arc<RequestInfo>>,
    mut request: Request,
    next: Next,
) -> Response {
    if info.verb() != "watch" || !asks_for_websocket(request.headers()) {
        return next.run(request).await;
    }
    let slot = request.extensions_mut().remove::<WebSocketSlot>();
    let upgrade = request.extensions_mut().remove::<OnUpgrade>();
    let Some((slot, upgrade)) = slot.zip(upgrade) else {
        return next.run(request).await;
    };
    let handshake = handshake(request.headers());
    let watch = next.run(request).await;
    if watch.status() != StatusCode::OK {
        return watch;
    }
    match handshake {
        Ok(headers) => {
            let events = event_messages(watch);
            *slot.0.lock() = Some(AcceptedWebSocket { upgrade, events });
            (StatusCode::SWITCHING_PROTOCOLS, headers).into_response()
        },
        Err(error) => ([(SEC_WEBSOCKET_VERSION, VERSION)], error).into_response(),
    }
}

fn asks_for_websocket(headers: &HeaderMap) -> bool {
    let names_websocket = headers
        .get(UPGRADE)
        .is_some_and(|protocol| protocol.as_bytes().eq_ignore_ascii_case(b"websocket"));
    let asks_for_upgrade = headers
        .get_all(CONNECTION)
        .iter()
        .filter_map(|line| line.to_str().ok())
        .any(|line| line.to_ascii_lowercase().contains("upgrade"));
    names_websocket && asks_for_upgrade
}

/// The headers of the response 101.
///
/// # Errors
/// The request is one that kube-apiserver refuses. The status code is the same as there.
fn handshake(request: &HeaderMap) -> Result<HeaderMap, ApiError> {
    let key = request.get(SEC_WEBSOCKET_KEY).filter(|key| !key.is_empty());
    let Some(key) = key else {
        return Err(ApiError::bad_request(
            "a WebSocket needs the header Sec-WebSocket-Key",
        ));
    };
    let version = request.get(SEC_WEBSOCKET_VERSION);
    if version.is_none_or(|version| version != VERSION) {
        return Err(ApiError::bad_request(format!(
            "the header Sec-WebSocket-Version must be {VERSION}"
        )));
    }
    if !has_origin(request) {
        return Err(ApiError::new(
            StatusCode::FORBIDDEN,
            "Forbidden",
            "a WebSocket needs the header Origin with a URL, such as http://localhost",
        ));
    }
    let value = |text: &str| {
        HeaderValue::from_str(text)
            .map_err(|error| ApiError::internal("the handshake cannot be encoded", error))
    };
    let accept = derive_accept_key(key.as_bytes());
    let mut response = HeaderMap::new();
    response.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    response.insert(UPGRADE, HeaderValue::from_static("websocket"));
    response.insert(SEC_WEBSOCKET_ACCEPT, value(&accept)?);
    if let Some(subprotocol) = chosen_subprotocol(request)? {
        response.insert(SEC_WEBSOCKET_PROTOCOL, value(subprotocol)?);
    }
    Ok(response)
}

/// Whether the header `Origin` is a URL or an absolute path. kube-apiserver accepts any of these, and so refuses only a
/// missing header and the `null` of a sandboxed page.
fn has_origin(request: &HeaderMap) -> bool {
    request
        .get(ORIGIN)
        .and_then(|origin| origin.to_str().ok())
        .is_some_and(|origin| origin.starts_with('/') || Url::parse(origin).is_ok())
}

/// The subprotocol that the response names. It has no effect on the messages: events are not encoded even for
/// `base64.binary.k8s.io`, which Headlamp offers. A token is never sent back.
fn chosen_subprotocol(request: &HeaderMap) -> Result<Option<&str>, ApiError> {
    let (tokens, others): (Vec<_>, Vec<_>) =
        subprotocols(request).partition(|name| name.starts_with(TOKEN_SUBPROTOCOL));
    match others.as_slice() {
        [] if tokens.is_empty() => Ok(None),
        [] => Err(ApiError::new(
            StatusCode::UNAUTHORIZED,
            "Unauthorized",
            "the header Sec-WebSocket-Protocol has only a token; add a subprotocol, such as base64.binary.k8s.io",
        )),
        [only] => Ok(Some(only)),
        _ => Err(ApiError::bad_request(
            "the header Sec-WebSocket-Protocol has several subprotocols; offer only one besides the token",
        )),
    }
}

/// Cuts the response of a watch into its events. An event in JSON becomes a text message that keeps its newline, and one in
/// protobuf becomes a binary message without the length that precedes it.
fn event_messages(watch: Response<Body>) -> EventMessages {
    let is_protobuf = watch
        .headers()
        .get(CONTENT_TYPE)
        .is_some_and(|media_type| media_type == protobuf::STREAM_MEDIA_TYPE);
    let chunks = watch.into_body().into_data_stream();
    let body = StreamReader::new(chunks.map_err(io::Error::other));
    let messages = if is_protobuf {
        FramedRead::new(body, LengthDelimitedCodec::new())
            .map_ok(Message::binary)
            .boxed()
    } else {
        FramedRead::new(body, JsonEvents::default()).boxed()
    };
    messages.ready_chunks(EVENTS_PER_WRITE).boxed()
}

/// Reads the events of a watch in JSON, which has one on each line.
#[derive(Default)]
struct JsonEvents {
    /// The number of bytes at the start of the buffer that are known to have no newline.
    searched: usize,
}

impl Decoder for JsonEvents {
    type Item = Message;
    type Error = io::Error;

    fn decode(&mut self, buffer: &mut BytesMut) -> io::Result<Option<Message>> {
        let unsearched = &buffer[self.searched..];
        let Some(newline) = unsearched.iter().position(|byte| *byte == b'\n') else {
            self.searched = buffer.len();
            return Ok(None);
        };
        let line = buffer.split_to(self.searched + newline + 1);
        self.searched = 0;
        let text = line.try_into().map_err(io::Error::other)?;
        Ok(Some(Message::Text(text)))
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use super::*;

    /// The messages for a body that arrives in chunks of `chunk_size` bytes, as one from the leader may.
    async fn messages(
        media_type: &'static str,
        body: &'static [u8],
        chunk_size: usize,
    ) -> Vec<io::Result<Message>> {
        let chunks = futures::stream::iter(body.chunks(chunk_size).map(Ok::<_, Infallible>));
        let watch = ([(CONTENT_TYPE, media_type)], Body::from_stream(chunks));
        event_messages(watch.into_response()).concat().await
    }

    #[tokio::test]
    async fn each_event_is_one_message_wherever_the_chunks_end() {
        let json = "{\"a\":\"ä\"}\n{}\n".as_bytes();
        let texts = [Message::text("{\"a\":\"ä\"}\n"), Message::text("{}\n")];
        // Each protobuf event follows its length, which has four bytes.
        let protobuf = b"\0\0\0\x03a\nb\0\0\0\x01c";
        let binaries = [Message::binary(&b"a\nb"[..]), Message::binary(&b"c"[..])];
        for (media_type, body, expected) in [
            ("application/json", json, texts),
            (protobuf::STREAM_MEDIA_TYPE, protobuf, binaries),
        ] {
            for chunk_size in 1..=body.len() {
                let messages: Vec<_> = messages(media_type, body, chunk_size)
                    .await
                    .into_iter()
                    .map(Result::unwrap)
                    .collect();
                assert_eq!(messages, expected, "chunks of {chunk_size} bytes");
            }
        }
    }

    #[tokio::test]
    async fn half_an_event_is_an_error_and_no_message() {
        let messages = messages("application/json", b"{}\n{\"a\"", 100).await;
        assert!(matches!(messages[..], [Ok(_), Err(_)]), "{messages:?}");
    }
}
