//! Measures what happens during a span of time in the benchmark `fleet`: the growth of the operator's metrics,
//! the writes to kube-apiserver, the calls of mock-cloud, and the processor time. [`Measurement::begin`] starts a
//! span, and its `end` returns it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::Result;
use bench_support::process;
use runtime_kit::Clock;
use tokio::task::JoinHandle;

use crate::environment::{Environment, Operator};
use crate::scrape::{Histogram, Scrape};
use crate::usage::{self, Usage};

/// The time between two counts of the operator's sockets.
const COUNT_INTERVAL: Duration = Duration::from_millis(500);

/// The operator's metrics, the writes to our objects, and the calls of mock-cloud by their kind.
struct Counters {
    operator: Scrape,
    object_writes: f64,
    cloud_calls: BTreeMap<String, u64>,
}

/// The state at one end of a span. Reading the counters costs time and memory, so it happens outside of the span.
struct Moment {
    at: Duration,
    usage: Vec<Usage>,
    counters: Counters,
}

/// A span that has begun, but not ended.
pub(crate) struct Measurement<'a> {
    env: &'a Environment,
    operator: &'a Operator,
    before: Moment,
    sockets: Sockets,
}

/// What has happened between two moments.
pub(crate) struct Span {
    before: Moment,
    after: Moment,
    /// Peak of open sockets of the operator.
    pub(crate) sockets: f64,
}

/// A task that records the peak of a process's open sockets.
struct Sockets {
    peak: Arc<AtomicUsize>,
    counting: JoinHandle<()>,
}

pub(crate) type Labels = BTreeMap<String, String>;

async fn counters(env: &Environment, operator: &Operator) -> Result<Counters> {
    Ok(Counters {
        cloud_calls: env.cloud.call_counts().await?,
        operator: operator.scrape().await?,
        object_writes: env.object_writes().await?,
    })
}

impl<'a> Measurement<'a> {
    pub(crate) async fn begin(env: &'a Environment, operator: &'a Operator) -> Result<Self> {
        let counters = counters(env, operator).await?;
        let pid = operator.process.pid();
        for (_, pid) in usage::processes(env, Some(pid)) {
            process::forget_peak(pid)?;
        }
        Ok(Self {
            env,
            operator,
            sockets: Sockets::count(pid, &env.clock),
            before: Moment {
                at: env.clock.elapsed(),
                usage: usage::read(env, pid)?,
                counters,
            },
        })
    }

    pub(crate) fn elapsed(&self) -> Duration {
        self.env.clock.elapsed().saturating_sub(self.before.at)
    }

    pub(crate) async fn end(self) -> Result<Span> {
        let Self {
            env,
            operator,
            before,
            sockets,
        } = self;
        env.check_running()?;
        Ok(Span {
            before,
            sockets: sockets.peak(),
            after: Moment {
                at: env.clock.elapsed(),
                usage: usage::read(env, operator.process.pid())?,
                counters: counters(env, operator).await?,
            },
        })
    }
}

impl Span {
    pub(crate) fn seconds(&self) -> f64 {
        self.after.at.saturating_sub(self.before.at).as_secs_f64()
    }

    /// Returns the increase of a counter, over all series with matching labels.
    pub(crate) fn grown(&self, name: &str, wanted: impl Fn(&Labels) -> bool) -> f64 {
        self.after.counters.operator.sum(name, &wanted)
            - self.before.counters.operator.sum(name, &wanted)
    }

    /// Counts reconciles of all controllers.
    pub(crate) fn passes(&self) -> f64 {
        self.grown("controller_runtime_reconcile_total", |_| true)
    }

    /// Mean time of a reconcile.
    pub(crate) fn pass_milliseconds(&self) -> f64 {
        let total = self.grown("controller_runtime_reconcile_time_seconds_sum", |_| true);
        total * 1000.0 / self.passes().max(1.0)
    }

    /// Counts the operator's reads from kube-apiserver. A watch counts once.
    pub(crate) fn reads(&self) -> f64 {
        self.grown("rest_client_requests_total", is_read)
    }

    /// Counts the operator's writes to kube-apiserver, including those of leader election.
    pub(crate) fn writes(&self) -> f64 {
        self.grown("rest_client_requests_total", |labels| !is_read(labels))
    }

    /// Counts writes to Proxies, ProxyPools and events by any client.
    pub(crate) fn object_writes(&self) -> f64 {
        self.after.counters.object_writes - self.before.counters.object_writes
    }

    pub(crate) fn provider_calls(&self) -> f64 {
        self.grown("proxy_operator_provider_requests_total", |_| true)
    }

    /// The histogram of how late the probes have started.
    pub(crate) fn lag(&self) -> Histogram {
        let name = "proxy_operator_probe_lag_seconds";
        let after = self.after.counters.operator.histogram(name);
        after.since(&self.before.counters.operator.histogram(name))
    }

    /// Counts the calls of one kind that mock-cloud has received.
    pub(crate) fn cloud_calls(&self, kind: &str) -> f64 {
        let count = |moment: &Moment| moment.counters.cloud_calls.get(kind).copied().unwrap_or(0);
        let calls = count(&self.after) - count(&self.before);
        f64::from(u32::try_from(calls).unwrap_or(u32::MAX))
    }

    /// Returns what each process had used at the end. Its peak of memory is that of the span.
    pub(crate) fn usage(&self) -> &[Usage] {
        &self.after.usage
    }

    /// Returns the processor time that a process has used during the span, in seconds.
    pub(crate) fn processor_time(&self, process: &str) -> f64 {
        let seconds = |moment: &Moment| {
            let usage = moment.usage.iter().find(|usage| usage.name == process);
            usage.map_or(f64::NAN, |usage| usage.seconds)
        };
        seconds(&self.after) - seconds(&self.before)
    }
}

fn is_read(labels: &Labels) -> bool {
    labels.get("method").is_some_and(|method| method == "GET")
}

impl Sockets {
    fn count(pid: i32, clock: &Arc<dyn Clock>) -> Self {
        let peak = Arc::new(AtomicUsize::new(0));
        let seen = Arc::clone(&peak);
        let clock = Arc::clone(clock);
        let counting = tokio::spawn(async move {
            loop {
                seen.fetch_max(open_sockets(pid), Ordering::Relaxed);
                clock.sleep(COUNT_INTERVAL).await;
            }
        });
        Self { peak, counting }
    }

    fn peak(&self) -> f64 {
        let peak = self.peak.load(Ordering::Relaxed);
        f64::from(u32::try_from(peak).unwrap_or(u32::MAX))
    }
}

impl Drop for Sockets {
    fn drop(&mut self) {
        self.counting.abort();
    }
}

/// Counts the open sockets of a process. Returns 0 if it has exited.
fn open_sockets(pid: i32) -> usize {
    let Ok(files) = std::fs::read_dir(format!("/proc/{pid}/fd")) else {
        return 0;
    };
    let links = files
        .flatten()
        .filter_map(|file| std::fs::read_link(file.path()).ok());
    links
        .filter(|link| link.to_string_lossy().starts_with("socket:"))
        .count()
}
