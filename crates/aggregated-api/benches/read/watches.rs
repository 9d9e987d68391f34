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

/// What all watchers together have seen.
#[derive(Default)]
struct SeenByAll {
    /// The lags of all watchers in milliseconds, in ascending order.
    lags: Vec<f64>,
    /// The number of watchers that have missed events.
    incomplete_watchers: usize,
    first_fault: Option<String>,
}

/// The result of a series of writes: either the steady ones, or the burst.
struct Phase {
    /// The number of deliveries that the writes should cause.
    deliveries: usize,
    /// The time from the first write until the last delivery.
    took: Duration,
    /// An error if the deliveries have stalled.
    outcome: Result<()>,
}

/// Everything that one round has measured.
struct Measurements {
    watchers: usize,
    opened_in: Duration,
    /// How much the server's memory grew when the watches were opened.
    growth_mib: f64,
    steady: Phase,
    /// The server's processor time during `steady`.
    steady_processor_time: Duration,
    burst: Phase,
    peak_mib: f64,
    seen: SeenByAll,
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
    let opened_in = launcher.clock.elapsed().saturating_sub(begin);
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
        watchers,
        delivered: &delivered,
        prefix: format!("w{round}-{watchers}"),
        number: 0,
    };
    // Write at the steady rate, and then in a burst without pauses.
    let interval = STEADY_DURATION / u32::try_from(steady)?;
    let processor_time_before = running.processor_time()?;
    let steady_phase = writer.write_and_await_deliveries(steady, interval).await?;
    let steady_processor_time = running
        .processor_time()?
        .saturating_sub(processor_time_before);
    let burst_phase = writer
        .write_and_await_deliveries(burst, Duration::ZERO)
        .await?;
    let peak_mib = running.peak()?;
    stop.cancel();

    let measurements = Measurements {
        watchers,
        opened_in,
        growth_mib: watched_mib - idle_mib,
        steady: steady_phase,
        steady_processor_time,
        burst: burst_phase,
        peak_mib,
        seen: SeenByAll::merge(tasks.join_all().await, steady + burst),
    };
    measurements.add_to(figures, kind)
}

impl SeenByAll {
    /// Merges the results of the watchers, each of which should have got `expected_events` events.
    fn merge(results: Vec<Seen>, expected_events: usize) -> Self {
        let mut all = Self::default();
        for seen in results {
            all.lags.extend(seen.lags);
            if seen.events < expected_events {
                all.incomplete_watchers += 1;
            }
            if all.first_fault.is_none() {
                all.first_fault = seen.fault;
            }
        }
        all.lags.sort_by(f64::total_cmp);
        all
    }

    /// Adds what the watchers know to the error of a phase whose deliveries have stalled.
    fn describe_stall(&self, error: &anyhow::Error) -> String {
        let incomplete_watchers = self.incomplete_watchers;
        let fault = self.first_fault.as_deref().unwrap_or("they just waited");
        format!("{error}; {incomplete_watchers} watchers missed events, the first: {fault}")
    }
}

impl Measurements {
    /// Adds all figures of the round, in the order of the table.
    fn add_to(&self, figures: &mut Figures, kind: ServerKind) -> Result<()> {
        figures.add(
            self.label("opened in"),
            "s",
            kind,
            self.opened_in.as_secs_f64(),
        );
        let kib_per_watcher = self.growth_mib * 1024.0 / to_f64(self.watchers)?;
        figures.add(
            self.label("resident memory of a watcher"),
            "KiB",
            kind,
            kib_per_watcher,
        );
        self.add_steady_phase_to(figures, kind)?;
        self.add_burst_to(figures, kind)?;
        figures.add(
            self.label("peak resident memory"),
            "MiB",
            kind,
            self.peak_mib,
        );
        Ok(())
    }

    /// Adds the figures of the steady writes, or marks them all as failed if the deliveries have stalled.
    fn add_steady_phase_to(&self, figures: &mut Figures, kind: ServerKind) -> Result<()> {
        let deliveries = to_f64(self.steady.deliveries)?;
        let rate = deliveries / self.steady.took.as_secs_f64();
        let microseconds_each = self.steady_processor_time.as_secs_f64() * 1e6 / deliveries;
        for (what, unit, value) in [
            ("events delivered at a fixed rate", "1/s", rate),
            ("lag p50", "ms", percentile(&self.seen.lags, 50)),
            ("lag p99", "ms", percentile(&self.seen.lags, 99)),
            ("processor time of a delivery", "us", microseconds_each),
        ] {
            let name = self.label(what);
            match &self.steady.outcome {
                Ok(()) => figures.add(name, unit, kind, value),
                Err(error) => figures.fail(name, unit, kind, self.seen.describe_stall(error)),
            }
        }
        Ok(())
    }

