//! Tests a server with ten thousand watchers, half of which do not read. The others must receive all events, the
//! memory must stay limited, and the slow watchers must get the error `Expired` in the end.

use std::fs;
use std::sync::Arc;

use aggregated_api::registry::HistoryLimits;
use aggregated_api::store::Store;
use aggregated_api::store::redb::{Options, RedbStore};
use axum::body::Body;
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::BoxStream;
use http::Request;
use runtime_kit::clock::SystemClock;
use serde_json::{Value, json};

use crate::common::Server;
use crate::model::version;
use crate::writes::collection;

const WATCHERS: usize = 10_000;
/// Limit of the server's watch history. The test writes several times as much.
const HISTORY_BYTES: usize = 256 * 1024;
const OBJECTS: usize = 20;
/// How often the test changes all objects while the watches are open.
const ROUNDS: usize = 12;
const ANNOTATION_BYTES: usize = 2048;
/// Limit for the growth of this process. Each slow watcher holds one chunk of about 18 KiB. Chunks with the events of
/// a whole round would exceed the limit.
const MAX_GROWTH_BYTES: usize = 192 * 1024 * 1024;

/// The query of a watch that begins with the existing objects and a bookmark.
const INITIAL_EVENTS: &str =
    "sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true";

/// The stream of a watch. It is compared as bytes, so that the events need not be parsed for each of the many watchers.
struct Watch {
    data: BoxStream<'static, Result<Bytes, axum::Error>>,
    /// The part of the last chunk that is not used yet. `read_chunk` overwrites it, so it must be empty before that call.
    chunk: Bytes,
}

impl Watch {
    async fn open(server: &Server, query: &str) -> Self {
        let request = Request::builder()
            .uri(format!("{}?watch=1&{query}", collection(Some("ns"))))
            .header("x-test-user", "bob")
            .body(Body::empty())
            .unwrap();
        let response = server.send(request).await;
        assert_eq!(response.status(), 200);
        Self {
            data: StreamExt::boxed(response.into_body().into_data_stream()),
            chunk: Bytes::new(),
        }
    }

    async fn read_chunk(&mut self) {
        self.chunk = self.data.next().await.unwrap().unwrap();
    }

    /// Reads exactly the expected bytes.
    async fn expect(&mut self, mut expected: &[u8]) {
        while !expected.is_empty() {
            if self.chunk.is_empty() {
                self.read_chunk().await;
            }
            let count = expected.len().min(self.chunk.len());
            assert!(
                self.chunk.split_to(count) == expected[..count],
                "other bytes"
            );
            expected = &expected[count..];
        }
        assert!(self.chunk.is_empty(), "more bytes than expected");
    }

    /// Reads `count` events and returns their bytes.
    async fn events(&mut self, count: usize) -> Vec<u8> {
        let mut bytes = Vec::new();
        while lines(&bytes).count() < count {
            self.read_chunk().await;
            bytes.extend_from_slice(&std::mem::take(&mut self.chunk));
        }
        bytes
    }

    /// Reads up to the end of the stream.
    async fn rest(mut self) -> Vec<u8> {
        let mut bytes = self.chunk.to_vec();
        while let Some(chunk) = self.data.next().await {
            bytes.extend_from_slice(&chunk.unwrap());
        }
        bytes
    }
}

/// One of the many watchers.
struct Watcher {
    watch: Watch,
    /// Whether it begins with the initial events. If not, it begins after a revision.
    has_initial_events: bool,
}

/// The watchers in their two groups.
#[derive(Default)]
struct Watchers {
    /// These read all events.
    readers: Vec<Watcher>,
    /// These read one chunk, and then nothing until the end of the test.
    slow: Vec<Watcher>,
}

impl Watchers {
    /// Opens all watches. Half of each group begins with the initial events, and half after the revision `begin`.
    async fn open(server: &Server, begin: u64) -> Self {
        let after_begin = format!("resourceVersion={begin}");
        let mut watchers = Self::default();
        for n in 0..WATCHERS {
            let has_initial_events = n % 4 < 2;
            let query = if has_initial_events {
                INITIAL_EVENTS
            } else {
                &after_begin
            };
            let watch = Watch::open(server, query).await;
            let watcher = Watcher {
                watch,
                has_initial_events,
            };
            if n % 2 == 0 {
                watchers.readers.push(watcher);
            } else {
                watchers.slow.push(watcher);
            }
        }
        watchers
    }
}

