//! Tests lists that are too long for one chunk: their bytes, and the threads and memory that they
//! take. Each test has one thread for its runtime.

use std::io::Read as _;
use std::sync::Arc;
use std::thread::{self, ThreadId};

use aggregated_api::admission::StaticNamespaces;
use aggregated_api::auth::testing::{HeaderIdentity, ListAuthorizer};
use aggregated_api::http::ApiService;
use aggregated_api::registry::{Collection, Convert, Resource, StoreCache, TxnExtras, Written};
use aggregated_api::store::redb::{Options, RedbStore};
use axum::body::Body;
use axum::response::Response;
use flate2::read::GzDecoder;
use futures::StreamExt as _;
use futures::future::join_all;
use http::Request;
use kube::CustomResource;
use parking_lot::Mutex;
use prost::Message;
use runtime_kit::SteppedClock;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tower::ServiceExt as _;

const NOTES: usize = 40;
/// The size of a note's annotation. All notes together fill more than three chunks.
const NOTE_BYTES: usize = 10 << 10;
/// A chunk ends with the first object beyond 128 KiB.
const MAX_CHUNK_BYTES: usize = (128 << 10) + 2 * NOTE_BYTES;

const JSON: &str = "application/json";
const YAML: &str = "application/yaml";
const AS_TABLE: &str = ";as=Table;v=v1;g=meta.k8s.io";
const AS_METADATA: &str = ";as=PartialObjectMetadataList;v=v1;g=meta.k8s.io";

/// A note.
#[derive(CustomResource, Clone, Debug, Default, Deserialize, Serialize, JsonSchema)]
#[kube(
    group = "example.com",
    version = "v1",
    kind = "Note",
    namespaced,
    printcolumn(name = "Text", json_path = ".spec.text", type_ = "string")
)]
struct NoteSpec {
    text: String,
}

/// A note in another version.
#[derive(CustomResource, Clone, Debug, Default, Deserialize, Serialize, JsonSchema)]
#[kube(
    group = "example.com",
    version = "v2",
    kind = "Note",
    root = "NoteV2",
    namespaced
)]
struct NoteV2Spec {
    text: String,
}

/// The thread of each conversion to `v2`. Only one test asks for that version.
static CONVERSIONS: Mutex<Vec<ThreadId>> = Mutex::new(Vec::new());

impl Convert<Note> for NoteV2 {
    fn from_hub(hub: Note) -> Self {
        CONVERSIONS.lock().push(thread::current().id());
        Self {
            metadata: hub.metadata,
            spec: NoteV2Spec {
                text: hub.spec.text,
            },
        }
    }

    fn into_hub(self) -> Note {
        Note {
            metadata: self.metadata,
            spec: NoteSpec {
                text: self.spec.text,
            },
        }
    }
}

/// A server with [`NOTES`] notes.
struct Server {
    api: ApiService,
    notes: Vec<Value>,
}

impl Server {
    async fn start() -> Self {
        let store = Arc::new(RedbStore::in_memory(Options::default()).unwrap());
        let cache = StoreCache::start(store).await.unwrap();
        let clock = Arc::new(SteppedClock::default());
        let collection = Collection::<Note>::with_versions(&cache, clock.clone(), |versions| {
            versions.add::<NoteV2>()
        })
        .unwrap();
        // The text is the end of an item, and YAML has a style of its own for each of these.
        let texts = ["plain", "two\nlines", " indented\n\n", "true", "\"ü\": ]}"];
        let creates = texts.iter().cycle().take(NOTES).enumerate().map(|(number, text)| {
            let annotations = json!({"filler": "x".repeat(NOTE_BYTES)});
            let metadata = json!({"name": format!("n-{number:02}"), "namespace": "ns", "annotations": annotations});
            let note = serde_json::from_value(json!({"metadata": metadata, "spec": {"text": text}}));
            collection.create(note.unwrap(), TxnExtras::default())
        });
        let created = join_all(creates).await;
        let notes = created
            .into_iter()
            .map(|written| match written.unwrap() {
                Written::Committed(note) => json!(note),
                Written::Conflict => panic!("the name is taken"),
            })
            .collect();
        cache.wait_until_fresh().await.unwrap();
        let api = ApiService::builder(
            Arc::new(HeaderIdentity),
            Arc::new(ListAuthorizer::allow_all()),
            Arc::new(StaticNamespaces::of(["ns"])),
            clock,
        )
        .resource(Resource::crud(collection))
        .build(&prometheus::Registry::new())
        .unwrap();
        Self { api, notes }
    }

