//! Keeps `metadata.managedFields` from making a response unreadable.
//!
//! Whoever may write an object may write this field, and no schema covers it. kube-apiserver stores there what our
//! decoders refuse: times at the end of the year 9999, JSON of any depth, and bytes that are not UTF-8.

use bytes::Bytes;
use http::{Request, Response, header};
use http_body_util::BodyExt;
use http_body_util::combinators::UnsyncBoxBody;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ManagedFieldsEntry;
use kube::Client;
use kube::client::Body;
use serde::Deserialize;
use serde_json::value::RawValue;

/// An extension of a request whose response is decoded into [`RawObject`](crate::decode::RawObject)s. They skip
/// managedFields, so checking those would only double the work for a long list.
#[derive(Clone, Copy, Debug)]
pub struct DecodedAsRaw;

/// Wraps a client, so that objects with unreadable managedFields arrive without any. If such an object is written back,
/// the API server keeps the managedFields that it has stored.
///
/// In a watch and with [`DecodedAsRaw`], the wrapper only replaces invalid UTF-8. That is enough, because watches also
/// decode into a [`RawObject`](crate::decode::RawObject).
pub fn ignore_unreadable(client: Client) -> Client {
    let namespace = client.default_namespace().to_owned();
    let valid_until = *client.valid_until();
    let service = tower::service_fn(move |request| send(client.clone(), request));
    Client::new(service, namespace).with_valid_until(valid_until)
}

/// Sends a request, and repairs the body of the response if it is JSON.
async fn send(
    client: Client,
    request: Request<Body>,
) -> kube::Result<Response<UnsyncBoxBody<Bytes, kube::Error>>> {
    let query = request.uri().query().unwrap_or_default();
    let is_watch = query.split('&').any(|pair| pair == "watch=true");
    let is_raw = is_watch || request.extensions().get::<DecodedAsRaw>().is_some();
    let (mut head, body) = client.send(request).await?.into_parts();
    let content_type = head.headers.get(header::CONTENT_TYPE);
    if !content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/json")) {
        return Ok(Response::from_parts(head, body.boxed_unsync()));
    }
    head.headers.remove(header::CONTENT_LENGTH);
    let body = if is_raw {
        let mut text = LossyUtf8::default();
        body.map_frame(move |frame| frame.map_data(|chunk| text.push(&chunk)))
            .boxed_unsync()
    } else {
        let bytes = body.collect().await?.to_bytes();
        let json = without_unreadable(&String::from_utf8_lossy(&bytes));
        Body::from(json.into_bytes()).boxed_unsync()
    };
    Ok(Response::from_parts(head, body))
}

/// Replaces invalid UTF-8 in a stream of JSON.
#[derive(Default)]
struct LossyUtf8 {
    /// The bytes after the last ASCII character. The next chunk may complete them.
    pending: Vec<u8>,
}

impl LossyUtf8 {
    /// Takes a chunk, and returns the text that is complete so far.
    fn push(&mut self, chunk: &[u8]) -> Bytes {
        let last_ascii = chunk.iter().rposition(u8::is_ascii);
        let complete_len = last_ascii.map_or(0, |index| self.pending.len() + index + 1);
        self.pending.extend_from_slice(chunk);
        let text = String::from_utf8_lossy(&self.pending[..complete_len]).into_owned();
        self.pending = self.pending.split_off(complete_len);
        text.into()
    }
}

/// An object, or a list of objects.
#[derive(Deserialize)]
struct Document<'a> {
    #[serde(borrow)]
    metadata: Option<Metadata<'a>>,
    items: Option<Vec<Self>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Metadata<'a> {
    #[serde(borrow)]
    managed_fields: Option<&'a RawValue>,
}

/// Returns the JSON of an object or a list, with `null` in place of each unreadable managedFields.
fn without_unreadable(json: &str) -> String {
    let Ok(document) = serde_json::from_str::<Document<'_>>(json) else {
        return json.to_owned(); // The caller's decoder says what is wrong, if anything is.
    };
    let mut repaired = json.to_owned();
    // The document is either a list with items, or an object itself.
    for object in document.items.iter().flatten().chain([&document]) {
        if let Some(metadata) = &object.metadata
            && let Some(fields) = metadata.managed_fields
            && !is_readable(fields)
        {
            repaired = repaired.replace(fields.get(), "null");
        }
    }
    repaired
}

fn is_readable(fields: &RawValue) -> bool {
    // serde_json limits the depth of a document, and in a list of objects managedFields lie four levels deep. Four arrays
    // around the field imitate those levels.
    type AsInList = [[[[Vec<ManagedFieldsEntry>; 1]; 1]; 1]; 1];
    serde_json::from_str::<AsInList>(&format!("[[[[{fields}]]]]")).is_ok()
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Secret;
    use kube::ResourceExt;
    use kube::core::ObjectList;

    use super::*;

    /// Returns the JSON of an object whose managedFields have one entry with these fields.
    fn object(entry: &str) -> String {
        format!(r#"{{"metadata":{{"name":"a","managedFields":[{{{entry}}}]}}}}"#)
    }

    #[test]
    fn objects_and_lists_become_readable_and_others_keep_their_managed_fields() {
        let nested = |depth| {
            let open = r#"{"f:a":"#.repeat(depth);
            let close = "}".repeat(depth);
            format!(r#""fieldsV1":{open}{{}}{close}"#)
        };
        let unreadable_entries = [
            r#""time":"9999-12-31T23:59:59Z""#,
            r#""fieldsV1":{"f:\ud800":{}}"#,
        ];
        let usual = object(r#""manager":"kubectl","time":"2026-01-01T00:00:00Z""#);
        // These depths lie around the limit of serde_json, which is 128.
        for entry in (115..135)
            .map(nested)
            .chain(unreadable_entries.map(str::to_owned))
        {
            let odd = object(&entry);
            let alone: Secret = serde_json::from_str(&without_unreadable(&odd)).unwrap();
            assert_eq!(alone.name_any(), "a");
            let list = format!(r#"{{"metadata":{{}},"items":[{odd},{usual}]}}"#);
            let list: ObjectList<Secret> =
                serde_json::from_str(&without_unreadable(&list)).unwrap();
            assert_eq!(list.items[1].managed_fields().len(), 1);
        }
        assert_eq!(without_unreadable(&usual), usual);
    }

    #[test]
    fn characters_that_span_chunks_stay_whole() {
        let stream = ["\"ü€😀".as_bytes(), b"\xff\"\n"].concat();
        for size in 1..=stream.len() {
            let mut text = LossyUtf8::default();
            let chunks = stream.chunks(size).flat_map(|chunk| text.push(chunk));
            assert_eq!(
                String::from_utf8(chunks.collect()).unwrap(),
                "\"ü€😀\u{fffd}\"\n"
            );
        }
    }
}
