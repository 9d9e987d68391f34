//! Turns an HTTP response into an *answer*, the JSON value that the patterns of a conformance case are matched with.
//!
//! | member | meaning |
//! |---|---|
//! | `status`, `headers` | those of the response |
//! | `body` | the parsed JSON or YAML, or else the text; a stream has none |
//! | `pretty`, `newline` | for JSON, whether the body has several lines, and whether it ends with a newline |
//! | `length` | for a stream, whether it has a `Content-Length` |
//! | `handshake` | for a WebSocket, in place of `headers` |

use http::HeaderMap;
use serde_json::{Map, Value, json};

use crate::case::Route;
use crate::client::{Reply, Stream};

/// The headers with which a server accepts a WebSocket.
const HANDSHAKE_HEADERS: [&str; 5] = [
    "connection",
    "upgrade",
    "sec-websocket-accept",
    "sec-websocket-protocol",
    "sec-websocket-extensions",
];

/// The headers as a JSON object. A header with several values becomes an array.
fn headers_as_json(headers: &HeaderMap, route: Route) -> Value {
    let mut out = Map::new();
    for name in headers.keys() {
        let mut values: Vec<_> = headers
            .get_all(name)
            .iter()
            .map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned())
            .collect();
        if route == Route::Aggregated {
            // Kube-apiserver adds its own of some headers.
            values.dedup();
        }
        let value = match values.as_slice() {
            [one] => json!(one),
            several => json!(several),
        };
        out.insert(name.as_str().to_owned(), value);
    }
    Value::Object(out)
}

/// The head of a stream as a value that patterns are matched with. For a WebSocket, it has only the headers of the handshake,
/// because upstream writes that response itself and leaves out those of its filters, such as `Audit-Id`.
pub(crate) fn stream_head(stream: &Stream, route: Route) -> Value {
    let headers = headers_as_json(&stream.headers, route);
    let length = stream.headers.contains_key("content-length");
    if stream.websocket.is_none() {
        return json!({"status": stream.status, "headers": headers, "length": length});
    }
    let handshake: Map<_, _> = HANDSHAKE_HEADERS
        .into_iter()
        .map(|name| (name.to_owned(), headers[name].clone()))
        .collect();
    json!({"status": stream.status, "handshake": handshake, "length": length})
}

/// An answer as a value that patterns are matched with.
pub(crate) fn whole_answer(reply: &Reply, route: Route) -> Value {
    let headers = headers_as_json(&reply.headers, route);
    let media = headers["content-type"].as_str().unwrap_or_default();
    let text = String::from_utf8_lossy(&reply.body);
    let is_json = media.starts_with("application/json");
    let body = if is_json && !text.is_empty() {
        serde_json::from_slice(&reply.body).unwrap_or_else(|_| json!({ "unreadable": text }))
    } else if media.starts_with("application/yaml") {
        serde_saphyr::from_str(&text).unwrap_or_else(|_| json!({ "unreadable": text }))
    } else {
        json!(text)
    };
    let mut answer = json!({"status": reply.status, "headers": headers, "body": body});
    if is_json {
        answer["pretty"] = json!(text.trim_end().contains('\n'));
        answer["newline"] = json!(text.ends_with('\n'));
    }
    answer
}