    async fn send(&self, request: http::request::Builder) -> Response {
        let request = request.body(Body::empty()).unwrap();
        self.api.clone().oneshot(request).await.unwrap()
    }

    /// The body of a list in `v1`.
    async fn list(&self, query: &str, accept: &str) -> Vec<u8> {
        read(
            self.send(list("bob", "v1", query).header("accept", accept))
                .await,
        )
        .await
    }
}

fn list(user: &str, version: &str, query: &str) -> http::request::Builder {
    let path = format!("/apis/example.com/{version}/namespaces/ns/notes?{query}");
    Request::get(path).header("x-test-user", user)
}

/// Reads a whole body, and checks that it comes in bounded chunks.
async fn read(response: Response) -> Vec<u8> {
    assert_eq!(response.status(), 200);
    let mut chunks = response.into_body().into_data_stream();
    let mut body = Vec::new();
    while let Some(chunk) = chunks.next().await {
        let chunk = chunk.unwrap();
        assert!(chunk.len() <= MAX_CHUNK_BYTES, "{} bytes", chunk.len());
        body.extend_from_slice(&chunk);
    }
    body
}

fn partial_metadata(note: &Value) -> Value {
    json!({"kind": "PartialObjectMetadata", "apiVersion": "meta.k8s.io/v1", "metadata": note["metadata"]})
}

fn row(note: &Value, object: &Value) -> Value {
    json!({"cells": [note["metadata"]["name"], note["spec"]["text"]], "object": object})
}

#[tokio::test]
async fn each_view_and_format_has_the_bytes_of_a_list_that_is_encoded_as_a_whole() {
    type Item = fn(&Value) -> Value;
    let server = Server::start().await;
    let views: [(&str, &str, &str, Item); 5] = [
        ("", "", "items", Value::clone),
        (AS_METADATA, "", "items", partial_metadata),
        (AS_TABLE, "", "rows", |note| {
            row(note, &partial_metadata(note))
        }),
        (AS_TABLE, "includeObject=Object", "rows", |note| {
            row(note, note)
        }),
        (AS_TABLE, "includeObject=None", "rows", |note| {
            row(note, &Value::Null)
        }),
    ];
    for (view, query, field, item) in views {
        let as_json = format!("{JSON}{view}");
        let compact = server.list(query, &as_json).await;
        let whole: Value = serde_json::from_slice(&compact).unwrap();
        assert!(
            whole[field] == server.notes.iter().map(item).collect::<Value>(),
            "{view} {query}"
        );
        assert!(compact == format!("{whole}\n").as_bytes(), "{view} {query}");

        let mut expected = Vec::new();
        let formatter = serde_json::ser::PrettyFormatter::with_indent(b"    ");
        let mut serializer = serde_json::Serializer::with_formatter(&mut expected, formatter);
        whole.serialize(&mut serializer).unwrap();
        let indented = server.list(&format!("{query}&pretty=true"), &as_json).await;
        assert!(indented == expected, "{view} {query}");

        let yaml = server.list(query, &format!("{YAML}{view}")).await;
        let expected = serde_saphyr::to_string(&whole).unwrap();
        assert!(yaml == expected.as_bytes(), "{view} {query}");
    }
}

#[tokio::test]
async fn the_chunks_of_a_compressed_list_are_one_gzip_file() {
    let server = Server::start().await;
    let request = list("bob", "v1", "").header("accept-encoding", "gzip");
    let response = server.send(request).await;
    assert_eq!(response.headers()["content-encoding"], "gzip");
    let mut unpacked = Vec::new();
    let packed = read(response).await;
    GzDecoder::new(&*packed).read_to_end(&mut unpacked).unwrap();
    assert!(unpacked == server.list("", JSON).await);
}

/// Any protobuf message in which the fields 1 and 2 are messages or strings.
#[derive(Message)]
struct Fields {
    #[prost(bytes = "vec", tag = "1")]
    first: Vec<u8>,
    #[prost(bytes = "vec", repeated, tag = "2")]
    second: Vec<Vec<u8>>,
}

