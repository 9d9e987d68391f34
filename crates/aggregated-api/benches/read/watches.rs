//! Measures how a server delivers the changes of one writer to many watchers, which share a few
//! connections. A *delivery* is one event at one watcher. The writes come at a steady rate first, and then
//! in a burst. Every watcher must see every write once, in order.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use bench_support::machine::{self, percentile};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::client::conn::http2::SendRequest;
use runtime_kit::Clock;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::figures::Figures;
use crate::objects::{self, WRITTEN};
use crate::subjects::{Data, Launcher, Running, ServerKind};

/// The number of watchers on one connection. It is below the 1,000 streams that both servers allow.
const PER_CONNECTION: usize = 500;
/// The number of watches that are opened at the same time.
const OPENED_AT_ONCE: usize = 64;
/// Deliveries per second while the rate is fixed.
const DELIVERIES_PER_SECOND: usize = 20_000;
/// How long writes come at the fixed rate.
const STEADY_DURATION: Duration = Duration::from_secs(4);
/// The number of deliveries in the burst.
const BURST_DELIVERIES: usize = 100_000;
/// The time without any delivery after which the missing events count as lost.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest wait for a quiet machine before the memory is read.
const SETTLING: Duration = Duration::from_secs(2);

/// What a watcher has seen.
#[derive(Default)]
struct Seen {
    events: usize,
    /// Milliseconds from the sending of a write until its event, while the rate is fixed.
    lags: Vec<f64>,
    /// What went wrong.
    fault: Option<String>,
}

/// Reads one watch, and checks that its events come in the order of the writes.
struct Watcher {
    body: Incoming,
    /// The number of events that come at the steady rate.
    steady: usize,
    /// The number of events including those of the burst.
    all: usize,
    clock: Arc<dyn Clock>,
    /// The deliveries to all watchers together.
    delivered: Arc<AtomicUsize>,
    stop: CancellationToken,
}

/// Measures one server with this number of watchers, and adds the results to `figures`. It starts a new
/// process on a small store, because memory that earlier work has freed would hide what the watchers need.
pub(crate) async fn round(
    launcher: &Launcher<'_>,
    kind: ServerKind,
    watchers: usize,
    round: u16,
    figures: &mut Figures,
) -> Result<()> {
    let running = launcher.start(kind, Data::Watched).await?;
    let steady = steady_writes(watchers, STEADY_DURATION);
    let burst = (BURST_DELIVERIES / watchers).max(1);
    // Open the watches, and measure their memory.
    let idle_mib = settled_mib(launcher, &running).await?;
    let begin = launcher.clock.elapsed();
    let bodies = open(&running, watchers).await?;
    let opened = launcher.clock.elapsed().saturating_sub(begin);
    let delivered = Arc::new(AtomicUsize::new(0));
    let stop = CancellationToken::new();
    let mut tasks = JoinSet::new();
    for body in bodies {
        let watcher = Watcher {
            body,
            steady,
            all: steady + burst,
            clock: Arc::clone(&launcher.clock),
            delivered: Arc::clone(&delivered),
            stop: stop.clone(),
        };
        tasks.spawn(watcher.watch());
    }
    let watched_mib = settled_mib(launcher, &running).await?;
    running.forget_peak()?;

    let mut writer = Writer {
        sender: running.server.connect().await?,
        running: &running,
        launcher,
        prefix: format!("w{round}-{watchers}"),
        number: 0,
    };
    // Write at the steady rate.
    let used = running.processor_time()?;
    let begin = launcher.clock.elapsed();
    writer
        .write(steady, STEADY_DURATION / u32::try_from(steady)?)
        .await?;
    let reached = wait(launcher, &delivered, watchers * steady).await;
    let took = launcher.clock.elapsed().saturating_sub(begin);
    let used = running.processor_time()?.saturating_sub(used);

    // Write the burst, without pauses.
    let begin = launcher.clock.elapsed();
    writer.write(burst, Duration::ZERO).await?;
    let burst_reached = wait(launcher, &delivered, watchers * (steady + burst)).await;
    let burst_took = launcher.clock.elapsed().saturating_sub(begin);
    let peak = running.peak()?;
    stop.cancel();

    // Turn what the watchers have seen into figures.
    let mut lags = Vec::new();
    let mut incomplete_watchers = 0_usize;
    let mut fault = None;
    for seen in tasks.join_all().await {
        lags.extend(seen.lags);
        incomplete_watchers += usize::from(seen.events < steady + burst);
        fault = fault.or(seen.fault);
    }
    lags.sort_by(f64::total_cmp);
    let label = |what: &str| format!("{watchers} watchers: {what}");
    let count = |n: usize| u32::try_from(n).map(f64::from);
    figures.add(label("opened in"), "s", kind, opened.as_secs_f64());
    let memory = (watched_mib - idle_mib) * 1024.0 / count(watchers)?;
    figures.add(label("resident memory of a watcher"), "KiB", kind, memory);
    let rate = count(watchers * steady)? / took.as_secs_f64();
    let cost = used.as_secs_f64() * 1e6 / count(watchers * steady)?;
    let at_rate = [
        (label("events delivered at a fixed rate"), "1/s", rate),
        (label("lag p50"), "ms", percentile(&lags, 50)),
        (label("lag p99"), "ms", percentile(&lags, 99)),
        (label("processor time of a delivery"), "us", cost),
    ];
    for (name, unit, value) in at_rate {
        match &reached {
            Ok(()) => figures.add(name, unit, kind, value),
            Err(error) => {
                let why = describe_failure(error, fault.as_deref(), incomplete_watchers);
                figures.fail(name, unit, kind, why);
            },
        }
    }
    let name = label("events delivered in a burst");
    let rate = count(watchers * burst)? / burst_took.as_secs_f64();
    match (&burst_reached, &fault) {
        (Ok(()), None) => figures.add(name, "1/s", kind, rate),
        (Err(error), fault) => figures.fail(
            name,
            "1/s",
            kind,
            describe_failure(error, fault.as_deref(), incomplete_watchers),
        ),
        (Ok(()), Some(fault)) => figures.fail(name, "1/s", kind, fault.clone()),
    }
    figures.add(label("peak resident memory"), "MiB", kind, peak);
    Ok(())
}

