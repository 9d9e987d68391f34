//! The response of a watch: a stream of events, encoded in the format and view that the client has asked for.
//!
//! The events are collected into chunks, and each chunk is one write to the connection.

use std::convert::Infallible;
use std::sync::Arc;

use axum::body::Body;
use bytes::{BufMut as _, Bytes, BytesMut};
use http::Response;
use http::header::{CONTENT_TYPE, HeaderValue};
use runtime_kit::clock::Clock;
use serde::Serialize;
use serde_json::json;
use tokio::time::{Duration, Instant, sleep_until};

use super::response::unencodable;
use crate::codec::decode::Format;
use crate::codec::negotiate::{IncludeObject, Representation, View};
use crate::codec::protobuf;
use crate::error::ApiError;
use crate::registry::entry::Entry;
use crate::registry::kind_cache::ChangeKind;
use crate::registry::reader::{Effort, Reader};
use crate::registry::resource::StoredResource;
use crate::registry::watch::{WatchEvent, Watcher};
use crate::schema::table::PartialMetadata;
use crate::store::Revision;

/// Size in bytes after which no more events are added to a chunk of the stream. For a slow client, one chunk is in
/// memory.
const CHUNK_BYTES: usize = 16 * 1024;
/// The same size for many initial events. It is larger, because each of these chunks is encoded by another thread.
const LARGE_CHUNK_BYTES: usize = 128 * 1024;

/// Annotation of the bookmark after the initial events of a watch.
const INITIAL_EVENTS_END: &str = "k8s.io/initial-events-end";

/// How long a watch pauses after it has sent all events, so that a busy watch sends fewer and larger chunks. That saves work
/// in kube-apiserver, which forwards each chunk with a write of its own.
const BATCH_PAUSE: Duration = Duration::from_millis(10);

