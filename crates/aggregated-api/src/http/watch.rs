//! The response of a watch: a stream of events, encoded in the format and view that the client has asked for.
//!
//! The events are collected into chunks, and each chunk is one write to the connection.

use std::convert::Infallible;
use std::sync::Arc;

use axum::body::Body;
use bytes::{Bytes, BytesMut};
use http::Response;
use http::header::{CONTENT_TYPE, HeaderValue};
use runtime_kit::clock::Clock;
use serde_json::{Value, json};
use tokio::time::{Duration, Instant, sleep_until};

use crate::codec::decode::Format;
use crate::codec::negotiate::{MetaVersion, Representation, View};
use crate::codec::protobuf;
use crate::error::ApiError;
use crate::registry::entry::Entry;
use crate::registry::kind_cache::ChangeKind;
use crate::registry::resource::StoredResource;
use crate::registry::watch::{WatchEvent, Watcher};
use crate::schema::table::{INITIAL_EVENTS_END, partial_metadata, table};
use crate::store::Revision;

/// Size in bytes after which no more events are added to a chunk of the stream. For a slow client, one chunk is in
/// memory.
const CHUNK_BYTES: usize = 16 * 1024;

/// How long a watch pauses after it has sent all events, so that a busy watch sends fewer and larger chunks. That saves work
/// in kube-apiserver, which forwards each chunk with a write of its own.
const BATCH_PAUSE: Duration = Duration::from_millis(10);

