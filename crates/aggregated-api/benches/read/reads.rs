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
/// The number of objects that the gets ask for. The peer checks the permission for each name, and sends at most 200 such
/// checks a second. With more names, that limit would decide its rate.
const NAMES_OF_GETS: u32 = 50;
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

/// What all clients of a measurement have achieved together.
struct Measurement {
    reads_per_second: f64,
    /// The duration of each read that began after the warm-up, in ascending order.
    milliseconds: Vec<f64>,
    /// The server's processor time for one read.
    processor_milliseconds: f64,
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
    for (read, clients) in MEASUREMENTS {
        let measurement = measure(launcher, kind, running, read, clients, time).await?;
        if read == Read::Get {
            measurement.add_get_figures(figures, kind, clients);
        } else {
            measurement.add_list_figures(figures, kind, read);
        }
    }
    let peak = format!("peak resident memory while {OBJECTS} objects are listed");
    figures.add(peak, "MiB", kind, running.peak()?);
    Ok(())
}

/// Lets `clients` concurrent clients repeat one kind of read, during a warm-up and then for `time`.
async fn measure(
    launcher: &Launcher<'_>,
    kind: ServerKind,
    running: &Running,
    read: Read,
    clients: usize,
    time: Duration,
) -> Result<Measurement> {
    let warm_up = time / 4;
    let sender = running.server.connect().await?;
    let loops = (0..clients).map(|index| {
        let client = Client {
            running,
            sender: sender.clone(),
            number: u32::try_from(index).unwrap_or_default(),
        };
        client.repeat(launcher, read, warm_up, time)
    });
    let processor_time_before = running.processor_time()?;
    let begin = launcher.clock.elapsed();
    let results = try_join_all(loops)
        .await
        .with_context(|| format!("{} from {}", read.name(), kind.name()))?;
    let took = launcher.clock.elapsed().saturating_sub(begin);
    let processor_time = running
        .processor_time()?
        .saturating_sub(processor_time_before);

    let read_count: usize = results.iter().map(|result| result.reads).sum();
    let reads = f64::from(u32::try_from(read_count)?);
    let mut milliseconds: Vec<f64> = results
        .into_iter()
        .flat_map(|result| result.milliseconds)
        .collect();
    milliseconds.sort_by(f64::total_cmp);
    Ok(Measurement {
        reads_per_second: reads / took.as_secs_f64(),
        milliseconds,
        processor_milliseconds: processor_time.as_secs_f64() * 1000.0 / reads,
    })
}

impl Measurement {
    /// Adds the rate, the median, the 99th percentile and the processor time of gets.
    fn add_get_figures(&self, figures: &mut Figures, kind: ServerKind, clients: usize) {
        let name = Read::Get.name();
        let by = if clients == 1 {
            "1 client"
        } else {
            "64 clients"
        };
        let p50 = percentile(&self.milliseconds, 50);
        let p99 = percentile(&self.milliseconds, 99);
        let time_of_1000 = self.processor_milliseconds * 1000.0;
        figures.add(format!("{name}, {by}"), "1/s", kind, self.reads_per_second);
        figures.add(format!("p50 of a {name}, {by}"), "ms", kind, p50);
        figures.add(format!("p99 of a {name}, {by}"), "ms", kind, p99);
        let processor_time_name = format!("processor time of 1,000 gets, {by}");
        figures.add(processor_time_name, "ms", kind, time_of_1000);
    }

    /// Adds the median duration and the processor time of one kind of list.
    fn add_list_figures(&self, figures: &mut Figures, kind: ServerKind, read: Read) {
        let name = read.name();
        let processor_time_name = format!("processor time of a {name}");
        figures.add(name, "ms", kind, percentile(&self.milliseconds, 50));
        figures.add(processor_time_name, "ms", kind, self.processor_milliseconds);
    }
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
                self.number = (self.number + 1) % NAMES_OF_GETS;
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
            Read::Paged => self.read_all_pages(&path).await?,
        }
        Ok(())
    }

    /// Reads a list page by page, and checks that all pages but the last have a token for the next.
    async fn read_all_pages(&mut self, collection: &str) -> Result<()> {
        let pages = OBJECTS / PAGE;
        let mut continue_parameter = String::new();
        for page in 0..pages {
            let path = format!("{collection}?limit={PAGE}{continue_parameter}");
            let token = self.ask(&path, Encoding::Plain).await?.continue_token();
            let has_next_page = page + 1 < pages;
            ensure!(
                token.is_some() == has_next_page,
                "page {page} ends the list, or does not"
            );
            if let Some(token) = token {
                continue_parameter = format!("&continue={token}");
            }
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