/// Builds the response whose body streams the initial events, and then those of the watcher.
pub(super) fn response(
    initial: InitialEvents,
    watcher: Watcher,
    encoder: EventEncoder,
) -> Response<Body> {
    let content_type = match encoder.representation.format {
        Format::Protobuf => protobuf::STREAM_MEDIA_TYPE,
        Format::Json | Format::Yaml => "application/json",
    };
    let stream = ChunkStream {
        initial: initial.unless_empty(),
        watcher,
        encoder,
        pause_end: None,
    };
    let chunks = futures::stream::unfold(stream, |stream| async move {
        let (chunk, stream) = stream.next_chunk().await?;
        Some((Ok::<_, Infallible>(chunk), stream))
    });
    let mut response = Response::new(Body::from_stream(chunks));
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

/// The initial events that are not sent yet.
pub(super) struct InitialEvents {
    pub(super) entries: std::vec::IntoIter<Arc<Entry>>,
    pub(super) reader: Reader,
}

impl InitialEvents {
    /// Drops the reader after the last event, so that the rest of the watch does not count as a list.
    fn unless_empty(self) -> Option<Self> {
        (!self.entries.as_slice().is_empty()).then_some(self)
    }
}

/// The state of a response between two chunks.
struct ChunkStream {
    initial: Option<InitialEvents>,
    watcher: Watcher,
    encoder: EventEncoder,
    /// The end of the [`BATCH_PAUSE`], if the last chunk had all events.
    pause_end: Option<Instant>,
}

impl ChunkStream {
    /// Waits for events and encodes them. Returns `None` when the watch has ended.
    async fn next_chunk(mut self) -> Option<(Bytes, Self)> {
        if let Some(end) = self.pause_end {
            sleep_until(end).await;
        }
        if self.encoder.failed {
            return None;
        }
        if let Some(initial) = self.initial.take() {
            // The box keeps this state out of the memory of a watch that waits.
            self = Box::pin(self.encode_initial_events(initial))
                .await
                .inspect_err(|error| tracing::error!(%error, "a watch breaks off"))
                .ok()?;
        } else {
            let encoder = &mut self.encoder;
            self.watcher.next(&mut |event| encoder.add(&event)).await;
        }
        let chunk = std::mem::take(&mut self.encoder.chunk).freeze();
        let pauses = self.initial.is_none() && self.watcher.is_up_to_date();
        self.pause_end = pauses.then(|| Instant::now() + BATCH_PAUSE);
        // The watcher returns without an event only at its end.
        (!chunk.is_empty()).then_some((chunk, self))
    }

    /// Fills the chunk with the next initial events.
    async fn encode_initial_events(mut self, mut initial: InitialEvents) -> Result<Self, ApiError> {
        let effort = Effort::of(initial.entries.as_slice());
        let chunk_bytes = match effort {
            Effort::Small => CHUNK_BYTES,
            Effort::Large => LARGE_CHUNK_BYTES,
        };
        let reader = initial.reader.clone();
        let step = move || {
            while !self.encoder.failed
                && self.encoder.chunk.len() < chunk_bytes
                && let Some(entry) = initial.entries.next()
            {
                self.encoder.add_initial(&entry);
            }
            self.initial = initial.unless_empty();
            Ok(self)
        };
        reader.run(effort, step).await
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
            WatchEvent::Object(kind, entry) => {
                self.add_entry(*kind, entry, StoredResource::convert_cached)
            },
            WatchEvent::Bookmark {
                revision,
                ends_initial_events,
            } => self.add_bookmark(*revision, *ends_initial_events),
            WatchEvent::Error(error) => {
                self.add_error(error);
                Ok(())
            },
        };
        self.fail_on_error(added);
        !self.failed && self.chunk.len() < CHUNK_BYTES
    }

    /// Adds an initial event. Its conversion is not cached, because the cache would then have every object twice.
    fn add_initial(&mut self, entry: &Arc<Entry>) {
        let added = self.add_entry(ChangeKind::Added, entry, StoredResource::convert);
        self.fail_on_error(added);
    }

    fn fail_on_error(&mut self, added: Result<(), ApiError>) {
        if let Err(error) = added {
            tracing::error!(%error, "a watch event cannot be encoded");
            self.failed = true;
            self.add_error(&error);
        }
    }

    fn add_entry(
        &mut self,
        kind: ChangeKind,
        entry: &Arc<Entry>,
        convert: impl Fn(&(dyn StoredResource + 'static), &Arc<Entry>) -> Result<Arc<Entry>, ApiError>,
    ) -> Result<(), ApiError> {
        let converted;
        let entry = if let View::Metadata(_) = self.representation.view {
            // All versions of an object have the same metadata.
            entry
        } else {
            converted = convert(&*self.resource, entry)?;
            &converted
        };
        let include = self.representation.include;
        self.add_object(event_type(kind), &entry.body, entry.revision, include)
            .map_err(unencodable)
    }

    fn add_bookmark(
        &mut self,
        revision: Revision,
        ends_initial_events: bool,
    ) -> Result<(), ApiError> {
        let info = self.resource.info();
        let mut metadata =
            json!({"resourceVersion": revision.to_string(), "creationTimestamp": null});
        let mut include = self.representation.include;
        if ends_initial_events {
            metadata["annotations"] = json!({INITIAL_EVENTS_END: "true"});
            // Clients recognise this bookmark by its annotation, so even a table must have that.
            if include == IncludeObject::None {
                include = IncludeObject::Metadata;
            }
        }
        let object = json!({
            "kind": info.kind, "apiVersion": info.api_version, "metadata": metadata,
        });
        self.add_object("BOOKMARK", object.to_string().as_bytes(), revision, include)
            .map_err(unencodable)
    }

    /// Adds an event with the client's view of `object`, which is JSON.
    fn add_object(
        &mut self,
        event: &str,
        object: &[u8],
        revision: Revision,
        include: IncludeObject,
    ) -> serde_json::Result<()> {
        match self.representation.view {
            View::Whole => self.add_json(event, object),
            View::Metadata(version) if self.representation.format == Format::Protobuf => {
                let event = protobuf::encode_metadata_event(event, version, object)?;
                self.chunk.extend_from_slice(&event);
            },
            View::Metadata(version) => {
                add_line(
                    &mut self.chunk,
                    event,
                    &PartialMetadata::of(object, version)?,
                )?;
            },
            View::Table(version) => {
                let columns = &self.resource.info().columns;
                let row = columns.row(object, version, include, self.clock.now())?;
                let metadata = json!({"resourceVersion": revision.to_string()});
                let mut table = columns.table(version, metadata, vec![row]);
                if !self.column_definitions {
                    table.omit_definitions();
                }
                self.column_definitions = false;
                add_line(&mut self.chunk, event, &table)?;
            },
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
}

/// Adds an event with this object to a chunk.
fn add_line(chunk: &mut BytesMut, event: &str, object: &impl Serialize) -> serde_json::Result<()> {
    #[derive(Serialize)]
    struct Event<'a, T> {
        r#type: &'a str,
        object: T,
    }
    let line = serde_json::to_vec(&Event {
        r#type: event,
        object,
    })?;
    chunk.extend_from_slice(&line);
    chunk.put_u8(b'\n');
    Ok(())
}

fn event_type(kind: ChangeKind) -> &'static str {
    match kind {
        ChangeKind::Added => "ADDED",
        ChangeKind::Modified => "MODIFIED",
        ChangeKind::Deleted => "DELETED",
    }
}
