//! The response of a list. It is encoded one object at a time, and a long one is sent as a stream
//! of chunks. The next chunk is only encoded when the client has read the last.

use std::io::Write as _;
use std::sync::Arc;

use axum::body::Body;
use bytes::Bytes;
use flate2::write::GzEncoder;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use http::StatusCode;
use jiff::Timestamp;
use serde::Serialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::compress::{self, THRESHOLD};
use super::response::{
    HandlerResult, encode, encoded, indented, list_metadata, media_type, unencodable,
};
use crate::codec::decode::Format;
use crate::codec::negotiate::{Representation, View};
use crate::codec::protobuf;
use crate::error::ApiError;
use crate::registry::entry::Entry;
use crate::registry::read::Page;
use crate::registry::reader::{Effort, Reader};
use crate::registry::resource::AnyResource;
use crate::schema::table::PartialMetadata;

/// The number of objects whose length in protobuf is measured in one step.
const OBJECTS_PER_MEASUREMENT: usize = 256;
/// What begins a line of an item in indented JSON.
const ITEM_LINE: &str = "\n        ";

/// How a client wants a list.
pub(super) struct ListResponse {
    pub(super) resource: Arc<dyn AnyResource>,
    pub(super) representation: Representation,
    pub(super) accepts_gzip: bool,
    /// The time from which a table computes ages.
    pub(super) now: Timestamp,
}

impl ListResponse {
    /// Responds with a page. If an object after the first chunk cannot be encoded, the response
    /// breaks off, so that the client does not take it for complete.
    ///
    /// # Errors
    /// 500 when the first chunk cannot be encoded.
    pub(super) async fn send(self, page: Page, reader: Reader) -> HandlerResult {
        let media_type = media_type(self.representation.format);
        let head = self.head(&page, &reader).await?;
        let encoder = Encoder {
            list: self,
            head,
            entries: page.entries.into_iter(),
            gzip: None,
            reader,
        };
        let (first, encoder) = encoder.next_chunk().await?;
        let is_compressed = encoder.gzip.is_some();
        let body = if encoder.is_finished() {
            Body::from(first)
        } else {
            let rest = stream::try_unfold(encoder, |encoder| async {
                if encoder.is_finished() {
                    return Ok(None);
                }
                encoder.next_chunk().await.map(Some)
            });
            let rest = rest.inspect_err(|error| tracing::error!(%error, "a list breaks off"));
            Body::from_stream(stream::iter([Ok(first)]).chain(rest))
        };
        let mut response = encoded(StatusCode::OK, media_type, body);
        if is_compressed {
            compress::add_headers(response.headers_mut());
        }
        Ok(response)
    }

    /// The bytes before the first item, or all bytes of an empty list.
    async fn head(&self, page: &Page, reader: &Reader) -> Result<Vec<u8>, ApiError> {
        let list = self.without_items(page)?;
        if page.entries.is_empty() {
            return encode(&list, self.representation);
        }
        if self.representation.format == Format::Protobuf {
            let items_length = protobuf_length(&page.entries, reader).await?;
            return protobuf::encode_list_head(&list, items_length).map_err(unencodable);
        }
        let mut head = encode(&list, self.representation)?;
        let punctuation = Punctuation::of(self.representation);
        head.truncate(head.len() - punctuation.empty_end.len());
        head.extend_from_slice(punctuation.begin.as_bytes());
        Ok(head)
    }

    /// The list or table, whose last field is an empty array.
    fn without_items(&self, page: &Page) -> Result<Value, ApiError> {
        let mut metadata = list_metadata(page.revision);
        if let Some(token) = &page.continue_token {
            metadata["continue"] = json!(token);
        }
        if let Some(remaining) = page.remaining {
            metadata["remainingItemCount"] = json!(remaining);
        }
        let info = self.resource.info();
        let (kind, api_version) = match self.representation.view {
            View::Whole => (format!("{}List", info.kind), info.api_version.as_str()),
            View::Metadata(version) => (
                "PartialObjectMetadataList".to_owned(),
                version.api_version(),
            ),
            View::Table(version) => {
                let table = info.columns.table(version, metadata, Vec::new());
                return serde_json::to_value(table).map_err(unencodable);
            },
        };
        Ok(json!({"kind": kind, "apiVersion": api_version, "metadata": metadata, "items": []}))
    }

    /// Appends an object in the client's view and format.
    fn write_item(&self, text: &mut Vec<u8>, entry: &Arc<Entry>) -> Result<(), ApiError> {
        match self.representation.view {
            View::Whole => {
                let entry = self.resource.listed(entry)?;
                if self.representation.is_compact_json() {
                    text.extend_from_slice(&entry.body);
                    return Ok(());
                }
                let object: &RawValue = serde_json::from_slice(&entry.body).map_err(unencodable)?;
                self.write_value(text, &object)
            },
            // All versions of an object have the same metadata.
            View::Metadata(_) if self.representation.format == Format::Protobuf => {
                text.extend(protobuf::encode_list_item(&entry.body).map_err(unencodable)?);
                Ok(())
            },
            View::Metadata(version) => {
                let partial = PartialMetadata::of(&entry.body, version).map_err(unencodable)?;
                self.write_value(text, &partial)
            },
            View::Table(version) => {
                let entry = self.resource.listed(entry)?;
                let columns = &self.resource.info().columns;
                let row = columns.row(&entry.body, version, self.representation.include, self.now);
                self.write_value(text, &row.map_err(unencodable)?)
            },
        }
    }

