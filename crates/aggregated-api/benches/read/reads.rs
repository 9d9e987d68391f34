//! Measures gets and lists for the benchmark `read`. Each client sends its next request as soon as it
//! has an answer. All clients share one HTTP/2 connection, as the requests that kube-apiserver
//! forwards do.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use bench_support::machine::percentile;
use futures::future::try_join_all;
use http::HeaderValue;
use http::header::ACCEPT_ENCODING;
use http_body_util::{BodyExt as _, Full};
use hyper::client::conn::http2::SendRequest;
use serde_json::Value;

use crate::figures::Figures;
use crate::objects;
use crate::subjects::{Launcher, PAGE, Running, ServerKind};

/// The number of objects in the store.
pub(crate) const OBJECTS: u32 = 10_000;
/// Every object in a response has more bytes than this. A shorter response is incomplete.
const MIN_OBJECT_BYTES: usize = 1000;
/// Longest wait for an answer.
const TIMEOUT: Duration = Duration::from_mins(1);
/// The number of bytes that are kept from the start of a response.
const HEAD_BYTES: usize = 1024;

/// A kind of read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Read {
    Get,
    List,
    ListGzip,
    Paged,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Encoding {
    Plain,
    Gzip,
}

/// The kind of read and the number of clients of each measurement.
const MEASUREMENTS: [(Read, usize); 5] = [
    (Read::Get, 1),
    (Read::Get, 64),
    (Read::List, 1),
    (Read::ListGzip, 1),
    (Read::Paged, 1),
];

/// One of the concurrent clients of a measurement.
struct Client<'a> {
    running: &'a Running,
    sender: SendRequest<Full<bytes::Bytes>>,
    /// The number of the object that it has read last.
    number: u32,
}

/// What one client has done during a measurement.
struct ClientResult {
    /// The number of its reads, including those of the warm-up.
    reads: usize,
    /// The duration of each read that began after the warm-up.
    milliseconds: Vec<f64>,
}

/// The length and the first bytes of a response's body.
struct BodySummary {
    bytes: usize,
    head: Vec<u8>,
}

impl Read {
    fn name(self) -> String {
        match self {
            Self::Get => "get".to_owned(),
            Self::List => format!("list of {OBJECTS}"),
            Self::ListGzip => format!("list of {OBJECTS}, gzip"),
            Self::Paged => format!("list of {OBJECTS} in pages of {PAGE}"),
        }
    }
}

/// Checks that a server has `count` objects.
pub(crate) async fn check(running: &Running, count: u32) -> Result<()> {
    let mut sender = running.server.connect().await?;
    let response = sender
        .send_request(running.request(&running.collection())?)
        .await
        .context("no list")?;
    let body = response.into_body().collect().await?.to_bytes();
    let list: Value = serde_json::from_slice(&body).context("a list that cannot be read")?;
    let items = list["items"].as_array().map_or(0, Vec::len);
    ensure!(
        items == usize::try_from(count)?,
        "{items} objects instead of {count}: {}",
        String::from_utf8_lossy(body.get(..200).unwrap_or(&body))
    );
    Ok(())
}

/// Measures each kind of read on one server for `time`, and adds the results to `figures`.
pub(crate) async fn round(
    launcher: &Launcher<'_>,
    kind: ServerKind,
    running: &Running,
    time: Duration,
    figures: &mut Figures,
) -> Result<()> {
    running.forget_peak()?;
    let warm_up = time / 4;
    for (read, clients) in MEASUREMENTS {
        let sender = running.server.connect().await?;
        let looping = (0..clients).map(|client| {
            let client = Client {
                running,
                sender: sender.clone(),
                number: u32::try_from(client).unwrap_or_default(),
            };
            client.repeat(launcher, read, warm_up, time)
        });
        let before = running.processor_time()?;
        let begin = launcher.clock.elapsed();
        let results = try_join_all(looping)
            .await
            .with_context(|| format!("{} from {}", read.name(), kind.name()))?;
        let took = launcher.clock.elapsed().saturating_sub(begin);
        let used = running.processor_time()?.saturating_sub(before);
        let reads: usize = results.iter().map(|result| result.reads).sum();
        let reads = f64::from(u32::try_from(reads)?);
        let mut durations: Vec<f64> = results
            .into_iter()
            .flat_map(|result| result.milliseconds)
            .collect();
        durations.sort_by(f64::total_cmp);
        let processor_milliseconds = used.as_secs_f64() * 1000.0 / reads;
        let name = read.name();
        if read == Read::Get {
            let by = if clients == 1 {
                "1 client"
            } else {
                "64 clients"
            };
            let rate = reads / took.as_secs_f64();
            figures.add(format!("{name}, {by}"), "1/s", kind, rate);
            figures.add(
                format!("p50 of a {name}, {by}"),
                "ms",
                kind,
                percentile(&durations, 50),
            );
            figures.add(
                format!("p99 of a {name}, {by}"),
                "ms",
                kind,
                percentile(&durations, 99),
            );
            let processor_time_name = format!("processor time of 1,000 gets, {by}");
            figures.add(
                processor_time_name,
                "ms",
                kind,
                processor_milliseconds * 1000.0,
            );
        } else {
            figures.add(name.clone(), "ms", kind, percentile(&durations, 50));
            figures.add(
                format!("processor time of a {name}"),
                "ms",
                kind,
                processor_milliseconds,
            );
        }
    }
    let peak = format!("peak resident memory while {OBJECTS} objects are listed");
    figures.add(peak, "MiB", kind, running.peak()?);
    Ok(())
}