/// The number of writes that cause [`DELIVERIES_PER_SECOND`] deliveries a second during `time`.
fn steady_writes(watchers: usize, time: Duration) -> usize {
    let seconds = usize::try_from(time.as_secs()).unwrap_or(1);
    (DELIVERIES_PER_SECOND * seconds / watchers).max(1)
}

fn describe_failure(
    error: &anyhow::Error,
    fault: Option<&str>,
    incomplete_watchers: usize,
) -> String {
    let fault = fault.unwrap_or("they just waited");
    format!("{error}; {incomplete_watchers} watchers missed events, the first: {fault}")
}

/// Reads the server's resident memory once the machine is quiet.
async fn settled_mib(launcher: &Launcher<'_>, running: &Running) -> Result<f64> {
    machine::wait_until_quiet(SETTLING, &launcher.clock).await?;
    running.process.check_running()?;
    running.resident()
}

/// Waits until there have been `goal` deliveries. Fails if none comes for [`STALL_TIMEOUT`].
async fn wait(launcher: &Launcher<'_>, delivered: &AtomicUsize, goal: usize) -> Result<()> {
    let mut count_before = 0;
    let mut last_progress = launcher.clock.elapsed();
    loop {
        let count = delivered.load(Ordering::Relaxed);
        if count >= goal {
            return Ok(());
        }
        if count > count_before {
            count_before = count;
            last_progress = launcher.clock.elapsed();
        }
        ensure!(
            launcher.clock.elapsed() < last_progress + STALL_TIMEOUT,
            "{count} of {goal} events were delivered"
        );
        launcher.clock.sleep(Duration::from_millis(1)).await;
    }
}

/// Opens watches from the present state on.
async fn open(running: &Running, watchers: usize) -> Result<Vec<Incoming>> {
    let version = running.version().await?;
    let path = format!(
        "{}?watch=true&timeoutSeconds=600&resourceVersion={version}",
        running.collection()
    );
    let mut senders = Vec::new();
    for _ in 0..watchers.div_ceil(PER_CONNECTION) {
        senders.push(running.server.connect().await?);
    }
    stream::iter(senders.iter().cycle().take(watchers).cloned())
        .map(|sender| open_one(running, sender, &path))
        .buffer_unordered(OPENED_AT_ONCE)
        .try_collect()
        .await
}