/// The numbers of the fields are those in apimachinery's `generated.proto`.
#[tokio::test]
async fn a_list_in_protobuf_has_the_metadata_of_all_objects() {
    let server = Server::start().await;
    let accept = format!("application/vnd.kubernetes.protobuf{AS_METADATA}");
    let body = server.list("", &accept).await;
    let fields = |message: &[u8]| Fields::decode(message).unwrap();
    let envelope = fields(body.strip_prefix(b"k8s\0").unwrap());
    assert_eq!(
        fields(&envelope.first).second,
        [b"PartialObjectMetadataList"]
    );
    assert_eq!(envelope.second.len(), 1);
    let items = fields(&envelope.second[0]).second;
    assert_eq!(items.len(), NOTES);
    for (item, note) in items.iter().zip(&server.notes) {
        let name = fields(&fields(item).first).first;
        assert_eq!(note["metadata"]["name"], String::from_utf8(name).unwrap());
    }
}

#[tokio::test]
async fn objects_are_decoded_off_the_runtime_and_only_when_the_client_reads_them() {
    let server = Server::start().await;
    let table = format!("{JSON}{AS_TABLE}");
    for (method, query, accept) in [
        ("GET", "", JSON),
        ("GET", "pretty=true", JSON),
        ("GET", "", YAML),
        ("GET", "", &table),
        ("GET", "watch=true", JSON),
        ("GET", "watch=true", &table),
        ("DELETE", "dryRun=All&fieldSelector=metadata.name!=a", YAML),
    ] {
        let request = list("bob", "v2", query).method(method);
        let response = server.send(request.header("accept", accept)).await;
        assert_eq!(response.status(), 200);
        if method == "DELETE" {
            // Each delete has converted its own result.
            CONVERSIONS.lock().drain(..NOTES);
        }
        let mut chunks = response.into_body().into_data_stream();
        chunks.next().await.unwrap().unwrap();
        let threads = std::mem::take(&mut *CONVERSIONS.lock());
        let in_one_chunk = 1..=MAX_CHUNK_BYTES / NOTE_BYTES;
        assert!(
            in_one_chunk.contains(&threads.len()),
            "{query} {accept}: {}",
            threads.len()
        );
        assert!(
            !threads.contains(&thread::current().id()),
            "{query} {accept}"
        );
    }
}

#[tokio::test]
async fn a_watch_of_tables_has_all_initial_events_and_their_bookmark() {
    let server = Server::start().await;
    let query = "watch=true&sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true&includeObject=None";
    let request = list("bob", "v1", query).header("accept", format!("{JSON}{AS_TABLE}"));
    let mut chunks = server.send(request).await.into_body().into_data_stream();
    let mut rows = Vec::new();
    while rows.len() <= NOTES {
        let chunk = chunks.next().await.unwrap().unwrap();
        let events = serde_json::Deserializer::from_slice(&chunk).into_iter::<Value>();
        rows.extend(events.map(|event| event.unwrap()["object"]["rows"][0].take()));
    }
    let bookmark = rows.pop().unwrap();
    let expected: Vec<_> = server
        .notes
        .iter()
        .map(|note| row(note, &Value::Null))
        .collect();
    assert_eq!(rows, expected);
    assert_eq!(bookmark["cells"], json!(["", null]));
    let annotations = &bookmark["object"]["metadata"]["annotations"];
    assert_eq!(annotations["k8s.io/initial-events-end"], "true");
}

/// Together, these lists are far above the limit on unread responses.
#[tokio::test]
async fn a_burst_of_lists_that_are_read_is_served() {
    let server = Server::start().await;
    tokio::time::pause();
    let lists = (0..150).map(|_| server.list("resourceVersion=0", JSON));
    join_all(lists).await;
}

#[tokio::test]
async fn lists_and_watches_that_are_not_read_stop_only_their_user() {
    let server = Server::start().await;
    tokio::time::pause();
    for query in ["resourceVersion=0", "resourceVersion=0&watch=true"] {
        let mut unread = Vec::new();
        loop {
            let response = server.send(list("alice", "v1", query)).await;
            if response.status() == 429 {
                break;
            }
            unread.push(response);
            // A user gets 32 MiB, and each of these has 512 KiB of buffers and keeps its notes.
            let bytes_of_one = (512 << 10) + NOTES * NOTE_BYTES;
            assert!(unread.len() <= (32 << 20) / bytes_of_one + 4, "{query}");
        }
        server.list("resourceVersion=0", JSON).await;
        let of_one_note = "resourceVersion=0&fieldSelector=metadata.name=n-01";
        read(server.send(list("alice", "v1", of_one_note)).await).await;
        drop(unread);
        read(server.send(list("alice", "v1", "resourceVersion=0")).await).await;
    }
}