impl Client<'_> {
    /// Repeats a read during the warm-up and then for `time`, but at least once after the warm-up.
    async fn repeat(
        mut self,
        launcher: &Launcher<'_>,
        read: Read,
        warm_up: Duration,
        time: Duration,
    ) -> Result<ClientResult> {
        let begin = launcher.clock.elapsed();
        let mut reads = 0;
        let mut milliseconds = Vec::new();
        loop {
            let sent = launcher.clock.elapsed();
            let waited = sent.saturating_sub(begin);
            if waited >= warm_up + time && !milliseconds.is_empty() {
                return Ok(ClientResult {
                    reads,
                    milliseconds,
                });
            }
            tokio::time::timeout(TIMEOUT, self.read(read))
                .await
                .context("no answer in time")??;
            reads += 1;
            if waited >= warm_up {
                let took = launcher.clock.elapsed().saturating_sub(sent);
                milliseconds.push(took.as_secs_f64() * 1000.0);
            }
        }
    }

    async fn read(&mut self, read: Read) -> Result<()> {
        let path = self.running.collection();
        match read {
            Read::Get => {
                // The step is a prime, so the client visits all objects, and not in their order.
                self.number = (self.number + 7919) % OBJECTS;
                let path = format!("{path}/{}", objects::name(self.number));
                let object = self.ask(&path, Encoding::Plain).await?;
                ensure!(object.bytes > MIN_OBJECT_BYTES, "a short object");
            },
            Read::List => {
                let least = usize::try_from(OBJECTS)? * MIN_OBJECT_BYTES;
                let list = self.ask(&path, Encoding::Plain).await?;
                ensure!(list.bytes > least, "a short list");
            },
            Read::ListGzip => drop(self.ask(&path, Encoding::Gzip).await?),
            Read::Paged => {
                let mut token = String::new();
                for page in 0..OBJECTS / PAGE {
                    let path = format!("{path}?limit={PAGE}{token}");
                    let answer = self.ask(&path, Encoding::Plain).await?;
                    let next = answer.continue_token();
                    ensure!(
                        next.is_some() == (page + 1 < OBJECTS / PAGE),
                        "page {page} ends the list, or does not"
                    );
                    token = next
                        .map(|next| format!("&continue={next}"))
                        .unwrap_or_default();
                }
            },
        }
        Ok(())
    }

    /// Sends a GET, and reads the whole response.
    async fn ask(&mut self, path: &str, encoding: Encoding) -> Result<BodySummary> {
        let gzip = encoding == Encoding::Gzip;
        let mut request = self.running.request(path)?;
        if gzip {
            let headers = request.headers_mut();
            headers.insert(ACCEPT_ENCODING, HeaderValue::from_static("gzip"));
        }
        self.sender.ready().await?;
        let response = self.sender.send_request(request).await?;
        let status = response.status();
        let is_compressed = response.headers().contains_key("content-encoding");
        let mut answer = BodySummary {
            bytes: 0,
            head: Vec::new(),
        };
        let mut body = response.into_body();
        while let Some(frame) = body.frame().await {
            let Ok(data) = frame?.into_data() else {
                continue;
            };
            let room = HEAD_BYTES.saturating_sub(answer.head.len()).min(data.len());
            answer
                .head
                .extend_from_slice(data.get(..room).unwrap_or_default());
            answer.bytes += data.len();
        }
        if !status.is_success() {
            bail!("{status}: {}", String::from_utf8_lossy(&answer.head));
        }
        ensure!(
            is_compressed == gzip,
            "compressed, or not, against the wish"
        );
        Ok(answer)
    }
}

impl BodySummary {
    /// The token for the next page. It is in the head of the body, because a list has its metadata
    /// before its items.
    fn continue_token(&self) -> Option<String> {
        let head = String::from_utf8_lossy(&self.head);
        let metadata = head.split("\"items\"").next()?;
        let (_, token) = metadata.split_once("\"continue\":\"")?;
        Some(token.split('"').next()?.to_owned())
    }
}