    /// Adds the rate of the burst, or marks it as failed if the deliveries have stalled or any watcher has seen a fault.
    fn add_burst_to(&self, figures: &mut Figures, kind: ServerKind) -> Result<()> {
        let name = self.label("events delivered in a burst");
        let rate = to_f64(self.burst.deliveries)? / self.burst.took.as_secs_f64();
        if let Err(error) = &self.burst.outcome {
            figures.fail(name, "1/s", kind, self.seen.describe_stall(error));
        } else if let Some(fault) = &self.seen.first_fault {
            figures.fail(name, "1/s", kind, fault.clone());
        } else {
            figures.add(name, "1/s", kind, rate);
        }
        Ok(())
    }

    /// The name of a figure in the table.
    fn label(&self, what: &str) -> String {
        format!("{} watchers: {what}", self.watchers)
    }
}

fn to_f64(count: usize) -> Result<f64> {
    Ok(f64::from(u32::try_from(count)?))
}

/// The number of writes that cause [`DELIVERIES_PER_SECOND`] deliveries a second during `time`.
fn steady_writes(watchers: usize, time: Duration) -> usize {
    let seconds = usize::try_from(time.as_secs()).unwrap_or(1);
    (DELIVERIES_PER_SECOND * seconds / watchers).max(1)
}

/// Reads the server's resident memory once the machine is quiet.
async fn settled_mib(launcher: &Launcher<'_>, running: &Running) -> Result<f64> {
    machine::wait_until_quiet(SETTLING, &launcher.clock).await?;
    running.process.check_running()?;
    running.resident()
}

/// Waits until there have been `goal` deliveries. Fails if none comes for [`STALL_TIMEOUT`].
async fn wait_for_deliveries(
    launcher: &Launcher<'_>,
    delivered: &AtomicUsize,
    goal: usize,
) -> Result<()> {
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
    /// The number of watchers, each of which gets an event for each write.
    watchers: usize,
    /// The deliveries to all watchers together.
    delivered: &'a AtomicUsize,
    /// What the names of its objects begin with.
    prefix: String,
    /// The number of its writes so far, which is also the number that the next one gets.
    number: usize,
}

impl Writer<'_> {
    /// Makes `writes` writes, and waits until all watchers have got all events so far.
    async fn write_and_await_deliveries(
        &mut self,
        writes: usize,
        interval: Duration,
    ) -> Result<Phase> {
        let begin = self.launcher.clock.elapsed();
        self.write(writes, interval).await?;
        let goal = self.watchers * self.number;
        let outcome = wait_for_deliveries(self.launcher, self.delivered, goal).await;
        Ok(Phase {
            deliveries: self.watchers * writes,
            took: self.launcher.clock.elapsed().saturating_sub(begin),
            outcome,
        })
    }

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
        let Some((number, sent_at)) = read_number_and_time(line) else {
            let line = String::from_utf8_lossy(line);
            seen.fault = Some(line.chars().take(300).collect());
            return;
        };
        if number != seen.events {
            seen.fault = Some(format!("event {number} came instead of {}", seen.events));
            return;
        }
        if seen.events < self.steady {
            let lag = self.clock.elapsed().saturating_sub(sent_at);
            seen.lags.push(lag.as_secs_f64() * 1000.0);
        }
        seen.events += 1;
        self.delivered.fetch_add(1, Ordering::Relaxed);
    }
}

/// Reads the number and the time of a write from the line of its event, without parsing the JSON.
fn read_number_and_time(line: &[u8]) -> Option<(usize, Duration)> {
    let key = format!("\"{WRITTEN}\":\"");
    let key_start = line
        .windows(key.len())
        .position(|window| window == key.as_bytes())?;
    let after_key = line.get(key_start + key.len()..)?;
    let value = after_key.split(|&byte| byte == b'"').next()?;
    let (number, nanoseconds) = std::str::from_utf8(value).ok()?.split_once(' ')?;
    let sent_at = Duration::from_nanos(nanoseconds.parse().ok()?);
    Some((number.parse().ok()?, sent_at))
}