async fn open_one(
    running: &Running,
    mut sender: SendRequest<Full<Bytes>>,
    path: &str,
) -> Result<Incoming> {
    sender.ready().await?;
    let answering = sender.send_request(running.request(path)?);
    let response = tokio::time::timeout(STALL_TIMEOUT, answering)
        .await
        .context("a watch does not begin")??;
    if !response.status().is_success() {
        let status = response.status();
        let body = response.into_body().collect().await?.to_bytes();
        bail!("{status}: {}", String::from_utf8_lossy(&body));
    }
    Ok(response.into_body())
}

/// Creates the objects whose events the watchers receive.
struct Writer<'a> {
    sender: SendRequest<Full<Bytes>>,
    running: &'a Running,
    launcher: &'a Launcher<'a>,
    /// What the names of its objects begin with.
    prefix: String,
    /// The number of its next write.
    number: usize,
}

impl Writer<'_> {
    /// Creates objects, one after the other, not sooner than `interval` after each other.
    async fn write(&mut self, count: usize, interval: Duration) -> Result<()> {
        let mut due = self.launcher.clock.elapsed();
        for _ in 0..count {
            let early = due.saturating_sub(self.launcher.clock.elapsed());
            if !early.is_zero() {
                self.launcher.clock.sleep(early).await;
            }
            due += interval;
            let at = self.launcher.clock.elapsed().as_nanos();
            let written = format!("{} {at}", self.number);
            let name = format!("{}-{:04}", self.prefix, self.number);
            let object = objects::object(&name, self.running.kind.version(), &written);
            self.running.create(&mut self.sender, &object).await?;
            self.number += 1;
        }
        Ok(())
    }
}

impl Watcher {
    async fn watch(mut self) -> Seen {
        let mut seen = Seen::default();
        // The beginning of a line whose end has not come.
        let mut partial_line: Vec<u8> = Vec::new();
        while seen.events < self.all && seen.fault.is_none() {
            let frame = tokio::select! {
                () = self.stop.cancelled() => return seen,
                frame = self.body.frame() => frame,
            };
            let data = match frame {
                None => {
                    seen.fault = Some("the server ended the watch".to_owned());
                    return seen;
                },
                Some(Err(error)) => {
                    seen.fault = Some(format!("the watch broke: {error}"));
                    return seen;
                },
                Some(Ok(frame)) => frame.into_data().unwrap_or_default(),
            };
            let mut rest = &data[..];
            while let Some(end) = rest.iter().position(|&byte| byte == b'\n') {
                let (line, next) = rest.split_at(end + 1);
                rest = next;
                if partial_line.is_empty() {
                    self.check_event(line, &mut seen);
                } else {
                    partial_line.extend_from_slice(line);
                    self.check_event(&partial_line, &mut seen);
                    partial_line.clear();
                }
            }
            partial_line.extend_from_slice(rest);
        }
        // The stream stays open until the end, because closing it would cost the server time during the
        // measurement.
        self.stop.cancelled().await;
        seen
    }

    /// Checks that a line is the next event, and notes its lag.
    fn check_event(&self, line: &[u8], seen: &mut Seen) {
        let Some((number, at)) = written(line) else {
            let line = String::from_utf8_lossy(line);
            seen.fault = Some(line.chars().take(300).collect());
            return;
        };
        if number != seen.events {
            seen.fault = Some(format!("event {number} came instead of {}", seen.events));
            return;
        }
        if seen.events < self.steady {
            let lag = self.clock.elapsed().saturating_sub(at);
            seen.lags.push(lag.as_secs_f64() * 1000.0);
        }
        seen.events += 1;
        self.delivered.fetch_add(1, Ordering::Relaxed);
    }
}

/// Reads the number and the time of a write from the line of its event, without parsing the JSON.
fn written(line: &[u8]) -> Option<(usize, Duration)> {
    let mark = format!("\"{WRITTEN}\":\"");
    let at = line
        .windows(mark.len())
        .position(|window| window == mark.as_bytes())?;
    let text = line
        .get(at + mark.len()..)?
        .split(|&byte| byte == b'"')
        .next()?;
    let (number, at) = std::str::from_utf8(text).ok()?.split_once(' ')?;
    Some((number.parse().ok()?, Duration::from_nanos(at.parse().ok()?)))
}
