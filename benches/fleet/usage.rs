//! Reads the processor time and the memory of each process in the benchmark `fleet`, and adds them to its
//! table.

use std::cell::Cell;
use std::convert::Infallible;
use std::time::Duration;

use anyhow::Result;
use bench_support::progress::Progress;
use bench_support::{machine, process};

use crate::environment::Environment;
use crate::phases::Bench;
use crate::pool;
use crate::span::Span;

pub(crate) const OPERATOR: &str = "operator";
pub(crate) const LEASE_APISERVER: &str = "lease-apiserver";
pub(crate) const CLOUD: &str = "mock-cloud";
const PROGRESS_INTERVAL: Duration = Duration::from_secs(30);

/// The figures of our servers that are compared between the sizes of a pool.
pub(crate) type Cost = Vec<CostFigure>;

pub(crate) struct CostFigure {
    pub(crate) name: String,
    pub(crate) unit: &'static str,
    pub(crate) value: f64,
}

/// What one process has used so far.
pub(crate) struct Usage {
    pub(crate) name: String,
    /// Processor time.
    pub(crate) seconds: f64,
    pub(crate) resident_mib: f64,
    pub(crate) peak_mib: f64,
}

/// Returns the name and the ID of each process, including this one.
pub(crate) fn processes(env: &Environment, operator: Option<i32>) -> Vec<(&str, i32)> {
    let others = env.processes().map(|other| (other.name(), other.pid()));
    let own = ("benchmark", std::process::id().cast_signed());
    let operator = operator.map(|pid| (OPERATOR, pid));
    operator.into_iter().chain(others).chain([own]).collect()
}

pub(crate) fn read(env: &Environment, operator: i32) -> Result<Vec<Usage>> {
    let read = |(name, pid): (&str, i32)| {
        Ok(Usage {
            name: name.to_owned(),
            seconds: process::processor_time(pid)?.as_secs_f64(),
            resident_mib: machine::resident_mib(pid)?,
            peak_mib: process::peak_mib(pid)?,
        })
    };
    processes(env, Some(operator))
        .into_iter()
        .map(read)
        .collect()
}

/// Says from time to time how many proxies are Ready, and how much processor time each process has used.
pub(crate) async fn report_progress(
    env: &Environment,
    operator: &Cell<Option<i32>>,
    progress: &Progress,
) -> Infallible {
    loop {
        env.clock.sleep(PROGRESS_INTERVAL).await;
        let pool = match pool::status(env).await {
            Ok(status) => format!("{} of {} Ready", status.ready_replicas, status.replicas),
            Err(_) => "no pool".to_owned(),
        };
        let time = |(name, pid)| {
            let seconds = process::processor_time(pid).ok()?.as_secs_f64();
            Some(format!("{name} {seconds:.1}"))
        };
        let all = processes(env, operator.get());
        let times: Vec<_> = all.into_iter().filter_map(time).collect();
        progress.say(&format!("{pool}; processor seconds: {}", times.join(", ")));
    }
}

impl Bench<'_> {
    /// Adds the rows of each process for a phase, and keeps the figures of our two servers as the pool's
    /// cost.
    pub(crate) fn usage(&mut self, phase: &str, span: &Span) {
        for usage in span.usage() {
            let process = usage.name.as_str();
            for (figure, unit, value) in [
                ("processor time", "s", span.processor_time(process)),
                ("resident memory", "MiB", usage.resident_mib),
                ("peak memory", "MiB", usage.peak_mib),
            ] {
                let name = format!("{phase}: {figure}, {process}");
                let is_ours = [OPERATOR, LEASE_APISERVER].contains(&process);
                if is_ours && figure == "peak memory" {
                    self.count(&name, unit, value);
                } else {
                    self.figure(&name, unit, value);
                }
                // While leases and sites are created, the operator only probes, so its time says nothing
                // about their cost.
                let only_probes = unit == "s" && ["leases", "sites"].contains(&phase);
                if process == LEASE_APISERVER || (process == OPERATOR && !only_probes) {
                    self.cost.push(CostFigure { name, unit, value });
                }
            }
        }
    }
}