/// Builds the response whose body streams the watcher's events.
pub(super) fn response(watcher: Watcher, encoder: EventEncoder) -> Response<Body> {
    let content_type = match encoder.representation.format {
        Format::Protobuf => protobuf::STREAM_MEDIA_TYPE,
        Format::Json | Format::Yaml => "application/json",
    };
    let stream = ChunkStream {
        watcher,
        encoder,
        pause_end: None,
    };
    let chunks = futures::stream::unfold(stream, |mut stream| async move {
        let chunk = stream.next_chunk().await?;
        Some((Ok::<_, Infallible>(chunk), stream))
    });
    let mut response = Response::new(Body::from_stream(chunks));
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

/// The state of a response between two chunks.
struct ChunkStream {
    watcher: Watcher,
    encoder: EventEncoder,
    /// The end of the [`BATCH_PAUSE`], if the last chunk had all events.
    pause_end: Option<Instant>,
}

impl ChunkStream {
    /// Waits for events and encodes them. Returns `None` when the watch has ended.
    async fn next_chunk(&mut self) -> Option<Bytes> {
        if let Some(end) = self.pause_end {
            sleep_until(end).await;
        }
        let encoder = &mut self.encoder;
        if !encoder.failed {
            self.watcher.next(&mut |event| encoder.add(&event)).await;
        }
        let chunk = std::mem::take(&mut encoder.chunk).freeze();
        let pauses = self.watcher.is_up_to_date();
        self.pause_end = pauses.then(|| Instant::now() + BATCH_PAUSE);
        // The watcher returns without an event only at its end. After a failure of the encoder, it is not asked at all.
        if chunk.is_empty() { None } else { Some(chunk) }
    }
}

/// Encodes events into the next chunk.
pub(super) struct EventEncoder {
    resource: Arc<dyn StoredResource>,
    representation: Representation,
    clock: Arc<dyn Clock>,
    chunk: BytesMut,
    /// Whether the next table has its column definitions. Only the first one of a stream has them.
    column_definitions: bool,
    /// Whether an object could not be encoded. Then the stream ends after an error event.
    failed: bool,
}

impl EventEncoder {
    pub(super) fn new(
        resource: Arc<dyn StoredResource>,
        representation: Representation,
        clock: Arc<dyn Clock>,
    ) -> Self {
        Self {
            resource,
            representation,
            clock,
            chunk: BytesMut::new(),
            column_definitions: true,
            failed: false,
        }
    }

    /// Adds an event to the chunk. Returns whether more events can be added.
    fn add(&mut self, event: &WatchEvent<'_>) -> bool {
        if self.failed {
            return false;
        }
        let added = match event {
            WatchEvent::Object(kind, entry) => self.add_object(event_type(*kind), entry),
            WatchEvent::Bookmark {
                revision,
                ends_initial_events,
            } => self.add_bookmark(*revision, *ends_initial_events),
            WatchEvent::Error(error) => {
                self.add_error(error);
                Ok(())
            },
        };
        if let Err(error) = added {
            tracing::error!(%error, "a watch event cannot be encoded");
            self.failed = true;
            self.add_error(&error);
        }
        !self.failed && self.chunk.len() < CHUNK_BYTES
    }

    fn add_object(&mut self, event: &str, entry: &Arc<Entry>) -> Result<(), ApiError> {
        match self.representation.view {
            // All versions of an object have the same metadata.
            View::Metadata(MetaVersion::V1) if self.representation.format == Format::Json => {
                self.add_json(event, &entry.metadata_body());
            },
            View::Metadata(version) => self.add_metadata(event, version, &entry.body)?,
            View::Whole => {
                let entry = self.resource.convert_cached(entry)?;
                self.add_json(event, &entry.body);
            },
            View::Table(version) => {
                let object = self.resource.convert_cached(entry)?.value();
                self.add_table(version, event, object, entry.revision);
            },
        }
        Ok(())
    }

    fn add_bookmark(
        &mut self,
        revision: Revision,
        ends_initial_events: bool,
    ) -> Result<(), ApiError> {
        let info = self.resource.info();
        let mut metadata =
            json!({"resourceVersion": revision.to_string(), "creationTimestamp": null});
        if ends_initial_events {
            metadata["annotations"] = json!({INITIAL_EVENTS_END: "true"});
        }
        let object = json!({
            "kind": info.kind, "apiVersion": info.api_version, "metadata": metadata,
        });
        match self.representation.view {
            View::Whole => self.add_line(&json!({"type": "BOOKMARK", "object": object})),
            View::Metadata(version) => {
                self.add_metadata("BOOKMARK", version, object.to_string().as_bytes())?;
            },
            View::Table(version) => self.add_table(version, "BOOKMARK", object, revision),
        }
        Ok(())
    }

    fn add_error(&mut self, error: &ApiError) {
        let status = error.to_json();
        if self.representation.format == Format::Protobuf {
            let event = serde_json::from_slice(&status)
                .and_then(|status| protobuf::encode_event("ERROR", &status))
                .unwrap_or_default();
            self.chunk.extend_from_slice(&event);
        } else {
            self.add_json("ERROR", &status);
        }
    }

    /// Adds an event that has only the metadata of `object`, which is JSON.
    fn add_metadata(
        &mut self,
        event: &str,
        version: MetaVersion,
        object: &[u8],
    ) -> Result<(), ApiError> {
        let invalid = |e| ApiError::internal("the metadata cannot be encoded", e);
        if self.representation.format == Format::Protobuf {
            let event = protobuf::encode_metadata_event(event, version, object).map_err(invalid)?;
            self.chunk.extend_from_slice(&event);
        } else {
            let object = serde_json::from_slice(object).map_err(invalid)?;
            self.add_line(&json!({"type": event, "object": partial_metadata(&object, version)}));
        }
        Ok(())
    }

    fn add_table(&mut self, version: MetaVersion, event: &str, object: Value, revision: Revision) {
        let with_definitions = self.column_definitions;
        self.column_definitions = false;
        let table = table(
            version,
            &self.resource.info().columns,
            vec![object],
            &json!({"resourceVersion": revision.to_string()}),
            self.representation.include,
            self.clock.now(),
            with_definitions,
        );
        self.add_line(&json!({"type": event, "object": table}));
    }

    /// Adds an event whose object is already JSON.
    fn add_json(&mut self, event: &str, object: &[u8]) {
        let chunk = &mut self.chunk;
        // 40 bytes are enough for the text around the object.
        chunk.reserve(object.len() + 40);
        chunk.extend_from_slice(br#"{"type":""#);
        chunk.extend_from_slice(event.as_bytes());
        chunk.extend_from_slice(br#"","object":"#);
        chunk.extend_from_slice(object);
        chunk.extend_from_slice(b"}\n");
    }

    fn add_line(&mut self, event: &Value) {
        self.chunk.extend_from_slice(event.to_string().as_bytes());
        self.chunk.extend_from_slice(b"\n");
    }
}

fn event_type(kind: ChangeKind) -> &'static str {
    match kind {
        ChangeKind::Added => "ADDED",
        ChangeKind::Modified => "MODIFIED",
        ChangeKind::Deleted => "DELETED",
    }
}