    /// Appends an item as JSON or YAML, with the indentation that it has in a list.
    fn write_value(&self, text: &mut Vec<u8>, item: &impl Serialize) -> Result<(), ApiError> {
        if self.representation.is_compact_json() {
            return serde_json::to_writer(text, item).map_err(unencodable);
        }
        // This decodes the raw JSON in the item, which only compact JSON can take as it is.
        let item = serde_json::to_value(item).map_err(unencodable)?;
        if self.representation.format == Format::Yaml {
            return serde_saphyr::to_io_writer(text, &[item]).map_err(unencodable);
        }
        // In JSON, a line never ends within a string.
        for (index, line) in indented(&item)?.split(|byte| *byte == b'\n').enumerate() {
            if index > 0 {
                text.extend_from_slice(ITEM_LINE.as_bytes());
            }
            text.extend_from_slice(line);
        }
        Ok(())
    }
}

/// The length of all items in protobuf, which comes before them. They are encoded twice, so that
/// they need not be in memory together.
async fn protobuf_length(entries: &[Arc<Entry>], reader: &Reader) -> Result<usize, ApiError> {
    let effort = Effort::of(entries);
    let mut length = 0;
    for batch in entries.chunks(OBJECTS_PER_MEASUREMENT) {
        let batch = batch.to_vec();
        let measure = move || {
            batch
                .iter()
                .map(|entry| protobuf::encode_list_item(&entry.body).map(|item| item.len()))
                .sum::<Result<usize, _>>()
                .map_err(unencodable)
        };
        length += reader.run(effort, measure).await?;
    }
    Ok(length)
}

/// What a format writes around the items of a list.
#[derive(Default)]
struct Punctuation {
    /// How a list without items ends. In other lists, `begin` takes its place.
    empty_end: &'static str,
    begin: &'static str,
    between: &'static str,
    end: &'static str,
}

impl Punctuation {
    fn of(representation: Representation) -> Self {
        match representation.format {
            Format::Json if representation.pretty => Self {
                empty_end: "]\n}",
                begin: ITEM_LINE,
                between: ",\n        ",
                end: "\n    ]\n}",
            },
            Format::Json => Self {
                empty_end: "]}\n",
                begin: "",
                between: ",",
                end: "]}\n",
            },
            Format::Yaml => Self {
                empty_end: " []\n",
                begin: "\n",
                ..Self::default()
            },
            Format::Protobuf => Self::default(),
        }
    }
}

/// The state of a response between two chunks.
struct Encoder {
    list: ListResponse,
    /// What the next chunk begins with. It is empty after the first one.
    head: Vec<u8>,
    /// The objects that are not encoded yet.
    entries: std::vec::IntoIter<Arc<Entry>>,
    gzip: Option<GzEncoder<Vec<u8>>>,
    reader: Reader,
}

impl Encoder {
    fn is_finished(&self) -> bool {
        self.entries.as_slice().is_empty()
    }

    async fn next_chunk(mut self) -> Result<(Bytes, Self), ApiError> {
        let effort = Effort::of(self.entries.as_slice());
        let reader = self.reader.clone();
        let step = move || {
            let text = self.encode_items(effort)?;
            let chunk = self.compress(text).map_err(unencodable)?;
            Ok((Bytes::from(chunk), self))
        };
        reader.run(effort, step).await
    }

    /// Encodes objects until the text is long enough to be compressed. So the first chunk decides
    /// whether the response is.
    fn encode_items(&mut self, effort: Effort) -> Result<Vec<u8>, ApiError> {
        let punctuation = Punctuation::of(self.list.representation);
        let mut text = std::mem::take(&mut self.head);
        if effort == Effort::Large {
            // The last object ends beyond the threshold.
            text.reserve(THRESHOLD + THRESHOLD / 8);
        }
        while let Some(entry) = self.entries.next() {
            self.list.write_item(&mut text, &entry)?;
            let after_item = if self.is_finished() {
                punctuation.end
            } else {
                punctuation.between
            };
            text.extend_from_slice(after_item.as_bytes());
            if text.len() > THRESHOLD {
                break;
            }
        }
        Ok(text)
    }

    fn compress(&mut self, text: Vec<u8>) -> std::io::Result<Vec<u8>> {
        if self.list.accepts_gzip && text.len() > THRESHOLD {
            self.gzip.get_or_insert_with(compress::encoder);
        }
        let is_finished = self.is_finished();
        let Some(gzip) = &mut self.gzip else {
            return Ok(text);
        };
        gzip.write_all(&text)?;
        if is_finished {
            gzip.try_finish()?;
        } else {
            // Otherwise the chunk could be empty.
            gzip.flush()?;
        }
        Ok(std::mem::take(gzip.get_mut()))
    }
}
