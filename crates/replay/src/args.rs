//! The command line of `proxy-operator replay`.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use crawl_api::autoscale::quantity;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use runtime_kit::duration::parse;

use crate::simulation::MetricDelay;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// A file with an AutoScaler (YAML). It may have other objects, too.
    #[arg(long, value_name = "FILE")]
    pub autoscaler: PathBuf,

    /// A file with the MetricProfiles that the AutoScaler names (YAML). Without it, all values are
    /// totals.
    #[arg(long, value_name = "FILE")]
    pub profile: Option<PathBuf>,

    /// The recorded load: a CSV file with the columns t, metric and value, or the answer of
    /// Prometheus to query_range. For several metrics, repeat it as METRIC=FILE.
    #[arg(long, value_name = "[METRIC=]FILE", required = true, value_parser = parse_trace)]
    pub trace: Vec<TraceFile>,

    /// How long a new replica needs until it is ready.
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse)]
    pub ready_after: Duration,

    /// Draw load, replicas and missing capacity into this file (SVG).
    #[arg(long, value_name = "FILE")]
    pub plot: Option<PathBuf>,

    /// Write every decision with its reasons into this file (CSV).
    #[arg(long, value_name = "FILE", conflicts_with = "tune")]
    pub decisions: Option<PathBuf>,

    /// Search for settings that miss less capacity for the same cost. An HPA is tuned in the
    /// same way, and both are validated on load that the search did not see.
    #[arg(long)]
    pub tune: bool,

    #[command(flatten)]
    pub model: ModelArgs,
}

/// What the simulation assumes, for the AutoScaler and for the HPA.
#[derive(Clone, Debug, clap::Args)]
pub struct ModelArgs {
    /// How often Prometheus scrapes the metrics.
    #[arg(long, value_name = "DURATION", default_value = "15s", value_parser = parse_up_to_an_hour)]
    pub scrape_interval: Duration,

    /// The window of rate() in the query. 0s for a gauge.
    #[arg(long, value_name = "DURATION", default_value = "1m", value_parser = parse_up_to_an_hour)]
    pub rate_window: Duration,

    /// The load that one replica can serve. Default: targetPerReplica. For several metrics, repeat it as
    /// METRIC=LOAD.
    #[arg(long, value_name = "[METRIC=]LOAD", value_parser = parse_capacity)]
    pub capacity: Vec<Capacity>,

    /// For --tune: each change of the replicas costs as much as one replica for this time.
    #[arg(long, value_name = "DURATION", default_value = "1m", requires = "tune", value_parser = parse_up_to_an_hour)]
    pub change_cost: Duration,
}

/// The load that one replica can serve.
#[derive(Clone, Debug, PartialEq)]
pub struct Capacity {
    /// Default: the only metric.
    pub metric: Option<String>,
    pub load: f64,
}

impl ModelArgs {
    pub(crate) fn delay(&self) -> anyhow::Result<MetricDelay> {
        let delay = MetricDelay {
            scrape_interval: self.scrape_interval.try_into()?,
            rate_window: self.rate_window.try_into()?,
        };
        let least = delay.scrape_interval * 2;
        ensure!(
            delay.rate_window.is_zero() || delay.rate_window >= least,
            "rate() needs two scrapes in its window: set --rate-window to {least:#} or more (a query should have four \
             scrape intervals), or to 0s for a gauge"
        );
        Ok(delay)
    }

    /// Replaces the capacities that `--capacity` names. `metrics` are the names that they belong to.
    pub(crate) fn set_capacities(
        &self,
        metrics: &[String],
        capacities: &mut [f64],
    ) -> anyhow::Result<()> {
        let mut named = BTreeSet::new();
        for Capacity { metric, load } in &self.capacity {
            let found = match metric {
                Some(metric) => metrics.iter().position(|name| name == metric),
                None => (metrics.len() == 1).then_some(0),
            };
            let index = found.with_context(|| {
                let metrics = metrics.join(", ");
                format!("write --capacity METRIC=LOAD, with a metric of the AutoScaler: {metrics}")
            })?;
            let is_new = named.insert(index);
            ensure!(
                is_new,
                "--capacity is given twice for the metric {}: remove one",
                metrics[index]
            );
            capacities[index] = *load;
        }
        Ok(())
    }
}

fn parse_up_to_an_hour(text: &str) -> Result<Duration, String> {
    match parse(text)? {
        duration if duration <= Duration::from_hours(1) => Ok(duration),
        _ => Err("it must be 1h at most".to_owned()),
    }
}

/// Splits `[METRIC=]VALUE`.
fn split_metric(text: &str) -> (Option<String>, &str) {
    match text.split_once('=') {
        Some((metric, value)) => (Some(metric.to_owned()), value),
        None => (None, text),
    }
}

fn parse_capacity(text: &str) -> Result<Capacity, String> {
    let (metric, load) = split_metric(text);
    let load = quantity::parse(&IntOrString::String(load.to_owned()))
        .filter(|load| load.is_finite() && *load > 0.0)
        .ok_or("it must be a number above 0, such as 100 or 500m")?;
    Ok(Capacity { metric, load })
}

/// A file with recorded load.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TraceFile {
    /// The metric that it has the values of. Default: as the file says.
    pub metric: Option<String>,
    pub path: PathBuf,
}

fn parse_trace(text: &str) -> Result<TraceFile, String> {
    let (metric, path) = split_metric(text);
    if path.is_empty() {
        return Err("it needs the name of a file".to_owned());
    }
    Ok(TraceFile {
        metric,
        path: path.into(),
    })
}