/// Reads the rest of a slow watcher's stream. It must have the `initial` events if it has asked for them, then the beginning
/// of `all_changes` without a gap, and then the error `Expired`.
async fn assert_expires_without_gap(watcher: Watcher, initial: &[u8], all_changes: &[u8]) {
    let received = watcher.watch.rest().await;
    let without_final_newline = &received[..received.len() - 1];
    let last_line_start = without_final_newline
        .iter()
        .rposition(|byte| *byte == b'\n')
        .unwrap()
        + 1;
    let (events, last_line) = received.split_at(last_line_start);
    let error = &parsed(last_line)[0];
    assert_eq!(error["type"], "ERROR");
    assert_eq!(error["object"]["reason"], "Expired");
    let changes = if watcher.has_initial_events {
        events.strip_prefix(initial).unwrap()
    } else {
        events
    };
    assert!(all_changes.starts_with(changes), "no gap before the error");
}

fn lines(bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    bytes
        .split_inclusive(|byte| *byte == b'\n')
        .filter(|line| line.ends_with(b"\n"))
}

fn parsed(bytes: &[u8]) -> Vec<Value> {
    lines(bytes)
        .map(|line| serde_json::from_slice(line).unwrap())
        .collect()
}

/// The resident memory of this process. The second field of `statm` counts it in pages of 4 KiB.
fn resident_bytes() -> usize {
    let pages = fs::read_to_string("/proc/self/statm").unwrap();
    let resident = pages.split(' ').nth(1).unwrap();
    resident.parse::<usize>().unwrap() * 4096
}

/// Changes every object and returns the new states. Each call needs another `number`, or else it would change nothing.
async fn patch_all(server: &Server, number: usize) -> Vec<Value> {
    let mut objects = Vec::new();
    for n in 0..OBJECTS {
        let filler = format!("{number:04}").repeat(ANNOTATION_BYTES / 4);
        let patch = json!({"metadata": {"annotations": {"filler": filler}}});
        let path = format!("{}/o-{n}", collection(Some("ns")));
        let (status, object) = server.call("PATCH", &path, Some(patch)).await;
        assert_eq!(status, 200);
        objects.push(object);
    }
    objects
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "group: slow"]
async fn slow_watchers_expire_and_others_receive_all_events() {
    let store: Arc<dyn Store> = Arc::new(RedbStore::in_memory(Options::default()).unwrap());
    let limits = HistoryLimits {
        bytes: HISTORY_BYTES,
        ..HistoryLimits::default()
    };
    let server = Server::with(Arc::clone(&store), SystemClock::shared(), limits).await;
    for n in 0..OBJECTS {
        server.create(&format!("o-{n}"), json!({})).await;
    }
    let begin = version(&patch_all(&server, 0).await[OBJECTS - 1]).unwrap();
    let memory_before = resident_bytes();

    let Watchers {
        mut readers,
        mut slow,
    } = Watchers::open(&server, begin).await;
    // The events of this watch are parsed and checked. All readers must then get the same bytes.
    let mut reference = Watch::open(&server, INITIAL_EVENTS).await;
    let initial = reference.events(OBJECTS + 1).await;
    assert_eq!(parsed(&initial)[OBJECTS]["type"], "BOOKMARK");
    for reader in &mut readers {
        if reader.has_initial_events {
            reader.watch.expect(&initial).await;
        }
    }

    let mut all_changes = Vec::new();
    for number in 1..=ROUNDS {
        let objects = patch_all(&server, number).await;
        let events = reference.events(OBJECTS).await;
        let expected: Vec<_> = objects
            .into_iter()
            .map(|object| json!({"type": "MODIFIED", "object": object}))
            .collect();
        assert_eq!(parsed(&events), expected);
        // The slow watchers read one chunk, and then stop reading.
        if number == 1 {
            for watcher in &mut slow {
                watcher.watch.read_chunk().await;
            }
        }
        for reader in &mut readers {
            reader.watch.expect(&events).await;
        }
        all_changes.extend(events);
    }
    assert!(
        all_changes.len() > 2 * HISTORY_BYTES,
        "the history is too short for all events"
    );
    let growth = resident_bytes().saturating_sub(memory_before);
    println!("{growth} bytes for {WATCHERS} watchers");
    assert!(
        growth < MAX_GROWTH_BYTES,
        "{growth} bytes for {WATCHERS} watchers"
    );

    // A slow watcher could catch up from the store's history, so remove that too. When it reads on, it gets what the server has
    // already prepared for it, and then the error.
    store.compact(store.revision()).await.unwrap();
    for watcher in slow {
        assert_expires_without_gap(watcher, &initial, &all_changes).await;
    }
    // The other watchers keep getting events.
    let object = &patch_all(&server, ROUNDS + 1).await[0];
    let events = reference.events(OBJECTS).await;
    assert_eq!(parsed(&events)[0]["object"], *object);
    for reader in &mut readers {
        reader.watch.expect(&events).await;
    }
}
